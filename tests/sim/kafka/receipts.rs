//! The receipts' topic. Beside each record it keeps what the verdict needs to know whether a doubt has a cause.

use walpost::{
    core::{
        receipt::{
            Doubt, Search, Subject,
            offsets::{HeaderList, ReceiptHeaders},
        },
        sink::kafka::transaction::commit_check::StableOffset,
    },
    fault,
};

use super::transactions::End;
use crate::dice::Dice;

#[derive(Clone)]
pub struct Receipt {
    pub bytes: Vec<u8>,
    pub headers: HeaderList,
    /// An empty receipt that is written just before it.
    pub empty: Option<Vec<u8>>,
    /// Set for the first one after a doubt: its stream and its cluster.
    pub opens: Option<(Subject, usize)>,
}

impl Receipt {
    fn parse_headers(&self) -> Option<ReceiptHeaders> {
        ReceiptHeaders::parse(|name| Some(&self.headers.iter().find(|it| it.0 == name)?.1[..]))
    }
}

struct Stored {
    receipt: Receipt,
    /// `None` while its transaction is open.
    end: Option<End>,
    is_damaged: bool,
}

#[derive(Default)]
pub struct Receipts {
    /// By offset; `None` is the marker of a transaction.
    log: Vec<Option<Stored>>,
    /// Earlier offsets have expired.
    first: usize,
    /// A receipt has expired, or was damaged.
    pub has_lost_any: bool,
    /// The partition's leader epoch.
    epoch: i32,
    /// The cluster's id.
    pub cluster: usize,
    /// The partition has no leader at its next marker.
    pub drops_marker: bool,
    /// It still has none when it is next asked.
    lacks_leader: bool,
    is_in_transaction: bool,
    /// What was decided for the receipts that are open for that reason.
    dropped: Option<End>,
}

impl Receipts {
    pub(super) fn append(&mut self, mut receipt: Receipt) {
        if let Some(bytes) = receipt.empty.take() {
            self.append(Receipt {
                bytes,
                headers: Vec::new(),
                empty: None,
                opens: None,
            });
        }
        self.is_in_transaction = true;
        self.log.push(Some(Stored {
            receipt,
            end: None,
            is_damaged: false,
        }));
    }

    pub(super) fn end(&mut self, end: End) {
        if !std::mem::take(&mut self.is_in_transaction) {
            return;
        }
        self.dropped = Some(end);
        self.lacks_leader = std::mem::take(&mut self.drops_marker);
        self.epoch += i32::from(self.lacks_leader);
        if !self.lacks_leader {
            self.repair();
        }
    }

    /// Writes the marker of the last decision, which ends all open receipts.
    pub(super) fn repair(&mut self) {
        let Some(end) = self.dropped.take() else {
            return;
        };
        for open in self.log.iter_mut().rev().map_while(Option::as_mut) {
            open.end = Some(end);
        }
        self.log.push(None);
    }

    pub fn end_offset(&self) -> i64 {
        self.log.len() as i64
    }

    pub(super) fn answer(&mut self) -> StableOffset {
        if std::mem::take(&mut self.lacks_leader) {
            return StableOffset::NoLeader;
        }
        StableOffset::At {
            offset: self.stable_offset(),
            epoch: self.epoch,
        }
    }

    fn stable_offset(&self) -> i64 {
        let open = self.log.iter().rev().take_while(|it| it.is_some());
        self.end_offset() - open.count() as i64
    }

    /// Returns an offset near the end, where a search looks.
    fn recent(&self, dice: &mut Dice) -> usize {
        self.first
            .max(self.log.len().saturating_sub(dice.below(12)))
    }

    pub fn expire(&mut self, dice: &mut Dice) {
        self.first = self.recent(dice);
        self.has_lost_any = true;
    }

    pub fn damage(&mut self, dice: &mut Dice) {
        let offset = self.recent(dice);
        if let Some(stored) = self.log[offset..].iter_mut().flatten().next() {
            let bytes = &mut stored.receipt.bytes;
            let place = dice.below(bytes.len());
            bytes[place] = bytes[place].wrapping_add(1);
            stored.is_damaged = true;
            self.has_lost_any = true;
        }
    }

    /// As `start` in `src/sink/kafka/receipts.rs`, up to its check. `None`: it has to wait.
    pub fn search(&self, subject: &Subject) -> Option<Search> {
        let offsets = self.first as i64..self.log.len() as i64;
        let mut search = Search::new(subject.clone(), &self.cluster.to_string(), offsets);
        if self.stable_offset() < self.end_offset() {
            if fault!(WaitForReceipts) {
                return None;
            }
            search.distrust(Doubt::Blocked);
        }
        while let Some(range) = search.next_range() {
            let records = &self.log[range.start as usize..range.end as usize];
            for stored in records.iter().flatten() {
                if stored.end == Some(End::Commit) || fault!(ReadUncommitted) {
                    search.on_record(&stored.receipt.bytes, || stored.receipt.parse_headers());
                }
            }
        }
        Some(search)
    }

    /// As the rest of `start`.
    pub fn read_uncommitted(&self, search: &mut Search) {
        let range = search.uncommitted_range().unwrap_or_default();
        for stored in self.log[range.start as usize..range.end as usize]
            .iter()
            .flatten()
        {
            search.on_uncommitted(stored.receipt.parse_headers());
        }
    }

    /// Returns whether anything has happened since the last doubt that the manual names as a cause of another.
    pub fn has_cause(&self, doubt: Doubt, now: &Subject) -> bool {
        if doubt == Doubt::Backfill {
            return now.is_backfill || now.repeats_to.is_some();
        }
        if doubt == Doubt::Blocked {
            return true;
        }
        let newest_first = self.log[self.first..].iter().rev().flatten();
        let last_doubt = newest_first
            .filter(|stored| stored.end == Some(End::Commit))
            .take_while(|stored| !stored.is_damaged)
            .find_map(|stored| stored.receipt.opens.as_ref());
        last_doubt.is_none_or(|(then, cluster)| {
            then.is_backfill
                || *cluster != self.cluster
                || then.transactional_id != now.transactional_id
                || then.topics != now.topics
                || then.generation != now.generation
                || then.other_epochs != now.other_epochs
                || then.start > now.start
        })
    }
}
