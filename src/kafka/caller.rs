//! Finds out whether a broker answers at its advertised address, by an ordinary request for one topic. Calls block.
//!
//! librdkafka takes an empty list of topics for all topics. So the first call lists them, and later ones name the smallest.
//! A missing or denied topic is never named twice, because each such request can leave a denial in the broker's log.

use std::time::{Duration, Instant};

use rdkafka::{ClientContext, client::Client, error::KafkaResult, metadata::Metadata};

use super::{
    bootstrap::LastAddresses,
    cluster::Cluster,
    factory::Factory,
    metadata::{answer, from_advertised},
    settings::make_questioner,
};
use crate::core::sink::kafka::TopicState;

#[derive(Default)]
pub struct Caller {
    /// The client that got the last answer. One without an answer would keep asking a broker that has fallen silent.
    client: Option<Cluster>,
    /// Is `None` until a list has a topic.
    topic: Option<String>,
    /// Those of the factory. Each answer renews them, so that all its clients find a broker while the configured address is down.
    last_addresses: LastAddresses,
}

impl Caller {
    /// Asks a broker. `settings` makes those of a new client. The error is the cause, if the client has seen one.
    pub fn call(
        &mut self,
        settings: impl FnOnce() -> anyhow::Result<Factory>,
        timeout: Duration,
    ) -> Result<(), Option<String>> {
        let (client, timeout) = match self.client.take() {
            // Its successor needs the rest of the time for a login, before the silence counts as an outage.
            Some(client) => (client, timeout / 2),
            None => {
                let client = settings().and_then(|factory| self.open(factory));
                (client.map_err(|error| format!("{error:#}"))?, timeout)
            }
        };
        let metadata = client.ask(|client| self.ask(client, timeout))?;
        self.last_addresses.update(&metadata);
        let is_open = |topic: &str| {
            answer(&metadata, topic, |_| None).is_ok_and(|it| it.state == TopicState::Open)
        };
        // A client goes on asking for such a topic by itself, so it goes with the name.
        let has_lost_topic = self.topic.take_if(|topic| !is_open(topic)).is_some();
        self.client = (!has_lost_topic).then_some(client);
        Ok(())
    }

    fn open(&mut self, mut factory: Factory) -> anyhow::Result<Cluster> {
        make_questioner(&mut factory.settings);
        self.last_addresses = factory.last_addresses.clone();
        Cluster::open_with(&factory, &self.last_addresses.get())
    }

    fn ask(
        &mut self,
        client: &Client<impl ClientContext>,
        timeout: Duration,
    ) -> KafkaResult<Metadata> {
        let began = Instant::now();
        if self.topic.is_none() {
            // A configured address may answer this, so that the list is fetched only once.
            let listed = client.fetch_metadata(None, timeout)?;
            let topics = listed.topics().iter();
            let usable = topics.filter(|it| it.error().is_none() && !it.partitions().is_empty());
            let smallest = usable.min_by_key(|topic| topic.partitions().len());
            self.topic = smallest.map(|topic| topic.name().to_owned());
        }
        let left = timeout.saturating_sub(began.elapsed());
        from_advertised(client, self.topic.as_deref(), left)
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::{mocking::MockCluster, types::RDKafkaRespErr};

    use super::*;
    use crate::kafka::settings::probe_producer;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn call(caller: &mut Caller, brokers: &str, timeout: Duration) -> bool {
        let mut factory = Factory::without_token(probe_producer(brokers, &[], "test"));
        factory.last_addresses = caller.last_addresses.clone();
        caller.call(|| Ok(factory), timeout).is_ok()
    }

    #[test]
    fn the_smallest_topic_is_named_until_it_is_denied() {
        let kafka = MockCluster::new(1).unwrap();
        let brokers = kafka.bootstrap_servers();
        let mut caller = Caller::default();
        assert!(call(&mut caller, &brokers, TIMEOUT) && caller.topic.is_none());

        kafka.create_topic("large", 9, 1).unwrap();
        kafka.create_topic("small", 2, 1).unwrap();
        assert!(call(&mut caller, &brokers, TIMEOUT) && caller.client.is_some());
        assert_eq!(caller.topic.as_deref(), Some("small"));

        let denied = RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED;
        kafka.topic_error("small", denied).unwrap();
        assert!(call(&mut caller, &brokers, TIMEOUT) && caller.client.is_none());
        assert!(call(&mut caller, &brokers, TIMEOUT));
        assert_eq!(caller.topic.as_deref(), Some("large"));
    }

    #[test]
    fn a_silent_broker_is_no_outage_although_it_alone_is_configured() {
        let kafka = MockCluster::new(3).unwrap();
        kafka.create_topic("t", 1, 1).unwrap();
        let addresses = kafka.bootstrap_servers();
        let (first, _) = addresses.split_once(',').unwrap();
        let silence = |broker| kafka.broker_round_trip_time(broker, 10 * TIMEOUT).unwrap();
        let mut caller = Caller::default();
        assert!(call(&mut caller, first, TIMEOUT));

        (1..=3).for_each(silence);
        assert!(!call(&mut caller, first, Duration::from_millis(600)));
        assert!(caller.client.is_none() && caller.topic.is_some());
        kafka.broker_round_trip_time(3, Duration::ZERO).unwrap();
        assert!(call(&mut caller, first, TIMEOUT));
    }
}
