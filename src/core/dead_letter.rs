//! Dead letters as the core knows them: what one holds, which keys it holds back, and when there are too many.
//! Their table is the business of `dead_letters`.
//! [`state`] and [`rule`] also govern the letters of consumers.

pub mod again;
pub mod circuit_breaker;
pub mod copy;
pub mod hold_key;
pub mod model;
pub mod requests;
pub mod rule;
pub mod state;
pub mod stored;
