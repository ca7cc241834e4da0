//! What `sql/facts.sql` reads, so that commands are decided by the real `health`, `unmoved` and `lost_position`.

use std::sync::LazyLock;

use serde_json::json;
use walpost::{
    postgres::slot::facts::{Names, Outbox, SlotFacts},
    table_name::TableName,
};

use super::*;

pub static NAMES: LazyLock<Names> = LazyLock::new(|| Names {
    slot: "walpost".into(),
    publication: "walpost".into(),
    tables: vec![Outbox {
        table: TableName::parse(OUTBOX).expect("a name"),
        columns: Vec::new(),
        optional: Vec::new(),
        condition: None,
    }],
    failover: false,
    messages: false,
});

/// With all parts that can be missing.
static WHOLE: LazyLock<SlotFacts> = LazyLock::new(|| {
    let time = "2027-01-01T00:00:00Z";
    let facts = json!({
        "now": time, "database": "app",
        "server": {"version": "17", "version_num": 170_000, "system_identifier": "1", "timeline": 1, "in_recovery": false,
            "synchronous_standby_names": ""},
        "slot": {"plugin": "pgoutput", "database": "app", "active": false, "wal_status": "reserved"},
        "holder": {"pid": 1, "application": "walpost:walpost"},
        "tables": [{"table": {"oid": TABLE, "kind": "r", "partition": false, "columns": []},
            "published": {"names_table": true, "names_root": false, "fingerprint": 0}}],
        "publication": {"insert": true, "update": false, "delete": false, "truncate": false, "all_tables": false, "via_root": true,
            "generated": false},
        "record": {"state": "ready"},
        "backfill": [{"outbox": OUTBOX, "reason": "recover", "requested_at": time, "rows_sent": 0}],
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
            published.fingerprint = json!(published.names_table.then_some(installed.publication));
        }
        facts.record.take_if(|_| installed.row == Row::None);
        if let Some(record) = &mut facts.record {
            if installed.row == Row::Creating {
                record.state = "creating".into();
            }
            record.publication = Some(json!(installed.recorded));
            record.consistent_point = Some(disk.consistent);
            record.confirmed_lsn = disk.noted;
            record.reserved_lsn = Some(disk.reserved);
        }
        facts.backfill.take_if(|_| disk.request.is_none());
        facts
    }
}
