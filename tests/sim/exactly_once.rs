//! Histories with exactly-once delivery: their own faults, and what a `read_committed` reader may see twice.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use walpost::core::wal::position::Lsn;

use crate::{
    history::{What, World},
    kafka::{TOPICS, transactions::Mishap},
    process::Outside,
};

/// A history with Kafka has the mode if its seed is a multiple of this.
pub const EVERY: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Once {
    /// The next commit fails, and its outcome is unknown.
    LoseCommit,
    /// The next commit is sent twice.
    SlowCommit,
    /// The coordinator gives the producer up, or a late `init_transactions` arrives.
    Fence,
    /// A publisher loses the slot's locks unawares, while its lease lasts.
    Depose,
    /// Another producer begins or ends a transaction in a partition. One may stay open for ever.
    Foreign,
    /// The receipts' partition has no leader at its next marker.
    DropReceiptMarker,
    /// All leaders return. The next partition of events that waits for a marker loses its leader just before it comes.
    DropEventMarker,
    /// A leader freezes before the next commit, and is deposed. When it wakes up, it still answers for a moment.
    FreezeLeader,
    /// A topic becomes compacted, or is so no more.
    Compact,
    ExpireReceipts,
    DamageReceipt,
    /// The publishers restart with the mode off, or on again.
    Switch,
    /// They restart with a mirror that has the receipts, and not the events.
    OtherCluster,
    /// They restart with another `topic`.
    OtherTopics,
}

pub const FAULTS: [(What, u32); 13] = [
    (What::Once(Once::FreezeLeader), 2),
    (What::Once(Once::Compact), 3),
    (What::Once(Once::Foreign), 6),
    (What::Once(Once::DropReceiptMarker), 2),
    (What::Once(Once::LoseCommit), 6),
    (What::Once(Once::SlowCommit), 8),
    (What::Once(Once::Fence), 3),
    (What::Once(Once::Depose), 3),
    (What::Once(Once::ExpireReceipts), 2),
    (What::Once(Once::DamageReceipt), 2),
    (What::Once(Once::Switch), 1),
    (What::Once(Once::OtherCluster), 1),
    (What::Once(Once::OtherTopics), 1),
];

/// The publishers' configuration, and what it promises for single events.
#[derive(Default)]
pub struct Promise {
    pub is_on: bool,
    /// Stands for the setting `topic`.
    pub topic_rule: usize,
    /// Events that a doubt has covered since they last arrived. Each may arrive once more.
    pub doubted: BTreeSet<usize>,
    /// Events that had arrived and whose dead letter was closed here but open on the standby, when a doubt discarded its receipt.
    pub doubted_letters: BTreeSet<usize>,
    /// Events that only an earlier cluster or topic has, and that the slot had not passed at the change.
    pub elsewhere: BTreeSet<usize>,
}

impl Outside<'_> {
    /// A doubt covers the events since the slot's position, the rows of a backfill, and open dead letters.
    pub fn announce_doubt(&mut self, start: Lsn, first_row: Option<usize>) {
        let first = self.postgres.first_event(start);
        let first = first.min(first_row.unwrap_or(first));
        let mut kafka = self.kafka.borrow_mut();
        let once = &mut kafka.once;
        once.doubted.extend(first..self.postgres.disk.events);
        let letters = self
            .postgres
            .disks()
            .flat_map(|it| it.letters.rows.values());
        let open: Vec<usize> = letters
            .filter(|it| it.status.is_open())
            .map(|it| it.event)
            .collect();
        once.doubted.extend(&open);
        let here = &self.postgres.disk.letters.rows;
        let is_open_here = |event| {
            here.values()
                .any(|it| it.event == event && it.status.is_open())
        };
        let arrived: Vec<usize> = open
            .into_iter()
            .filter(|it| kafka.events[*it].has_arrived && !is_open_here(*it))
            .collect();
        kafka.once.doubted_letters.extend(arrived);
        kafka.doubt_left_records();
    }
}

impl World {
    pub fn apply_once(&mut self, what: Once, publisher: usize) {
        let is_on = self.kafka.borrow().once.is_on;
        // Any of these faults ends a time without the mode, which keeps that short.
        let what = if is_on { what } else { Once::Switch };
        self.trace.say(self.clock, "fault", || format!("{what:?}"));
        if matches!(what, Once::Switch | Once::OtherCluster | Once::OtherTopics) {
            self.kill_all();
            // Readers see nothing behind an open transaction, so its outcome comes first.
            self.kafka.borrow_mut().fence(None, &mut self.dice);
        }
        if matches!(what, Once::Switch | Once::OtherCluster) {
            self.kafka.borrow_mut().repair_all();
        }
        let (mut kafka, dice) = (self.kafka.borrow_mut(), &mut self.dice);
        if matches!(what, Once::OtherCluster | Once::OtherTopics) {
            let (postgres, disk) = (&self.postgres, &self.postgres.disk);
            let events = postgres.first_event(postgres.confirmed)..disk.events;
            let streamed = events.filter(|event| !disk.installed.missed.contains(event));
            kafka.once.elsewhere.extend(streamed);
        }
        match what {
            Once::LoseCommit => kafka.coordinator.next_mishap = Some(Mishap::Unanswered),
            Once::SlowCommit => kafka.coordinator.next_mishap = Some(Mishap::Repeated),
            Once::Fence => _ = kafka.fence(None, dice),
            Once::Compact => kafka.topics[dice.below(TOPICS.len())].is_compacted ^= true,
            Once::Foreign => kafka.toggle_foreign(dice),
            Once::DropReceiptMarker => kafka.receipts.drops_marker = true,
            Once::DropEventMarker => kafka.drop_next_marker(),
            Once::FreezeLeader => kafka.coordinator.freezes_leader = true,
            Once::Depose => {
                let process = &mut self.processes[publisher];
                let until = dice.between(self.clock, self.clock + self.setup.timeout());
                process.cut_off = Some(until);
                self.postgres.end(process.link.pid);
            }
            Once::ExpireReceipts => kafka.receipts.expire(dice),
            Once::DamageReceipt => kafka.receipts.damage(dice),
            Once::Switch => kafka.once.is_on = !is_on,
            Once::OtherCluster => kafka.receipts.cluster += 1,
            Once::OtherTopics => kafka.once.topic_rule += 1,
        }
    }
}
