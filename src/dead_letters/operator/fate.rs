//! What became of letters that an operator wants published again.

use std::collections::HashMap;

use tokio_postgres::{Client, Error, types::Type};

use super::book::Book;
use crate::core::dead_letter::state::Status;
use crate::postgres::slot::{
    letter_status::{HELD, PENDING, REPLAYING},
    lock,
};

/// As SQL: a resend was published in the place of the publisher's dead letter `l`.
pub(super) const WAS_RESENT: &str = "EXISTS (SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = l.event_id OFFSET 0) r
    WHERE l.position_lsn IS NOT NULL AND r.position_lsn IS NULL AND r.id > l.id AND r.slot = l.slot AND r.outbox IN (l.outbox, '') AND r.status = 'resolved')";

/// A letter that was sent, or that somebody else acted on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fared {
    pub id: i64,
    pub status: String,
    pub error_text: Option<String>,
    /// No fault of the letter's: it is tried again soon.
    pub is_outage: bool,
    /// It stores a row's columns, because no record could be made of them.
    pub is_unmapped: bool,
    /// An operator's `resend` created it.
    pub is_resend: bool,
    /// Its event does not fit its schema.
    pub is_mismatch: bool,
    /// A consumer has resolved it without a call, because a higher version was applied.
    pub is_stale: bool,
}

/// Those of the letters that are no longer being replayed.
pub async fn fared(client: &Client, book: &Book, ids: &[i64]) -> Result<Vec<Fared>, Error> {
    let letters = book.letters();
    // A resend keeps its class whatever fails. Only an outage leaves it pending: other failures make it dead.
    let text = format!(
        "SELECT id, status, error_text, {PENDING} AND error_class IN ('passing', 'resend'), raw IS NOT NULL,
          error_class IS NOT DISTINCT FROM 'resend', error_code IS NOT DISTINCT FROM 'schema_mismatch',
          error_code IS NOT DISTINCT FROM 'version_stale' AS is_stale
        FROM {letters} WHERE id = ANY ($1) AND NOT {REPLAYING} ORDER BY id"
    );
    let rows = client
        .query_typed(&text, &[(&ids, Type::INT8_ARRAY)])
        .await?;
    let fared = rows.iter().map(|row| {
        Ok(Fared {
            id: row.try_get(0)?,
            status: row.try_get(1)?,
            error_text: row.try_get(2)?,
            is_outage: row.try_get::<_, Option<bool>>(3)?.unwrap_or(false),
            is_unmapped: row.try_get(4)?,
            is_resend: row.try_get(5)?,
            is_mismatch: row.try_get(6)?,
            is_stale: row.try_get("is_stale")?,
        })
    });
    fared.collect()
}

/// A request to resend an event, and the event's own dead letter.
#[derive(Clone, Copy, Debug)]
pub struct Resend {
    pub request: i64,
    pub request_status: Status,
    pub original: i64,
    pub original_status: Status,
}

/// Returns the resends in which one of these dead letters is the request or the original.
pub async fn resends(client: &Client, book: &Book, ids: &[i64]) -> Result<Vec<Resend>, Error> {
    if book.consumer().is_some() {
        return Ok(Vec::new());
    }
    let text = "SELECT r.id AS request, r.status AS request_status, o.id AS original, o.status AS original_status
        FROM walpost.dead_letter r, LATERAL (SELECT id, status, slot, outbox, position_lsn FROM walpost.dead_letter WHERE event_id = r.event_id OFFSET 0) o
        WHERE r.slot = $1 AND r.life IS NULL AND r.error_class = 'resend' AND o.slot = r.slot AND r.outbox IN ('', o.outbox)
          AND o.position_lsn IS NOT NULL AND (r.id = ANY ($2) OR o.id = ANY ($2)) ORDER BY r.id, o.id";
    let values: &[(&(dyn tokio_postgres::types::ToSql + Sync), Type)] =
        &[(&book.name(), Type::TEXT), (&ids, Type::INT8_ARRAY)];
    let mut resends = Vec::new();
    for row in client.query_typed(text, values).await? {
        resends.push(Resend {
            request: row.try_get("request")?,
            request_status: row.try_get("request_status")?,
            original: row.try_get("original")?,
            original_status: row.try_get("original_status")?,
        });
    }
    Ok(resends)
}

/// Sorts dead letters into the order of their events. Resends and unknown ids come last, and repeated ids once.
pub async fn in_event_order(client: &Client, ids: &[i64]) -> Result<Vec<i64>, Error> {
    let text = "SELECT id FROM (SELECT DISTINCT id FROM pg_catalog.unnest($1) AS id) wanted LEFT JOIN walpost.dead_letter USING (id)
        ORDER BY life, position_lsn, position_ordinal, id";
    let rows = client
        .query_typed(text, &[(&ids, Type::INT8_ARRAY)])
        .await?;
    rows.iter().map(|row| row.try_get("id")).collect()
}

/// How many events wait behind each of these letters.
pub async fn held_behind(
    client: &Client,
    book: &Book,
    ids: &[i64],
) -> Result<HashMap<i64, i64>, Error> {
    let letters = book.letters();
    let text = format!(
        "SELECT held_behind, pg_catalog.count(*) FROM {letters}
        WHERE slot = $1 AND {HELD} AND held_behind = ANY ($2) AND error_class IS DISTINCT FROM 'resend' GROUP BY held_behind"
    );
    let values: &[(&(dyn tokio_postgres::types::ToSql + Sync), Type)] =
        &[(&book.name(), Type::TEXT), (&ids, Type::INT8_ARRAY)];
    let rows = client.query_typed(&text, values).await?;
    let count = |row: &tokio_postgres::Row| Ok((row.try_get(0)?, row.try_get(1)?));
    rows.iter().map(count).collect()
}

/// Whether a publisher has the slot, or a process runs the consumer.
pub async fn is_read(client: &Client, book: &Book) -> Result<bool, Error> {
    let text = match book {
        // While it publishes rows of a table it has only the lock.
        Book::Slot(slot) => &format!(
            "SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = $1 AND (active OR EXISTS ({}))",
            lock::holder(&lock::of_slot(slot))
        ),
        // The server cuts names.
        Book::Consumer(_) => {
            "SELECT FROM pg_catalog.pg_stat_activity WHERE datname = pg_catalog.current_database()
            AND application_name <> '' AND pg_catalog.starts_with('walpost:consume:' || $1, application_name) LIMIT 1"
        }
    };
    let values = [(&book.name() as _, Type::TEXT)];
    let rows = client.query_typed(text, &values).await?;
    Ok(!rows.is_empty())
}
