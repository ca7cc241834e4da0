//! The unsent rows that a polling relay has left, which `init` requests for a new slot.
//!
//! An unsent row is *overtaken* if its key has a later row that was sent, as after the relay has given up on it. Its event
//! would arrive after that later one.

use std::time::Duration;

use super::Marker;
use crate::{os::terminal::quantity, postgres::client::predicate::predicate};

/// A message names at most this many overtaken rows.
const EXAMPLES: usize = 5;

#[derive(Clone, Debug)]
pub struct Backlog {
    /// The table, with its schema.
    pub outbox: String,
    pub unsent: u64,
    pub overtaken: u64,
    /// The first overtaken rows, by their values of `order_by`.
    examples: String,
    /// The rows for which key `unsent` is NULL. They count as unsent, but no round finds them.
    pub undecided: u64,
}

impl Backlog {
    /// Counts the events of our shard, in one read of the table. The server cancels that after `limit`, unless that is zero.
    pub async fn count(marker: Marker<'_>, limit: Duration) -> anyhow::Result<Backlog> {
        let (table, unsent) = (marker.reader.table(), marker.unsent);
        let (source, n) = (table.source(), table.order_by.quoted());
        // Keys are compared as the broker does, by their bytes. Rows without a key have no order.
        let key = table.shape.mapping.key.as_deref();
        let key = key.map_or("NULL::text".into(), |key| table.value("", key));
        let key =
            format!("CASE WHEN {key} IS NOT NULL THEN pg_catalog.concat({key}) END COLLATE \"C\"");
        let text = format!(
            "WITH unsent AS MATERIALIZED (SELECT {n} AS n, {key} AS key, ({unsent}) IS NULL AS is_undecided FROM {source} WHERE {is_unsent}),
               sent AS (SELECT * FROM (SELECT {n} AS n, {key} AS key FROM {source} WHERE {is_sent}) AS s
                 WHERE s.n > (SELECT u.n FROM unsent u ORDER BY 1 LIMIT 1) AND s.key IN (SELECT u.key FROM unsent u)),
               overtaken AS (SELECT n FROM (
                   SELECT n, is_sent, bool_or(is_sent) OVER (PARTITION BY key ORDER BY n DESC GROUPS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS has_later
                   FROM (SELECT n, key, false AS is_sent FROM unsent UNION ALL SELECT *, true FROM sent) AS of_keys) AS r
                 WHERE has_later AND NOT is_sent)
             SELECT (SELECT count(*) FROM unsent) AS unsent, (SELECT count(*) FROM overtaken) AS overtaken,
               array_to_string(ARRAY(SELECT n FROM overtaken ORDER BY 1 LIMIT {EXAMPLES}), ', ') AS examples,
               (SELECT count(*) FROM unsent WHERE is_undecided) AS undecided",
            is_unsent = table.events_among(predicate!("({unsent}) IS NOT FALSE")),
            is_sent = table.events_among(predicate!("NOT ({unsent})")),
        );
        // The statistics usually show no unsent row, and a nested loop would then compare each one with the whole table.
        let settings = format!(
            "SET LOCAL enable_nestloop = off; SET LOCAL statement_timeout = {}",
            limit.as_millis()
        );
        let rows = marker.reader.query(&settings, &text).await;
        let row = &rows.map_err(|error| marker.explain_read(error))?[0];
        let count = |name| row.try_get(name).map(i64::unsigned_abs);
        Ok(Backlog {
            outbox: table.name.to_string(),
            unsent: count("unsent")?,
            overtaken: count("overtaken")?,
            examples: format!("{n} {}", row.try_get::<_, &str>("examples")?),
            undecided: count("undecided")?,
        })
    }

    /// Describes the overtaken rows, if there are any.
    pub fn describe_overtaken(&self) -> Option<String> {
        let more = if self.overtaken > EXAMPLES as u64 {
            " and more"
        } else {
            ""
        };
        (self.overtaken > 0).then(|| {
            format!(
                "table {} has {} whose key has a later row that was sent ({}{more}), so that key's events would arrive out of order",
                self.outbox,
                quantity(self.overtaken, "unsent row"),
                self.examples
            )
        })
    }

    /// Describes the rows for which `unsent` is NULL, if there are any.
    pub fn describe_undecided(&self) -> Option<String> {
        describe_undecided(self.undecided, &self.outbox)
    }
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
