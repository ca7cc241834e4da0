//! What the mode's safety assumes of librdkafka and Kafka, with the publisher's settings.

use std::time::{Duration, Instant};

use rdkafka::{
    error::KafkaResult,
    mocking::MockCluster,
    producer::{BaseProducer, BaseRecord, Producer as _},
    types::{RDKafkaApiKey, RDKafkaErrorCode, RDKafkaRespErr},
};
use walpost::{config::Delivery, core::sink::kafka::transaction::SENT_ONCE, kafka::settings};

use crate::harness::{kafka::Kafka, uuid};

const LIMIT: Duration = Duration::from_secs(120);

/// Returns a producer that has fenced all earlier ones with this id.
pub fn producer(brokers: &str, id: &str) -> BaseProducer {
    producer_with(brokers, id, &[])
}

/// The same with transactions that the brokers leave open for longer than any test lasts.
pub fn patient_producer(brokers: &str, id: &str) -> BaseProducer {
    let timeout = ("transaction.timeout.ms".into(), "900000".into());
    producer_with(brokers, id, &[timeout])
}

fn producer_with(brokers: &str, id: &str, properties: &[(String, String)]) -> BaseProducer {
    let mut config = settings::main_producer(brokers, properties, &Delivery::default(), id);
    settings::make_transactional(&mut config, id);
    let producer: BaseProducer = config.create().expect("a producer");
    producer.init_transactions(LIMIT).expect("fence");
    producer
}

/// Begins a transaction, and waits for the report of its one record.
pub fn begin_with(producer: &BaseProducer, topic: &str, value: &str) {
    producer.begin_transaction().expect("begin");
    let record = BaseRecord::<(), _>::to(topic).partition(0).payload(value);
    assert!(producer.send(record).is_ok());
    producer.flush(LIMIT).expect("a report");
}

pub fn commit(producer: &BaseProducer) -> KafkaResult<()> {
    producer.commit_transaction(LIMIT)
}

/// A busy machine only adds to the time.
#[test]
fn a_commit_whose_request_was_repeated_succeeds_but_is_slow() {
    let cluster = MockCluster::new(1).expect("a mock cluster");
    cluster.create_topic("order", 1, 1).expect("a topic");
    let producer = producer(&cluster.bootstrap_servers(), "id");
    for error in [
        RDKafkaRespErr::RD_KAFKA_RESP_ERR_CONCURRENT_TRANSACTIONS,
        RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR,
        RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT,
    ] {
        begin_with(&producer, "order", "event");
        cluster.request_errors(RDKafkaApiKey::EndTxn, &[error]);
        let began = Instant::now();
        commit(&producer).expect("commit");
        let took = began.elapsed();
        assert!(took > SENT_ONCE, "{error:?} took {took:?}");
    }
}

#[test]
fn a_new_producer_aborts_an_open_transaction_and_awaits_a_committed_one() {
    let (kafka, name) = (Kafka::shared(), format!("it{}", &uuid()[..8]));
    kafka.create(&name, 1, &[]);
    let first = producer(&kafka.brokers, &name);
    begin_with(&first, &name, "aborted");
    let second = producer(&kafka.brokers, &name);
    begin_with(&second, &name, "committed");
    let refusal = commit(&first).err();
    commit(&second).expect("commit");
    let _third = producer(&kafka.brokers, &name);
    let values: Vec<_> = kafka.read(&name).into_iter().map(|it| it.value).collect();
    kafka.delete(&[name]);
    let code = refusal.and_then(|error| error.rdkafka_error_code());
    assert_eq!(code, Some(RDKafkaErrorCode::Fenced));
    assert_eq!(values, [Some(b"committed".to_vec())]);
}
