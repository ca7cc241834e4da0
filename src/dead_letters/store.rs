//! The table `walpost.dead_letter` as the publisher reads and writes it. Every transaction that
//! writes begins with proof that the slot is still ours, so that a publisher that was paused and
//! superseded changes nothing.

mod fetch;
mod find;
mod giant;
mod load;
mod poll;
mod receipted;
mod regroup;
mod remap;
mod take;
mod write;

use tokio_postgres::{
    Client, Transaction,
    types::{ToSql, Type},
};

use crate::core::record::stored::LogPosition;
use crate::core::{
    dead_letter::messages::Owner,
    wal::position::{Lsn, Position},
};
use crate::postgres::client::error::without_data;
use crate::postgres::slot::timeline::TIMELINE;

pub use self::{
    fetch::fetch,
    find::{Source, find_event},
    giant::{Moved, STATEMENT_TIMEOUT},
    load::{Loading, load, load_page},
    poll::{Closed, opened, poll, retire},
    receipted::resolve_receipted,
    remap::Remapping,
    take::take,
    write::write,
};

/// With their types, a statement needs one round trip instead of two.
type Values<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// Why nothing was written.
#[derive(Debug)]
pub enum Refused {
    /// Another publisher took the slot over.
    Fenced,
    Sql(tokio_postgres::Error),
}

impl From<tokio_postgres::Error> for Refused {
    fn from(error: tokio_postgres::Error) -> Self {
        Refused::Sql(error)
    }
}

/// The order of letters, of `walpost.dead_letter d`. Without the `d` a position that is selected as
/// text would be ordered as text, and 0/10000000 come before 0/F000000.
const BY_POSITION: &str = "d.life, d.position_lsn, d.position_ordinal";

/// A payload that is too large to come with its row is left out; its length tells.
const COLUMNS: &str = "d.id, d.outbox, d.topic, d.key, d.life, d.position_lsn::text, d.position_ordinal, d.event_id,
    (extract(epoch FROM d.committed_at) * 1000000)::bigint - 946684800000000, d.attempts, d.error_class, d.headers, d.record_ms,
    CASE WHEN pg_catalog.octet_length(d.payload) <= 16777216 THEN d.payload END, d.raw, d.partition, pg_catalog.octet_length(d.payload),
    CASE WHEN d.raw IS NOT NULL THEN d.source_row END AS source_of_raw, CASE WHEN d.mapped_by IS NULL THEN d.source_row ->> 'obstacle' END AS obstacle";

/// About how many bytes a letter takes in memory.
const SIZE: &str = "(coalesce(pg_catalog.octet_length(payload), 0) + coalesce(pg_catalog.octet_length(key), 0)
    + coalesce(pg_catalog.length(headers::text), 0) + coalesce(pg_catalog.length(raw::text), 0))::bigint";

/// Dead letter `d` gives way to its resend. After that has failed, only a held one goes on waiting: nobody has asked for it.
const AWAITS_RESEND: &str = "EXISTS (SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = d.event_id OFFSET 0) r
    WHERE d.position_lsn IS NOT NULL AND r.position_lsn IS NULL AND r.id > d.id AND r.slot = d.slot AND r.outbox IN (d.outbox, '')
      AND (r.status IN ('pending', 'replaying', 'held') OR r.status = 'dead' AND d.status = 'held'))";

/// Which commits wait for a synchronous standby: those that let the slot pass a row. Any other one would
/// only stand still with the standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Commit {
    /// As the server is configured.
    Durable,
    /// On this server alone.
    Local,
}

/// The slot is ours for the length of the transaction: a take-over waits for its end. `FOR KEY SHARE`,
/// so that notes in the same row don't: a commit may wait for a standby for hours.
async fn begin<'a>(
    client: &'a mut Client,
    owner: &Owner,
    commit: Commit,
) -> Result<Transaction<'a>, Refused> {
    let transaction = client.transaction().await?;
    let setting = match commit {
        Commit::Durable => "1",
        Commit::Local => "pg_catalog.set_config('synchronous_commit', 'local', true)",
    };
    let text = format!(
        "SELECT {setting} FROM walpost.slot WHERE slot = $1 AND epoch = $2 AND {TIMELINE} = $3 FOR KEY SHARE"
    );
    let timeline = owner.timeline.cast_signed();
    let values: Values = &[
        (&owner.slot, Type::TEXT),
        (&owner.epoch, Type::INT8),
        (&timeline, Type::INT4),
    ];
    let ours = transaction.query_typed_opt(&text, values).await?;
    ours.map(|_| transaction).ok_or(Refused::Fenced)
}

/// The server's own words.
fn reason(error: &tokio_postgres::Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| error.to_string(), without_data)
}

fn lsn(text: Option<String>) -> Option<Lsn> {
    text?.parse().ok()
}

fn place(
    generation: Option<i32>,
    commit: Option<String>,
    ordinal: Option<i32>,
) -> Option<LogPosition> {
    let position = Position {
        commit: lsn(commit)?,
        ordinal: u32::try_from(ordinal?).ok()?,
    };
    Some(LogPosition {
        generation: generation?,
        position,
    })
}
