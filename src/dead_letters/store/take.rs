//! Releases the next open dead letters of many held keys, and loads them for sending.
//!
//! # Invariant
//!
//! A key's dead letters are taken in the order of their events, without a gap. If another session has
//! locked one of them, none of that key is taken.

use std::collections::HashMap;

use futures_util::future::try_join;
use tokio_postgres::{Client, Error, Transaction, types::Type};

use super::{BytesMoved, Durability, StoreError, Values, begin, count_of, position_of, read::read};
use crate::{
    core::dead_letter::{
        messages::{OpenOfKey, SlotOwner, Take, Taken},
        rule::Candidate,
        state::Status,
    },
    postgres::client::script::sql_file,
};

/// Takes each key's dead letters in order. They are `replaying` from now on.
pub async fn take(
    client: &mut Client,
    owner: &SlotOwner,
    take: &Take,
    moved: &BytesMoved,
) -> Result<Vec<Taken>, StoreError> {
    let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
    let open = lock_open(&transaction, owner, take).await?;
    let chosen = take.choose(&open);
    let all = || chosen.iter().flat_map(|(letters, _)| *letters);
    let ids: Vec<i64> = all().map(|letter| letter.id).collect();
    let bytes = all().map(|letter| letter.bytes).sum();
    let mut released = HashMap::new();
    if !ids.is_empty() {
        moved.allow(&transaction, bytes).await?;
        let values: Values = &[(&ids, Type::INT8_ARRAY)];
        let release = transaction.execute_typed(sql_file!("dead_letters/release"), values);
        // The two statements share a round trip.
        let (_, all_stored) = try_join(release, read(&transaction, &ids, false)).await?;
        for stored in all_stored {
            released.insert(stored.id, stored.into_sendable(&transaction, moved).await?);
        }
    }
    transaction.commit().await?;
    let reply = chosen.into_iter().map(|(letters, taken)| Taken {
        letters: letters
            .iter()
            .filter_map(|it| released.remove(&it.id))
            .collect(),
        ..taken
    });
    Ok(reply.collect())
}

/// Locks the first open dead letters of each key. It waits for no operator, because all other keys
/// would wait too: a later poll names that key again.
async fn lock_open(
    transaction: &Transaction<'_>,
    owner: &SlotOwner,
    take: &Take,
) -> Result<Vec<OpenOfKey>, Error> {
    let text = sql_file!("dead_letters/lock_first_of_keys");
    let topics: Vec<_> = take.keys.iter().map(|key| &key.topic).collect();
    let keys: Vec<_> = take.keys.iter().map(|key| &key.key).collect();
    let max_rows: Vec<_> = take.keys.iter().map(|key| key.max_rows as i64).collect();
    let values: Values = &[
        (&owner.slot, Type::TEXT),
        (&topics, Type::TEXT_ARRAY),
        (&keys, Type::BYTEA_ARRAY),
        (&max_rows, Type::INT8_ARRAY),
        (&take.tables.only, Type::TEXT),
        (&take.tables.without, Type::TEXT_ARRAY),
        (&take.except, Type::INT8_ARRAY),
        (&(take.count_limit() as i64), Type::INT8),
    ];
    let mut open = vec![OpenOfKey::default(); keys.len()];
    for row in transaction.query_typed(text, values).await? {
        let open = &mut open[row.try_get::<_, i64>("number")? as usize - 1];
        open.count = row.try_get::<_, i64>("total")? as usize;
        let status: Option<Status> = row.try_get("status")?;
        let place = position_of(&row)?;
        if let Some((status, place)) = status.filter(|status| status.is_open()).zip(place) {
            open.first.push(Candidate {
                id: row.try_get("id")?,
                place,
                // One that waits for its resend, or behind a failed resend, must not be sent, just like a dead one.
                status: if row.try_get("waits")? {
                    Status::Dead
                } else {
                    status
                },
                failed: row.try_get("failed")?,
                bytes: count_of(&row, "bytes")?,
            });
        }
    }
    for (open, key) in open.iter_mut().zip(&take.keys) {
        // The statement skips locked rows. Taking the others would leave a gap in the key's order.
        if open.first.len() < open.count.min(key.max_rows) {
            open.first.clear();
        }
        open.first.sort_by_key(|letter| letter.place);
    }
    Ok(open)
}
