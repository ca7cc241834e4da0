//! The slot on each server of a cluster, which shows whether it would survive a failover.

use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use tokio::time::timeout;
use tokio_postgres::{Client, types::Type};

use crate::{
    core::wal::position::Lsn,
    postgres::{
        client::{
            conninfo::{ConnInfo, Host},
            error::explain,
            sql::{self, FromJson},
        },
        slot::facts::can_decode,
    },
};

const QUERY: &str = "SELECT pg_catalog.json_build_object('in_recovery', pg_catalog.pg_is_in_recovery(),
    'wal_level', pg_catalog.current_setting('wal_level'), 'version_num', pg_catalog.current_setting('server_version_num')::int,
    'started_at', pg_catalog.pg_postmaster_start_time(),
    'synchronous_standby_names', pg_catalog.current_setting('synchronous_standby_names'),
    'synchronized_standby_slots', pg_catalog.current_setting('synchronized_standby_slots', true),
    'active_slots', ARRAY(SELECT slot_name FROM pg_catalog.pg_replication_slots WHERE active AND slot_type = 'physical'),
    'slot', (SELECT pg_catalog.to_json(s) FROM pg_catalog.pg_replication_slots s WHERE slot_name = $1))";

/// One server of the cluster.
#[derive(Deserialize)]
pub struct Node {
    pub in_recovery: bool,
    #[serde(default)]
    pub started_at: String,
    #[serde(default)]
    pub wal_level: String,
    #[serde(default)]
    version_num: i32,
    #[serde(default)]
    pub synchronous_standby_names: String,
    /// PostgreSQL 17+.
    pub synchronized_standby_slots: Option<String>,
    /// The physical slots that are in use.
    #[serde(default)]
    pub active_slots: Vec<String>,
    pub slot: Option<NodeSlot>,
}

#[derive(Deserialize)]
pub struct NodeSlot {
    /// The server copies it from the primary. PostgreSQL 17+.
    #[serde(default)]
    pub synced: bool,
    /// A synchronised copy is temporary until it is usable.
    pub temporary: bool,
    /// PostgreSQL 17+.
    invalidation_reason: Option<String>,
    wal_status: Option<String>,
    pub confirmed_flush_lsn: Option<Lsn>,
}

impl NodeSlot {
    /// Returns why the server has invalidated the slot, if it has.
    pub fn invalidation(&self) -> Option<&str> {
        let lost = self.wal_status.as_deref().filter(|it| *it == "lost");
        self.invalidation_reason.as_deref().or(lost)
    }
}

impl Node {
    /// Returns the first slot of `synchronized_standby_slots` that no standby of this server uses.
    pub fn unused_listed_slot(&self) -> Option<&str> {
        let listed = self.synchronized_standby_slots.as_deref()?.split(',');
        let is_active = |name: &str| {
            let mut active = self.active_slots.iter();
            active.any(|it| it.eq_ignore_ascii_case(name))
        };
        listed
            .map(|name| name.trim().trim_matches('"'))
            .find(|name| !name.is_empty() && !is_active(name))
    }

    pub async fn query(client: &Client, slot: &str) -> anyhow::Result<Node> {
        let row = client.query_typed_one(QUERY, &[(&slot, Type::TEXT)]).await;
        let FromJson(node) = row.map_err(explain)?.try_get(0)?;
        Ok(node)
    }

    /// Connects to one host of `info`, whether it is the primary or a standby, and queries it.
    pub async fn query_host(
        info: &ConnInfo,
        host: &Host,
        slot: &str,
        application: &str,
    ) -> anyhow::Result<Node> {
        Node::query(&sql::connect(&info.only(host), application).await?, slot).await
    }

    pub fn can_decode(&self) -> bool {
        can_decode(&self.wal_level, self.version_num)
    }
}

/// Returns whether a host of `info` is a primary that has the slot and its WAL, and is not the server of `client`. One that does
/// not answer `within` counts as dead.
pub async fn has_other_primary_with_slot(
    client: &Client,
    info: &ConnInfo,
    slot: &str,
    within: Duration,
) -> anyhow::Result<bool> {
    let own = Node::query(client, slot).await?;
    let ask = |host| {
        timeout(
            within,
            Node::query_host(info, host, slot, "walpost:recover"),
        )
    };
    let answers = join_all(info.hosts.iter().map(ask)).await;
    let has_wal = |slot: NodeSlot| slot.invalidation().is_none();
    let nodes = answers.into_iter().flatten().flatten();
    let mut others = nodes.filter(|node| node.started_at != own.started_at);
    Ok(others.any(|node| !node.in_recovery && node.slot.is_some_and(has_wal)))
}
