//! Releases the next dead letters of many keys, with one statement that reads and one that writes.

use std::collections::HashMap;

use tokio_postgres::{Client, Error, Transaction, types::Type};

use super::{
    AWAITS_RESEND, BY_POSITION, COLUMNS, Commit, Moved, Refused, SIZE, Values, begin,
    fetch::letters, place, regroup::awaited,
};
use crate::{
    core::dead_letter::{
        messages::{OpenOfKey, Owner, Take, Taken},
        rule::Candidate,
        state::{Change, Status},
    },
    postgres::slot::letter_status::{OPEN, statement, target},
};

/// Takes each key's dead letters in order. They are `replaying` from now on.
pub async fn take(
    client: &mut Client,
    owner: &Owner,
    take: &Take,
    moved: &Moved,
) -> Result<Vec<Taken>, Refused> {
    let transaction = begin(client, owner, Commit::Local).await?;
    let open = lock_open(&transaction, owner, take).await?;
    let chosen = take.choose(&open);
    let all = || chosen.iter().flat_map(|(letters, _)| *letters);
    let ids: Vec<i64> = all().map(|letter| letter.id).collect();
    let bytes = all().map(|letter| letter.bytes).sum();
    let mut released = HashMap::new();
    if !ids.is_empty() {
        moved.allow(&transaction, bytes).await?;
        let text = statement!(
            "UPDATE walpost.dead_letter d SET status = {to}, held_behind = NULL, acted_by = session_user, acted_at = pg_catalog.clock_timestamp()
             WHERE id = ANY ($1) RETURNING {COLUMNS}",
            to = target(Change::Release)
        );
        let rows = transaction
            .query_typed(text, &[(&ids, Type::INT8_ARRAY)])
            .await?;
        let letters = letters(&transaction, &rows, moved).await?;
        released.extend(letters.into_iter().map(|letter| (letter.id, letter)));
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
    owner: &Owner,
    take: &Take,
) -> Result<Vec<OpenOfKey>, Error> {
    // The index has the key's hash, because a key may be longer than an index entry.
    let text = statement!(
        "SELECT k.number, o.total, o.id, l.*
         FROM unnest($2, $3, $4) WITH ORDINALITY k (topic, key, max_rows, number)
           CROSS JOIN LATERAL (
             SELECT id, pg_catalog.count(*) OVER () AS total FROM (
               SELECT id, {BY_POSITION} FROM walpost.dead_letter d
               WHERE slot = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(k.key) AND d.key = k.key AND d.topic = k.topic
                 AND ($5 IS NULL OR outbox = $5) AND outbox <> ALL ($6) AND {OPEN} AND position_lsn IS NOT NULL AND id <> ALL ($7)
               ORDER BY {BY_POSITION} LIMIT $8) d
             ORDER BY {BY_POSITION} LIMIT k.max_rows) o
           LEFT JOIN LATERAL (
             SELECT life, position_lsn::text, position_ordinal, status, error_class IS NOT NULL AS failed, {SIZE} AS bytes,
               {awaited} IS NOT NULL OR {AWAITS_RESEND} AS waits
             FROM walpost.dead_letter d WHERE d.id = o.id FOR UPDATE SKIP LOCKED) l ON true",
        awaited = awaited("d")
    );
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
        let place = place(
            row.try_get("life")?,
            row.try_get("position_lsn")?,
            row.try_get("position_ordinal")?,
        );
        if let Some((status, place)) = status.filter(|status| status.is_open()).zip(place) {
            open.first.push(Candidate {
                id: row.try_get("id")?,
                place,
                // It waits for its resend, or for an operator as the one before it does.
                status: if row.try_get("waits")? {
                    Status::Dead
                } else {
                    status
                },
                failed: row.try_get("failed")?,
                bytes: row.try_get::<_, i64>("bytes")?.cast_unsigned(),
            });
        }
    }
    for (open, key) in open.iter_mut().zip(&take.keys) {
        if open.first.len() < open.count.min(key.max_rows) {
            open.first.clear();
        }
        open.first.sort_by_key(|letter| letter.place);
    }
    Ok(open)
}
