//! What is written of letters: rows that are kept, and how letters fared that were sent.

use std::{borrow::Cow, iter::repeat_n, time::SystemTime};

use futures_util::future::{try_join, try_join_all};
use serde_json::Value;
use tokio_postgres::{
    Client, Row, Statement, Transaction,
    error::SqlState,
    types::{ToSql, Type},
};

use super::{BY_POSITION, Commit, Moved, Refused, Values, begin, giant, lsn, reason};
use crate::{
    core::{
        dead_letter::{
            messages::{Failure, Fate, NewDeadLetter, Noted, Owner, Write},
            rule,
            state::Change,
        },
        record::{
            row::Reread,
            stored::{
                LogPosition, Raw, StoredRecord, as_ascii, headers_of_reread, headers_to_json,
            },
        },
        wal::position::Lsn,
    },
    postgres::slot::letter_status::{HELD, OPEN, allows, statement, target},
};

/// Writes all that the database takes, in order, and tells what became of each. One that it refuses
/// for its data keeps no other from being written: the batch is halved until that one is alone.
pub async fn write(
    client: &mut Client,
    owner: &Owner,
    writes: &[Write],
    ascii: bool,
    moved: &Moved,
) -> Result<(Lsn, Vec<Fate>), Refused> {
    let mut fates = Vec::with_capacity(writes.len());
    let mut durable = Lsn::ZERO;
    let mut parts = vec![writes];
    while let Some(part) = parts.pop() {
        match (write_all(client, owner, part, ascii, moved).await, part) {
            (Ok((at, noted)), _) => {
                durable = at;
                fates.extend(noted.into_iter().map(Fate::Written));
            }
            (Err(Refused::Sql(error)), [_]) if is_of_data(&error) => {
                fates.push(Fate::Refused(reason(&error)));
            }
            (Err(Refused::Sql(error)), [_, _, ..]) if is_of_data(&error) || is_of_batch(&error) => {
                let (first, second) = part.split_at(part.len() / 2);
                parts.extend([second, first]);
            }
            (Err(refused), _) => return Err(refused),
        }
    }
    Ok((durable, fates))
}

/// Data exceptions, violated constraints and exceeded limits: what is written is at fault.
fn is_of_data(error: &tokio_postgres::Error) -> bool {
    let class = error.code().and_then(|code| code.code().get(..2));
    matches!(class, Some("22" | "23" | "54"))
}

/// The batch takes too long, or another of its statements failed before.
fn is_of_batch(error: &tokio_postgres::Error) -> bool {
    let code = error.code();
    code == Some(&SqlState::QUERY_CANCELED) || code == Some(&SqlState::IN_FAILED_SQL_TRANSACTION)
}

/// Writes all of it or nothing; where the log stood when it was durable, and each letter that failed.
/// Written twice it is the same as written once. `ascii`: the database may have no character for
/// what letters say.
async fn write_all(
    client: &mut Client,
    owner: &Owner,
    writes: &[Write],
    ascii: bool,
    moved: &Moved,
) -> Result<(Lsn, Vec<Option<Noted>>), Refused> {
    let transaction = begin(client, owner, Commit::Durable).await?;
    let bytes = writes.iter().map(Write::weight).sum::<usize>();
    moved.allow(&transaction, bytes as u64).await?;
    let mut new_letter = None;
    if writes
        .iter()
        .any(|it| matches!(it, Write::NewDeadLetter(_)))
    {
        new_letter = Some(transaction.prepare(insert_new()).await?);
    }
    // A held key is free only once its letters are resolved faster than its rows come: neighbours share a statement.
    let runs = || writes.chunk_by(|a, b| resolved(a).is_some() && resolved(b).is_some());
    // All on their way at once. They keep their order, so a held letter finds the one it waits behind.
    let each = runs().map(|run| {
        let (transaction, new_letter) = (&transaction, &new_letter);
        async move {
            match &run[0] {
                Write::NewDeadLetter(row) => {
                    let insert = new_letter.as_ref().expect("it is prepared above");
                    write_new(transaction, insert, owner, row, ascii).await
                }
                Write::Resolve { .. } => {
                    let ids: Vec<i64> = run.iter().filter_map(resolved).collect();
                    let values: Values = &[(&ids, Type::INT8_ARRAY)];
                    let close =
                        include_str!("../../../sql/queries/dead_letters/close_originals.sql");
                    let resolved = transaction.execute_typed(resolve(), values);
                    try_join(resolved, transaction.execute_typed(close, values))
                        .await
                        .map(|_| None)
                }
                Write::Fail(failure) => write_failure(transaction, failure, ascii).await,
                Write::Return { id, behind } => {
                    let (generation, commit, ordinal) = parts(behind);
                    let values: Values = &[
                        (id, Type::INT8),
                        (&generation, Type::INT4),
                        (&commit, Type::TEXT),
                        (&ordinal, Type::INT4),
                    ];
                    transaction
                        .execute_typed(hold(), values)
                        .await
                        .map(|_| None)
                }
                Write::Move { id, place } => {
                    let (generation, commit, ordinal) = parts(place);
                    let values: Values = &[
                        (id, Type::INT8),
                        (&generation, Type::INT4),
                        (&commit, Type::TEXT),
                        (&ordinal, Type::INT4),
                    ];
                    transaction
                        .execute_typed(move_to(), values)
                        .await
                        .map(|_| None)
                }
            }
        }
    });
    let noted = runs().zip(try_join_all(each).await?);
    let noted = noted.flat_map(|(run, noted)| repeat_n(noted, run.len()));
    let noted = noted.collect();
    transaction.commit().await?;
    let text = "SELECT pg_catalog.pg_current_wal_insert_lsn()::text";
    let row = client.query_typed_one(text, &[]).await?;
    Ok((lsn(row.try_get(0)?).unwrap_or(Lsn::ZERO), noted))
}

fn parts(place: &LogPosition) -> (i32, String, i32) {
    let ordinal = i32::try_from(place.position.ordinal).unwrap_or(i32::MAX);
    (place.generation, place.position.commit.to_string(), ordinal)
}

fn resolved(write: &Write) -> Option<i64> {
    match write {
        Write::Resolve { id } => Some(*id),
        _ => None,
    }
}

/// Also deletes the values of unmapped columns. Column `payload` has the giant values of `raw`.
/// Failed resends of the event are closed, because a later replay would put it behind newer events.
pub(super) fn resolve() -> &'static str {
    statement!(
        "WITH sent AS (UPDATE walpost.dead_letter SET status = {to}, next_retry_at = NULL, held_behind = NULL, attempts = attempts + 1,
          former_topic = NULL, former_key = NULL,
          raw = CASE WHEN raw IS NOT NULL AND source_row ? 'unmapped' THEN raw - {unmapped} ELSE raw END,
          payload = CASE WHEN raw IS NULL OR payload IS NULL OR (raw - {unmapped}) @? '$.*.in_payload' THEN payload END,
          source_row = CASE WHEN source_row ?& ARRAY['columns', 'unmapped']
            THEN pg_catalog.jsonb_set(source_row, ARRAY['columns'], (source_row -> 'columns') - {unmapped}) ELSE source_row END
        WHERE id = ANY ($1) AND {from} RETURNING slot, outbox, event_id, error_class)
        UPDATE walpost.dead_letter SET status = {ignored}, next_retry_at = NULL, acted_by = session_user, acted_at = pg_catalog.clock_timestamp()
        WHERE id = ANY (ARRAY(SELECT r.id FROM sent, LATERAL (
          SELECT id FROM walpost.dead_letter WHERE event_id = sent.event_id AND (slot = sent.slot AND error_class = 'resend' AND {failed}
            AND (outbox = sent.outbox OR '' IN (outbox, sent.outbox))) IS TRUE FOR UPDATE SKIP LOCKED) r WHERE sent.error_class IS NOT NULL))",
        ignored = target(Change::Ignore),
        failed = allows(Change::Replay),
        unmapped = "ARRAY(SELECT pg_catalog.jsonb_array_elements_text(source_row -> 'unmapped'))",
        to = target(Change::Resolve),
        from = allows(Change::Resolve)
    )
}

fn hold() -> &'static str {
    statement!(
        "UPDATE walpost.dead_letter d SET status = {to}, held_behind = (SELECT c.id FROM walpost.dead_letter c
          WHERE c.slot = d.slot AND c.life = $2 AND c.position_lsn = $3::text::pg_catalog.pg_lsn AND c.position_ordinal = $4)
        WHERE d.id = $1 AND d.{from}",
        to = target(Change::Return),
        from = allows(Change::Return)
    )
}

fn move_to() -> &'static str {
    statement!(
        "UPDATE walpost.dead_letter SET life = $2, position_lsn = $3::text::pg_catalog.pg_lsn, position_ordinal = $4
        WHERE id = $1 AND {OPEN}"
    )
}

/// A row that was read again and whose letter is resolved is kept once more: its key is held again.
fn insert_new() -> &'static str {
    statement!(
        "INSERT INTO walpost.dead_letter AS d (slot, life, outbox, event_id, position_lsn, position_ordinal, committed_at, topic, partition, key,
              headers, record_ms, payload, raw, status, error_class, error_code, error_text, first_failed_at, last_failed_at, next_retry_at, order_by,
              source_row, mapped_by, error_summary, held_behind)
            SELECT $1, $2, $3, $4, $5::text::pg_catalog.pg_lsn, $6, '2000-01-01 00:00:00+00'::timestamptz + $7::bigint * interval '1 microsecond', $8, $9, $10,
              $11::jsonb, $12, $13, $14::jsonb, $15, $16, $17, $18, f.at, f.at, pg_catalog.clock_timestamp() + $19::float8 * interval '1 second', $23, $24::jsonb, $25, $26,
              (SELECT c.id FROM walpost.dead_letter c
               WHERE c.slot = $1 AND c.life = $20 AND c.position_lsn = $21::text::pg_catalog.pg_lsn AND c.position_ordinal = $22)
            FROM (SELECT CASE WHEN $16::text IS NOT NULL THEN pg_catalog.clock_timestamp() END AS at) f
            ON CONFLICT (slot, life, position_lsn, position_ordinal) DO UPDATE SET status = excluded.status, error_class = excluded.error_class,
              error_code = excluded.error_code, error_text = excluded.error_text, error_summary = excluded.error_summary, attempts = 0,
              first_failed_at = coalesce(d.first_failed_at, excluded.first_failed_at), last_failed_at = excluded.last_failed_at,
              next_retry_at = excluded.next_retry_at, held_behind = excluded.held_behind,
              topic = excluded.topic, partition = excluded.partition, key = excluded.key, headers = excluded.headers, record_ms = excluded.record_ms,
              payload = excluded.payload, raw = excluded.raw, source_row = excluded.source_row, mapped_by = excluded.mapped_by
            WHERE d.{from}
            RETURNING d.id, d.attempts, d.first_failed_at, d.last_failed_at",
        from = allows(Change::FailAgain)
    )
}

fn noted(row: Option<Row>) -> Result<Option<Noted>, tokio_postgres::Error> {
    let Some(row) = row else { return Ok(None) };
    let time = |index| -> Result<Option<jiff::Timestamp>, tokio_postgres::Error> {
        let at: Option<SystemTime> = row.try_get(index)?;
        Ok(at.and_then(|at| at.try_into().ok()))
    };
    Ok(Some(Noted {
        id: row.try_get(0)?,
        attempts: row.try_get(1)?,
        first_failed_at: time(2)?,
        last_failed_at: time(3)?,
    }))
}

/// With what the database does not take as `\u{…}`.
fn plain(text: &str, ascii: bool) -> Cow<'_, str> {
    let takes = |c: char| c != '\0' && (!ascii || c.is_ascii());
    if text.chars().all(takes) {
        return text.into();
    }
    let mut plain = String::new();
    for c in text.chars() {
        match takes(c) {
            true => plain.push(c),
            false => plain.extend(c.escape_unicode()),
        }
    }
    plain.into()
}

/// The content that is stored as jsonb.
pub(super) struct JsonColumns {
    pub headers: Option<Value>,
    pub raw: Option<Value>,
}

impl JsonColumns {
    pub fn of_record(record: &StoredRecord, ascii: bool) -> Self {
        JsonColumns {
            headers: Some(storable(headers_to_json(&record.headers), ascii)),
            raw: None,
        }
    }

    pub fn of_row(raw: Option<&Raw>, reread: Option<Reread>, ascii: bool) -> Self {
        JsonColumns {
            headers: reread.map(|reread| headers_to_json(&headers_of_reread(reread))),
            raw: raw.map(|raw| storable(raw.columns.clone(), ascii)),
        }
    }
}

fn storable(json: Value, ascii: bool) -> Value {
    if ascii { as_ascii(json) } else { json }
}

async fn write_new(
    transaction: &Transaction<'_>,
    statement: &Statement,
    owner: &Owner,
    new_letter: &NewDeadLetter,
    ascii: bool,
) -> Result<Option<Noted>, tokio_postgres::Error> {
    let (generation, commit, ordinal) = parts(&new_letter.place);
    let stored = new_letter.stored.as_ref();
    let json = match stored {
        Some(record) => JsonColumns::of_record(record, ascii),
        None => JsonColumns::of_row(new_letter.raw.as_ref(), new_letter.reread, ascii),
    };
    let event_id = new_letter.event_id.as_deref().map(|id| plain(id, ascii));
    let fault = new_letter.fault.as_ref();
    let status = rule::first_status(new_letter.behind.is_some()).name();
    let behind = new_letter.behind.as_ref().map(parts);
    let long = new_letter.raw.as_ref().and_then(|raw| raw.long.as_deref());
    let payload = stored.and_then(|stored| stored.payload.as_deref()).or(long);
    let values: &[&(dyn ToSql + Sync)] = &[
        &owner.slot,
        &generation,
        &new_letter.outbox,
        &event_id,
        &commit,
        &ordinal,
        &new_letter.committed_at.micros(),
        &plain(&new_letter.topic, ascii),
        &stored
            .and_then(|stored| stored.partition)
            .or(new_letter.partition),
        &new_letter.key,
        &json.headers,
        &stored.map(|stored| stored.timestamp),
        &giant::beside(payload),
        &json.raw,
        &status,
        &fault.map(|fault| fault.class.name()),
        &fault.map(|fault| fault.code.as_str()),
        &fault.map(|fault| plain(&fault.text, ascii)),
        &new_letter.retry_after.map(|after| after.as_secs_f64()),
        &behind.as_ref().map(|behind| behind.0),
        &behind.as_ref().map(|behind| behind.1.as_str()),
        &behind.as_ref().map(|behind| behind.2),
        &new_letter.order_by,
        &new_letter
            .source
            .as_ref()
            .map(|source| source.to_json(ascii)),
        &new_letter.mapped_by,
        &fault.map(|fault| plain(&fault.summary, ascii)),
    ];
    let noted = noted(transaction.query_opt(statement, values).await?)?;
    if let Some(noted) = &noted {
        giant::add(transaction, noted.id, payload).await?;
    }
    Ok(noted)
}

async fn write_failure(
    transaction: &Transaction<'_>,
    failure: &Failure,
    ascii: bool,
) -> Result<Option<Noted>, tokio_postgres::Error> {
    let text = statement!(
        "UPDATE walpost.dead_letter d SET status = $2, attempts = attempts + $8,
          error_class = CASE WHEN position_lsn IS NULL THEN 'resend' ELSE $3 END, error_code = $4, error_text = $5, error_summary = $9,
          first_failed_at = coalesce(first_failed_at, f.at), last_failed_at = f.at,
          next_retry_at = f.at + $6::float8 * interval '1 second', held_behind = NULL
        FROM (SELECT pg_catalog.clock_timestamp() AS at) f
        WHERE id = $1 AND {from} AND attempts = $7
        RETURNING d.id, d.attempts, d.first_failed_at, d.last_failed_at",
        from = allows(Change::Fail)
    );
    let status = failure.change().target().name();
    let fault = &failure.fault;
    let retry_after = failure.retry_after.map(|after| after.as_secs_f64());
    let values: Values = &[
        (&failure.id, Type::INT8),
        (&status, Type::TEXT),
        (&fault.class.name(), Type::TEXT),
        (&fault.code, Type::TEXT),
        (&plain(&fault.text, ascii), Type::TEXT),
        (&retry_after, Type::FLOAT8),
        (&failure.attempts, Type::INT4),
        (&i32::from(failure.spends), Type::INT4),
        (&plain(&fault.summary, ascii), Type::TEXT),
    ];
    let changed = noted(transaction.query_typed_opt(text, values).await?)?;
    if changed.is_some() && failure.holds {
        // Of very many only the first, and none that an operator has locked: what they wait behind is only told.
        let text = statement!(
            "UPDATE walpost.dead_letter SET held_behind = $1
            WHERE id IN (SELECT d.id FROM walpost.dead_letter f JOIN walpost.dead_letter d ON d.slot = f.slot AND pg_catalog.sha256(d.key) = pg_catalog.sha256(f.key)
                AND d.key = f.key AND d.topic = f.topic AND d.{OPEN}
              WHERE f.id = $1 AND d.{HELD} ORDER BY {BY_POSITION} LIMIT 1000 FOR UPDATE OF d SKIP LOCKED) AND held_behind IS DISTINCT FROM $1"
        );
        transaction
            .execute_typed(text, &[(&failure.id, Type::INT8)])
            .await?;
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::client::server_error::tests::error;

    #[tokio::test]
    async fn a_batch_is_halved_also_when_the_first_answer_is_of_a_later_statement() {
        // A statement that was refused fails the others of its transaction, and theirs may be read first.
        for (code, halved, alone) in [
            ("25P02", true, false),
            ("57014", true, false),
            ("23514", true, true),
            ("57P01", false, false),
        ] {
            let error = error(code).await;
            let found = (
                is_of_data(&error) || is_of_batch(&error),
                is_of_data(&error),
            );
            assert_eq!(found, (halved, alone), "{code}");
        }
    }

    #[test]
    fn what_a_database_does_not_take_is_written_as_an_escape() {
        assert_eq!(plain("aé\0", false), "aé\\u{0}");
        assert_eq!(plain("aé\0", true), "a\\u{e9}\\u{0}");
        assert!(matches!(plain("plain", true), Cow::Borrowed("plain")));
    }
}
