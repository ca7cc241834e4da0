//! Deliberate faults, to prove that tests find them: `scripts/simulate --prove` and `scripts/torture --prove`.
//! Only the feature `faults` compiles them in, and the variable `FAULT` names the one that is on.

use std::sync::{
    LazyLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// A row lets the slot pass as soon as it is enqueued.
pub const CONFIRM_BEFORE_DELIVERY: &str = "confirm-before-delivery";
/// A keepalive's position is confirmed although rows are open.
pub const CONFIRM_KEEPALIVES: &str = "confirm-keepalives";
/// The slot passes rows whose dead letters are not written yet.
pub const CONFIRM_UNWRITTEN: &str = "confirm-unwritten";
/// A record that was not delivered counts as delivered.
pub const DROP_OUTCOME: &str = "drop-outcome";

/// A publisher sends although another one may have the slot.
pub const SEND_UNVERIFIED: &str = "send-unverified";
/// A check that began before a doubt ends it.
pub const TRUST_OLD_CHECKS: &str = "trust-old-checks";
/// A new stream uses the numbers of the last one's rows again.
pub const COUNT_FROM_ONE: &str = "count-from-one";
/// Rows that were settled are left out, although another publisher had the slot since.
pub const KEEP_ALL_SETTLED: &str = "keep-all-settled";
/// A new stream passes the row of a dead letter at once, although a standby may lack the letter.
pub const PASS_KNOWN: &str = "pass-known";
/// Any number of rows is in flight.
pub const NO_BOUND: &str = "no-bound";
/// Rows in flight have any number of bytes.
pub const NO_BYTE_BOUND: &str = "no-byte-bound";

/// Several records go to a partition whose broker knows nothing of the producer.
pub const TRUST_BROKERS: &str = "trust-brokers";
/// A success without an offset settles its row.
pub const TRUST_IMPLIED: &str = "trust-implied";
/// A record is settled although an earlier one of its partition is sent again.
pub const SETTLE_BEHIND_FAILURE: &str = "settle-behind-failure";
/// Rows pass others that wait for their topic.
pub const PASS_WAITING: &str = "pass-waiting";
/// A record that could not be sent now is never sent.
pub const FORGET_FAILED: &str = "forget-failed";
/// A new producer begins while the last one still has records.
pub const REPLACE_EARLY: &str = "replace-early";
/// Suspects go while others are on their way.
pub const ALONE_IN_COMPANY: &str = "alone-in-company";
/// A closed topic is asked for again without a pause.
pub const ASK_AT_ONCE: &str = "ask-at-once";

/// Rows that are dead letters are sent when they are read again.
pub const FORGET_LETTERS: &str = "forget-letters";
/// Held keys are free after a start.
pub const FORGET_KEYS: &str = "forget-keys";
/// Rows pass a dead letter of their key.
pub const PASS_HELD: &str = "pass-held";
/// A key is free although it has letters left.
pub const RELEASE_EARLY: &str = "release-early";
/// Letters are sent before rows of their key that wait.
pub const TAKE_TOO_FAR: &str = "take-too-far";
/// Letters that are sent again have any number of bytes.
pub const TAKE_TOO_MUCH: &str = "take-too-much";
/// What the database did not write is not written again.
pub const FORGET_WRITES: &str = "forget-writes";

/// Of rows that are read again: they are sent although they have open letters.
pub const SEND_LEFT: &str = "send-left";
/// Their letters keep the places of an earlier generation.
pub const KEEP_PLACES: &str = "keep-places";
/// Letters of a table are sent before their rows are read.
pub const SEND_UNREAD: &str = "send-unread";
/// A range of a table counts as done while its rows are on their way.
pub const NOTE_EARLY: &str = "note-early";

/// The first row after a change of the publication is lost.
pub const LOSE_AT_CHANGE: &str = "lose-at-change"; // Only on real servers.

static IS_ARMED: AtomicBool = AtomicBool::new(false);

/// The fault [`strikes`] once.
pub fn arm(fault: &str) {
    if is_on(fault) {
        IS_ARMED.store(true, Relaxed);
    }
}

pub fn strikes(fault: &str) -> bool {
    is_on(fault) && IS_ARMED.swap(false, Relaxed)
}

pub fn is_on(fault: &str) -> bool {
    static FAULT: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("FAULT").ok());
    cfg!(feature = "faults") && FAULT.as_deref() == Some(fault)
}
