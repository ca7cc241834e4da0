//! One commit: it sends the receipt, asks the coordinator to commit, and checks the partitions. It blocks, so it runs off
//! the loop.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::anyhow;
use rdkafka::{
    bindings::rd_kafka_flush,
    message::{Header, OwnedHeaders},
    producer::{BaseProducer, BaseRecord, Producer as _},
};
use tracing::warn;

use super::{
    context::{Context, RECEIPT},
    markers,
    transactions::Setup,
};
use crate::{
    core::{
        receipt::offsets::{FirstOffset, HEADER, to_header},
        sink::kafka::{
            Outcome,
            transaction::{
                CommitOutcome,
                commit_check::{CheckResult, CommitCheck, PATIENCE},
            },
        },
    },
    kafka::{Client, code_name},
};

/// A commit that takes longer is reported as trouble.
const SLOW_AFTER: Duration = Duration::from_secs(5);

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
    /// `offsets`: those of the transaction's events, which are all acknowledged.
    pub fn run(&self, receipt: &[u8], mut offsets: Vec<FirstOffset>) -> CommitOutcome {
        self.warn_of_aborted(&offsets);
        let outcome = match self.decide(receipt, &offsets) {
            Ok((receipt_offset, took)) => {
                // A row may name the receipts' topic, and no partition can be asked about twice.
                let is_same = |first: &FirstOffset| {
                    first.topic == receipt_offset.topic && first.partition == 0
                };
                if !offsets.iter().any(is_same) {
                    offsets.push(receipt_offset);
                }
                self.check(offsets, took)
            }
            Err(error) => CommitOutcome::Failed(format!("{error:#}")),
        };
        *self.progress.lock() = None;
        outcome
    }

    fn warn_of_aborted(&self, offsets: &[FirstOffset]) {
        let mut leaderless = self.setup.leaderless();
        let mut affected = offsets.iter().filter(|first| leaderless.take_abort(first));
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
    fn decide(
        &self,
        receipt: &[u8],
        offsets: &[FirstOffset],
    ) -> anyhow::Result<(FirstOffset, Duration)> {
        self.progress.enter(Stage::Receipt);
        let deadline = Instant::now() + self.setup.timeout;
        let receipt_offset = self.send_receipt(receipt, offsets, deadline)?;
        self.progress.enter(Stage::Decision);
        let requested = Instant::now();
        self.client.commit_transaction(deadline - requested)?;
        let took = requested.elapsed();
        self.client.begin_transaction()?;
        Ok((receipt_offset, took))
    }

    fn send_receipt(
        &self,
        receipt: &[u8],
        offsets: &[FirstOffset],
        deadline: Instant,
    ) -> anyhow::Result<FirstOffset> {
        let client = self.client.client();
        let topic = &self.setup.topic;
        // rdkafka's own `flush` would poll beside the poller, in steps of 100 ms.
        let flush = || {
            let left = (deadline - Instant::now()).as_millis() as i32;
            // SAFETY: the client is alive.
            unsafe { rd_kafka_flush(client.native_ptr(), left) }
        };
        let refused = |why: String| {
            let why = client.fatal_error().map_or(why, |(_, reason)| reason);
            anyhow!("topic {topic} did not take the receipt: {why}")
        };
        // Reported records leave the queue a moment later, and may have filled it.
        flush();
        let headers = OwnedHeaders::new().insert(Header {
            key: HEADER,
            value: Some(&to_header(offsets)),
        });
        // Without a key, so that a compacted topic refuses it.
        let record = BaseRecord::<(), _, _>::with_opaque_to(topic, RECEIPT);
        let record = record.partition(0).payload(receipt).headers(headers);
        let sent = self.client.send(record);
        sent.map_err(|(error, _)| refused(error.to_string()))?;
        flush();
        match self.client.context().take_receipt() {
            Some((Outcome::Delivered, offset @ 0..)) => Ok(FirstOffset {
                topic: topic.clone(),
                partition: 0,
                offset,
            }),
            Some((Outcome::Delivered, _)) => Err(refused("its offset is unknown".into())),
            Some((Outcome::Failed(code), _)) => Err(refused(code_name(code))),
            None => Err(refused("no answer within transaction.timeout.ms".into())),
        }
    }

    fn check(&self, offsets: Vec<FirstOffset>, took: Duration) -> CommitOutcome {
        self.progress.enter(Stage::Check(None));
        let mut check = CommitCheck::new(offsets, PATIENCE);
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
