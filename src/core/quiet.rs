//! A transaction is *quiet* from its call of `walpost.quiet()` on: its later events are not published.
//!
//! The function writes a transactional logical message, so a rollback to a savepoint undoes the call.
//! Any role may write such a message, and could use it to hide the events of triggers. A message
//! therefore counts only if it contains the slot's secret key.

use std::fmt;

use serde::Deserialize;

const PREFIX: &[u8] = b"walpost.quiet";

/// The secret in column `quiet_key` of `walpost.slot`.
#[derive(Clone, Deserialize)]
pub struct Key(String);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Tracks whether the open transaction of a stream is quiet.
#[derive(Debug)]
pub struct Quiet {
    key: Option<Key>,
    is_on: bool,
    /// How many events of the open transaction were left out.
    left_out: u64,
}

impl Quiet {
    /// Without a key, no transaction is quiet.
    pub fn new(key: Option<Key>) -> Quiet {
        Quiet {
            key,
            is_on: false,
            left_out: 0,
        }
    }

    /// Makes the transaction quiet if `walpost.quiet()` wrote this transactional message.
    pub fn on_message(&mut self, prefix: &[u8], content: &[u8]) {
        let is_key = |key: &Key| key.0.as_bytes() == content;
        if prefix == PREFIX && self.key.as_ref().is_some_and(is_key) {
            self.is_on = true;
        }
    }

    /// Returns whether the open transaction is quiet.
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Counts an event that is not published because its transaction is quiet.
    pub fn count_left_out(&mut self) {
        self.left_out += 1;
    }

    /// Ends the transaction, and returns how many of its events were left out.
    pub fn on_commit(&mut self) -> u64 {
        self.is_on = false;
        std::mem::take(&mut self.left_out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_left_out_from_the_message_with_the_key_to_the_commit() {
        let mut quiet = Quiet::new(Some(Key("key".into())));
        quiet.on_message(PREFIX, b"");
        quiet.on_message(PREFIX, b"of another slot");
        quiet.on_message(b"walpost", b"key");
        assert!(!quiet.is_on());
        for _ in 0..2 {
            quiet.on_message(PREFIX, b"key");
            assert!(quiet.is_on());
            quiet.count_left_out();
        }
        assert_eq!(quiet.on_commit(), 2);
        assert!(!quiet.is_on());
        assert_eq!(quiet.on_commit(), 0);
    }
}
