//! Gives addresses to a client that knows no broker. That has three causes:
//!
//! - While a cluster restarts, a broker may answer with an empty list of brokers. librdkafka then drops all addresses, also the
//!   configured ones, and never connects again: <https://github.com/confluentinc/librdkafka/issues/5301>.
//! - The client is new, and the configured addresses are down, while other brokers work.
//! - All its connections have broken while the configured addresses are down. librdkafka then drops the brokers that it has learned.

#![expect(unsafe_code)]

use std::{
    ffi::{CString, c_char, c_int},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use rdkafka::{ClientContext, client::Client, metadata::Metadata};
use rdkafka_sys::rd_kafka_t;

use super::{cluster::Broker, factory::Factory, metadata::known_brokers};

/// Between two looks.
const PAUSE: Duration = Duration::from_secs(2);

unsafe extern "C" {
    /// The inner half of `rd_kafka_brokers_add`, which would also keep the list for the client's life. After the configured
    /// name has moved to another cluster, a later outage could then lead the client back to the former one.
    fn rd_kafka_brokers_add0(
        client: *mut rd_kafka_t,
        list: *const c_char,
        is_bootstrap_list: u8,
    ) -> c_int;
}

/// The addresses that the cluster advertised last. Clones share them.
#[derive(Clone, Default)]
pub struct LastAddresses(Arc<Mutex<String>>);

impl LastAddresses {
    pub fn update(&self, metadata: &Metadata) {
        let addresses: Vec<_> = Broker::all(metadata).iter().map(Broker::address).collect();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = addresses.join(",");
    }

    /// Returns them as a list for `bootstrap.servers`.
    pub(super) fn get(&self) -> String {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

pub struct Bootstrap {
    configured: String,
    last_addresses: LastAddresses,
    next_at: Instant,
}

impl Bootstrap {
    pub fn new(factory: &Factory) -> Self {
        Bootstrap {
            configured: factory.configured().to_owned(),
            last_addresses: factory.last_addresses.clone(),
            next_at: Instant::now() + PAUSE,
        }
    }

    /// To be called regularly. Waits for no broker.
    pub fn tend(&mut self, client: &Client<impl ClientContext>, now: Instant) {
        if now < self.next_at {
            return;
        }
        if known_brokers(client).is_empty() {
            let last = self.last_addresses.get();
            // No client is created with a zero byte in its settings, and none comes from librdkafka.
            let addresses = CString::new(format!("{},{last}", self.configured)).unwrap_or_default();
            // SAFETY: the client is alive, and copies the text.
            unsafe { rd_kafka_brokers_add0(client.native_ptr(), addresses.as_ptr(), 0) };
        }
        self.next_at = now + PAUSE;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, Read as _, Write as _},
        net::{TcpListener, TcpStream},
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering::Relaxed},
        },
        thread,
    };

    use bytes::BufMut as _;
    use rdkafka::{
        ClientConfig,
        mocking::MockCluster,
        producer::{BaseProducer, DefaultProducerContext, Producer as _},
    };

    use super::*;
    use crate::{
        core::sink::kafka::ProducerRole,
        kafka::{Caller, Client, from_advertised, metadata::NO_BROKERS, settings::probe_producer},
        sink::kafka::producer::Producer,
    };

    /// Answers each request as version 0 of Metadata: itself or no broker, and topic `t` without partitions.
    fn serve(mut client: TcpStream, is_listed: &AtomicBool) -> io::Result<()> {
        loop {
            let mut length = [0; 4];
            client.read_exact(&mut length)?;
            let mut request = vec![0; u32::from_be_bytes(length) as usize];
            client.read_exact(&mut request)?;
            let mut answer = request[4..8].to_vec();
            if is_listed.load(Relaxed) {
                answer.put_slice(b"\0\0\0\x01\0\0\0\x01\0\x09127.0.0.1");
                answer.put_u32(client.local_addr()?.port().into());
            } else {
                answer.put_u32(0);
            }
            answer.put_slice(b"\0\0\0\x01\0\0\0\x01t\0\0\0\0");
            // The library takes the room for what it parses from the length of the answer.
            answer.put_bytes(0, 500);
            client.write_all(&[&(answer.len() as u32).to_be_bytes(), &answer[..]].concat())?;
        }
    }

    #[test]
    fn a_producer_connects_again_after_an_answer_without_brokers() {
        static IS_LISTED: AtomicBool = AtomicBool::new(true);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut settings = ClientConfig::new();
        settings
            .set(
                "bootstrap.servers",
                listener.local_addr().unwrap().to_string(),
            )
            .set("api.version.request", "false")
            .set("broker.version.fallback", "0.9.0")
            // With the library's own recovery the fault depends on timing.
            .set("metadata.recovery.strategy", "none");
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                thread::spawn(move || serve(client, &IS_LISTED));
            }
        });
        let factory = Factory::without_token(settings);
        let producer = Producer::new(&factory, ProducerRole::Main, &Arc::default()).unwrap();
        let mut caller = Caller::default();
        let brokers = || Ok(producer.inquiry().ask("t", Duration::from_secs(1))?.brokers);
        // The answer without brokers may be dropped with its connection.
        for (is_listed, expected) in [(true, Ok(1)), (false, Err(NO_BROKERS)), (true, Ok(1))] {
            IS_LISTED.store(is_listed, Relaxed);
            let began = Instant::now();
            while brokers() != expected {
                assert!(began.elapsed().as_secs() < 60, "never {expected:?}");
            }
            let called = caller.call(|| Ok(factory.clone()), Duration::from_secs(60));
            assert_eq!(called.is_ok(), is_listed, "{called:?}");
        }
    }

    #[test]
    fn a_new_producer_finds_the_last_brokers_if_the_configured_address_is_down() {
        let kafka = MockCluster::new(2).unwrap();
        kafka.create_topic("t", 1, 1).unwrap();
        let addresses = kafka.bootstrap_servers();
        let (first, _) = addresses.split_once(',').unwrap();
        let factory = Factory::without_token(probe_producer(first, &[], "test"));
        let ask_anew = || {
            let producer = Producer::new(&factory, ProducerRole::Probe, &Arc::default()).unwrap();
            producer
                .inquiry()
                .ask("t", Duration::from_secs(60))
                .unwrap()
        };
        ask_anew();
        kafka.broker_down(1).unwrap();
        assert_eq!(ask_anew().origin.id, 2);
    }

    #[test]
    fn a_running_producer_finds_the_last_brokers_after_all_its_connections_broke() {
        let kafka = MockCluster::new(2).unwrap();
        kafka.create_topic("t", 1, 1).unwrap();
        let addresses = kafka.bootstrap_servers();
        let (first, _) = addresses.split_once(',').unwrap();
        let factory = Factory::without_token(probe_producer(first, &[], "test"));
        let producer: Client<BaseProducer> = factory.create(DefaultProducerContext).unwrap();
        let client = producer.client();
        let ask = |millis| from_advertised(client, Some("t"), Duration::from_millis(millis));
        factory.last_addresses.update(&ask(60_000).unwrap());
        let mut bootstrap = Bootstrap::new(&factory);
        let began = Instant::now();

        kafka.broker_down(1).unwrap();
        kafka.broker_down(2).unwrap();
        while ask(100).is_ok() || !known_brokers(client).is_empty() {
            assert!(began.elapsed().as_secs() < 60, "the brokers stay known");
        }
        kafka.broker_up(2).unwrap();
        while !ask(1000).is_ok_and(|answer| answer.orig_broker_id() == 2) {
            assert!(began.elapsed().as_secs() < 120, "no broker is found");
            bootstrap.tend(client, Instant::now());
        }
    }

    #[test]
    fn a_producer_does_not_return_to_the_brokers_of_an_earlier_outage() {
        let [former, present] = [(); 2].map(|()| MockCluster::new(1).unwrap());
        present.create_topic("t", 1, 1).unwrap();
        let ask = |client: &super::Client<_>, millis| {
            from_advertised(client, Some("t"), Duration::from_millis(millis))
        };
        let open = |kafka: &MockCluster<'_, _>| {
            let settings = probe_producer(&kafka.bootstrap_servers(), &[], "test");
            let factory = Factory::without_token(settings);
            let producer: Client<BaseProducer> = factory.create(DefaultProducerContext).unwrap();
            (factory, producer)
        };
        former.create_topic("t", 1, 1).unwrap();
        let of_former = ask(open(&former).1.client(), 60_000).unwrap();

        // During an outage of both clusters, the producer is given the former one's address.
        former.broker_down(1).unwrap();
        present.broker_down(1).unwrap();
        let (factory, producer) = open(&present);
        let client = producer.client();
        factory.last_addresses.update(&of_former);
        Bootstrap::new(&factory).tend(client, Instant::now() + PAUSE);
        present.broker_up(1).unwrap();
        ask(client, 60_000).unwrap();

        former.broker_up(1).unwrap();
        present.broker_down(1).unwrap();
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(3) {
            assert!(ask(client, 500).is_err(), "the former cluster answers");
        }
    }
}
