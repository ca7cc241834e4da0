//! Marks published rows as sent, in the place of a polling relay: keys `unsent` and `mark_sent`.
//!
//! A *round* has three steps:
//!
//! 1. [`Marker::read`] notes the unsent rows that are visible, and the end of the WAL. They have all committed below it.
//! 2. [`Marker::slots_behind`] is asked until every slot of the table has passed that LSN.
//! 3. [`Marker::mark`] updates the rows, one batch at a time.
//!
//! Nothing is stored, so a crash only repeats a round. A round must stay on one connection: after a failover or a
//! restore, its LSN and its transactions may mean others.
//!
//! # Invariant
//!
//! A marked row has its event at the broker of every slot, unless an operator has given the event up. A slot also passes
//! rows that it has not published: those with a dead letter, those from before the slot, and those of an accepted gap.
//! Clean-up's `walpost.verdict` recognises them, and they stay unsent. Step 2 replaces only its test of a row's age, which
//! one open transaction would fail for all later rows. [`left_out`] has the rows that it does not recognise.
//!
//! # Example
//!
//! Step 1 finds rows 7, 8 and 9, and the WAL ends at 500. Kafka refuses row 8, which becomes a dead letter. The slot then
//! confirms 520. Step 3 marks rows 7 and 9. Once the dead letter is replayed, a later round marks row 8.

pub mod backlog;
pub mod left_out;

use std::{ops::Range, sync::Arc};

use anyhow::anyhow;
use tokio_postgres::{
    Row,
    error::{DbError, ErrorPosition, SqlState},
};

use super::{
    cleanup::{identifying_texts, use_role_path},
    read::ReadError,
    reader::Reader,
};
use crate::{
    base::{
        error::Exit,
        fix::{Fix, FixId, RunAs},
    },
    core::{record::mapping::Role, wal::position::Lsn},
    postgres::client::{
        error::{explain, without_data},
        predicate::predicate,
        quote::{ident, literal},
    },
    stop,
};

/// The fields of a proof with which `walpost.verdict` takes every row for published, and for old enough.
const ANY_AGE: &str = r#"'{"published_xid": 9223372036854775807, "old_xid": 9223372036854775807}'"#;

/// Until the next vacuum, an index keeps an entry for each marked row. Only a plain index scan learns to skip those.
const READ_SETTINGS: &str = "SET LOCAL enable_bitmapscan = off";

/// The verdict on a row `o` with proof `p`.
const VERDICT: &str = "walpost.verdict(p, o.written_by, o.order_text, o.id_text)";

/// The result of step 1.
pub struct Round {
    /// All its rows have committed below this LSN.
    pub lsn: Lsn,
    /// In the order of `order_by`.
    pub batches: Vec<Batch>,
}

/// Rows of one table or partition.
#[derive(Clone)]
pub struct Batch {
    partition: u32,
    /// The values of `ctid`, as the text of an array. These only find the rows.
    places: Arc<str>,
    /// The values of `xmin`, likewise. Another row can take a place, but each row of these transactions has committed.
    writers: Arc<str>,
    /// Where the arrays begin in the round.
    offset: i64,
    /// The elements that belong to this batch: all, unless it is part of another one.
    rows: Range<i64>,
}

impl Batch {
    /// `None`: it has only one row.
    pub fn halves(&self) -> Option<[Batch; 2]> {
        let Range { start, end } = self.rows;
        let middle = start + (end - start) / 2;
        let part = |rows| Batch {
            rows,
            ..self.clone()
        };
        (middle > start).then(|| [part(start..middle), part(middle..end)])
    }

    /// Returns where its first row is in the round.
    pub fn rank(&self) -> i64 {
        self.offset + self.rows.start
    }

    /// Returns the SQL condition for the rows at its places.
    fn is_at_place(&self) -> String {
        let (places, Range { start, end }) = (literal(&self.places), &self.rows);
        format!(
            "tableoid = {} AND ctid = ANY (({places}::tid[])[{}:{end}])",
            self.partition,
            start + 1
        )
    }
}

/// The result of step 3.
pub enum Outcome {
    /// The number of rows that were marked.
    Marked(u64),
    /// The update was rolled back for a reason that may concern only some of the rows.
    Refused(anyhow::Error),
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

    /// Step 1: finds at most `most_rows` unsent events of our shard that can be marked. `None`: there is none.
    pub async fn read(&self, most_rows: usize, batch_rows: u32) -> anyhow::Result<Option<Round>> {
        let is_covered = format!("NOT {}", left_out::left_out(self).await?);
        // The server takes the snapshot first, and the LSN after it.
        let text = format!(
            "SELECT part, array_agg(place)::text AS places, array_agg(written_by)::text AS writers, min(rank) AS rank, count(*) AS rows,
               pg_catalog.pg_current_wal_insert_lsn()::text AS lsn
             FROM (SELECT o.part, o.place, o.written_by, row_number() OVER () - 1 AS rank
               FROM {rows} LIMIT {most_rows}) AS r
             GROUP BY r.rank / {batch_rows}, part ORDER BY min(r.rank)",
            rows = self.markable(&is_covered, &format!("ORDER BY {}", self.order_by())),
        );
        let rows = self.reader.query(READ_SETTINGS, &text).await;
        let rows = rows.map_err(|error| self.explain_read(error))?;
        let Some(first) = rows.first() else {
            return Ok(None);
        };
        let batch = |row: &Row| {
            anyhow::Ok(Batch {
                partition: row.try_get("part")?,
                places: row.try_get::<_, &str>("places")?.into(),
                writers: row.try_get::<_, &str>("writers")?.into(),
                offset: row.try_get("rank")?,
                rows: 0..row.try_get("rows")?,
            })
        };
        Ok(Some(Round {
            lsn: first.try_get::<_, &str>("lsn")?.parse()?,
            batches: rows.iter().map(batch).collect::<Result<_, _>>()?,
        }))
    }

    /// Step 2: returns the slots of the table that have not passed this LSN.
    pub async fn slots_behind(&self, lsn: Lsn) -> anyhow::Result<Vec<String>> {
        self.query_slots(&self.select_slots_behind(lsn)).await
    }

    /// Returns all slots of the table, and those that its missing shards would have.
    pub async fn slots(&self) -> anyhow::Result<Vec<String>> {
        let select = format!("SELECT slot FROM walpost.horizon({})", self.oid);
        self.query_slots(&select).await
    }

    async fn query_slots(&self, select: &str) -> anyhow::Result<Vec<String>> {
        let text = format!("{select} ORDER BY 1");
        let rows = self.reader.client().query_typed(&text, &[]).await;
        let rows = rows.map_err(|error| self.explain(error))?;
        rows.iter().map(|row| Ok(row.try_get("slot")?)).collect()
    }

    /// A recorded position can be a minute old. The live one counts only while a publisher holds the slot, because another
    /// program could have advanced it. A slot without a recorded position is lost, or has a backfill to finish.
    fn select_slots_behind(&self, lsn: Lsn) -> String {
        format!(
            "SELECT h.slot FROM walpost.horizon({}) AS h
             WHERE h.lsn IS NULL OR h.lsn < '{lsn}' AND NOT EXISTS (
               SELECT FROM pg_catalog.pg_replication_slots r JOIN pg_catalog.pg_stat_activity a ON a.pid = r.active_pid
               WHERE r.slot_name = h.slot AND a.application_name = ('walpost:' || h.slot)::name::text AND r.confirmed_flush_lsn >= '{lsn}')",
            self.oid
        )
    }

    /// Step 3: marks the rows of a batch. It leaves locked ones to a later round.
    ///
    /// Step 2 must have succeeded before, so that the statement's snapshot has the dead letters of these rows.
    pub async fn mark(&self, lsn: Lsn, batch: &Batch) -> anyhow::Result<Outcome> {
        // A backfill may have ended since step 1.
        let left_out = left_out::left_out(self).await?;
        let client = self.reader.client();
        let begin = client.batch_execute("BEGIN ISOLATION LEVEL READ COMMITTED");
        begin.await.map_err(explain)?;
        let outcome = self.update(lsn, batch, &left_out).await;
        let end = match outcome {
            Ok(Outcome::Marked(_)) => "COMMIT",
            _ => "ROLLBACK",
        };
        let ended = client.batch_execute(end).await;
        let outcome = outcome?;
        ended.map_or_else(|error| self.outcome_of(error), |()| Ok(outcome))
    }

    fn outcome_of(&self, error: tokio_postgres::Error) -> anyhow::Result<Outcome> {
        if error.as_db_error().is_some_and(may_concern_rows) {
            return Ok(Outcome::Refused(self.explain(error)));
        }
        Err(self.explain(error))
    }

    /// Names the rows of a batch by `order_by`. `None`: they are gone.
    pub async fn name(&self, batch: &Batch) -> anyhow::Result<Option<String>> {
        let (table, n) = (self.reader.table(), self.order_by());
        let text = format!(
            "SELECT coalesce({n}::text, 'NULL') FROM {} WHERE {} ORDER BY {n} LIMIT 1",
            table.source(),
            batch.is_at_place()
        );
        let rows = self.reader.query("", &text).await;
        let rows = rows.map_err(|error| self.explain_read(error))?;
        let column = table.order_by.quoted();
        Ok(rows.first().map(|row| {
            let first: &str = row.get(0);
            match batch.rows.end - batch.rows.start {
                1 => format!("the row with {column} {first}"),
                rows => format!("one of {rows} rows from {column} {first} on"),
            }
        }))
    }

    /// Repeats the tests of both earlier steps. The transaction may commit only if the rows were marked.
    async fn update(&self, lsn: Lsn, batch: &Batch, left_out: &str) -> anyhow::Result<Outcome> {
        let (table, unsent, partition) = (self.reader.table(), self.unsent, batch.partition);
        let (is_at_place, writers) = (batch.is_at_place(), literal(&batch.writers));
        let is_of_batch =
            format!("{is_at_place} AND xmin = ANY ({writers}::xid[]) AND NOT {left_out}");
        // IS TRUE makes the server hash the places. As a join, a low estimate would compare each row with all of them.
        let text = format!(
            "WITH due AS MATERIALIZED (SELECT o.place FROM {rows} AND NOT EXISTS ({slots_behind})),
               marked AS (UPDATE {source} SET {mark_sent}
                 WHERE {is_at_place} AND ({unsent}) AND (ctid IN (SELECT due.place FROM due)) IS TRUE AND {use_role_path}
                 RETURNING ({unsent}) IS FALSE AS is_sent, ({is_event}) IS TRUE AS is_event, tableoid <> {partition} AS has_moved)
             SELECT count(*) AS rows, count(*) FILTER (WHERE is_sent) < (SELECT count(*) FROM due) AS stays_unsent,
               bool_or(NOT is_event) IS TRUE AS is_no_event, bool_or(has_moved) IS TRUE AS has_moved
             FROM marked",
            rows = self.markable(&is_of_batch, "FOR NO KEY UPDATE SKIP LOCKED"),
            slots_behind = self.select_slots_behind(lsn),
            source = table.source(),
            mark_sent = self.mark_sent,
            use_role_path = use_role_path(&table.name),
            is_event = table.events(),
        );
        let row = match self.reader.client().query_typed_one(&text, &[]).await {
            Ok(row) => row,
            Err(error) => return self.outcome_of(error),
        };
        let harm = if row.try_get("has_moved")? {
            "moves rows to another partition, which would publish them again: let it set a column that is no partition key"
        } else if row.try_get("is_no_event")? {
            "takes rows out of `where` or out of their shard: let it set other columns"
        } else if row.try_get("stays_unsent")? {
            "does not make `unsent` false: correct one of the two keys, or the trigger that prevents the update"
        } else {
            return Ok(Outcome::Marked(
                row.try_get::<_, i64>("rows")?.unsigned_abs(),
            ));
        };
        Ok(Outcome::Refused(
            self.refusal(&format!("`mark_sent` {harm}")),
        ))
    }

    /// Returns what follows `FROM` for the unsent events `o` of our shard that meet `filter`, and that are published
    /// once the slots have passed them.
    fn markable(&self, filter: &str, clauses: &str) -> String {
        let unsent = predicate!("{filter} AND ({})", self.unsent);
        let events = self.reader.table().events_among(unsent);
        let rows = self.with_proof("", &events.to_string(), clauses);
        format!(
            "{rows} WHERE {VERDICT} = 'removable' AND (SELECT walpost.nameless_letter({})) IS NULL",
            self.oid
        )
    }

    /// Returns what follows `FROM` for the rows `o` that meet `filter`, each with its proof `p`.
    ///
    /// The further `columns`, `filter` and `clauses` stand in a query of the table alone, where no name can be taken for a column of the proof.
    fn with_proof(&self, columns: &str, filter: &str, clauses: &str) -> String {
        let reader = self.reader;
        let event_id = reader.shape().mapping.column(Role::EventId);
        let [order_text, id_text] = identifying_texts(reader, "", event_id);
        format!(
            "(SELECT tableoid AS part, ctid AS place, xmin AS written_by, {order_text} AS order_text, {id_text} AS id_text{columns}
               FROM {source} WHERE {filter} {clauses}) AS o
             LEFT JOIN pg_catalog.unnest(ARRAY(SELECT pg_catalog.jsonb_populate_record(b, {ANY_AGE})
               FROM {proof} AS b)) AS p ON p.partition = o.part",
            source = reader.table().source(),
            proof = self.proof(),
        )
    }

    fn proof(&self) -> String {
        let order_by = literal(&self.reader.order_by().name);
        format!("walpost.proof({}, interval '0', {order_by})", self.oid)
    }

    /// Returns column `order_by` with its table. Alone, its name could mean a column of the result.
    fn order_by(&self) -> String {
        let table = self.reader.table();
        format!("{}.{}", table.quoted(), table.order_by.quoted())
    }

    /// Lets the server plan a read and an update with the two keys, which tests their syntax and the privileges of `role`.
    /// Returns whether an index finds the unsent rows. It needs no schema `walpost`.
    pub async fn try_statements(&self, role: &str) -> anyhow::Result<bool> {
        let (source, unsent) = (self.reader.table().source(), self.unsent);
        self.reader.may_read(role).await?;
        let select = format!("EXPLAIN SELECT ctid FROM {source} WHERE ({unsent})");
        // The server would read a small table whole even if it has the index.
        let settings = format!("{READ_SETTINGS}; SET LOCAL enable_seqscan = off");
        let plan = self.reader.query(&settings, &select);
        let plan = plan.await.map_err(|error| self.explain_read(error))?;
        let mark_sent = self.mark_sent;
        let update = format!("EXPLAIN UPDATE {source} SET {mark_sent} WHERE ({unsent})");
        match self.reader.query("", &update).await {
            Ok(_) => {}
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
                return Err(cause.with_fix("; ", fix).into());
            }
            Err(error) => return Err(self.explain_read(error)),
        }
        let scans = |line: &Row| line.get::<_, &str>(0).contains("Seq Scan on ");
        Ok(!plan.iter().any(scans))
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
            SqlState::INSUFFICIENT_PRIVILEGE => "run `walpost check`, which prints the grant",
            SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE => {
                "add a primary key, because a publication of updates needs a replica identity"
            }
            SqlState::QUERY_CANCELED => {
                "create the index that `walpost check` prints, or lower `cleanup.batch_rows`"
            }
            SqlState::LOCK_NOT_AVAILABLE => "find the session that locks the table in pg_locks",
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

/// Returns whether the error may concern only some rows of the statement. The other classes concern the server.
fn may_concern_rows(error: &DbError) -> bool {
    let class = &error.code().code()[..2];
    !is_in_statement(error) && !["08", "25", "40", "53", "55", "57", "58"].contains(&class)
}

/// Returns whether our own statement is wrong. A position in another one, such as a trigger's, may come with a row's values.
fn is_in_statement(error: &DbError) -> bool {
    matches!(error.position(), Some(ErrorPosition::Original(_)))
}

fn is_denied(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE)
}
