//! What `sql/queries/facts.sql` reads, and what else the real plans of the commands need.

use std::sync::LazyLock;

use serde_json::json;
use walpost::{
    base::table_name::TableName,
    postgres::{
        outbox::unpublished::before_slot::OldRows,
        slot::{
            facts::{Names, Outbox, SlotFacts},
            horizon::Horizon,
            origin,
        },
    },
    tools::{
        recover::decide::evidence::SlotEvidence,
        slot::plan::{Decoding, Survey},
    },
};

use super::*;

pub static NAMES: LazyLock<Names> = LazyLock::new(|| Names {
    slot: "walpost".into(),
    group: String::new(),
    publication: "walpost".into(),
    tables: vec![Outbox {
        table: TableName::parse(OUTBOX).expect("a name"),
        columns: Vec::new(),
        optional: Vec::new(),
        condition: None,
    }],
    failover: false,
    auto_recover: false,
    messages: false,
});

const TIME: &str = "2027-01-01T00:00:00Z";

fn fingerprint(version: Option<u32>) -> serde_json::Value {
    json!({"reach": version, "rewritten": null})
}

/// With all parts that can be missing.
static WHOLE: LazyLock<SlotFacts> = LazyLock::new(|| {
    let facts = json!({
        "now": TIME, "database": "app",
        "server": {"version": "17", "version_num": 170_000, "system_identifier": "1", "timeline": 1, "in_recovery": false,
            "synchronous_standby_names": ""},
        "slot": {"plugin": "pgoutput", "database": "app", "active": false, "wal_status": "reserved"},
        "holder": {"pid": 1, "application": "walpost:walpost"},
        "tables": [{"table": {"oid": TABLE, "kind": "r", "partition": false, "columns": []},
            "published": {"names_table": true, "names_root": false, "fingerprint": 0}}],
        "publication": {"insert": true, "update": false, "delete": false, "truncate": false, "all_tables": false, "via_root": true,
            "generated": false},
    });
    serde_json::from_value(facts).expect("facts")
});

impl Postgres {
    pub fn facts(&self, clock: Duration) -> SlotFacts {
        let (mut facts, disk) = (WHOLE.clone(), &self.disk);
        let installed = &disk.installed;
        facts.slot.take_if(|_| !self.is_there());
        if let Some(slot) = &mut facts.slot {
            slot.active = self.is_read();
            slot.confirmed_flush_lsn = Some(self.confirmed);
            match self.ruin {
                Some(Ruin::Invalid) => slot.wal_status = Some("lost".into()),
                Some(Ruin::Moved(to)) => slot.confirmed_flush_lsn = Some(to),
                None => {}
            }
        }
        facts.holder.take_if(|_| !self.is_read());
        facts.publication.take_if(|_| !installed.has_publication);
        let published = &mut facts.tables[0].published;
        published.take_if(|_| !installed.has_publication);
        if let Some(published) = published {
            published.names_table = disk.unpublished.is_none_or(|visible| clock < visible);
            published.fingerprint = serde_json::from_value(fingerprint(
                published.names_table.then_some(installed.publication),
            ))
            .expect("a fingerprint");
        }
        if installed.row != Row::None {
            let row = json!({
                "state": if installed.row == Row::Creating { "creating" } else { "ready" },
                "publication": fingerprint(Some(installed.recorded)),
                "consistent_point": disk.consistent,
                "confirmed_lsn": disk.noted,
                "reserved_lsn": disk.reserved,
                "noted_lsn": self.settled(),
                "is_foreign": installed.restored.is_some(),
            });
            facts.state = row.try_into().expect("a row");
        }
        if disk.request.is_some() || disk.repeats_to.is_some() {
            let since = disk.requested_from().filter(|since| *since > 0);
            let backfill = json!([{
                "outbox": OUTBOX, "reason": "recover", "requested_at": TIME, "rows_sent": 0,
                "since_xid": since.map(|since| since.to_string()), "read_to": disk.repeats_to.and(Some(disk.read_to)), "reads_again": disk.again.is_some(),
            }]);
            facts.backfill = serde_json::from_value(backfill).expect("a request");
        }
        origin::set_aside_backfills(&mut facts);
        facts
    }

    /// The first event that a slot at this position delivers.
    pub fn first_streamed(&self, at: Lsn) -> Option<usize> {
        (self.first_event(at)..self.disk.events)
            .find(|event| !self.disk.installed.missed.contains(event))
    }

    /// What `recover` finds in a copy of the slot, which stands at this position. `since`: the first row that it compares.
    pub fn inspect(&self, at: Lsn, has_only_copy: bool, since: Option<usize>) -> SlotEvidence {
        let disk = &self.disk;
        let has_events = self.first_streamed(at).is_some();
        let first = self.first_event(at);
        let has_rows_from = |since| {
            let mut rows = (since..disk.events).filter(|row| !disk.removed.contains(row));
            rows.all(|row| row >= first && !disk.installed.missed.contains(&row))
        };
        let fails = disk.undecodable.last() >= Some(&at.bytes());
        SlotEvidence {
            decoding: if fails {
                Decoding::NoAnswer
            } else {
                Decoding::Complete
            },
            events: u64::from(has_events),
            only_copies: u64::from(has_events && has_only_copy),
            has_all_rows: !fails && since.is_some_and(has_rows_from),
            ..SlotEvidence::default()
        }
    }

    /// The newest horizon at or below a position. Its transaction is the number of its first event.
    pub fn horizon(&self, position: Lsn) -> Option<Horizon> {
        self.newest_horizon(|lsn, _| lsn <= position)
    }

    pub fn horizon_of_transaction(&self, xid: u64) -> Option<Horizon> {
        self.newest_horizon(|_, events| events as u64 <= xid)
    }

    fn newest_horizon(&self, fits: impl Fn(Lsn, usize) -> bool) -> Option<Horizon> {
        let mut horizons = self.disk.horizons.iter().rev();
        let (lsn, events) = *horizons.find(|(lsn, events)| fits(*lsn, *events))?;
        Some(Horizon {
            lsn,
            xid: events as u64,
            at: WHOLE.now,
            ..Horizon::default()
        })
    }

    /// For a request of the rows from `since` on, as `src/postgres/outbox/unpublished/before_slot.rs` judges it.
    pub fn survey(&self, since: usize) -> Survey {
        let disk = &self.disk;
        let first = (since..disk.events).find(|row| !disk.removed.contains(row));
        let is_old = |first: &usize| {
            disk.installed
                .covered
                .is_none_or(|covered| *first < covered)
                && disk.removed.last() > Some(first)
        };
        let old_rows = first.filter(is_old).map(|_| OldRows {
            table: OUTBOX.into(),
            condition: Some(String::new()),
        });
        Survey {
            old_rows: Vec::from_iter(old_rows),
            ..Survey::default()
        }
    }

    /// `None`: the slot cannot be decoded.
    pub fn events_in_slot(&self) -> Option<u64> {
        let log = self.disk.log.iter().rev();
        let later = log.take_while(|t| t.at >= self.confirmed.bytes());
        let events = later.map(|t| t.events.len() as u64).sum();
        (self.has_slot && self.disk.installed.has_publication).then_some(events)
    }
}
