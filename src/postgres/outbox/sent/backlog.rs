//! The unsent rows that a polling relay has left, which `init` requests for a new slot.
//!
//! An unsent row is *overtaken* if its key has a later row in its topic that was sent, as after the relay has given up on it. Its
//! event would arrive after that later one.
//!
//! A delete job may have removed that later row. It removes the oldest sent rows first, so it has spared all that follow a sent
//! row. An old unsent row that no sent row precedes therefore counts as overtaken too.

use std::time::Duration;

use super::Marker;
use crate::{
    core::record::topic_template::Part,
    os::terminal::quantity,
    postgres::{
        client::{predicate::predicate, quote::literal, script::sql_file},
        outbox::table::OutboxTable,
    },
};

/// A message names at most this many overtaken rows of each kind.
const EXAMPLES: u64 = 5;

/// A relay sends a row within this time, unless it has given up on it.
const OLD_AFTER: &str = "1 hour";

#[derive(Clone, Debug)]
pub struct Backlog {
    /// The table, with its schema.
    pub outbox: String,
    pub unsent: u64,
    /// The rows that are overtaken, or may be.
    pub overtaken: u64,
    /// Those whose later row is in the table.
    certain: Rows,
    /// Those whose later row may have been deleted.
    possible: Rows,
    /// The rows for which key `unsent` is NULL. They count as unsent, but no round finds them.
    pub undecided: u64,
}

#[derive(Clone, Debug)]
struct Rows {
    count: u64,
    /// Names the first ones by their values of `order_by`.
    examples: String,
}

impl Backlog {
    /// Counts the events of our shard, in one statement. The server cancels that after `limit`, unless that is zero.
    pub async fn count(marker: Marker<'_>, limit: Duration) -> anyhow::Result<Backlog> {
        let table = marker.reader.table();
        // The statistics usually show no unsent row, and a nested loop would then compare each one with the whole table.
        let settings = format!(
            "SET LOCAL enable_nestloop = off; SET LOCAL statement_timeout = {}",
            limit.as_millis()
        );
        let text = statement(table, marker.unsent);
        let rows = marker.reader.query(&settings, &text).await;
        let row = &rows.map_err(|error| marker.explain_read(error))?[0];
        let count = |name: &str| row.try_get(name).map(i64::unsigned_abs);
        let rows = |name: &str| {
            let count = count(name)?;
            let first: &str = row.try_get(format!("{name}_examples").as_str())?;
            let more = if count > EXAMPLES { " and more" } else { "" };
            let examples = format!("{} {first}{more}", table.order_by.quoted());
            anyhow::Ok(Rows { count, examples })
        };
        let certain = rows("certain")?;
        let possible = rows("possible")?;
        Ok(Backlog {
            outbox: table.name.to_string(),
            unsent: count("unsent")?,
            overtaken: certain.count + possible.count,
            certain,
            possible,
            undecided: count("undecided")?,
        })
    }

    /// Describes the overtaken rows, if there are any.
    pub fn describe_overtaken(&self) -> Option<String> {
        let certain = (self.certain.count > 0).then(|| {
            format!(
                "{} whose key has a later row that was sent ({}), so that key's events would arrive out of order",
                quantity(self.certain.count, "unsent row"),
                self.certain.examples
            )
        });
        let possible = (self.possible.count > 0).then(|| {
            format!(
                "{} from before its sent rows that may be over {OLD_AFTER} old ({}), so a key's events would arrive out of order if a \
                 delete job has removed its later rows",
                quantity(self.possible.count, "unsent row"),
                self.possible.examples
            )
        });
        let kinds = Vec::from_iter(certain.into_iter().chain(possible)).join(". It also has ");
        (self.overtaken > 0).then(|| format!("table {} has {kinds}", self.outbox))
    }

    /// Describes the rows for which `unsent` is NULL, if there are any.
    pub fn describe_undecided(&self) -> Option<String> {
        describe_undecided(self.undecided, &self.outbox)
    }
}

fn statement(table: &OutboxTable, unsent: &str) -> String {
    // Keys are compared as the broker does, by their bytes. Rows without a key have no order.
    let key = table.shape.mapping.key.as_deref();
    let key = key.map_or("NULL::text".into(), |key| table.value("", key));
    let key = format!("CASE WHEN {key} IS NOT NULL THEN pg_catalog.concat({key}) END");
    let mut columns = table.time_column.iter().chain([&table.order_by.name]);
    let time = columns.find_map(|column| table.time(column).ok());
    let is_old = time.map_or("true".into(), |time| {
        format!("({time} < pg_catalog.now() - interval '{OLD_AFTER}') IS NOT FALSE")
    });
    let is_unsent = table.events_among(predicate!("({unsent}) IS NOT FALSE"));
    let is_sent = table.events_among(predicate!("NOT ({unsent})"));
    format!(
        sql_file!("outbox/count_backlog"),
        table = table.source(),
        order_by = table.order_by.quoted(),
        key = format!("{key} COLLATE \"C\""),
        topic = format!("{} COLLATE \"C\"", topic(table)),
        unsent = unsent,
        is_unsent = is_unsent,
        is_sent = is_sent,
        is_old = is_old,
        examples = EXAMPLES
    )
}

/// Returns a row's topic in SQL. The server cannot apply `topic_regex`, so with that key all rows count as being of one topic.
fn topic(table: &OutboxTable) -> String {
    let route = &table.shape.mapping.route;
    if route.rewrite.is_some() {
        return "''::text".into();
    }
    let parts = route.template.parts().iter().map(|part| match part {
        Part::Literal(text) => literal(text),
        Part::Column(name) => table.value("", name),
    });
    let filled = format!("pg_catalog.concat({})", Vec::from_iter(parts).join(", "));
    let listed = literal(&serde_json::json!(route.listed).to_string());
    format!("coalesce({listed}::jsonb ->> {filled}, {filled})")
}

/// Describes the rows for which `unsent` is NULL, unless there are none.
pub fn describe_undecided(rows: u64, table: &str) -> Option<String> {
    (rows > 0).then(|| {
        format!(
            "`unsent` is NULL for {} of table {table}, and such a row counts as unsent but is never marked",
            quantity(rows, "row")
        )
    })
}
