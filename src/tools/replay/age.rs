//! Finds the rows that a consumer may have forgotten. `walpost consume` cannot tell whether such an event is a
//! duplicate, so it makes a dead letter of it, which holds its key.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use crate::{
    config::{
        Config,
        consumer::{DEFAULT_KEEP, Handler},
    },
    core::{
        record::{event_time::own_time, row::OutboxRow},
        wal::position::PgTime,
    },
};

/// The age from which a row may be missing in an inbox.
#[derive(Clone, Copy, Debug)]
pub struct InboxAge {
    keep: Duration,
    now: PgTime,
}

impl InboxAge {
    /// Takes the shortest `keep`. The default counts too, because the configuration need not have all readers of a topic.
    pub fn of(config: &Config) -> InboxAge {
        let with_inbox = config
            .consumer
            .iter()
            .filter(|it| it.handler != Handler::Table);
        InboxAge {
            keep: with_inbox
                .map(|it| it.keep)
                .fold(DEFAULT_KEEP, Duration::min),
            now: Timestamp::now().into(),
        }
    }

    /// A row without a time may be of any age.
    pub fn may_be_forgotten(self, row: &OutboxRow<'_>) -> bool {
        let oldest_kept = self.now.unix_millis() - self.keep.as_millis() as i64;
        own_time(row, self.now).is_none_or(|time| time < oldest_kept)
    }

    /// Says what becomes of those rows. `rows` names or counts them.
    pub fn describe(self, rows: &str) -> String {
        let keep = match self.keep.as_secs() {
            seconds if seconds > DAY && seconds.is_multiple_of(DAY) => {
                format!("{} days", seconds / DAY)
            }
            seconds => format!("{:#}", SignedDuration::from_secs(seconds.cast_signed())),
        };
        format!(
            "{rows} older than {keep}, or without a time. If a consumer's inbox has forgotten such an event (`keep`), \
             it becomes a dead letter with code older_than_inbox, and holds the new events of its key: see \"Late duplicates\" \
             in `walpost docs consume-failures`"
        )
    }
}

const DAY: u64 = 24 * 3600;
