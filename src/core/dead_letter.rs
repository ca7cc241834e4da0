//! All that is decided about dead letters: when a row becomes one, what it holds, which keys it holds back, how it is sent
//! again, and when there are too many.
//! Their table is the business of `dead_letters`.
//! [`state`] and [`rule`] also govern the letters of consumers.

pub mod again;
pub mod circuit_breaker;
pub mod copy;
pub mod hold_key;
pub mod model;
mod outcome;
pub mod policy;
pub mod release;
pub mod requests;
pub mod rule;
pub(super) mod schedule;
pub mod state;
pub(super) mod stored_row;
