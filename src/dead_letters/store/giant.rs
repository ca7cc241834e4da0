//! Moves the payloads of dead letters that have many megabytes, in parts and with more time. In one
//! piece the client library would hold such a payload several times.
//!
//! A payload is written within the transaction of its row, so no dead letter is ever seen without it.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio_postgres::{Error, GenericClient, Transaction};

/// The bytes that are sent to the server at once.
const PART: usize = 1 << 20;

/// The bytes that are read at once. They are more, because the server may decompress all that lies before a part.
const PART_BACK: i32 = 16 << 20;

/// The bytes of dead letters that one request has moved so far.
#[derive(Debug)]
pub struct BytesMoved {
    bytes: AtomicU64,
    /// The server ends a statement after this, if it moves little.
    statement_timeout: Duration,
}

impl BytesMoved {
    pub fn new(statement_timeout: Duration) -> Self {
        BytesMoved {
            bytes: AtomicU64::new(0),
            statement_timeout,
        }
    }

    pub fn statement_timeout(&self) -> Duration {
        self.statement_timeout
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns the extra time that the request gets for them.
    pub fn time(&self) -> Duration {
        time_for(self.bytes())
    }

    /// Counts these bytes, and gives the statements of the transaction the time to move them.
    pub(super) async fn allow(
        &self,
        transaction: &Transaction<'_>,
        bytes: u64,
    ) -> Result<(), Error> {
        self.add(bytes);
        let time = time_for(bytes);
        if time.is_zero() {
            return Ok(());
        }
        let limit = (self.statement_timeout + time).as_millis().to_string();
        let text = "SELECT pg_catalog.set_config('statement_timeout', $1, true)";
        transaction.execute(text, &[&limit]).await.map(drop)
    }
}

/// A second for each megabyte, as over a slow line.
fn time_for(bytes: u64) -> Duration {
    Duration::from_secs(bytes / 1_000_000)
}

/// Returns the payload if it is small enough to be written with its row.
pub(super) fn beside(payload: Option<&[u8]>) -> Option<&[u8]> {
    payload.filter(|payload| payload.len() <= PART)
}

/// Adds the payload of a dead letter that was too large to go with its row.
pub(super) async fn add(
    transaction: &Transaction<'_>,
    id: i64,
    payload: Option<&[u8]>,
) -> Result<(), Error> {
    let Some(payload) = payload.filter(|payload| payload.len() > PART) else {
        return Ok(());
    };
    let row = transaction
        .query_one("SELECT pg_catalog.lo_create(0) AS object", &[])
        .await?;
    let object: u32 = row.try_get("object")?;
    let put = transaction
        .prepare("SELECT pg_catalog.lo_put($1, $2, $3)")
        .await?;
    let mut offset = 0_i64;
    for part in payload.chunks(PART) {
        transaction
            .execute(&put, &[&object, &offset, &part])
            .await?;
        offset += part.len() as i64;
    }
    let text = "UPDATE walpost.dead_letter SET payload = pg_catalog.lo_get($2) WHERE id = $1";
    transaction.execute(text, &[&id, &object]).await?;
    let unlink = "SELECT pg_catalog.lo_unlink($1)";
    transaction.execute(unlink, &[&object]).await.map(drop)
}

/// Reads the payload of a dead letter. Returns `None` if there is not enough memory for `length` bytes.
pub(super) async fn get(
    client: &impl GenericClient,
    id: i64,
    length: i32,
    moved: &BytesMoved,
) -> Result<Option<Vec<u8>>, Error> {
    moved.add(length as u64);
    // A raw row becomes a tuple in the same buffer, so its other columns need room.
    let Some(mut payload) = crate::os::memory::buffer(length as usize + PART) else {
        return Ok(None);
    };
    let text =
        "SELECT pg_catalog.substr(payload, $2, $3) AS part FROM walpost.dead_letter WHERE id = $1";
    for offset in (0..length).step_by(PART_BACK as usize) {
        let row = client
            .query_one(text, &[&id, &(offset + 1), &PART_BACK])
            .await?;
        payload.extend_from_slice(row.try_get("part")?);
    }
    Ok(Some(payload))
}
