//! Table `walpost.dead_letter`, as the publisher reads and writes it.
//!
//! # Invariant
//!
//! Each transaction that writes begins with proof that the slot is still ours, and keeps a take-over
//! waiting until it ends. So a publisher that was paused and superseded changes nothing.

mod fetch;
mod find;
mod giant;
mod load;
mod poll;
mod read;
mod receipted;
mod regroup;
mod remap;
mod resent;
mod retire;
mod take;
mod write;

use tokio_postgres::{
    Client, Error, Row, Transaction,
    types::{ToSql, Type},
};

pub use self::{
    fetch::fetch,
    find::{OutboxSource, OutboxTables, find_event},
    giant::BytesMoved,
    load::{DeadLetterLoader, load_all},
    poll::{PacedCounts, opened, poll},
    receipted::resolve_receipted,
    remap::Remapping,
    resent::ResentRowLoader,
    retire::retire,
    take::take,
    write::write,
};

use crate::{
    core::{
        dead_letter::messages::SlotOwner,
        record::stored::LogPosition,
        wal::position::{Lsn, Position},
    },
    postgres::client::{error::without_data, script::sql_file},
};

/// A statement whose parameters have their types needs one round trip instead of two.
pub(super) type Values<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// Why nothing was written.
#[derive(Debug)]
pub enum StoreError {
    /// Another publisher took the slot over.
    Fenced,
    Sql(Error),
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        StoreError::Sql(error)
    }
}

/// Whether a commit waits for a synchronous standby. Only one that lets the slot pass a row must.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Durability {
    AsConfigured,
    ThisServerOnly,
}

/// Begins a transaction during which the slot stays ours.
async fn begin<'a>(
    client: &'a mut Client,
    owner: &SlotOwner,
    durability: Durability,
) -> Result<Transaction<'a>, StoreError> {
    let transaction = client.transaction().await?;
    fence(&transaction, owner, durability).await?;
    Ok(transaction)
}

/// Fails unless the slot is ours, and keeps it so until the transaction ends.
async fn fence(
    transaction: &Transaction<'_>,
    owner: &SlotOwner,
    durability: Durability,
) -> Result<(), StoreError> {
    let values: Values = &[
        (&owner.slot, Type::TEXT),
        (&owner.epoch, Type::INT8),
        (&owner.timeline.cast_signed(), Type::INT4),
        (&(durability == Durability::ThisServerOnly), Type::BOOL),
    ];
    let ours = transaction
        .query_typed_opt(sql_file!("dead_letters/fence"), values)
        .await?;
    ours.map(drop).ok_or(StoreError::Fenced)
}

/// Returns the end of the written WAL. It lies after our commits, because none is asynchronous. An idle
/// standby may not reach the insert position soon, and the flush position can need another privilege.
async fn wal_end(client: &Client) -> Result<Lsn, Error> {
    let text = "SELECT pg_catalog.pg_current_wal_lsn()::text AS lsn";
    let row = client.query_typed_one(text, &[]).await?;
    Ok(row.try_get::<_, &str>("lsn")?.parse().unwrap_or(Lsn::ZERO))
}

/// Returns the server's message, without the data that it may quote.
fn reason(error: &Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| error.to_string(), without_data)
}

/// Reads where a dead letter's event was committed. A resend has no position.
fn position_of(row: &Row) -> Result<Option<LogPosition>, Error> {
    let generation: Option<i32> = row.try_get("life")?;
    let commit: Option<&str> = row.try_get("position_lsn")?;
    let ordinal: Option<i32> = row.try_get("position_ordinal")?;
    Ok(generation.and_then(|generation| {
        let position = Position {
            commit: commit?.parse().ok()?,
            ordinal: u32::try_from(ordinal?).ok()?,
        };
        Some(LogPosition {
            generation,
            position,
        })
    }))
}

fn count_of(row: &Row, column: &str) -> Result<u64, Error> {
    row.try_get(column).map(i64::cast_unsigned)
}
