//! Decides whether a failover has undone a record's event, from the record and the server's history alone.
//!
//! A record says on which timeline it was read, and where its transaction committed. If the history ends
//! that timeline at or before this commit, the promoted server never had the transaction.
//!
//! The table cannot show this. Clean-up deletes the rows of other events too, and a sequence gives the
//! ids of undone events to new rows.

use crate::{core::wal::position::Lsn, postgres::slot::timeline::Timelines};

/// The past of a server that is not on its first timeline.
#[derive(Clone, Debug)]
pub struct Failovers {
    pub current_timeline: u32,
    /// The server's history, or why it cannot be read.
    pub history: Result<Timelines, String>,
    /// Since when this cluster's records have their timeline. An earlier record may lack it, or be of another cluster.
    pub cluster_since_ms: Option<i64>,
    /// When a publisher first took the slot over on the current timeline. `None` if none has yet.
    pub timeline_since_ms: Option<i64>,
}

/// What a record says about where it was read.
#[derive(Clone, Copy, Debug)]
pub struct RecordOrigin {
    pub timeline: u32,
    /// `None` if the record has no WAL position.
    pub commit: Option<Lsn>,
    /// The event's own time, which is never later than its sending.
    pub time_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Kept,
    Undone(TimelineEnd),
    Unknown(Unjudged),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineEnd {
    pub timeline: u32,
    pub lsn: Lsn,
}

/// Why a record's fate is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unjudged {
    NoPosition,
    NoHistory,
    /// The server's timeline does not descend from the record's.
    OtherTimeline,
    /// The record is older than `cluster_since_ms`.
    TooOld,
    /// The record lacks its timeline although it is younger than the last promotion, as after a return to an earlier release.
    NoTimeline,
}

impl Failovers {
    /// The first case that fits decides:
    ///
    /// | the record | fate |
    /// |---|---|
    /// | It has no position | `Kept` if it is younger than the last promotion, otherwise `Unknown` |
    /// | It was read on the current timeline | `Kept` |
    /// | The history is unreadable, or lacks its timeline | `Unknown` |
    /// | It committed before the end of its timeline | `Kept` |
    /// | It has no timeline, and is younger than the last promotion | `Unknown` |
    /// | It is too old to have its timeline for certain | `Unknown` |
    /// | Any other | `Undone` |
    pub fn fate(&self, record: RecordOrigin) -> Fate {
        let RecordOrigin {
            timeline, time_ms, ..
        } = record;
        let Some(commit) = record.commit else {
            return if self.is_after_last_promotion(time_ms) {
                Fate::Kept
            } else {
                Fate::Unknown(Unjudged::NoPosition)
            };
        };
        if timeline == self.current_timeline {
            return Fate::Kept;
        }
        let Ok(history) = &self.history else {
            return Fate::Unknown(Unjudged::NoHistory);
        };
        match history.end_of(timeline) {
            None => Fate::Unknown(Unjudged::OtherTimeline),
            Some(end) if commit < end => Fate::Kept,
            Some(_) if timeline == 1 && self.is_after_last_promotion(time_ms) => {
                Fate::Unknown(Unjudged::NoTimeline)
            }
            Some(lsn) if self.cluster_since_ms.is_some_and(|since| time_ms > since) => {
                Fate::Undone(TimelineEnd { timeline, lsn })
            }
            Some(_) => Fate::Unknown(Unjudged::TooOld),
        }
    }

    pub fn is_after_last_promotion(&self, time_ms: i64) -> bool {
        self.timeline_since_ms.is_some_and(|since| time_ms > since)
    }
}

#[cfg(test)]
mod tests {
    use super::{Fate::*, Unjudged::*, *};

    #[test]
    fn an_event_is_undone_only_if_its_timeline_ends_at_or_before_its_commit() {
        let mut failovers = Failovers {
            current_timeline: 4,
            history: Ok(Timelines::parse(4, "1\t0/100\twhy\n3\t0/300\twhy\n")),
            cluster_since_ms: Some(10),
            timeline_since_ms: Some(50),
        };
        let record = |timeline, commit: Option<u64>, time_ms| RecordOrigin {
            timeline,
            commit: commit.map(Lsn::new),
            time_ms,
        };
        let undone = |timeline, lsn| {
            Undone(TimelineEnd {
                timeline,
                lsn: Lsn::new(lsn),
            })
        };
        for (record, expected) in [
            (record(1, Some(0xFF), 20), Kept),
            (record(1, Some(0x100), 20), undone(1, 0x100)),
            (record(3, Some(0x100), 20), Kept),
            (record(3, Some(0x400), 20), undone(3, 0x300)),
            (record(4, Some(0x400), 20), Kept),
            // A former primary may go on after the promotion.
            (record(3, Some(0x400), 60), undone(3, 0x300)),
            (record(1, Some(0x400), 60), Unknown(NoTimeline)),
            (record(2, Some(0x200), 20), Unknown(OtherTimeline)),
            (record(5, Some(0x200), 20), Unknown(OtherTimeline)),
            (record(1, Some(0x400), 10), Unknown(TooOld)),
            (record(1, Some(0xFF), 10), Kept),
            (record(1, None, 50), Unknown(NoPosition)),
            (record(1, None, 51), Kept),
        ] {
            assert_eq!(failovers.fate(record), expected, "{record:?}");
        }
        failovers.cluster_since_ms = None;
        assert_eq!(failovers.fate(record(1, Some(0x400), 20)), Unknown(TooOld));
        failovers.history = Err("refused".into());
        assert_eq!(failovers.fate(record(1, Some(1), 20)), Unknown(NoHistory));
        assert_eq!(failovers.fate(record(4, Some(1), 20)), Kept);
    }
}
