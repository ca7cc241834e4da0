//! Deletes the rows of an outbox table that were published long enough ago.
//!
//! Begin at `sql/queries/cleanup/README.md`. Each DELETE there proves for each row that it may go. This code only
//! chooses which rows a statement looks at, and when it runs.
//!
//! | module | job |
//! |---|---|
//! | [`statement`] | Fills the holes of the SQL files |
//! | [`pass`] | Goes through the table once, with pauses. `core/cleanup_cursor.rs` chooses each batch |
//! | [`batch`] | Counts and deletes the rows of one batch |
//! | [`coverage`] | Records which rows are from before the slot |
//! | [`shown`] | Keeps `--before-slot` to the rows that an operator was asked about |
//! | [`counts`], [`hold`], [`vacuum`] | Report which rows stay, and why |

mod batch;
mod counts;
mod coverage;
pub mod hold;
mod pass;
mod shown;
mod statement;
pub mod vacuum;

use std::time::Duration;

use jiff::Timestamp;
use tokio_postgres::{Client, Row, error::SqlState, types::Type};

pub(super) use self::statement::{identifying_texts, role_search_path, use_role_path};
pub use self::{
    counts::RowCounts,
    coverage::{CoverageSource, record_initial_coverage},
    pass::{Pace, PassOutcome},
    shown::ShownRows,
};
use self::{
    hold::Hold,
    statement::{TableHoles, cleanup_sql, query, table_holes},
};
use super::{read::ReadError, read_only, reader::Reader};
use crate::{
    base::{error::Exit, problem::Problem},
    config::{Config, Outbox},
    core::wal::position::Lsn,
    postgres::{
        client::{
            error::{OUR_ROLE, explain, row_security_fix},
            script::sql_file,
            settings,
        },
        slot::tables::no_table,
    },
    stop,
};

/// The server cancels a statement after this time. A later pass tries its batch again.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys of section `[cleanup]`, as they apply to one table.
pub struct Limits {
    pub keep: Duration,
    pub batch_rows: u32,
    pub lock_timeout: Duration,
    /// No row is deleted then. The stream tests a row as it was inserted, and nothing shows whether an UPDATE has made it meet `where`.
    pub where_may_change: bool,
}

impl Limits {
    pub fn of(config: &Config, outbox: &Outbox) -> Limits {
        Limits {
            keep: config.keep(outbox),
            batch_rows: config.cleanup.batch_rows,
            lock_timeout: config.cleanup.lock_timeout,
            where_may_change: config.cleanup.where_may_change(outbox),
        }
    }
}

/// The rows that a pass deletes.
#[derive(Clone, Copy, Debug)]
pub enum CleanupTarget<'a> {
    /// Every slot of the table has confirmed them at least `keep` ago.
    Published,
    /// They may be older than the slot, and so unpublished. Only an operator asks for this.
    BeforeSlot(&'a ShownRows),
}

/// Where a slot of the table stood `keep` ago.
#[derive(Clone, Debug)]
pub struct SlotPosition {
    pub slot: String,
    /// A slot without a position holds all rows back.
    pub at: Option<(Lsn, Timestamp)>,
}

/// The rows and bytes of a table with its partitions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    pub rows: u64,
    pub dead_rows: u64,
    pub bytes: u64,
}

/// Runs clean-up's statements for one table.
pub struct Cleaner {
    reader: Reader,
    limits: Limits,
    /// The table's OID. Unlike its name, it needs no right on the schema.
    oid: u32,
    /// The column with the events' ids.
    event_id: Option<String>,
    holes: TableHoles,
}

impl Size {
    /// Returns the server's estimate of a table's size.
    pub async fn estimate(reader: &Reader) -> anyhow::Result<Size> {
        let estimate = sql_file!("cleanup/report/estimate_size");
        let rows = query_about(reader.client(), estimate, &reader.table().quoted()).await?;
        Ok(Size {
            rows: number(&rows[0], "rows")?,
            dead_rows: number(&rows[0], "dead_rows")?,
            bytes: number(&rows[0], "bytes")?,
        })
    }
}

impl Cleaner {
    /// Gives the reader's session the time limits of clean-up. `event_id` is the column with the events' ids.
    pub async fn new(
        reader: Reader,
        event_id: Option<&str>,
        limits: Limits,
    ) -> anyhow::Result<Cleaner> {
        let settings = settings::cleanup(limits.lock_timeout, STATEMENT_TIMEOUT);
        let client = reader.client();
        client.batch_execute(&settings).await.map_err(explain)?;
        let table = reader.table();
        let oid = table.oid.ok_or_else(|| no_table(&table.name))?;
        Ok(Cleaner {
            holes: table_holes(&reader, oid, event_id, &limits),
            event_id: event_id.map(str::to_owned),
            oid,
            reader,
            limits,
        })
    }

    /// Refuses a table that is gone, and one that a foreign key refers to.
    pub async fn check(&self) -> anyhow::Result<()> {
        // The reader tests in each transaction that the name still means its table.
        self.reader.query("", "SELECT").await?;
        match find_foreign_key(self.client(), &self.name()).await? {
            Some(problem) => Err(stop!(Exit::Usage, "{problem}").into()),
            None => Ok(()),
        }
    }

    /// Takes the table's clean-up lock. Returns `false` if another process has it.
    pub async fn try_lock(&self) -> anyhow::Result<bool> {
        let rows = query_about(self.client(), sql_file!("cleanup/pass/lock"), &self.name()).await?;
        Ok(rows[0].try_get("is_locked")?)
    }

    /// Releases the locks of all cleaners that share the connection.
    pub async fn unlock_all(&self) -> anyhow::Result<()> {
        let text = sql_file!("cleanup/pass/unlock_all");
        self.client().batch_execute(text).await.map_err(explain)
    }

    /// Goes through the table once, and deletes in batches. It calls `pace` before each. `slot` is the caller's own.
    pub async fn pass(
        &self,
        target: CleanupTarget<'_>,
        slot: &str,
        pace: &(dyn Fn() -> Pace + Send + Sync),
    ) -> anyhow::Result<PassOutcome> {
        pass::run(self, target, slot, pace).await
    }

    /// Records which rows are from before the slot, where that is unknown or was recorded for another `order_by`.
    pub async fn record_coverage(&self, source: CoverageSource) -> anyhow::Result<()> {
        coverage::record(self, source).await
    }

    /// Returns whether the table's owner can act as this role anyway. A read may run the owner's code, which then
    /// gains no right.
    pub async fn is_owned_by_us(&self) -> bool {
        let (client, name) = (self.client(), &self.reader.table().name);
        read_only::may_read(client, name).await
            && matches!(read_only::is_owned_by_us(client, name).await, Ok(true))
    }

    /// Finds what keeps published rows in the table beyond `keep`. `slot` is the caller's own.
    pub async fn find_hold(&self, slot: &str) -> anyhow::Result<Option<Hold>> {
        let (name, order_by) = (&self.reader.table().name, &self.reader.order_by().name);
        let hold = hold::find(self.client(), name, order_by, &self.limits, slot).await;
        hold.map_err(|error| self.explain(error))
    }

    /// Counts all rows by their verdict. Returns `None` if that takes longer than `within`.
    pub async fn count(&self, within: Option<Duration>) -> anyhow::Result<Option<RowCounts>> {
        self.record_coverage(CoverageSource::Rows).await?;
        counts::count(self, None, within).await
    }

    /// Counts the rows from before the slot that an operator may delete now.
    pub async fn count_before_slot(&self) -> anyhow::Result<ShownRows> {
        ShownRows::count(self).await
    }

    /// Returns when the last successful pass ended, in seconds since 1970. The first call starts the clock.
    pub async fn last_success(&self) -> anyhow::Result<i64> {
        query!(self, "report/start_clock").await?;
        let row = self.query_one(cleanup_sql!(self, "report/read_last_success"));
        Ok(row.await?.try_get("seconds")?)
    }

    /// Returns where the table's slots stood `keep` ago, the one that is furthest behind first.
    pub async fn slot_positions(&self) -> anyhow::Result<Vec<SlotPosition>> {
        let text = cleanup_sql!(self, "report/read_slot_positions");
        let rows = self.client().query_typed(&text, &[]).await;
        let position = |row: &Row| {
            let lsn: Option<&str> = row.try_get("lsn")?;
            let at = match lsn.zip(row.try_get::<_, Option<f64>>("seconds")?) {
                Some((lsn, seconds)) => {
                    let time = Timestamp::from_millisecond((seconds * 1000.0) as i64)?;
                    Some((lsn.parse()?, time))
                }
                None => None,
            };
            let slot = row.try_get("slot")?;
            Ok(SlotPosition { slot, at })
        };
        rows.map_err(explain)?.iter().map(position).collect()
    }

    /// Returns the server's estimate of the table's size.
    pub async fn size(&self) -> anyhow::Result<Size> {
        Size::estimate(&self.reader).await
    }

    pub(super) fn reader(&self) -> &Reader {
        &self.reader
    }

    fn client(&self) -> &Client {
        self.reader.client()
    }

    fn name(&self) -> String {
        self.reader.table().quoted()
    }

    async fn query(&self, text: String) -> anyhow::Result<Vec<Row>> {
        let rows = self.client().query_typed(&text, &[]).await;
        rows.map_err(|error| self.explain(error))
    }

    async fn query_one(&self, text: String) -> anyhow::Result<Row> {
        let row = self.client().query_typed_one(&text, &[]).await;
        row.map_err(|error| self.explain(error))
    }

    fn explain_read(&self, error: ReadError) -> anyhow::Error {
        match error {
            ReadError::Sql(error) => self.explain(error),
            error => error.into(),
        }
    }

    /// Adds the table to an error, and the fix if a privilege is missing.
    fn explain(&self, error: tokio_postgres::Error) -> anyhow::Error {
        let name = self.name();
        let Some(db) = error.as_db_error() else {
            return error.into();
        };
        if *db.code() != SqlState::INSUFFICIENT_PRIVILEGE {
            return explain(error).context(format!("cannot remove rows of {name}"));
        }
        let fix = match row_security_fix(&error, OUR_ROLE) {
            Some(fix) => format!(
                "it has row-level security, which would hide rows: let its owner clean up, or {fix}"
            ),
            None => format!(
                "let its owner run `GRANT SELECT, DELETE ON {name} TO` the role that cleans up, and the owner of schema walpost `GRANT EXECUTE ON \
                 ALL FUNCTIONS IN SCHEMA walpost`, `GRANT SELECT ON ALL TABLES IN SCHEMA walpost` and `GRANT INSERT, UPDATE, DELETE ON walpost.cleanup, \
                 walpost.covered, walpost.covered_partition`"
            ),
        };
        stop!(
            Exit::Error,
            "cannot remove rows of {name}: {}; {fix}",
            db.message()
        )
        .into()
    }
}

/// Describes a foreign key that refers to table `name`. A DELETE could change the other table through it.
pub async fn find_foreign_key(client: &Client, name: &str) -> anyhow::Result<Option<Problem>> {
    let rows = query_about(client, sql_file!("cleanup/pass/find_foreign_key"), name).await?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let other: &str = row.try_get("other_table")?;
    let key: &str = row.try_get("foreign_key")?;
    let cause = format!(
        "foreign key {key} of table {other} refers to {name}, so removing rows of \
         {name} would change {other}"
    );
    let fix = "drop the foreign key, or set `cleanup.mode = \"none\"` and remove the rows of both \
        yourself";
    Ok(Some(Problem::new(cause, ": ", fix)))
}

/// Runs a statement whose only parameter is the name of a table.
async fn query_about(client: &Client, text: &str, table: &str) -> anyhow::Result<Vec<Row>> {
    let rows = client.query_typed(text, &[(&table, Type::TEXT)]).await;
    rows.map_err(explain)
}

/// Reads a `bigint` that is never negative.
fn number(row: &Row, column: &str) -> anyhow::Result<u64> {
    Ok(row.try_get::<_, i64>(column)?.try_into()?)
}
