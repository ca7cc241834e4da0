//! The consumer as a member of its group in Kafka: what it is given and what it must give up.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::sleep,
    time::{Duration, Instant},
};

use rdkafka::{
    ClientConfig, ClientContext, Statistics, TopicPartitionList,
    config::RDKafkaLogLevel,
    consumer::{BaseConsumer, Consumer as _, ConsumerContext, StreamConsumer},
    error::{KafkaError, KafkaResult},
    types::RDKafkaRespErr,
};
use tokio::sync::mpsc::UnboundedSender;
use tracing::debug;

use super::progress::{Progress, Source};
use crate::kafka::log_line::{LogLine, failure};

/// What the group decided. The member's client waits until it is done: `incremental_assign` or `incremental_unassign`.
#[derive(Debug)]
pub enum Change {
    Assign(Vec<i32>),
    Revoke(Vec<i32>),
}

/// What the client library calls, from whatever thread polls it.
pub struct Context {
    changes: UnboundedSender<Change>,
    progress: Arc<Progress>,
    /// The client ends: the group's decisions are no longer carried out.
    is_closing: AtomicBool,
    /// Why no broker answers.
    last_failure: Mutex<Option<String>>,
}

pub type Member = StreamConsumer<Context>;

pub fn join(
    settings: &ClientConfig,
    topic: &str,
    changes: UnboundedSender<Change>,
    progress: Arc<Progress>,
) -> KafkaResult<Arc<Member>> {
    let context = Context {
        changes,
        progress,
        is_closing: AtomicBool::new(false),
        last_failure: Mutex::default(),
    };
    let member: Member = settings.create_with_context(context)?;
    member.subscribe(&[topic])?;
    Ok(Arc::new(member))
}

/// Leaves the group, so that others needn't wait for the session's end.
pub fn leave(member: Arc<Member>) {
    member.context().is_closing.store(true, Ordering::Relaxed);
    // The client does not close while a rebalance waits for our answer.
    let none = TopicPartitionList::new();
    let _ = member.incremental_unassign(&none);
    let _ = member.incremental_assign(&none);
    // Owners that were given up let go of it within a moment. Whoever drops the last one waits until the group is left.
    let since = Instant::now();
    while Arc::strong_count(&member) > 1 && since.elapsed() < Duration::from_secs(1) {
        sleep(Duration::from_millis(5));
    }
    drop(member);
}

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        debug!(facility, "{message}");
        if let LogLine::Failure(text) = LogLine::of(facility, message) {
            let mut last = self
                .last_failure
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            *last = Some(text.into_owned());
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        debug!(%error, "{reason}");
        let last = self
            .last_failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let reason = last.clone().unwrap_or_else(|| failure(reason).into_owned());
        self.progress.fails(Source::Kafka, reason);
    }

    fn stats(&self, statistics: Statistics) {
        self.progress.sees_ends(&statistics);
    }
}

impl ConsumerContext for Context {
    fn rebalance(
        &self,
        client: &BaseConsumer<Self>,
        what: RDKafkaRespErr,
        partitions: &mut TopicPartitionList,
    ) {
        let numbers = partitions
            .elements()
            .iter()
            .map(|p| p.partition())
            .collect();
        let change = match what {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => Change::Assign(numbers),
            _ => Change::Revoke(numbers),
        };
        debug!(?change, "the group has changed");
        let is_left = self.is_closing.load(Ordering::Relaxed) || self.changes.send(change).is_err();
        if is_left && let Err(error) = client.incremental_unassign(partitions) {
            debug!(%error, "partitions not given up");
        }
    }

    fn commit_callback(&self, result: KafkaResult<()>, _: &TopicPartitionList) {
        if let Err(error) = result {
            // Only tools read it.
            debug!(%error, "the group's offsets were not written");
        }
    }
}
