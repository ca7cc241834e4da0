//! Puts undone events into words, and collects their keys for the repair.

use std::collections::BTreeMap;

use serde::Serialize;

use super::examples::{Example, name_in_json};
use crate::tools::audit::{
    gather::undone::{AffectedRecord, Harm, Unsearched},
    judge::{
        fault::Fault,
        undone::{Loss, Unjudged},
    },
};

/// The report of one table lists this many keys. `--out` has all records.
const MOST_KEYS: usize = 100_000;

pub const MAY_BE_DROPPED: &str = "so a consumer may have dropped it as a duplicate";

/// A key of which the topic has events that the database lacks, or events that have the ids of such ones.
#[derive(Debug, Serialize)]
pub struct UndoneKey {
    pub topic: String,
    /// `None` stands for all records without a key.
    pub key: Option<String>,
    /// The undone records.
    pub records: u64,
    /// The later records that have the id of an undone one, of any key.
    pub reused_ids: u64,
    /// The highest `aggregate_version` of both kinds.
    pub version: Option<i64>,
}

/// The result of one table's search for undone events.
#[derive(Default)]
pub struct UndoneTotals {
    /// By topic and key.
    keys: BTreeMap<(String, Option<String>), UndoneKey>,
    lacks_keys: bool,
    unsearched: Unsearched,
    /// Why no record of this table can be judged.
    obstacle: Option<String>,
    /// Why the search has failed.
    failure: Option<String>,
}

impl UndoneTotals {
    /// Counts a record for its key, and puts it into words.
    pub fn add(&mut self, record: AffectedRecord) -> Example {
        let name = (record.topic.clone(), record.key.clone());
        if self.keys.len() < MOST_KEYS || self.keys.contains_key(&name) {
            let key = self.keys.entry(name).or_insert_with(|| UndoneKey {
                topic: record.topic.clone(),
                key: record.key.clone(),
                records: 0,
                reused_ids: 0,
                version: None,
            });
            match record.harm {
                Harm::Undone(_) => key.records += 1,
                Harm::ReusedId => key.reused_ids += 1,
            }
            key.version = key.version.max(record.version);
        } else {
            self.lacks_keys = true;
        }
        let (fault, text) = match record.harm {
            Harm::Undone(loss) => (name_in_json(Fault::Undone), describe_undone(loss)),
            Harm::ReusedId => (
                "reused_id",
                format!("an undone event had its id, {MAY_BE_DROPPED}"),
            ),
        };
        Example {
            fault,
            event_id: record.event_id,
            key: record.key,
            topic: record.topic,
            partition: Some(record.partition),
            offset: Some(record.offset),
            position: record.position,
            text,
        }
    }

    pub fn set_obstacle(&mut self, why: String) {
        self.obstacle = Some(why);
    }

    pub fn end_search(&mut self, result: anyhow::Result<Unsearched>) {
        match result {
            Ok(unsearched) => self.unsearched = unsearched,
            Err(error) => self.failure = Some(format!("{error:#}")),
        }
    }

    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns whether some records without a row could not be judged, or none at all.
    pub fn has_doubt(&self) -> bool {
        self.obstacle.is_some() || !self.unsearched.records.is_empty()
    }

    pub fn notes(&self) -> Vec<String> {
        let unknown = "a failover may have undone";
        let mut notes = Vec::new();
        for why in self.obstacle.iter().chain(&self.failure) {
            notes.push(format!(
                "{unknown} events of this period, which cannot be named: {why}"
            ));
        }
        if let Some(why) = &self.unsearched.topic_failure {
            notes.push(format!(
                "not all topics were searched for undone events: {why}"
            ));
        }
        for (why, count) in &self.unsearched.records {
            let why = describe_unjudged(*why);
            notes.push(format!(
                    "for {count} records it is unknown whether a failover or a restore has undone them: each {why}"
                ));
        }
        if self.unsearched.lacks_ids {
            let note = "not all ids of undone events fit into --memory, so later events that reuse them may not be listed: raise it";
            notes.push(note.to_owned());
        }
        if self.lacks_keys {
            notes.push(format!(
                "only {MOST_KEYS} keys with undone events are listed: --out FILE has all records with their keys"
            ));
        }
        notes
    }

    pub fn into_keys(self) -> Vec<UndoneKey> {
        self.keys.into_values().collect()
    }
}

pub fn describe_undone(loss: Loss) -> String {
    match loss {
        Loss::TimelineEnd { timeline, lsn } => format!(
            "a failover has lost its transaction, which committed after timeline {timeline} ended at {lsn}"
        ),
        Loss::Restore { lsn, .. } => format!(
            "a restore has lost its transaction, which committed beyond {lsn}, and the backup ends no later"
        ),
    }
}

/// Returns a predicate whose subject is the record.
pub fn describe_unjudged(why: Unjudged) -> &'static str {
    match why {
        Unjudged::NoPosition => "has no `wal_position`",
        Unjudged::NoHistory => "is of a former timeline, and the server's history cannot be read",
        Unjudged::OtherTimeline => "is of a timeline that the server's history lacks",
        Unjudged::NoTimeline => {
            "lacks `wal_timeline` after a promotion, so it came from an earlier release, a former primary or another database"
        }
        Unjudged::TooOld => "is from before walpost recorded timelines on this cluster",
        Unjudged::NearRestore => "committed about where the WAL of a restored backup ended",
        Unjudged::BeyondReplay => {
            "is dated before the server's start and committed after it, so it is backdated or the server was started from a snapshot"
        }
        Unjudged::RepeatableId => {
            "is dated before a restore and committed after it, and a sequence may have given its id to a new row"
        }
    }
}
