//! The errors of a consumer's Kafka client. A few are fatal, or mean that events are missing. The client
//! recovers from all others by itself, so [`KafkaErrorReporter`] only explains them in the log and `/ready`.
//!
//! The explanation is kept in five places, because each lasts for a different time:
//!
//! | place | use | cleared when |
//! |---|---|---|
//! | failure `Component::Kafka` | Makes the consumer unready | The client's statistics show a connected broker |
//! | failure `Component::Group` | Likewise, during a join | The join ends, or an outage after the first join ends |
//! | the status's `kafka_error` | Explains a slow join or a stall | Likewise, or a join begins, or an event settles |
//! | the status's `broker_outage` | Hides all other reasons | The process's probe, which sets it, gets an answer |
//! | the client's `last_failure` | Says why a connection failed | A join begins, and throughout an outage |

use std::time::{Duration, Instant};

use rdkafka::{error::KafkaError, types::RDKafkaErrorCode as Code};
use tracing::{debug, warn};

use super::member::MemberContext;
use crate::{
    base::error::{Exit, Stop},
    consume::{
        consumer::Consumer,
        status::{Component, ConsumerStatus},
        worker::{reader::ReadError, runtime::ConsumerRuntime},
    },
    stop,
};

/// A join of the group that takes longer is reported.
const LONG_JOIN: Duration = Duration::from_secs(10);

/// The library reports its limit for zstd as it reports damage.
const ZSTD_LIMIT: &str = "The batch is damaged, or it has zstd and inflates to more than `receive.message.max.bytes`, which is 100 MB by \
    default. In that case, raise this property in [kafka.properties]";

/// `place` names what was being read.
pub fn classify_kafka_error(error: &KafkaError, place: impl FnOnce() -> String) -> ReadError {
    let unreadable = |cause| ReadError::Unreadable {
        place: place(),
        cause,
    };
    match (error, error.rdkafka_error_code()) {
        // With these codes the client skips a damaged batch, so reading on would lose its events.
        (_, Some(Code::BadMessage | Code::NotImplemented)) => unreadable(error.to_string()),
        (_, Some(Code::BadCompression)) => unreadable(format!("{error}. {ZSTD_LIMIT}")),
        (KafkaError::MessageConsumptionFatal(_), _) => ReadError::Fatal(fatal(error.clone())),
        (_, Some(Code::AutoOffsetReset | Code::OffsetOutOfRange)) => ReadError::OutOfRange,
        _ => ReadError::Transient,
    }
}

pub fn fatal(error: KafkaError) -> Stop {
    stop!(Exit::Error, "the Kafka client cannot go on: {error}")
}

pub struct KafkaErrorReporter<'a> {
    consumer: &'a Consumer,
    status: &'a ConsumerStatus,
    /// Has the cause of the last failed connection, which the client only logs.
    client: &'a MemberContext,
    /// Since when the member waits for an assignment: from its start, and after each revocation.
    joining_since: Option<Instant>,
}

impl<'a> KafkaErrorReporter<'a> {
    pub fn new(runtime: &'a ConsumerRuntime, client: &'a MemberContext) -> Self {
        KafkaErrorReporter {
            consumer: &runtime.consumer,
            status: &runtime.status,
            client,
            joining_since: Some(Instant::now()),
        }
    }

    /// Starts the clock of a join, unless one is in progress.
    pub fn begin_join(&mut self) {
        if self.joining_since.is_none() {
            self.joining_since = Some(Instant::now());
            // What failed before this join does not explain it.
            self.status.clear_kafka_error();
            self.client.clear_failure();
        }
    }

    pub fn end_join(&mut self) {
        self.joining_since = None;
        // This also clears `Component::Group` and `kafka_error`.
        self.status.count_assignment();
    }

    /// Logs a transient error, and makes the consumer unready with it.
    pub fn report(&self, error: &KafkaError) {
        let Consumer { name, topic, .. } = self.consumer;
        let advice = "`walpost check` prints the command that grants it";
        let denied = |what| format!("Kafka denies this login the right Read on {what}; {advice}");
        let with_cause = |text: &str| match self.client.last_failure() {
            Some(failure) => format!("{text}: {failure}"),
            None => text.to_owned(),
        };
        let code = error.rdkafka_error_code();
        let why = match code {
            // The client's error callback has already recorded these as `Component::Kafka`, with their cause.
            Some(Code::BrokerTransportFailure | Code::Resolve) => {
                return debug!(%error, "the client library goes on by itself");
            }
            Some(Code::GroupAuthorizationFailed) => denied(format!("group {name}")),
            Some(Code::TopicAuthorizationFailed) => denied(format!("topic {topic}")),
            Some(Code::InconsistentGroupProtocol) => format!(
                "another program is a member of group {name} (InconsistentGroupProtocol): stop it if walpost replaces it \
                 (see `walpost docs move`), or give this consumer another `name`"
            ),
            Some(Code::AllBrokersDown) => with_cause("no Kafka broker answers"),
            Some(Code::Authentication) => with_cause("Kafka refuses the login"),
            Some(code) => format!("Kafka reports {code}"),
            None => error.to_string(),
        };
        let differs_from_last = self.status.record_kafka_error(&why);
        if differs_from_last {
            warn!("{why}; trying again");
        }
        // The client reports most errors only once, and any connected broker would clear `Component::Kafka`. So an
        // error during a join goes to `Component::Group`, where it stays until `end_join`. `AllBrokersDown` is the
        // exception, because a connected broker does prove that it is over.
        if self.joining_since.is_some() && code != Some(Code::AllBrokersDown) {
            let why = format!("cannot join group {name}: {why}");
            self.status.record_failure(Component::Group, why);
        } else {
            self.status.record_failure(Component::Kafka, why);
        }
    }

    /// Reports a join that takes long without an error. Call it periodically.
    pub fn report_slow_join(&mut self) {
        let snapshot = self.status.snapshot();
        if snapshot.broker_outage.is_some() {
            // No broker answers, so the group is not the cause of this wait, and the join's clock starts again. The
            // connection failures of the outage must not explain a join that is slow afterwards.
            self.joining_since = self.joining_since.map(|_| Instant::now());
            return self.client.clear_failure();
        }
        let is_long = |since: Instant| since.elapsed() >= LONG_JOIN;
        // If `Component::Group` is failing, an error or an earlier call has explained this join.
        if !self.joining_since.is_some_and(is_long) || self.status.is_failing(Component::Group) {
            return;
        }
        let name = &self.consumer.name;
        let mut why = format!(
            "waiting for partitions from the group: {name} waits up to session.timeout.ms for a member that was \
             killed, or its coordinator does not answer"
        );
        if let Some(error) = snapshot.kafka_error.or_else(|| self.client.last_failure()) {
            why = format!("{why} (last error: {error})");
        }
        warn!("{why}");
        self.status.record_failure(Component::Group, why);
    }
}
