//! Keeps a key's events in order after partitions were added to a Kafka topic. A new partition gets keys
//! from those with lower numbers, which may still have earlier events of them. So its worker first waits
//! until their backlog is applied.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::{info, warn};

use super::reader::PartitionReader;
use crate::{
    base::error::Failure,
    consume::{
        consumer::Consumer,
        store::{pool::ConnectionPool, positions::PartitionOffsets},
    },
};

const POLL_EVERY: Duration = Duration::from_millis(500);

/// If the partition was added, waits until the lower ones are applied up to their current ends. Call it
/// once the partition has its first record, because producers use the old partitions until they notice it.
///
/// It gives up when the lower ones have stood still for twice `retry_limit`. One failing event cannot cause that, as
/// it becomes a dead letter after `retry_limit`.
pub async fn wait_if_added(
    partition: i32,
    reader: &impl PartitionReader,
    pool: &ConnectionPool,
    consumer: &Consumer,
) -> Result<(), Failure> {
    // The partition's row says whether it appeared after the consumer's first start.
    if !pool.borrow().await?.was_added(partition).await? {
        return Ok(());
    }
    let ends = reader.ends_of_lower().await.map_err(Failure::Transient)?;
    warn!(
        "partition {partition} was added to the topic, so keys have moved: it waits for the backlog of the older partitions, \
         but a key that has moved between two of those can be applied out of order; see `walpost docs consume-failures`"
    );
    let (mut least, mut moved_at) = (i64::MAX, Instant::now());
    loop {
        // The positions come from the database, because other processes may own the lower partitions.
        let positions = pool.borrow().await?.positions().await?;
        let left = backlog(&ends, &positions);
        if left == 0 {
            info!(partition, "the older partitions have caught up");
            return Ok(());
        }
        if left < least {
            (least, moved_at) = (left, Instant::now());
        } else if moved_at.elapsed() > 2 * consumer.settings.retry_limit {
            warn!(
                "partition {partition} goes on although {left} records of older partitions stand still: its keys can be applied out of order"
            );
            return Ok(());
        }
        sleep(POLL_EVERY).await;
    }
}

/// Returns the number of offsets between the positions and the ends. A partition without a position is at
/// 0.
fn backlog(ends: &PartitionOffsets, positions: &PartitionOffsets) -> i64 {
    let left = |(partition, end): (&i32, &i64)| end - positions.get(partition).unwrap_or(&0);
    ends.iter().map(|one| left(one).max(0)).sum()
}
