//! The receipts' topic. Beside each record it keeps what the verdict needs to know whether a doubt has a cause.

use walpost::{
    core::receipt::{Doubt, Found, Search, Subject},
    fault,
};

use super::transactions::End;
use crate::dice::Dice;

#[derive(Clone)]
pub struct Receipt {
    pub bytes: Vec<u8>,
    /// Set for the first one after a doubt: its stream and its cluster.
    pub opens: Option<(Subject, usize)>,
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
    /// The cluster's id.
    pub cluster: usize,
}

impl Receipts {
    pub(super) fn append(&mut self, receipt: Receipt) {
        self.log.push(Some(Stored {
            receipt,
            end: None,
            is_damaged: false,
        }));
    }

    pub(super) fn end(&mut self, end: End) {
        if let Some(Some(open)) = self.log.last_mut() {
            open.end = Some(end);
            self.log.push(None);
        }
    }

    /// Returns an offset near the end, where a search looks.
    fn recent(&self, dice: &mut Dice) -> usize {
        self.first
            .max(self.log.len().saturating_sub(dice.below(12)))
    }

    pub fn expire(&mut self, dice: &mut Dice) {
        self.first = self.recent(dice);
    }

    pub fn damage(&mut self, dice: &mut Dice) {
        let offset = self.recent(dice);
        if let Some(stored) = self.log[offset..].iter_mut().flatten().next() {
            let bytes = &mut stored.receipt.bytes;
            let place = dice.below(bytes.len());
            bytes[place] = bytes[place].wrapping_add(1);
            stored.is_damaged = true;
        }
    }

    /// As `read` in `src/sink/kafka/receipts.rs`.
    pub fn search(&self, subject: &Subject) -> Found {
        let offsets = self.first as i64..self.log.len() as i64;
        let mut search = Search::new(subject.clone(), &self.cluster.to_string(), offsets);
        while let Some(range) = search.next_range() {
            let records = &self.log[range.start as usize..range.end as usize];
            for stored in records.iter().flatten() {
                if stored.end == Some(End::Commit) || fault!(ReadUncommitted) {
                    search.on_record(&stored.receipt.bytes);
                }
            }
        }
        search.finish()
    }

    /// Returns whether anything has happened since the last doubt that the manual names as a cause of another.
    pub fn has_cause(&self, doubt: Doubt, now: &Subject) -> bool {
        if doubt == Doubt::Backfill {
            return now.is_backfill || now.repeats_to.is_some();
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
