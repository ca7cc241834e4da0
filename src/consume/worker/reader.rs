//! The contract between a worker and its source. Kafka implements it for one partition of a topic.
//! RabbitMQ implements it for a queue, whose messages it numbers as they arrive.

use crate::{
    base::error::Stop,
    consume::{core::ConsumerRecord, store::positions::PartitionOffsets},
};

pub enum ReadError {
    /// The source has reported the error, and recovers by itself.
    Transient,
    /// The broker no longer has the next offset, so events are missing.
    OutOfRange,
    /// The topic was created again, so the client's offsets mean other records.
    NewTopic,
    /// The next batch cannot be decoded, and reading on would skip it. The worker adds the offset to `place`.
    Unreadable { place: String, cause: String },
    /// Reading on could skip events.
    Fatal(Stop),
}

pub type ReadResult = Result<ConsumerRecord, ReadError>;

pub trait PartitionReader: Send + Sync + 'static {
    /// Whether the source needs [`PartitionReader::set_paused`] to bound its memory. A queue has `prefetch`.
    const IS_PAUSABLE: bool = false;

    /// A pause drops the records that were fetched and not returned. They are fetched again after it.
    fn set_paused(&self, _is_paused: bool) -> Result<(), Stop> {
        Ok(())
    }

    /// Waits for the next record. Offsets rise, but a record may come twice. Cancel-safe.
    fn next(&self) -> impl Future<Output = ReadResult> + Send;

    /// Returns the next record if it has arrived already.
    fn try_next(&self) -> Option<ReadResult>;

    /// Returns whether the records that were returned so far may include some of a topic that was created again.
    fn has_new_topic(&self) -> bool {
        false
    }

    /// Reports that this worker has committed the records before `position`.
    fn acknowledge(&self, position: i64);

    /// Returns an offset before which all records were returned. Only a source with offsets that have
    /// no record, such as Kafka's transaction markers, needs it.
    fn read_position(&self) -> Option<i64> {
        None
    }

    /// Returns the end offsets of the partitions with lower numbers. A partition that was added to a topic
    /// takes keys from those, so its worker waits until they are applied that far.
    fn ends_of_lower(&self) -> impl Future<Output = anyhow::Result<PartitionOffsets>> + Send {
        async { Ok(PartitionOffsets::new()) }
    }
}
