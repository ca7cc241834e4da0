//! Writes horizons, and prunes the old ones.

use std::{collections::VecDeque, time::SystemTime};

use tokio_postgres::{Client, types::Type};
use tracing::debug;

use crate::{
    core::wal::position::Lsn,
    postgres::client::{
        error::explain,
        script::{ToLiteral as _, sql_file},
    },
};

/// Writes a horizon of this moment. Of use although nothing of the log was read up to it yet.
///
/// The statement's snapshot is taken before the position is read, so each transaction that had
/// ended in the snapshot has its commit record below the position. `tables`: oids of outbox tables
/// that no row of `walpost.slot` has yet.
///
/// The sequences are read before the position, so that each later row adds to them. They show afterwards whether rows were
/// deleted. Their takers are read between the two, as a [floor](crate::postgres::outbox::unpublished::floor) needs. A horizon is
/// written without what cannot be read.
pub async fn write_sql(client: &Client, tables: &[u32]) -> String {
    let values = [(&tables as _, Type::OID_ARRAY)];
    let text = sql_file!("slot/read_sequences");
    let sequences = client.query_typed_one(text, &values).await;
    let sequences =
        sequences.map_err(|error| debug!("horizon without sequences: {:#}", explain(error)));
    let [numbers, uneven] = ["numbers", "uneven"].map(|column| {
        let row = sequences.as_ref().ok();
        row.and_then(|row| row.get::<_, Option<&str>>(column))
    });
    let takers = match numbers {
        Some(numbers) => read_takers(client, numbers).await,
        None => None,
    };
    let [numbers, uneven, takers] = [numbers, uneven, takers.as_deref()].map(|it| it.to_literal());
    format!(
        "INSERT INTO walpost.mark (lsn, xid, at, numbers, uneven_sequences, takers)
         SELECT pg_catalog.pg_current_wal_insert_lsn(), pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot()), pg_catalog.clock_timestamp(),
           {numbers}, {uneven}, {takers}
         ON CONFLICT DO NOTHING"
    )
}

async fn read_takers(client: &Client, numbers: &str) -> Option<String> {
    let values = [(&numbers as _, Type::TEXT)];
    let row = client.query_typed_one(sql_file!("slot/read_takers"), &values);
    let takers = row.await.and_then(|row| row.try_get("takers"));
    let takers = takers.map_err(|error| debug!("horizon without takers: {:#}", explain(error)));
    takers.ok()
}

/// Keeps one horizon, and one place of each slot, a minute for a day, one an hour for a month, one a day for ten
/// years. Never deletes the newest horizon that every slot of the database has passed, nor one above it.
pub fn prune() -> String {
    let is_old = "t.next IS NOT NULL AND CASE
        WHEN t.at > pg_catalog.now() - interval '1 hour' THEN false
        WHEN t.at > pg_catalog.now() - interval '1 day' THEN pg_catalog.date_trunc('minute', t.at) = pg_catalog.date_trunc('minute', t.next)
        WHEN t.at > pg_catalog.now() - interval '30 days' THEN pg_catalog.date_trunc('hour', t.at) = pg_catalog.date_trunc('hour', t.next)
        WHEN t.at > pg_catalog.now() - interval '3650 days' THEN pg_catalog.date_trunc('day', t.at) = pg_catalog.date_trunc('day', t.next)
        ELSE true END";
    format!(
        "WITH t AS (SELECT lsn, at, pg_catalog.lead(at) OVER (ORDER BY lsn) AS next FROM walpost.mark
           WHERE lsn <= (SELECT pg_catalog.min(coalesce(s.confirmed_lsn, s.consistent_point)) FROM walpost.slot s))
         DELETE FROM walpost.mark m USING t WHERE m.lsn = t.lsn AND {is_old};
         WITH t AS (SELECT slot, at, pg_catalog.lead(at) OVER (PARTITION BY slot ORDER BY at) AS next FROM walpost.passed)
         DELETE FROM walpost.passed p USING t WHERE p.slot = t.slot AND p.at = t.at AND {is_old}"
    )
}

pub async fn write(client: &Client, tables: &[u32]) -> anyhow::Result<()> {
    let write = write_sql(client, tables).await;
    client.batch_execute(&write).await.map_err(explain)?;
    Ok(())
}

/// A horizon that is not written yet.
#[derive(Clone, Copy, Debug)]
pub struct PendingHorizon {
    lsn: Lsn,
    /// The server's time at `lsn`. The horizon may be written much later.
    at: SystemTime,
    xid: u64,
    /// As `xid`, among the transactions that can write into this database.
    own_xid: u64,
}

impl PendingHorizon {
    /// Queries the end of the WAL and the oldest transaction that is open there.
    pub async fn current(client: &Client) -> Result<Self, tokio_postgres::Error> {
        let text = sql_file!("slot/current_horizon");
        let row = client.query_typed_one(text, &[]).await?;
        let number = |name| row.try_get(name).map(i64::cast_unsigned);
        Ok(PendingHorizon {
            lsn: Lsn::new(number("lsn")?),
            at: row.try_get("at")?,
            xid: number("xid")?,
            own_xid: number("own_xid")?,
        })
    }

    /// Writes it with the sequences of the previous horizon, which can only overstate the
    /// number of deleted rows.
    pub async fn write(self, client: &Client) -> Result<(), tokio_postgres::Error> {
        let PendingHorizon { lsn, at, xid, .. } = self;
        let text = format!(
            "INSERT INTO walpost.mark (lsn, xid, at, numbers, uneven_sequences)
             SELECT '{lsn}', '{xid}', $1, numbers, uneven_sequences
             FROM (SELECT) one LEFT JOIN (SELECT * FROM walpost.mark m WHERE m.lsn <= '{lsn}' ORDER BY m.lsn DESC LIMIT 1) previous ON true
             ON CONFLICT DO NOTHING"
        );
        let written = client.query_typed(&text, &[(&at, Type::TIMESTAMPTZ)]).await;
        written.map(drop)
    }
}

/// The horizons of recent checks, oldest first. A clean stop writes the newest one that the slot
/// has passed, so that `recover` repeats a second of events and not a minute. A horizon taken at
/// the stop would not do: on a busy server it lies beyond the last confirmed position.
#[derive(Default)]
pub struct PendingHorizons(VecDeque<PendingHorizon>);

impl PendingHorizons {
    const MOST: usize = 100;

    pub fn push(&mut self, horizon: PendingHorizon) {
        self.0.push_back(horizon);
        // The slot stands still, and any of them will do.
        if self.0.len() > Self::MOST {
            self.0.remove(Self::MOST / 2);
        }
    }

    /// Keeps only the newest of those that the slot has passed, and the later ones.
    pub fn prune(&mut self, confirmed: Option<Lsn>) {
        let is_passed = |horizon: &PendingHorizon| Some(horizon.lsn) <= confirmed;
        while self.0.get(1).is_some_and(is_passed) {
            self.0.pop_front();
        }
    }

    /// Returns the oldest transaction of this database that was open at the last check.
    pub fn newest_xid(&self) -> Option<u64> {
        Some(self.0.back()?.own_xid)
    }

    pub fn newest_passed(&self, confirmed: Lsn) -> Option<PendingHorizon> {
        let mut horizons = self.0.iter().copied();
        horizons.rfind(|horizon| horizon.lsn <= confirmed)
    }
}
