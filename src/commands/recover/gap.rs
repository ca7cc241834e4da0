//! Plans a recovery: finds the lost position, and the row of each table at which publishing starts
//! again. Nothing here changes the database.

use jiff::{SignedDuration, Timestamp};

use crate::{
    cli::{self, LostSince},
    commands::{
        output::quantity,
        setup::{Setup, held, warn_all},
    },
    config::Config,
    core::{record::row::Reread, wal::position::Lsn},
    error::{Exit, Stop},
    postgres::{
        client::quote::table,
        outbox::{
            extent::{count, count_from, find_start},
            gap::{is_recorded, lost_position},
            ranges::Start,
            reader::Reader,
            rewritten::is_rewritten,
        },
        slot::{
            backfill::{Request, Since},
            facts::SlotFacts,
            health::{health, initialised, ours, publication, tables, unfinished, unmoved},
            horizon::{self, Horizon},
            publication::{covers, wider},
            schema_version,
        },
    },
    stop,
    time::in_utc,
};

/// How far this machine's clock may be ahead of the server's.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);

/// A slot that is of no use any more.
pub(super) struct Gap {
    /// All that committed before it was published; zero where nothing is known.
    pub position: Lsn,
}

pub(super) struct Planner<'a> {
    pub setup: &'a Setup,
    pub config: &'a Config,
    pub options: &'a cli::Recover,
}

impl Planner<'_> {
    /// `None`: the slot is fine. A problem that a new slot would not fix is an error.
    pub(super) fn gap(&self, facts: &SlotFacts) -> anyhow::Result<Option<Gap>> {
        let names = self.setup.names();
        if let Some(version) = facts.schema_version {
            schema_version::check(version, &facts.database)?;
        }
        let Some(record) = &facts.record else {
            return initialised(facts, names).map(|_| None).map_err(Into::into);
        };
        if record.state == "ready" {
            match health(facts, names).and_then(|_| unmoved(facts, names)) {
                Ok(()) => return Ok(None),
                Err(stop) if stop.exit == Exit::Slot => {}
                Err(stop) => return Err(stop.into()),
            }
        } else if facts.to_publish().is_none() {
            // Not even `init` was through.
            unfinished(record, &names.slot)?;
        }
        tables(facts, names)?;
        let publication = publication(facts, names)?;
        covers(facts, names)?;
        warn_all(wider(publication, names));
        if let Some(slot) = &facts.slot {
            ours(slot, &facts.database, &names.slot)?;
            // One without a position is being made, by an attempt that ended: it is waited for.
            if slot.active && slot.confirmed_flush_lsn.is_some() {
                return Err(held(&names.slot, facts).into());
            }
        }
        Ok(Some(Gap {
            position: lost_position(facts, record),
        }))
    }

    /// The newest horizon at or below the lost position, or the one that the operator names.
    pub(super) async fn horizon(&self, gap: Option<&Gap>) -> anyhow::Result<Option<Horizon>> {
        let position = match self.options.since {
            Some(LostSince::Position(position)) => position,
            _ => gap.map_or(Lsn::ZERO, |gap| gap.position),
        };
        horizon::newest(self.setup.client(), position).await
    }

    /// Refuses a `--since` in the future, which is a local time without its offset. Returns one that
    /// may leave out rows of the gap, after a warning. `horizon`: the one at the lost position.
    pub(super) fn judge_time(
        &self,
        facts: &SlotFacts,
        horizon: Option<&Horizon>,
    ) -> Result<Option<Timestamp>, Stop> {
        let Some(LostSince::Time(time)) = self.options.since else {
            return Ok(None);
        };
        if time.duration_since(facts.now) > CLOCK_SKEW {
            return Err(stop!(
                Exit::Usage,
                "{} is in the future: the server's time is {}. Nothing was changed. Give `--since` your offset, as in \"2026-01-02 03:04+01\", or an age such as 2h",
                in_utc(time),
                in_utc(facts.now)
            ));
        }
        let Some(sure) = horizon.filter(|horizon| horizon.at < time) else {
            return Ok(None);
        };
        tracing::warn!(
            "rows from {} to {} may never have been published, and --since leaves them out. `walpost recover --since {}` includes them",
            in_utc(sure.at),
            in_utc(time),
            sure.lsn
        );
        Ok(Some(time))
    }

    /// What `run` is to publish of each table, or what an accepted gap leaves out.
    pub(super) async fn requests(
        &self,
        facts: &SlotFacts,
        gap: Option<&Gap>,
        horizon: Option<&Horizon>,
        readers: &[Reader],
    ) -> anyhow::Result<Vec<Request>> {
        let held = match gap {
            Some(_) => None,
            None => {
                let stands = facts.confirmed().unwrap_or(Lsn::ZERO);
                let horizon = horizon::newest(self.setup.client(), stands).await?;
                Some(horizon.map_or(Since::ALL, |horizon| Since::transaction(horizon.xid)))
            }
        };
        // `run` could not carry out such a request.
        if let Some(LostSince::Time(time)) = self.options.since {
            tell_time(readers, time)?;
        }
        let mut requests = Vec::new();
        for (outbox, found) in self.config.outbox.iter().zip(&facts.tables) {
            let name = outbox.table.to_string();
            let begun = facts.unfinished().find(|request| request.outbox == name);
            let oid = found.table.as_ref().map(|table| table.oid);
            let is_new = facts
                .record
                .as_ref()
                .zip(oid)
                .is_some_and(|(record, oid)| !is_recorded(record, oid));
            let since = match (self.options.since, begun, horizon) {
                _ if self.options.all => Since::ALL,
                (Some(LostSince::Time(time)), ..) => Since::time(time),
                (None, Some(begun), _) => begun.since(),
                _ if is_new => Since::ALL,
                (_, _, Some(horizon)) => Since::transaction(horizon.xid),
                (_, _, None) if self.options.accept_gap => Since::ALL,
                (_, _, None) => return Err(self.without_horizon(facts, readers).await?.into()),
            };
            // What an earlier request left, and what a slot that is fine still holds, comes no later than that.
            let since = begun.map_or(since, |begun| since.and(begun.since()));
            let since = held.map_or(since, |held| since.and(held));
            requests.push(Request {
                outbox: name,
                reason: Reread::Recover,
                since,
            });
        }
        Ok(requests)
    }

    /// Nothing tells which rows were published: the operator decides.
    async fn without_horizon(&self, facts: &SlotFacts, readers: &[Reader]) -> anyhow::Result<Stop> {
        let cause = format!(
            "There is no mark for {} at or below the lost position, as after a restore from a dump",
            self.setup.names().listed()
        );
        let last = facts.record.as_ref().and_then(|record| record.committed_at);
        let last = last.map(|last| (last, "the time of the last known progress"));
        self.question(&cause, readers, last, None).await
    }

    /// Refuses to begin at a row that only looks unpublished because it was written again. Such a
    /// row can be one that `init` left out, and would become the last record of its key.
    pub(super) async fn refuse_rewritten(
        &self,
        facts: &SlotFacts,
        horizon: &Horizon,
        readers: &[Reader],
        plans: &[Plan],
    ) -> anyhow::Result<()> {
        for (reader, Plan { request, start }) in readers.iter().zip(plans) {
            // The operator has already decided on an unfinished request.
            let is_begun = facts.unfinished().any(|old| old.outbox == request.outbox);
            let Some(Start::At(first)) = start else {
                continue;
            };
            if is_begun
                || request.since != Since::transaction(horizon.xid)
                || !is_rewritten(reader, &self.setup.names().slot, first, horizon).await?
            {
                continue;
            }
            let mapping = &reader.shape().mapping;
            let cause = format!(
                "Old rows of {} look new, from {} {first} on, as after pg_repack, a change of a column's type or an UPDATE",
                table(&mapping.table),
                mapping.order_by
            );
            // Rows of a transaction that was open at the horizon have an earlier time than it.
            // Before the slot's first horizon there are only rows that were left out.
            let began = facts.record.as_ref().and_then(|ours| ours.consistent_point);
            let earlier = horizon::written_before(self.setup.client(), horizon.xid).await?;
            let earlier = earlier.filter(|_| Some(horizon.lsn) > began);
            let time = (
                earlier.as_ref().unwrap_or(horizon).at,
                "from before the slot was lost",
            );
            let question = self.question(&cause, readers, Some(time), Some(horizon.lsn));
            return Err(question.await?.into());
        }
        Ok(())
    }

    /// Lists the commands that the operator can choose from, each with its number of rows.
    async fn question(
        &self,
        cause: &str,
        readers: &[Reader],
        time: Option<(Timestamp, &str)>,
        position: Option<Lsn>,
    ) -> anyhow::Result<Stop> {
        let mut choices = Vec::new();
        let has_times = tell_time(readers, Timestamp::UNIX_EPOCH).is_ok();
        match time {
            Some((time, which)) if has_times => {
                let rows = quantity(count(readers, Since::time(time)).await?, "row");
                choices.push(format!(
                    "`walpost recover --since {time}` for {rows} ({which})"
                ));
            }
            None if has_times => {
                choices
                    .push("`walpost recover --since TIME` for the rows from that time on".into());
            }
            _ => {}
        }
        if let Some(position) = position {
            choices.push(format!(
                "`walpost recover --since {position}` for the old rows from there on too"
            ));
        }
        choices.push(match count(readers, Since::ALL).await? {
            1 => "`walpost recover --all` for the only row".into(),
            all => format!("`walpost recover --all` for all {all} rows"),
        });
        if !has_times {
            choices.push("`walpost recover --accept-gap` for none".into());
        }
        Ok(stop!(
            Exit::Usage,
            "cannot tell which rows slot {} has published. {cause}. Nothing was changed. Choose what to publish: {}",
            self.setup.names().slot,
            choices.join(", or ")
        ))
    }
}

/// A request, and where its rows began when it was made.
pub(super) struct Plan {
    request: Request,
    start: Option<Start>,
}

pub(super) async fn plans(readers: &[Reader], requests: &[Request]) -> anyhow::Result<Vec<Plan>> {
    let mut plans = Vec::new();
    for (reader, request) in readers.iter().zip(requests) {
        plans.push(Plan {
            request: request.clone(),
            start: find_start(reader, request.since).await?,
        });
    }
    Ok(plans)
}

/// Counts the planned rows as of now.
pub(super) async fn count_planned(readers: &[Reader], plans: &[Plan]) -> anyhow::Result<u64> {
    let mut rows = 0;
    for (reader, Plan { request, start }) in readers.iter().zip(plans) {
        rows += count_from(reader, start.clone(), request.since).await?;
    }
    Ok(rows)
}

/// The rows of each table can be compared with this time.
fn tell_time(readers: &[Reader], time: Timestamp) -> Result<(), Stop> {
    let mut each = readers.iter();
    each.try_for_each(|reader| reader.table().since_time(time).map(drop))
}

/// For messages.
pub(super) fn since(horizon: Option<&Horizon>, requests: &[Request]) -> String {
    let named = |since: &Since| match (since.time, since.transaction) {
        (None, None) => "from its first row".to_owned(),
        (Some(time), None) => format!("since {}", in_utc(time)),
        (Some(time), Some(_)) => {
            format!(
                "since {}, and the rows that the slot still holds",
                in_utc(time)
            )
        }
        (None, Some(xid)) => match horizon.filter(|horizon| horizon.xid == xid) {
            Some(Horizon { at, lsn, .. }) => format!("since {} (WAL position {lsn})", in_utc(*at)),
            None => "from where the interrupted attempt began".into(),
        },
    };
    let each = requests.iter();
    let each: Vec<_> = each
        .map(|request| format!("{} {}", request.outbox, named(&request.since)))
        .collect();
    each.join(", ")
}
