//! The coordinator of one transactional id. Records arrive with the marker of a commit. A request to end a transaction
//! names only the producer's epoch, so a late one ends whichever is open then.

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
    /// `transaction.timeout.ms`.
    pub timeout: Duration,
    open_since: Option<Duration>,
    /// Requests that are on their way, with their epochs.
    pub late: Vec<(u64, End)>,
    pub next_mishap: Option<Mishap>,
    /// The next marker that comes late finds that its partition has just lost its leader.
    pub drops_marker: bool,
    /// The leader of a partition freezes before the next request to commit arrives.
    pub freezes_leader: bool,
    /// The publisher that is fencing now, and the one that has sent the last receipt.
    pub(super) fencer: Option<usize>,
    pub(super) committer: Option<usize>,
    /// Each record of the transaction that was decided last is a resend.
    pub(super) has_only_resends: bool,
}

impl Kafka {
    pub fn make_transactional(&mut self, pool: &Pool<Handle>, epoch: u64) {
        let [only] = pool.members() else {
            panic!("several producers with one transactional id");
        };
        self.producer(only.number).epoch = Some(epoch);
    }

    /// `init_transactions` of a publisher, or a timeout. Returns the new epoch.
    pub fn fence(&mut self, by: Option<usize>, dice: &mut Dice) -> u64 {
        if dice.one_in(2) {
            self.deliver_late();
        }
        self.coordinator.fencer = by;
        self.end_transaction(self.coordinator.epoch, End::Abort);
        self.write_markers(None);
        self.coordinator.fencer = None;
        self.coordinator.epoch += 1;
        let epoch = self.coordinator.epoch;
        self.tell(|| format!("fences the producers before {epoch}"));
        epoch
    }

    /// Returns whether the lane has a request of the present transactional producer that its partition can serve.
    pub(super) fn is_due_transaction(&self, number: usize, lane: usize) -> bool {
        self.producers[number].as_ref().is_some_and(|producer| {
            let lane = &producer.lanes[lane];
            producer.epoch == Some(self.coordinator.epoch)
                && self.topics[lane.topic].leaders[lane.partition]
                && lane.requests.iter().any(|request| request.reply.is_none())
        })
    }

    /// A transaction begins only after the markers of the last one.
    pub(super) fn begin_transaction(&mut self) {
        if self.coordinator.open_since.is_none() {
            self.write_markers(None);
            self.coordinator.open_since = Some(self.clock);
        }
    }

    /// `false`: the producer is fenced.
    pub fn end_transaction(&mut self, epoch: u64, end: End) -> bool {
        let is_current = epoch == self.coordinator.epoch;
        if is_current && self.coordinator.open_since.take().is_some() {
            self.tell(|| format!("decides: {end:?}"));
            self.receipts.end(end);
            self.send_markers(end);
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
        if !self.once.is_on && self.coordinator.open_since.is_none() {
            return;
        }
        self.write_markers(Some(dice));
        self.reelect_leaders();
        let timeout = self.coordinator.timeout;
        match self.coordinator.open_since {
            Some(since) if self.clock - since >= timeout => _ = self.fence(None, dice),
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
        let process = producer.process;
        producer.lanes.iter().all(Lane::is_idle).then(|| {
            self.begin_transaction();
            self.coordinator.committer = Some(process);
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
