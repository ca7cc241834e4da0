//! Loads dead letters that a poll has named for sending, within a bound on their bytes.

use tokio_postgres::{Client, types::Type};

use super::{BytesMoved, Durability, StoreError, Values, begin, count_of, read::read};
use crate::{
    core::dead_letter::{
        messages::{DeadLetter, SlotOwner},
        state::Status,
    },
    postgres::client::script::sql_file,
};

/// Returns the first of these dead letters, in the order of their events, that fit `max_bytes`. A
/// larger one comes alone. One that is no longer `replaying` is left out: an operator has ignored it.
pub async fn fetch(
    client: &mut Client,
    owner: &SlotOwner,
    ids: &[i64],
    max_bytes: u64,
    moved: &BytesMoved,
) -> Result<Vec<DeadLetter>, StoreError> {
    let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
    let values: Values = &[(&owner.slot, Type::TEXT), (&ids, Type::INT8_ARRAY)];
    let sizes = transaction.query_typed(sql_file!("dead_letters/replaying_sizes"), values);
    let mut fitting = Vec::new();
    let mut bytes = 0;
    for row in sizes.await? {
        let size = count_of(&row, "bytes")?;
        if bytes + size > max_bytes && !fitting.is_empty() {
            break;
        }
        bytes += size;
        fitting.push(row.try_get("id")?);
    }
    moved.allow(&transaction, bytes).await?;
    let mut fetched = Vec::new();
    for stored in read(&transaction, &fitting, false).await? {
        if stored.status == Status::Replaying {
            fetched.push(stored.into_sendable(&transaction, moved).await?);
        }
    }
    transaction.commit().await?;
    Ok(fetched)
}
