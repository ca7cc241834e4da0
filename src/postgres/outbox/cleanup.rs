//! Which rows of an outbox table may be removed, as they were published long enough ago; [`batches`] removes them.
//!
//! The proof is part of each DELETE (`walpost.verdict`): whoever runs it, whenever and however often, it removes
//! no row that a slot has yet to bring, and none of an event that has an open dead letter.

mod batches;
mod coverage;
pub mod hold;
pub mod updates;
pub mod vacuum;

use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio_postgres::{Client, Row, error::SqlState, types::Type};

pub(super) use self::batches::use_role_path;
pub use self::{
    batches::{Go, Pass, ROLE_PATH, slow_pause},
    coverage::note_before,
};
use self::{coverage::Coverage, hold::Hold};
use super::{
    long_read::LongRead,
    read::{ReadError, Scope, TableReplaced, Walk},
    read_only,
    reader::Reader,
    table::Order,
};
use crate::{
    base::{error::Exit, problem::Problem},
    config::{Config, Outbox},
    core::wal::position::Lsn,
    postgres::{
        client::{
            error::{OUR_ROLE, explain, row_security_fix},
            quote::{ident, literal},
            settings,
        },
        slot::tables::no_table,
    },
    stop,
};

/// What takes longer is given up; a batch is then tried in smaller parts.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// True of a row `o` that every slot has passed, as SQL. A row from before the slot may still be
/// due: by a backfill, or because the publication was accepted under a backlog.
const IS_PASSED: &str = "walpost.writer(o.xmin) < p.published_xid::text::pg_catalog.xid8";

pub struct Limits {
    pub keep: Duration,
    pub batch_rows: u32,
    pub lock_timeout: Duration,
    /// No published row goes once the table was updated; see [`updates`].
    pub minds_updates: bool,
}

/// Returns the configured limits of a table.
pub fn limits(config: &Config, outbox: &Outbox) -> Limits {
    Limits {
        keep: config.keep(outbox),
        batch_rows: config.cleanup.batch_rows,
        lock_timeout: config.cleanup.lock_timeout,
        minds_updates: config.cleanup.minds_updates(outbox),
    }
}

/// Which rows go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    /// What every slot of the table confirmed long enough ago.
    Published,
    /// What may have been there before the slot. An operator decides.
    BeforeSlot,
}

/// Rows that stay, and why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// These could go.
    pub removable: u64,
    pub with_letter: u64,
    pub not_old_enough: u64,
    pub before_slot: u64,
    /// The part of `before_slot` that every slot has passed, so that an operator may remove it.
    pub before_slot_passed: u64,
    /// They don't meet the table's `where`, and stay for good.
    pub no_event: u64,
}

/// Where a slot of the table stood `keep` ago.
#[derive(Clone, Debug)]
pub struct Passed {
    pub slot: String,
    /// `None`: it holds all rows back.
    pub at: Option<(Lsn, Timestamp)>,
}

/// Rows and bytes of a table with its partitions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    pub rows: u64,
    pub dead_rows: u64,
    pub bytes: u64,
}

pub struct Cleaner {
    reader: Reader,
    limits: Limits,
    /// The table's OID. Unlike its name, it needs no right on the schema.
    oid: u32,
    /// The result of `walpost.verdict` for row `o` with proof `p`, as SQL; `no_event` for a row that is none.
    verdict: String,
    /// The column with the events' ids.
    event_id: Option<String>,
}

impl Cleaner {
    /// `event_id`: the column with the events' ids.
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
        let [order_text, id_text] = identifying_texts(&reader, "o.", event_id);
        let verdict = verdict_sql(
            &reader,
            oid,
            &limits,
            &format!("o.xmin, {order_text}, {id_text}"),
        );
        // In a query of its own, where a name cannot be taken for a column of the proof.
        let meets = |condition: &str| {
            let name = ident(&reader.table().name.name);
            format!("EXISTS (SELECT FROM (SELECT o.*) AS {name} WHERE ({condition}))")
        };
        let mapping = &reader.shape().mapping;
        // The backfill of the unsent rows may have left out a row that is unsent now, so only its mark proves a row published.
        let verdict = match mapping.maybe_unsent() {
            Some(unsent) => not_removable_if(&meets(&unsent), &verdict),
            None => verdict,
        };
        // The proof covers all shards, so whichever of them has the lock cleans the whole table.
        let verdict = match &mapping.table_condition {
            Some(condition) => format!(
                "CASE WHEN {} THEN {verdict} ELSE 'no_event' END",
                meets(condition)
            ),
            None => verdict,
        };
        Ok(Cleaner {
            oid,
            reader,
            limits,
            verdict,
            event_id: event_id.map(str::to_owned),
        })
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

    /// The table's name in schema `walpost`, as an SQL literal.
    fn outbox(&self) -> String {
        literal(&self.reader.table().name.to_string())
    }

    /// The name of column `order_by`, as an SQL literal.
    fn order_by(&self) -> String {
        literal(&self.reader.order_by().name)
    }

    /// One row `p` for each partition, as SQL.
    fn proof(&self) -> String {
        format!(
            "walpost.proof({}, interval '{} milliseconds', {}) AS p",
            self.oid,
            self.limits.keep.as_millis(),
            self.order_by()
        )
    }

    /// True while the name means the described table, as SQL. It must follow the table's `FROM`, so that the
    /// server resolves the name under the statement's lock.
    fn is_same_table(&self) -> String {
        format!(
            "{}::pg_catalog.regclass::pg_catalog.oid = {}",
            literal(&self.name()),
            self.oid
        )
    }

    /// Fails unless the answer's column `is_same_table` is true.
    fn ensure_same_table(&self, answer: &Row) -> anyhow::Result<()> {
        if answer.try_get("is_same_table")? {
            return Ok(());
        }
        Err(TableReplaced(self.reader.table().name.clone()).into())
    }

    /// True of a row `o` that may be removed, as SQL.
    fn may_remove(&self, which: Which) -> String {
        match which {
            Which::Published => format!("{} = 'removable'", self.verdict),
            Which::BeforeSlot => format!("{} = 'before_slot' AND {IS_PASSED}", self.verdict),
        }
    }

    async fn query(&self, text: &str) -> anyhow::Result<Vec<Row>> {
        let rows = self.client().query_typed(text, &[]).await;
        rows.map_err(|error| self.explain(error))
    }

    /// Removes batch after batch. `go` is asked before each one. `slot` is the caller's own.
    pub async fn pass(
        &self,
        which: Which,
        slot: &str,
        go: &(dyn Fn() -> Go + Send + Sync),
    ) -> anyhow::Result<Pass> {
        batches::pass(self, which, slot, go).await
    }

    /// Records which rows the stream never contained, where that is still unknown or was recorded
    /// for another `order_by`. Unless it `may_read` the rows, it records only that a table or
    /// partition is empty.
    pub async fn record_coverage(&self, may_read: bool) -> anyhow::Result<()> {
        Coverage::of(self).record(may_read).await
    }

    /// Whether the table's owner can act as this role anyway, so that reading needs no consent.
    pub async fn is_owned_by_us(&self) -> bool {
        let (client, name) = (self.client(), &self.reader.table().name);
        read_only::may_read(client, name).await
            && matches!(read_only::is_owned_by_us(client, name).await, Ok(true))
    }

    /// What keeps published rows in the table beyond `keep`. `slot` is the caller's own.
    pub async fn hold(&self, slot: &str) -> anyhow::Result<Option<Hold>> {
        let (name, order_by) = (&self.reader.table().name, &self.reader.order_by().name);
        let hold = hold::find(self.client(), name, order_by, &self.limits, slot).await;
        hold.map_err(|error| self.explain(error))
    }

    /// When the last successful pass ended, in seconds since 1970. The first call starts the clock.
    pub async fn last_success(&self) -> anyhow::Result<i64> {
        let outbox = self.outbox();
        let insert = format!(
            "INSERT INTO walpost.cleanup (outbox) VALUES ({outbox}) ON CONFLICT DO NOTHING"
        );
        self.query(&insert).await?;
        let text = format!(
            "SELECT pg_catalog.floor(extract(epoch FROM succeeded_at))::int8 FROM walpost.cleanup WHERE outbox = {outbox}"
        );
        let row = self.client().query_typed_one(&text, &[]).await;
        Ok(row.map_err(|error| self.explain(error))?.try_get(0)?)
    }

    /// Only one at a time cleans a table. `false`: somebody does. The server takes the lock from a process that falls silent.
    pub async fn lock(&self) -> anyhow::Result<bool> {
        let text = "SELECT pg_catalog.pg_try_advisory_lock(pg_catalog.hashtext('walpost.cleanup'), $1::pg_catalog.regclass::oid::bigint::bit(32)::int4),
            pg_catalog.set_config('idle_session_timeout', '5min', false)";
        let rows = self
            .client()
            .query_typed(text, &[(&self.name(), Type::TEXT)])
            .await;
        Ok(rows.map_err(explain)?[0].try_get(0)?)
    }

    /// Undoes [`Cleaner::lock`] for all cleaners that share the connection.
    pub async fn unlock_all(&self) -> anyhow::Result<()> {
        let text = "SELECT pg_catalog.pg_advisory_unlock_all(); SET idle_session_timeout = 0";
        self.client().batch_execute(text).await.map_err(explain)
    }

    /// Refuses what is no table, and one whose rows cannot go without others.
    pub async fn check(&self) -> anyhow::Result<()> {
        self.reader.query("", "SELECT").await?;
        match referring(self.client(), &self.name()).await? {
            Some(why) => Err(stop!(Exit::Usage, "{why}").into()),
            None => Ok(()),
        }
    }

    /// What would go, and what stays. Reads the whole table; `None`: that took longer than `within`.
    pub async fn count(&self, within: Option<Duration>) -> anyhow::Result<Option<Kept>> {
        self.record_coverage(true).await?;
        let client = self.client();
        // DDL may come between two ranges, and the next one then waits for it.
        let counting = settings::cleanup(Duration::ZERO, within.unwrap_or_default());
        client.batch_execute(&counting).await.map_err(explain)?;
        let counted = self
            .count_until(within.map(|within| Instant::now() + within))
            .await;
        let usual = settings::cleanup(self.limits.lock_timeout, STATEMENT_TIMEOUT);
        client.batch_execute(&usual).await.map_err(explain)?;
        counted
    }

    async fn count_until(&self, deadline: Option<Instant>) -> anyhow::Result<Option<Kept>> {
        let reader = &self.reader;
        if deadline.is_none() {
            LongRead::of_whole_table(reader).await;
        }
        let [order_text, id_text] = identifying_texts(reader, "", self.event_id.as_deref());
        let is_event = reader
            .shape()
            .mapping
            .table_condition
            .as_deref()
            .unwrap_or("true");
        let is_unsent = reader
            .shape()
            .mapping
            .maybe_unsent()
            .unwrap_or("false".into());
        let columns = format!(
            "tableoid AS part, xmin AS written_by, ({is_event}) AS is_event, {is_unsent} AS is_unsent, {order_text} AS order_text,
             CASE WHEN ({is_event}) THEN {id_text} END AS id_text"
        );
        let verdict = verdict_sql(
            reader,
            self.oid,
            &self.limits,
            "o.written_by, o.order_text, o.id_text",
        );
        // OFFSET has the verdict computed once for a row.
        let select = format!(
            "SELECT count(*) FILTER (WHERE verdict = 'removable') AS removable, count(*) FILTER (WHERE verdict = 'with_letter') AS with_letter,
               count(*) FILTER (WHERE verdict = 'not_old_enough') AS not_old_enough, count(*) FILTER (WHERE verdict = 'before_slot') AS before_slot,
               count(*) FILTER (WHERE verdict = 'before_slot' AND walpost.writer(written_by) < published_xid::text::pg_catalog.xid8) AS passed,
               count(*) FILTER (WHERE verdict = 'no_event') AS no_event
             FROM (SELECT CASE WHEN o.is_event THEN {verdict} ELSE 'no_event' END AS verdict, o.written_by, p.published_xid
               FROM range_rows AS o LEFT JOIN {proof} ON p.partition = o.part OFFSET 0) AS r",
            verdict = not_removable_if("o.is_unsent", &verdict),
            proof = self.proof(),
        );
        let mut walk = Walk::to_the_end(reader, Scope::all("true".into(), false));
        let mut kept = Kept::default();
        loop {
            let row = match walk.aggregate(&columns, &select).await {
                Ok(None) => return Ok(Some(kept)),
                _ if deadline.is_some_and(|deadline| Instant::now() >= deadline) => {
                    return Ok(None);
                }
                Ok(Some(row)) => row,
                Err(error) => return Err(self.explain_read(error)),
            };
            let count = |name| row.try_get(name).map(i64::unsigned_abs);
            kept.removable += count("removable")?;
            kept.with_letter += count("with_letter")?;
            kept.not_old_enough += count("not_old_enough")?;
            kept.before_slot += count("before_slot")?;
            kept.before_slot_passed += count("passed")?;
            kept.no_event += count("no_event")?;
        }
    }

    /// Where the table's slots stood `keep` ago, the one that is furthest behind first.
    pub async fn horizon(&self) -> anyhow::Result<Vec<Passed>> {
        let text = format!(
            "SELECT slot, lsn::text, extract(epoch FROM at)::float8 FROM walpost.horizon({}, interval '{} milliseconds') ORDER BY lsn NULLS FIRST",
            literal(&self.name()),
            self.limits.keep.as_millis()
        );
        let rows = self.client().query_typed(&text, &[]).await;
        let rows = rows.map_err(explain)?;
        rows.iter()
            .map(|row| {
                let (lsn, at): (Option<&str>, Option<f64>) = (row.try_get(1)?, row.try_get(2)?);
                let at = match lsn.zip(at) {
                    Some((lsn, at)) => {
                        let at = Timestamp::from_millisecond((at * 1000.0) as i64)?;
                        Some((lsn.parse()?, at))
                    }
                    None => None,
                };
                let slot = row.try_get(0)?;
                Ok(Passed { slot, at })
            })
            .collect()
    }

    /// As the server estimates them. A table that was never analysed has only its count of live rows.
    pub async fn size(&self) -> anyhow::Result<Size> {
        let text = "SELECT coalesce(sum(CASE WHEN c.reltuples < 0 THEN pg_catalog.pg_stat_get_live_tuples(c.oid) ELSE c.reltuples END), 0)::int8,
              coalesce(sum(pg_catalog.pg_stat_get_dead_tuples(c.oid)), 0)::int8,
              coalesce(sum(pg_catalog.pg_total_relation_size(c.oid)), 0)::int8
            FROM pg_catalog.pg_class c WHERE c.relkind = 'r'
              AND c.oid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))";
        let rows = self
            .client()
            .query_typed(text, &[(&self.name(), Type::TEXT)])
            .await;
        let rows = rows.map_err(explain)?;
        let number = |n| -> anyhow::Result<u64> { Ok(rows[0].try_get::<_, i64>(n)?.try_into()?) };
        Ok(Size {
            rows: number(0)?,
            dead_rows: number(1)?,
            bytes: number(2)?,
        })
    }

    fn explain_read(&self, error: ReadError) -> anyhow::Error {
        match error {
            ReadError::Sql(error) => self.explain(error),
            error => error.into(),
        }
    }

    /// What to do about an error of a statement that removes rows.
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

/// A foreign key that refers to the table: the server would change the other table, too, with the rights of its
/// owner.
pub async fn referring(client: &Client, name: &str) -> anyhow::Result<Option<Problem>> {
    let text = "SELECT conrelid::pg_catalog.regclass::text, conname::text FROM pg_catalog.pg_constraint
        WHERE contype = 'f' AND confrelid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass)) LIMIT 1";
    let rows = client.query_typed(text, &[(&name, Type::TEXT)]).await;
    let rows = rows.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let (other, key): (String, String) = (row.try_get(0)?, row.try_get(1)?);
    let cause = format!(
        "foreign key {key} of table {other} refers to {name}, so removing rows of \
         {name} would change {other}"
    );
    let fix = "drop the foreign key, or set `cleanup.mode = \"none\"` and remove the rows of both \
        yourself";
    Ok(Some(Problem::new(cause, ": ", fix)))
}

/// Returns a row's `order_by` and event id in SQL, by which its dead letter is found. `row` qualifies
/// the columns, as `"o."` does.
pub(super) fn identifying_texts(reader: &Reader, row: &str, event_id: Option<&str>) -> [String; 2] {
    // As the stream has them, which for some types is not what a cast to text gives.
    let as_text = |column: Option<&str>| match column.map(|name| reader.table().value(row, name)) {
        Some(value) => format!("nullif(pg_catalog.format('%s', {value}), '')"),
        None => "NULL".into(),
    };
    let order_by =
        as_text((reader.order() != Order::None).then_some(reader.order_by().name.as_str()));
    let mut id = as_text(event_id);
    if event_id.is_some_and(|name| reader.table().base_type(name).is_none()) {
        // Either suffices. Parsing each row for a path is slow, and fails at one that is not JSON.
        id = format!("CASE WHEN {order_by} IS NULL THEN {id} END");
    }
    [order_by, id]
}

/// Returns the verdict on an event with proof `p`, as SQL. `row` lists its `xmin` and its [`identifying_texts`].
fn verdict_sql(reader: &Reader, oid: u32, limits: &Limits, row: &str) -> String {
    let verdict = format!("walpost.verdict(p, {row})");
    if !limits.minds_updates {
        return verdict;
    }
    not_removable_if(&updates::were_seen(oid, &reader.table().name), &verdict)
}

/// Returns a verdict, as SQL, that keeps the rows which meet `condition`.
fn not_removable_if(condition: &str, verdict: &str) -> String {
    format!(
        "CASE WHEN {condition} THEN replace({verdict}, 'removable', 'not_old_enough') ELSE {verdict} END"
    )
}
