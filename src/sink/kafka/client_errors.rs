//! Collects what librdkafka reports about its connections, and makes [`ClientReport`]s of it.
//!
//! librdkafka says that all brokers are down without saying why. The cause is in an earlier error or
//! log line, so the newest one is kept until a broker acknowledges a record or answers a question.

use std::{
    collections::{HashMap, HashSet},
    mem::discriminant,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use rdkafka::{config::RDKafkaLogLevel, error::KafkaError, types::RDKafkaErrorCode as Code};
use tracing::{debug, warn};

use super::{deliveries::Deliveries, throttle};
use crate::{
    core::sink::kafka::{ClientReport, ProducerRole},
    kafka::log_line::{LogLine, failure, learned_broker, without_guess},
};

/// How long a connection's failure counts as current. librdkafka repeats it after 30 s, or later if an
/// attempt takes longer.
const FAILURE_HOLDS: Duration = Duration::from_secs(65);

/// The codes of a login that a broker refuses.
const REFUSED_LOGIN: [Code; 3] = [
    Code::Authentication,
    Code::SSL,
    Code::SaslAuthenticationFailed,
];

/// The errors of all producers that share one [`Deliveries`].
#[derive(Default)]
pub struct ClientErrors {
    /// The newest report of each kind. Between two streams, none is taken for a long time.
    reports: Vec<ClientReport>,
    /// The newest connection error since the last success, which explains why all brokers are down.
    last_error: Option<String>,
    /// The newest connection error of each broker, by its id.
    failures: HashMap<i32, (Instant, String)>,
    /// The warnings about the configuration that were logged. Every new producer repeats them.
    warned: HashSet<String>,
    /// A broker has acknowledged a record or answered a question, so protocol and login are right.
    has_worked: bool,
}

impl ClientErrors {
    /// Notes that a broker has acknowledged a record or answered a question.
    #[inline]
    pub fn on_success(&mut self) {
        self.last_error = None;
        self.has_worked = true;
    }

    /// Notes that another client with the same protocol and login has got an answer.
    pub fn on_settings_worked(&mut self) {
        self.has_worked = true;
    }

    pub fn take_reports(&mut self) -> Vec<ClientReport> {
        std::mem::take(&mut self.reports)
    }

    #[cfg(test)]
    pub fn warnings(&self) -> Vec<String> {
        self.warned.iter().cloned().collect()
    }

    fn on_error(&mut self, role: ProducerRole, code: Option<Code>, reason: &str) {
        if code == Some(Code::AllBrokersDown) {
            let cause = self.last_error.clone();
            self.report(ClientReport::Down(
                cause.unwrap_or_else(|| reason.to_owned()),
            ));
        } else {
            let text = self.explain(failure(reason).into_owned());
            if let Some((_, broker)) = learned_broker(reason) {
                self.failures.insert(broker, (Instant::now(), text.clone()));
            }
            self.last_error = Some(text);
            // A refused login is reported at once, because the other brokers will refuse it too.
            if code.is_some_and(|code| REFUSED_LOGIN.contains(&code)) {
                self.report(ClientReport::Refused(reason.to_owned()));
            }
        }
        self.report(ClientReport::Error(role));
    }

    /// Removes the guess about wrong settings from a failure's text, if the settings have worked.
    fn explain(&self, failure: String) -> String {
        if self.has_worked {
            without_guess(failure)
        } else {
            failure
        }
    }

    /// Adds a report, which replaces an older one of its kind.
    fn report(&mut self, new: ClientReport) {
        let is_same = |old: &ClientReport| match (old, &new) {
            (ClientReport::Error(old), ClientReport::Error(new)) => old == new,
            (old, new) => discriminant(old) == discriminant(new),
        };
        self.reports.retain(|old| !is_same(old));
        self.reports.push(new);
    }
}

/// Receives the errors, log lines and statistics of one producer.
///
/// A *candidate* is a producer that is tried out beside the working one. Its errors are muted until it
/// is *promoted* to take that one's place.
pub struct ErrorListener {
    deliveries: Arc<Deliveries>,
    is_muted: AtomicBool,
    /// Takes the errors while they are muted. The event loop never reads it.
    muted: Deliveries,
}

impl ErrorListener {
    pub fn new(deliveries: Arc<Deliveries>) -> Self {
        ErrorListener {
            deliveries,
            is_muted: AtomicBool::new(false),
            muted: Deliveries::default(),
        }
    }

    pub fn mute_until_promoted(&self) {
        self.is_muted.store(true, Relaxed);
        // The same settings work for the present producer.
        self.muted.on_broker_answered();
    }

    /// Lets a candidate's errors count from now on.
    pub fn promote(&self) {
        self.is_muted.store(false, Relaxed);
    }

    /// Returns why a candidate's last connection failed.
    pub fn candidate_failure(&self) -> Option<String> {
        self.muted.with_errors(|errors| errors.last_error.clone())
    }

    /// Returns whether a broker has refused a candidate's login.
    pub fn is_candidate_refused(&self) -> bool {
        let is_refusal = |report: &ClientReport| matches!(report, ClientReport::Refused(_));
        self.muted
            .with_errors(|errors| errors.reports.iter().any(is_refusal))
    }

    /// Returns why a recent connection to this broker failed.
    pub fn failure_of(&self, broker: i32) -> Option<String> {
        self.deliveries.with_errors(|errors| {
            let (at, text) = errors.failures.get(&broker)?;
            (at.elapsed() < FAILURE_HOLDS).then(|| text.clone())
        })
    }

    pub fn on_log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        match LogLine::of(facility, message) {
            LogLine::Warning(text) => {
                let is_new = |errors: &mut ClientErrors| errors.warned.insert(text.to_owned());
                if self.deliveries.with_errors(is_new) {
                    warn!("kafka.properties: {text}");
                }
                return;
            }
            LogLine::Failure(text) => self.recipient().with_errors(|errors| {
                errors.last_error = Some(errors.explain(text.into_owned()));
            }),
            LogLine::Detail => {}
        }
        // librdkafka repeats itself with every attempt to connect, and each new producer repeats the
        // error that ended the last. So the sink logs the changes of state, and these are details.
        match level {
            RDKafkaLogLevel::Emerg | RDKafkaLogLevel::Alert if facility != "FATAL" => {
                warn!(facility, "{message}");
            }
            _ => debug!(facility, "{message}"),
        }
    }

    /// Reports a broker that throttles the producer, which only the statistics show.
    pub fn on_statistics(&self, statistics: &[u8]) {
        if let Some((broker, pause)) = throttle::longest(statistics) {
            let recipient = self.recipient();
            recipient
                .with_errors(|errors| errors.report(ClientReport::Throttled { broker, pause }));
            recipient.wake_loop();
        }
    }

    pub fn on_error(&self, role: ProducerRole, error: KafkaError, reason: &str) {
        debug!(%error, "{reason}");
        let recipient = self.recipient();
        recipient.with_errors(|errors| errors.on_error(role, error.rdkafka_error_code(), reason));
        recipient.wake_loop();
    }

    fn recipient(&self) -> &Deliveries {
        if self.is_muted.load(Relaxed) {
            &self.muted
        } else {
            &self.deliveries
        }
    }
}
