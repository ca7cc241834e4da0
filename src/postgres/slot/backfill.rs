//! Rows of the outbox tables that `walpost run` publishes before it reads the slot: what `init` and
//! `recover` request in `walpost.backfill`, and how far a publisher is with it.

use anyhow::{Context as _, anyhow};
use jiff::Timestamp;
use serde_json::json;
use tokio_postgres::{
    Client,
    types::{ToSql, Type},
};

use crate::{
    core::{
        dead_letter::reread::RANK,
        record::row::Reread,
        session::table::{Reached, RowPlace},
    },
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote::literal, sql},
        slot::{
            bookkeeping::{NEW_GENERATION, execute},
            letter_status::OPEN,
        },
    },
};

/// The first row to be published: of those that a transaction from this number on wrote, and of those that have
/// this time or a later one. Without either, the table's first. All later ones follow, in the order of `order_by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Since {
    pub transaction: Option<u64>,
    pub time: Option<Timestamp>,
}

impl Since {
    pub const ALL: Since = Since {
        transaction: None,
        time: None,
    };

    pub fn transaction(xid: u64) -> Since {
        Since {
            transaction: Some(xid),
            time: None,
        }
    }

    pub fn time(time: Timestamp) -> Since {
        Since {
            transaction: None,
            time: Some(time),
        }
    }

    /// Whether the rows may begin at one that only looks new. An operator who chose a position has asked for those too.
    pub fn may_begin_unasked(self, is_chosen: bool) -> bool {
        self.transaction.is_some() && (!is_chosen || self.time.is_some())
    }

    /// Rows of both.
    pub fn and(self, other: Since) -> Since {
        fn earlier<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
            a.into_iter().chain(b).min()
        }
        if self == Since::ALL || other == Since::ALL {
            return Since::ALL;
        }
        Since {
            transaction: earlier(self.transaction, other.transaction),
            time: earlier(self.time, other.time),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The table, with its schema.
    pub outbox: String,
    pub reason: Reread,
    pub since: Since,
}

/// Writes down the requests in `$2`, of the slot in `$1`, and forgets those for other tables. NULL changes
/// nothing.
pub(in crate::postgres) const REQUEST: &str = "request AS (SELECT * FROM pg_catalog.jsonb_to_recordset(coalesce($2::text::jsonb, '[]'))
          AS r (outbox text, reason text, since_xid text, since_time timestamptz, is_chosen boolean)),
        gone AS (DELETE FROM walpost.backfill WHERE slot = $1 AND $2::text IS NOT NULL AND outbox NOT IN (SELECT outbox FROM request)),
        requested AS (INSERT INTO walpost.backfill AS b (slot, outbox, reason, since_xid, since_time, is_chosen, open_below)
          SELECT $1, outbox, reason, since_xid::pg_catalog.xid8, since_time, is_chosen, pg_catalog.pg_current_xact_id() FROM request
          ON CONFLICT (slot, outbox) DO UPDATE SET reason = excluded.reason, since_xid = excluded.since_xid, since_time = excluded.since_time,
            is_chosen = excluded.is_chosen, open_below = excluded.open_below, requested_at = excluded.requested_at, first = NULL, last = NULL, reached = NULL, rows_sent = 0, rows_left = NULL,
            read_to = NULL)";

/// The slot in `$1` was created: rows of all transactions that committed before must be visible.
/// `$10`: the tables to read again.
pub(in crate::postgres) const VISIBLE: &str =
    "visible AS (UPDATE walpost.backfill SET open_below = pg_catalog.pg_current_xact_id(), reads_again = outbox = ANY ($10)
          WHERE slot = $1 AND read_to IS NULL)";

pub(in crate::postgres) fn as_json(requests: &[Request]) -> String {
    let request = |request: &Request| {
        let xid = request.since.transaction.map(|xid| xid.to_string());
        let time = request.since.time.map(|time| time.to_string());
        json!({
            "outbox": request.outbox, "reason": request.reason.name(), "since_xid": xid, "since_time": time,
            "is_chosen": request.reason != Reread::Recover,
        })
    };
    let requests: serde_json::Value = requests.iter().map(request).collect();
    requests.to_string()
}

/// Requests rows while the slot stays as it is. The publisher is notified like of a take-over, so it
/// checks the slot at once.
pub async fn request(client: &Client, slot: &str, requests: &[Request]) -> anyhow::Result<()> {
    let text = format!(
        "WITH {REQUEST},
           whole AS (UPDATE walpost.covered c SET since_xid = '0', above = NULL FROM request r WHERE c.slot = $1 AND r.outbox = c.outbox AND r.since_xid IS NULL AND r.since_time IS NULL)
         SELECT pg_catalog.pg_notify('walpost.slot', slot || ' ' || epoch + 1) FROM walpost.slot WHERE slot = $1"
    );
    let requests = as_json(requests);
    let values: &[(&(dyn ToSql + Sync), Type)] = &[(&slot, Type::TEXT), (&requests, Type::TEXT)];
    execute(client, &text, values).await
}

/// A request that a publisher carries out.
pub struct Work {
    client: Client,
    slot: String,
    epoch: i64,
    outbox: String,
    /// Another request for the same table has another time.
    requested_at: String,
    open_below: String,
    pub reason: Reread,
    pub since: Since,
    /// The last row that is done.
    pub reached: Option<RowPlace>,
    /// Each attempt has one of its own, so that no dead letter of an earlier one has the position of
    /// another row.
    pub generation: i32,
    /// Ids of the table's open letters and their values of `order_by`, in that order.
    pub letters: Vec<(i64, Box<str>)>,
    /// The value of `order_by` up to which the table is read, once that is known.
    pub last: Option<String>,
}

/// The order of a table's letters by their rows, as `dead_letter::reread` has it: numbers compare as numbers.
const BY_ROW: &str = "CASE WHEN order_by ~ '^(-?[0-9]{1,38}|[0-9]{1,38}[.][0-9]{1,255})$' THEN order_by::numeric END, order_by COLLATE \"C\", life, position_lsn, position_ordinal";

/// The slot in `$1` ends. If it was repeating a table, only the first letters of a key may have moved to their rows, and the others
/// would overtake them. So those others, and no more, go into a generation that `ranked` returns.
pub(in crate::postgres) fn rank_unfinished() -> String {
    format!(
        "unfinished AS (SELECT b.outbox FROM walpost.backfill b JOIN walpost.slot s USING (slot)
            WHERE slot = $1 AND s.state = 'ready' AND (b.read_to IS NULL OR b.reads_again OR b.read_to > coalesce(s.confirmed_lsn, s.consistent_point))),
          kept AS (SELECT FROM walpost.slot s WHERE slot = $1 AND state = 'ready'
            AND (pg_catalog.to_jsonb(s) ->> 'repeats_to')::pg_catalog.pg_lsn > coalesce(confirmed_lsn, consistent_point)),
          keyed AS (SELECT id, life, position_lsn, position_ordinal,
              life < pg_catalog.max(life) OVER (PARTITION BY outbox, topic, key ORDER BY {BY_ROW}) AS overtakes FROM walpost.dead_letter
            WHERE slot = $1 AND (outbox IN (SELECT outbox FROM unfinished) OR EXISTS (SELECT FROM kept))
              AND key IS NOT NULL AND order_by IS NOT NULL AND position_lsn IS NOT NULL AND {OPEN}),
          letter AS (SELECT id, pg_catalog.row_number() OVER (ORDER BY life, position_lsn, position_ordinal) AS rank FROM keyed WHERE overtakes),
          ranked AS (UPDATE walpost.dead_letter d SET life = {NEW_GENERATION}, position_lsn = '0/0'::pg_catalog.pg_lsn + l.rank * {RANK}, position_ordinal = 0
            FROM letter l WHERE d.id = l.id RETURNING d.life)"
    )
}

/// Another generation begins, and the table's open letters take their places in it. A table that was read to its end
/// is read again, and the slot never goes back to the part that lacks rows.
fn begin() -> String {
    format!(
        "WITH s AS (UPDATE walpost.slot SET life = greatest(life + 1, {NEW_GENERATION}),
              consistent_point = greatest(consistent_point, (SELECT read_to FROM walpost.backfill WHERE slot = $1 AND outbox = $3 AND reads_again))
            WHERE slot = $1 AND epoch = $2 RETURNING life),
          again AS (UPDATE walpost.backfill SET reads_again = false, open_below = pg_catalog.pg_current_xact_id(), read_to = NULL, reached = NULL, rows_sent = 0, rows_left = NULL
            FROM s WHERE slot = $1 AND outbox = $3 AND reads_again AND read_to IS NOT NULL),
          letter AS (SELECT id, order_by, pg_catalog.row_number() OVER (ORDER BY {BY_ROW}) AS rank
            FROM walpost.dead_letter WHERE slot = $1 AND outbox = $3 AND order_by IS NOT NULL AND position_lsn IS NOT NULL
              AND {OPEN}),
          moved AS (UPDATE walpost.dead_letter d SET life = s.life, position_lsn = '0/0'::pg_catalog.pg_lsn + l.rank * {RANK}, position_ordinal = 0
            FROM letter l, s WHERE d.id = l.id)
        SELECT life, array(SELECT id FROM letter ORDER BY rank), array(SELECT order_by FROM letter ORDER BY rank) FROM s"
    )
}

impl Work {
    /// Errors can be tried again.
    pub async fn begin(
        info: &ConnInfo,
        (slot, epoch): (&str, i64),
        outbox: &str,
    ) -> anyhow::Result<Work> {
        let client = sql::connect(info, &format!("walpost:{slot}")).await?;
        sql::without_time_limits(&client).await.map_err(explain)?;
        // An operator may have a letter locked.
        let limit = "SET lock_timeout = '5s'";
        client.batch_execute(limit).await.map_err(explain)?;
        let values = [
            (&slot as _, Type::TEXT),
            (&epoch as _, Type::INT8),
            (&outbox as _, Type::TEXT),
        ];
        let rows = client.query_typed(&begin(), &values).await;
        let rows = rows.map_err(explain)?;
        let begun = rows
            .first()
            .context("another publisher took the slot over")?;
        let text = "SELECT requested_at::text, open_below::text, reason, since_xid::text, extract(epoch FROM since_time)::float8, reached::text, last, is_chosen
            FROM walpost.backfill WHERE slot = $1 AND outbox = $2";
        let values = [(&slot as _, Type::TEXT), (&outbox as _, Type::TEXT)];
        let rows = client.query_typed(text, &values).await.map_err(explain)?;
        let row = rows.first().context("the request for its rows is gone")?;
        let (xid, time): (Option<String>, Option<f64>) = (row.try_get(3)?, row.try_get(4)?);
        let reached: Option<String> = row.try_get(5)?;
        Ok(Work {
            slot: slot.to_owned(),
            epoch,
            outbox: outbox.to_owned(),
            requested_at: row.try_get(0)?,
            open_below: row.try_get(1)?,
            reason: match (row.try_get(2)?, row.try_get(7)?) {
                ("recover", false) => Reread::Recover,
                ("recover", true) => Reread::RecoverChosen,
                _ => Reread::Backfill,
            },
            since: Since {
                transaction: xid.map(|xid| xid.parse()).transpose()?,
                time: time
                    .map(|time| Timestamp::from_microsecond((time * 1e6) as i64))
                    .transpose()?,
            },
            reached: reached
                .map(|text| serde_json::from_str(&text))
                .transpose()?,
            generation: begun.try_get(0)?,
            letters: {
                let ids: Vec<i64> = begun.try_get(1)?;
                let values: Vec<&str> = begun.try_get(2)?;
                let values = values.into_iter().map(Into::into);
                ids.into_iter().zip(values).collect()
            },
            last: row.try_get(6)?,
            client,
        })
    }

    /// The oldest transaction that was open at the request and still is. Without one, each row that committed before can be
    /// seen: also those whose transactions waited for a synchronous standby.
    pub async fn waits_for(&self) -> anyhow::Result<Option<String>> {
        let text = "SELECT 'transaction ' || x || coalesce((SELECT ' of pid ' || pg_catalog.min(pid) FROM pg_catalog.pg_stat_activity
              WHERE backend_xid = pg_catalog.xid(x)), '')
            FROM pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot()) x WHERE x < $1::text::pg_catalog.xid8";
        let values = [(&self.open_below as _, Type::TEXT)];
        let rows = self.client.query_typed(text, &values).await;
        let rows = rows.map_err(explain)?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }

    /// What is about to be published.
    pub async fn starts(
        &self,
        first: Option<&str>,
        last: Option<&str>,
        rows: u64,
    ) -> anyhow::Result<()> {
        let [first, last] = [first, last].map(|value| value.map_or("NULL".into(), literal));
        self.write(&format!(
            "first = {first}, last = {last}, rows_left = {rows}"
        ))
        .await
    }

    /// All rows up to there are in Kafka or have dead letters.
    pub async fn note(&self, reached: &Reached) -> anyhow::Result<()> {
        let Reached::Row(place, rows) = reached else {
            return self.end().await;
        };
        let place = literal(&serde_json::to_string(place)?);
        self.write(&format!(
            "reached = {place}, rows_sent = rows_sent + {rows}, rows_left = greatest(rows_left - {rows}, 0)"
        ))
        .await
    }

    async fn write(&self, columns: &str) -> anyhow::Result<()> {
        let text = format!(
            "UPDATE walpost.backfill b SET {columns} FROM walpost.slot s
             WHERE s.slot = b.slot AND s.epoch = $2 AND b.slot = $1 AND b.outbox = $3 AND b.requested_at = $4::text::timestamptz RETURNING 1"
        );
        self.change(&text).await
    }

    /// The table was read to its end. The stream that follows is another generation, too: its rows come after all
    /// dead letters of the table's.
    async fn end(&self) -> anyhow::Result<()> {
        let text = "WITH s AS (UPDATE walpost.slot SET life = life + 1 WHERE slot = $1 AND epoch = $2 RETURNING slot)
            UPDATE walpost.backfill b SET read_to = pg_catalog.pg_current_wal_insert_lsn(), rows_left = 0 FROM s
            WHERE b.slot = s.slot AND b.outbox = $3 AND b.requested_at = $4::text::timestamptz RETURNING 1";
        self.change(text).await
    }

    async fn change(&self, text: &str) -> anyhow::Result<()> {
        let values: &[(&(dyn ToSql + Sync), Type)] = &[
            (&self.slot, Type::TEXT),
            (&self.epoch, Type::INT8),
            (&self.outbox, Type::TEXT),
            (&self.requested_at, Type::TEXT),
        ];
        let rows = self.client.query_typed(text, values).await;
        if rows.map_err(explain)?.is_empty() {
            return Err(anyhow!(
                "another publisher took slot {} over, or rows of {} were requested again",
                self.slot,
                self.outbox
            ));
        }
        Ok(())
    }
}
