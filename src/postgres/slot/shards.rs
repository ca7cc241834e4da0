//! The slots of one [`group`](super::group) that publish one table.
//!
//! The slots with one number of shards are a *layout*; a slot without shards has number 1. One
//! layout at a time has the *turn* to publish the table, and [`hand_over`](super::hand_over) passes
//! it to another.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use serde::Deserialize;
use tokio_postgres::{Client, types::Type};

use crate::{
    base::{
        command_line::{CommandLine, walpost},
        fix::{Fix, FixId},
    },
    config::Shard,
    core::wal::position::Lsn,
    postgres::{
        client::{error::explain, quote::literal},
        slot::{facts::Names, fingerprint::MISSED_AFTER, origin, position},
    },
};

/// Returns the shard that is configured.
pub fn own_shard(names: &Names) -> Option<Shard> {
    let condition = names.tables.first()?.condition()?;
    Shard::of_slot(&names.slot).filter(|_| Shard::is_in(condition))
}

/// The row filter of each table of a slot, by the table's OID.
pub type Filters = BTreeMap<u32, Option<String>>;

/// A slot that `init` has recorded for the table.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Peer {
    pub slot: String,
    /// The table's row filter, as the server printed it.
    #[serde(skip)]
    pub filter: Option<String>,
    /// Those of all its tables; `None` once its stream has missed rows.
    #[serde(skip)]
    pub filters: Option<Arc<Filters>>,
    pub begins: Option<Lsn>,
    /// Where its publisher would go on. It has published all before it, unless it never had the turn.
    pub position: Option<Lsn>,
    /// The progress that a publisher has recorded.
    pub progress: Option<Lsn>,
    pub turn: Option<i64>,
    /// It is missing, invalidated or moved, or its creation was interrupted.
    pub is_lost: bool,
    pub is_read: bool,
    /// Rows of a table are left to be read, or the stream still repeats them.
    pub has_backfill: bool,
    /// Only its own publisher can end that.
    #[serde(default)]
    pub has_later_check: bool,
    #[serde(default)]
    pub takes_messages: bool,
    /// The options of `init` that chose its beginning.
    pub init_options: Option<String>,
}

impl Peer {
    pub fn shard(&self) -> Option<Shard> {
        let has_hash = self.filter.as_deref().is_some_and(Shard::is_in_printed);
        Shard::of_slot(&self.slot).filter(|_| has_hash || self.filters.is_none())
    }

    /// Returns the number of shards of its layout.
    pub fn count(&self) -> u8 {
        self.shard().map_or(1, Shard::count)
    }

    /// Returns the value of `--shard` for its commands.
    pub fn shard_option(&self) -> String {
        self.shard().map_or("1/1".into(), |shard| shard.to_string())
    }

    /// Returns `where` of each of its tables, by their OIDs; `None` if that is not known.
    pub fn conditions(&self) -> Option<BTreeMap<u32, &str>> {
        let (filters, shard) = (self.filters.as_ref()?.iter(), self.shard());
        filters
            .map(|(oid, filter)| {
                let filter = filter.as_deref().unwrap_or_default();
                let condition = match shard {
                    Some(shard) => shard.other_part(filter)?,
                    None => filter,
                };
                Some((*oid, condition))
            })
            .collect()
    }
}

/// The slots of our group, whatever their tables. One query reads them for all tables.
pub struct Slots {
    own: Option<Shard>,
    all: Vec<(Peer, Arc<Filters>)>,
    recorded: Vec<Shard>,
}

/// A row of [`query`].
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Recorded {
    /// A slot, and whether its stream has missed rows. Its tables then have no filters.
    Slot(Peer, bool),
    /// A slot's name, and the OID and the row filter of one of its tables.
    Table(String, u32, Option<String>),
}

impl Slots {
    /// Needs schema `walpost`.
    pub async fn query(client: &Client, names: &Names) -> anyhow::Result<Slots> {
        let rows = client.query_typed(&query(&names.group), &[]).await;
        let rows = rows.map_err(explain)?;
        let rows: Result<Vec<&str>, _> = rows.iter().map(|row| row.try_get(0)).collect();
        Slots::parse(names, rows?)
    }

    pub(super) fn parse<'a>(
        names: &Names,
        rows: impl IntoIterator<Item = &'a str>,
    ) -> anyhow::Result<Slots> {
        let (mut slots, mut tables) = (Vec::new(), BTreeMap::<String, Filters>::new());
        for row in rows {
            match serde_json::from_str(row)? {
                Recorded::Slot(peer, has_missed) => slots.push((peer, has_missed)),
                Recorded::Table(slot, oid, filter) => {
                    tables.entry(slot).or_default().insert(oid, filter);
                }
            }
        }
        slots.sort_by(|(a, _), (b, _)| a.slot.cmp(&b.slot));
        let with_filters = |(mut peer, has_missed): (Peer, bool)| {
            let filters = Arc::new(tables.remove(&peer.slot).unwrap_or_default());
            peer.filters = (!has_missed).then(|| filters.clone());
            (peer, filters)
        };
        let own = own_shard(names);
        let base = own.and_then(|own| names.slot.strip_suffix(&own.suffix()));
        let recorded = slots.iter().filter_map(|(peer, _)| {
            Shard::of_slot(&peer.slot).filter(|it| peer.slot.strip_suffix(&it.suffix()) == base)
        });
        Ok(Slots {
            own,
            recorded: recorded.collect(),
            all: slots.into_iter().map(with_filters).collect(),
        })
    }

    /// Returns those that publish the table with this OID.
    pub fn of_table(&self, oid: u32) -> Peers {
        let peers = self.all.iter().filter_map(|(peer, filters)| {
            Some(Peer {
                filter: filters.get(&oid)?.clone(),
                ..peer.clone()
            })
        });
        Peers {
            recorded: self.recorded.clone(),
            ..Peers::new(self.own, peers.collect())
        }
    }
}

/// The slots of a table, seen from one of them, which need not be initialised.
pub struct Peers {
    own: Option<Shard>,
    all: Vec<Peer>,
    /// The shards of our `postgres.slot` that are initialised, for whichever tables.
    recorded: Vec<Shard>,
}

impl Peers {
    pub fn new(own: Option<Shard>, all: Vec<Peer>) -> Self {
        Peers {
            own,
            all,
            recorded: Vec::new(),
        }
    }

    /// Needs schema `walpost`.
    pub async fn query(client: &Client, names: &Names, table: u32) -> anyhow::Result<Peers> {
        Ok(Slots::query(client, names).await?.of_table(table))
    }

    pub fn all(&self) -> &[Peer] {
        &self.all
    }

    pub fn own(&self) -> Option<Shard> {
        self.own
    }

    fn own_count(&self) -> u8 {
        self.own.map_or(1, Shard::count)
    }

    /// Returns the slots with this number of shards.
    pub fn layout(&self, count: u8) -> impl Iterator<Item = &Peer> + Clone {
        self.all.iter().filter(move |peer| peer.count() == count)
    }

    /// Returns the slots of our layout, our own included.
    pub fn siblings(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.layout(self.own_count())
    }

    /// Returns the slots of all other layouts.
    pub fn strangers(&self) -> impl Iterator<Item = &Peer> {
        let all = self.all.iter();
        all.filter(|peer| peer.count() != self.own_count())
    }

    /// Returns the number of shards that has the turn. None is recorded before the end of the first `init`, or in a slot
    /// from before schema version 5. Then it is the layout that published last, or else the oldest.
    pub fn active(&self) -> Option<u8> {
        let rank = |peer: &&Peer| (peer.turn, peer.progress, Reverse(peer.begins));
        self.all.iter().max_by_key(rank).map(Peer::count)
    }

    /// Returns the number of shards that has the turn, if it is not ours.
    pub fn predecessor(&self) -> Option<u8> {
        self.active().filter(|count| *count != self.own_count())
    }

    /// Returns the shards of a layout that have no slot.
    fn missing_in(&self, count: u8) -> impl Iterator<Item = Shard> {
        let all = Shard::new(1, count).into_iter().flat_map(Shard::all);
        all.filter(|shard| !self.all.iter().any(|peer| peer.shard() == Some(*shard)))
    }

    pub fn is_complete(&self, count: u8) -> bool {
        self.missing_in(count).next().is_none()
    }

    /// Returns the other shards of our layout that have no slot.
    pub fn missing(&self) -> Vec<Shard> {
        let missing = self.missing_in(self.own_count());
        missing.filter(|shard| Some(*shard) != self.own).collect()
    }

    /// Returns the options with which another shard of our layout was initialised.
    pub fn init_options(&self) -> Option<&str> {
        self.siblings()
            .find_map(|peer| peer.init_options.as_deref())
    }

    /// Returns where our layout began, if it has published: a shard that is initialised later lacks
    /// its rows since then.
    pub fn published_since(&self) -> Option<Lsn> {
        let has_published = |peer: &Peer| peer.is_read || peer.progress.is_some();
        let is_late = self.siblings().any(has_published) && self.predecessor().is_none();
        let begins = self.siblings().filter_map(|peer| peer.begins);
        begins.min().filter(|_| is_late)
    }

    /// Returns what is wrong and the fix, if shards of our layout have no slot.
    pub fn missing_shards(&self) -> Option<(String, Fix)> {
        let missing = self.missing();
        if let Some(shard) = missing.iter().find(|shard| self.recorded.contains(shard)) {
            let what = format!(
                "the slot of shard {shard} was recorded before a table was replaced or added, so those rows are not published"
            );
            return Some((
                what,
                Fix::from(&format!(
                    "run {}",
                    walpost("status").option("--shard", shard).inline()
                )),
            ));
        }
        let first = missing.first()?;
        let listed: Vec<_> = missing.iter().map(Shard::to_string).collect();
        let of_shard = |command: CommandLine| command.option("--shard", first);
        let init_with =
            |options: &str| options.split(' ').fold(walpost("init"), CommandLine::value);
        let run = Fix::steps(FixId::InitShard).text("run ");
        let mut fix = match (self.init_options(), self.published_since()) {
            (Some(options), _) => run.command(of_shard(init_with(options))),
            (None, None) => run.command(of_shard(walpost("init"))),
            (None, Some(since)) => run
                .command(of_shard(walpost("init")))
                .text(" and ")
                .command(of_shard(walpost("recover").option("--since", since))),
        };
        if missing.len() > 1 {
            fix = fix.text(", and the same for the others");
        }
        let what = format!(
            "no slot is recorded for shard {}, so those rows are not published",
            listed.join(", ")
        );
        Some((what, fix))
    }
}

/// Returns the query for [`Slots`]. `check` also runs it before a migration, so the columns that an
/// earlier schema lacks are read from `j`.
/// A position beyond the reserve or the note is not walpost's. A slot from another cluster
/// or database has no position, and its tables are found by their names.
///
/// Each table has a row of its own, because a replication connection takes only short rows. It must
/// stay cheap in the planner's eyes, or the server compiles it for a second at each take-over.
pub fn query(group: &str) -> String {
    let group = literal(group);
    let missed = format!("(s.publication ->> '{MISSED_AFTER}' IS NOT NULL)");
    let (noted, is_foreign) = (position::noted(), origin::is_foreign());
    format!(
        "WITH s AS MATERIALIZED (
           SELECT s.*, j, is_foreign, {missed} OR is_foreign AS has_missed
           FROM walpost.slot s, pg_catalog.to_jsonb(s) j, LATERAL (SELECT {is_foreign} AS is_foreign) f WHERE coalesce(j ->> 'group_name', '') = {group})
         SELECT pg_catalog.json_build_object('table', pg_catalog.json_build_array(s.slot, t -> 'table', t -> 'filter'))::text
         FROM s, pg_catalog.jsonb_path_query(s.publication, '$[*] ? (@.table > 0)') t WHERE NOT is_foreign
         UNION ALL SELECT pg_catalog.json_build_object('table', pg_catalog.json_build_array(s.slot, t::bigint, NULL))::text
         FROM s, pg_catalog.jsonb_object_keys(nullif(j -> 'outboxes', 'null')) t WHERE has_missed AND NOT is_foreign
         UNION ALL SELECT pg_catalog.json_build_object('table', pg_catalog.json_build_array(s.slot, c.oid::bigint, NULL))::text
         FROM s, pg_catalog.jsonb_each_text(nullif(j -> 'outboxes', 'null')) t,
           pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
         WHERE is_foreign AND c.relkind IN ('r', 'p') AND t.value = n.nspname || '.' || c.relname
         UNION ALL SELECT pg_catalog.json_build_object('slot', pg_catalog.json_build_array(p, p.has_missed))::text FROM (
           SELECT s.slot, s.has_missed, at.begins, at.position, at.progress, j -> 'turn' AS turn,
             -- No other shard can begin at a slot that is gone.
             CASE WHEN j ->> 'init_options' NOT LIKE '--from-slot %' OR EXISTS (SELECT FROM pg_catalog.pg_replication_slots
               WHERE '--from-slot ' || slot_name = j ->> 'init_options') THEN j -> 'init_options' END AS init_options,
             (j -> 'takes_messages' = 'true') IS TRUE AS takes_messages,
             (s.state = 'ready' AND NOT s.has_missed AND r.wal_status <> 'lost' AND (r.active OR ours.position IS NOT NULL)) IS NOT TRUE AS is_lost,
             r.active IS TRUE AS is_read,
             EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR pg_catalog.to_jsonb(b) -> 'reads_again' = 'true' OR b.read_to > at.position)) AS has_backfill,
             EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND pg_catalog.to_jsonb(b) ->> 'later_check' IS NOT NULL) AS has_later_check
           FROM s LEFT JOIN pg_catalog.pg_replication_slots r ON r.slot_name = s.slot AND r.database = pg_catalog.current_database(),
             LATERAL (SELECT CASE WHEN r.confirmed_flush_lsn <= least(s.reserved_lsn, {noted}) THEN r.confirmed_flush_lsn END AS position) ours
             LEFT JOIN LATERAL (SELECT s.consistent_point AS begins, s.confirmed_lsn AS progress,
               greatest(s.confirmed_lsn, s.consistent_point, ours.position) AS position WHERE NOT is_foreign) at ON true) p"
    )
}

/// Returns the database's slots that may be shards of `slot`, unless that exists itself.
pub async fn slots_of_shards(client: &Client, slot: &str) -> anyhow::Result<Vec<String>> {
    let text = "SELECT slot_name::text FROM pg_catalog.pg_replication_slots
        WHERE database = pg_catalog.current_database() AND pg_catalog.starts_with(slot_name, $1)
          AND NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = $1)";
    let rows = client.query_typed(text, &[(&slot, Type::TEXT)]).await;
    let rows = rows.map_err(explain)?;
    rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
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
