//! What is lost: from which position on, and from which row on each table is published again.

use jiff::Timestamp;

use super::Recovery;
use crate::{
    cli::LostSince,
    commands::init::{self, warn_all},
    core::{position::Lsn, record::row::Reread},
    error::{Exit, Stop},
    postgres::{
        backfill::{Request, Since},
        extent::count,
        health::{health, initialised, ours, publication, tables, unfinished, unmoved},
        horizon::{self, Horizon},
        lost_position::{is_recorded, lost_position},
        publication::{covers, wider},
        schema,
        slot::SlotFacts,
        table::Reader,
    },
    stop,
};

/// A slot that is of no use any more.
pub(super) struct Gap {
    /// All that committed before it was published; zero where nothing is known.
    pub position: Lsn,
}

impl Recovery<'_> {
    /// `None`: the slot is fine. A problem that a new slot would not fix is an error.
    pub(super) fn gap(&self, facts: &SlotFacts) -> anyhow::Result<Option<Gap>> {
        let names = &self.init.names;
        if let Some(version) = facts.schema_version {
            schema::check(version, &facts.database)?;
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
                return Err(init::held(&names.slot, facts).into());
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
        horizon::newest(&self.init.client, position).await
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
                let horizon = horizon::newest(&self.init.client, stands).await?;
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
        let all = count(readers, Since::ALL).await?;
        let last = facts.record.as_ref().and_then(|record| record.committed_at);
        let mut since = match tell_time(readers, facts.now) {
            Ok(()) => "the rows from a time on with `--since TIME`".to_owned(),
            Err(_) => "none of them with `--accept-gap`".to_owned(),
        };
        // The time of a row that was published.
        if let Some(last) = last
            && let Ok(rows) = count(readers, Since::time(last)).await
        {
            since =
                format!("{rows} rows with `--since {last}`, the time of the last known progress");
        }
        Ok(stop!(
            Exit::Usage,
            "slot {}: it is not known which rows of {} were published, because there is no mark at or below the lost position (the database was \
             restored from a dump, or never published from). Choose what `walpost run` publishes: all {all} rows with `walpost recover --all`, or \
             {since}",
            self.init.names.slot,
            self.init.names.listed(),
        ))
    }
}

/// The rows of each table can be compared with this time.
fn tell_time(readers: &[Reader], time: Timestamp) -> Result<(), Stop> {
    let mut each = readers.iter();
    each.try_for_each(|reader| reader.since_time(time).map(drop))
}

/// For messages.
pub(super) fn since(horizon: Option<&Horizon>, requests: &[Request]) -> String {
    let named = |since: &Since| match (since.time, since.transaction) {
        (None, None) => "from the first one on".to_owned(),
        (Some(time), None) => format!("from {time} on"),
        (Some(time), Some(_)) => {
            format!("from {time} on, or from the first one that the slot still holds")
        }
        (None, Some(xid)) => match horizon.filter(|horizon| horizon.xid == xid) {
            Some(Horizon { at, lsn, .. }) => format!("since {at} (WAL position {lsn})"),
            None => "from where the interrupted attempt began".into(),
        },
    };
    let each = requests.iter();
    let each: Vec<_> = each
        .map(|request| format!("{} {}", request.outbox, named(&request.since)))
        .collect();
    each.join(", ")
}
