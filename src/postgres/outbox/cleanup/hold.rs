//! Finds a *hold*: a reason why published rows stay in a table beyond `keep`. It only explains what the proof in the
//! DELETE enforces. A pass with a hold does not count as a success.

use std::fmt;

use tokio_postgres::{Client, Error, types::Type};

use super::{Limits, statement::interval};
use crate::{
    base::{command_line::walpost, table_name::TableName},
    config::Shard,
    postgres::client::{quote::table, script::sql_file},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hold {
    /// No slot publishes the table.
    NoSlot,
    /// The caller's slot has no position.
    OwnSlot(String, SlotState),
    /// Another slot has no position, or is inactive and more than `keep` behind the caller's.
    OtherSlot(String),
    /// Another shard has no slot, or its slot is as in `OtherSlot`.
    OtherShard(Shard),
    /// This slot has a later check, which has not ended.
    LaterCheck(String),
    /// This open dead letter has neither an event id nor a value of `order_by`.
    DeadLetter(i64),
    /// This table or partition had rows that the stream lacks, and `order_by` cannot identify them.
    Unordered(String),
    /// This table or partition had rows that the stream lacks, and their highest `order_by` is not recorded yet.
    Unrecorded(String),
    /// The table has `where`, and the configuration does not say that no UPDATE changes its result.
    WhereMayChange,
    /// A trigger or a policy has made a DELETE skip removable rows. Only a pass finds this.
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
    if limits.where_may_change {
        return Ok(Some(Hold::WhereMayChange));
    }
    let text = format!(
        sql_file!("cleanup/report/find_holds"),
        keep = interval(limits.keep)
    );
    let values = [&table(outbox), order_by, slot];
    let values = values.each_ref().map(|value| (value as _, Type::TEXT));
    let row = client.query_typed_one(&text, &values).await?;
    let is = |column| row.try_get::<_, bool>(column);
    // The holds that need an operator come before those that end by themselves.
    Ok(Some(if !is("has_slot")? {
        Hold::NoSlot
    } else if let Some(other) = row.try_get::<_, Option<String>>("lagging_slot")? {
        // The fix for a shard uses `--shard`, which reaches only the slots with our name and our group.
        let of_other_groups: Vec<String> = row.try_get("slots_of_other_groups")?;
        let is_ours =
            without_shard(&other) == without_shard(slot) && !of_other_groups.contains(&other);
        let shard = Shard::of_slot(&other).filter(|_| is_ours);
        shard.map_or(Hold::OtherSlot(other), Hold::OtherShard)
    } else if let Some(slot) = row.try_get("checking_slot")? {
        Hold::LaterCheck(slot)
    } else if let Some(id) = row.try_get("nameless_dead_letter")? {
        Hold::DeadLetter(id)
    } else if let Some(name) = row.try_get("unbounded_table")? {
        match row.try_get::<_, Option<u32>>("order_type")? {
            Some(_) => Hold::Unrecorded(name),
            None => Hold::Unordered(name),
        }
    } else if !is("lacks_own_position")? {
        return Ok(None);
    } else if is("is_backfilling")? {
        Hold::OwnSlot(slot.to_owned(), SlotState::Backfilling)
    } else if is("is_starting")? {
        Hold::OwnSlot(slot.to_owned(), SlotState::Starting)
    } else {
        Hold::OwnSlot(slot.to_owned(), SlotState::Lost)
    }))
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
            Hold::WhereMayChange => "clean-up removes no row, because one that meets `where` only since an UPDATE was never published".into(),
            Hold::LaterCheck(slot) => format!(
                "all rows stay until the later check of slot {slot} has ended, which follows an automatic recovery"
            ),
            Hold::Skipped => "published rows stay, because a trigger or a row security policy skips their DELETE".into(),
            Hold::DeadLetter(id) => format!(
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
            Hold::OwnSlot(..) | Hold::LaterCheck(_) => "see `walpost status`".into(),
            Hold::OtherSlot(_) => {
                "run its publisher, or uninstall it with its configuration".into()
            }
            Hold::OtherShard(shard) => {
                format!("run {}", walpost("check").option("--shard", shard).inline())
            }
            Hold::WhereMayChange => "if no UPDATE changes the columns of `where`, set `cleanup.where_is_constant = true`, and otherwise see `walpost docs cleanup`".into(),
            Hold::Skipped => "let the table's BEFORE DELETE triggers return OLD, and its policies allow the DELETE".into(),
            Hold::DeadLetter(id) => format!("replay or ignore it; see {}", walpost("dead-letters show").value(id).inline()),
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
