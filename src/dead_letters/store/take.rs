//! Which letters of a key are released next.

use futures_util::future::try_join;
use tokio_postgres::{Client, Transaction, error::SqlState, types::Type};

use super::{
    BY_POSITION, COLUMNS, Commit, Moved, Refused, SIZE, Values, begin, fetch::letters, place,
};
use crate::{
    core::dead_letter::{
        messages::{Owner, Take, Taken},
        rule::{Candidate, Choice, choose},
        state::Change,
    },
    postgres::slot::letter_status::{OPEN, statement, target},
};

/// By the index: keys may be longer than an index takes.
const OF_KEY: &str = "pg_catalog.sha256(key) = pg_catalog.sha256($4) AND key = $4";

/// Of the tables that the key's order is of.
const OF_TABLES: &str = "($2::text IS NULL OR outbox = $2) AND outbox <> ALL ($6)";

/// Takes letters of one key, in order: they are `replaying` from now on.
pub async fn take(
    client: &mut Client,
    owner: &Owner,
    take: &Take,
    moved: &Moved,
) -> Result<Taken, Refused> {
    let transaction = begin(client, owner, Commit::Local).await?;
    // Reading may stand still meanwhile.
    let hurry = transaction.batch_execute("SET LOCAL lock_timeout = '100ms'");
    let text = statement!(
        "SELECT id, life, position_lsn::text, position_ordinal, status, error_class IS NOT NULL, {SIZE}
         FROM walpost.dead_letter d
         WHERE slot = $1 AND {OF_TABLES} AND topic = $3 AND {OF_KEY} AND {OPEN} AND position_lsn IS NOT NULL AND id <> ALL ($5)
         ORDER BY {BY_POSITION} LIMIT $7 FOR UPDATE"
    );
    let limit = take.max_rows as i64 + 1;
    let values: Values = &[
        (&owner.slot, Type::TEXT),
        (&take.tables.only, Type::TEXT),
        (&take.topic, Type::TEXT),
        (&take.key, Type::BYTEA),
        (&take.except, Type::INT8_ARRAY),
        (&take.tables.without, Type::TEXT_ARRAY),
        (&limit, Type::INT8),
    ];
    let rows = match try_join(hurry, transaction.query_typed(text, values)).await {
        // An operator has one of them locked: a later poll names the key again.
        Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
            return Ok(Taken {
                letters: Vec::new(),
                left: 1,
                ..Default::default()
            });
        }
        answers => answers?.1,
    };
    let mut candidates = Vec::new();
    for row in rows {
        let at = place(row.try_get(1)?, row.try_get(2)?, row.try_get(3)?);
        candidates.extend(at.map(|place| Candidate {
            id: row.get(0),
            place,
            status: row.get(4),
            failed: row.get(5),
            bytes: u64::try_from(row.get::<_, i64>(6)).unwrap_or_default(),
        }));
    }
    let mut taken = Taken {
        letters: Vec::new(),
        left: candidates.len(),
        ..Default::default()
    };
    match choose(&candidates, take.below, take.max_bytes) {
        Choice::Nothing => {}
        Choice::NotYet(first) => taken.not_yet = Some(first),
        Choice::WaitsFor(cause) => taken.waits_for = Some(cause),
        Choice::Take(count) => {
            let count = count.min(take.max_rows);
            let ids: Vec<i64> = candidates[..count].iter().map(|letter| letter.id).collect();
            let bytes = candidates[..count].iter().map(|letter| letter.bytes).sum();
            moved.allow(&transaction, bytes).await?;
            let text = statement!(
                "UPDATE walpost.dead_letter d SET status = {to}, held_behind = NULL, acted_by = session_user, acted_at = pg_catalog.clock_timestamp()
                 WHERE id = ANY ($1) RETURNING {COLUMNS}",
                to = target(Change::Release)
            );
            let values: Values = &[(&ids, Type::INT8_ARRAY)];
            let counted = count_left(&transaction, owner, take, &ids);
            let (rows, left) = try_join(transaction.query_typed(text, values), counted).await?;
            taken.letters = letters(&transaction, &rows, moved).await?;
            taken.letters.sort_by_key(|letter| letter.place);
            taken.left = left;
        }
    }
    transaction.commit().await?;
    Ok(taken)
}

/// More than two batches are as good as many.
async fn count_left(
    transaction: &Transaction<'_>,
    owner: &Owner,
    take: &Take,
    taken: &[i64],
) -> Result<usize, tokio_postgres::Error> {
    let text = statement!(
        "SELECT count(*) FROM (SELECT FROM walpost.dead_letter WHERE slot = $1 AND {OF_TABLES} AND topic = $3 AND {OF_KEY} AND {OPEN}
           AND position_lsn IS NOT NULL AND id <> ALL ($5) AND id <> ALL ($7) LIMIT $8) l"
    );
    let limit = 2 * take.max_rows as i64;
    let values: Values = &[
        (&owner.slot, Type::TEXT),
        (&take.tables.only, Type::TEXT),
        (&take.topic, Type::TEXT),
        (&take.key, Type::BYTEA),
        (&take.except, Type::INT8_ARRAY),
        (&take.tables.without, Type::TEXT_ARRAY),
        (&taken, Type::INT8_ARRAY),
        (&limit, Type::INT8),
    ];
    let row = transaction.query_typed_one(text, values).await?;
    Ok(usize::try_from(row.try_get::<_, i64>(0)?).unwrap_or_default())
}
