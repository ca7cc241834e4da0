//! Histories of starts: two processes run the real plan, one question at a time, while the topic is
//! filled, cut, deleted and recreated, and the database is restored. Handlers are left out.
//!
//! In the end each record of the topic was read, unless `from = "latest"` excuses it. And no process
//! reports a gap in a history that has none.

use std::collections::BTreeSet;

use walpost::consume::core::start::{
    FirstStart, MissingEvents, PartitionRange, StartAttempts, StartFacts, StartPlan, StartPoint,
    StoredPosition, StoredPositions, TopicFacts,
};

use crate::dice::Dice;

/// A fact that the plan does not get. Then histories must go wrong.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Withheld {
    TopicId,
    GroupOffsets,
    FirstAttempt,
    MissingTopic,
    StoredGap,
    EarlierPositions,
}

/// A record goes by the time at which it was appended. Its timestamp may be earlier.
#[derive(Clone, Copy)]
struct Appended {
    at: i64,
    timestamp: i64,
}

#[derive(Clone, Default)]
struct Partition {
    beginning: usize,
    records: Vec<Appended>,
}

#[derive(Clone, Default)]
struct Database {
    positions: StoredPositions,
    first_start: Option<FirstStart>,
    read: BTreeSet<i64>,
}

/// What a process has found out so far.
#[derive(Default)]
enum Stage {
    #[default]
    New,
    Noted,
    HasPositions(StoredPositions),
    HasTopic(StartFacts),
    Planned(StartPlan, TopicFacts),
    Reading,
}

struct Process {
    attempts: StartAttempts,
    accepts_gap: bool,
    stage: Stage,
}

#[derive(Default)]
struct Servers {
    withheld: Option<Withheld>,
    is_latest: bool,
    now: i64,
    topic_id: u32,
    /// Empty while the topic does not exist.
    partitions: Vec<Partition>,
    has_group_offsets: bool,
    database: Database,
    backup: Database,
    /// Later records must be read. `None`: the first start is still to come.
    owed_since: Option<i64>,
    may_have_gap: bool,
}

impl Servers {
    fn gives(&self, fact: Withheld) -> bool {
        self.withheld != Some(fact)
    }

    fn start(&self, accepts_gap: bool) -> Process {
        let attempts = StartAttempts {
            since: self.now,
            has_failed: false,
        };
        Process {
            attempts,
            accepts_gap,
            stage: Stage::New,
        }
    }

    fn note(&mut self, attempts: StartAttempts) -> Option<StartPoint> {
        if !self.is_latest {
            return Some(StartPoint::First);
        }
        if !self.database.positions.is_empty() {
            return None;
        }
        self.owed_since.get_or_insert(self.now);
        if !self.gives(Withheld::FirstAttempt) {
            self.database.first_start = None;
        }
        let new = FirstStart {
            started_at: attempts.since,
            was_topic_missing: false,
        };
        Some(
            self.database
                .first_start
                .get_or_insert(new)
                .beginning(attempts),
        )
    }

    fn ask_kafka(&self, before: StoredPositions) -> StartFacts {
        let ends = (0..)
            .zip(&self.partitions)
            .map(|(partition, it)| PartitionRange {
                partition,
                beginning: it.beginning as i64,
                end: it.records.len() as i64,
            });
        let id = self
            .gives(Withheld::TopicId)
            .then(|| self.topic_id.to_string());
        let asks_group = self.is_latest && before.is_empty() && self.gives(Withheld::GroupOffsets);
        StartFacts {
            topic: TopicFacts {
                id,
                partitions: ends.collect(),
            },
            has_group_offsets: asks_group && self.has_group_offsets,
            after: before.clone(),
            before,
        }
    }

    /// Takes one step of `startup::prepare_positions`, or reads one record of each partition.
    fn step(&mut self, process: &mut Process) -> Result<(), String> {
        process.stage = match std::mem::take(&mut process.stage) {
            Stage::New => {
                self.note(process.attempts);
                Stage::Noted
            }
            Stage::Noted => Stage::HasPositions(self.database.positions.clone()),
            Stage::HasPositions(_) if self.partitions.is_empty() => {
                let is_given = self.gives(Withheld::MissingTopic);
                if let Some(first) = &mut self.database.first_start {
                    first.was_topic_missing = is_given;
                }
                process.attempts.has_failed = true;
                Stage::New
            }
            Stage::HasPositions(before) => Stage::HasTopic(self.ask_kafka(before)),
            Stage::HasTopic(mut facts) => {
                facts.after = self.database.positions.clone();
                if !self.gives(Withheld::EarlierPositions) {
                    facts.before = facts.after.clone();
                }
                Stage::Planned(
                    facts.plan(self.note(process.attempts), process.accepts_gap),
                    facts.topic,
                )
            }
            Stage::Planned(plan, topic) => {
                if self.apply(plan, &topic)? {
                    Stage::Reading
                } else {
                    *process = self.start(false);
                    Stage::New
                }
            }
            Stage::Reading => {
                self.read();
                Stage::Reading
            }
        };
        Ok(())
    }

    /// Returns whether the process goes on to read.
    fn apply(&mut self, plan: StartPlan, topic: &TopicFacts) -> Result<bool, String> {
        match plan {
            StartPlan::Stop(_) | StartPlan::Accept(..) if !self.may_have_gap => {
                return Err("a false gap".into());
            }
            StartPlan::Resume => {}
            StartPlan::AskAgain => return Ok(false),
            StartPlan::Begin(beginning) => self.begin(beginning, topic),
            StartPlan::Stop(missing) => {
                self.store(&missing);
                return Ok(false);
            }
            StartPlan::Accept(missing, beginning) => {
                if let Some(beginning) = beginning {
                    self.owed_since = Some(self.now);
                    self.begin(beginning, topic);
                }
                for gap in missing.gaps {
                    if let Some(row) = self.database.positions.get_mut(&gap.partition)
                        && (row.position == gap.position || row.has_gap || row.topic_id != topic.id)
                    {
                        (row.position, row.topic_id, row.has_gap) =
                            (gap.beginning, topic.id.clone(), false);
                        row.gaps_accepted += 1;
                    }
                }
            }
        }
        Ok(true)
    }

    fn begin(&mut self, beginning: StartPoint, topic: &TopicFacts) {
        self.database.first_start = None;
        if !self.database.positions.is_empty() {
            return;
        }
        for ends in &topic.partitions {
            let position = match beginning {
                StartPoint::First => ends.beginning,
                StartPoint::End => ends.end,
                StartPoint::Since(time) => {
                    let partition = self.partitions.get(ends.partition as usize);
                    let found = partition
                        .and_then(|it| it.records.iter().position(|it| it.timestamp >= time));
                    found.map_or(ends.end, |offset| ends.end.min(offset as i64))
                }
            };
            let row = StoredPosition {
                position,
                topic_id: topic.id.clone(),
                ..StoredPosition::default()
            };
            self.database.positions.insert(ends.partition, row);
        }
    }

    fn store(&mut self, missing: &MissingEvents) {
        let is_given = self.gives(Withheld::StoredGap);
        for gap in &missing.gaps {
            if let Some(row) = self.database.positions.get_mut(&gap.partition) {
                row.has_gap |= is_given && gap.truncated_after == Some(row.gaps_accepted);
            }
        }
    }

    /// Reads by offset alone, as a running process does until its next comparison.
    fn read(&mut self) {
        if self.database.positions.is_empty() {
            return;
        }
        for (number, partition) in (0..).zip(&self.partitions) {
            let row = self.database.positions.entry(number).or_default();
            if let Some(record) = partition.records.get(row.position as usize)
                && !row.has_gap
                && row.position >= partition.beginning as i64
            {
                self.database.read.insert(record.at);
                row.position += 1;
            }
        }
        self.has_group_offsets = true;
    }

    /// `has_waited`: the publisher has an event from before the first start, for which the topic was missing.
    fn create_topic(&mut self, partitions: usize, has_waited: bool) {
        self.topic_id += 1;
        self.partitions = vec![Partition::default(); partitions];
        let old = Appended {
            at: self.now,
            timestamp: -1,
        };
        self.partitions[0].records.extend(has_waited.then_some(old));
    }

    /// Removes the last record, and compares at once: the manual promises nothing if the log grows back unseen.
    fn truncate(&mut self, number: usize) {
        let partition = &mut self.partitions[number];
        if partition.records.len() > partition.beginning {
            partition.records.pop();
        }
        if let Some(missing) = self.ask_kafka(self.database.positions.clone()).missing() {
            self.store(&missing);
        }
        self.backup = self.database.clone();
    }

    fn verdict(&mut self) -> Result<(), String> {
        // The first start adds the rows of new partitions, whose gaps the second one accepts.
        for accepts_gap in [true, true, false] {
            self.now += 1;
            let mut process = self.start(accepts_gap);
            (0..STEPS).try_for_each(|_| self.step(&mut process))?;
            if !matches!(process.stage, Stage::Reading) {
                return Err("an accepted gap still stops the start".into());
            }
        }
        let mut kept = self
            .partitions
            .iter()
            .flat_map(|it| &it.records[it.beginning..]);
        if kept.any(|it| Some(it.at) > self.owed_since && !self.database.read.contains(&it.at)) {
            return Err("a start skipped a record".into());
        }
        Ok(())
    }
}

const STEPS: i64 = 120;

pub fn run(seed: u64, withheld: Option<Withheld>) -> Result<(), String> {
    let mut dice = Dice::new(seed);
    let mut servers = Servers {
        withheld,
        is_latest: dice.one_in(2),
        ..Servers::default()
    };
    let (is_calm, mut has_waited) = (dice.one_in(2), false);
    if dice.one_in(2) {
        servers.create_topic(2, false);
    }
    let mut processes = [0, 1].map(|now| {
        servers.now = now;
        servers.start(false)
    });
    // The first attempt reads the topic's end a moment after it began. Records of that moment are not owed.
    let mut is_first_attempt = [false; 2];
    for now in 2..STEPS {
        servers.now = now;
        let (which, count) = (dice.below(2), servers.partitions.len());
        let number = dice.below(count.max(1));
        let is_starting = processes
            .iter()
            .any(|it| matches!(it.stage, Stage::HasTopic(_) | Stage::Planned(..)));
        match dice.below(40) {
            0..3 if count == 0 => {
                servers.create_topic(1 + dice.below(3), std::mem::take(&mut has_waited))
            }
            0..8 if count > 0 => servers.partitions[number].records.push(Appended {
                at: now,
                timestamp: now,
            }),
            8..11 => {
                (processes[which], is_first_attempt[which]) = (servers.start(dice.one_in(3)), false)
            }
            11 if count > 0 => servers.partitions.push(Partition::default()),
            fault @ 12..17 if count > 0 && !is_calm => {
                servers.may_have_gap = true;
                match fault {
                    // After a restore, the group's offsets may be the only evidence of the first start.
                    12 if servers.has_group_offsets && servers.database.positions.is_empty() => {}
                    12 => (servers.partitions, servers.has_group_offsets) = (Vec::new(), false),
                    13 => {
                        servers.partitions[number].beginning =
                            servers.partitions[number].records.len()
                    }
                    14 if !is_starting => servers.truncate(number),
                    15 if servers.has_group_offsets && !is_starting => {
                        servers.database = servers.backup.clone();
                    }
                    _ => servers.backup = servers.database.clone(),
                }
            }
            _ => {
                let process = &mut processes[which];
                match process.stage {
                    Stage::New => {
                        is_first_attempt[which] = servers.is_latest && servers.owed_since.is_none()
                    }
                    Stage::HasPositions(_) if count == 0 => has_waited = servers.topic_id == 0,
                    Stage::HasPositions(_) if is_first_attempt[which] => {
                        servers.owed_since = Some(now)
                    }
                    _ => {}
                }
                servers.step(process)?;
            }
        }
    }
    if servers.partitions.is_empty() {
        servers.create_topic(1, has_waited);
    }
    servers.verdict()
}

#[test]
fn a_start_skips_nothing_and_needs_each_fact() {
    use Withheld::*;
    let first_fault =
        |withheld| (0..5000).find_map(|seed| Some((seed, run(seed, withheld).err()?)));
    assert_eq!(first_fault(None), None);
    for fact in [
        TopicId,
        GroupOffsets,
        FirstAttempt,
        MissingTopic,
        StoredGap,
        EarlierPositions,
    ] {
        assert!(
            first_fault(Some(fact)).is_some(),
            "nothing goes wrong without {fact:?}"
        );
    }
}

#[test]
fn removed_records_stop_a_running_consumer_once_it_has_none_of_them_in_hand() {
    let row = StoredPosition {
        position: 5,
        ..StoredPosition::default()
    };
    let partitions = vec![PartitionRange {
        partition: 0,
        beginning: 9,
        end: 9,
    }];
    let mut facts = StartFacts {
        before: [(0, row.clone())].into(),
        topic: TopicFacts {
            id: None,
            partitions,
        },
        has_group_offsets: false,
        after: [(0, row)].into(),
    };
    let missing = facts.missing().expect("a gap");
    for (idle_at, stops) in [(None, false), (Some(5), true), (Some(9), false)] {
        assert_eq!(
            missing.is_final(&facts.topic, |_| idle_at),
            stops,
            "{idle_at:?}"
        );
    }
    facts.topic.partitions.clear();
    assert!(
        !missing.is_final(&facts.topic, |_| Some(5)),
        "the answer may be stale"
    );
}

#[test]
fn without_topic_ids_one_shortened_partition_is_a_gap_of_all() {
    let gaps_from = |id: Option<&str>, has_gap, beginnings: [i64; 2], ends: &[i64]| {
        let row = |position, has_gap| StoredPosition {
            position,
            has_gap,
            ..StoredPosition::default()
        };
        let positions = StoredPositions::from([(0, row(40, false)), (1, row(500, has_gap))]);
        let range = |(partition, &end): (i32, _)| PartitionRange {
            partition,
            beginning: beginnings[partition as usize],
            end,
        };
        let topic = TopicFacts {
            id: id.map(Into::into),
            partitions: (0..).zip(ends).map(range).collect(),
        };
        let facts = StartFacts {
            before: positions.clone(),
            topic,
            has_group_offsets: false,
            after: positions,
        };
        let missing = facts.missing()?;
        let partitions: Vec<_> = missing.gaps.iter().map(|gap| gap.partition).collect();
        Some((partitions, missing.is_final(&facts.topic, |_| None)))
    };
    // Retention concerns only its own partition.
    assert_eq!(
        gaps_from(None, true, [0, 600], &[900, 900]),
        Some((vec![1], false))
    );
    let gaps = |id, has_gap, ends: &[i64]| gaps_from(id, has_gap, [0, 0], ends);
    assert_eq!(gaps(None, false, &[100, 500]), None);
    assert_eq!(gaps(None, false, &[100, 100]), Some((vec![0, 1], true)));
    assert_eq!(gaps(None, true, &[900, 900]), Some((vec![0, 1], true)));
    assert_eq!(gaps(Some("id"), false, &[100, 100]), Some((vec![1], true)));
    // A broker may not list a new partition yet, which stops no running consumer.
    assert_eq!(gaps(None, false, &[100]), Some((vec![0, 1], false)));
}
