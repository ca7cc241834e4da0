//! Decides whether a failover or a restore has undone a record's event, from the record and the server's history alone.
//!
//! A record says on which timeline it was read, and where its transaction committed. If the history ends
//! that timeline at or before this commit, the promoted server never had the transaction.
//!
//! The table cannot show this. Clean-up deletes the rows of other events too, and a sequence gives the
//! ids of undone events to new rows.
//!
//! A base backup or a disk's snapshot that is started as it is begins no timeline. A record is then undone if it was sent
//! before that start, and committed beyond the end of the server's WAL. But a record has only its event's time, which
//! may be backdated. So here a row does count: it shows that the event came after the start.

use crate::{
    core::wal::position::Lsn,
    postgres::slot::timeline::{Restore, Timelines},
};

/// The past of a server that was promoted or restored, or has crashed.
#[derive(Clone, Debug)]
pub struct Failovers {
    pub current_timeline: u32,
    /// The server's history, or why it cannot be read.
    pub history: Result<Timelines, String>,
    /// Since when this cluster's records have their timeline. An earlier record may lack it, or be of another cluster.
    pub cluster_since_ms: Option<i64>,
    /// When a publisher first took the slot over on the current timeline. `None` if none has yet.
    pub timeline_since_ms: Option<i64>,
    pub restores: Vec<Restore>,
    pub crash: Option<Crash>,
    /// `None` on a standby.
    pub wal_end: Option<Lsn>,
}

/// The server's last start, if it has replayed WAL. The start of a disk's snapshot looks the same.
#[derive(Clone, Copy, Debug)]
pub struct Crash {
    pub started_ms: i64,
    pub replayed_to: Lsn,
}

/// What a record says about where it was read.
#[derive(Clone, Copy, Debug)]
pub struct RecordOrigin {
    pub timeline: u32,
    /// `None` if the record has no WAL position.
    pub commit: Option<Lsn>,
    /// The event's own time, which is never later than its sending.
    pub time_ms: i64,
    /// The record was not sent before this time.
    pub sent_from_ms: i64,
    /// The backfill of a recovery has sent it.
    pub is_of_recovery: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Kept,
    Undone(Loss),
    UndoneUnlessRow(Loss),
    Unknown(Unjudged),
}

impl Fate {
    /// Decides [`Fate::UndoneUnlessRow`], and leaves any other fate as it is.
    pub fn given_row(self, has_row: bool) -> Fate {
        match self {
            Fate::UndoneUnlessRow(_) if has_row => Fate::Kept,
            Fate::UndoneUnlessRow(loss) => Fate::Undone(loss),
            other => other,
        }
    }
}

/// What has lost the transactions that committed from `lsn` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    TimelineEnd { timeline: u32, lsn: Lsn },
    Restore { started_ms: i64, lsn: Lsn },
}

impl Loss {
    /// Returns whether a record may have been sent before this loss.
    pub fn may_follow(self, record: RecordOrigin) -> bool {
        // The first new rows usually come from a backfill, whose records have no position.
        record.commit.is_some()
            && match self {
                Loss::TimelineEnd { timeline, .. } => record.timeline <= timeline,
                Loss::Restore { started_ms, .. } => record.sent_from_ms <= started_ms,
            }
    }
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
    /// The record committed between `kept_below` and `lost_from` of a restore.
    NearRestore,
    /// The record is dated before a [`Crash`], and committed beyond its replay.
    BeyondReplay,
    /// A restore has undone the record, unless the row with its id is its own. A sequence may have repeated that id.
    RepeatableId,
}

impl Failovers {
    /// Returns the worst of the fates that the promotions, the restores and the crash give a record.
    pub fn fate(&self, record: RecordOrigin) -> Fate {
        let by_restores = self.restores.iter();
        let by_restores = by_restores.map(|restore| self.fate_by_restore(restore, record));
        let others = [self.fate_by_crash(record), self.fate_by_history(record)];
        let worst = by_restores.chain(others).max_by_key(|fate| match fate {
            Fate::Kept => 0,
            Fate::Unknown(_) => 1,
            Fate::UndoneUnlessRow(_) => 2,
            Fate::Undone(_) => 3,
        });
        worst.unwrap_or(Fate::Kept)
    }

    /// The first case that fits decides:
    ///
    /// | the record | fate |
    /// |---|---|
    /// | It was sent after the start | `Kept` |
    /// | It has no position | `Kept` if it is older than the backup, otherwise `Unknown` |
    /// | It is of another timeline, or the backup has its commit | `Kept` |
    /// | It may be of another cluster, or the backup may have its commit | `Unknown` |
    /// | Any other | `UndoneUnlessRow` |
    fn fate_by_restore(&self, restore: &Restore, record: RecordOrigin) -> Fate {
        let started_ms = restore.started_at.as_millisecond();
        match record.commit {
            _ if record.sent_from_ms > started_ms => Fate::Kept,
            None if record.sent_from_ms < restore.seen_at.as_millisecond() => Fate::Kept,
            None => Fate::Unknown(Unjudged::NoPosition),
            Some(commit) if record.timeline != restore.timeline || commit < restore.kept_below => {
                Fate::Kept
            }
            Some(_) if !self.is_of_this_cluster(record) => Fate::Unknown(Unjudged::TooOld),
            Some(commit) if commit < restore.lost_from => Fate::Unknown(Unjudged::NearRestore),
            Some(_) => Fate::UndoneUnlessRow(Loss::Restore {
                started_ms,
                lsn: restore.lost_from,
            }),
        }
    }

    /// A real crash undoes no event, so the result is at most a doubt.
    fn fate_by_crash(&self, record: RecordOrigin) -> Fate {
        let is_beyond = self.crash.is_some_and(|crash| {
            record.sent_from_ms <= crash.started_ms && record.commit >= Some(crash.replayed_to)
        });
        if is_beyond && record.timeline == self.current_timeline && self.is_of_this_cluster(record)
        {
            Fate::Unknown(Unjudged::BeyondReplay)
        } else {
            Fate::Kept
        }
    }

    /// The first case that fits decides:
    ///
    /// | the record | fate |
    /// |---|---|
    /// | The server was never promoted | `Kept` |
    /// | It has no position, and is younger than the last promotion | `Kept` |
    /// | It has no position, and a recovery has sent it, as one does after each promotion | `Kept`, unless the server was restored |
    /// | It has no position | `Unknown` |
    /// | It was read on the current timeline | `Kept` |
    /// | The history is unreadable, or lacks its timeline | `Unknown` |
    /// | It committed before the end of its timeline | `Kept` |
    /// | It has no timeline, and is younger than the last promotion | `Unknown` |
    /// | It is too old to have its timeline for certain | `Unknown` |
    /// | Any other | `Undone` |
    fn fate_by_history(&self, record: RecordOrigin) -> Fate {
        if self.current_timeline == 1 {
            return Fate::Kept;
        }
        let RecordOrigin {
            timeline, time_ms, ..
        } = record;
        let Some(commit) = record.commit else {
            let is_only_promoted = self
                .history
                .as_ref()
                .is_ok_and(Timelines::ends_with_promotion);
            let follows_promotion = record.is_of_recovery && is_only_promoted;
            return if follows_promotion || self.is_after_last_promotion(time_ms) {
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
            Some(lsn) if self.is_of_this_cluster(record) => {
                Fate::Undone(Loss::TimelineEnd { timeline, lsn })
            }
            Some(_) => Fate::Unknown(Unjudged::TooOld),
        }
    }

    fn is_of_this_cluster(&self, record: RecordOrigin) -> bool {
        self.cluster_since_ms
            .is_some_and(|since| record.time_ms > since)
    }

    pub fn is_after_last_promotion(&self, time_ms: i64) -> bool {
        self.current_timeline == 1 || self.timeline_since_ms.is_some_and(|since| time_ms > since)
    }

    /// Returns whether the server is known to have been promoted or restored.
    pub fn has_gone_back(&self) -> bool {
        self.current_timeline > 1 || !self.restores.is_empty()
    }

    /// Returns the time of the last restore or crash.
    pub fn last_start_ms(&self) -> Option<i64> {
        let restores = self
            .restores
            .iter()
            .map(|it| it.started_at.as_millisecond());
        restores.chain(self.crash.map(|it| it.started_ms)).max()
    }
}

#[cfg(test)]
mod tests {
    use super::{Fate::*, Unjudged::*, *};

    fn record(timeline: u32, commit: Option<u64>, time_ms: i64) -> RecordOrigin {
        RecordOrigin {
            timeline,
            commit: commit.map(Lsn::new),
            time_ms,
            sent_from_ms: time_ms,
            is_of_recovery: false,
        }
    }

    #[test]
    fn a_restore_or_a_crash_concerns_only_earlier_records_beyond_the_servers_wal() {
        let at = |millis| jiff::Timestamp::from_millisecond(millis).unwrap();
        let failovers = Failovers {
            current_timeline: 1,
            history: Ok(Timelines::parse(1, "")),
            cluster_since_ms: Some(10),
            timeline_since_ms: Some(10),
            restores: vec![Restore {
                timeline: 1,
                seen_at: at(20),
                started_at: at(50),
                kept_below: Lsn::new(0x100),
                lost_from: Lsn::new(0x200),
            }],
            crash: Some(Crash {
                started_ms: 90,
                replayed_to: Lsn::new(0x900),
            }),
            wal_end: None,
        };
        let undone = UndoneUnlessRow(Loss::Restore {
            started_ms: 50,
            lsn: Lsn::new(0x200),
        });
        for (record, expected) in [
            (record(1, Some(0xFF), 30), Kept),
            (record(1, Some(0x100), 30), Unknown(NearRestore)),
            (record(1, Some(0x200), 30), undone),
            (record(1, Some(0x900), 30), undone),
            (record(1, Some(0x200), 10), Unknown(TooOld)),
            (record(1, Some(0x200), 51), Kept),
            (record(1, None, 19), Kept),
            (record(1, None, 30), Unknown(NoPosition)),
            (record(1, None, 51), Kept),
            (record(1, Some(0x900), 90), Unknown(BeyondReplay)),
            (record(1, Some(0x900), 91), Kept),
        ] {
            assert_eq!(failovers.fate(record), expected, "{record:?}");
        }
    }

    #[test]
    fn an_event_is_undone_only_if_its_timeline_ends_at_or_before_its_commit() {
        let mut failovers = Failovers {
            current_timeline: 4,
            history: Ok(Timelines::parse(4, "1\t0/100\twhy\n3\t0/300\twhy\n")),
            cluster_since_ms: Some(10),
            timeline_since_ms: Some(50),
            restores: Vec::new(),
            crash: None,
            wal_end: None,
        };
        let undone = |timeline, lsn| {
            Undone(Loss::TimelineEnd {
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
