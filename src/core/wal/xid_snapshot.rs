//! Which transactions a server has finished, as `pg_current_snapshot()` reports it.

use std::str::FromStr;

use crate::fault;

/// The transactions that had committed or rolled back at one moment, for all other sessions.
///
/// It keeps the low 32 bits of each ID, as the stream does. Those wrap around, so it can only judge
/// transactions within two billion of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct XidSnapshot {
    /// The ID after the highest one that has finished.
    xmax: u32,
    /// The unfinished transactions before `xmax`, sorted.
    running: Vec<u32>,
}

impl XidSnapshot {
    pub fn new(xmax: u64, running: impl IntoIterator<Item = u64>) -> Self {
        let mut running: Vec<_> = running.into_iter().map(|xid| xid as u32).collect();
        running.sort_unstable();
        XidSnapshot {
            xmax: xmax as u32,
            running,
        }
    }

    pub fn has_finished(&self, xid: u32) -> bool {
        !self.is_too_new(xid) && self.running.binary_search(&xid).is_err()
    }

    /// Returns whether the transaction is unfinished although the snapshot does not list it.
    fn is_too_new(&self, xid: u32) -> bool {
        xid.wrapping_sub(self.xmax).cast_signed() >= 0 && !fault!(TrustUnlisted)
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a snapshot does not have the form xmin:xmax:xid,…")]
pub struct MalformedSnapshot;

impl FromStr for XidSnapshot {
    type Err = MalformedSnapshot;

    /// Parses the text form of type `pg_snapshot`, such as `10:20:10,14,15`.
    fn from_str(text: &str) -> Result<Self, MalformedSnapshot> {
        let number = |digits: &str| digits.parse::<u64>().map_err(|_| MalformedSnapshot);
        let (_xmin, rest) = text.split_once(':').ok_or(MalformedSnapshot)?;
        let (xmax, running) = rest.split_once(':').ok_or(MalformedSnapshot)?;
        let running: Result<Vec<_>, _> = running.split_terminator(',').map(number).collect();
        Ok(XidSnapshot::new(number(xmax)?, running?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finished(snapshot: &str, xids: impl IntoIterator<Item = u32>) -> Vec<u32> {
        let snapshot: XidSnapshot = snapshot.parse().unwrap();
        let xids = xids.into_iter();
        xids.filter(|xid| snapshot.has_finished(*xid)).collect()
    }

    #[test]
    fn a_transaction_has_finished_if_it_is_below_xmax_and_not_listed() {
        assert_eq!(finished("10:14:10,12", 9..16), [9, 11, 13]);
        assert_eq!(finished("10:10:", 9..12), [9]);
    }

    #[test]
    fn ids_compare_across_their_wraparound() {
        let max = u32::MAX;
        let xids = [max - 2, max - 1, max, 3, 4, 5];
        let after = "4294967294:4294967301:4294967294,4294967300";
        assert_eq!(finished(after, xids), [max - 2, max, 3]);
        assert_eq!(finished("4294967294:4294967294:", xids), [max - 2]);
    }

    #[test]
    fn any_other_text_is_refused() {
        for text in ["", "1:2", "1::", "1:2:x", "1:2:,", "1:2:1:"] {
            let parsed = text.parse::<XidSnapshot>();
            assert_eq!(parsed, Err(MalformedSnapshot), "{text}");
        }
    }
}
