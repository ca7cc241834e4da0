//! What can be wrong with the records of an event, for `audit`, `shadow` and the tests.

use std::fmt;

/// What can be wrong. The names follow those that `audit --json` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// Committed and not in Kafka.
    Lost,
    /// In Kafka and never committed.
    Invented,
    /// In Kafka and committed, but a failover has lost the transaction.
    Undone,
    /// First arrived behind a later event of its key.
    OutOfOrder,
    /// A repeat that does not go on step by step: 1,2,3,1,3.
    NoSuffix,
    /// An old event is the last record of its key.
    Stale,
    /// Key or value differ from what was committed.
    Altered,
    /// One key in two partitions of a topic, or one event in two topics.
    Split,
    /// `wal_position` does not rise with the key's order, is not unique, or differs in a duplicate.
    Misplaced,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::Lost => "lost",
            Fault::Invented => "invented",
            Fault::Undone => "undone",
            Fault::OutOfOrder => "out of order",
            Fault::NoSuffix => "repeated, but not as a suffix",
            Fault::Stale => "old event last",
            Fault::Altered => "altered",
            Fault::Split => "split over partitions or topics",
            Fault::Misplaced => "misplaced",
        })
    }
}
