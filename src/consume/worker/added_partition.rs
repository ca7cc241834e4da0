//! The wait of a partition that was added to the topic. Its keys come from partitions with lower
//! numbers, which may still have earlier events of them.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::{info, warn};

use crate::{
    base::error::Failure,
    consume::{
        consumer::Consumer,
        source::kafka::reader::KafkaReader,
        store::{classify, client::StoreError, pool::ConnectionPool, positions::PartitionOffsets},
    },
};

const LOOK_EVERY: Duration = Duration::from_millis(500);

/// If the partition was added, waits until the lower ones are applied as far as they reach now. To
/// be called once it has its first record: producers use the old partitions until they notice it.
///
/// It gives up when those have stood still for twice `retry_limit`, longer than one event can fail.
pub async fn wait(
    partition: i32,
    records: &KafkaReader,
    pool: &ConnectionPool,
    consumer: &Consumer,
) -> Result<(), Failure> {
    let failure = |lost: StoreError| classify(lost.0);
    let was_added = pool.borrow().await?.was_added(partition).await;
    if !was_added.map_err(failure)? {
        return Ok(());
    }
    let ends = records.ends_of(0..partition).await;
    let ends = ends.map_err(Failure::Passing)?;
    warn!(
        "partition {partition} was added to the topic, so keys have moved: it waits for the backlog of the older partitions, \
         but a key that has moved between two of those can be applied out of order; see `walpost docs consume-failures`"
    );
    let (mut least, mut moved_at) = (i64::MAX, Instant::now());
    loop {
        let positions = pool.borrow().await?.positions().await;
        let left = backlog(&ends, &positions.map_err(failure)?);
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
        sleep(LOOK_EVERY).await;
    }
}

/// A partition without a position is at 0.
fn backlog(ends: &PartitionOffsets, positions: &PartitionOffsets) -> i64 {
    let left = |(partition, end): (&i32, &i64)| end - positions.get(partition).unwrap_or(&0);
    ends.iter().map(|one| left(one).max(0)).sum()
}
