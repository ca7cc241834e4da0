//! A Kafka topic as a consumer's source. The consumer group only distributes the partitions; the
//! positions come from the database.
//!
//! A Kafka client reads its credential files once. So when they change, the consumer leaves the group,
//! and joins it again with a new client.

mod commits;
mod driver;
mod errors;
pub mod group_offsets;
pub mod history;
mod member;
mod monitor;
mod reader;
pub mod startup;
pub mod topic_round;
pub mod topics;

use std::{sync::Arc, time::Duration};

use rdkafka::consumer::{BaseConsumer, DefaultConsumerContext};
use tokio::{
    sync::mpsc::{Sender, channel},
    task::{JoinSet, block_in_place},
    time::sleep,
};

use self::driver::KafkaDriver;
pub use self::reader::parse_record;
use crate::{
    config::Config,
    consume::{consumer::Consumer, core::ConsumerRecord, worker::runtime::ConsumerRuntime},
    kafka::{
        Factory, Files,
        reader::{Record, configure_member},
    },
    os::shutdown::Shutdown,
};

/// How long Kafka may take to answer a request.
pub const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);

const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns a factory with the settings of the consumer's Kafka clients. Each call reads the credential files again.
pub fn client_settings(config: &Config, consumer: &Consumer) -> anyhow::Result<Factory> {
    configure_member(&config.kafka, &consumer.name)
}

/// Copies a record that a command has read. Its event's attributes are not parsed yet.
pub fn copy_record(record: &Record<'_>) -> ConsumerRecord {
    copy_record_over(record, ConsumerRecord::default())
}

/// Like [`copy_record`], into the buffers of a record that is no longer needed.
pub fn copy_record_over(record: &Record<'_>, old: ConsumerRecord) -> ConsumerRecord {
    let refill = |buffer: Option<Vec<u8>>, bytes: Option<&[u8]>| {
        let mut buffer = buffer.unwrap_or_default();
        bytes?.clone_into(&mut buffer);
        Some(buffer)
    };
    let mut headers = old.headers;
    let mut count = 0;
    for (name, value) in record.headers() {
        if count == headers.len() {
            headers.push(Default::default());
        }
        let (own_name, own_value) = &mut headers[count];
        if own_name.as_bytes() != name {
            *own_name = String::from_utf8_lossy(name).into();
        }
        *own_value = refill(own_value.take(), value);
        count += 1;
    }
    headers.truncate(count);
    ConsumerRecord {
        partition: record.partition(),
        offset: record.offset(),
        key: refill(old.key, record.key()),
        at: record.timestamp(),
        headers,
        value: refill(old.value, record.value()),
        ..ConsumerRecord::default()
    }
}

/// Applies events until a signal or a fatal error.
pub async fn run(runtime: &Arc<ConsumerRuntime>, shutdown: &Shutdown) -> anyhow::Result<()> {
    let files = Files::of(&runtime.config().kafka);
    let mut next = Some(client_settings(runtime.config(), &runtime.consumer)?);
    let (renew, mut renewed) = channel(1);
    // Dropping the set aborts its task.
    let mut watcher = JoinSet::new();
    watcher.spawn(watch_files(runtime.clone(), files, renew));
    while let Some(mut settings) = next {
        settings.last_addresses = runtime.process.topic_client.last_addresses();
        // The driver returns the settings from `renewed`, or `None` after a signal.
        next = KafkaDriver::run(runtime, settings, shutdown, &mut renewed).await?;
    }
    Ok(())
}

/// Sends the settings for a new Kafka client after the credential files have changed. The files
/// change one at a time, so the working client is replaced only once a new one can be created.
async fn watch_files(runtime: Arc<ConsumerRuntime>, mut files: Files, renew: Sender<Factory>) {
    let mut has_changed = false;
    loop {
        sleep(FILE_POLL_INTERVAL).await;
        // `None`: no file has changed, or the files do not make a valid client yet.
        let usable = block_in_place(|| {
            // `changed` reports each change only once, so the flag keeps it until the files are usable.
            has_changed |= files.changed();
            let settings = has_changed
                .then(|| client_settings(runtime.config(), &runtime.consumer))?
                .ok()?;
            let client = settings.create::<BaseConsumer, _>(DefaultConsumerContext);
            client.ok().map(|_| settings)
        });
        if let Some(settings) = usable {
            has_changed = false;
            if renew.send(settings).await.is_err() {
                return;
            }
        }
    }
}
