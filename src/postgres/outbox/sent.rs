//! Marks published rows as sent, in the place of a polling relay: keys `unsent` and `mark_sent`.
//!
//! The publisher stores an *entry* for each row that it has settled. A *round* marks the rows of the entries that are due:
//!
//! 1. [`EntryQueue::due`] takes the batches of entries, and [`UnsentRows::read`] notes their unsent rows and the end of the WAL.
//! 2. [`UnsentRows::slots_behind`] is asked until every slot of the table has passed that LSN.
//! 3. [`UnsentRows::mark`] updates the rows, one group at a time.
//! 4. [`EntryQueue::prune`] deletes the entries whose rows are no longer unsent.
//!
//! With a [`Cutoff`](cutoff::Cutoff) that the slots have passed, step 1 takes only earlier rows, and step 2 is not needed.
//!
//! A crash only repeats a round. A round must stay on one connection: after a failover or a restore, its LSN and its transactions
//! may mean others. `sql/queries/marking/` has the statements, and this file their holes and their errors.
//!
//! # Invariant
//!
//! A row is marked only if it has an entry, every slot has passed it, and it has no open dead letter. A row that is unsent without
//! an entry or a dead letter is a *stray*, which [`UnsentRows::read_strays`] finds. A lost entry makes a stray, and never a false mark.
//!
//! # Example
//!
//! Kafka acknowledges rows 7 and 9, and refuses row 8, which becomes a dead letter. All three get entries. A round marks rows 7 and 9,
//! and keeps the entry of row 8 until its dead letter is closed. An operator then sets row 7 back, which makes it a stray.

/// Returns a file of `sql/queries/marking/`, filled from the marker's [`TableHoles`] and these further values.
macro_rules! marking_sql {
    ($marker:expr, $file:literal $(, $hole:ident = $sql:expr)* $(,)?) => {
        $crate::postgres::client::script::sql_for_table!(
            concat!("marking/", $file),
            $marker.holes(),
            [table oid outbox order_by order_text id_text order_column id_column unsent is_event]
            $(, $hole = $sql)*
        )
    };
}

pub mod backlog;
pub mod coverage;
pub mod cutoff;
pub mod queue;
pub mod rows;

use anyhow::{Context as _, anyhow};
use tokio_postgres::{
    Row,
    error::{DbError, ErrorPosition, SqlState},
};

use self::{coverage::UnsentCoverage, queue::EntryQueue, rows::UnsentRows};
use super::{read::ReadError, reader::Reader, table::COLLATE};
use crate::{
    base::{
        error::Exit,
        fix::{Fix, FixId, RunAs},
    },
    core::record::mapping::Role,
    postgres::{
        client::{
            error::{explain, sqlstates, without_data},
            predicate::Predicate,
            quote::{ident, literal},
        },
        slot::horizon::full_xid,
    },
    stop,
};

/// Until the next vacuum, an index keeps an entry for each marked row. Only a plain index scan learns to skip those.
const READ_SETTINGS: &str = "SET LOCAL enable_bitmapscan = off";

/// The SQL of the holes that `sql/queries/marking/README.md` describes.
struct TableHoles {
    table: String,
    oid: String,
    outbox: String,
    order_by: String,
    order_text: String,
    id_text: String,
    order_column: String,
    id_column: String,
    unsent: String,
    is_event: String,
}

/// The statements that mark the rows of one table.
#[derive(Clone, Copy)]
pub struct Marker<'a> {
    reader: &'a Reader,
    oid: u32,
    unsent: &'a str,
    mark_sent: &'a str,
}

impl<'a> Marker<'a> {
    /// `None`: the table lacks the two keys, or does not exist.
    pub fn of(reader: &'a Reader) -> Option<Self> {
        let mapping = &reader.shape().mapping;
        Some(Marker {
            reader,
            oid: reader.table().oid?,
            unsent: mapping.unsent.as_deref()?,
            mark_sent: mapping.mark_sent.as_deref()?,
        })
    }

    pub fn queue(self) -> EntryQueue<'a> {
        EntryQueue { marker: self }
    }

    pub fn rows(self) -> UnsentRows<'a> {
        UnsentRows { marker: self }
    }

    pub fn coverage(self) -> UnsentCoverage<'a> {
        UnsentCoverage { marker: self }
    }

    fn holes(&self) -> TableHoles {
        let (table, mapping) = (self.reader.table(), &self.reader.shape().mapping);
        // An entry has the text that the stream gave it. For some types a cast gives another, but `format` does not.
        let as_text = |column: &str| {
            format!(
                "pg_catalog.format('%s', {}) COLLATE \"default\"",
                ident(column)
            )
        };
        let events_of_all_shards = Predicate::optional(mapping.table_condition.as_deref());
        let id_name = mapping.column(Role::EventId).unwrap_or_default();
        TableHoles {
            table: table.source(),
            oid: self.oid.to_string(),
            outbox: literal(&table.name.to_string()),
            order_by: self.order_by(),
            order_text: as_text(&mapping.order_by),
            id_text: self.id_column().map_or("''::text".into(), as_text),
            order_column: literal(&mapping.order_by),
            id_column: literal(id_name),
            unsent: self.unsent.to_owned(),
            is_event: events_of_all_shards.to_string(),
        }
    }

    /// `None`: the table has no event ids, or has them inside JSON.
    fn id_column(&self) -> Option<&str> {
        let name = self.reader.shape().mapping.column(Role::EventId);
        name.filter(|name| self.reader.table().base_type(name).is_some())
    }

    fn has_groups(&self) -> String {
        marking_sql!(self, "has_groups")
    }

    fn is_in_all_groups(&self) -> String {
        marking_sql!(
            self,
            "is_in_all_groups",
            writer = full_xid("xmin"),
            has_groups = self.has_groups()
        )
    }

    /// Returns the type of column `order_by`, for a cast.
    fn order_type(&self) -> anyhow::Result<&str> {
        let table = self.reader.table();
        let mut columns = table.shape.columns.iter().zip(&table.types);
        let found = columns.find(|(name, _)| **name == table.order_by.name);
        let (_, name) = found.context("the table lacks the column of `order_by`")?;
        Ok(name.split_once(COLLATE).map_or(name, |(name, _)| name))
    }

    /// Returns column `order_by` with its table. Alone, its name could mean a column of the result.
    fn order_by(&self) -> String {
        let table = self.reader.table();
        format!("{}.{}", table.quoted(), table.order_by.quoted())
    }

    /// Selects the rows between two texts of `order_by`. An empty one stands for NULL, which no range contains.
    fn between(&self, low: &str, high: &str) -> Predicate {
        if low.is_empty() || high.is_empty() {
            return Predicate::All;
        }
        let column = self.reader.order_by();
        column.compared(">=", low).and(column.compared("<=", high))
    }

    /// Runs a statement that only reads the outbox table. `settings`: `SET LOCAL` statements, or nothing.
    async fn read_table(&self, settings: &str, text: &str) -> anyhow::Result<Vec<Row>> {
        let settings = format!("{READ_SETTINGS}; {settings}");
        let rows = self.reader.query(&settings, text).await;
        rows.map_err(|error| self.explain_read(error))
    }

    /// Runs a statement that writes, or that reads no row of the outbox table.
    async fn query(&self, text: &str) -> anyhow::Result<Vec<Row>> {
        let rows = self.reader.client().query_typed(text, &[]).await;
        rows.map_err(|error| self.explain(error))
    }

    /// Returns whether an index finds the unsent rows.
    pub async fn has_index(&self) -> anyhow::Result<bool> {
        let (source, unsent) = (self.reader.table().source(), self.unsent);
        let select = format!("EXPLAIN SELECT ctid FROM {source} WHERE ({unsent})");
        // The server would read a small table whole even if it has the index.
        let plan = self.read_table("SET LOCAL enable_seqscan = off", &select);
        let scans = |line: &Row| line.get::<_, &str>(0).contains("Seq Scan on ");
        Ok(!plan.await?.iter().any(scans))
    }

    /// Lets the server plan a read and an update with the two keys, which tests their syntax and the privileges of `role`.
    /// Returns whether an index finds the unsent rows. It needs no schema `walpost`.
    pub async fn try_statements(&self, role: &str) -> anyhow::Result<bool> {
        let (source, unsent) = (self.reader.table().source(), self.unsent);
        self.reader.may_read(role).await?;
        let has_index = self.has_index().await?;
        let mark_sent = self.mark_sent;
        let update = format!("EXPLAIN UPDATE {source} SET {mark_sent} WHERE ({unsent})");
        match self.reader.query("", &update).await {
            Ok(_) => Ok(has_index),
            Err(ReadError::Sql(error)) if is_denied(&error) => {
                let name = self.reader.table().quoted();
                let grant = format!("GRANT UPDATE ON {name} TO {}", ident(role));
                let fix = Fix::steps(FixId::GrantMarking)
                    .text("let its owner run ")
                    .sql(RunAs::TableOwner, grant)
                    .text(", or grant that only for the columns of `mark_sent`");
                let cause = stop!(
                    Exit::Error,
                    "cannot mark rows of {name} as sent: role {} may not update them",
                    ident(role)
                );
                Err(cause.with_fix("; ", fix).into())
            }
            Err(error) => Err(self.explain_read(error)),
        }
    }

    fn explain_read(&self, error: ReadError) -> anyhow::Error {
        match error {
            ReadError::Sql(error) => self.explain(error),
            error => error.into(),
        }
    }

    /// Names the cause and the fix of a failed statement. The server's message may quote a row, which is left out.
    fn explain(&self, error: tokio_postgres::Error) -> anyhow::Error {
        let Some(db) = error.as_db_error() else {
            return anyhow!(error).context(self.failure());
        };
        let cause = if is_in_statement(db) {
            db.message().to_owned()
        } else {
            without_data(db)
        };
        let fix = match *db.code() {
            // The error keeps its code for `is_lock_timeout`.
            SqlState::LOCK_NOT_AVAILABLE => return explain(error).context(self.failure()),
            SqlState::INSUFFICIENT_PRIVILEGE => "run `walpost check`, which prints the grant",
            SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE => {
                "add a primary key, because a publication of updates needs a replica identity"
            }
            SqlState::QUERY_CANCELED => {
                "create the index that `walpost check` prints, or lower `cleanup.batch_rows`"
            }
            // The other classes concern the server, and not the statement.
            ref code if ["0A", "22", "23", "42", "P0"].contains(&&code.code()[..2]) => {
                "correct `unsent` or `mark_sent`, or the trigger or constraint that refuses them"
            }
            _ => return self.refusal(&cause),
        };
        let stop = stop!(Exit::Error, "{}: {cause}", self.failure());
        stop.with_fix("; ", fix).into()
    }

    fn refusal(&self, why: &str) -> anyhow::Error {
        anyhow!("{}: {why}", self.failure())
    }

    fn failure(&self) -> String {
        let name = self.reader.table().quoted();
        format!("cannot mark rows of {name} as sent")
    }
}

/// Returns whether a step has failed because another session holds a lock. Describing a table gives [`Exit::Grace`] for that.
pub fn is_lock_timeout(error: &anyhow::Error) -> bool {
    sqlstates(error).contains(&SqlState::LOCK_NOT_AVAILABLE) || Exit::of(error) == Exit::Grace
}

/// Returns whether our own statement is wrong. A position in another one, such as a trigger's, may come with a row's values.
fn is_in_statement(error: &DbError) -> bool {
    matches!(error.position(), Some(ErrorPosition::Original(_)))
}

fn is_denied(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE)
}
