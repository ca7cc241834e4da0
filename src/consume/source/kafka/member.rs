//! The consumer as a member of its group in Kafka: what it is given and what it must give up.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::sleep,
    time::{Duration, Instant},
};

use rdkafka::{
    ClientContext, Statistics, TopicPartitionList,
    config::RDKafkaLogLevel,
    consumer::{BaseConsumer, Consumer as _, ConsumerContext, StreamConsumer},
    error::{KafkaError, KafkaResult},
    types::RDKafkaRespErr,
};
use tokio::sync::mpsc::UnboundedSender;
use tracing::debug;

use crate::{
    consume::status::{Component, ConsumerStatus},
    kafka::{
        Client, Factory,
        log_line::{failure, is_refused_login, without_guess},
        reader::LastFailure,
    },
    net::token::issuer::ISSUER,
};

/// What the group decided. The member's client waits until it is done: `incremental_assign` or `incremental_unassign`.
#[derive(Debug)]
pub enum Rebalance {
    Assign(Vec<i32>),
    Revoke(Vec<i32>),
}

/// What the client library calls, from whatever thread polls it.
pub struct MemberContext {
    changes: UnboundedSender<Rebalance>,
    status: Arc<ConsumerStatus>,
    /// The client ends: the group's decisions are no longer carried out.
    is_closing: AtomicBool,
    last_failure: LastFailure,
    factory: Factory,
}

impl MemberContext {
    pub fn last_failure(&self) -> Option<String> {
        let outage = self.factory.token_outage();
        outage.or_else(|| match self.last_failure.get()? {
            refusal if is_refused_login(&refusal) => Some(ISSUER.explain(refusal, Instant::now())),
            failure => Some(self.without_guess(failure)),
        })
    }

    pub fn forget_failure(&self) {
        self.last_failure.set(None);
    }

    /// Settings with which the group was joined are not the cause of a failure.
    fn without_guess(&self, failure: String) -> String {
        if self.status.lock().has_joined {
            return without_guess(failure);
        }
        failure
    }
}

pub type GroupMember = Client<StreamConsumer<MemberContext>>;

pub fn join(
    factory: &Factory,
    topic: &str,
    changes: UnboundedSender<Rebalance>,
    status: Arc<ConsumerStatus>,
) -> KafkaResult<Arc<GroupMember>> {
    let context = MemberContext {
        changes,
        status,
        is_closing: AtomicBool::new(false),
        last_failure: LastFailure::default(),
        factory: factory.clone(),
    };
    let member: GroupMember = factory.create(context)?;
    member.subscribe(&[topic])?;
    Ok(Arc::new(member))
}

/// Leaves the group, so that others needn't wait for the session's end.
pub fn leave(member: Arc<GroupMember>) {
    member.context().is_closing.store(true, Ordering::Relaxed);
    // The client does not close while a rebalance waits for our answer.
    let none = TopicPartitionList::new();
    let _ = member.incremental_unassign(&none);
    let _ = member.incremental_assign(&none);
    // Owners that were given up let go of it within a moment. Whoever drops the last one waits until the group is left.
    let since = Instant::now();
    let is_shared = || Arc::strong_count(&member) > 1 || Arc::strong_count(member.shared()) > 1;
    while is_shared() && since.elapsed() < Duration::from_secs(1) {
        sleep(Duration::from_millis(5));
    }
    drop(member);
}

impl ClientContext for MemberContext {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        self.last_failure.log(level, facility, message);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        debug!(%error, "{reason}");
        let last = self.last_failure();
        let reason = last.unwrap_or_else(|| self.without_guess(failure(reason).into_owned()));
        self.status.fails(Component::Kafka, reason);
    }

    fn stats(&self, statistics: Statistics) {
        self.status.sees_ends(&statistics);
    }
}

impl ConsumerContext for MemberContext {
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
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => Rebalance::Assign(numbers),
            _ => Rebalance::Revoke(numbers),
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
