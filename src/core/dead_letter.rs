//! Dead letters as the core knows them: what one holds, which keys it holds back, and when there are too many.
//! Their table is the business of `dead_letters`.
//!
//! | | an operator | the publisher |
//! |---|---|---|
//! | `pending` | replay: `replaying`; ignore: `ignored` | its time has come: `replaying` |
//! | `dead` | replay: `replaying`; ignore: `ignored` | |
//! | `held` | ignore: `ignored` | those before it are closed: `replaying` |
//! | `replaying` | ignore, after a minute: `ignored` | it arrives: `resolved`; it fails: `pending` or `dead`; one before it fails: `held` |
//! | `resolved` | | its row comes again and fails: as a new one |
//! | `ignored` | | |
//!
//! Whatever isn't here is refused or changes nothing. A resend is a letter of its own, which begins as `replaying`.

pub mod again;
pub mod circuit_breaker;
pub mod copy;
pub mod hold_key;
pub mod model;
pub mod requests;
pub mod stored;
