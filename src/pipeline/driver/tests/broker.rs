//! The sink of the driver's tests: Kafka's, against librdkafka's mock cluster.

use std::{
    collections::{BTreeMap, VecDeque},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use rdkafka::{
    mocking::MockCluster,
    producer::DefaultProducerContext,
    types::{RDKafkaApiKey, RDKafkaRespErr},
};

use crate::{
    base::{error::Stop, finding::Findings},
    config::Config,
    core::{
        Now,
        dead_letter::copy::DeadLetterCopy,
        sink::kafka::{
            DeliveryOutcome, KafkaCommand, KafkaEvent, TopicMetadata, TopicState, error_code::Code,
            topic_settings::TopicSettings,
        },
    },
    sink::{
        self, ClosedDestination, Fixes, OnFailure, SinkIo, contact::OnContact, kafka::KafkaIo,
        profile::Profile, sample::Sample,
    },
};

pub struct Broker(MockCluster<'static, DefaultProducerContext>);

impl Broker {
    pub fn with_topics(topics: &[&str]) -> Self {
        let cluster = MockCluster::new(1).unwrap();
        // From version 10 on, the mock crashes at a Produce request for a partition without a leader.
        cluster
            .apiversion(RDKafkaApiKey::Produce, Some(0), Some(9))
            .unwrap();
        for topic in topics {
            cluster.create_topic(topic, 1, 1).unwrap();
        }
        Broker(cluster)
    }

    pub fn configure(&self, config: &mut Config) {
        config.kafka.brokers = self.0.bootstrap_servers();
    }

    /// Sets an address at which nothing listens.
    pub fn configure_none(config: &mut Config) {
        config.kafka.brokers = "127.0.0.1:1".into();
    }

    /// Refuses the next records, both in a batch and in isolation.
    pub fn refuse_records(&self) {
        let refusal = RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD;
        self.0
            .request_errors(RDKafkaApiKey::Produce, &[refusal; 20]);
    }

    pub fn remove_leader(&self, topic: &str) {
        self.0.partition_leader(topic, 0, None).unwrap();
    }

    pub fn delay_replies(&self, delay: Duration) {
        self.0.broker_round_trip_time(1, delay).unwrap();
    }

    pub fn stop(&self) {
        self.0.broker_down(1).unwrap();
    }
}

/// The real I/O half, but it answers requests for topic settings, which the mock cluster ignores.
pub struct TestIo {
    inner: KafkaIo,
    answers: VecDeque<sink::Event<KafkaIo>>,
    /// If set, the answer to every request for metadata.
    topic_state: Option<TopicState>,
}

impl TestIo {
    /// Answers requests for metadata without a broker.
    pub fn assume_topics_exist(&mut self, exist: bool) {
        let state = if exist {
            TopicState::Open
        } else {
            TopicState::Missing
        };
        self.topic_state = Some(state);
    }

    /// Waits until the client has dropped another record without sending it.
    pub async fn next_dropped_record(&mut self) {
        loop {
            if let KafkaEvent::Delivery(settled) = self.next_event().await
                && settled.outcome == DeliveryOutcome::Failed(Code::PurgeQueue)
            {
                return;
            }
        }
    }
}

impl SinkIo for TestIo {
    type Sink = <KafkaIo as SinkIo>::Sink;

    const PROFILE: &'static Profile = KafkaIo::PROFILE;

    fn address(config: &Config) -> &str {
        KafkaIo::address(config)
    }

    fn validate(config: &Config) -> Result<(), Stop> {
        KafkaIo::validate(config)
    }

    fn open(
        config: Arc<Config>,
        now: Now,
        on_copy_failure: OnFailure,
    ) -> anyhow::Result<(Self::Sink, Self)> {
        let (sink, inner) = KafkaIo::open(config, now, on_copy_failure)?;
        let io = TestIo {
            inner,
            answers: VecDeque::new(),
            topic_state: None,
        };
        Ok((sink, io))
    }

    fn execute(&mut self, sink: &Self::Sink, command: sink::Command<Self>) {
        let answer = match (command, &self.topic_state) {
            (KafkaCommand::AskLimits(topics), _) => {
                let unknown = topics
                    .iter()
                    .map(|(lane, _)| (*lane, TopicSettings::unknown()));
                KafkaEvent::Limits(unknown.collect())
            }
            (KafkaCommand::AskTopics(topics), Some(state)) if !topics.is_empty() => {
                let answer = || {
                    Some(TopicMetadata::new(
                        *state,
                        usize::from(*state == TopicState::Open),
                    ))
                };
                KafkaEvent::Topics(topics.iter().map(|topic| (topic.lane, answer())).collect())
            }
            (command, _) => return self.inner.execute(sink, command),
        };
        self.answers.push_back(answer);
    }

    async fn next_event(&mut self) -> sink::Event<Self> {
        match self.answers.pop_front() {
            Some(answer) => answer,
            None => self.inner.next_event().await,
        }
    }

    fn buffered_event(&mut self) -> Option<sink::Event<Self>> {
        self.inner.buffered_event()
    }

    fn tick(&mut self, sink: &Self::Sink) -> Result<Option<sink::Event<Self>>, Stop> {
        self.inner.tick(sink)
    }

    fn suspend(&mut self, sink: &mut Self::Sink) {
        self.inner.suspend(sink);
    }

    async fn resume(&mut self) {
        self.inner.resume().await;
    }

    fn contact(&self, report: OnContact) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.inner.contact(report)
    }

    fn fixes(&self) -> Fixes {
        self.inner.fixes()
    }

    fn copy(&self, copy: DeadLetterCopy) {
        self.inner.copy(copy);
    }

    fn finish(&self) -> impl Future<Output = ()> + Send {
        self.inner.finish()
    }

    async fn closed_destinations(
        config: &Config,
        names: Vec<String>,
    ) -> anyhow::Result<BTreeMap<String, ClosedDestination>> {
        KafkaIo::closed_destinations(config, names).await
    }

    async fn check(config: &Config, sample: &Sample, findings: &mut Findings) {
        KafkaIo::check(config, sample, findings).await;
    }
}
