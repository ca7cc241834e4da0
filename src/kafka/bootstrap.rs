//! Gives a client its first addresses back when it knows no broker.
//!
//! While a cluster restarts, a broker may answer with an empty list of brokers. librdkafka then drops all addresses, also the
//! configured ones, and never connects again: <https://github.com/confluentinc/librdkafka/issues/5301>.

use std::{
    ffi::CString,
    time::{Duration, Instant},
};

use rdkafka::{ClientConfig, ClientContext, bindings::rd_kafka_brokers_add, client::Client};

use super::metadata::known_brokers;
use crate::base::backoff::Backoff;

/// Between two looks. It grows during an outage, because the client keeps a copy of each list that it is given.
const PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));

pub struct Bootstrap {
    brokers: CString,
    pauses: Backoff,
    next_at: Instant,
}

impl Bootstrap {
    pub fn new(settings: &ClientConfig) -> Self {
        let brokers = settings.get("bootstrap.servers").unwrap_or_default();
        Bootstrap {
            // No client is created with a zero byte in its settings.
            brokers: CString::new(brokers).unwrap_or_default(),
            pauses: Backoff::new(PAUSE.0, PAUSE.1),
            next_at: Instant::now() + PAUSE.0,
        }
    }

    /// To be called regularly. Waits for no broker.
    pub fn tend(&mut self, client: &Client<impl ClientContext>, now: Instant) {
        if now < self.next_at {
            return;
        }
        if known_brokers(client).is_empty() {
            // SAFETY: the client is alive, and copies the text.
            unsafe { rd_kafka_brokers_add(client.native_ptr(), self.brokers.as_ptr()) };
        } else {
            self.pauses.reset();
        }
        self.next_at = now + self.pauses.longest();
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

    use super::*;
    use crate::{
        core::sink::kafka::ProducerRole, kafka::factory::Factory, sink::kafka::producer::Producer,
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
        let producer = Producer::new(
            &Factory::without_token(settings),
            ProducerRole::Main,
            &Arc::default(),
        )
        .unwrap();
        let brokers = || Some(producer.inquiry().ask("t", Duration::from_secs(1)).ok()?.1);
        // The answer without brokers may be dropped with its connection.
        for (is_listed, count) in [(true, 1), (false, 0), (true, 1)] {
            IS_LISTED.store(is_listed, Relaxed);
            let began = Instant::now();
            while brokers().unwrap_or(0) != count {
                assert!(
                    began.elapsed().as_secs() < 30,
                    "no answer with {count} brokers"
                );
            }
        }
        // This cluster has no id.
        assert!(producer.inquiry().reaches(Duration::from_secs(30)));
    }
}
