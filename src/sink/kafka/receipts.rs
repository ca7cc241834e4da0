//! The receipts' topic before a stream begins: creating it, reading it, and checking the newest
//! receipt's commit. All calls block.

use std::{
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use rdkafka::producer::Producer as _;
use tracing::warn;

use super::{
    commit::SLOW_AFTER,
    create_topics::{self, Mode},
    inquiry::Answer,
    markers,
    producer::Producer,
    transactions::Setup,
};
use crate::{
    config::kafka::CreateTopics,
    core::{
        receipt::{
            Doubt, Found, Search, Subject,
            offsets::{FirstOffset, ReceiptHeaders},
        },
        sink::kafka::{
            TopicState,
            creation::Creation,
            transaction::commit_check::{CheckResult, CommitCheck, PATIENCE_AFTER_FENCE},
        },
    },
    kafka::{Isolation, Next, Scan, end_offsets},
};

/// The time between two looks for a topic that was just created, or at a blocked one.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

pub struct StreamStart {
    /// The stream's first producer.
    pub producer: Producer,
    pub found: Found,
}

/// Fences earlier publishers, and learns what they have delivered. Any error is an outage, not a doubt.
pub fn start(setup: &Setup, subject: Subject) -> anyhow::Result<StreamStart> {
    let (recipe, topic) = (&setup.recipe, &setup.topic);
    let producer = recipe.transactional(&setup.transactional_id, None)?;
    let mut scan = setup.scan()?;
    // First, because this client can say why no broker answers.
    let cluster_id = scan.cluster_id(topic)?;
    ensure_topic(setup, &producer)?;
    // Only now can no further receipt be committed, and is each committed one visible.
    setup.fence(&producer, &mut scan)?;
    let offsets = extent(&mut scan, topic)?;
    let mut search = Search::new(subject, &cluster_id, offsets.clone());
    let blocked = blocked_at(setup, &producer, offsets.end)?;
    if blocked.is_some() {
        search.distrust(Doubt::Blocked);
    }
    read(&mut scan, topic, &mut search, offsets)?;
    if search.relies_on_newest() && !has_arrived(setup, &producer, search.newest_offsets())? {
        search.distrust(Doubt::Unmarked);
    }
    // This only finds the cause early: a compacted topic refuses the first receipt anyway.
    match scan.cleanup_policies(&[topic]) {
        Ok(policies) if policies.get(topic).is_some_and(|it| it.is_compacted) => {
            let fix = setup.tools(0).set(topic, "cleanup.policy=delete");
            bail!(
                "topic {topic} is compacted, and would refuse receipts: change that with `{fix}`"
            );
        }
        Ok(_) => {}
        Err(why) => warn!("cannot check whether topic {topic} is compacted: {why}"),
    }
    if let Some(range) = search.uncommitted_range() {
        scan.include_uncommitted();
        scan.read(topic, &[(0, range)].into(), None, |record| {
            search.on_uncommitted(ReceiptHeaders::parse(|name| record.header(name)));
            Next::Record
        })?;
    }
    let mut found = search.finish();
    found.may_be_open.extend(blocked);
    Ok(StreamStart { producer, found })
}

/// Returns where an open transaction begins that hides receipts before `end`. If it is one of ours, its marker was
/// dropped, and only our next transaction ends it. So waiting for long would be waiting for ever.
fn blocked_at(setup: &Setup, producer: &Producer, end: i64) -> anyhow::Result<Option<FirstOffset>> {
    let client = producer.client().client();
    let topic = &setup.topic;
    let began = Instant::now();
    loop {
        let stable = end_offsets(
            client,
            [(&**topic, 0)],
            Isolation::Committed,
            setup.answer_timeout(),
        )[0];
        let offset = stable
            .with_context(|| format!("topic {topic} does not answer"))?
            .offset;
        if offset >= end {
            return Ok(None);
        }
        if began.elapsed() >= PATIENCE_AFTER_FENCE {
            return Ok(Some(FirstOffset::new(topic, 0, offset)));
        }
        thread::sleep(LOOK_INTERVAL);
    }
}

/// Checks the commit of the newest receipt.
fn has_arrived(
    setup: &Setup,
    producer: &Producer,
    offsets: &[FirstOffset],
) -> anyhow::Result<bool> {
    let mut check = CommitCheck::at_start(offsets.to_vec());
    let mut warn_at = Some(Instant::now() + SLOW_AFTER);
    let on_wait = |check: &CommitCheck| {
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            warn!("the start waits, because {}", check.explain());
        }
    };
    match markers::run(&mut check, producer.client().client(), setup, on_wait) {
        CheckResult::Arrived => Ok(true),
        CheckResult::Open => Ok(false),
        CheckResult::Unanswered => bail!("cannot check the last commit: {}", check.explain()),
    }
}

/// Creates the topic if it is missing, and fails unless the login may write and read it.
fn ensure_topic(setup: &Setup, producer: &Producer) -> anyhow::Result<()> {
    let (inquiry, topic) = (producer.inquiry(), &setup.topic);
    let is_denied = || {
        let rights = inquiry.rights(topic, setup.answer_timeout());
        let rights = rights.context("no broker answers")?;
        anyhow::Ok([rights.may_write, rights.may_read].contains(&Some(false)))
    };
    let mut created_at = None::<Instant>;
    loop {
        let Answer {
            topic: answer,
            brokers,
            ..
        } = inquiry
            .ask(topic, setup.answer_timeout())
            .context("no broker answers")?;
        match (answer.state, created_at) {
            (TopicState::Missing, None) => {
                create(setup, brokers)?;
                created_at = Some(Instant::now());
            }
            (TopicState::Missing, Some(at)) => {
                ensure!(
                    at.elapsed() < setup.answer_timeout(),
                    "topic {topic} was created, but the brokers do not have it yet"
                );
                thread::sleep(LOOK_INTERVAL);
            }
            // Without the right to read, an empty topic would serve until the next start.
            (TopicState::Open, _) if !is_denied()? => return Ok(()),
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
        let fix = setup.tools(brokers).create_with(topic, &rules);
        bail!("topic {topic}: {}; create it with `{fix}`", why.text);
    }
    Ok(())
}

fn extent(scan: &mut Scan, topic: &str) -> anyhow::Result<Range<i64>> {
    let first = scan.extents(topic)?.remove(&0);
    first.with_context(|| format!("a broker does not know topic {topic}"))
}

/// Gives the search the records that it asks for. `before`: the offsets that the topic had.
fn read(
    scan: &mut Scan,
    topic: &str,
    search: &mut Search,
    before: Range<i64>,
) -> anyhow::Result<()> {
    let mut read_from = before.end;
    while let Some(range) = search.next_range() {
        read_from = range.start;
        let read = scan.read(topic, &[(0, range)].into(), None, |record| {
            let headers = || ReceiptHeaders::parse(|name| record.header(name));
            search.on_record(record.value().unwrap_or_default(), headers);
            Next::Record
        })?;
        ensure!(
            read.is_complete,
            "waiting for an open transaction of another producer in topic {topic}"
        );
    }
    // A reader passes over deleted records without a word.
    let after = extent(scan, topic)?;
    ensure!(
        after.start <= read_from && after.end >= before.end,
        "records of topic {topic} were deleted while it was read"
    );
    Ok(())
}
