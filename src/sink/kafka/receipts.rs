//! The receipts' topic before a stream begins: creating it, and reading it. All calls block.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};

use super::{
    create_topics::{self, Mode},
    producer::Producer,
    transactions::{ANSWER_TIMEOUT, Setup},
};
use crate::{
    config::kafka::CreateTopics,
    core::{
        receipt::{Found, Search, Subject},
        sink::kafka::{TopicState, creation::Creation},
    },
    kafka::{Next, Scan},
};

/// The time between two looks for a topic that was just created.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the stream's first producer, and what the receipts say. Any error is an outage, not a doubt.
pub fn start(setup: &Setup, subject: Subject) -> anyhow::Result<(Producer, Found)> {
    let (recipe, topic) = (&setup.recipe, &setup.topic);
    let producer = recipe.transactional(&setup.transactional_id, None)?;
    let mut scan = Scan::open(
        recipe.config(),
        &recipe.client_id(),
        ANSWER_TIMEOUT,
        setup.ended.clone(),
    )?;
    // First, because this client can say why no broker answers.
    let cluster_id = scan.cluster_id(topic)?;
    ensure_topic(setup, &producer)?;
    // Only now can no further receipt be committed, and is each committed one visible.
    setup.fence(&producer)?;
    let found = read(&mut scan, topic, subject, &cluster_id)?;
    if scan.is_compacted(topic) == Some(true) {
        let fix = setup.tools(0).set(topic, "cleanup.policy=delete");
        bail!("topic {topic} is compacted, and would refuse receipts: change that with `{fix}`");
    }
    Ok((producer, found))
}

/// Creates the topic if it is missing, and fails unless the login may write and read it.
fn ensure_topic(setup: &Setup, producer: &Producer) -> anyhow::Result<()> {
    let (inquiry, topic) = (producer.inquiry(), &setup.topic);
    let mut created_at = None::<Instant>;
    loop {
        let (answer, brokers) = inquiry
            .ask(topic, ANSWER_TIMEOUT)
            .context("no broker answers")?;
        match (answer.state, created_at) {
            (TopicState::Missing, None) => {
                create(setup, brokers)?;
                created_at = Some(Instant::now());
            }
            (TopicState::Missing, Some(at)) => {
                ensure!(
                    at.elapsed() < ANSWER_TIMEOUT,
                    "topic {topic} was created, but the brokers do not have it yet"
                );
                thread::sleep(LOOK_INTERVAL);
            }
            // Without the right to read, an empty topic would serve until the next start.
            (TopicState::Open, _)
                if inquiry.may_write(topic, ANSWER_TIMEOUT) != Ok(Some(false))
                    && inquiry.may_read(topic, ANSWER_TIMEOUT) != Ok(Some(false)) =>
            {
                return Ok(());
            }
            _ => bail!(
                "this login may not write and read topic {topic}: allow it with `{}`",
                setup.tools(brokers).allow_receipts(topic)
            ),
        }
    }
}

fn create(setup: &Setup, brokers: usize) -> anyhow::Result<()> {
    let (recipe, topic) = (&setup.recipe, &setup.topic);
    let rules = CreateTopics::for_receipts(&recipe.config().kafka, brokers);
    let mut results =
        create_topics::request(recipe.admin(), &rules, vec![topic.clone()], Mode::Create);
    if let Some((_, Creation::Refused(why) | Creation::Unanswered(why))) = results.pop() {
        let fix = setup.tools(brokers).create_with(topic, &rules.as_flags());
        bail!("topic {topic}: {}; create it with `{fix}`", why.text);
    }
    Ok(())
}

fn read(scan: &mut Scan, topic: &str, subject: Subject, cluster_id: &str) -> anyhow::Result<Found> {
    let offsets = |scan: &mut Scan| {
        let first = scan.extents(topic)?.remove(&0);
        first.with_context(|| format!("a broker does not know topic {topic}"))
    };
    let before = offsets(scan)?;
    let mut search = Search::new(subject, cluster_id, before.clone());
    let mut read_from = before.end;
    while let Some(range) = search.next_range() {
        read_from = range.start;
        let read = scan.read(topic, &[(0, range)].into(), None, |record| {
            search.on_record(record.value().unwrap_or_default());
            Next::Record
        })?;
        ensure!(
            read.is_complete,
            "waiting for an open transaction of another producer in topic {topic}"
        );
    }
    // A reader passes over deleted records without a word.
    let after = offsets(scan)?;
    ensure!(
        after.start <= read_from && after.end >= before.end,
        "records of topic {topic} were deleted while it was read"
    );
    Ok(search.finish())
}
