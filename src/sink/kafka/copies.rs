//! Copies of dead letters, to a topic of their own: best effort, beside everything else. A copy that
//! is not delivered is counted and stops nothing; the letter itself is in the database.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::anyhow;
use rdkafka::{
    ClientContext,
    config::RDKafkaLogLevel,
    error::KafkaError,
    message::{DeliveryResult, Header, OwnedHeaders},
    producer::{BaseRecord, NoCustomPartitioner, Producer as _, ProducerContext, ThreadedProducer},
    types::RDKafkaErrorCode as Code,
};
use tokio::sync::{
    OwnedSemaphorePermit, Semaphore,
    mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
};
use tracing::{debug, info, warn};

use crate::{
    core::dead_letter::copy::DeadLetterCopy,
    kafka::{Bootstrap, Client, Factory, code_name, from_advertised, topic_id},
};

/// Copies that may be on their way.
pub const ROOM_KIBIBYTES: u32 = 16 << 10;

/// The topic's id is fetched before a copy, unless the last question has ended within this time.
const ID_MAX_AGE: Duration = Duration::from_secs(1);

/// Without an answer within this time, copies go on through the present producer.
const ID_TIMEOUT: Duration = Duration::from_secs(5);

/// Its part of the room, in KiB; given back when the copy's fate is known.
type Permit = Box<OwnedSemaphorePermit>;

/// Settings of the producer, made again for each: files may hold other credentials by then.
pub type Settings = Box<dyn Fn() -> anyhow::Result<Factory> + Send + Sync>;

/// Counts a copy that failed, by its reason.
pub type Failed = Box<dyn Fn(&str) + Send + Sync>;

/// Takes copies as long as there is room for them.
pub struct Copies {
    /// In KiB; a copy takes at least one. What bounds the channel, too.
    room: Arc<Semaphore>,
    requests: UnboundedSender<(DeadLetterCopy, Permit)>,
    fate: Arc<Fate>,
}

impl Copies {
    pub fn to(topic: &str, settings: Settings, failed: Failed) -> Copies {
        let (requests, requested) = unbounded_channel();
        let fate = Arc::new(Fate {
            topic: topic.to_owned(),
            failed,
            fails: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
        });
        tokio::spawn(publish(requested, settings, fate.clone()));
        Copies {
            room: Arc::new(Semaphore::new(ROOM_KIBIBYTES as usize)),
            requests,
            fate,
        }
    }

    /// Never waits.
    pub fn publish(&self, copy: DeadLetterCopy) {
        let kibibytes = (copy.weight() >> 10) as u32 + 1;
        match self
            .room
            .clone()
            .try_acquire_many_owned(kibibytes.min(ROOM_KIBIBYTES))
        {
            Ok(permit) => {
                if self.requests.send((copy, Box::new(permit))).is_err() {
                    (self.fate.failed)("no_producer");
                    self.fate
                        .log("internal error: the task that publishes copies ended");
                }
            }
            Err(_) => self.fate.failed(Code::QueueFull),
        }
    }

    /// Waits until no copy is on its way, or for at most `limit`.
    pub async fn finish(&self, limit: Duration) {
        let all = tokio::time::timeout(limit, self.room.acquire_many(ROOM_KIBIBYTES)).await;
        if all.is_err() {
            warn!(
                "stopping without waiting for copies of dead letters that Kafka has not acknowledged"
            );
        }
    }
}

/// What became of copies, for the log and for who counts.
struct Fate {
    topic: String,
    failed: Failed,
    /// Each change is said once.
    fails: AtomicBool,
    /// The producer can't go on, or could not deliver for a long time.
    is_over: AtomicBool,
}

impl Fate {
    fn failed(&self, code: Code) {
        let code = code_name(code);
        (self.failed)(&code);
        self.log(&code);
    }

    fn log(&self, reason: &str) {
        if !self.fails.swap(true, Ordering::Relaxed) {
            warn!(
                topic = self.topic,
                reason, "a copy of a dead letter was not published"
            );
        }
    }

    fn delivered(&self) {
        if self.fails.swap(false, Ordering::Relaxed) {
            info!(
                topic = self.topic,
                "copies of dead letters are published again"
            );
        }
    }
}

type Producer = Client<ThreadedProducer<Context>>;

/// A producer, and what it knows of the topic.
struct Sender {
    producer: Producer,
    bootstrap: Bootstrap,
    topic_id: Option<String>,
    asked_at: Instant,
}

impl Sender {
    /// Returns the old sender if it can go on, and otherwise a new one. Blocks.
    fn renew(old: Option<Sender>, settings: &Settings, fate: &Arc<Fate>) -> anyhow::Result<Sender> {
        let is_over = fate.is_over.swap(false, Ordering::Relaxed);
        if let Some(mut old) = old {
            if !is_over && !old.finds_new_topic(&fate.topic) {
                return Ok(old);
            }
            // Ending a client waits for its threads.
            tokio::task::spawn_blocking(move || drop(old));
        }
        let factory = settings()?;
        let mut new = Sender {
            producer: factory.create(Context(fate.clone()))?,
            bootstrap: Bootstrap::new(&factory),
            topic_id: None,
            asked_at: Instant::now(),
        };
        new.finds_new_topic(&fate.topic);
        Ok(new)
    }

    /// Fetches the topic's id, and returns whether it has changed. The producer may then send to the old leaders for ever.
    fn finds_new_topic(&mut self, topic: &str) -> bool {
        let client = self.producer.client();
        let id = from_advertised(client, Some(topic), ID_TIMEOUT)
            .and_then(|it| topic_id(client, it.orig_broker_id(), topic, ID_TIMEOUT));
        self.asked_at = Instant::now();
        self.bootstrap.tend(client, self.asked_at);
        let Ok(Some(id)) = id else {
            return false;
        };
        let is_new = self.topic_id.as_ref().is_some_and(|old| *old != id);
        if is_new {
            warn!(
                topic,
                "the topic for copies of dead letters was deleted and created again; creating a new producer"
            );
        }
        self.topic_id = Some(id);
        is_new
    }
}

async fn publish(
    mut requests: UnboundedReceiver<(DeadLetterCopy, Permit)>,
    settings: Settings,
    fate: Arc<Fate>,
) {
    let settings = Arc::new(settings);
    let mut sender: Option<Sender> = None;
    while let Some((copy, permit)) = requests.recv().await {
        let is_fresh = sender
            .as_ref()
            .is_some_and(|it| it.asked_at.elapsed() < ID_MAX_AGE);
        if !is_fresh || fate.is_over.load(Ordering::Relaxed) {
            let (old, settings, shared) = (sender.take(), settings.clone(), fate.clone());
            let renewed =
                tokio::task::spawn_blocking(move || Sender::renew(old, &settings, &shared));
            match renewed
                .await
                .unwrap_or_else(|error| Err(anyhow!("internal error: {error}")))
            {
                Ok(renewed) => sender = Some(renewed),
                Err(error) => {
                    (fate.failed)("no_producer");
                    fate.log(&format!("{error:#}"));
                }
            }
        }
        if let Some(sender) = &sender {
            send(&sender.producer, copy, permit, &fate);
        }
    }
}

fn send(producer: &Producer, copy: DeadLetterCopy, permit: Permit, fate: &Fate) {
    let mut headers = OwnedHeaders::new_with_capacity(copy.headers.len());
    for (key, value) in &copy.headers {
        let value = value.as_ref();
        headers = headers.insert(Header { key, value });
    }
    let mut record = BaseRecord::<[u8], [u8], Permit>::with_opaque_to(&fate.topic, permit);
    record = record.headers(headers);
    if let Some(key) = &copy.key {
        record = record.key(key);
    }
    if let Some(value) = copy.value.as_deref() {
        record = record.payload(value);
    }
    if let Err((error, _)) = producer.send(record) {
        let code = error.rdkafka_error_code().unwrap_or(Code::Unknown);
        if code == Code::Fatal {
            fate.is_over.store(true, Ordering::Relaxed);
        }
        fate.failed(code);
    }
}

struct Context(Arc<Fate>);

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        debug!(facility, "copies of dead letters: {message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        debug!(%error, "copies of dead letters: {reason}");
    }
}

impl ProducerContext<NoCustomPartitioner> for Context {
    type DeliveryOpaque = Permit;

    fn delivery(&self, result: &DeliveryResult<'_>, _: Permit) {
        match result {
            Ok(_) => self.0.delivered(),
            Err((error, _)) => {
                let code = error.rdkafka_error_code().unwrap_or(Code::Unknown);
                // Perhaps it was never let in: the next one reads its credentials again.
                if code == Code::MessageTimedOut {
                    self.0.is_over.store(true, Ordering::Relaxed);
                }
                self.0.failed(code);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_counted_as_failed_if_the_task_that_publishes_has_ended() {
        let (failed, reasons) = std::sync::mpsc::channel();
        let failed: Failed = Box::new(move |reason| failed.send(reason.to_owned()).unwrap());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let settings: Settings =
            Box::new(|| Ok(Factory::without_token(rdkafka::ClientConfig::new())));
        let copies = runtime.block_on(async { Copies::to("copies", settings, failed) });
        drop(runtime);
        copies.publish(DeadLetterCopy {
            key: None,
            headers: Vec::new(),
            value: None,
        });
        assert_eq!(reasons.try_recv().unwrap(), "no_producer");
    }
}
