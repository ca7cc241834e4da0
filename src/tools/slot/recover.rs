//! `walpost recover`: a usable slot in the place of one that is not, and the request that
//! `walpost run` publishes the rows of the tables again from the last sure position on.

mod deletions;
mod inspection;
mod start;

use std::time::{Duration, Instant};

use serde::Serialize;

use self::{
    deletions::Deletions,
    inspection::Inspector,
    start::{Starts, since},
};
use super::{
    gap_report::GapReport,
    plan::{
        Cost, CostKind, Plan, ReplacedTable, Step, recover as planning,
        recover::{Gap, GapStart, Marks, Options, Rows},
    },
    setup::{Setup, possible, warn_all},
    stranded::{Recovering, Search},
};
use crate::{
    base::error::Exit,
    config::{Config, mappings},
    core::wal::position::Lsn,
    os::terminal::quantity,
    postgres::{
        admin::activity::{Databases, await_writers, blamed},
        outbox::{event_ids, reader::Reader, replaced},
        slot::{backfill::BackfillRequest, facts::SlotFacts, horizon},
    },
    stop,
};

/// The application's own transactions end within this time. They get it even after `--timeout`, and are no reason to plan again.
const SHORT_WAIT: Duration = Duration::from_secs(1);

pub async fn recover<'a>(
    setup: &'a Setup,
    config: &Config,
    options: Options,
) -> anyhow::Result<Recovered<'a>> {
    setup.lock().await?;
    if !options.dry_run {
        setup.follow_renames().await?;
    }
    let facts = setup.facts().await?;
    possible(&facts, &setup.session().await?)?;
    let gap = planning::gap(&facts, setup.names())?;
    let done = if gap.is_none() && !options.rows.are_chosen() {
        let slot = &setup.names().slot;
        start::judge_unstarted(setup, &facts).await?;
        let left = facts
            .to_publish()
            .map(|request| format!("; {}", request.progress()));
        let left = left.unwrap_or_default();
        setup.say(&format!("slot {slot} is ready; nothing to recover{left}"))?;
        Recovered::of(slot, Outcome::NothingToRecover)
    } else {
        let client = setup.client();
        let start = match options.rows {
            Rows::SincePosition(at) => horizon::of_slot(client, &facts, Some(at)).await?,
            _ if gap.is_some() => horizon::of_slot(client, &facts, None).await?,
            // A chosen time may leave out rows of the gap that an earlier command has requested.
            _ => match facts
                .unfinished()
                .filter_map(|it| it.since().transaction)
                .min()
            {
                Some(xid) => horizon::of_transaction(client, xid).await?,
                None => None,
            },
        };
        let gap_start = match &start {
            Some(start) => Some(GapStart {
                lsn: start.lsn,
                at: horizon::time_before(client, start).await?,
            }),
            None => None,
        };
        let marks = Marks {
            gap_start,
            continued: replaced::continued(
                client,
                setup.conninfo(),
                &facts,
                setup.names(),
                start.as_ref(),
            )
            .await?,
            start,
            passed: horizon::newest(client, facts.confirmed().unwrap_or(Lsn::ZERO)).await?,
        };
        let recovering = gap.map(|gap| Recovering {
            gap,
            marks: &marks,
            rows: options.rows,
        });
        let search = Search {
            setup,
            config,
            facts: &facts,
            recovering,
        };
        let recovery = Recovery {
            replaced: search.run().await?,
            setup,
            config,
            options,
            facts: &facts,
            gap,
            marks,
            has_open_writers: false,
        };
        if options.rows == Rows::None {
            recovery.accept_gap().await?
        } else {
            recovery.request_rows().await?
        }
    };
    if let Some(change) = new_transactional_id(config, &facts) {
        setup.say(&change)?;
    }
    if facts.state.halt().is_some() {
        tracing::warn!(
            "the publisher is stopped at an event: `walpost status` shows why, and `walpost resume` lets it go on after the repair"
        );
    }
    setup.note_before().await?;
    Ok(done)
}

/// Says that this server or database has another transactional id than the recorded one. Kafka's ACLs may name the id.
fn new_transactional_id(config: &Config, facts: &SlotFacts) -> Option<String> {
    let record = facts.state.record()?;
    let old = config.transactional_id(
        record.system_identifier.as_ref()?,
        record.database.as_ref()?,
    );
    let new = config.transactional_id(&facts.server.system_identifier, &facts.database);
    (config.delivery.is_exactly_once() && new != old).then(|| {
        format!(
            "The transactional id changes from {old} to {new}. If Kafka's ACLs name the id, nothing is published until they \
             allow the new one: `walpost check` tests that, and prints the command. `delivery.transactional_id` sets an id \
             that does not depend on the server."
        )
    })
}

/// What `--json` prints. `null` is what is not known, or what does not apply.
#[derive(Serialize)]
pub struct Recovered<'a> {
    slot: &'a str,
    outcome: Outcome,
    /// What committed up to here was published before.
    lost_lsn: Option<String>,
    /// The horizon from which on rows are published again.
    since: Option<GapStart>,
    /// Rows that `run` publishes, or that are left out: at most this many.
    rows: Option<u64>,
    /// Of the tables whose numbers could be counted.
    numbers: Vec<GapReport>,
    /// Where the new slot begins.
    consistent_point: Option<Lsn>,
    gives_up: Vec<Cost>,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    NothingToRecover,
    WouldPublish,
    Requested,
    GapAccepted,
}

impl<'a> Recovered<'a> {
    fn of(slot: &'a str, outcome: Outcome) -> Self {
        Recovered {
            slot,
            outcome,
            lost_lsn: None,
            since: None,
            rows: None,
            numbers: Vec::new(),
            consistent_point: None,
            gives_up: Vec::new(),
        }
    }

    /// A publisher has rows to publish now.
    pub fn is_requested(&self) -> bool {
        matches!(self.outcome, Outcome::Requested)
    }
}

/// Reads what the plan needs, applies it, and reports.
struct Recovery<'a, 'b> {
    setup: &'a Setup,
    config: &'b Config,
    options: Options,
    facts: &'b SlotFacts,
    gap: Option<Gap>,
    marks: Marks,
    replaced: Vec<ReplacedTable>,
    /// `--force` goes on although transactions have outlasted the wait, so their rows are unknown.
    has_open_writers: bool,
}

impl<'a> Recovery<'a, '_> {
    fn requests(&self) -> Option<Vec<BackfillRequest>> {
        let (names, rows) = (self.setup.names(), self.options.rows);
        planning::requests(self.facts, names, rows, (self.gap, &self.marks))
    }

    async fn starts<'r>(&self, readers: &'r [Reader]) -> anyhow::Result<Starts<'r>> {
        // `run` could not carry out such a request.
        if let Rows::SinceTime(time) = self.options.rows {
            start::tell_time(readers, time)?;
        }
        let Some(requests) = self.requests() else {
            return Err(start::without_mark(self.setup, readers).await?.into());
        };
        let (rows, is_exact) = (self.options.rows, self.compares_rows());
        Starts::find(self.setup, self.facts, readers, requests, rows, is_exact).await
    }

    /// Whether the slot may have every row of the gap, which only a comparison can show.
    fn compares_rows(&self) -> bool {
        let may_be_whole = |gap: Gap| gap.valid_from.is_some() && !gap.is_intact;
        self.options.rows != Rows::None && self.gap.is_some_and(may_be_whole)
    }

    /// Fails unless the transactions that have written by now end in time. `why`: what depends on them.
    async fn await_writers(&self, databases: Databases, why: &str) -> anyhow::Result<()> {
        let within = self.setup.within().at_least(SHORT_WAIT);
        let open = await_writers(self.setup.client(), databases, within.deadline).await?;
        if open.is_empty() {
            return Ok(());
        }
        Err(stop!(
            Exit::Grace,
            "slot {} was not recovered within {:?}: {why}{}. Nothing was changed; end them or wait, then run `{}` again, with a \
             longer `--timeout` if needed",
            self.setup.names().slot,
            within.timeout,
            blamed(&open),
            within.command
        )
        .into())
    }

    /// Plans. If the plan drops a sound slot or follows a choice of the operator, it then waits until the new slot can be created.
    /// Otherwise a time-out would leave the slot dropped, or the choice in force for the next `recover`.
    async fn plan_and_wait(
        &self,
        readers: &[Reader],
        starts: Option<&Starts<'_>>,
        deletions: &mut Deletions,
    ) -> anyhow::Result<Plan> {
        let plan = self.plan(readers, starts, deletions).await?;
        let is_sound = self.gap.is_some_and(|gap| gap.valid_from.is_some());
        let is_applied = !self.options.dry_run && plan.admit(self.options.force).is_ok();
        let is_choice = !matches!(self.options.rows, Rows::OfGap | Rows::All);
        if !(is_applied && (is_sound || is_choice) && plan.steps.contains(&Step::CreateSlot)) {
            return Ok(plan);
        }
        let began = Instant::now();
        let why = "a new slot waits for the older transactions of all databases";
        self.await_writers(Databases::All, why).await?;
        if began.elapsed() < SHORT_WAIT {
            return Ok(plan);
        }
        // The slot may have got the only copy of an event meanwhile.
        *deletions = self.deletions(readers).await?;
        self.plan(readers, starts, deletions).await
    }

    /// Only a gap can have lost rows.
    async fn deletions(&self, readers: &[Reader]) -> anyhow::Result<Deletions> {
        let readers = if self.gap.is_some() { readers } else { &[] };
        Deletions::count(readers, &self.marks, &self.setup.conninfo().user).await
    }

    async fn plan(
        &self,
        readers: &[Reader],
        starts: Option<&Starts<'_>>,
        deletions: &Deletions,
    ) -> anyhow::Result<Plan> {
        let (setup, facts) = (self.setup, self.facts);
        let surveyor = setup.surveyor(self.config, facts);
        let mut survey = surveyor.with_contents().await?;
        survey.replaced.clone_from(&self.replaced);
        survey.has_uncounted_rows = deletions.has_uncounted_rows();
        if let Some(gap) = self.gap.filter(|gap| gap.valid_from.is_some()) {
            let streamed = facts
                .state
                .streamed_xid()
                .filter(|_| self.options.rows == Rows::OfGap);
            let wanted = match starts.filter(|_| self.compares_rows() && !self.has_open_writers) {
                Some(starts) => starts.wanted_rows(streamed)?,
                None => Vec::new(),
            };
            let inspector = Inspector {
                setup,
                config: self.config,
                facts,
                gap,
                readers,
            };
            survey.inspection = inspector.inspect(&wanted).await;
            survey.inspection.is_cut_short |= self.has_open_writers;
            let tied = readers.iter().filter(|it| !it.order_by().is_unique);
            survey.tables_with_ties = tied.map(|it| it.table().quoted()).collect();
            survey.former_publication = surveyor.former_publication().await?;
        }
        if let Some(starts) = starts {
            let firsts = starts.each().map(|((_, request), first)| {
                first.filter(|_| planning::reaches_back(facts, self.options.rows, request))
            });
            survey.old_rows = surveyor.old_rows(readers, firsts).await?;
            if self.marks.gap_start.is_some() {
                survey.by_time_alone = starts.by_time_alone().to_vec();
            }
        }
        let requests = starts.map_or_else(Vec::new, |starts| starts.requests().to_vec());
        let requested = (self.gap, &self.marks, requests);
        let (names, rows) = (self.setup.names(), self.options.rows);
        let mut plan = planning::plan(facts, names, rows, requested, (&survey, deletions.costs()))?;
        if self
            .gap
            .is_some_and(|gap| planning::may_repeat_ids(facts, &self.marks, gap))
        {
            for what in event_ids::reuse_warnings(setup.conninfo(), &mappings(self.config)?).await?
            {
                plan.costs
                    .insert(0, Cost::of_problem(CostKind::Events, &what));
            }
        }
        Ok(plan)
    }

    fn report(&self, outcome: Outcome) -> Recovered<'a> {
        let lost = self.gap.map(|gap| gap.position);
        let lost = lost.filter(|at| *at > Lsn::ZERO).map(|at| at.to_string());
        Recovered {
            lost_lsn: lost.or_else(|| self.facts.state.foreign()?.printed_position()),
            ..Recovered::of(&self.setup.names().slot, outcome)
        }
    }

    /// Requests the rows, and repairs the slot if there is a gap.
    async fn request_rows(mut self) -> anyhow::Result<Recovered<'a>> {
        let setup = self.setup;
        let readers = setup.readers().await?;
        if self.compares_rows() && self.requests().is_some() {
            let why = "it may lack the rows of older transactions, which are still open";
            match self.await_writers(Databases::This, why).await {
                Err(error) if self.options.force && Exit::of(&error) == Exit::Grace => {
                    self.has_open_writers = true;
                }
                waited => waited?,
            }
        }
        let mark = self.marks.start.as_ref();
        let starts = self.starts(&readers).await?;
        if self.options.rows == Rows::OfGap {
            starts.refuse_rewritten(setup, self.facts, mark).await?;
        }
        // Before the slot is made: if this command fails after that, the next one finds nothing to recover.
        let mut before = self.deletions(&readers).await?;
        let plan = self
            .plan_and_wait(&readers, Some(&starts), &mut before)
            .await?;
        let mut done = self.report(Outcome::Requested);
        done.since = self.marks.gap_start;
        let deletions = if self.options.dry_run {
            self.show(&plan)?;
            done.outcome = Outcome::WouldPublish;
            before
        } else {
            done.consistent_point = setup.apply(self.facts, &plan, self.options.force).await?;
            // Rows were committed, and perhaps deleted, while the server waited to create the slot.
            let after = self.deletions(&readers).await?;
            after
                .news(&before)
                .try_for_each(|cost| setup.say(&cost.what))?;
            after
        };
        deletions
            .reassurances()
            .try_for_each(|line| setup.say(line))?;
        if let Some(position) = &done.lost_lsn {
            setup.say(&format!(
                "The last known position of slot {} is {position}.",
                done.slot
            ))?;
        }
        let (count, which) = if plan.steps.iter().any(|it| matches!(it, Step::Resume(..))) {
            let rows = match self.replaced.is_empty() {
                true => "every row of the gap",
                false => "the gap's rows of the current tables",
            };
            let which = format!(
                "the slot has {rows}, and delivers its events in commit order, also those that no table has"
            );
            (0, which)
        } else {
            (
                starts.count().await?,
                since(&self.marks, self.gap.is_some(), starts.requests()),
            )
        };
        self.say_rows(count, &which)?;
        (done.rows, done.numbers, done.gives_up) = (Some(count), deletions.numbers(), plan.costs);
        Ok(done)
    }

    /// Says all that the plan would give up, and what it would need.
    fn show(&self, plan: &Plan) -> anyhow::Result<()> {
        plan.costs
            .iter()
            .try_for_each(|cost| self.setup.say(&cost.what))?;
        warn_all(plan.warnings.clone());
        let way = plan.avoidable().find_map(|cost| cost.instead.as_ref());
        match way.filter(|_| !self.options.force) {
            Some(way) => self
                .setup
                .say(&format!("Without --force this would be refused. {way}.")),
            None => Ok(()),
        }
    }

    fn say_rows(&self, count: u64, which: &str) -> anyhow::Result<()> {
        let (setup, rows) = (self.setup, quantity(count, "row"));
        if self.options.dry_run {
            setup.say(&format!(
                "`walpost run` would publish {rows} again: {which}."
            ))?;
            return setup.say("Nothing was changed.");
        }
        setup.say(&format!(
            "`walpost run` publishes at most {rows} again: {which}."
        ))?;
        let sink = self.config.broker_title();
        setup.say(&match count {
            0 => "It goes on with new events.".into(),
            _ => format!(
                "Then it goes on with new events. Events that are already in {sink} arrive twice."
            ),
        })
    }

    /// Repairs the slot, and leaves the rows of the gap unpublished. It needs no right on the tables.
    async fn accept_gap(&self) -> anyhow::Result<Recovered<'a>> {
        let (setup, names) = (self.setup, self.setup.names());
        let mut uncounted = self.deletions(&[]).await?;
        let plan = self.plan_and_wait(&[], None, &mut uncounted).await?;
        let mut done = self.report(Outcome::GapAccepted);
        done.consistent_point = setup.apply(self.facts, &plan, self.options.force).await?;
        done.gives_up = plan.costs;
        let counted = async {
            let readers = setup.readers().await?;
            let deletions = self.deletions(&readers).await?;
            for cost in deletions.costs() {
                setup.say(&cost.what)?;
                done.gives_up.push(cost);
            }
            deletions
                .reassurances()
                .try_for_each(|line| setup.say(line))?;
            done.numbers = deletions.numbers();
            self.starts(&readers).await?.count().await
        };
        let mut left = String::new();
        match counted.await {
            Ok(count) => {
                left = format!(": at most {} of {}", quantity(count, "row"), names.listed());
                done.rows = Some(count);
            }
            Err(error) => tracing::warn!("cannot count the rows that are not published: {error:#}"),
        }
        if done.numbers.iter().any(|numbers| numbers.without_row > 0) {
            left += ", and the deleted rows";
        }
        if names.messages {
            left += ", and events of walpost.emit or message_prefixes";
        }
        setup.say(&format!("The gap stays unpublished{left}."))?;
        if let Some(at) = done.consistent_point {
            setup.say(&format!(
                "`walpost run` goes on with events after WAL position {at}."
            ))?;
        }
        Ok(done)
    }
}
