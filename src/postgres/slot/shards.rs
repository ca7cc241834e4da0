//! The slots that publish one table: whether its shards are complete, and when publishers with
//! another number of shards may take over.
//!
//! The slots with one number of shards are a *layout*; a slot without shards has number 1. The
//! number changes by an overlap. The new slots are created while the old publishers run, and are
//! read only after the old ones have passed their beginnings. Each key then continues with repeats
//! and without a gap, as after a restart.

use serde::Deserialize;
use tokio_postgres::Client;

use crate::{
    config::Shard,
    core::wal::position::Lsn,
    error::Failure,
    postgres::{
        client::{error::explain, quote::literal},
        replication::session::ReplicationSession,
        slot::{facts::Names, letter_status::OPEN},
    },
};

/// Returns the shard that is configured.
pub fn own_shard(names: &Names) -> Option<Shard> {
    let condition = names.tables.first()?.condition()?;
    Shard::of_slot(&names.slot).filter(|_| Shard::is_in(condition))
}

/// A slot that `init` has recorded for the table.
#[derive(Clone, Debug, Deserialize)]
pub struct Peer {
    pub slot: String,
    /// The row filter, as the server printed it.
    pub filter: Option<String>,
    pub begins: Option<Lsn>,
    /// How far walpost has confirmed it.
    pub confirmed: Option<Lsn>,
    /// It is missing, invalidated or moved, or its creation was interrupted.
    pub is_lost: bool,
    pub is_read: bool,
    pub has_backfill: bool,
}

impl Peer {
    pub fn shard(&self) -> Option<Shard> {
        let filter = self.filter.as_deref()?;
        Shard::of_slot(&self.slot).filter(|_| Shard::is_in_printed(filter))
    }
}

/// The slots of a table, seen from one of them, which need not be initialised.
pub struct Peers {
    own: Option<Shard>,
    all: Vec<Peer>,
}

impl Peers {
    /// Needs schema `walpost`.
    pub async fn query(client: &Client, names: &Names, table: u32) -> anyhow::Result<Peers> {
        let row = client.query_typed_one(&query(table), &[]).await;
        Peers::parse(names, row.map_err(explain)?.try_get(0)?)
    }

    fn parse(names: &Names, json: &str) -> anyhow::Result<Peers> {
        Ok(Peers {
            own: own_shard(names),
            all: serde_json::from_str(json)?,
        })
    }

    /// Returns the slots of our layout, our own included.
    pub fn siblings(&self) -> impl Iterator<Item = &Peer> {
        self.of_layout(count(self.own))
    }

    /// Returns the slots of all other layouts.
    pub fn strangers(&self) -> impl Iterator<Item = &Peer> {
        let all = self.all.iter();
        all.filter(|peer| count(peer.shard()) != count(self.own))
    }

    /// Returns the other shards of our layout that have no slot.
    pub fn missing(&self) -> Vec<Shard> {
        let others = self.own.into_iter().flat_map(Shard::all);
        let has_slot = |shard| self.siblings().any(|peer| peer.shard() == Some(shard));
        others
            .filter(|shard| Some(*shard) != self.own && !has_slot(*shard))
            .collect()
    }

    fn of_layout(&self, shards: u8) -> impl Iterator<Item = &Peer> {
        let all = self.all.iter();
        all.filter(move |peer| count(peer.shard()) == shards)
    }

    /// Returns the slots of the layouts that began before ours.
    fn predecessors(&self) -> Vec<&Peer> {
        let begins = |shard| self.of_layout(count(shard)).filter_map(|p| p.begins).min();
        self.strangers()
            .filter(|peer| begins(peer.shard()) < begins(self.own))
            .collect()
    }

    /// Returns why our layout would leave a gap behind its predecessors.
    fn gap(&self) -> Option<String> {
        let predecessors = self.predecessors();
        let old = &predecessors.first()?.slot;
        // Once one of our layout publishes, the old publishers can no longer catch up for the others.
        if let Some(shard) = self.missing().first() {
            return Some(format!(
                "shard {shard} is not initialised, and slot {old} publishes its rows until then: run `walpost init` for that shard"
            ));
        }
        let begins = self.siblings().filter_map(|peer| peer.begins).max()?;
        let is_behind = |peer: &&Peer| peer.has_backfill || peer.confirmed < Some(begins);
        let old = &predecessors.into_iter().find(is_behind)?.slot;
        Some(format!(
            "slot {old}, which has another number of shards, must first publish everything up to {begins}: run its publisher and \
             `walpost drain` with its configuration, then stop it"
        ))
    }
}

fn count(shard: Option<Shard>) -> u8 {
    shard.map_or(1, Shard::count)
}

/// Returns why the publisher of `names` must not begin yet: events of an older layout of the table
/// would be overtaken. The answer holds while the session has the table's locks.
pub async fn obstacle(
    session: &mut ReplicationSession,
    names: &Names,
    table: u32,
) -> Result<Option<String>, Failure> {
    let json = value(session, &query(table)).await?.unwrap_or_default();
    let peers = Peers::parse(names, &json).map_err(Failure::Passing)?;
    if let Some(gap) = peers.gap() {
        return Ok(Some(gap));
    }
    for Peer { slot: old, .. } in peers.predecessors() {
        let text = format!(
            "SELECT id FROM walpost.dead_letter WHERE slot = {} AND {OPEN} LIMIT 1",
            literal(old)
        );
        if let Some(id) = value(session, &text).await? {
            return Ok(Some(format!(
                "slot {old}, which has another number of shards, has open dead letter {id}, and later events of its key would overtake \
                 it: replay or ignore it with that slot's configuration"
            )));
        }
    }
    Ok(None)
}

async fn value(session: &mut ReplicationSession, text: &str) -> Result<Option<String>, Failure> {
    let rows = session.query(text).await?;
    Ok(rows.first().and_then(|row| row.first()?.clone()))
}

/// Returns the query for a JSON array of [`Peer`]. A position beyond the reserve is not walpost's.
///
/// It calls no function that returns a set. The planner would expect a thousand rows of each call,
/// and compile the query for a second at each take-over.
pub fn query(table: u32) -> String {
    let print = format!("s.publication, '$[*] ? (@.table == {table})'");
    format!(
        "SELECT coalesce(pg_catalog.json_agg(p ORDER BY p.slot), '[]')::text FROM (
           SELECT s.slot, pg_catalog.jsonb_path_query_first({print}) ->> 'filter' AS filter, s.consistent_point AS begins,
             greatest(s.confirmed_lsn, CASE WHEN r.confirmed_flush_lsn <= s.reserved_lsn THEN r.confirmed_flush_lsn END) AS confirmed,
             (s.state = 'ready' AND r.wal_status <> 'lost' AND (r.active OR r.confirmed_flush_lsn <= s.reserved_lsn)) IS NOT TRUE AS is_lost,
             r.active IS TRUE AS is_read,
             EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND b.read_to IS NULL) AS has_backfill
           FROM walpost.slot s
             LEFT JOIN pg_catalog.pg_replication_slots r ON r.slot_name = s.slot AND r.database = s.database
           WHERE pg_catalog.jsonb_path_exists({print})) p"
    )
}

/// Returns the name of a column's type, the same for types whose equal values have equal hashes.
/// `None`: the table has no such column.
pub async fn hashed_type(
    client: &Client,
    table: u32,
    column: &str,
) -> anyhow::Result<Option<String>> {
    let text = format!(
        "SELECT CASE WHEN atttypid IN (20, 21, 23) THEN 'integer' WHEN atttypid IN (25, 1043) THEN 'text'
           ELSE pg_catalog.format_type(atttypid, NULL) END
         FROM pg_catalog.pg_attribute WHERE attrelid = {table} AND attname = {}",
        literal(column)
    );
    let rows = client.query_typed(&text, &[]).await.map_err(explain)?;
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each slot with its beginning and its position.
    fn gap(own: &str, slots: &[(&str, u64, u64)]) -> Option<String> {
        let peer = |&(slot, begins, confirmed): &(&str, u64, u64)| Peer {
            slot: slot.into(),
            filter: Some("hash_array(ARRAY[key])".into()),
            begins: Some(Lsn::new(begins)),
            confirmed: Some(Lsn::new(confirmed)),
            is_lost: false,
            is_read: false,
            has_backfill: false,
        };
        let peers = Peers {
            own: Shard::of_slot(own),
            all: slots.iter().map(peer).collect(),
        };
        peers.gap()
    }

    #[test]
    fn a_layout_waits_until_the_older_one_has_passed_all_its_beginnings() {
        let (first, second) = (("w_shard_1_of_2", 20, 20), ("w_shard_2_of_2", 30, 30));
        let waits = |slots: &[_], words| gap(first.0, slots).is_some_and(|why| why.contains(words));
        assert!(waits(&[("w", 10, 40), first], "shard 2/2"));
        assert!(waits(&[("w", 10, 25), first, second], "up to 0/1E"));
        assert_eq!(gap(first.0, &[("w", 10, 30), first, second]), None);
        assert_eq!(gap(first.0, &[first]), None, "nothing came before it");
        assert_eq!(gap("w", &[("w", 10, 10), first]), None, "it is the older");
        assert_eq!(gap("v", &[("w", 10, 10), ("v", 20, 20)]), None);
    }
}
