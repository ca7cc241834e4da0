//! Events that cannot be published now: what is kept of them in the database, and the keys whose
//! later rows wait behind them.

pub(crate) mod of_event;
pub(crate) mod operator;
pub(crate) mod operator_session;
pub(crate) mod replaced_table;
pub mod store;
pub(crate) mod writer;
