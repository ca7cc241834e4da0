//! A pass of clean-up: batch after batch, each a transaction of its own, with pauses that leave the server to others.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_postgres::{Client, error::SqlState, types::Type};
use tracing::debug;

use super::{Before, Cleaner, Which};
use crate::{
    error::Exit,
    postgres::{
        quote::{ident, literal},
        setup::explain,
        table::Order,
    },
    stop,
};

/// Between two batches at least; longer ones are followed by a pause of their own length.
const PAUSE: Duration = Duration::from_millis(50);

/// Until a batch that had to wait asks again.
const LATER: Duration = Duration::from_secs(1);

/// How often the whole table is looked through: rows may commit out of the order of `order_by`.
const SWEEP_EVERY: &str = "1 day";

/// Batches in a row without an old row end a pass.
const YOUNG: u32 = 2;

/// Batches in a row that were given up make the next ones smaller.
const GIVEN_UP: u32 = 3;

/// The pages of the first batch; the next ones have as many as fit the rows.
const PAGES: u64 = 64;

/// Whether the next batch may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Go {
    Now,
    /// Something else goes first: asked again soon.
    Later,
    /// The pass ends.
    Never,
}

/// What a pass did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pass {
    pub removed: u64,
    /// Old rows of batches that were given up, as others had rows locked.
    pub locked: u64,
    /// It ended before all was done.
    pub more: bool,
}

impl Cleaner {
    /// Removes batch after batch. `go` is asked before each one.
    pub async fn pass(
        &self,
        which: Which,
        go: &(dyn Fn() -> Go + Send + Sync),
    ) -> anyhow::Result<Pass> {
        let name = self.reader.name.to_string();
        // A table that was renamed has no beginning: of its rows, only later ones are known to be published.
        let begin = "WITH begun AS (INSERT INTO walpost.covered SELECT slot, $1, pg_catalog.pg_current_xact_id() FROM walpost.horizon($2::pg_catalog.regclass)
              WHERE NOT EXISTS (SELECT FROM walpost.covered WHERE outbox = $1) ON CONFLICT DO NOTHING)
            INSERT INTO walpost.cleanup (outbox) VALUES ($1) ON CONFLICT DO NOTHING";
        let values = [(&name as _, Type::TEXT), (&self.name() as _, Type::TEXT)];
        let begun = self.client().query_typed(begin, &values).await;
        begun.map_err(|error| self.explain(error))?;
        let text = format!(
            "SELECT low, coalesce(swept_at < pg_catalog.now() - interval '{SWEEP_EVERY}', true) FROM walpost.cleanup WHERE outbox = $1"
        );
        let row = self.client().query_typed_one(&text, &values[..1]).await;
        let row = row.map_err(explain)?;
        let (low, is_due): (Option<String>, bool) = (row.try_get(0)?, row.try_get(1)?);
        let before = self.before().await?;
        let is_decided = match &before {
            Before::Unknown => which == Which::BeforeSlot,
            _ => true,
        };
        if !is_decided {
            return Ok(Pass::default());
        }
        let later = match which {
            Which::Published => self.later(&before),
            Which::BeforeSlot => "true".into(),
        };
        let low = match before {
            Before::UpTo(above) => Some(low.unwrap_or(above)),
            _ => low,
        };
        let mut batches = Batches {
            cleaner: self,
            later,
            which,
            pass: Pass::default(),
            given_up: 0,
            batch_rows: u64::from(self.limits.batch_rows),
        };
        let sweeps = is_due || which == Which::BeforeSlot || self.reader.order != Order::Indexed;
        let noted = match sweeps {
            true => batches
                .sweep(go)
                .await?
                .then(|| "swept_at = pg_catalog.now()".to_owned()),
            false => batches
                .ascend(low, go)
                .await?
                .map(|low| format!("low = {}", literal(&low))),
        };
        let pass = batches.pass;
        if which == Which::BeforeSlot && noted.is_some() {
            // An operator gave them up. Once the slots have passed all of them, what is left was published.
            let text = "UPDATE walpost.covered SET since_xid = '0', above = NULL
                WHERE outbox = $1 AND since_xid <= (SELECT before FROM walpost.published($2::pg_catalog.regclass))";
            let settled = self.client().query_typed(text, &values).await;
            settled.map_err(|error| self.explain(error))?;
        }
        if let Some(noted) = noted.filter(|_| which == Which::Published) {
            let text = format!(
                "UPDATE walpost.cleanup SET {noted} WHERE outbox = {}",
                literal(&name)
            );
            self.client().batch_execute(&text).await.map_err(explain)?;
        }
        Ok(pass)
    }
}

/// A pass under way.
struct Batches<'a> {
    cleaner: &'a Cleaner,
    /// True of rows that may be meant at all, as SQL.
    later: String,
    which: Which,
    pass: Pass,
    /// Batches in a row that were given up.
    given_up: u32,
    batch_rows: u64,
}

/// What is in a part of the table.
struct Part {
    rows: u64,
    old: u64,
    /// The highest `order_by`, where it was asked for.
    high: Option<String>,
}

impl Batches<'_> {
    async fn is_free(&self, go: &(dyn Fn() -> Go + Send + Sync)) -> anyhow::Result<bool> {
        loop {
            match go() {
                Go::Now => return Ok(true),
                Go::Later => sleep(LATER).await,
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
        let name = self.cleaner.name();
        let client = self.cleaner.client();
        let rows = client.query_typed(text, &[(&name, Type::TEXT)]).await;
        let end: u64 = rows.map_err(explain)?[0].try_get::<_, i64>(0)?.try_into()?;
        let (mut at, mut pages) = (0, PAGES);
        while at < end {
            if !self.is_free(go).await? {
                self.pass.more = true;
                return Ok(false);
            }
            let began = Instant::now();
            let within = format!("o.ctid >= '({at},0)' AND o.ctid < '({},0)'", at + pages);
            let Some(part) = self.query(&within, None).await? else {
                return Ok(false);
            };
            if part.rows > self.batch_rows && pages > 1 {
                pages = (pages * self.batch_rows / part.rows).max(1);
                continue;
            }
            self.remove(&within, &part).await?;
            at += pages;
            if part.rows < self.batch_rows / 2 {
                pages = (pages * 2).min(8 * 1024);
            }
            sleep(began.elapsed().max(PAUSE)).await;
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
        let n = format!("o.{}", ident(&self.cleaner.reader.order_by));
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
            let Some(part) = self.query(&above, Some(&n)).await? else {
                break;
            };
            let Some(high) = &part.high else { break };
            let within = format!("{above} AND {n} <= {}", literal(high));
            let removed = self.remove(&within, &part).await?;
            young = if part.old == 0 { young + 1 } else { 0 };
            is_bare &= removed >= part.rows;
            low.clone_from(&part.high);
            if is_bare {
                left.clone_from(&low);
            }
            sleep(began.elapsed().max(PAUSE)).await;
        }
        Ok(left)
    }

    /// Counts the rows of a part, or of the next batch in an order. `None`: no row may go at all.
    async fn query(&self, within: &str, order: Option<&str>) -> anyhow::Result<Option<Part>> {
        let source = self.cleaner.reader.source();
        let (value, next) = match order {
            Some(n) => (n, format!("ORDER BY {n} LIMIT {}", self.batch_rows)),
            None => ("0", String::new()),
        };
        let text = format!(
            "WITH p (after, before) AS (SELECT * FROM {proof} AS q),
               r AS (SELECT {value} AS n, o.xmin AS writer FROM {source} AS o WHERE {within} {next})
             SELECT count(*) FILTER (WHERE walpost.writer(writer) >= (SELECT after FROM p)), count(*) FILTER (WHERE walpost.writer(writer) >= (SELECT after FROM p) AND walpost.writer(writer) < (SELECT before FROM p)),
               (SELECT n::text FROM r ORDER BY n DESC LIMIT 1), EXISTS (SELECT FROM p) FROM r",
            proof = self.cleaner.proof(self.which),
        );
        let rows = self.cleaner.client().query_typed(&text, &[]).await;
        let rows = rows.map_err(|error| self.cleaner.explain(error))?;
        let row = &rows[0];
        let may_go: bool = row.try_get(3)?;
        Ok(may_go.then_some(Part {
            rows: row.try_get::<_, i64>(0)?.try_into()?,
            old: row.try_get::<_, i64>(1)?.try_into()?,
            high: row.try_get(2)?,
        }))
    }

    /// Removes what may go of a part. One that others have locked is left to the next pass.
    async fn remove(&mut self, within: &str, part: &Part) -> anyhow::Result<u64> {
        if part.old == 0 {
            return Ok(0);
        }
        let Cleaner {
            reader, has_letter, ..
        } = self.cleaner;
        // Only a number tells later which rows are missing.
        let highest = match [20, 21, 23].contains(&reader.order_type) {
            true => format!("o.{}::int8", ident(&reader.order_by)),
            false => "NULL::int8".into(),
        };
        let text = format!(
            "WITH gone AS (DELETE FROM {source} AS o USING {proof} AS p (after, before)
               WHERE {within} AND {later} {attached} AND walpost.writer(o.xmin) >= p.after AND walpost.writer(o.xmin) < p.before AND NOT {has_letter}
               RETURNING {highest} AS n),
               noted AS (UPDATE walpost.cleanup SET last_at = pg_catalog.now(), removed_rows = removed_rows + (SELECT count(*) FROM gone),
                 removed_to = greatest(removed_to, (SELECT max(n) FROM gone)) WHERE outbox = {outbox} AND EXISTS (SELECT FROM gone))
             SELECT count(*) FROM gone",
            source = reader.source(),
            later = self.later,
            // What a partition held before it was attached was not published.
            attached = match reader.is_partitioned() && self.which == Which::Published {
                true => "AND coalesce(walpost.writer(o.xmin) >= walpost.attached(o.tableoid), true)",
                false => "",
            },
            proof = self.cleaner.proof(self.which),
            outbox = literal(&reader.name.to_string()),
        );
        let began = Instant::now();
        let error = match self.cleaner.client().query_typed(&text, &[]).await {
            Ok(rows) => {
                let removed: u64 = rows[0].try_get::<_, i64>(0)?.try_into()?;
                let seconds = began.elapsed().as_secs_f64();
                debug!(rows = removed, seconds, "batch removed");
                self.given_up = 0;
                self.pass.removed += removed;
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
        self.pass.locked += part.old;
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
