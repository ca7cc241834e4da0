//! Records similar to a recently rejected one are probed alone before they fail in a batch: a
//! run of bad events costs round trips, not a new producer each.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::error_code::Code;
use crate::core::record::mapper::Record;
use crate::core::send::poison::is_size;

/// How long one bad event makes others suspicious.
const LASTS: Duration = Duration::from_secs(60);

/// What the refused record had.
#[derive(Clone, Copy, Debug)]
enum Trait {
    /// Key and value of at least this many bytes.
    Size(usize),
    NoKey,
}

impl Trait {
    /// What a refusal with this code says of the record.
    fn of(code: Code, record: &Record<'_>) -> Option<Trait> {
        match code {
            code if is_size(code) => Some(Trait::Size(size(record))),
            // The topic's next records have the time of their sending.
            Code::InvalidTimestamp => None,
            _ if record.key.is_none() => Some(Trait::NoKey),
            _ => None,
        }
    }

    fn is_of(self, record: &Record<'_>) -> bool {
        match self {
            Trait::Size(least) => size(record) >= least,
            Trait::NoKey => record.key.is_none(),
        }
    }

    /// Both in one, where they are of one kind.
    fn and(self, other: Trait) -> Trait {
        match (self, other) {
            (Trait::Size(a), Trait::Size(b)) => Trait::Size(a.min(b)),
            (_, newest) => newest,
        }
    }
}

/// What is suspicious, by topic.
#[derive(Debug, Default)]
pub struct Suspicions(BTreeMap<usize, (Trait, Instant)>);

impl Suspicions {
    /// A record of the topic was refused, alone.
    pub fn refused(&mut self, code: Code, record: &Record<'_>, topic: usize, now: Instant) {
        let Some(found) = Trait::of(code, record) else {
            return;
        };
        let known = self.0.get(&topic).filter(|(_, until)| now < *until);
        let now_known = known.map_or(found, |(known, _)| known.and(found));
        self.0.insert(topic, (now_known, now + LASTS));
    }

    /// Whether the record is like one that was refused.
    pub fn of(&mut self, record: &Record<'_>, topic: usize, now: Instant) -> bool {
        let Some((suspicious, until)) = self.0.get(&topic) else {
            return false;
        };
        if now >= *until {
            self.0.remove(&topic);
            return false;
        }
        suspicious.is_of(record)
    }
}

fn size(record: &Record<'_>) -> usize {
    record.key.map_or(0, <[u8]>::len) + record.payload.map_or(0, <[u8]>::len)
}
