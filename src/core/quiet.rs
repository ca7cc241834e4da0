//! Transactions that call `walpost.quiet()`: what they insert after the call is not published.
//!
//! The function writes a transactional logical message, which a rollback to a savepoint takes back. Any role may write
//! such a message, and could so hide the events of triggers. Therefore only one with the slot's key counts.

use std::fmt;

use serde::Deserialize;

const PREFIX: &[u8] = b"walpost.quiet";

/// Column `quiet_key` of `walpost.slot`.
#[derive(Clone, Deserialize)]
pub struct Key(String);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Follows the transactions of one stream.
#[derive(Debug, Default)]
pub struct Quiet {
    key: Option<Key>,
    /// How many rows of the open transaction were left out; `None`: it is not quiet.
    rows: Option<u64>,
}

impl Quiet {
    /// Without a key no transaction is quiet.
    pub fn new(key: Option<Key>) -> Quiet {
        Quiet { key, rows: None }
    }

    /// Takes note of a transactional message.
    pub fn hear(&mut self, prefix: &[u8], content: &[u8]) {
        let is_key = |key: &Key| key.0.as_bytes() == content;
        if prefix == PREFIX && self.key.as_ref().is_some_and(is_key) {
            self.rows.get_or_insert(0);
        }
    }

    /// Whether the event at hand is left out; then it is counted.
    pub fn leaves_out(&mut self) -> bool {
        let Some(rows) = &mut self.rows else {
            return false;
        };
        *rows += 1;
        true
    }

    /// The transaction ends. Returns how many of its events were left out, if it was quiet.
    pub fn commit(&mut self) -> Option<u64> {
        self.rows.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_left_out_from_the_message_with_the_key_to_the_commit() {
        let mut quiet = Quiet::new(Some(Key("key".into())));
        quiet.hear(PREFIX, b"");
        quiet.hear(PREFIX, b"of another slot");
        quiet.hear(b"walpost", b"key");
        assert!(!quiet.leaves_out());
        for _ in 0..2 {
            quiet.hear(PREFIX, b"key");
            assert!(quiet.leaves_out());
        }
        assert_eq!(quiet.commit(), Some(2));
        assert!(!quiet.leaves_out());
        assert_eq!(quiet.commit(), None);
    }
}
