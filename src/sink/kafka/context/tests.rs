//! The callbacks, called directly and by librdkafka against its mock cluster.

use std::{
    io::Read as _,
    net::TcpListener,
    pin::pin,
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
        sink::kafka::{ClientReport, Enqueue as _},
    },
    kafka::{
        Factory,
        settings::{main_producer, probe_producer},
    },
    sink::kafka::{deliveries::DeliveryBatch, producer::Producer},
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
    let mut reports = deliveries.take(&mut DeliveryBatch::default()).into_iter();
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
    let successes: [fn(&Deliveries, DeliveryReport); 2] =
        [Deliveries::push, |d, _| d.on_broker_answered()];
    for arrives in successes {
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
        deliveries.push(DeliveryReport {
            outcome,
            ..DELIVERED
        });
        assert_eq!(wake_ups.0.load(Relaxed), usize::from(!is_deferred));
        assert!(ready.poll(context).is_ready());
        let mut batch = DeliveryBatch::default();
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
    assert!(deliveries.take(&mut DeliveryBatch::default()).is_empty());
    assert_eq!(context.errors().failure_of(1), None);
    assert_eq!(
        context.errors().candidate_failure().unwrap(),
        "a:1/1: wrong password"
    );
    context.errors().promote();
    context.error(DOWN, "1/1 brokers are down");
    assert!(down(&deliveries).is_some());
}

#[test]
fn settings_that_have_worked_are_not_blamed() {
    let deliveries = Arc::new(Deliveries::default());
    let context = Context::new(ProducerRole::Main, deliveries.clone());
    deliveries.on_broker_answered();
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
    let reports = deliveries.take(&mut DeliveryBatch::default());
    assert_eq!(reports.len(), 3);
    let newest =
        |report: &ClientReport| matches!(report, ClientReport::Down(why) if why == "attempt 99");
    assert!(reports.iter().any(newest));
}

/// The core relies on it: a dead letter does not wait for such a partition.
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
    let mut batch = DeliveryBatch::default();
    while batch.reports.is_empty() {
        deliveries.ready().await;
        deliveries.take(&mut batch);
    }
    let purged = DeliveryOutcome::Failed(crate::core::sink::kafka::error_code::Code::PurgeQueue);
    assert_eq!(batch.reports[0].outcome, purged);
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
        let mut batch = DeliveryBatch::default();
        deliveries.take(&mut batch);
        outcomes.extend(batch.reports.iter().map(|report| report.outcome));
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
    let warned = deliveries.with_errors(|errors| errors.warnings());
    assert_eq!(warned.len(), 1, "{warned:?}");
    assert!(warned[0].contains("not configured for SASL"), "{warned:?}");
}
