//! A stop that only an operator lifts, kept in `walpost.slot` so that a restart doesn't forget it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::store::SlotStore;
use crate::postgres::client::{conninfo::ConnInfo, error::explain, sql};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Halt {
    pub at: Timestamp,
    pub reason: String,
}

/// Records a halt on a connection of its own, unless another publisher has taken the slot over.
pub async fn record(info: &ConnInfo, slot: &str, epoch: i64, reason: &str) -> anyhow::Result<()> {
    let client = sql::connect(info, "walpost:halt").await?;
    let halted = SlotStore::new(&client, slot).halt(epoch, reason).await;
    halted.map_err(explain)
}
