//! `walpost recover`: a new slot in the place of one that is of no use any more, and the request that
//! `walpost run` publishes the rows of the tables again from the last sure position on.

mod gap;
pub(super) mod gap_report;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;

use self::{
    gap::{Gap, Planner, count_planned, plans, since},
    gap_report::{GapReport, counted},
};
use crate::{
    cli,
    commands::{
        output::{Out, quantity},
        progress::follow,
        setup::{Setup, possible},
    },
    config::Config,
    core::wal::position::Lsn,
    env::Env,
    error::Exit,
    postgres::{
        client::{
            conninfo::ConnInfo,
            quote::{ident, table},
        },
        outbox::{reader::Reader, sequence_gaps},
        slot::{
            backfill, bookkeeping,
            facts::{Names, SlotFacts},
            horizon::Horizon,
        },
    },
    sink::profile::Profile,
};

pub async fn recover(config: &Config, env: &Env, options: &cli::Recover) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let conninfo = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(options.json);
    if let Some(cli::LostSince::Time(time)) = options.since {
        out.print_time_range(Some(time), None)?;
    }
    let setup = Setup::open(names, conninfo, options.timeout, "walpost recover", out).await?;
    let recovery = Recovery {
        setup,
        config,
        options,
    };
    recovery.setup.lock().await?;
    let facts = recovery.setup.facts().await?;
    possible(&facts, &recovery.setup.session().await?)?;
    let gap = recovery.planner().gap(&facts)?;
    let done = match gap {
        Some(gap) if options.accept_gap => recovery.accept_gap(&facts, &gap).await?,
        None if options.accept_gap || !(options.all || options.since.is_some()) => {
            let slot = &recovery.setup.names().slot;
            let left = facts
                .to_publish()
                .map(|request| format!("; {}", request.progress()));
            let left = left.unwrap_or_default();
            out.print_line(&format!("slot {slot} is ready; nothing to recover{left}"))?;
            Recovered::of(slot, Outcome::NothingToRecover)
        }
        gap => recovery.request_rows(&facts, gap.as_ref()).await?,
    };
    if facts.record.as_ref().is_some_and(|r| r.halted.is_some()) {
        tracing::warn!(
            "the publisher is stopped at an event: `walpost status` shows why, and `walpost resume` lets it go on after the repair"
        );
    }
    recovery.setup.note_before(config).await?;
    out.object(&done)?;
    if matches!(done.outcome, Outcome::Requested) && !options.detach {
        let setup = &recovery.setup;
        follow(setup.client(), setup.names(), &setup.conninfo().user).await?;
    }
    Ok(Exit::Done)
}

/// Carries out what the [`Planner`] finds, and reports it.
struct Recovery<'a> {
    setup: Setup,
    config: &'a Config,
    options: &'a cli::Recover,
}

/// What `--json` prints. `null` is what is not known, or what does not apply.
#[derive(Serialize)]
struct Recovered<'a> {
    slot: &'a str,
    outcome: Outcome,
    /// What committed up to here was published before.
    lost_lsn: Option<Lsn>,
    /// The horizon from which on rows are published again.
    since: Option<SinceHorizon>,
    /// Rows that `run` publishes, or that are left out: at most this many.
    rows: Option<u64>,
    /// Of the tables whose numbers could be counted.
    numbers: Vec<GapReport>,
    /// Where the new slot begins.
    consistent_point: Option<Lsn>,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    NothingToRecover,
    WouldPublish,
    Requested,
    GapAccepted,
}

#[derive(Serialize)]
struct SinceHorizon {
    lsn: Lsn,
    at: Timestamp,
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
        }
    }
}

impl Recovery<'_> {
    fn planner(&self) -> Planner<'_> {
        Planner {
            setup: &self.setup,
            config: self.config,
            options: self.options,
        }
    }

    fn print_line(&self, line: &str) -> anyhow::Result<()> {
        self.setup.out().print_line(line)
    }

    /// Requests the rows, and replaces the slot if there is a gap.
    async fn request_rows(
        &self,
        facts: &SlotFacts,
        gap: Option<&Gap>,
    ) -> anyhow::Result<Recovered<'_>> {
        let (slot, planner) = (&self.setup.names().slot, self.planner());
        let readers = self.setup.readers(self.config).await?;
        let horizon = planner.horizon(gap).await?;
        let late_time = planner.judge_time(facts, horizon.as_ref())?;
        let requests = planner
            .requests(facts, gap, horizon.as_ref(), &readers)
            .await?;
        let plans = plans(&readers, &requests).await?;
        if let Some(horizon) = horizon.as_ref().filter(|_| self.options.since.is_none()) {
            planner
                .refuse_rewritten(facts, horizon, &readers, &plans)
                .await?;
        }
        let lost = gap
            .map(|gap| gap.position)
            .filter(|position| *position > Lsn::ZERO);
        if let Some(position) = lost {
            self.print_line(&format!(
                "The last known position of slot {slot} is {position}."
            ))?;
        }
        if gap.is_some() && self.setup.names().messages {
            tracing::warn!(
                "unpublished events of walpost.emit or message_prefixes are lost, because they have no row. The application must emit them again"
            );
        }
        if self.options.all || self.options.since.is_some() {
            self.setup.warn_of_old_rows().await?;
        }
        let gapped = if gap.is_some() { &readers[..] } else { &[] };
        let mut done = Recovered {
            lost_lsn: lost,
            since: horizon.as_ref().map(|horizon| SinceHorizon {
                lsn: horizon.lsn,
                at: horizon.at,
            }),
            // Before the slot is made: if this command fails after that, the next one finds nothing to recover.
            numbers: self.count_gaps(gapped, horizon.as_ref(), &[]).await?,
            ..Recovered::of(slot, Outcome::Requested)
        };
        let which = since(horizon.as_ref(), &requests);
        if self.options.dry_run {
            let count = count_planned(&readers, &plans).await?;
            let rows = quantity(count, "row");
            self.print_line(&format!(
                "`walpost run` would publish {rows} again: {which}."
            ))?;
            self.print_line("Nothing was changed.")?;
            (done.rows, done.outcome) = (Some(count), Outcome::WouldPublish);
            return Ok(done);
        }
        if self.options.all {
            let detail = json!({"slot": slot, "lost_lsn": lost});
            bookkeeping::audit(self.setup.client(), "recover-all", &detail).await?;
        }
        if let Some(time) = late_time {
            let detail = json!({"slot": slot, "lost_lsn": lost, "since": time});
            bookkeeping::audit(self.setup.client(), "recover-since", &detail).await?;
        }
        match gap {
            Some(_) => {
                let at = self.setup.new_slot(facts, Some(&requests)).await?;
                done.consistent_point = Some(at);
                if self.options.since.is_some() {
                    bookkeeping::begin_anew(self.setup.client(), slot).await?;
                }
            }
            None => backfill::request(self.setup.client(), slot, &requests).await?,
        }
        // Only now: rows were committed, and perhaps deleted, while the server waited to create the slot.
        let told = &done.numbers;
        done.numbers = self.count_gaps(gapped, horizon.as_ref(), told).await?;
        let count = count_planned(&readers, &plans).await?;
        let rows = quantity(count, "row");
        self.print_line(&format!(
            "`walpost run` publishes at most {rows} again: {which}."
        ))?;
        let sink = Profile::of(self.config).title;
        self.print_line(&match count {
            0 => "It goes on with new events.".into(),
            _ => format!(
                "Then it goes on with new events. Events that are already in {sink} arrive twice."
            ),
        })?;
        done.rows = Some(count);
        Ok(done)
    }

    /// Replaces the slot, and leaves the rows of the gap unpublished.
    async fn accept_gap(&self, facts: &SlotFacts, gap: &Gap) -> anyhow::Result<Recovered<'_>> {
        let (slot, planner) = (&self.setup.names().slot, self.planner());
        let horizon = planner.horizon(Some(gap)).await?;
        let detail = json!({"slot": slot, "lost_lsn": gap.position});
        bookkeeping::audit(self.setup.client(), "accept-gap", &detail).await?;
        let at = self.setup.new_slot(facts, Some(&[])).await?;
        let mut numbers = Vec::new();
        let counted = async {
            let readers = self.setup.readers(self.config).await?;
            numbers = self.count_gaps(&readers, horizon.as_ref(), &[]).await?;
            let left_out = planner.requests(facts, Some(gap), horizon.as_ref(), &readers);
            count_planned(&readers, &plans(&readers, &left_out.await?).await?).await
        };
        let count = match counted.await {
            Ok(count) => Some(count),
            Err(error) => {
                tracing::warn!("cannot count the rows that are not published: {error:#}");
                None
            }
        };
        let mut left = count.map_or_else(String::new, |count| {
            format!(
                ": at most {} of {}",
                quantity(count, "row"),
                self.setup.names().listed()
            )
        });
        if numbers.iter().any(|numbers| numbers.without_row > 0) {
            left += ", and the deleted rows";
        }
        if self.setup.names().messages {
            left += ", and events of walpost.emit or message_prefixes";
        }
        self.print_line(&format!("The gap stays unpublished{left}."))?;
        self.print_line(&format!(
            "`walpost run` goes on with events after WAL position {at}."
        ))?;
        Ok(Recovered {
            lost_lsn: Some(gap.position).filter(|position| *position > Lsn::ZERO),
            rows: count,
            numbers,
            consistent_point: Some(at),
            ..Recovered::of(slot, Outcome::GapAccepted)
        })
    }

    /// Tells what is gone for good, as far as the tables' numbers show it. A count that was `told` is not printed again.
    async fn count_gaps(
        &self,
        readers: &[Reader],
        since: Option<&Horizon>,
        told: &[GapReport],
    ) -> anyhow::Result<Vec<GapReport>> {
        let mut reports = Vec::new();
        for reader in readers {
            let outbox = table(&reader.shape().mapping.table);
            match sequence_gaps::since(reader, since).await? {
                Err(why) => {
                    self.print_line(&format!("Cannot check {outbox} for deleted rows: {why}."))?
                }
                Ok(gaps) => {
                    let is_same =
                        |told: &GapReport| told.table == outbox && told.without_row == gaps.missing;
                    if !told.iter().any(is_same) {
                        counted(&outbox, &gaps, &ident(&self.setup.conninfo().user))
                            .lines()
                            .try_for_each(|line| self.print_line(line))?;
                    }
                    reports.push(GapReport::of(outbox, gaps));
                }
            }
        }
        Ok(reports)
    }
}
