//! Finds each partition's first record from a time on.
//!
//! An offset that Kafka finds is right, but its answer "none" may be wrong. It searches only the first segment whose
//! highest timestamp fits, and compaction or a deletion may have removed that record. So "none" counts only if the
//! partition's newest record is older than the time. Otherwise the partition is read, from the offset of an earlier time.

use rdkafka::consumer::Consumer as _;

use super::{Next, Scan};
use crate::kafka::{
    list_offsets::newest_records,
    topics::{Ranges, TOPICS_AT_ONCE, extents_since},
};

/// A range of at most so many offsets is read without further searches.
const SHORT_RANGE: i64 = 1000;

/// The first step back in time. Each further one doubles the distance.
const FIRST_STEP_MS: i64 = 1000;

pub(super) fn since(
    scan: &mut Scan,
    topics: &[(&str, Ranges)],
    millis: i64,
) -> anyhow::Result<Vec<anyhow::Result<Ranges>>> {
    let mut all = Vec::with_capacity(topics.len());
    for some in topics.chunks(TOPICS_AT_ONCE) {
        let mut found = ask_since(scan, some, millis)?;
        let mut doubtful = without_result(some, &found);
        drop_older_partitions(scan, &mut doubtful, millis)?;
        narrow(scan, &mut doubtful, millis)?;
        let read = read_until(scan, doubtful, millis)?;
        for (found, read) in found.iter_mut().zip(read) {
            match (found, read) {
                (Ok(ranges), Ok(read)) => ranges.extend(read),
                (found @ Ok(_), Err(error)) => *found = Err(error),
                (Err(_), _) => {}
            }
        }
        all.append(&mut found);
    }
    Ok(all)
}

fn ask_since(
    scan: &mut Scan,
    topics: &[(&str, Ranges)],
    millis: i64,
) -> anyhow::Result<Vec<anyhow::Result<Ranges>>> {
    let topics = Vec::from_iter(topics.iter().map(|(topic, extents)| (*topic, extents)));
    scan.ask_about_each(&topics, |scan, some| {
        scan.ask(|client, timeout| extents_since(client, some, millis, timeout))
    })
}

/// Removes the partitions whose newest record is known to be older than `millis`.
fn drop_older_partitions(
    scan: &mut Scan,
    topics: &mut [(&str, Ranges)],
    millis: i64,
) -> anyhow::Result<()> {
    let partitions = topics
        .iter()
        .flat_map(|(topic, ranges)| ranges.keys().map(|partition| (*topic, *partition)));
    let partitions = Vec::from_iter(partitions);
    if partitions.is_empty() {
        return Ok(());
    }
    let newest =
        scan.ask(|client, timeout| Ok(newest_records(client.client(), &partitions, timeout)))?;
    let mut newest = newest.into_iter();
    for (_, ranges) in topics {
        ranges.retain(|_, range| match newest.next() {
            Some(Ok(Some(record))) => {
                // An old broker answers with the first record, whichever is the newest.
                let may_be_other = record.offset <= range.start && record.offset + 1 < range.end;
                record.timestamp >= millis || may_be_other
            }
            _ => true,
        });
    }
    Ok(())
}

/// Shortens long ranges by searches for ever earlier times. Only older records precede an offset that one finds.
fn narrow(scan: &mut Scan, topics: &mut [(&str, Ranges)], millis: i64) -> anyhow::Result<()> {
    let mut long = topics.to_vec();
    for (_, ranges) in &mut long {
        ranges.retain(|_, range| range.end - range.start > SHORT_RANGE);
    }
    let mut step = FIRST_STEP_MS;
    while step < millis && long.iter().any(|(_, ranges)| !ranges.is_empty()) {
        let found = ask_since(scan, &long, millis - step)?;
        long = without_result(&long, &found);
        for ((_, ranges), found) in topics.iter_mut().zip(found) {
            for (partition, found) in found.unwrap_or_default() {
                if let Some(range) = ranges.get_mut(&partition)
                    && !found.is_empty()
                {
                    range.start = range.start.max(found.start);
                }
            }
        }
        step = step.saturating_mul(2);
    }
    Ok(())
}

/// Cuts off the older records by reading them. What lies behind an open transaction stays in its range.
fn read_until(
    scan: &mut Scan,
    topics: Vec<(&str, Ranges)>,
    millis: i64,
) -> anyhow::Result<Vec<anyhow::Result<Ranges>>> {
    let mut unread = Vec::from_iter(topics.iter().map(|(_, ranges)| ranges.clone()));
    let mut found = vec![Ranges::new(); topics.len()];
    let reads = scan.read_all(&topics, None, |index, record| {
        let Some(range) = unread[index].get_mut(&record.partition()) else {
            return Next::OtherPartitions;
        };
        if record.timestamp() < millis {
            range.start = record.offset() + 1;
            return Next::Record;
        }
        range.start = record.offset();
        found[index].insert(record.partition(), range.clone());
        Next::OtherPartitions
    })?;
    let results = reads.into_iter().zip(found).zip(unread);
    let results =
        results.map(|((read, found), unread)| Ok(if read?.is_complete { found } else { unread }));
    Ok(results.collect())
}

/// Returns for each topic the partitions that have offsets, but in which a search has found none.
fn without_result<'a>(
    topics: &[(&'a str, Ranges)],
    found: &[anyhow::Result<Ranges>],
) -> Vec<(&'a str, Ranges)> {
    let of_topic = |((topic, extents), found): (&(&'a str, Ranges), &anyhow::Result<Ranges>)| {
        let mut extents = extents.clone();
        extents.retain(|partition, extent| {
            let is_none = found.as_ref().is_ok_and(|it| it[partition].is_empty());
            is_none && extent.start < extent.end
        });
        (*topic, extents)
    };
    topics.iter().zip(found).map(of_topic).collect()
}
