//! The coordinator of one transactional id. Records arrive when their transaction is committed. A request to end a
//! transaction names only the producer's epoch, so a late one ends whichever is open then.

use walpost::core::sink::kafka::transaction::TIMEOUT;

use super::{receipts::Receipt, *};

/// INVALID_PRODUCER_EPOCH.
pub const FENCED: Code = Code::Other(47);
/// What the client answers to a new record once its transaction has failed.
pub const WRONG_STATE: Code = Code::Other(-172);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Commit,
    Abort,
}

/// What goes wrong with a request to commit.
#[derive(Clone, Copy)]
pub enum Mishap {
    /// The call fails. The request arrives at once, later, or never.
    Unanswered,
    /// The client sends it again, and reports a plain success. The first copy is still on its way.
    Repeated,
}

#[derive(Default)]
pub struct Coordinator {
    /// Of the one producer that is not fenced.
    pub epoch: u64,
    /// The records of the open transaction, with their partitions.
    open: Vec<(Sent, usize)>,
    open_since: Option<Duration>,
    /// Requests that are on their way, with their epochs.
    pub late: Vec<(u64, End)>,
    pub next_mishap: Option<Mishap>,
}

impl Coordinator {
    /// The coordinator refuses to add a denied partition, and the client then blames no record.
    pub(super) fn denial(&self, events: &[Event], topic: usize, partition: usize) -> Code {
        let mut open = self.open.iter();
        match open.any(|(sent, at)| (events[sent.event].topic, *at) == (topic, partition)) {
            true => Code::TopicAuthorizationFailed,
            false => Code::PurgeQueue,
        }
    }

    pub(super) fn add(&mut self, clock: Duration, sent: &Sent, partition: usize) {
        self.open_since.get_or_insert(clock);
        // A topic that was created again takes a record a second time, and no reader sees the first.
        if !sent.was_deleted {
            self.open.push((*sent, partition));
        }
    }
}

impl Kafka {
    pub fn make_transactional(&mut self, pool: &Pool<Handle>, epoch: u64) {
        let [only] = pool.members() else {
            panic!("several producers with one transactional id");
        };
        self.producer(only.number).epoch = Some(epoch);
    }

    /// `init_transactions`, or a timeout. Returns the new epoch.
    pub fn fence(&mut self, dice: &mut Dice) -> u64 {
        if dice.one_in(2) {
            self.deliver_late();
        }
        self.end_transaction(self.coordinator.epoch, End::Abort);
        self.coordinator.epoch += 1;
        let epoch = self.coordinator.epoch;
        self.tell(|| format!("fences the producers before {epoch}"));
        epoch
    }

    /// `false`: the producer is fenced.
    pub fn end_transaction(&mut self, epoch: u64, end: End) -> bool {
        let is_current = epoch == self.coordinator.epoch;
        if is_current && self.coordinator.open_since.take().is_some() {
            let records = std::mem::take(&mut self.coordinator.open);
            self.tell(|| {
                let events: Vec<_> = records.iter().map(|(sent, _)| sent.event).collect();
                format!("{end:?} of events {events:?}")
            });
            self.receipts.end(end);
            for (sent, partition) in records.into_iter().filter(|_| end == End::Commit) {
                self.reveal(sent, partition);
            }
        }
        is_current
    }

    fn deliver_late(&mut self) {
        if let Some((epoch, end)) = self.coordinator.late.pop() {
            self.tell(|| format!("gets a late {end:?} of producer {epoch}"));
            self.end_transaction(epoch, end);
        }
    }

    /// Time has passed.
    pub fn tend_transaction(&mut self, dice: &mut Dice) {
        match self.coordinator.open_since {
            Some(since) if self.clock - since >= TIMEOUT => _ = self.fence(dice),
            Some(_) if dice.one_in(20) => self.deliver_late(),
            _ => {}
        }
    }

    /// Sends a receipt behind a flush. `None`: records are left. Otherwise whether it is acknowledged.
    pub fn send_receipt(&mut self, epoch: u64, receipt: &Receipt) -> Option<bool> {
        let mut producers = self.producers.iter().rev().flatten();
        let Some(producer) = producers.find(|it| it.epoch == Some(epoch)) else {
            return Some(false);
        };
        if producer.fatal.is_some() || epoch != self.coordinator.epoch {
            return Some(false);
        }
        producer.lanes.iter().all(Lane::is_idle).then(|| {
            self.coordinator.open_since.get_or_insert(self.clock);
            self.receipts.append(receipt.clone());
            true
        })
    }

    /// All clients of a publisher report into one queue, so a fenced producer's reports outlive it.
    pub(super) fn bequeath_reports(&mut self, mut ended: Producer) {
        if let Some(heir) = self.of(ended.process).last() {
            self.producer(heir).reports.append(&mut ended.reports);
        }
    }
}
