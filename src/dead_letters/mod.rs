//! Events that cannot be published now: what is kept of them in the database, and the keys whose
//! later rows wait behind them.

pub mod of_event;
pub mod operator;
pub mod operator_session;
pub mod store;
pub mod writer;
