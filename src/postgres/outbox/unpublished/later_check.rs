//! The *later check* reads the rows that a backfill has not searched, because they lie at or below its [floor](super::floor). It runs
//! beside the stream, and *finds* each row there that the gap's first transaction or a later one has written.
//!
//! # Invariants
//!
//! - A found row is never published unasked, because it may only have been updated. An operator's `recover` decides.
//! - Clean-up deletes nothing while the record exists. It ends when all rows are read, and none is found or an operator has accepted
//!   those that are. A request that searches the whole table from the same transaction on ends it too.
//!
//! A second recovery adds its floor, and the check starts again. Each floor keeps its own transaction, because the rows between two
//! floors were written after the first gap.

use std::{collections::BTreeMap, fmt};

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_postgres::{Client, types::Type};

use super::wanted::wanted_rows;
use crate::{
    core::record::row::Reread,
    os::terminal::quantity,
    postgres::{
        client::{
            error::explain,
            predicate::{Predicate, predicate},
            script::sql_file,
        },
        outbox::{
            read::{Scope, Walk},
            reader::Reader,
        },
        slot::{
            backfill::{BackfillStart, Wanted},
            store::SlotStore,
        },
    },
};

/// At most this many found rows are named.
const NAMED_ROWS: usize = 10;

/// Column `later_check` of `walpost.backfill`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaterCheck {
    /// The column whose values all numbers here are.
    pub order_by: String,
    /// The floors, by the first transactions of their gaps.
    floors: BTreeMap<u64, i64>,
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

    /// Returns a walk over the rows that are left. It selects those that are to be found.
    pub fn walk<'a>(&self, reader: &'a Reader) -> anyhow::Result<Walk<'a>> {
        ensure!(
            reader.order_by().name == self.order_by,
            "the floor is a number of column {}: set `order_by` back to that until the check has ended, or run `walpost recover --all`",
            self.order_by
        );
        let n = reader.order_by().quoted();
        let mut is_found = Predicate::None;
        for (&xid, floor) in &self.floors {
            let wanted = Wanted {
                since: BackfillStart::transaction(xid),
                reason: Reread::Recover,
                // They are no events. A recovery with such a row in its gap has asked, and has no floor.
                skips_quiet_since: Some(xid),
            };
            is_found = is_found.or(predicate!("{n} <= {floor}").and(wanted_rows(reader, wanted)?));
        }
        let after = self.checked_to.map(|number| predicate!("{n} > {number}"));
        let values = predicate!("{n} <= {}", self.highest_floor());
        let mut scope = Scope::events(reader, values.and(after.unwrap_or(Predicate::All)));
        scope.filter.narrow(is_found);
        Ok(Walk::to_the_end(reader, scope))
    }

    /// Reads the next range of that walk.
    pub async fn step(&mut self, reader: &Reader, walk: &mut Walk<'_>) -> anyhow::Result<()> {
        let column = format!("{}::int8 AS n", reader.order_by().quoted());
        let select = format!(
            "SELECT count(*) AS rows, array(SELECT n FROM range_rows ORDER BY 1 LIMIT {NAMED_ROWS}) AS numbers FROM range_rows"
        );
        let mut edge = None;
        if let Some(row) = walk.aggregate(&column, &select).await? {
            self.found_rows += row.try_get::<_, i64>("rows")?.unsigned_abs();
            self.found.extend(row.try_get::<_, Vec<i64>>("numbers")?);
            self.found.truncate(NAMED_ROWS);
            edge = row.try_get::<_, Option<&str>>("edge")?.map(str::parse);
        }
        self.checked_to = Some(edge.transpose()?.unwrap_or(self.highest_floor()));
        Ok(())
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
