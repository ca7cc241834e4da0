//! Finds what keeps published rows in a table beyond `keep`. A pass that is held back is no success.

use std::fmt;

use tokio_postgres::{Client, Error, types::Type};

use super::{Limits, updates};
use crate::{
    base::{command_line::walpost, table_name::TableName},
    config::Shard,
    postgres::client::quote::table,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hold {
    NoSlot,
    /// The caller's slot has no position.
    OwnSlot(String, SlotState),
    /// Another slot has no position, or is inactive and more than `keep` behind the caller's.
    OtherSlot(String),
    /// The same of another shard, which may also have no slot.
    OtherShard(Shard),
    /// This open dead letter has neither an event id nor a value of `order_by`.
    Letter(i64),
    /// This table or partition had rows that the stream lacks, and `order_by` cannot identify them.
    Unordered(String),
    /// The same with an `order_by` that can, once its highest value is recorded.
    Unrecorded(String),
    /// The table has `where`, and rows of it were updated.
    Updated,
    /// A DELETE has left rows that it named, without an error. Only a pass finds this.
    Skipped,
}

/// Why a slot has no position that clean-up can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// A backfill has rows left to read.
    Backfilling,
    /// The publisher has recorded no position since the slot was created or a backfill ended.
    Starting,
    /// It is missing, invalidated or moved.
    Lost,
}

/// Returns one hold on a table, if there is any. `slot` is the caller's own. Reads no row of the
/// table and writes nothing.
pub async fn find(
    client: &Client,
    outbox: &TableName,
    order_by: &str,
    limits: &Limits,
    slot: &str,
) -> Result<Option<Hold>, Error> {
    let text = format!(
        "WITH t (oid, keep) AS (SELECT $1::pg_catalog.regclass, interval '{} milliseconds'),
           h AS MATERIALIZED (SELECT h.* FROM t, walpost.horizon(t.oid) h),
           undecided AS (SELECT p.order_type, CASE WHEN (SELECT c.above IS NULL OR c.above <> '' AND p.order_type IS NULL FROM walpost.coverage(t.oid) c)
               THEN t.oid ELSE p.partition::pg_catalog.regclass END::text AS name
             FROM t, walpost.proof(t.oid, t.keep, $2) p WHERE p.above = 'Infinity' AND p.outbox IS NOT NULL ORDER BY p.partition LIMIT 1)
         SELECT EXISTS (SELECT FROM h), EXISTS (SELECT FROM h WHERE slot = $3 AND lsn IS NULL),
           (SELECT min(slot) FROM h WHERE slot <> $3 AND (lsn IS NULL
             OR lsn < (SELECT own.lsn FROM t, walpost.horizon(t.oid, t.keep) own WHERE own.slot = $3)
               AND NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = h.slot AND active))),
           (SELECT walpost.nameless_letter(oid) FROM t),
           (SELECT name FROM undecided), (SELECT order_type FROM undecided),
           EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = $3 AND b.read_to IS NULL),
           EXISTS (SELECT FROM walpost.slot s WHERE s.slot = $3 AND (s.confirmed_lsn IS NULL
             OR EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND b.read_to > s.confirmed_lsn))),
           ARRAY(SELECT o.slot FROM walpost.slot o JOIN walpost.slot s ON s.slot = $3 AND s.group_name <> o.group_name)",
        limits.keep.as_millis()
    );
    let values = [&table(outbox), order_by, slot];
    let values = values.each_ref().map(|value| (value as _, Type::TEXT));
    let row = client.query_typed_one(&text, &values).await?;
    let (has_slot, lacks_position): (bool, bool) = (row.try_get(0)?, row.try_get(1)?);
    // What needs an operator comes before what passes by itself.
    Ok(if !has_slot {
        Some(Hold::NoSlot)
    } else if limits.minds_updates && updates::seen(client, outbox).await? {
        Some(Hold::Updated)
    } else if let Some(other) = row.try_get::<_, Option<String>>(2)? {
        // `--shard` reaches only the slots with our name and our group.
        let is_ours = without_shard(&other) == without_shard(slot)
            && !row.try_get::<_, Vec<String>>(8)?.contains(&other);
        let shard = Shard::of_slot(&other).filter(|_| is_ours);
        Some(shard.map_or(Hold::OtherSlot(other), Hold::OtherShard))
    } else if let Some(letter) = row.try_get(3)? {
        Some(Hold::Letter(letter))
    } else if let Some(name) = row.try_get(4)? {
        if row.try_get::<_, Option<u32>>(5)?.is_some() {
            Some(Hold::Unrecorded(name))
        } else {
            Some(Hold::Unordered(name))
        }
    } else {
        let (is_backfilling, is_starting): (bool, bool) = (row.try_get(6)?, row.try_get(7)?);
        let state = if is_backfilling {
            SlotState::Backfilling
        } else if is_starting {
            SlotState::Starting
        } else {
            SlotState::Lost
        };
        lacks_position.then(|| Hold::OwnSlot(slot.to_owned(), state))
    })
}

fn without_shard(slot: &str) -> &str {
    let name = Shard::of_slot(slot).and_then(|shard| slot.strip_suffix(&shard.suffix()));
    name.unwrap_or(slot)
}

impl Hold {
    pub fn cause(&self) -> String {
        match self {
            Hold::NoSlot => "no slot publishes this table, so its rows stay".into(),
            Hold::OwnSlot(slot, SlotState::Backfilling) => {
                format!("all rows stay until slot {slot} has finished its backfill")
            }
            Hold::OwnSlot(slot, SlotState::Starting) => {
                format!("all rows stay until the first position of slot {slot} is recorded")
            }
            Hold::OwnSlot(slot, SlotState::Lost) => {
                format!("slot {slot} holds all rows back: it is lost, or another program moved it")
            }
            Hold::OtherSlot(slot) => format!(
                "slot {slot} holds published rows back: no publisher reads it, or it is lost or has a backfill to finish"
            ),
            Hold::OtherShard(shard) => format!(
                "shard {shard} holds published rows back: it is not initialised, no publisher reads it, or it is lost or has a backfill \
                 to finish"
            ),
            Hold::Updated => "all rows stay, because rows were updated: one that meets `where` only since an UPDATE was never published".into(),
            Hold::Skipped => "published rows stay, because a trigger or a row security policy skips their DELETE".into(),
            Hold::Letter(id) => format!(
                "dead letter {id} holds all rows back: it has no event id and no `order_by` that would identify its row"
            ),
            Hold::Unordered(name) | Hold::Unrecorded(name) => format!(
                "published rows of {name} stay: it may have rows from before the slot or from before it was attached, and only numbers or \
                 times in `order_by` tell them apart"
            ),
        }
    }

    pub fn fix(&self) -> String {
        match self {
            Hold::NoSlot => "run `walpost init`".into(),
            Hold::OwnSlot(_, SlotState::Starting) => "`walpost run` records it within about a minute".into(),
            Hold::OwnSlot(..) => "see `walpost status`".into(),
            Hold::OtherSlot(_) => {
                "run its publisher, or uninstall it with its configuration".into()
            }
            Hold::OtherShard(shard) => {
                format!("run {}", walpost("check").option("--shard", shard).inline())
            }
            Hold::Updated => "if no UPDATE changes the columns of `where`, set `cleanup.where_is_constant = true`; otherwise see `walpost docs cleanup`".into(),
            Hold::Skipped => "let the table's BEFORE DELETE triggers return OLD, and its policies allow the DELETE".into(),
            Hold::Letter(id) => format!("replay or ignore it; see {}", walpost("dead-letters show").value(id).inline()),
            Hold::Unordered(_) | Hold::Unrecorded(_) => {
                "remove those rows with `walpost cleanup --before-slot`, or publish them with `walpost init --include-existing`".into()
            }
        }
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause(), self.fix())
    }
}
