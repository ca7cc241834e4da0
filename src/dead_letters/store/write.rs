//! Writes new dead letters, and the outcomes of those that were sent. These writes settle rows, so the
//! slot may pass an event once its write has returned.
//!
//! # Invariants
//!
//! - Writes are stored in their order, and their commit waits for a synchronous standby if there is one.
//! - A write that is repeated after a lost reply changes nothing.
//! - A write that the database refuses for its data keeps no other from being stored.

use std::{borrow::Cow, iter::repeat_n, time::SystemTime};

use futures_util::future::{join, try_join, try_join_all};
use serde_json::Value;
use tokio_postgres::{
    Client, Row, Statement, Transaction,
    error::SqlState,
    types::{ToSql, Type},
};

use super::{BytesMoved, Durability, StoreError, Values, fence, giant, reason, wal_end};
use crate::{
    core::{
        dead_letter::{
            messages::{
                NewDeadLetter, RedeliveryFailure, SlotOwner, Write, WriteResult, WrittenDeadLetter,
            },
            rule,
        },
        record::{
            row::Reread,
            stored::{
                LogPosition, Raw, StoredRecord, as_ascii, headers_of_reread, headers_to_json,
            },
        },
        wal::position::Lsn,
    },
    postgres::client::script::sql_file,
};

/// Returns an LSN after the commits, and what became of each write. A batch that the database refuses
/// is halved until the write at fault is alone.
pub async fn write(
    client: &mut Client,
    owner: &SlotOwner,
    writes: &[Write],
    ascii: bool,
    moved: &BytesMoved,
) -> Result<(Lsn, Vec<WriteResult>), StoreError> {
    let mut fates = Vec::with_capacity(writes.len());
    let mut durable = Lsn::ZERO;
    let mut parts = vec![writes];
    while let Some(part) = parts.pop() {
        match (write_all(client, owner, part, ascii, moved).await, part) {
            (Ok((at, noted)), _) => {
                durable = at;
                fates.extend(noted.into_iter().map(WriteResult::Written));
            }
            (Err(StoreError::Sql(error)), [_]) if is_of_data(&error) => {
                fates.push(WriteResult::Refused(reason(&error)));
            }
            (Err(StoreError::Sql(error)), [_, _, ..])
                if is_of_data(&error) || is_of_batch(&error) =>
            {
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

/// Stores all writes or none. `ascii`: the database may lack characters that dead letters have.
async fn write_all(
    client: &mut Client,
    owner: &SlotOwner,
    writes: &[Write],
    ascii: bool,
    moved: &BytesMoved,
) -> Result<(Lsn, Vec<Option<WrittenDeadLetter>>), StoreError> {
    let transaction = client.transaction().await?;
    let bytes = writes.iter().map(Write::weight).sum::<usize>();
    moved.allow(&transaction, bytes as u64).await?;
    let mut insert = None;
    if writes
        .iter()
        .any(|it| matches!(it, Write::NewDeadLetter(_)))
    {
        insert = Some(
            transaction
                .prepare(sql_file!("dead_letters/insert"))
                .await?,
        );
    }
    // A held key is free only once its dead letters are resolved faster than its rows come, so
    // neighbours share a statement.
    let runs = || writes.chunk_by(|a, b| resolved(a).is_some() && resolved(b).is_some());
    // The statements are pipelined. They keep their order, so a held row finds the dead letter that holds it.
    let each = runs().map(|run| {
        let (transaction, insert) = (&transaction, &insert);
        async move {
            match &run[0] {
                Write::NewDeadLetter(new) => {
                    let insert = insert.as_ref().expect("it is prepared above");
                    return write_new(transaction, insert, owner, new, ascii).await;
                }
                Write::Fail(failure) => return write_failure(transaction, failure, ascii).await,
                Write::Resolve { .. } => resolve(transaction, run).await?,
                Write::Return { id, behind } => {
                    let text = sql_file!("dead_letters/hold_again");
                    write_position(transaction, text, *id, behind).await?;
                }
                Write::Move { id, place } => {
                    write_position(transaction, sql_file!("dead_letters/move"), *id, place).await?;
                }
            }
            Ok(None)
        }
    });
    // The fence goes first in the same round trip, and a failed one rolls the writes back. It gives the
    // transaction its id, and the longer such transactions are open, the more WAL the server retains.
    let fence = fence(&transaction, owner, Durability::AsConfigured);
    let (fenced, written) = join(fence, try_join_all(each)).await;
    fenced?;
    let noted = runs().zip(written?);
    let noted = noted.flat_map(|(run, noted)| repeat_n(noted, run.len()));
    let noted = noted.collect();
    transaction.commit().await?;
    Ok((wal_end(client).await?, noted))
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

async fn resolve(
    transaction: &Transaction<'_>,
    run: &[Write],
) -> Result<(), tokio_postgres::Error> {
    let ids = Vec::from_iter(run.iter().filter_map(resolved));
    let values: Values = &[(&ids, Type::INT8_ARRAY)];
    let resolve = transaction.execute_typed(sql_file!("dead_letters/resolve"), values);
    let close = transaction.execute_typed(sql_file!("dead_letters/close_originals"), values);
    try_join(resolve, close).await.map(drop)
}

/// Runs a statement whose parameters are an id and a position.
async fn write_position(
    transaction: &Transaction<'_>,
    text: &str,
    id: i64,
    place: &LogPosition,
) -> Result<(), tokio_postgres::Error> {
    let (generation, commit, ordinal) = parts(place);
    let values: Values = &[
        (&id, Type::INT8),
        (&generation, Type::INT4),
        (&commit, Type::TEXT),
        (&ordinal, Type::INT4),
    ];
    transaction.execute_typed(text, values).await.map(drop)
}

fn noted(row: Option<Row>) -> Result<Option<WrittenDeadLetter>, tokio_postgres::Error> {
    let Some(row) = row else { return Ok(None) };
    let time = |column: &str| -> Result<Option<jiff::Timestamp>, tokio_postgres::Error> {
        let at: Option<SystemTime> = row.try_get(column)?;
        Ok(at.and_then(|at| at.try_into().ok()))
    };
    Ok(Some(WrittenDeadLetter {
        id: row.try_get("id")?,
        attempts: row.try_get("attempts")?,
        first_failed_at: time("first_failed_at")?,
        last_failed_at: time("last_failed_at")?,
    }))
}

/// Escapes the characters that the database cannot store, as `\u{…}`.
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
    owner: &SlotOwner,
    new_letter: &NewDeadLetter,
    ascii: bool,
) -> Result<Option<WrittenDeadLetter>, tokio_postgres::Error> {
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
    failure: &RedeliveryFailure,
    ascii: bool,
) -> Result<Option<WrittenDeadLetter>, tokio_postgres::Error> {
    let text = sql_file!("dead_letters/fail");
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
    if changed.is_some() {
        let text = if failure.holds {
            sql_file!("dead_letters/point_held_at")
        } else {
            sql_file!("dead_letters/point_held_at_resend")
        };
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
