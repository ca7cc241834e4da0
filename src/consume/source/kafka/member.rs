//! The Kafka client that is a member of the consumer's group, and the callbacks that librdkafka makes.
//! They forward each rebalance to the driver's loop, and record errors and end offsets in the status.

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
    consume::{
        status::{Component, ConsumerStatus},
        worker::runtime::ConsumerRuntime,
    },
    kafka::{
        Client, Factory,
        log_line::{failure, is_refused_login, without_guess},
        reader::LastFailure,
    },
    net::token::issuer::ISSUER,
};

/// The client waits until the driver answers with `incremental_assign` or `incremental_unassign`.
#[derive(Debug)]
pub enum Rebalance {
    Assign(Vec<i32>),
    Revoke(Vec<i32>),
}

/// What the client library calls, from whatever thread polls it.
pub struct MemberContext {
    rebalances: UnboundedSender<Rebalance>,
    status: Arc<ConsumerStatus>,
    /// The client ends: the group's decisions are no longer carried out.
    is_closing: AtomicBool,
    /// With `group.instance.id`, the group is meant to keep the member's partitions over a restart.
    is_static: bool,
    has_commit_failed: AtomicBool,
    /// Keeps the last failed connection from the client's log lines, the only place where its cause appears.
    last_failure: LastFailure,
    /// Has the state of the client's OAuth tokens.
    factory: Factory,
}

impl MemberContext {
    /// Returns why the last connection failed. An outage of the token issuer comes first.
    pub fn last_failure(&self) -> Option<String> {
        let outage = self.factory.token_outage();
        outage.or_else(|| match self.last_failure.get()? {
            // If the OIDC issuer has failed recently, `explain` puts that cause before the broker's refusal.
            refusal if is_refused_login(&refusal) => Some(ISSUER.explain(refusal, Instant::now())),
            failure => Some(self.without_guess(failure)),
        })
    }

    /// Returns whether a commit of offsets has failed since the last call.
    pub fn take_commit_failure(&self) -> bool {
        self.has_commit_failed.swap(false, Ordering::Relaxed)
    }

    pub fn clear_failure(&self) {
        self.last_failure.set(None);
    }

    /// Removes the guess at a wrong setting ("it probably expects …") that `log_line::failure` adds to a disconnect,
    /// if this consumer has already joined the group.
    fn without_guess(&self, failure: String) -> String {
        if self.status.has_joined() {
            return without_guess(failure);
        }
        failure
    }
}

pub type GroupMember = Client<StreamConsumer<MemberContext>>;

/// Makes the client and subscribes to the topic. The assignment arrives later, through `rebalances`.
pub fn join(
    factory: &Factory,
    runtime: &ConsumerRuntime,
    rebalances: UnboundedSender<Rebalance>,
) -> KafkaResult<Arc<GroupMember>> {
    let context = MemberContext {
        rebalances,
        status: runtime.status.clone(),
        is_closing: AtomicBool::new(false),
        is_static: factory.settings.get("group.instance.id").is_some(),
        has_commit_failed: AtomicBool::new(false),
        last_failure: LastFailure::default(),
        factory: factory.clone(),
    };
    let member: GroupMember = factory.create(context)?;
    member.subscribe(&[&runtime.consumer.topic])?;
    Ok(Arc::new(member))
}

/// Begins to leave the group, so that others needn't wait for the session's end. librdkafka's close alone sends no
/// LeaveGroup for a member without partitions.
///
/// The client postpones this during a rebalance, for whose end it waits until `deadline`. If the member has partitions, [`close`]
/// answers their revocation.
pub fn unsubscribe(member: &GroupMember, deadline: Instant) {
    member.context().is_closing.store(true, Ordering::Relaxed);
    loop {
        answer_rebalance(member);
        if member.context().is_static {
            return;
        }
        member.unsubscribe();
        let is_subscribed = member.subscription().is_ok_and(|it| it.count() > 0);
        if !is_subscribed || Instant::now() >= deadline {
            return;
        }
        sleep(Duration::from_millis(10));
    }
}

/// Closes the client after [`unsubscribe`].
pub fn close(member: Arc<GroupMember>) {
    // Dropping the last reference blocks until the group is left, so that must happen in this thread.
    // Aborted workers drop theirs within a moment.
    let since = Instant::now();
    // The client has an `Arc` of its own inside the member, which the partitions' queues hold.
    let is_shared = || Arc::strong_count(&member) > 1 || Arc::strong_count(member.shared()) > 1;
    while is_shared() && since.elapsed() < Duration::from_secs(1) {
        sleep(Duration::from_millis(5));
    }
    drop(member);
}

/// The client does not close while a rebalance waits for an answer. Either kind may be waiting, so both get an empty one.
fn answer_rebalance(member: &GroupMember) {
    let none = TopicPartitionList::new();
    let _ = member.incremental_unassign(&none);
    let _ = member.incremental_assign(&none);
}

impl ClientContext for MemberContext {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        // The client reports a failed asynchronous commit only in its log.
        if facility == "COMMITFAIL" {
            self.has_commit_failed.store(true, Ordering::Relaxed);
        }
        self.last_failure.log(level, facility, message);
    }

    /// Makes the consumer unready until `stats` sees a connected broker.
    fn error(&self, error: KafkaError, reason: &str) {
        debug!(%error, "{reason}");
        let last = self.last_failure();
        let reason = last.unwrap_or_else(|| self.without_guess(failure(reason).into_owned()));
        self.status.record_failure(Component::Kafka, reason);
    }

    /// The client calls this every five seconds.
    fn stats(&self, statistics: Statistics) {
        if statistics.brokers.values().any(|it| it.state == "UP") {
            self.status.clear_failure(Component::Kafka);
        }
        for (number, partition) in statistics.topics.values().flat_map(|it| &it.partitions) {
            // With `read_committed`, a partition ends at its last stable offset. That is negative while unknown.
            if partition.ls_offset >= 0 {
                self.status.raise_end(*number, partition.ls_offset);
            }
        }
        self.status.sample_lag();
    }
}

impl ConsumerContext for MemberContext {
    fn rebalance(
        &self,
        client: &BaseConsumer<Self>,
        what: RDKafkaRespErr,
        partitions: &mut TopicPartitionList,
    ) {
        let numbers = Vec::from_iter(partitions.elements().iter().map(|it| it.partition()));
        let change = match what {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => Rebalance::Assign(numbers),
            _ => Rebalance::Revoke(numbers),
        };
        debug!(?change, "the group has changed");
        // The client waits for an answer. If the driver can no longer give one, the partitions are given up here.
        let is_unserved =
            self.is_closing.load(Ordering::Relaxed) || self.rebalances.send(change).is_err();
        if is_unserved && let Err(error) = client.incremental_unassign(partitions) {
            debug!(%error, "partitions not given up");
        }
    }
}
