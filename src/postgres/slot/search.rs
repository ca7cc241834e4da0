//! What `walpost.backfill` records about the search for a request's first row: its floor, its progress, and the later check of the
//! rows below the floor. `postgres/outbox/unpublished` reads those rows.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_postgres::{Client, types::Type};

use super::store::SlotStore;
use crate::{
    os::terminal::quantity,
    postgres::client::{error::explain, script::sql_file},
};

/// Column `floor`: the search can begin above this number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floor {
    /// The column that `number` is a value of.
    pub order_by: String,
    pub number: i64,
}

/// Column `search`: how far a publisher has sought the first row.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SearchRecord {
    /// A hash of what was sought. A changed configuration or request can make a lower row the first.
    pub sought: String,
    /// No row below this value of `order_by` is wanted.
    pub from: Option<String>,
    /// About this many rows lie below that value.
    pub rows_before: u64,
    /// For `status`, while a long search runs.
    pub progress: Option<String>,
    /// For `status`: why the publisher has refused the first row.
    pub refusal: Option<String>,
}

/// Column `later_check`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaterCheck {
    /// The column whose values all numbers here are.
    pub order_by: String,
    /// The floors, by the first transactions of their gaps.
    pub floors: BTreeMap<u64, i64>,
    /// The rows up to this number are read.
    pub checked_to: Option<i64>,
    #[serde(default)]
    pub found_rows: u64,
    /// The numbers of the first of them.
    #[serde(default)]
    pub found: Vec<i64>,
}

impl LaterCheck {
    /// Returns the number up to which the rows are to be read.
    pub fn highest_floor(&self) -> i64 {
        self.floors.values().copied().max().unwrap_or(i64::MIN)
    }

    /// Returns the first transaction of the oldest gap.
    pub fn first_transaction(&self) -> u64 {
        self.floors.keys().copied().min().unwrap_or(0)
    }

    pub fn has_read_all(&self) -> bool {
        self.checked_to >= Some(self.highest_floor())
    }

    /// Returns whether the record can go.
    pub fn is_settled(&self) -> bool {
        self.has_read_all() && self.found_rows == 0
    }

    /// Names the found rows, as in `2 rows (seq 5, 9)`.
    pub fn describe_found(&self) -> String {
        let numbers = Vec::from_iter(self.found.iter().map(i64::to_string)).join(", ");
        let are_all_named = self.found.len() as u64 == self.found_rows;
        let more = if are_all_named { "" } else { ", …" };
        let rows = quantity(self.found_rows, "row");
        format!("{rows} ({} {numbers}{more})", self.order_by)
    }

    /// Forgets the found rows, which an operator has accepted.
    pub fn without_found(self) -> LaterCheck {
        LaterCheck {
            found_rows: 0,
            found: Vec::new(),
            ..self
        }
    }
}

impl fmt::Display for LaterCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (column, floor) = (&self.order_by, self.highest_floor());
        let progress = match self.checked_to {
            _ if self.has_read_all() => None,
            Some(at) => Some(format!("has reached {column} {at} of {floor}")),
            None => Some(format!("will read the rows up to {column} {floor}")),
        };
        let found = (self.found_rows > 0).then(|| {
            format!(
                "has found {} that an UPDATE, or an INSERT with an old number, wrote around an automatic recovery. Such an INSERT may be \
                 unpublished",
                self.describe_found()
            )
        });
        let parts = Vec::from_iter(progress.into_iter().chain(found));
        write!(f, "{}", parts.join(", and "))
    }
}

/// A check with the value that the database had for it.
pub struct StoredCheck<'a> {
    client: &'a Client,
    slot: &'a str,
    outbox: &'a str,
    value: Value,
}

impl<'a> StoredCheck<'a> {
    /// Returns `None` if the table has no check.
    pub async fn read(
        client: &'a Client,
        slot: &'a str,
        outbox: &'a str,
    ) -> anyhow::Result<Option<(StoredCheck<'a>, LaterCheck)>> {
        let values = [(&slot as _, Type::TEXT), (&outbox as _, Type::TEXT)];
        let row = client.query_typed_opt(sql_file!("floor/read_check"), &values);
        let Some(row) = row.await.map_err(explain)? else {
            return Ok(None);
        };
        let value: Value = row.try_get("later_check")?;
        let check = LaterCheck::deserialize(&value)?;
        let stored = StoredCheck {
            client,
            slot,
            outbox,
            value,
        };
        Ok(Some((stored, check)))
    }

    /// Stores the check, or removes it if it is settled. Returns `false` if another session has changed it meanwhile.
    pub async fn replace(&mut self, check: &LaterCheck) -> anyhow::Result<bool> {
        let value = serde_json::to_value(check)?;
        let new = (!check.is_settled()).then_some(&value);
        let store = SlotStore::new(self.client, self.slot);
        let is_stored = store.update_later_check(self.outbox, &self.value, new);
        let is_stored = is_stored.await.map_err(explain)?;
        self.value = value;
        Ok(is_stored)
    }
}
