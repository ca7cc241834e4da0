//! One commit: it sends the receipt, asks the coordinator to commit, and checks the partitions. It blocks, so it runs off
//! the loop.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rdkafka::producer::{BaseProducer, Producer as _};
use tracing::warn;

use super::{context::Context, markers, receipt_writer::ReceiptWriter, transactions::Setup};
use crate::{
    core::{
        receipt::offsets::{FirstOffset, HeaderList, to_headers},
        sink::kafka::transaction::{
            CommitOutcome, CommitRequest,
            commit_check::{CheckResult, CommitCheck},
        },
    },
    kafka::Client,
};

/// A commit that takes longer is reported as trouble.
pub const SLOW_AFTER: Duration = Duration::from_secs(5);

enum Stage {
    Receipt,
    Decision,
    /// With what the check has found, once it has an answer.
    Check(Option<String>),
}

/// The stage of the running commit, and when the commit began. The loop reads it at each tick.
#[derive(Default)]
pub struct CommitProgress(Mutex<Option<(Stage, Instant)>>);

impl CommitProgress {
    /// Says what the commit waits for, if it is slow.
    pub fn delay(&self, receipts_topic: &str) -> Option<String> {
        let progress = self.lock();
        let (stage, began) = progress.as_ref()?;
        (began.elapsed() >= SLOW_AFTER).then(|| match stage {
            Stage::Receipt => format!("topic {receipts_topic} has not acknowledged its receipt"),
            Stage::Decision => "the coordinator has not answered".into(),
            Stage::Check(None) => "its partitions have not answered".into(),
            Stage::Check(Some(found)) => found.clone(),
        })
    }

    fn enter(&self, stage: Stage) {
        let mut progress = self.lock();
        let began = progress.take().map_or_else(Instant::now, |(_, at)| at);
        *progress = Some((stage, began));
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Stage, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub struct Commit {
    pub client: Arc<Client<BaseProducer<Context>>>,
    pub setup: Arc<Setup>,
    pub progress: Arc<CommitProgress>,
}

impl Commit {
    pub fn run(&self, request: CommitRequest) -> CommitOutcome {
        let mut offsets = request.offsets;
        self.warn_of_aborted(&offsets);
        let event_partitions = offsets.len();
        // A row may name the receipts' topic, and no partition can be asked about twice.
        let topic = &self.setup.topic;
        if !offsets
            .iter()
            .any(|it| it.topic == *topic && it.partition == 0)
        {
            offsets.push(FirstOffset::new(topic, 0, i64::MAX));
        }
        self.progress.enter(Stage::Check(None));
        let is_answered = markers::add_epochs(&mut offsets, self.client.client(), &self.setup);
        let open = self.setup.watched.list();
        let headers = to_headers(&offsets[..event_partitions], &open, request.spare_bytes);
        let outcome = match self.decide(&request.receipt, &headers) {
            Ok((receipt_offset, took)) => {
                if let Some(first) = offsets.get_mut(event_partitions) {
                    first.offset = receipt_offset;
                }
                let answered_since = is_answered.then_some(request.began);
                self.check(CommitCheck::after_commit(offsets, answered_since), took)
            }
            Err(error) => CommitOutcome::Failed(format!("{error:#}")),
        };
        *self.progress.lock() = None;
        outcome
    }

    fn warn_of_aborted(&self, offsets: &[FirstOffset]) {
        let mut leaders = self.setup.leaders();
        let mut affected = offsets.iter().filter(|first| leaders.take_abort(first));
        if let Some(first) = affected.next() {
            let others = affected.count();
            warn!(
                others,
                "events in {first} may arrive twice: it had no leader when this producer began, so it may have \
                 missed the abort of an earlier transaction"
            );
        }
    }

    /// Commits, and begins the next transaction, of which the brokers learn only with its first record. Returns the
    /// receipt's offset, and how long the request to commit took.
    fn decide(&self, receipt: &[u8], headers: &HeaderList) -> anyhow::Result<(i64, Duration)> {
        self.progress.enter(Stage::Receipt);
        let deadline = Instant::now() + self.setup.timeout;
        let writer = ReceiptWriter {
            producer: &self.client,
            topic: &self.setup.topic,
        };
        let receipt_offset = writer.send(receipt, headers, deadline)?;
        self.progress.enter(Stage::Decision);
        let requested = Instant::now();
        self.client.commit_transaction(deadline - requested)?;
        let took = requested.elapsed();
        self.client.begin_transaction()?;
        writer.set_paused(true);
        Ok((receipt_offset, took))
    }

    fn check(&self, mut check: CommitCheck, took: Duration) -> CommitOutcome {
        self.progress.enter(Stage::Check(None));
        let on_wait =
            |check: &CommitCheck| self.progress.enter(Stage::Check(Some(check.explain())));
        match markers::run(&mut check, self.client.client(), &self.setup, on_wait) {
            CheckResult::Arrived => CommitOutcome::Arrived(took),
            CheckResult::Open | CheckResult::Unanswered => {
                CommitOutcome::Unchecked(check.explain())
            }
        }
    }
}
