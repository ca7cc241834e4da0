//! Key `postgres.group`: each group publishes all rows of its tables, to a destination of its own.
//!
//! Locks, shards, hand-overs and ignored events count within a group. Only clean-up looks at all
//! groups. A slot of an earlier release belongs to the group with the empty name.

use super::facts::{Names, SlotFacts};
use crate::{
    base::error::{Exit, Stop},
    stop,
};

/// Refuses a slot that `init` recorded for another group. Its events are that group's only copy.
pub fn check(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let recorded = facts.state.record().map(|record| &record.group);
    let Some(recorded) = recorded.filter(|group| **group != names.group) else {
        return Ok(());
    };
    Err(stop!(
        Exit::Slot,
        "slot {} was initialised with `postgres.group` {recorded:?}, and this configuration has \
         {:?}",
        names.slot,
        names.group
    )
    .with_fix(
        ": ",
        &format!(
            "give each group a `postgres.slot` of its own, or set `postgres.group = \
             {recorded:?}`. `walpost docs administration` says how a slot changes its group"
        ),
    ))
}

/// Returns the second key of a table's advisory locks. For the empty group that is the OID, which
/// earlier releases use.
pub fn lock_key(group: &str, table: u32) -> u32 {
    if group.is_empty() {
        return table;
    }
    let [a, b, c, d, ..] = openssl::sha::sha256(group.as_bytes());
    table ^ u32::from_be_bytes([a, b, c, d])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Processes of different releases must compute the same keys to exclude each other.
    #[test]
    fn the_keys_of_the_locks_never_change() {
        assert_eq!(lock_key("", 16_400), 16_400);
        assert_eq!(lock_key("abc", 16_400), 0xba78_16bf ^ 16_400);
    }
}
