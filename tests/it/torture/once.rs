//! The verdict of exactly-once delivery: between any two records of an event, a publisher has announced a doubt that covers it.

use std::{collections::HashMap, fs};

use walpost::core::wal::position::Lsn;

use super::{
    evidence::Evidence,
    history::{History, Moment},
    report,
};
use crate::harness::Walpost;

struct Doubt {
    at: Moment,
    since: Lsn,
}

impl Doubt {
    fn parse(line: &str) -> Option<Doubt> {
        let (before, _) = line.split_once("may arrive twice")?;
        let (_, since) = before.split_once("events since ")?;
        let at: jiff::Timestamp = line.split(' ').next()?.parse().ok()?;
        Some(Doubt {
            at: at.as_millisecond(),
            since: since.split([' ', ',']).next()?.parse().ok()?,
        })
    }

    /// `commit`: where the stream has the event; `None` if the repeat came from the table or from a dead letter.
    fn covers(&self, sent: Moment, repeated: Moment, commit: Option<Lsn>) -> bool {
        (sent..=repeated).contains(&self.at) && commit.is_none_or(|commit| commit >= self.since)
    }
}

/// `walposts`: the publishers of the slot that has these records.
pub fn judge(evidence: &Evidence, walposts: &[&Walpost], history: &History) {
    let mut doubts = Vec::new();
    for file in walposts.iter().copied().flat_map(report::logs) {
        let log = fs::read(file).unwrap_or_default();
        doubts.extend(
            String::from_utf8_lossy(&log)
                .lines()
                .filter_map(Doubt::parse),
        );
    }
    let mut records: Vec<_> = evidence.arrived.iter().collect();
    records.sort_by_key(|(_, at)| *at);
    let (mut last, mut announced, mut silent) = (HashMap::new(), 0, Vec::new());
    for (record, at) in records {
        let Some(sent) = last.insert(&record.id, *at) else {
            continue;
        };
        let place = (record.topic.clone(), record.partition, record.offset);
        let commit = record.position.map(|position| position.commit);
        let commit = commit.filter(|_| !evidence.released.contains(&place));
        if doubts.iter().any(|doubt| doubt.covers(sent, *at, commit)) {
            announced += 1;
        } else {
            silent.push((record, sent, *at));
        }
    }
    let (doubts, count) = (doubts.len(), silent.len());
    println!("  exactly once: {doubts} doubts cover {announced} repeats; {count} are not covered");
    if let Some((record, sent, at)) = silent.first() {
        let around = evidence.around(record.id.as_deref(), history);
        let sent = history.second(*sent);
        let text = format!("{count} times; {record} had arrived at {sent}{around}");
        history.found("repeated without a doubt", Some(*at), text);
    }
}

#[test]
fn a_doubt_covers_only_what_was_sent_before_it_and_since_its_position() {
    let line = "1970-01-01T00:00:01.000Z  WARN events since 0/20 may arrive twice, because";
    let doubt = Doubt::parse(line).expect("a doubt");
    let [before, since] = [0x1F, 0x20].map(|bytes| Some(Lsn::new(bytes)));
    assert!(doubt.covers(999, 1_001, since));
    assert!(!doubt.covers(999, 1_001, before));
    assert!(!doubt.covers(1_001, 1_002, since));
    assert!(!doubt.covers(998, 999, None));
}
