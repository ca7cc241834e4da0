//! What the store keeps of a topic between transactions, to save statements and reads of old row versions. Pooled
//! sessions serve all topics, so they keep none of this.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio_postgres::Row;

use super::{scope::PlainScope, statement::RowAddress, table::known::KnownTable};
use crate::consume::{
    consumer::Consumer,
    core::{ConsumerRecord, Rewound},
};

pub struct TopicCache {
    consumer: Arc<Consumer>,
    state: Mutex<CachedState>,
}

#[derive(Default)]
struct CachedState {
    partitions: BTreeMap<i32, CachedPartition>,
    /// The highest value of column `forgotten` that was read from any partition, in milliseconds.
    forgotten: Option<i64>,
    plain_scope: PlainScope,
    /// By partition, as of its last take-over. A rewind changes the fencing tokens, so no owner has outdated values.
    rewinds: BTreeMap<i32, Rewound>,
    /// The table of handler `table`, as some transaction has found it. Each one verifies it.
    table: Option<Arc<KnownTable>>,
}

struct CachedPartition {
    /// Where the partition's row was last seen. This is only a hint: key and fencing token decide.
    address: RowAddress,
    /// The last transaction has committed, and has left no dead letter due.
    has_none_due: bool,
    /// The applier has asked for due dead letters since then.
    was_asked: bool,
}

impl TopicCache {
    pub fn new(consumer: Arc<Consumer>) -> Self {
        let state = Mutex::default();
        TopicCache { consumer, state }
    }

    pub fn consumer(&self) -> &Consumer {
        &self.consumer
    }

    fn state(&self) -> MutexGuard<'_, CachedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn address(&self, partition: i32) -> Option<RowAddress> {
        Some(self.state().partitions.get(&partition)?.address)
    }

    pub fn set_address(&self, partition: i32, address: RowAddress, has_none_due: bool) {
        let cached = CachedPartition {
            address,
            has_none_due,
            was_asked: false,
        };
        self.state().partitions.insert(partition, cached);
    }

    /// Keeps the columns `address` and `forgotten` of a partition's row.
    pub fn record_row(&self, partition: i32, row: &Row) -> Result<(), tokio_postgres::Error> {
        let has_none_due = false;
        self.set_address(partition, row.try_get("address")?, has_none_due);
        self.raise_forgotten(row.try_get("forgotten")?);
        Ok(())
    }

    /// Returns `true` once after a commit that left no dead letter of the partition due.
    pub fn take_none_due(&self, partition: i32) -> bool {
        let mut state = self.state();
        let cached = state.partitions.get_mut(&partition);
        cached.is_some_and(|it| it.has_none_due && !mem::replace(&mut it.was_asked, true))
    }

    pub fn has_none_due(&self, partition: i32) -> bool {
        let state = self.state();
        (state.partitions.get(&partition)).is_some_and(|it| it.has_none_due)
    }

    pub fn table(&self) -> Option<Arc<KnownTable>> {
        self.state().table.clone()
    }

    pub fn set_table(&self, table: Option<Arc<KnownTable>>) {
        self.state().table = table;
    }

    pub fn raise_forgotten(&self, forgotten: Option<i64>) {
        let mut state = self.state();
        state.forgotten = state.forgotten.max(forgotten);
    }

    /// Returns a time on the server's clock, in milliseconds, before which no clean-up removes one of these events
    /// from the inbox. It allows for another process with half of this one's `keep`.
    pub fn kept_until(&self, records: &[&ConsumerRecord]) -> i64 {
        let forgotten = self.state().forgotten;
        let margin = i64::try_from(self.consumer.keep.as_millis() / 2).unwrap_or(i64::MAX);
        let times = records.iter().map(|record| {
            if record.is_undated || Some(record.at) <= forgotten {
                return i64::MIN;
            }
            record.at.saturating_add(margin)
        });
        times.min().unwrap_or(i64::MAX)
    }

    pub fn rewound(&self, partition: i32) -> Rewound {
        self.state()
            .rewinds
            .get(&partition)
            .copied()
            .unwrap_or_default()
    }

    pub fn set_rewound(&self, partition: i32, rewound: Rewound) {
        self.state().rewinds.insert(partition, rewound);
    }

    pub fn plain_scope(&self) -> PlainScope {
        self.state().plain_scope.clone()
    }

    pub fn set_plain_scope(&self, committed: PlainScope) {
        self.state().plain_scope = committed;
    }
}
