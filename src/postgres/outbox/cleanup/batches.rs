//! A pass of clean-up: batch after batch, each a transaction of its own, with pauses that leave the server to others.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_postgres::{Client, error::SqlState, types::Type};
use tracing::debug;

use super::{Cleaner, Which, coverage::Coverage, hold::Hold, updates};
use crate::{
    base::{error::Exit, table_name::TableName},
    postgres::{
        client::{
            error::explain,
            quote::{ident, literal},
        },
        outbox::table::Order,
    },
    stop,
};

/// Between two batches at least; longer ones are followed by a pause of their own length.
const PAUSE: Duration = Duration::from_millis(50);

/// Until a batch that had to wait asks again.
const LATER: Duration = Duration::from_secs(1);

/// While something else goes first, a batch waits this many times the usual pause, up to the limit. Clean-up then
/// uses the server for a twentieth of the time instead of half.
const SLOW_FACTOR: u32 = 18;
const SLOW_LIMIT: Duration = Duration::from_secs(30);

/// How often the whole table is looked through: rows may commit out of the order of `order_by`.
const SWEEP_EVERY: &str = "1 day";

/// Batches in a row without an old row end a pass.
const YOUNG: u32 = 2;

/// Batches in a row that were given up make the next ones smaller.
const GIVEN_UP: u32 = 3;

/// The pages of the first batch; the next ones have as many as fit the rows.
const PAGES: u64 = 64;

/// The `search_path` that the role has without walpost's start-up options, as SQL. The value in
/// `postgresql.conf` is not visible behind them, so the built-in default takes its place.
pub const ROLE_PATH: &str = "coalesce((SELECT pg_catalog.substr(c, pg_catalog.length('search_path=') + 1)
      FROM pg_catalog.pg_db_role_setting s, pg_catalog.unnest(s.setconfig) AS c
      WHERE pg_catalog.starts_with(c, 'search_path=')
        AND s.setrole IN (0, (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = session_user))
        AND s.setdatabase IN (0, (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()))
      ORDER BY s.setrole DESC, s.setdatabase DESC LIMIT 1), '\"$user\", public')";

/// Returns an SQL condition that is always true, and sets the `search_path` for the triggers of a table, which may name
/// others without a schema. The path is set while the statement runs, so the statement's own names are resolved without it.
pub fn use_role_path(table: &TableName) -> String {
    let first_schemas = literal(&format!("pg_catalog, {}, ", ident(&table.schema)));
    format!(
        "(SELECT pg_catalog.set_config('search_path', {first_schemas} || {ROLE_PATH}, true)) IS NOT NULL"
    )
}

/// Whether the next batch may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Go {
    Now,
    /// Something else goes first, so the batch begins after a longer pause.
    Slowly,
    /// The pass ends.
    Never,
}

/// Returns how much longer a batch waits with [`Go::Slowly`].
pub fn slow_pause(usual: Duration) -> Duration {
    (usual * SLOW_FACTOR).min(SLOW_LIMIT)
}

/// What a pass did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pass {
    pub removed: u64,
    /// Old rows of batches that were given up, as others had rows locked.
    pub locked: u64,
    /// It ended before all was done.
    pub more: bool,
    /// What kept published rows in the table.
    pub hold: Option<Hold>,
}

pub(super) async fn pass(
    cleaner: &Cleaner,
    which: Which,
    slot: &str,
    go: &(dyn Fn() -> Go + Send + Sync),
) -> anyhow::Result<Pass> {
    cleaner.record_coverage(true).await?;
    let mut batches = Batches {
        cleaner,
        which,
        pass: Pass::default(),
        given_up: 0,
        last_pause: Duration::ZERO,
        batch_rows: u64::from(cleaner.limits.batch_rows),
    };
    let (low, is_due) = cursor(cleaner).await?;
    if which == Which::BeforeSlot {
        if let Some(published) = published_xid(cleaner, "true").await?
            && batches.sweep(go).await?
        {
            Coverage::of(cleaner)
                .give_up_earlier_rows(published)
                .await?;
        }
        return Ok(batches.pass);
    }
    let is_updated = cleaner.limits.minds_updates && updates::settle(cleaner).await?;
    // Spares reading a table of which no row can go.
    let has_old_rows = "p.above IS DISTINCT FROM 'Infinity' AND (p.old_xid IS NOT NULL OR p.old_number IS NOT NULL)";
    let mut changes = Vec::new();
    if !is_updated && published_xid(cleaner, has_old_rows).await?.is_some() {
        if is_due || cleaner.reader.order() != Order::Indexed {
            if batches.sweep(go).await? {
                changes.push("swept_at = pg_catalog.now()".to_owned());
            }
        } else if let Some(low) = batches.ascend(low, go).await? {
            changes.push(format!("low = {}", literal(&low)));
        }
    }
    // A trigger may keep some rows on purpose, so a pass that has removed others is a success.
    let has_removed_nothing = batches.pass.removed == 0;
    let skipped = batches.pass.hold.take().filter(|_| has_removed_nothing);
    let hold = cleaner.hold(slot).await?.or(skipped);
    if hold.is_none() && !batches.pass.more {
        changes.push("succeeded_at = pg_catalog.now()".to_owned());
    }
    if !changes.is_empty() {
        let (changes, outbox) = (changes.join(", "), cleaner.outbox());
        let text = format!("UPDATE walpost.cleanup SET {changes} WHERE outbox = {outbox}");
        cleaner.query(&text).await?;
    }
    Ok(Pass {
        hold,
        ..batches.pass
    })
}

/// The value of `order_by` above which a pass begins, and whether a sweep is due. Resets what
/// was stored for another `order_by`.
async fn cursor(cleaner: &Cleaner) -> anyhow::Result<(Option<String>, bool)> {
    let (outbox, order_by) = (cleaner.outbox(), cleaner.order_by());
    cleaner.query(&format!(
            "INSERT INTO walpost.cleanup AS c (outbox, order_by) VALUES ({outbox}, {order_by})
             ON CONFLICT (outbox) DO UPDATE SET order_by = excluded.order_by, low = NULL, removed_to = CASE WHEN c.order_by IS NULL THEN c.removed_to END
             WHERE c.order_by IS DISTINCT FROM excluded.order_by"
        ))
        .await?;
    let text = format!(
        "SELECT low, coalesce(swept_at < pg_catalog.now() - interval '{SWEEP_EVERY}', true) FROM walpost.cleanup WHERE outbox = {outbox}"
    );
    let row = cleaner.client().query_typed_one(&text, &[]).await;
    let row = row.map_err(|error| cleaner.explain(error))?;
    Ok((row.try_get(0)?, row.try_get(1)?))
}

/// The transaction below which rows are published. `None`: no row may go, or the proof `p` of
/// no partition meets the condition.
async fn published_xid(cleaner: &Cleaner, condition: &str) -> anyhow::Result<Option<i64>> {
    let proof = cleaner.proof();
    let text = format!("SELECT min(p.published_xid) FROM {proof} WHERE {condition}");
    Ok(cleaner.query(&text).await?[0].try_get(0)?)
}

/// A pass under way.
struct Batches<'a> {
    cleaner: &'a Cleaner,
    which: Which,
    pass: Pass,
    /// Batches in a row that were given up.
    given_up: u32,
    batch_rows: u64,
    last_pause: Duration,
}

/// What is in a part of the table.
struct Part {
    /// Rows that this kind of pass removes now or later.
    rows: u64,
    /// Those of them that only need more time.
    young: u64,
    /// Those of them that may go now.
    removable: u64,
    /// The highest `order_by`, where it was asked for.
    high: Option<String>,
}

impl Batches<'_> {
    /// Pauses after a batch that began at this time.
    async fn pause(&mut self, began: Instant) {
        self.last_pause = began.elapsed().max(PAUSE);
        sleep(self.last_pause).await;
    }

    async fn is_free(&mut self, go: &(dyn Fn() -> Go + Send + Sync)) -> anyhow::Result<bool> {
        let until = Instant::now() + slow_pause(std::mem::take(&mut self.last_pause));
        loop {
            match go() {
                Go::Slowly if Instant::now() < until => sleep(LATER).await,
                Go::Now | Go::Slowly => return Ok(true),
                Go::Never => return Ok(false),
            }
            // The server ends an idle session that has the table's lock.
            let used = self.cleaner.client().batch_execute("SELECT").await;
            used.map_err(explain)?;
        }
    }

    /// Page by page, so that nothing depends on the rows' values. `false`: it ended early.
    async fn sweep(&mut self, go: &(dyn Fn() -> Go + Send + Sync)) -> anyhow::Result<bool> {
        let text = "SELECT coalesce(max(pg_catalog.pg_relation_size(oid) / pg_catalog.current_setting('block_size')::int8), 0)
            FROM (SELECT $1::pg_catalog.regclass AS oid UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass)) AS t
            WHERE oid NOT IN (SELECT oid FROM pg_catalog.pg_class WHERE relkind = 'p')";
        let client = self.cleaner.client();
        let rows = client
            .query_typed(text, &[(&self.cleaner.oid, Type::OID)])
            .await;
        let end: u64 = rows.map_err(explain)?[0].try_get::<_, i64>(0)?.try_into()?;
        let (mut at, mut pages) = (0, PAGES);
        while at < end {
            if !self.is_free(go).await? {
                self.pass.more = true;
                return Ok(false);
            }
            let began = Instant::now();
            let within = format!("o.ctid >= '({at},0)' AND o.ctid < '({},0)'", at + pages);
            let part = self.query(&within, None).await?;
            if part.rows > self.batch_rows && pages > 1 {
                pages = (pages * self.batch_rows / part.rows).max(1);
                continue;
            }
            self.remove(&within, &part).await?;
            at += pages;
            if part.rows < self.batch_rows / 2 {
                pages = (pages * 2).min(8 * 1024);
            }
            self.pause(began).await;
        }
        Ok(self.pass.locked == 0)
    }

    /// By `order_by`, from where rows were left on, until only young ones follow. Returns from where on the
    /// next pass begins.
    async fn ascend(
        &mut self,
        mut low: Option<String>,
        go: &(dyn Fn() -> Go + Send + Sync),
    ) -> anyhow::Result<Option<String>> {
        let n = format!("o.{}", self.cleaner.reader.order_by().quoted());
        let (mut left, mut is_bare, mut young) = (low.clone(), true, 0);
        while young < YOUNG {
            if !self.is_free(go).await? {
                self.pass.more = true;
                break;
            }
            let began = Instant::now();
            let above = match &low {
                Some(low) => format!("{n} > {}", literal(low)),
                None => format!("{n} IS NOT NULL"),
            };
            let part = self.query(&above, Some(&n)).await?;
            let Some(high) = &part.high else { break };
            let within = format!("{above} AND {n} <= {}", literal(high));
            let removed = self.remove(&within, &part).await?;
            let is_young = part.young > 0 && part.young == part.rows;
            young = if is_young { young + 1 } else { 0 };
            is_bare &= removed >= part.rows;
            low.clone_from(&part.high);
            if is_bare {
                left.clone_from(&low);
            }
            self.pause(began).await;
        }
        Ok(left)
    }

    /// Counts the rows of a part, or of the next batch in an order.
    async fn query(&self, within: &str, order: Option<&str>) -> anyhow::Result<Part> {
        let (value, next) = match order {
            Some(n) => (n, format!("ORDER BY {n} LIMIT {}", self.batch_rows)),
            None => ("0", String::new()),
        };
        let (counts, removable) = match self.which {
            Which::Published => (
                "NOT IN ('before_slot', 'no_event')",
                "verdict = 'removable'",
            ),
            Which::BeforeSlot => ("= 'before_slot'", "verdict = 'before_slot'"),
        };
        let text = format!(
            "WITH r AS MATERIALIZED (SELECT {value} AS n, {verdict} AS verdict
               FROM (SELECT o.tableoid, o.xmin, o.* FROM {source} AS o WHERE {within} {next}) AS o LEFT JOIN {proof} ON p.partition = o.tableoid)
             SELECT count(*) FILTER (WHERE verdict {counts}), count(*) FILTER (WHERE verdict = 'not_old_enough'),
               count(*) FILTER (WHERE {removable}), (SELECT r.n::text FROM r ORDER BY r.n DESC LIMIT 1), {is_same_table} AS is_same_table FROM r",
            is_same_table = self.cleaner.is_same_table(),
            verdict = self.cleaner.verdict,
            source = self.cleaner.reader.table().source(),
            proof = self.cleaner.proof(),
        );
        let row = &self.cleaner.query(&text).await?[0];
        self.cleaner.ensure_same_table(row)?;
        let count = |n| -> anyhow::Result<u64> { Ok(row.try_get::<_, i64>(n)?.try_into()?) };
        Ok(Part {
            rows: count(0)?,
            young: count(1)?,
            removable: count(2)?,
            high: row.try_get(3)?,
        })
    }

    /// Removes what may go of a part. One that others have locked is left to the next pass.
    async fn remove(&mut self, within: &str, part: &Part) -> anyhow::Result<u64> {
        if part.removable == 0 {
            return Ok(0);
        }
        let reader = &self.cleaner.reader;
        // Only a number tells later which rows are missing.
        let highest = match [20, 21, 23].contains(&reader.order_by().type_oid) {
            true => format!("o.{}::int8", reader.order_by().quoted()),
            false => "NULL::int8".into(),
        };
        let text = format!(
            "WITH gone AS (DELETE FROM {source} AS o USING {proof}
               WHERE {is_same_table} AND {within} AND p.partition = o.tableoid AND {may_remove} AND {use_role_path}
               RETURNING {highest} AS n),
               noted AS (UPDATE walpost.cleanup SET last_at = pg_catalog.now(), removed_rows = removed_rows + (SELECT count(*) FROM gone),
                 removed_to = greatest(removed_to, (SELECT max(n) FROM gone)) WHERE outbox = {outbox} AND EXISTS (SELECT FROM gone))
             SELECT count(*), {is_same_table} AS is_same_table FROM gone",
            is_same_table = self.cleaner.is_same_table(),
            source = reader.table().source(),
            proof = self.cleaner.proof(),
            may_remove = self.cleaner.may_remove(self.which),
            use_role_path = use_role_path(&reader.table().name),
            outbox = self.cleaner.outbox(),
        );
        let began = Instant::now();
        let error = match self.cleaner.client().query_typed(&text, &[]).await {
            Ok(rows) => {
                self.cleaner.ensure_same_table(&rows[0])?;
                let removed: u64 = rows[0].try_get::<_, i64>(0)?.try_into()?;
                let seconds = began.elapsed().as_secs_f64();
                debug!(rows = removed, seconds, "batch removed");
                self.given_up = 0;
                self.pass.removed += removed;
                // Another session may also have deleted the rows, so they are counted again.
                if removed < part.removable
                    && self.which == Which::Published
                    && self.query(within, None).await?.removable > 0
                {
                    self.pass.hold = Some(Hold::Skipped);
                }
                return Ok(removed);
            }
            Err(error) => error,
        };
        let is_passing = [
            SqlState::LOCK_NOT_AVAILABLE,
            SqlState::QUERY_CANCELED,
            SqlState::T_R_DEADLOCK_DETECTED,
        ];
        if error.code() == Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE)
            && let Some(fix) =
                leave_deletes_out(self.cleaner.client(), &self.cleaner.name()).await?
        {
            return Err(stop!(
                Exit::Error,
                "cannot remove rows of {}: {:#}. Add a primary key, or let the publication leave deletes out: `{fix}`",
                self.cleaner.name(),
                explain(error)
            )
            .into());
        }
        if !error.code().is_some_and(|code| is_passing.contains(code)) {
            return Err(self.cleaner.explain(error));
        }
        debug!("a batch of {} was given up: {error}", self.cleaner.name());
        self.pass.locked += part.removable;
        self.pass.more = true;
        self.given_up += 1;
        if self.given_up == GIVEN_UP {
            self.batch_rows = (self.batch_rows / 10).max(1);
        }
        if self.given_up > 2 * GIVEN_UP {
            return Err(stop!(
                Exit::Error,
                "{} batches in a row of {} could not be removed: {:#}. Find the session that locks the table or its rows in pg_locks",
                self.given_up,
                self.cleaner.name(),
                explain(error)
            )
            .into());
        }
        Ok(0)
    }
}

/// The server refuses to remove rows that another publication could not name to its readers.
async fn leave_deletes_out(client: &Client, name: &str) -> anyhow::Result<Option<String>> {
    let text = "SELECT pg_catalog.format('ALTER PUBLICATION %I SET (publish = %L)', p.pubname, pg_catalog.concat_ws(', ',
          CASE WHEN p.pubinsert THEN 'insert' END, CASE WHEN p.pubupdate THEN 'update' END, CASE WHEN p.pubtruncate THEN 'truncate' END))
        FROM pg_catalog.pg_publication p JOIN pg_catalog.pg_publication_tables t ON t.pubname = p.pubname
        WHERE p.pubdelete AND pg_catalog.format('%I.%I', t.schemaname, t.tablename)::pg_catalog.regclass
          IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass)) LIMIT 1";
    let rows = client.query_typed(text, &[(&name, Type::TEXT)]).await;
    let rows = rows.map_err(explain)?;
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}
