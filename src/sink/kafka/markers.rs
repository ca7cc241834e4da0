//! Asks the brokers the questions of a [`CommitCheck`]. All calls block.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use rdkafka::{ClientContext, client::Client};
use tracing::warn;

use super::transactions::Setup;
use crate::{
    core::{
        receipt::offsets::FirstOffset,
        sink::kafka::{
            TopicMetadata, TopicState,
            transaction::commit_check::{CheckResult, CommitCheck, StableOffset},
        },
    },
    kafka::{Isolation, answer, end_offsets},
};

/// How long one question waits. It is short, so that metadata is fetched while a restarting broker leads nothing.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks until the check has a result, or the stream has ended. Calls `on_wait` after each answer that brings none.
pub fn run(
    check: &mut CommitCheck,
    client: &Client<impl ClientContext>,
    setup: &Setup,
    on_wait: impl Fn(&CommitCheck),
) -> CheckResult {
    loop {
        // Also before the first question, which would otherwise overtake the markers.
        thread::sleep(check.pause(Instant::now()));
        let asked_at = Instant::now();
        let answers = stable_offsets(client, check.pending());
        let pending = check.pending().iter().zip(&answers);
        let mut gone = pending.filter(|(_, answer)| **answer == StableOffset::Gone);
        if let Some((first, _)) = gone.next() {
            warn!(
                others = gone.count(),
                "cannot check the last commit in {first}, which is deleted or denied; going on"
            );
        }
        if let Some(result) = check.on_answers(asked_at, &answers, &mut setup.leaderless()) {
            return result;
        }
        if setup.ended.is_cancelled() {
            return CheckResult::Unanswered;
        }
        on_wait(check);
    }
}

/// Returns an answer for each partition.
pub fn stable_offsets(
    client: &Client<impl ClientContext>,
    partitions: &[FirstOffset],
) -> Vec<StableOffset> {
    let names = partitions.iter().map(|one| (&*one.topic, one.partition));
    let offsets = end_offsets(client, names, Isolation::Committed, TIMEOUT);
    // A missing leader and a deleted topic fail alike. Metadata tells them apart, and also gives the client the new
    // leaders. After one request without an answer, the other topics do not wait for theirs.
    let mut topics = BTreeMap::new();
    let mut is_reachable = true;
    let mut explain = |first: &FirstOffset| {
        let metadata = topics.entry(first.topic.clone()).or_insert_with(|| {
            let metadata = is_reachable.then(|| describe(client, &first.topic))?;
            is_reachable = metadata.is_some();
            metadata
        });
        let Some(metadata) = metadata else {
            return StableOffset::Unknown;
        };
        match metadata.health.get(first.partition as usize) {
            Some(health) if health.leader.is_none() => StableOffset::NoLeader,
            Some(_) if metadata.state == TopicState::Open => StableOffset::Unknown,
            _ => StableOffset::Gone,
        }
    };
    let answers = partitions.iter().zip(offsets);
    answers
        .map(|(first, offset)| offset.map_or_else(|| explain(first), StableOffset::At))
        .collect()
}

fn describe(client: &Client<impl ClientContext>, topic: &str) -> Option<TopicMetadata> {
    let metadata = client.fetch_metadata(Some(topic), TIMEOUT).ok()?;
    answer(&metadata, topic, |_| None).ok()
}
