//! `walpost recover`: makes a damaged slot usable, and requests a backfill of the rows that it may not deliver.
//!
//! The command publishes nothing itself. It records a *request* for each table in `walpost.backfill`. The next
//! publisher reads those rows from the table before it reads the slot.
//!
//! | term | meaning |
//! |---|---|
//! | gap | The events that a damaged slot may not deliver: all that committed after the last LSN known to be published |
//! | horizon | A recorded LSN with the oldest transaction that was open there. Rows of older transactions committed below it |
//! | start | Where a backfill begins: at a transaction, at a time, or at the table's first row |
//! | only copy | An event that the slot has and no backfill can read, such as one whose row was deleted |
//! | suspect slot | One that can be read but may lack rows, as after a change of the publication |
//! | writer | An open transaction that has written. Its rows are not visible yet |
//! | plan | The steps of a repair, and its *costs*: what it gives up. A plan is *admitted* if it is not refused for a cost |
//!
//! This file has the steps in order. `gather/` reads the evidence, `decide/` turns it into a plan without I/O, and
//! [`apply`] refuses the plan or takes its steps.
//!
//! # Invariants
//!
//! - The slot and the requests do not change until the plan is admitted. The only earlier write, `follow_renames`, moves
//!   walpost's records of renamed tables to their new names.
//! - A slot that has or may have an only copy is dropped only with `--force` or `--accept-gap`. `decide/drop_guard.rs` has
//!   that rule. A row that is inserted and deleted between the decoding and the drop is reported afterwards.
//! - The requests are recorded before the slot is dropped. If the command is killed, the next one continues with them.
//! - A backfill covers the gap and what earlier requests have left, unless the operator chooses a later start.
//!
//! # Example
//!
//! The slot has confirmed LSN 500. A migration takes the table out of the publication, and adds it again.
//!
//! | step | result |
//! |---|---|
//! | Assess the damage | The slot is suspect |
//! | Find the horizon | The newest one at or below 500 has transaction 70 |
//! | Find the first row | Row 41 is the first that transaction 70 or a later one wrote. The table ends at row 45 |
//! | Decode a copy of the slot | It has rows 41, 42 and 45, and the table still has each of them |
//! | Choose the repair | The slot lacks rows and has no only copy, so it is replaced |
//! | Apply the plan | The backfill is requested, the slot is dropped, and a new one is created |

pub mod decide;
mod gather;
mod question;
mod report;

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

pub use self::report::Report;
use self::{
    decide::{
        Case, Choice,
        automatic::{self, Verdict},
        damage, range,
        repair::{self, Decision, Repair},
    },
    gather::{
        Gatherer, Writers,
        deleted_rows::DeletedRows,
        first_rows::{self, RequestedTable},
    },
    question::{doubtful_rows, later_check},
    report::{Outcome, Printer},
};
use crate::{
    base::error::Exit,
    config::Config,
    core::record::row::Reread,
    postgres::{
        admin::{
            activity::{Databases, await_writers, blamed},
            standby::has_other_primary_with_slot,
        },
        lock,
        outbox::{reader::Reader, unpublished::missing_numbers::COMMIT_WITHIN},
        slot::{
            auto_recovery::{AutoAttempt, Cause},
            backfill::BackfillRequest,
            doubts::Answer,
            facts::SlotFacts,
            stale,
            timeline::Timelines,
        },
    },
    stop,
    tools::slot::{
        Setup,
        apply::apply,
        check_server,
        plan::{Cost, Step},
    },
};

/// An ordinary transaction ends within this time, so only a longer wait for writers makes the command decide again.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// A dead primary delays an automatic recovery by this time at most.
const HOSTS_ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// After an automatic recovery, a number counts as missing if its transaction is still open after this time.
const LONG_TRANSACTION: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub choice: Choice,
    /// What becomes of the rows that may never have been events. Without it, a backfill that has such rows makes the command ask.
    pub answer: Option<Answer>,
    pub dry_run: bool,
    pub force: bool,
    pub assumes_rows_kept: bool,
}

/// Assesses the slot, repairs it if needed, and prints the result.
pub async fn recover(setup: &Setup, config: &Config, options: Options) -> anyhow::Result<Report> {
    setup.lock().await?;
    if !options.dry_run {
        setup.follow_renames().await?;
    }
    repair(setup, config, options, &setup.facts().await?, None).await
}

/// What has become of a publisher's own attempt to recover.
pub enum Attempted {
    Recovered,
    /// Another process was faster.
    NothingToDo,
    StaysPaused(&'static str),
}

/// What a publisher has to log. It is set once the slot is repaired, because the attempt may end during a later count.
pub type Repaired = Mutex<Option<(Cause, Vec<Cost>)>>;

/// A publisher's own attempt, and the place for its result.
#[derive(Clone, Copy)]
struct Automatic<'a> {
    attempt: &'a AutoAttempt,
    repaired: &'a Repaired,
}

/// Does what plain `walpost recover` does, if [`automatic::judge`] allows it. That is judged under the lock of the command, so
/// standby publishers need no election.
pub async fn recover_automatically(
    setup: &Setup,
    config: &Config,
    repaired: &Repaired,
) -> anyhow::Result<Attempted> {
    setup.lock().await?;
    setup.follow_renames().await?;
    let facts = setup.facts().await?;
    let history = Timelines::read(setup.conninfo(), facts.server.timeline).await?;
    let hosts = setup.conninfo().sorted_hosts();
    let attempt = match automatic::judge(&facts, &hosts, history.as_ref()) {
        Verdict::Recover(attempt) => attempt,
        Verdict::NothingToDo => return Ok(Attempted::NothingToDo),
        Verdict::StayPaused(why) => return Ok(Attempted::StaysPaused(why)),
    };
    // A standby may be promoted by mistake or as a drill, while the application still writes to the primary.
    let (info, slot) = (setup.conninfo(), &setup.names().slot);
    if !attempt.is_retry
        && has_other_primary_with_slot(setup.client(), info, slot, HOSTS_ANSWER_WITHIN).await?
    {
        return Ok(Attempted::StaysPaused(
            "another host of `postgres.url` is a primary too, and has the slot. Stop the one that the application does not use",
        ));
    }
    let options = Options {
        choice: Choice::Gap,
        answer: None,
        dry_run: false,
        force: false,
        // A stale slot counts as missing. The setting drops no other slot that could not be searched.
        assumes_rows_kept: stale::is_back_by_promotion(&facts),
    };
    let automatic = Automatic {
        attempt: &attempt,
        repaired,
    };
    repair(setup, config, options, &facts, Some(automatic)).await?;
    Ok(Attempted::Recovered)
}

/// The caller has the lock, and has read the `facts` under it.
async fn repair(
    setup: &Setup,
    config: &Config,
    options: Options,
    facts: &SlotFacts,
    automatic: Option<Automatic<'_>>,
) -> anyhow::Result<Report> {
    check_server(facts, &setup.session().await?)?;
    let case = Case {
        facts,
        names: setup.names(),
        damage: damage::assess(facts, setup.names())?,
        choice: options.choice,
    };
    let printer = Printer {
        setup,
        config,
        case,
    };
    let report = if case.needs_repair() {
        let recovery = Recovery {
            setup,
            options,
            automatic,
            case,
            gatherer: Gatherer::begin(setup, config, case, options.assumes_rows_kept).await?,
            printer,
        };
        if options.choice == Choice::AcceptGap {
            recovery.accept_gap().await?
        } else {
            recovery.request_backfill().await?
        }
    } else {
        // Even with a healthy slot, an earlier request may need the operator to choose its start.
        question::ask_about_unstarted_backfills(setup, case, options).await?;
        if case.choice == Choice::AcceptGap && later_check::has_found_rows(case) {
            let mut report = Report::new(case, Outcome::GapAccepted);
            report.rows = Some(later_check::accept(setup, case).await?);
            report
        } else {
            later_check::ask(setup, case).await?;
            printer.nothing_to_recover()?;
            Report::new(case, Outcome::NothingToRecover)
        }
    };
    printer.closing_notes()?;
    if !options.dry_run {
        // Clean-up needs this record, because the slot has not published the rows that are older than it.
        setup.record_rows_before_slot().await?;
    }
    Ok(report)
}

/// One run of the command that has something to do.
struct Recovery<'a> {
    setup: &'a Setup,
    options: Options,
    /// `None`: an operator runs the command.
    automatic: Option<Automatic<'a>>,
    case: Case<'a>,
    gatherer: Gatherer<'a>,
    printer: Printer<'a>,
}

impl Recovery<'_> {
    /// Requests the backfill, and repairs the slot if it is damaged.
    async fn request_backfill(&self) -> anyhow::Result<Report> {
        let (setup, case) = (self.setup, self.case);
        let horizons = self.gatherer.horizons();
        let readers = setup.readers().await?;
        let mut requests = self.requests(&readers).await?;
        let answer = self.options.answer;
        doubtful_rows::add_doubts(case, horizons.horizon(), &readers, &mut requests, answer)
            .await?;
        let writers = self.wait_before_comparing().await?;
        let tables = match self.automatic {
            None => first_rows::find(case, &readers, requests).await?,
            Some(_) => {
                first_rows::leave_to_publisher(case, &readers, requests, horizons.horizon()).await?
            }
        };
        // A slot that is compared with the tables may be resumed, and then no row is backfilled.
        let may_resume = case.compares_slot_with_tables();
        if !may_resume {
            doubtful_rows::ask(case, &tables).await?;
        }
        let has_operator_left_start_open = case.choice == Choice::Gap;
        if has_operator_left_start_open {
            // This fails with a list of choices if an UPDATE or a rewrite makes older rows seem to belong to the gap.
            question::ask_if_old_rows_look_new(setup, case, &tables, horizons.horizon()).await?;
        }
        let (mut decision, mut deleted) = self.decide_and_wait(&tables, writers).await?;
        let is_resumed = matches!(decision.repair, Repair::Resume { .. });
        if may_resume && !is_resumed {
            doubtful_rows::ask(case, &tables).await?;
        }
        if let Some(answer) = answer.filter(|_| !is_resumed) {
            let entry = doubtful_rows::audit_entry(case, answer);
            decision.plan.steps.insert(0, entry);
        }

        let mut report;
        if self.options.dry_run {
            report = Report::new(case, Outcome::WouldPublish);
            self.printer.dry_run(&decision.plan, self.options.force)?;
        } else {
            report = Report::new(case, Outcome::Requested);
            let applied = apply(setup, case.facts, &decision.plan, self.options.force);
            report.consistent_point = applied.await?;
            let costs = &mut decision.plan.costs;
            self.tell_publisher(costs);
            self.count_again(&tables, COMMIT_WITHIN, &mut deleted, costs)
                .await?;
            if self.automatic.is_some() && deleted.has_missing_numbers() {
                // A long transaction may hold those numbers, and must not raise an alarm that nobody can judge. Nothing waits for this count.
                lock::release_for_setup(setup.client()).await?;
                self.count_again(&tables, LONG_TRANSACTION, &mut deleted, costs)
                    .await?;
            }
        }
        self.printer.complete_tables(&deleted)?;
        self.printer.last_position(&report)?;

        // The publisher of an automatic recovery counts the rows while it searches them.
        if self.automatic.is_none() {
            // A resumed slot has all rows of the gap, so no row is backfilled.
            let (rows, source) = if is_resumed {
                let replaced = self.gatherer.replaced_tables();
                (0, report::describe_resumed_slot(replaced))
            } else {
                let rows = first_rows::count(&tables).await?;
                (rows, report::describe_starts(case, horizons, &tables))
            };
            self.printer.backfill(rows, &source, self.options.dry_run)?;
            report.rows = Some(rows);
        }
        report.since = horizons.of_backfill.as_ref().map(Into::into);
        report.numbers = deleted.into_reports();
        report.gives_up = decision.plan.costs;
        Ok(report)
    }

    /// Counts the deleted rows after the repair, because the application may have written and deleted more meanwhile.
    async fn count_again(
        &self,
        tables: &[RequestedTable<'_>],
        commit_within: Duration,
        deleted: &mut DeletedRows,
        costs: &mut Vec<Cost>,
    ) -> anyhow::Result<()> {
        let counted = self.gatherer.count_deleted_rows(tables, commit_within);
        let before = std::mem::replace(deleted, counted.await?);
        let later_costs = deleted.costs_since(&before);
        self.printer.costs(&later_costs)?;
        let outdated = before.costs_since(deleted);
        costs.retain(|cost| outdated.iter().all(|old| old.what != cost.what));
        costs.extend(later_costs);
        self.tell_publisher(costs);
        Ok(())
    }

    fn tell_publisher(&self, costs: &[Cost]) {
        if let Some(Automatic { attempt, repaired }) = self.automatic {
            let result = (attempt.recoveries[0].cause, costs.to_vec());
            *repaired.lock().expect("nothing panics under this lock") = Some(result);
        }
    }

    /// Repairs the slot, and leaves the rows of the gap unpublished. The repair needs no right on the tables.
    async fn accept_gap(&self) -> anyhow::Result<Report> {
        // No table is compared with the slot, so no writer has to end first.
        let no_tables = &[];
        let (mut decision, _) = self.decide_and_wait(no_tables, Writers::Ended).await?;
        decision.plan.costs.extend(later_check::costs(self.case));
        let mut report = Report::new(self.case, Outcome::GapAccepted);
        let applied = apply(
            self.setup,
            self.case.facts,
            &decision.plan,
            self.options.force,
        );
        report.consistent_point = applied.await?;
        report.gives_up = decision.plan.costs;
        if let Err(error) = self.count_accepted_gap(&mut report).await {
            tracing::warn!("cannot count the rows that are not published: {error:#}");
        }
        self.printer.accepted_gap(&report)?;
        Ok(report)
    }

    /// Adds to the report how many rows stay unpublished, and how many were deleted.
    async fn count_accepted_gap(&self, report: &mut Report) -> anyhow::Result<()> {
        let readers = self.setup.readers().await?;
        let counted = self
            .gatherer
            .count_deleted_rows_of(readers.iter().collect(), COMMIT_WITHIN);
        let deleted = counted.await?;
        self.printer.costs(&deleted.costs())?;
        self.printer.complete_tables(&deleted)?;
        report.gives_up.extend(deleted.costs());
        report.numbers = deleted.into_reports();
        let requests = self.requests(&readers).await?;
        let tables = first_rows::find(self.case, &readers, requests).await?;
        report.rows = Some(first_rows::count(&tables).await?);
        Ok(())
    }

    /// Returns the request for each table. If no horizon shows where the gap begins, it fails with the operator's choices.
    async fn requests(&self, readers: &[Reader]) -> anyhow::Result<Vec<BackfillRequest>> {
        if let Choice::SinceTime(time) = self.case.choice {
            // `since_time` fails for a table whose rows have no time. No publisher could carry out its request.
            for reader in readers {
                reader.table().since_time(time)?;
            }
        }
        self.refuse_since_before_unsent_rows()?;
        match range::requests(self.case, self.gatherer.horizons()) {
            Some(requests) => Ok(requests),
            None => Err(question::without_horizon(self.setup, readers).await?.into()),
        }
    }

    /// One request cannot hold both the unsent rows and those since a start. Only all rows would include both.
    fn refuse_since_before_unsent_rows(&self) -> anyhow::Result<()> {
        if !matches!(
            self.case.choice,
            Choice::SinceTime(_) | Choice::SincePosition(_)
        ) {
            return Ok(());
        }
        for outbox in self
            .printer
            .config
            .outbox
            .iter()
            .filter(|it| it.marks_rows())
        {
            let unfinished = self.case.unfinished_backfill(&outbox.table.to_string());
            if unfinished.is_some_and(|it| it.wanted().reason == Reread::Unsent) {
                return Err(stop!(
                    Exit::Usage,
                    "the unsent rows of {} are still to be published, and they include all that the slot lacks. Run `walpost recover` \
                     without `--since`, and let `walpost run` publish them first. Nothing was changed",
                    outbox.table
                )
                .into());
            }
        }
        Ok(())
    }

    /// Waits for the open transactions before a suspect slot is compared with the tables. The publication may have
    /// left out their rows, which are not visible yet.
    async fn wait_before_comparing(&self) -> anyhow::Result<Writers> {
        if !self.case.compares_slot_with_tables() {
            return Ok(Writers::Ended);
        }
        let why = "it may lack the rows of older transactions, which are still open";
        match self.wait_for_writers(Databases::This, why).await {
            Ok(()) => Ok(Writers::Ended),
            Err(error) if self.options.force && is_timeout(&error) => Ok(Writers::StillOpen),
            Err(error) => Err(error),
        }
    }

    /// Decides on the repair. Before a replacement, it also waits for the transactions that would delay the new slot.
    ///
    /// A timeout in this wait changes nothing. One in `CREATE_REPLICATION_SLOT` comes after the requests are recorded and
    /// the old slot is dropped, which does harm in two cases:
    ///
    /// - The old slot was readable. Its events are gone, and there is no new slot.
    /// - `--since` or `--accept-gap` leaves rows out. The next `recover` continues with what this one has recorded, so it
    ///   would leave those rows out even without the flag.
    async fn decide_and_wait(
        &self,
        tables: &[RequestedTable<'_>],
        writers: Writers,
    ) -> anyhow::Result<(Decision, DeletedRows)> {
        let (decision, deleted) = self.decide(tables, writers).await?;
        let will_apply = !self.options.dry_run && decision.plan.admit(self.options.force).is_ok();
        let may_leave_rows_out = !matches!(self.case.choice, Choice::Gap | Choice::AllRows);
        let is_timeout_harmful = self.case.damage.is_readable() || may_leave_rows_out;
        if will_apply && decision.repair == Repair::Replace && is_timeout_harmful {
            let began = Instant::now();
            let why = "a new slot waits for the older transactions of all databases";
            self.wait_for_writers(Databases::All, why).await?;
            if began.elapsed() >= SHORT_WAIT {
                // The slot may have got an only copy meanwhile.
                return self.decide(tables, writers).await;
            }
        }
        Ok((decision, deleted))
    }

    /// Gathers the evidence, and decides. Deleted rows are counted before the repair, because a command that fails
    /// after it would leave the next one nothing to report.
    async fn decide(
        &self,
        tables: &[RequestedTable<'_>],
        writers: Writers,
    ) -> anyhow::Result<(Decision, DeletedRows)> {
        let (evidence, deleted) = self.gatherer.evidence(tables, writers).await?;
        let mut decision = repair::decide(self.case, &evidence)?;
        for step in &mut decision.plan.steps {
            if let (Step::MarkCreating(requests), Some(automatic)) = (&*step, self.automatic) {
                *step = Step::MarkRecovering(requests.clone(), automatic.attempt.clone());
            }
        }
        Ok((decision, deleted))
    }

    /// Waits for the transactions that have written by now. After `--timeout` it fails, and says `why` they matter.
    async fn wait_for_writers(&self, databases: Databases, why: &str) -> anyhow::Result<()> {
        let within = self.setup.within();
        let open = await_writers(self.setup.client(), databases, within.deadline).await?;
        if open.is_empty() {
            return Ok(());
        }
        Err(stop!(
            Exit::Grace,
            "slot {} was not recovered within {:?}: {why}{}. Nothing was changed; end them or wait, then run `{}` again, with a \
             longer `--timeout` if needed",
            self.case.names.slot,
            within.timeout,
            blamed(&open),
            within.command
        )
        .into())
    }
}

/// Returns whether a wait has outlasted `--timeout`. [`Exit::Grace`] is the exit code for that.
fn is_timeout(error: &anyhow::Error) -> bool {
    Exit::of(error) == Exit::Grace
}
