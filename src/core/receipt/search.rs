//! Finds the receipts that a stream needs. It uses all of them or none: a partial repeat would leave
//! an old event as the last of its key.
//!
//! Kafka is read forwards, so the search asks for growing ranges of offsets, from the end backwards.
//! The newest record that is not a needed receipt decides: a receipt whose reach is below the stream's
//! start proves that none is missing, and anything else is a [`Doubt`].
//!
//! A receipt proves that its commit was decided. Each commit is checked before the next transaction
//! begins, so only the newest receipt may name events that a partition still holds open.

use std::ops::Range;

use super::{
    Chain, Delivered, Receipt, Run, Scope, Subject,
    offsets::{FirstOffset, ReceiptHeaders},
};
use crate::{core::wal::position::Lsn, fault};

/// The most runs that a stream keeps: 32 MB.
const MAX_RUNS: usize = 1_000_000;

/// The most receipts that a search needs. Those of a million transactions come with as many empty ones.
const MAX_RECEIPTS: usize = 2 * MAX_RUNS;

/// The offsets of the first range. A transaction takes up to three, with an empty receipt and its marker.
const FIRST_RANGE: i64 = 16;

/// Why the receipts cannot show which events Kafka has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error(
        "no receipt is as old as the slot's position: this is the first start in this mode, or receipts have expired or were deleted"
    )]
    Missing,
    #[error(
        "the receipts are of another stream: the mode was off, a backfill, `recover` or `skip` ran, the cluster, a `topic` or the \
         transactional id has changed, or another publisher shares the receipts' topic"
    )]
    OtherScope,
    #[error("a record in the receipts' topic is damaged, or is no receipt")]
    Unreadable,
    #[error("the slot is more than a million published transactions behind")]
    TooMany,
    #[error("the slot has gone back to before the first receipt")]
    SlotWentBack,
    #[error("receipts do not name the rows of a backfill")]
    Backfill,
    #[error(
        "a partition does not show the last commit: Kafka 4.3 and 4.4 drop a commit's marker while a partition has no leader"
    )]
    Unmarked,
    #[error("an open transaction hides the newest receipts")]
    Blocked,
}

/// The result of a search.
#[derive(Clone, Debug)]
pub struct Found {
    pub chain: Chain,
    pub delivered: Delivered,
    /// Dead letters that Kafka has, and that may still be open.
    pub letters: Vec<Run>,
    /// It must be announced before the stream begins.
    pub doubt: Option<Doubt>,
    /// Where earlier transactions may have stayed open. A doubt covers their events.
    pub may_be_open: Vec<FirstOffset>,
}

pub struct Search {
    subject: Subject,
    scope: Scope,
    /// The offsets that no range has covered.
    unread: Range<i64>,
    range_length: i64,
    needed: Needed,
    /// How many receipts were needed, or seemed to be.
    receipts: usize,
    /// The length and the weight of `needed` before the present range.
    newer: (usize, usize),
    /// The highest reach of the ranges before the present one, and the last one of that.
    reaches: (Option<Lsn>, Option<Lsn>),
    /// What the newest deciding record says.
    verdict: Option<Result<(), Doubt>>,
    /// The headers of the newest committed receipt. A receipt of version 0.3.0 has none, and is believed.
    newest: ReceiptHeaders,
    /// The last offsets of the partition, and the newest headers there, committed or not.
    tail: Range<i64>,
    last_written: ReceiptHeaders,
    /// The stream would skip a row or resolve a dead letter because of the newest receipt.
    uses_newest: bool,
}

#[derive(Default)]
struct Needed {
    runs: Vec<Run>,
    weight: usize,
}

impl Search {
    /// `offsets`: those of the receipts' partition, after the last transaction was ended.
    pub fn new(subject: Subject, cluster_id: &str, offsets: Range<i64>) -> Self {
        Search {
            scope: subject.scope(cluster_id),
            verdict: subject.is_backfill.then_some(Err(Doubt::Backfill)),
            subject,
            tail: offsets.start.max(offsets.end - FIRST_RANGE)..offsets.end,
            unread: offsets,
            range_length: FIRST_RANGE,
            needed: Needed::default(),
            receipts: 0,
            newer: (0, 0),
            reaches: (None, None),
            newest: ReceiptHeaders::default(),
            last_written: ReceiptHeaders::default(),
            uses_newest: false,
        }
    }

    /// Returns the offsets to read next, if any. All committed records of the last range must have
    /// been passed to [`Search::on_record`].
    pub fn next_range(&mut self) -> Option<Range<i64>> {
        self.reaches = (self.reaches.0.max(self.reaches.1), None);
        if self.verdict.is_some() || self.unread.is_empty() {
            return None;
        }
        self.newer = (self.needed.runs.len(), self.needed.weight);
        let end = self.unread.end;
        self.unread.end = self.unread.start.max(end.saturating_sub(self.range_length));
        self.range_length = self.range_length.saturating_mul(2);
        Some(self.unread.end..end)
    }

    /// Takes the value of the range's next committed record, and its headers unless they are damaged.
    pub fn on_record(&mut self, value: &[u8], headers: impl FnOnce() -> Option<ReceiptHeaders>) {
        let mut receipt = Receipt::parse(value);
        let may_be_newest = self.reaches.0.is_none();
        if may_be_newest {
            let headers = headers();
            receipt.take_if(|_| headers.is_none());
            self.newest = headers.filter(|_| receipt.is_some()).unwrap_or_default();
        }
        let kept = self.needed.runs.len();
        self.judge(receipt);
        if may_be_newest {
            self.uses_newest = self.needed.runs.len() > kept;
        }
    }

    fn judge(&mut self, receipt: Option<Receipt>) {
        self.reaches.1 = receipt.as_ref().map(|receipt| receipt.reach);
        self.verdict = Some(match receipt {
            None => Err(Doubt::Unreadable),
            Some(receipt) if receipt.scope != self.scope => Err(Doubt::OtherScope),
            Some(receipt) if receipt.reach < self.subject.start => Ok(()),
            Some(receipt) if receipt.is_first => Err(Doubt::SlotWentBack),
            Some(receipt) => match self.keep(receipt.runs) {
                Ok(()) => return,
                doubt => doubt,
            },
        });
        self.needed.runs.truncate(self.newer.0);
        self.needed.weight = self.newer.1;
    }

    fn keep(&mut self, runs: Vec<Run>) -> Result<(), Doubt> {
        let (subject, needed) = (&self.subject, &mut self.needed);
        needed.weight += runs.len();
        self.receipts += 1;
        if needed.weight > MAX_RUNS || self.receipts > MAX_RECEIPTS {
            return Err(Doubt::TooMany);
        }
        for run in runs {
            let is_read_again = run.generation == subject.generation && run.commit >= subject.start;
            // Such a dead letter may come from the backfill. It then has its row's position, but not
            // its commit time, so the stream would repeat this row alone.
            if is_read_again && run.are_letters && Some(run.commit) < subject.repeats_to {
                return Err(Doubt::Backfill);
            }
            if is_read_again || run.are_letters {
                needed.runs.push(run);
            }
        }
        Ok(())
    }

    /// Returns where the transaction of the newest receipt begins in each partition.
    pub fn newest_offsets(&self) -> &[FirstOffset] {
        &self.newest.offsets
    }

    /// Returns whether the result depends on the newest commit, which must then pass a check.
    pub fn relies_on_newest(&self) -> bool {
        self.uses_newest && self.verdict == Some(Ok(())) && !fault!(TrustNewestReceipt)
    }

    /// Ends the search with a doubt that no record shows.
    pub fn distrust(&mut self, doubt: Doubt) {
        self.verdict = Some(Err(doubt));
    }

    /// Returns, after a doubt, the offsets to read without isolation. The receipt of an open transaction may be open too.
    pub fn uncommitted_range(&self) -> Option<Range<i64>> {
        (self.verdict != Some(Ok(())) && !fault!(HideBlocked)).then(|| self.tail.clone())
    }

    /// Takes the headers of that range's next record. They only name partitions; no event is skipped because of them.
    pub fn on_uncommitted(&mut self, headers: Option<ReceiptHeaders>) {
        if let Some(headers) = headers.filter(|it| *it != ReceiptHeaders::default()) {
            self.last_written = headers;
        }
    }

    /// Must follow a [`Search::next_range`] that returned `None`.
    pub fn finish(self) -> Found {
        let doubt = self.verdict.unwrap_or(Err(Doubt::Missing)).err();
        let mut runs = self.needed.runs;
        runs.retain(|_| doubt.is_none() || fault!(UseSomeReceipts));
        let letters = runs
            .iter()
            .filter(|run| run.are_letters && !fault!(KeepReceiptedLetters));
        let Subject {
            generation, start, ..
        } = self.subject;
        let mut may_be_open = self.newest.open;
        if doubt.is_some() {
            may_be_open.extend(self.newest.offsets);
            may_be_open.extend(self.last_written.offsets);
            may_be_open.extend(self.last_written.open);
        }
        Found {
            may_be_open,
            chain: Chain {
                scope: self.scope,
                generation,
                start,
                reach: self.reaches.0.filter(|_| doubt.is_none()),
            },
            letters: letters.copied().collect(),
            delivered: Delivered::new(runs, generation),
            doubt: doubt.filter(|_| !fault!(HideDoubt)),
        }
    }
}
