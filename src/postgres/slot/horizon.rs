//! A *horizon* is an LSN, recorded with the oldest transaction that was open there. Every older transaction had ended, so
//! its rows committed below that LSN. This separates the published rows from the others when the slot cannot.
//!
//! Each horizon is a row of `walpost.mark`. `init` and `recover` write one before they create a slot, and a publisher
//! writes one each minute. This file looks them up.
//!
//! # Example
//!
//! A horizon has LSN 480 and transaction 70. The slot confirms LSN 500, and is then lost. Each row whose `xmin` is below
//! 70 was published. A row of transaction 70 or a later one may not have been.

mod write;

use jiff::Timestamp;
use serde::Deserialize as _;
use tokio_postgres::{Client, types::Type};

pub use self::write::{PendingHorizon, PendingHorizons, prune, write, write_sql};
use super::{facts::SlotFacts, position::lost_position};
use crate::{
    core::wal::position::Lsn,
    postgres::client::{error::explain, script::sql_file},
};

/// The SQL condition for a row `m` of `walpost.mark` whose transaction IDs are valid here.
///
/// `pg_upgrade` and a copy of the server's files keep the IDs. A restore from a dump does not. It writes all horizons in
/// one new transaction, and that shows in their `xmin`.
pub const IS_VALID: &str = "m.xmin = m.written_by::pg_catalog.xid
    AND NOT EXISTS (SELECT FROM walpost.mark o WHERE o.xmin = m.xmin AND o.lsn <> m.lsn)";

#[derive(Clone, Debug, Default)]
pub struct Horizon {
    pub lsn: Lsn,
    /// The oldest transaction that was open at `lsn`, as a 64-bit ID.
    pub xid: u64,
    /// When it was taken. Unpublished rows can be older than this: see [`time_before`].
    pub at: Timestamp,
    /// A JSON object with the last number of each outbox table's sequence, by the sequence's OID.
    pub numbers: Option<String>,
    /// The OIDs of the outbox tables' sequences that had a cache, or did not count by one. `None`: not recorded.
    pub uneven_sequences: Option<Vec<u32>>,
}

impl Horizon {
    /// Returns the SQL condition for a row that may have committed at or above this horizon.
    pub fn is_recent(&self) -> String {
        written_since(self.xid)
    }

    /// Returns the last number that the sequence with this OID had given out.
    pub fn number(&self, sequence: u32) -> Option<i64> {
        let numbers: serde_json::Value = serde_json::from_str(self.numbers.as_deref()?).ok()?;
        numbers[sequence.to_string()].as_i64()
    }

    /// Returns whether a connection may have held lower numbers of this sequence than [`Self::number`], to use them later.
    pub fn may_have_cached(&self, sequence: u32) -> bool {
        let uneven = self.uneven_sequences.as_ref();
        uneven.is_none_or(|uneven| uneven.contains(&sequence))
    }
}

/// Returns an SQL expression that extends the 32 bits of the column `xmin` to a 64-bit transaction ID.
///
/// It takes the newest ID that has these low bits. A row that is 2^32 transactions old thus looks newer than it is, and is
/// at worst published again.
pub fn full_xid(xmin: &str) -> String {
    let next =
        "(SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint)";
    format!("{next} - (({next} - {xmin}::text::bigint) & 4294967295)")
}

/// Returns the SQL condition for a row that this transaction or a later one wrote.
pub fn written_since(xid: u64) -> String {
    format!("{} >= {xid}", full_xid("xmin"))
}

/// Returns the SQL condition for a catalogue row that committed below `position` for certain. `xmin` is its column.
pub fn was_before(xmin: &str, position: Lsn) -> String {
    let newest = newest_where(&format!("lsn <= '{position}'"));
    format!(
        "coalesce({} < (SELECT m.xid::text::bigint {newest}), false)",
        full_xid(xmin)
    )
}

/// Returns the newest horizon at or below an LSN of this cluster.
pub async fn newest(client: &Client, position: Lsn) -> anyhow::Result<Option<Horizon>> {
    read(client, &format!("lsn <= '{position}'")).await
}

/// Returns the newest horizon below which the slot is known to have published everything. Its gap, if any, comes after that.
pub async fn of_gap(client: &Client, facts: &SlotFacts) -> anyhow::Result<Option<Horizon>> {
    match facts.state.foreign() {
        Some(foreign) => foreign.horizon(client, &facts.server, None).await,
        None => newest(client, lost_position(facts)).await,
    }
}

/// Returns the newest horizon at or below an LSN of the slot. After an upgrade, that is an LSN of the former cluster.
pub async fn of_slot_position(
    client: &Client,
    facts: &SlotFacts,
    position: Lsn,
) -> anyhow::Result<Option<Horizon>> {
    match facts.state.foreign() {
        Some(foreign) => foreign.horizon(client, &facts.server, Some(position)).await,
        None => newest(client, position).await,
    }
}

/// Returns the newest horizon whose oldest open transaction is this one or an older one.
pub async fn of_transaction(client: &Client, xid: u64) -> anyhow::Result<Option<Horizon>> {
    read(client, &format!("xid <= '{xid}'")).await
}

/// Returns the newest horizon that was written before this transaction wrote anything.
pub async fn written_before(client: &Client, xid: u64) -> anyhow::Result<Option<Horizon>> {
    read(client, &format!("written_by < '{xid}'")).await
}

/// Returns the newest horizon from this time or an earlier one.
pub async fn at_time(client: &Client, time: Timestamp) -> anyhow::Result<Option<Horizon>> {
    read(client, &format!("at <= '{time}'")).await
}

/// Returns a transaction that began to write after this time, as soon after it as the horizons show.
pub async fn first_transaction_after(
    client: &Client,
    time: Timestamp,
) -> anyhow::Result<Option<u64>> {
    let text = format!(
        "SELECT pg_catalog.min(m.written_by::text::bigint) AS xid FROM walpost.mark m WHERE m.at >= '{time}' AND {IS_VALID}"
    );
    let row = client.query_typed_one(&text, &[]).await.map_err(explain)?;
    Ok(row
        .try_get::<_, Option<i64>>("xid")?
        .map(i64::cast_unsigned))
}

/// Returns a time before each transaction that committed after this horizon.
///
/// The horizon's own time will not do. A transaction that was open there can have older rows. And up to
/// version 0.6.0, a stream's last horizon got the time of the stream's end, which can be a whole outage later.
pub async fn time_before(client: &Client, horizon: &Horizon) -> anyhow::Result<Timestamp> {
    let earlier = written_before(client, horizon.xid).await?;
    Ok(earlier.map_or(horizon.at, |earlier| earlier.at))
}

/// Returns a time before the oldest transaction that a slot, restored from a dump, may not have published.
pub async fn published_before(client: &Client, slot: &str) -> anyhow::Result<Option<Timestamp>> {
    let text = sql_file!("slot/read_published_before");
    let row = client.query_typed_one(text, &[(&slot, Type::TEXT)]).await;
    let time: Option<String> = row.map_err(explain)?.try_get("published_before")?;
    Ok(time.as_deref().map(str::parse).transpose()?)
}

/// Returns the newest valid horizon that meets an SQL condition.
pub(super) async fn read(client: &Client, condition: &str) -> anyhow::Result<Option<Horizon>> {
    let text = format!(
        "SELECT lsn::text, xid::text, extract(epoch FROM at)::float8 AS seconds, numbers::text,
           pg_catalog.to_jsonb(m) AS columns {}",
        newest_where(condition)
    );
    let rows = client.query_typed(&text, &[]).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let seconds: f64 = row.try_get("seconds")?;
    // `check` and `init` also read a schema that lacks the newer columns.
    let columns: serde_json::Value = row.try_get("columns")?;
    Ok(Some(Horizon {
        uneven_sequences: Option::deserialize(&columns["uneven_sequences"])?,
        lsn: row.try_get::<_, &str>("lsn")?.parse()?,
        xid: row.try_get::<_, &str>("xid")?.parse()?,
        at: Timestamp::from_millisecond((seconds * 1000.0) as i64)?,
        numbers: row.try_get("numbers")?,
    }))
}

fn newest_where(condition: &str) -> String {
    format!("FROM walpost.mark m WHERE {condition} AND {IS_VALID} ORDER BY m.lsn DESC LIMIT 1")
}
