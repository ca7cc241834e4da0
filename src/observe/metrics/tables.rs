//! The metrics of each outbox table: its size, and its clean-up.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::described::Described;
use crate::postgres::outbox::cleanup::Size;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Outbox {
    outbox: String,
}

impl Outbox {
    fn new(name: &str) -> Self {
        Outbox {
            outbox: name.to_owned(),
        }
    }
}

#[derive(Default)]
pub struct Tables {
    cleaned_rows: Family<Outbox, Counter>,
    cleaned_at: Family<Outbox, Gauge>,
    table_rows: Family<Outbox, Gauge>,
    table_dead_rows: Family<Outbox, Gauge>,
    table_bytes: Family<Outbox, Gauge>,
}

impl Tables {
    pub(super) fn register(&self, r: &mut Registry) {
        r.register(
            "cleanup_rows",
            "Published rows that clean-up removed from the table",
            Described(self.cleaned_rows.clone()),
        );
        r.register(
            "cleanup_last_success_timestamp_seconds",
            "When clean-up last completed a round that was not blocked, in seconds since 1970",
            self.cleaned_at.clone(),
        );
        r.register(
            "outbox_rows_estimate",
            "Rows of the table, as PostgreSQL estimates them; updated every ten minutes",
            self.table_rows.clone(),
        );
        r.register(
            "outbox_dead_rows",
            "Removed rows of the table that still take space, as PostgreSQL estimates them; updated every ten minutes",
            self.table_dead_rows.clone(),
        );
        r.register(
            "outbox_bytes",
            "Bytes of the table with its indexes and partitions; updated every ten minutes",
            self.table_bytes.clone(),
        );
    }

    /// Clean-up of this table begins. Until its first pass has ended, none is overdue since before now.
    pub fn cleans(&self, outbox: &str) {
        let outbox = Outbox::new(outbox);
        self.cleaned_rows.get_or_create_owned(&outbox);
        if self.cleaned_at.get(&outbox).is_none() {
            let now = jiff::Timestamp::now().as_second();
            self.cleaned_at.get_or_create_owned(&outbox).set(now);
        }
    }

    /// This process no longer looks at the tables.
    pub fn forget(&self) {
        let all = [
            &self.cleaned_at,
            &self.table_rows,
            &self.table_dead_rows,
            &self.table_bytes,
        ];
        all.into_iter().for_each(Family::clear);
    }

    /// A pass of clean-up has ended.
    pub fn cleaned(&self, outbox: &str, rows: u64) {
        let outbox = Outbox::new(outbox);
        self.cleaned_rows.get_or_create_owned(&outbox).inc_by(rows);
    }

    /// Sets the time of the last successful pass, by whichever process, in seconds since 1970.
    pub fn set_cleanup_success(&self, outbox: &str, at: i64) {
        let outbox = Outbox::new(outbox);
        self.cleaned_at.get_or_create_owned(&outbox).set(at);
    }

    pub fn set_size(&self, outbox: &str, size: Size) {
        let outbox = Outbox::new(outbox);
        for (gauge, number) in [
            (&self.table_rows, size.rows),
            (&self.table_dead_rows, size.dead_rows),
            (&self.table_bytes, size.bytes),
        ] {
            gauge.get_or_create_owned(&outbox).set(number.cast_signed());
        }
    }

    /// Returns a table's last measured size, and its last clean-up in seconds since 1970.
    pub fn read(&self, outbox: &str) -> (Option<Size>, Option<i64>) {
        let outbox = Outbox::new(outbox);
        let read = |family: &Family<Outbox, Gauge>| Some(family.get(&outbox)?.get());
        let size = || {
            Some(Size {
                rows: read(&self.table_rows)?.cast_unsigned(),
                dead_rows: read(&self.table_dead_rows)?.cast_unsigned(),
                bytes: read(&self.table_bytes)?.cast_unsigned(),
            })
        };
        (size(), read(&self.cleaned_at))
    }
}
