//! Finds out whether a broker answers at its advertised address. The call blocks.
//!
//! librdkafka takes an empty list of topics for all topics, and naming one could create it. Only its DescribeCluster asks
//! about none. That goes to a single broker, whose silence is no outage, so the brokers are asked in turn.
//!
//! While such a request waits for a connection, librdkafka reconnects without any backoff: thousands of times a second,
//! if the broker refuses. So a broker is asked only once [`probe_connection`] has found a connection.

use std::{
    ffi::CStr,
    marker::PhantomData,
    ptr::{null_mut, without_provenance_mut},
    sync::atomic::{AtomicI32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use rand::seq::IteratorRandom as _;
use rdkafka::{
    ClientContext,
    bindings::{
        rd_kafka_AdminOptions_destroy, rd_kafka_AdminOptions_new, rd_kafka_AdminOptions_set_broker,
        rd_kafka_AdminOptions_set_opaque, rd_kafka_AdminOptions_set_request_timeout,
        rd_kafka_DescribeCluster, rd_kafka_admin_op_t, rd_kafka_clusterid, rd_kafka_event_destroy,
        rd_kafka_event_error, rd_kafka_event_error_string, rd_kafka_event_opaque,
        rd_kafka_mem_free, rd_kafka_queue_destroy, rd_kafka_queue_new, rd_kafka_queue_poll,
    },
    client::Client,
    types::{RDKafka, RDKafkaQueue, RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR},
};

use super::metadata::{from_advertised, known_brokers};

/// The number of silent brokers that fit into one timeout.
const TURNS: u32 = 4;

/// The first pause between two looks at a broker without a connection. Each pause is twice as long as the last.
const FIRST_PAUSE: Duration = Duration::from_millis(10);

/// Belongs to one client.
pub struct Ping {
    /// The broker that answered last. It is asked first, because it has a connection.
    last: AtomicI32,
}

impl Default for Ping {
    fn default() -> Self {
        let last = AtomicI32::new(-1);
        Ping { last }
    }
}

impl Ping {
    /// Returns whether any broker answers within `timeout`. An answer also counts after the next broker was asked.
    pub fn reaches(&self, client: &Client<impl ClientContext>, timeout: Duration) -> bool {
        let began = Instant::now();
        let time_left = || timeout.checked_sub(began.elapsed());
        if !has_cluster_id(client, timeout) {
            // The protocol allows a cluster without an id, but librdkafka crashes on its description.
            return time_left().is_some_and(|left| lists_topics(client, left));
        }
        let requests = Requests::new(client);
        let mut asked = Vec::new();
        let mut unconnected = Vec::new();
        let mut failures = 0;
        let mut next_turn = began;
        let mut pause = FIRST_PAUSE;
        while let Some(left) = time_left() {
            if Instant::now() >= next_turn {
                match self.next_broker(known_brokers(client), &asked) {
                    Some(broker) => {
                        asked.push(broker);
                        unconnected.push(broker);
                        next_turn = Instant::now() + timeout / TURNS;
                        pause = FIRST_PAUSE;
                    }
                    None if failures > 0 && failures == asked.len() => return false,
                    None => {}
                }
            }
            for broker in unconnected.extract_if(.., |broker| probe_connection(client, *broker)) {
                requests.send(broker, left);
            }
            let turn_left = next_turn.checked_duration_since(Instant::now());
            match requests.next_outcome(pause.min(turn_left.unwrap_or(left)).min(left)) {
                Some(Outcome::AnsweredBy(broker)) => {
                    self.last.store(broker, Relaxed);
                    return true;
                }
                Some(Outcome::Failed(_)) => {
                    failures += 1;
                    next_turn = Instant::now();
                }
                None => pause = (pause * 2).min(timeout / TURNS / 2),
            }
        }
        false
    }

    /// Returns a broker that answers within `timeout`. It finds none in a cluster without an id.
    pub fn find_broker(client: &Client<impl ClientContext>, timeout: Duration) -> Option<i32> {
        let ping = Ping::default();
        let is_reached = ping.reaches(client, timeout);
        Some(ping.last.into_inner()).filter(|broker| is_reached && *broker >= 0)
    }

    /// After the last broker that answered the order is random, so that a new client does not meet the same silent ones.
    fn next_broker(&self, mut known: Vec<i32>, asked: &[i32]) -> Option<i32> {
        known.retain(|broker| !asked.contains(broker));
        let last = self.last.load(Relaxed);
        if known.contains(&last) {
            return Some(last);
        }
        known.into_iter().choose(&mut rand::rng())
    }
}

/// Returns whether the client has a connection to the broker, and otherwise lets it try for one.
///
/// librdkafka has no such call. But a request that times out at once says what it was waiting for.
fn probe_connection(client: &Client<impl ClientContext>, broker: i32) -> bool {
    // On a busy machine, a request can time out before the client has looked at it.
    for timeout in [1, 4, 16, 64, 256].map(Duration::from_millis) {
        let requests = Requests::new(client);
        requests.send(broker, timeout);
        match requests.next_outcome(timeout + Duration::from_secs(1)) {
            Some(Outcome::Failed(text)) if text.contains("initializing") => {}
            Some(Outcome::Failed(text)) => return !text.contains("waiting for broker"),
            Some(Outcome::AnsweredBy(_)) => return true,
            None => {}
        }
    }
    false
}

/// Waits for the client's first metadata. The wrapper's `fetch_cluster_id` would leak the text.
fn has_cluster_id(client: &Client<impl ClientContext>, timeout: Duration) -> bool {
    let client = client.native_ptr();
    // SAFETY: the client is alive, and the text is ours to free.
    unsafe {
        let id = rd_kafka_clusterid(client, millis(timeout));
        rd_kafka_mem_free(client, id.cast());
        !id.is_null()
    }
}

fn lists_topics(client: &Client<impl ClientContext>, timeout: Duration) -> bool {
    let ask = |left| Ok((client.fetch_metadata(None, left)?.orig_broker_id(), ()));
    from_advertised(timeout, ask).is_ok()
}

fn millis(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).map_or(i32::MAX, |millis| millis.max(1))
}

enum Outcome {
    AnsweredBy(i32),
    Failed(String),
}

/// DescribeCluster requests in flight. Dropping it discards their answers.
struct Requests<'client> {
    client: *mut RDKafka,
    outcomes: *mut RDKafkaQueue,
    _client: PhantomData<&'client RDKafka>,
}

impl<'client> Requests<'client> {
    fn new(client: &'client Client<impl ClientContext>) -> Self {
        let client = client.native_ptr();
        Requests {
            client,
            // SAFETY: the client outlives the queue.
            outcomes: unsafe { rd_kafka_queue_new(client) },
            _client: PhantomData,
        }
    }

    fn send(&self, broker: i32, timeout: Duration) {
        // SAFETY: client and queue are alive, and the library copies the options. It only hands the opaque value back.
        unsafe {
            let kind = rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBECLUSTER;
            let options = rd_kafka_AdminOptions_new(self.client, kind);
            rd_kafka_AdminOptions_set_request_timeout(options, millis(timeout), null_mut(), 0);
            rd_kafka_AdminOptions_set_broker(options, broker, null_mut(), 0);
            rd_kafka_AdminOptions_set_opaque(options, without_provenance_mut(broker as usize));
            rd_kafka_DescribeCluster(self.client, options, self.outcomes);
            rd_kafka_AdminOptions_destroy(options);
        }
    }

    fn next_outcome(&self, timeout: Duration) -> Option<Outcome> {
        // SAFETY: the queue is alive, and the event is destroyed after its last use.
        unsafe {
            let event = rd_kafka_queue_poll(self.outcomes, millis(timeout));
            if event.is_null() {
                return None;
            }
            let outcome = match rd_kafka_event_error(event) {
                NO_ERROR => Outcome::AnsweredBy(rd_kafka_event_opaque(event).addr() as i32),
                _ => {
                    let text = CStr::from_ptr(rd_kafka_event_error_string(event));
                    Outcome::Failed(text.to_string_lossy().into_owned())
                }
            };
            rd_kafka_event_destroy(event);
            Some(outcome)
        }
    }
}

impl Drop for Requests<'_> {
    fn drop(&mut self) {
        // SAFETY: the queue is ours. Requests in flight hold references of their own.
        unsafe { rd_kafka_queue_destroy(self.outcomes) };
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::{
        ClientConfig,
        mocking::MockCluster,
        producer::{BaseProducer, Producer as _},
    };

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(8);

    #[test]
    fn one_silent_broker_of_three_is_no_outage() {
        let kafka = MockCluster::new(3).unwrap();
        let mut settings = ClientConfig::new();
        settings.set("bootstrap.servers", kafka.bootstrap_servers());
        let producer: BaseProducer = settings.create().unwrap();
        let silence = |broker| kafka.broker_round_trip_time(broker, 10 * TIMEOUT).unwrap();
        let ping = Ping::default();
        assert!(ping.reaches(producer.client(), TIMEOUT));
        let first = ping.last.load(Relaxed);
        assert_eq!(ping.next_broker(vec![1, 2, 3], &[]), Some(first));

        silence(first);
        assert!(ping.reaches(producer.client(), TIMEOUT));
        assert_ne!(ping.last.load(Relaxed), first);

        (1..=3).for_each(silence);
        assert!(!ping.reaches(producer.client(), Duration::from_millis(300)));
    }

    /// This also pins the wording of librdkafka's errors.
    #[test]
    fn a_silent_broker_has_a_connection_and_one_that_is_down_has_none() {
        let kafka = MockCluster::new(2).unwrap();
        kafka.broker_down(2).unwrap();
        let mut settings = ClientConfig::new();
        settings.set("bootstrap.servers", kafka.bootstrap_servers());
        let producer: BaseProducer = settings.create().unwrap();
        assert!(Ping::default().reaches(producer.client(), 4 * TIMEOUT));
        kafka.broker_round_trip_time(1, 10 * TIMEOUT).unwrap();
        assert!(probe_connection(producer.client(), 1));
        assert!(!probe_connection(producer.client(), 2));
    }
}
