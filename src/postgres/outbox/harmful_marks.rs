//! Finds out whether key `mark_sent` can only do harm, before any row is marked.
//!
//! | `mark_sent` | harm | refused by |
//! |---|---|---|
//! | Sets a mapped column or `order_by` | A backfill or replay publishes another event, or in another order | `check`, `init`, `run` |
//! | Sets a partition key | The row moves, which the stream shows as a new event | `check`, `init`, `run` |
//! | Leaves no row that meets `where` | Each mark is rolled back | `check`, `init`, `run` |
//! | Sets a column of a unique index's condition | The application takes a published row for a waiting one | `check`, `init` |
//!
//! `run` accepts such an index, because a publisher that stops would not help the application.

use tokio_postgres::{error::SqlState, types::Type};

use super::{read::ReadError, reader::Reader};
use crate::{
    base::error::{Exit, Stop},
    core::record::path::column_of,
    postgres::client::{error::explain, quote::ident, script::sql_file},
    stop,
};

/// Which harms to look for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Only those that walpost's own statements do.
    Publisher,
    /// Also those of the application's statements.
    Application,
}

/// A column that marking must not change.
struct Guarded {
    column: String,
    usage: Usage,
}

/// The first three name the used column, which is the guarded one or is generated from it.
enum Usage {
    OrderBy(String),
    Mapping(String),
    PartitionKey(String),
    /// The name of the index, as SQL.
    UniqueIndex(String),
}

/// Returns the refusals of the table's `mark_sent`, and none if the table lacks that key or does not exist.
pub async fn find(reader: &Reader, scope: Scope) -> anyhow::Result<Vec<Stop>> {
    let Some(assignments) = Assignments::parse(reader).await? else {
        return Ok(Vec::new());
    };
    let mut guarded = guarded_columns(reader).await?;
    if scope == Scope::Publisher {
        guarded.retain(|it| !matches!(it.usage, Usage::UniqueIndex(_)));
    }
    let table = reader.table().quoted();
    let mut refusals = Vec::new();
    for uses in guarded.chunk_by(|a, b| a.column == b.column) {
        if assignments.sets(&uses[0].column).await? {
            refusals.extend(uses.iter().map(|it| it.refusal(&table)));
        }
    }
    if excludes_sent_rows(reader).await? {
        let stop = stop!(
            Exit::Usage,
            "no row of {table} can be marked as sent, because `where` is true only of unsent rows"
        );
        let fix = "remove the test of the mark from `where`, which must select the events whether they are sent or not";
        refusals.push(stop.with_fix("; ", fix));
    }
    Ok(refusals)
}

/// A `mark_sent` that the server can parse. It is never run here, so this needs no privilege on the table.
pub struct Assignments<'a> {
    reader: &'a Reader,
    sql: &'a str,
}

impl<'a> Assignments<'a> {
    /// Returns `None` if there is no such key, or if the server rejects it. The marker reports that, and marks no row.
    pub async fn parse(reader: &'a Reader) -> anyhow::Result<Option<Self>> {
        let mark_sent = reader.shape().mapping.mark_sent.as_deref();
        let Some(sql) = mark_sent.filter(|_| reader.table().oid.is_some()) else {
            return Ok(None);
        };
        let assignments = Assignments { reader, sql };
        match assignments.prepare_after("").await {
            Ok(()) => Ok(Some(assignments)),
            Err(error) if is_of_statement(&error) => Ok(None),
            Err(error) => Err(explain(error)),
        }
    }

    /// Returns whether it sets this column, or a part of it.
    ///
    /// No catalogue or plan names the targets of an UPDATE, but the server refuses a second assignment to one.
    pub async fn sets(&self, column: &str) -> anyhow::Result<bool> {
        let first = format!("{} = DEFAULT,", ident(column));
        match self.prepare_after(&first).await {
            Ok(()) => Ok(false),
            Err(error) if error.code() == Some(&SqlState::SYNTAX_ERROR) => Ok(true),
            Err(error) => Err(explain(error)),
        }
    }

    async fn prepare_after(&self, first: &str) -> Result<(), tokio_postgres::Error> {
        let (source, sql) = (self.reader.table().source(), self.sql);
        let update = format!("UPDATE {source} SET {first} {sql} WHERE false");
        self.reader.client().prepare(&update).await.map(drop)
    }
}

/// Returns whether the server rejects the statement itself, or the role's right to run it.
fn is_of_statement(error: &tokio_postgres::Error) -> bool {
    let class = error.code().map(|code| &code.code()[..2]);
    matches!(class, Some("0A" | "22" | "3F" | "42"))
}

/// Returns the columns in the table's order, each once for each of its uses.
async fn guarded_columns(reader: &Reader) -> anyhow::Result<Vec<Guarded>> {
    let (table, mapping) = (reader.table(), &reader.shape().mapping);
    let exists = |name: &str| table.base_type(name).is_some();
    let mapped = Vec::from_iter(mapping.all_columns().map(|name| column_of(name, exists)));
    let text = sql_file!("outbox/guarded_columns");
    let parameters = [
        (&table.oid as _, Type::OID),
        (&mapped as _, Type::TEXT_ARRAY),
        (&mapping.order_by as _, Type::TEXT),
    ];
    let rows = reader.client().query_typed(text, &parameters).await;
    let mut guarded = Vec::new();
    for row in rows.map_err(explain)? {
        let subject = row.try_get("subject")?;
        guarded.push(Guarded {
            column: row.try_get("name")?,
            usage: match row.try_get("use")? {
                "order_by" => Usage::OrderBy(subject),
                "mapping" => Usage::Mapping(subject),
                "partition_key" => Usage::PartitionKey(subject),
                _ => Usage::UniqueIndex(subject),
            },
        });
    }
    Ok(guarded)
}

/// Returns whether the planner can prove that no sent row meets `where`. A `where` may read a marked column
/// without harm, as `status <> 'DRAFT'` does.
async fn excludes_sent_rows(reader: &Reader) -> anyhow::Result<bool> {
    let mapping = &reader.shape().mapping;
    let (Some(condition), Some(unsent)) = (&mapping.table_condition, &mapping.unsent) else {
        return Ok(false);
    };
    // A table without partitions has no row that meets any condition.
    Ok(
        is_impossible(reader, &format!("({condition}) AND NOT ({unsent})")).await?
            && !is_impossible(reader, &format!("NOT ({unsent})")).await?,
    )
}

async fn is_impossible(reader: &Reader, condition: &str) -> anyhow::Result<bool> {
    let source = reader.table().source();
    let select = format!("EXPLAIN (COSTS OFF) SELECT FROM {source} WHERE {condition}");
    let plan = reader.query("SET LOCAL constraint_exclusion = on", &select);
    match plan.await {
        Ok(plan) => {
            let mut lines = plan.iter().map(|line| line.get::<_, &str>(0));
            Ok(lines.any(|line| line == "  One-Time Filter: false"))
        }
        Err(ReadError::Sql(error)) if is_of_statement(&error) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

impl Guarded {
    fn refusal(&self, table: &str) -> Stop {
        let column = ident(&self.column);
        let through = |used: &str| {
            if used == self.column {
                String::new()
            } else {
                format!(" through generated column {}", ident(used))
            }
        };
        let (harm, fix) = match &self.usage {
            Usage::OrderBy(used) => (
                format!(
                    "which is its `order_by`{}, so marking would change the order of the rows",
                    through(used)
                ),
                format!("remove {column} from `mark_sent`, or set `order_by` to a column that never changes"),
            ),
            Usage::Mapping(used) => (
                format!(
                    "which the mapping reads{}, so `recover` and `replay` would publish changed events",
                    through(used)
                ),
                format!("remove {column} from `mark_sent`, or from the mapping"),
            ),
            Usage::PartitionKey(used) => (
                format!(
                    "which is a partition key{}, so a marked row would move and be published again",
                    through(used)
                ),
                "mark the rows in another column, such as `sent_at`, or partition the table by a column that never changes"
                    .to_owned(),
            ),
            Usage::UniqueIndex(index) => (
                format!(
                    "which the condition of unique index {index} reads. A published row stays unsent for some seconds, and meanwhile \
                     the next event with the same values fails on that index, or is lost by ON CONFLICT"
                ),
                "let the application insert a new row for each event, without ON CONFLICT and without updating an unsent row, and then \
                 drop that index. To refuse duplicates, use a unique index without that condition, on a value that identifies the event"
                    .to_owned(),
            ),
        };
        let stop = stop!(
            Exit::Usage,
            "`mark_sent` sets column {column} of {table}, {harm}"
        );
        stop.with_fix("; ", fix.as_str())
    }
}
