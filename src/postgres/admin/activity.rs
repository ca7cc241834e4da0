//! Other sessions of the server, as `pg_stat_activity` shows them.

use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::{Client, types::Type};

use crate::postgres::client::{error::explain, quote::literal};

/// Whether a publisher of this slot has a session. Any client can choose its application name, so
/// the session's database and rights must fit too.
pub async fn has_publisher(client: &Client, slot: &str) -> anyhow::Result<bool> {
    // The server shows the role that logged in, which may have changed to the owner since.
    let text = "SELECT EXISTS (SELECT FROM pg_catalog.pg_stat_activity a, pg_catalog.pg_class c
        WHERE a.application_name = pg_catalog.left('walpost:' || $1, 63) AND a.datname = pg_catalog.current_database()
          AND c.oid = 'walpost.slot'::pg_catalog.regclass
          AND (pg_catalog.has_any_column_privilege(a.usesysid, c.oid, 'UPDATE') OR pg_catalog.pg_has_role(a.usesysid, c.relowner, 'MEMBER')))";
    let rows = client.query_typed(text, &[(&slot, Type::TEXT)]).await;
    Ok(rows.map_err(explain)?[0].try_get(0)?)
}

/// Lists the recorded slots that are being read, or whose publisher is connected. It works with each version of schema `walpost`.
pub async fn slots_with_publisher(client: &Client) -> anyhow::Result<Option<String>> {
    let text = "SELECT pg_catalog.string_agg(s.slot, ', ' ORDER BY s.slot) FROM walpost.slot s
        WHERE s.slot IN (SELECT slot_name FROM pg_catalog.pg_replication_slots WHERE active AND database = pg_catalog.current_database())
          OR pg_catalog.left('walpost:' || s.slot, 63) IN (
            SELECT application_name FROM pg_catalog.pg_stat_activity WHERE datname = pg_catalog.current_database())";
    let row = client.query_typed_one(text, &[]).await.map_err(explain)?;
    Ok(row.try_get(0)?)
}

/// Whose transactions [`await_writers`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Databases {
    This,
    All,
}

/// Waits for the transactions that have written something by now. Describes those that are still open at the deadline.
pub async fn await_writers(
    client: &Client,
    databases: Databases,
    deadline: Instant,
) -> anyhow::Result<Vec<String>> {
    let text = "SELECT xid, pid FROM (
          SELECT backend_xid::text, pid, datname FROM pg_catalog.pg_stat_activity WHERE backend_xid IS NOT NULL
          UNION ALL SELECT transaction::text, 0, database FROM pg_catalog.pg_prepared_xacts) t (xid, pid, database)
        WHERE ($2 OR database = pg_catalog.current_database()) AND ($1 IS NULL OR xid = ANY ($1))";
    let is_any_database = databases == Databases::All;
    let mut open: Option<Vec<String>> = None;
    let mut log_at = Some(Instant::now() + Duration::from_secs(1));
    loop {
        let values = [
            (&open as _, Type::TEXT_ARRAY),
            (&is_any_database as _, Type::BOOL),
        ];
        let rows = client.query_typed(text, &values).await.map_err(explain)?;
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let now = Instant::now();
        if now >= deadline || log_at.take_if(|at| now >= *at).is_some() {
            let pids = Vec::from_iter(rows.iter().map(|row| row.get::<_, i32>("pid")));
            let writers = sessions(client, &format!("SELECT unnest(ARRAY{pids:?})")).await?;
            if now >= deadline {
                return Ok(writers);
            }
            tracing::info!("waiting for older transactions to end{}", blamed(&writers));
        }
        open = Some(rows.iter().map(|row| row.get("xid")).collect());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Describes each transaction that a process waits for.
pub async fn blockers(client: &Client, pid: i32) -> anyhow::Result<Vec<String>> {
    sessions(
        client,
        &format!("SELECT unnest(pg_catalog.pg_blocking_pids({pid}))"),
    )
    .await
}

/// Describes each transaction that has a lock in schema `walpost`, unless it is known to be younger than `age`.
pub async fn holders_in_schema(client: &Client, age: Duration) -> anyhow::Result<Vec<String>> {
    // The server hides when a transaction of another role began.
    let pids = format!(
        "SELECT coalesce(l.pid, 0) FROM pg_catalog.pg_locks l
           JOIN pg_catalog.pg_database d ON d.oid = l.database AND d.datname = pg_catalog.current_database()
           JOIN pg_catalog.pg_class c ON c.oid = l.relation AND c.relnamespace = pg_catalog.to_regnamespace('walpost')
           LEFT JOIN pg_catalog.pg_stat_activity a USING (pid)
         WHERE l.granted AND (a.xact_start > pg_catalog.now() - interval '{} ms') IS NOT TRUE",
        age.as_millis()
    );
    sessions(client, &pids).await
}

/// Describes each transaction of this database that is older than the publication.
pub async fn older_than_publication(
    client: &Client,
    publication: &str,
) -> anyhow::Result<Vec<String>> {
    // The age of a row that was written more than 2^31 transactions ago is negative.
    let pids = format!(
        "SELECT a.pid FROM pg_catalog.pg_stat_activity a, pg_catalog.pg_publication p
         WHERE p.pubname = {} AND a.datname = pg_catalog.current_database()
           AND pg_catalog.age(p.xmin) >= 0 AND pg_catalog.age(a.backend_xid) > pg_catalog.age(p.xmin)",
        literal(publication)
    );
    sessions(client, &pids).await
}

/// Describes the sessions whose process ids the query `pids` returns.
async fn sessions(client: &Client, pids: &str) -> anyhow::Result<Vec<String>> {
    // A prepared transaction has no process and counts as pid 0.
    let rows = client
        .query_typed(
            &format!("SELECT b.pid, a.usename::text, a.application_name, a.datname::text, a.state,
               pg_catalog.date_trunc('second', pg_catalog.clock_timestamp() - a.xact_start)::text,
               (SELECT pg_catalog.string_agg(pg_catalog.format('%s (database %s)', p.gid, p.database), ', ')
                FROM pg_catalog.pg_prepared_xacts p WHERE b.pid = 0)
             FROM (SELECT DISTINCT p.pid FROM ({pids}) AS p (pid)) AS b
               LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = b.pid"),
            &[],
        )
        .await
        .map_err(explain)?;
    let mut blockers = Vec::new();
    for row in rows {
        let pid: i32 = row.try_get(0)?;
        let text = |column| {
            row.try_get::<_, Option<String>>(column)
                .map(|text| text.filter(|t| !t.is_empty()))
        };
        if pid == 0 {
            blockers.push(format!(
                "prepared transaction {}",
                text(6)?.unwrap_or_default()
            ));
            continue;
        }
        let seen = [
            ("role", text(1)?),
            ("application", text(2)?),
            ("database", text(3)?),
            ("", text(4)?),
            ("open for", text(5)?),
        ];
        let seen: Vec<_> = seen
            .into_iter()
            .filter_map(|(name, value)| Some(format!("{name} {}", value?).trim().to_owned()))
            .collect();
        blockers.push(format!("pid {pid} ({})", seen.join(", ")));
    }
    Ok(blockers)
}

/// Formats [`blockers`] as the end of a sentence.
pub fn blamed(blockers: &[String]) -> String {
    if blockers.is_empty() {
        String::new()
    } else {
        format!(": {}", blockers.join("; "))
    }
}
