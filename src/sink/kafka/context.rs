//! What the client library reports from its own thread: outcomes of records, and its state. The
//! driver collects both; nothing here waits, and nothing here panics.

use std::{
    collections::{HashMap, HashSet},
    future::poll_fn,
    mem::discriminant,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::{Duration, Instant},
};

use bytes::Bytes;
use jiff::Timestamp;
use rdkafka::{
    ClientContext, Message as _,
    bindings::rd_kafka_message_latency,
    config::RDKafkaLogLevel,
    error::KafkaError,
    message::DeliveryResult,
    producer::{NoCustomPartitioner, ProducerContext},
    types::RDKafkaErrorCode as Code,
};
use tokio::sync::Notify;
use tracing::{debug, warn};

use super::{connections::Connections, receipt_writer::QueuedReceipts, throttle};
use crate::{
    core::{
        ledger::Seq,
        record::GIANT,
        sink::kafka::{ClientReport, DeliveryOutcome, DeliveryReport, ProducerRole, UNCONFIRMED},
    },
    kafka::log_line::{LogLine, failure, learned_broker, without_guess},
};

/// Stands for a receipt in a delivery report. Rows are numbered from 1.
pub const RECEIPT: usize = 0;

/// librdkafka's `RD_KAFKA_OFFSET_INVALID`.
const NO_OFFSET: i64 = -1001;

/// The client library repeats a connection's failure after 30 s, or as long as an attempt takes beyond that.
const FAILURE_HOLDS: Duration = Duration::from_secs(65);

/// Delivery reports in the order of their arrival.
#[derive(Default)]
pub struct Batch {
    pub reports: Vec<DeliveryReport>,
    /// When each of the first reports arrived, as far as they did not wake the driver.
    pub deferred_at: Vec<Timestamp>,
}

#[derive(Default)]
struct Inbox {
    settled: Batch,
    /// Nothing waits for acknowledgements, so they do not wake the driver.
    may_defer: bool,
    /// The newest of each kind: while there is no stream they are not taken for long.
    reports: Vec<ClientReport>,
    /// The newest connection error: the reason when no broker is left. None since a record or an
    /// answer arrived.
    last_error: Option<String>,
    /// The newest connection error of each broker, by its number.
    failures: HashMap<i32, (Instant, String)>,
    /// Warnings about the configuration, each told once: every new producer repeats them.
    warned: HashSet<String>,
    /// A record or an answer has arrived, so protocol and login are right.
    has_worked: bool,
}

impl Inbox {
    fn explain(&self, failure: String) -> String {
        if self.has_worked {
            without_guess(failure)
        } else {
            failure
        }
    }

    fn report(&mut self, new: ClientReport) {
        let is_same = |old: &ClientReport| match (old, &new) {
            (ClientReport::Error(old), ClientReport::Error(new)) => old == new,
            (old, new) => discriminant(old) == discriminant(new),
        };
        self.reports.retain(|old| !is_same(old));
        self.reports.push(new);
    }
}

/// Where all producers of the process leave their reports.
#[derive(Default)]
pub struct Deliveries {
    inbox: Mutex<Inbox>,
    wake: Notify,
}

impl Deliveries {
    fn lock(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn settled(&self, settled: DeliveryReport) {
        let mut inbox = self.lock();
        let is_delivered = settled.outcome == DeliveryOutcome::Delivered;
        if is_delivered {
            (inbox.last_error, inbox.has_worked) = (None, true);
        }
        let may_defer = is_delivered && inbox.may_defer;
        let batch = &mut inbox.settled;
        // One wake-up for all that arrives before the driver looks.
        let has_woken = batch.reports.len() > batch.deferred_at.len();
        batch.reports.push(settled);
        if has_woken {
            return;
        }
        if may_defer {
            batch.deferred_at.push(Timestamp::now());
        } else {
            drop(inbox);
            self.wake.notify_one();
        }
    }

    /// Sets whether acknowledgements may wait until something else wakes the driver.
    pub fn set_may_defer(&self, may_defer: bool) {
        self.lock().may_defer = may_defer;
    }

    /// Waits until something was reported; cancel-safe. A deferred acknowledgement ends the wait
    /// as soon as the task is polled, so it is handled before the event that woke the task.
    pub async fn ready(&self) {
        let mut woken = pin!(self.wake.notified());
        poll_fn(|context| {
            if self.lock().settled.deferred_at.is_empty() {
                woken.as_mut().poll(context)
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }

    /// The brokers answered: what was wrong before explains nothing any more.
    pub fn answered(&self) {
        let mut inbox = self.lock();
        (inbox.last_error, inbox.has_worked) = (None, true);
    }

    /// Replaces the contents of `settled` with what was reported; both sides keep their memory.
    pub fn take(&self, settled: &mut Batch) -> Vec<ClientReport> {
        settled.reports.clear();
        settled.deferred_at.clear();
        let mut inbox = self.lock();
        std::mem::swap(&mut inbox.settled, settled);
        std::mem::take(&mut inbox.reports)
    }
}

/// One producer's context.
pub struct Context {
    source: ProducerRole,
    deliveries: Arc<Deliveries>,
    /// While the producer is a candidate for the next pool, its failures go to `muted`, which the sink never reads.
    is_candidate: AtomicBool,
    muted: Deliveries,
    /// Giant values that the client reads until it reports their records. Their rows may go earlier, with their stream.
    lent: Mutex<Vec<Bytes>>,
    receipts: QueuedReceipts,
    pub connections: Connections,
}

impl Context {
    pub fn new(source: ProducerRole, deliveries: Arc<Deliveries>) -> Self {
        Context {
            source,
            deliveries,
            is_candidate: AtomicBool::new(false),
            muted: Deliveries::default(),
            lent: Mutex::default(),
            receipts: QueuedReceipts::default(),
            connections: Connections::default(),
        }
    }

    pub fn of_candidate(deliveries: Arc<Deliveries>) -> Self {
        let context = Context::new(ProducerRole::Main, deliveries);
        context.is_candidate.store(true, Relaxed);
        // The same settings work for the present producer.
        context.muted.answered();
        context
    }

    /// Lets a candidate's failures count from now on.
    pub fn promote(&self) {
        self.is_candidate.store(false, Relaxed);
    }

    /// Why a candidate's last connection failed.
    pub fn candidate_failure(&self) -> Option<String> {
        self.muted.lock().last_error.clone()
    }

    /// Returns where the client's own state is reported.
    fn listener(&self) -> &Deliveries {
        if self.is_candidate.load(Relaxed) {
            &self.muted
        } else {
            &self.deliveries
        }
    }

    /// Why a recent connection to this broker failed.
    pub fn failure_of(&self, broker: i32) -> Option<String> {
        let inbox = self.deliveries.lock();
        let (at, text) = inbox.failures.get(&broker)?;
        (at.elapsed() < FAILURE_HOLDS).then(|| text.clone())
    }

    /// Keeps the value until its record is reported, or the client is destroyed.
    pub fn lend(&self, value: &Bytes) {
        self.lent().push(value.clone());
    }

    /// Ends one loan of these bytes, if there is one.
    pub fn take_back(&self, value: *const [u8]) {
        let mut lent = self.lent();
        if let Some(index) = lent.iter().position(|lent| std::ptr::eq(&lent[..], value)) {
            lent.swap_remove(index);
        }
    }

    pub fn receipts(&self) -> &QueuedReceipts {
        &self.receipts
    }

    fn lent(&self) -> MutexGuard<'_, Vec<Bytes>> {
        self.lent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientContext for Context {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        match LogLine::of(facility, message) {
            LogLine::Warning(text) => {
                if self.deliveries.lock().warned.insert(text.to_owned()) {
                    warn!("kafka.properties: {text}");
                }
                return;
            }
            LogLine::Failure(text) => {
                let mut inbox = self.listener().lock();
                inbox.last_error = Some(inbox.explain(text.into_owned()));
            }
            LogLine::Detail => {}
        }
        // The library repeats itself with every attempt to connect, and each new producer repeats a fatal error; the core
        // logs changes of state.
        match level {
            RDKafkaLogLevel::Emerg | RDKafkaLogLevel::Alert if facility != "FATAL" => {
                warn!(facility, "{message}");
            }
            _ => debug!(facility, "{message}"),
        }
    }

    fn stats_raw(&self, statistics: &[u8]) {
        self.connections.update(statistics);
        if let Some((broker, pause)) = throttle::longest(statistics) {
            let listener = self.listener();
            listener
                .lock()
                .report(ClientReport::Throttled { broker, pause });
            listener.wake.notify_one();
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        debug!(%error, "{reason}");
        let listener = self.listener();
        let mut inbox = listener.lock();
        let news = match error.rdkafka_error_code() {
            Some(Code::AllBrokersDown) => {
                let last = inbox.last_error.clone();
                Some(ClientReport::Down(
                    last.unwrap_or_else(|| reason.to_owned()),
                ))
            }
            code => {
                let text = inbox.explain(failure(reason).into_owned());
                if let Some((_, broker)) = learned_broker(reason) {
                    inbox
                        .failures
                        .insert(broker, (Instant::now(), text.clone()));
                }
                inbox.last_error = Some(text);
                // A login that is refused is told at once: other brokers will refuse it too.
                let refused = [
                    Code::Authentication,
                    Code::SSL,
                    Code::SaslAuthenticationFailed,
                ];
                let is_refusal = code.is_some_and(|code| refused.contains(&code));
                is_refusal.then(|| ClientReport::Refused(reason.to_owned()))
            }
        };
        for report in news.into_iter().chain([ClientReport::Error(self.source)]) {
            inbox.report(report);
        }
        drop(inbox);
        listener.wake.notify_one();
    }
}

impl ProducerContext<NoCustomPartitioner> for Context {
    /// The row's sequence number itself: no allocation.
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, seq: usize) {
        let (message, outcome) = match result {
            // The library infers this success from that of a later batch (`rd_kafka_dr_implicit_ack`), which proves nothing
            // if the broker did not know the producer. A broker's own word that it has a batch already
            // (DUPLICATE_SEQUENCE_NUMBER) comes with offsets from -1 on, and counts.
            Ok(message) if message.offset() == NO_OFFSET => (message, UNCONFIRMED),
            Ok(message) => (message, DeliveryOutcome::Delivered),
            Err((error, message)) => {
                let code = error.rdkafka_error_code().unwrap_or(Code::Unknown);
                (message, DeliveryOutcome::Failed(code.into()))
            }
        };
        if seq == RECEIPT {
            return self.receipts.on_report(outcome, message.offset());
        }
        if let Some(value) = message.payload().filter(|value| value.len() > GIANT) {
            self.take_back(value);
        }
        self.deliveries.settled(DeliveryReport {
            source: self.source,
            seq: Seq(seq as u64),
            partition: message.partition(),
            offset: message.offset(),
            outcome,
            // SAFETY: the message is valid during this call.
            waited: micros(unsafe { rd_kafka_message_latency(message.ptr()) }),
        });
    }
}

/// Converts librdkafka's microseconds, which are -1 if unknown.
fn micros(micros: i64) -> Duration {
    Duration::from_micros(micros.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        net::TcpListener,
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
        task::{Wake, Waker},
    };

    use rdkafka::{
        mocking::MockCluster,
        types::{RDKafkaApiKey, RDKafkaRespErr},
    };

    use super::*;
    use crate::{
        config::Delivery,
        core::{
            record::{headers::Headers, mapper::Record},
            sink::kafka::Enqueue as _,
        },
        kafka::{
            Factory,
            settings::{main_producer, probe_producer},
        },
        sink::kafka::producer::Producer,
    };

    const DOWN: KafkaError = KafkaError::Global(Code::AllBrokersDown);

    const DELIVERED: DeliveryReport = DeliveryReport {
        source: ProducerRole::Main,
        seq: Seq(1),
        partition: 0,
        offset: 0,
        outcome: DeliveryOutcome::Delivered,
        waited: Duration::ZERO,
    };

    fn down(deliveries: &Deliveries) -> Option<String> {
        let mut reports = deliveries.take(&mut Batch::default()).into_iter();
        reports.find_map(|report| match report {
            ClientReport::Down(reason) => Some(reason),
            _ => None,
        })
    }

    #[test]
    fn a_reason_is_forgotten_when_a_record_or_an_answer_arrives() {
        let deliveries = Arc::new(Deliveries::default());
        let context = Context::new(ProducerRole::Main, deliveries.clone());
        let wrong_password = "[thrd:a:1/1]: a:1/1: SASL authentication error";
        let news: [fn(&Deliveries, DeliveryReport); 2] = [Deliveries::settled, |d, _| d.answered()];
        for arrives in news {
            context.log(RDKafkaLogLevel::Error, "FAIL", wrong_password);
            context.error(DOWN, "1/1 brokers are down");
            let reason = down(&deliveries).unwrap();
            assert_eq!(reason, "a:1/1: SASL authentication error");
            arrives(&deliveries, DELIVERED);
            context.error(DOWN, "1/1 brokers are down");
            assert_eq!(down(&deliveries).unwrap(), "1/1 brokers are down");
        }
    }

    #[test]
    fn a_deferred_acknowledgement_wakes_nobody_and_is_found_by_the_next_poll() {
        #[derive(Default)]
        struct WakeUps(AtomicUsize);
        impl Wake for WakeUps {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Relaxed);
            }
        }
        let failed = DeliveryOutcome::Failed(Code::MessageTimedOut.into());
        for (may_defer, outcome, is_deferred) in [
            (true, DeliveryOutcome::Delivered, true),
            (true, failed, false),
            (false, DeliveryOutcome::Delivered, false),
        ] {
            let deliveries = Deliveries::default();
            deliveries.set_may_defer(may_defer);
            let wake_ups = Arc::new(WakeUps::default());
            let waker = Waker::from(wake_ups.clone());
            let context = &mut std::task::Context::from_waker(&waker);
            let mut ready = pin!(deliveries.ready());
            assert!(ready.as_mut().poll(context).is_pending());
            deliveries.settled(DeliveryReport {
                outcome,
                ..DELIVERED
            });
            assert_eq!(wake_ups.0.load(Relaxed), usize::from(!is_deferred));
            assert!(ready.poll(context).is_ready());
            let mut batch = Batch::default();
            deliveries.take(&mut batch);
            assert_eq!(batch.reports.len(), 1);
            assert_eq!(batch.deferred_at.len(), usize::from(is_deferred));
        }
    }

    #[test]
    fn the_failures_of_a_candidate_count_only_after_its_promotion() {
        let deliveries = Arc::new(Deliveries::default());
        let context = Context::of_candidate(deliveries.clone());
        let refusal = KafkaError::Global(Code::Authentication);
        context.error(refusal, "a:1/1: wrong password");
        context.error(DOWN, "1/1 brokers are down");
        assert!(deliveries.take(&mut Batch::default()).is_empty());
        assert_eq!(context.failure_of(1), None);
        assert_eq!(
            context.candidate_failure().unwrap(),
            "a:1/1: wrong password"
        );
        context.promote();
        context.error(DOWN, "1/1 brokers are down");
        assert!(down(&deliveries).is_some());
    }

    #[test]
    fn settings_that_have_worked_are_not_blamed() {
        let deliveries = Arc::new(Deliveries::default());
        let context = Context::new(ProducerRole::Main, deliveries.clone());
        deliveries.answered();
        context.log(
            RDKafkaLogLevel::Info,
            "FAIL",
            "a:1/1: Disconnected (after 900ms in state UP)",
        );
        context.error(DOWN, "1/1 brokers are down");
        assert_eq!(
            down(&deliveries).unwrap(),
            "a:1 closed the connection at once"
        );
    }

    #[test]
    fn reports_do_not_pile_up_while_nobody_takes_them() {
        let deliveries = Arc::new(Deliveries::default());
        for (source, attempt) in [ProducerRole::Main, ProducerRole::Probe]
            .into_iter()
            .cycle()
            .zip(1..100)
        {
            let context = Context::new(source, deliveries.clone());
            context.error(DOWN, &format!("attempt {attempt}"));
        }
        let reports = deliveries.take(&mut Batch::default());
        assert_eq!(reports.len(), 3);
        let newest = |report: &ClientReport| matches!(report, ClientReport::Down(why) if why == "attempt 99");
        assert!(reports.iter().any(newest));
    }

    /// The core relies on it: a letter does not wait for such a partition.
    #[tokio::test]
    async fn a_record_whose_partition_has_no_leader_comes_back_from_a_purged_queue() {
        let kafka = MockCluster::new(1).unwrap();
        kafka.create_topic("t", 1, 1).unwrap();
        kafka.partition_leader("t", 0, None).unwrap();
        let deliveries = Arc::new(Deliveries::default());
        let settings = probe_producer(&kafka.bootstrap_servers(), &[], "test");
        let mut producer = Producer::new(
            &Factory::without_token(settings),
            ProducerRole::Probe,
            &deliveries,
        )
        .unwrap();
        let record = Record {
            topic: "t",
            key: Some(b"k"),
            headers: &mut Headers::default(),
            timestamp: 1,
            partition: None,
            payload: None,
        };
        producer.enqueue(&record, Seq(1)).unwrap();
        // From then on the client knows the partition, and that it has no leader.
        let inquiry = producer.inquiry();
        let asked = tokio::task::spawn_blocking(move || inquiry.ask("t", Duration::from_secs(5)));
        assert_eq!(asked.await.unwrap().unwrap().topic.partitions, 1);
        producer.purge_queue();
        let mut settled = Batch::default();
        while settled.reports.is_empty() {
            deliveries.ready().await;
            deliveries.take(&mut settled);
        }
        let purged =
            DeliveryOutcome::Failed(crate::core::sink::kafka::error_code::Code::PurgeQueue);
        assert_eq!(settled.reports[0].outcome, purged);
    }

    /// What the main producer reports of two batches in flight, if the broker answers the first with `error`.
    async fn outcomes_after(error: RDKafkaRespErr) -> Vec<DeliveryOutcome> {
        let kafka = MockCluster::new(1).unwrap();
        kafka.create_topic("t", 1, 1).unwrap();
        kafka
            .broker_round_trip_time(1, Duration::from_millis(100))
            .unwrap();
        kafka.request_errors(RDKafkaApiKey::Produce, &[error]);
        let deliveries = Arc::new(Deliveries::default());
        let single = ("batch.num.messages".to_owned(), "1".to_owned());
        let brokers = kafka.bootstrap_servers();
        let settings = main_producer(&brokers, &[single], &Delivery::default(), "test");
        let mut producer = Producer::new(
            &Factory::without_token(settings),
            ProducerRole::Main,
            &deliveries,
        )
        .unwrap();
        let record = Record {
            topic: "t",
            key: None,
            headers: &mut Headers::default(),
            timestamp: 1,
            partition: Some(0),
            payload: None,
        };
        for seq in [Seq(1), Seq(2)] {
            producer.enqueue(&record, seq).unwrap();
        }
        let mut outcomes = Vec::new();
        while outcomes.len() < 2 {
            deliveries.ready().await;
            let mut settled = Batch::default();
            deliveries.take(&mut settled);
            outcomes.extend(settled.reports.iter().map(|settled| settled.outcome));
        }
        outcomes
    }

    #[tokio::test]
    async fn a_success_that_the_client_only_infers_is_no_delivery() {
        let refused = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS;
        assert_eq!(
            outcomes_after(refused).await,
            [UNCONFIRMED, DeliveryOutcome::Delivered]
        );
    }

    #[tokio::test]
    async fn a_batch_that_the_broker_calls_a_duplicate_is_delivered() {
        let duplicate = RDKafkaRespErr::RD_KAFKA_RESP_ERR_DUPLICATE_SEQUENCE_NUMBER;
        assert_eq!(
            outcomes_after(duplicate).await,
            [DeliveryOutcome::Delivered; 2]
        );
    }

    /// With the library's own words, so that an upgrade that changes them is noticed.
    #[tokio::test]
    async fn a_broker_that_hangs_up_on_a_plain_connection_probably_expects_tls() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let broker = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let _ = stream.unwrap().read(&mut [0; 64]);
            }
        });
        let deliveries = Arc::new(Deliveries::default());
        let mechanism = ("sasl.mechanism".to_owned(), "PLAIN".to_owned());
        let settings = main_producer(&broker, &[mechanism], &Delivery::default(), "test");
        let _producer = Producer::new(
            &Factory::without_token(settings),
            ProducerRole::Main,
            &deliveries,
        )
        .unwrap();
        let reason = loop {
            deliveries.ready().await;
            if let Some(reason) = down(&deliveries) {
                break reason;
            }
        };
        let expected = format!(
            r#"{broker} closed the connection at once: it probably expects TLS; set "security.protocol" = "SASL_SSL" (or "SSL") in [kafka.properties]"#
        );
        assert_eq!(reason, expected);
        let warned = deliveries.lock().warned.clone();
        let warned: Vec<_> = warned.into_iter().collect();
        assert_eq!(warned.len(), 1, "{warned:?}");
        assert!(warned[0].contains("not configured for SASL"), "{warned:?}");
    }
}
