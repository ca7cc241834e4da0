//! The topic: events, repeats, late ones, retention, and its recreation.

use walpost::consume::core::{
    ConsumerRecord,
    start::{PartitionRange, StartFacts, StartPlan, StoredPosition, StoredPositions, TopicFacts},
};

use super::world::{Rule, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Good,
    /// Its calls fail often, for passing reasons.
    Flaky,
    Bad,
}

#[derive(Clone, Debug)]
pub struct Event {
    pub key: Option<&'static str>,
    pub version: Option<i64>,
    pub at: i64,
    pub kind: Kind,
    /// An operator has mended what made it fail.
    pub is_mended: bool,
    /// When its handler first gave no answer.
    pub unanswered: Option<i64>,
}

/// What reading on gives.
pub enum Read {
    Record(Box<ConsumerRecord>),
    Nothing,
    /// The topic begins behind it.
    Gap,
}

impl World {
    pub fn produce(&mut self) {
        if self.events.len() > self.most {
            return;
        }
        let kind = match self.dice.below(self.health) {
            0 => self.dice.pick(&[Kind::Flaky, Kind::Bad]),
            _ => Kind::Good,
        };
        // A third partition takes b, and moves c from one old partition to the other.
        let keys = [Some("a"), Some("b"), Some("c"), Some("c"), None];
        let key = self.dice.pick(&keys);
        // Some clocks are ahead.
        let ahead = match self.dice.one_in(12) {
            true => self.dice.below(300) as i64,
            false => 0,
        };
        let (event, at) = (self.events.len(), self.now + ahead);
        let version = self.next_version(key);
        self.events.push(Event {
            key,
            version,
            at,
            kind,
            is_mended: false,
            unanswered: None,
        });
        if key.is_some() && self.dice.one_in(if self.holds_gaps { 4 } else { 10 }) {
            self.late.push_back(event);
        } else {
            self.publish(event, false);
        }
    }

    pub fn publish(&mut self, event: usize, is_replay: bool) {
        let parts = self.parts();
        let part = match self.events[event].key {
            Some(key) => usize::from(key.as_bytes()[0]) % parts,
            None => self.dice.below(parts),
        };
        let offset = self.log[part].len();
        let key = self.events[event].key;
        self.note(|| {
            format!("event {event} of key {key:?} is at {part}/{offset}, replay {is_replay}")
        });
        self.log[part].push((event, is_replay));
    }

    pub fn release_late(&mut self) {
        if let Some(event) = self.late.pop_front() {
            self.publish(event, false);
        }
    }

    /// A publisher that was killed repeats the last ones; `walpost replay` says that it repeats, others don't.
    pub fn repeat(&mut self) {
        let part = self.dice.below(self.parts());
        let length = self.log[part].len();
        if length == 0 {
            return;
        }
        if self.dice.one_in(2) {
            let from = length.saturating_sub(1 + self.dice.below(3));
            let tail = self.log[part][from..].to_vec();
            self.note(|| format!("{part}/{from} and those behind it are repeated"));
            // Keys may have moved since.
            for (event, is_replay) in tail {
                self.publish(event, is_replay);
            }
        } else {
            let (event, _) = self.log[part][self.dice.below(length)];
            let is_replay = self.dice.one_in(2);
            self.publish(event, is_replay);
        }
    }

    pub fn retention(&mut self) {
        let part = self.dice.below(self.parts());
        if self.dice.one_in(10) {
            let to = self.disk.next[part] - 3 + self.dice.below(6) as i64;
            let to = to.min(self.log[part].len() as i64);
            self.beginning[part] = self.beginning[part].max(to);
            self.note(|| format!("partition {part} is cut up to {to}"));
        }
    }

    /// A partition more.
    pub fn grow(&mut self) -> bool {
        if self.parts() > 2 || !self.dice.one_in(10) {
            return false;
        }
        self.note(|| "the topic gets another partition".into());
        self.log.push(Vec::new());
        self.beginning.push(0);
        self.copied.push(0);
        self.added.push(Some(self.now));
        self.disk.grow(self.log.len());
        true
    }

    pub fn has_grown(&self) -> bool {
        self.added.iter().any(Option::is_some)
    }

    /// The topic is deleted and created again, and an operator may replay its events. No process runs meanwhile.
    pub fn recreate(&mut self) {
        self.note(|| "the topic is recreated".into());
        let parts = self.parts();
        for part in 0..parts {
            self.give_up(part, self.log[part].len());
        }
        let old = std::mem::replace(&mut self.log, vec![Vec::new(); parts]);
        (self.beginning, self.copied, self.backup) = (vec![0; parts], vec![0; parts], None);
        self.applied.clear();
        if self.dice.one_in(2) {
            for (event, _) in old.iter().flatten() {
                self.publish(*event, true);
            }
        }
        self.deleted.push(old);
    }

    /// Whether the positions are those of a deleted topic.
    pub fn has_old_positions(&self) -> bool {
        self.disk.topic != self.deleted.len()
    }

    /// Runs the real plan of a start.
    pub fn plan_start(&self, accepts_gap: bool) -> StartPlan {
        let stored = self.disk.next.iter().map(|position| StoredPosition {
            position: *position,
            topic_id: Some(self.disk.topic.to_string()),
            ..StoredPosition::default()
        });
        let positions: StoredPositions = (0..).zip(stored).collect();
        let ends = (0..self.parts()).map(|part| PartitionRange {
            partition: part as i32,
            beginning: self.beginning[part],
            end: self.log[part].len() as i64,
        });
        let id = self
            .has(Rule::TopicId)
            .then(|| self.deleted.len().to_string());
        let facts = StartFacts {
            before: positions.clone(),
            topic: TopicFacts {
                id,
                partitions: ends.collect(),
            },
            has_group_offsets: false,
            after: positions,
        };
        facts.plan(None, accepts_gap)
    }

    /// An operator starts a process with `--accept-gap`.
    pub fn accept_gaps(&mut self) {
        if let StartPlan::Accept(missing, _) = self.plan_start(true) {
            for gap in missing.gaps {
                let part = gap.partition as usize;
                if self.is_locked(part) {
                    continue;
                }
                self.note(|| format!("{gap:?} is accepted"));
                // The verdict excuses what the topic has lost, whatever the plan says.
                self.give_up(part, self.beginning[part] as usize);
                self.disk.next[part] = gap.beginning;
                self.disk.token[part] = self.new_token();
            }
        }
        self.disk.topic = self.deleted.len();
    }

    /// Excuses the partition's unread events before offset `end`.
    fn give_up(&mut self, part: usize, end: usize) {
        let next = if self.has_old_positions() {
            0
        } else {
            self.disk.next[part] as usize
        };
        for (event, _) in self.log[part][..end].iter().skip(next) {
            if !self.disk.inbox.contains_key(event) && !self.disk.letters.contains_key(event) {
                self.skipped.insert(*event);
            }
        }
    }

    /// The group's offset in Kafka follows, and may be lost: offsets expire, groups are reset, clusters are mirrored.
    pub fn copy_offset(&mut self) {
        let part = self.dice.below(self.parts());
        self.copied[part] = match self.dice.one_in(10) {
            true => 0,
            false => self.copied[part].max(self.disk.next[part]),
        };
    }

    pub fn read(&mut self, part: usize, offset: &mut i64) -> Read {
        if *offset < self.beginning[part] {
            if self.has(Rule::GapStops) {
                return Read::Gap;
            }
            *offset = self.beginning[part];
        }
        let Some(&(event, is_replay)) = self.log[part].get(*offset as usize) else {
            return Read::Nothing;
        };
        let record = self.record(part, *offset, event, is_replay);
        *offset += 1;
        Read::Record(Box::new(record))
    }

    pub fn record(
        &self,
        part: usize,
        offset: i64,
        event: usize,
        is_replay: bool,
    ) -> ConsumerRecord {
        let Event {
            key, at, version, ..
        } = self.events[event];
        let is_undated = is_replay && self.is_undated;
        ConsumerRecord {
            partition: part as i32,
            offset,
            event_id: event.to_string(),
            key: key.map(|key| key.as_bytes().to_vec()),
            at: if is_undated { at.max(self.now) } else { at },
            is_undated: is_undated && self.has(Rule::UndatedIsOld),
            is_replay,
            version,
            ..ConsumerRecord::default()
        }
    }
}
