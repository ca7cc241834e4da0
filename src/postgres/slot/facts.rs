//! The state of the slot, its publication, the tables and the bookkeeping, as [`query`](super::query)
//! reads it. `status`, the metrics and the publisher's regular check all judge these facts.

use std::collections::BTreeMap;

use indicatif::HumanCount;
use jiff::Timestamp;
use serde::Deserialize;

use super::{
    backfill::{BackfillStart, Wanted, recorded_reason},
    condition::{Compared, Condition},
    doubts::Doubts,
    fingerprint::{Fingerprint, TableComparison},
    outboxes::fate::Fate,
    search::{Floor, LaterCheck},
    state::SlotState,
};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::{self, Config},
    core::{record::mapping::Mapping, session::table::RowPlace, wal::position::Lsn},
    postgres::client::quote::table,
    stop,
};

/// What the configuration calls the things that are watched.
#[derive(Clone, Debug)]
pub struct Names {
    pub slot: String,
    pub publication: String,
    /// See [`group`](super::group).
    pub group: String,
    /// The outbox tables, in the order of the configuration.
    pub tables: Vec<Outbox>,
    /// The slot is to be one that standbys keep in step.
    pub failover: bool,
    /// A [stale](super::stale) slot is replaced instead of read.
    pub auto_recover: bool,
    /// Events of `walpost.emit` are published, too.
    pub messages: bool,
}

/// A configured table.
#[derive(Clone, Debug)]
pub struct Outbox {
    pub table: TableName,
    /// Its columns that become something, by name.
    pub columns: Vec<String>,
    /// More such columns, which the table may lack (`missing = "ignore"`).
    pub optional: Vec<String>,
    /// Only rows that meet it are events.
    pub condition: Option<Condition>,
}

impl Outbox {
    pub fn of(mapping: &Mapping) -> Outbox {
        let (mut columns, mut optional) = (Vec::new(), Vec::new());
        for column in mapping.columns().map(str::to_owned) {
            if !columns.contains(&column) {
                columns.push(column);
            }
        }
        for column in mapping.all_columns().map(str::to_owned) {
            if !columns.contains(&column) && !optional.contains(&column) {
                optional.push(column);
            }
        }
        Outbox {
            table: mapping.table.clone(),
            columns,
            optional,
            condition: mapping.condition.as_deref().map(Condition::new),
        }
    }

    /// The text of key `where`.
    pub fn condition(&self) -> Option<&str> {
        Some(&self.condition.as_ref()?.text)
    }
}

impl Names {
    /// An error for a configuration that only has consumers.
    pub fn of(config: &Config) -> Result<Names, Stop> {
        if config.outbox.is_empty() {
            return Err(stop!(
                Exit::Usage,
                "the configuration names no table to publish: add `[[outbox]]` with `table = \"public.outbox\"`"
            ));
        }
        let mappings = config::mappings(config)?;
        Ok(Names {
            slot: config.postgres.slot.clone(),
            publication: config.postgres.publication.clone(),
            group: config.postgres.group.clone(),
            tables: mappings.iter().map(|mapping| Outbox::of(mapping)).collect(),
            failover: config.postgres.failover_slot,
            auto_recover: config.postgres.auto_recover,
            messages: mappings.iter().any(|mapping| mapping.takes_messages()),
        })
    }

    /// The tables' names as SQL and people read them.
    pub fn tables(&self) -> Vec<String> {
        let tables = self.tables.iter();
        tables.map(|outbox| table(&outbox.table)).collect()
    }

    /// As arrays for a query.
    pub fn schemas_and_tables(&self) -> (Vec<&str>, Vec<&str>) {
        let tables = self.tables.iter().map(|outbox| &outbox.table);
        tables
            .map(|table| (table.schema.as_str(), table.name.as_str()))
            .unzip()
    }

    /// All of them in one text.
    pub fn listed(&self) -> String {
        self.tables().join(", ")
    }
}

/// One look at the server; everything in it is of the same moment but for `pg_stat_*`.
#[derive(Clone, Debug, Deserialize)]
pub struct SlotFacts {
    /// The server's clock.
    pub now: Timestamp,
    pub database: String,
    pub server: Server,
    /// `None`: there is no slot of that name in the cluster.
    pub slot: Option<Slot>,
    /// What the server has written to disk for the slot's large transactions, since its statistics
    /// were reset. PostgreSQL 15+.
    #[serde(default)]
    pub spilled_bytes: Option<u64>,
    /// Who reads the slot.
    pub holder: Option<Holder>,
    /// The configured tables, in the order of `Names`.
    pub tables: Vec<TableFacts>,
    /// `None`: no publication of that name in the database.
    pub publication: Option<Publication>,
    /// Of the `walpost` schema; `None` where `init` never ran.
    pub schema_version: Option<i32>,
    /// Our row in `walpost.slot`.
    #[serde(default, rename = "record")]
    pub state: SlotState,
    /// Other slots that read the publication as it is. They are looked up only if it does not suit ours.
    #[serde(skip)]
    pub publication_readers: Option<String>,
    /// What has become of the recorded tables that the configuration lacks, by their OIDs.
    #[serde(skip)]
    pub fates: BTreeMap<u32, Fate>,
    /// A transaction that changes the publication is not visible yet. Its commit may lie below
    /// positions that were received already: it waits for a synchronous standby.
    #[serde(default)]
    pub is_changing: bool,
    /// Where the timeline that the slot was last read on ended, if the server is on another one now
    /// and the slot has not been read there.
    #[serde(default)]
    pub parted: Option<Lsn>,
    /// The server refuses to say where that timeline ended.
    #[serde(default)]
    pub is_history_refused: bool,
    /// One entry a table, where such were requested.
    #[serde(default)]
    pub backfill: Option<Vec<Backfill>>,
    /// The WAL that each standby with a logical slot has flushed, by the name of its physical slot.
    #[serde(default)]
    pub standbys: BTreeMap<String, Lsn>,
    #[serde(default)]
    pub has_physical_slot: bool,
    /// Further slots of the cluster that keep WAL, those that keep the most first; at most 20.
    #[serde(default)]
    pub other_slots: Vec<OtherSlot>,
    /// The oldest one that writes, while the slot keeps WAL for such.
    #[serde(default)]
    pub oldest_transaction: Option<Transaction>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Server {
    /// Such as `15.18`.
    pub version: String,
    /// Such as 150018.
    pub version_num: i32,
    pub system_identifier: String,
    pub timeline: u32,
    pub in_recovery: bool,
    /// Where WAL is written. `None` on a standby, and while `wal_level` allows no logical decoding.
    pub wal_lsn: Option<Lsn>,
    pub synchronous_standby_names: String,
    /// Bytes of WAL that a slot may keep; `None` without a limit.
    #[serde(default)]
    pub slot_limit: Option<u64>,
    /// `idle_replication_slot_timeout`; `None` if it is off, and before PostgreSQL 18.
    #[serde(default)]
    pub idle_slot_seconds: Option<u64>,
}

impl Server {
    /// System identifier and timeline: another server differs in one of them.
    pub fn identity(&self) -> (String, u32) {
        (self.system_identifier.clone(), self.timeline)
    }
}

/// Whether a logical slot can be created. From 19 on, the first one raises `replica` to `logical`.
pub fn can_decode(wal_level: &str, version_num: i32) -> bool {
    wal_level == "logical" || (wal_level == "replica" && version_num >= 190_000)
}

/// A row of `pg_replication_slots`.
/// <https://www.postgresql.org/docs/current/view-pg-replication-slots.html>
#[derive(Clone, Debug, Deserialize)]
pub struct Slot {
    /// `None` on a physical slot.
    pub plugin: Option<String>,
    pub database: Option<String>,
    pub active: bool,
    pub active_pid: Option<i32>,
    pub confirmed_flush_lsn: Option<Lsn>,
    pub restart_lsn: Option<Lsn>,
    /// `reserved`, `extended`, `unreserved` or `lost`; `None` on a slot whose WAL was never reserved.
    pub wal_status: Option<String>,
    /// Bytes that may still be written before the slot is in danger; `None` without a limit, or once it is lost.
    pub safe_wal_size: Option<i64>,
    /// PostgreSQL 17+.
    pub invalidation_reason: Option<String>,
    /// Standbys keep the slot in step. PostgreSQL 17+.
    pub failover: Option<bool>,
    /// PostgreSQL copied the slot from the primary while this server was a standby. PostgreSQL 17+.
    pub synced: Option<bool>,
    /// `None` while the slot is read. PostgreSQL 17+.
    pub inactive_since: Option<Timestamp>,
    /// Prepared transactions are decoded when they are prepared.
    #[serde(default)]
    pub two_phase: bool,
    /// Transactions since the oldest one whose changes to the catalogue vacuum must leave for the slot.
    #[serde(default)]
    pub catalog_xmin_age: Option<i64>,
}

impl Slot {
    /// The server has removed WAL that it needs.
    pub fn is_invalidated(&self) -> bool {
        self.wal_status.as_deref() == Some("lost")
    }
}

/// A slot that is not ours.
#[derive(Clone, Debug, Deserialize)]
pub struct OtherSlot {
    #[serde(rename = "slot_name")]
    pub name: String,
    /// `None` on a physical slot.
    pub plugin: Option<String>,
    pub active: bool,
    pub restart_lsn: Lsn,
    pub catalog_xmin_age: Option<i64>,
    /// PostgreSQL 17+.
    pub inactive_since: Option<Timestamp>,
}

/// An open transaction.
#[derive(Clone, Debug, Deserialize)]
pub struct Transaction {
    pub xid: String,
    pub pid: Option<i32>,
    pub application: Option<String>,
    pub role: Option<String>,
    /// Its name, if it is a prepared one.
    pub prepared: Option<String>,
    /// `None` where we may not see it.
    pub since: Option<Timestamp>,
    /// By the server's clock, when we first saw it.
    #[serde(default)]
    pub seen: Option<Timestamp>,
}

/// The process that reads the slot. Without `pg_read_all_stats` only the pid and the application of
/// a process of another role are visible.
#[derive(Clone, Debug, Deserialize)]
pub struct Holder {
    pub pid: i32,
    pub client: Option<String>,
    pub application: Option<String>,
    pub since: Option<Timestamp>,
    /// `async`, `potential`, `sync` or `quorum`.
    pub sync_state: Option<String>,
    /// It waits neither for WAL nor for its client. Known of processes of our own role.
    #[serde(default)]
    pub at_work: bool,
}

/// A configured table in the catalogue and in the publication.
#[derive(Clone, Debug, Deserialize)]
pub struct TableFacts {
    /// `None`: no table of that name in the database.
    pub table: Option<Table>,
    /// `None` without a publication.
    pub published: Option<Published>,
    /// Says nothing of a table without key `where`.
    #[serde(skip)]
    pub condition: Compared,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Table {
    pub oid: u32,
    /// `pg_class.relkind`: `r` a table, `p` a partitioned one.
    pub kind: char,
    /// Is itself a partition of another table.
    pub partition: bool,
    pub columns: Vec<Column>,
    /// The table and partitions of it whose rows are not in the log.
    #[serde(default)]
    pub unlogged: Vec<String>,
    /// Partitions on other servers.
    #[serde(default)]
    pub foreign: Vec<String>,
    /// Tables that inherit from it and are no partitions. Their rows are in the log under their own names.
    #[serde(default)]
    pub children: Vec<Child>,
}

impl Table {
    pub fn is_partitioned(&self) -> bool {
        self.kind == 'p'
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct Child {
    pub oid: u32,
    pub name: String,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Column {
    pub name: String,
    /// `pg_attribute.attgenerated`: empty, `s` stored, `v` virtual (PostgreSQL 18+).
    pub generated: String,
}

impl Column {
    pub fn is_stored(&self) -> bool {
        self.generated == "s"
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct Publication {
    pub insert: bool,
    pub update: bool,
    pub delete: bool,
    pub truncate: bool,
    /// `FOR ALL TABLES`.
    pub all_tables: bool,
    /// `publish_via_partition_root`.
    pub via_root: bool,
    /// Publishes stored generated columns (`publish_generated_columns`, PostgreSQL 18+).
    pub generated: bool,
}

/// The publication's hold on one table.
#[derive(Clone, Debug, Deserialize)]
pub struct Published {
    /// Lists the table, or one that it is a partition of, in `EXCEPT`. PostgreSQL 19+.
    #[serde(default)]
    pub excepted: bool,
    /// Has the table in it, by name, by schema or with all.
    pub names_table: bool,
    /// Has a table in it that ours is a partition of.
    pub names_root: bool,
    /// The row filter's expression.
    pub filter: Option<String>,
    /// The column list's names.
    pub columns: Option<Vec<String>>,
    pub fingerprint: Fingerprint,
}

/// Rows of an outbox table that a publisher publishes before it reads the slot, or has published.
#[derive(Clone, Debug, Deserialize)]
pub struct Backfill {
    /// The table, with its schema.
    pub outbox: String,
    /// `backfill` or `recover`.
    pub reason: String,
    /// An operator chose the rows.
    #[serde(default)]
    pub is_chosen: bool,
    since_xid: Option<String>,
    since_time: Option<Timestamp>,
    pub requested_at: Timestamp,
    /// The first row's value of the column that orders them; `None` until the table was looked at.
    pub first: Option<String>,
    /// Parsed only when it is needed, so that no stored value can make the facts unreadable.
    reached: Option<serde_json::Value>,
    /// Parsed only when it is needed too.
    doubts: Option<serde_json::Value>,
    floor: Option<serde_json::Value>,
    search: Option<serde_json::Value>,
    later_check: Option<serde_json::Value>,
    pub rows_sent: u64,
    pub rows_left: Option<u64>,
    /// Where the WAL ended when the table was read to its end; `None`: rows are left.
    pub read_to: Option<Lsn>,
    /// The slot may lack rows, so its repeat could leave an old event the last of its key. The table
    /// is therefore read once more when the slot has passed `read_to`.
    #[serde(default)]
    pub reads_again: bool,
}

impl Backfill {
    /// For people.
    pub fn progress(&self) -> String {
        let Some(left) = self.rows_left else {
            if let Some(search) = self.search.as_ref().and_then(|it| it["progress"].as_str()) {
                return format!("rows of the table are to be published first; {search}");
            }
            return "rows of the table are to be published first, once transactions that were open at the request have ended and the rows are counted".into();
        };
        let (sent, all) = (self.rows_sent, self.rows_sent + left);
        format!(
            "publishing rows of the table: {} of about {}",
            HumanCount(sent),
            HumanCount(all)
        )
    }

    /// Returns why a publisher has refused its first row, as long as none has begun it.
    pub fn refusal(&self) -> Option<&str> {
        let search = self.search.as_ref().filter(|_| self.rows_left.is_none());
        search?["refusal"].as_str()
    }

    /// Returns whether a publisher has yet to choose its first row, and would refuse an old one that looks new.
    pub fn awaits_check_for_old_rows(&self) -> bool {
        self.read_to.is_none()
            && self.rows_sent == 0
            && self.since().may_select_old_rows_unasked(self.is_chosen)
    }

    /// Returns the last row that is settled.
    pub fn reached(&self) -> Option<RowPlace> {
        let reached = self.reached.as_ref()?;
        RowPlace::deserialize(reached.get("row").unwrap_or(reached)).ok()
    }

    pub fn floor(&self) -> Option<Floor> {
        Floor::deserialize(self.floor.as_ref()?).ok()
    }

    pub fn doubts(&self) -> Option<Doubts> {
        Doubts::deserialize(self.doubts.as_ref()?).ok()
    }

    /// Returns whether a publisher has yet to look for doubtful rows, and would pause for one.
    pub fn may_await_answer(&self) -> bool {
        self.reached().is_none() && self.doubts().is_some_and(|it| it.answer.is_none())
    }

    pub fn wanted(&self) -> Wanted {
        let is_of_unsent = self.reached.as_ref().is_some_and(|it| it.is_object());
        let reason = recorded_reason(&self.reason, self.is_chosen, is_of_unsent);
        Wanted::new(self.since(), reason, self.doubts().as_ref())
    }

    /// Where its rows begin.
    pub fn since(&self) -> BackfillStart {
        BackfillStart {
            transaction: self.since_xid.as_ref().and_then(|xid| xid.parse().ok()),
            time: self.since_time,
        }
    }
}

impl SlotFacts {
    /// Returns today's fingerprint of all configured tables, if the publication exists.
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        let of_table = |found: &TableFacts| Some(found.published.as_ref()?.fingerprint.clone());
        let tables: Option<_> = self.tables.iter().map(of_table).collect();
        tables.map(Fingerprint::join)
    }

    /// Compares each configured table with the recorded fingerprint, if that and the publication exist.
    pub fn compare_tables(&self) -> Option<impl Iterator<Item = TableComparison<'_>>> {
        self.publication.as_ref()?;
        let published = self.tables.iter().flat_map(|found| &found.published);
        let today = published.map(|published| &published.fingerprint);
        Some(self.state.fingerprint()?.compare_tables(today))
    }

    /// Returns whether the publication has covered the recorded tables without a break, rewritten or not.
    pub fn has_kept_coverage(&self) -> bool {
        let prints = self.state.fingerprint().zip(self.fingerprint());
        let mut tables = self.compare_tables().into_iter().flatten();
        prints.is_some_and(|(recorded, today)| recorded.matches(&today))
            && tables.all(|table| table.attached().is_none())
    }

    /// Like [`Self::has_kept_coverage`], for a configuration that may have only some of the slot's tables.
    pub fn has_kept_coverage_of_configured(&self) -> bool {
        let tables = self.compare_tables();
        tables.is_some_and(|mut all| all.all(|it| it.is_same() && it.attached().is_none()))
    }

    /// Returns the OIDs of the configured tables that exist.
    pub fn oids(&self) -> impl Iterator<Item = u32> {
        let tables = self.tables.iter();
        tables.filter_map(|found| Some(found.table.as_ref()?.oid))
    }

    /// Rows of a table are to be published before the slot is read.
    pub fn to_publish(&self) -> Option<&Backfill> {
        // The note precedes the confirmation, so the second read does not wait for another check.
        let noted = self.state.settled_to();
        let is_due = |request: &&Backfill| request.read_to <= noted.max(self.confirmed());
        self.unfinished().find(is_due)
    }

    /// The slot is read, or would not be even if a publisher ran: that has the rows of a table to publish first.
    pub fn may_have_publisher(&self) -> bool {
        self.holder.is_some() || self.to_publish().is_some()
    }

    /// Returns the unfinished later checks, each with the name of its table.
    pub fn later_checks(&self) -> impl Iterator<Item = (&str, LaterCheck)> {
        self.backfill.iter().flatten().filter_map(|backfill| {
            let check = LaterCheck::deserialize(backfill.later_check.as_ref()?).ok()?;
            Some((backfill.outbox.as_str(), check))
        })
    }

    /// Requests of which rows are left.
    pub fn unfinished(&self) -> impl Iterator<Item = &Backfill> {
        let backfill = self.backfill.iter().flatten();
        backfill.filter(|backfill| backfill.read_to.is_none() || backfill.reads_again)
    }

    /// What an earlier generation has read comes again from the slot, up to this position. Before a second
    /// read the repeat has no end, so that no dead letter is released until that has restored their order.
    pub fn repeats_to(&self) -> Option<Lsn> {
        if self.unfinished().any(|request| request.reads_again) {
            return Some(Lsn::new(u64::MAX));
        }
        let read = self.backfill.iter().flatten();
        let read = read.filter_map(|backfill| backfill.read_to);
        let kept = self.state.positions().repeats_to;
        read.max()
            .max(kept)
            .filter(|to| Some(*to) > self.confirmed())
    }

    /// Returns whether the slot exists and still has its WAL, so that it may hold events.
    pub fn slot_has_wal(&self) -> bool {
        self.confirmed().is_some() && self.slot.as_ref().is_some_and(|it| !it.is_invalidated())
    }

    /// Returns where a publisher would begin to read. `None`: the slot is missing, invalidated, unfinished or `two_phase`.
    pub fn readable_from(&self) -> Option<Lsn> {
        let slot = self.slot.as_ref()?;
        self.start()
            .filter(|_| !slot.is_invalidated() && !slot.two_phase)
    }

    /// Where the slot stands.
    pub fn confirmed(&self) -> Option<Lsn> {
        self.slot.as_ref()?.confirmed_flush_lsn
    }

    /// WAL written since the confirmed position, in bytes.
    pub fn confirmed_lag_bytes(&self) -> Option<u64> {
        self.behind(self.confirmed()?)
    }

    /// WAL that the server keeps for the slot, in bytes.
    pub fn retained_bytes(&self) -> Option<u64> {
        self.behind(self.slot.as_ref()?.restart_lsn?)
    }

    /// WAL that may still be written before the slot is lost; `None` without a limit, or once it is lost.
    pub fn headroom(&self) -> Option<u64> {
        let left = self.slot.as_ref()?.safe_wal_size?;
        Some(left.max(0).cast_unsigned())
    }

    /// Returns the seconds until a checkpoint may invalidate the slot because nothing reads it.
    pub fn seconds_until_idle_timeout(&self) -> Option<f64> {
        let slot = self.slot.as_ref()?;
        // PostgreSQL spares the copy that a standby synchronises.
        let is_exempt = self.server.in_recovery && slot.synced == Some(true);
        if slot.active || slot.is_invalidated() || is_exempt {
            return None;
        }
        let idle = self.now.duration_since(slot.inactive_since?).as_secs_f64();
        Some((self.server.idle_slot_seconds? as f64 - idle).max(0.0))
    }

    /// Whether the slot's last publisher took the events of `walpost.emit`, whatever is configured now.
    pub fn took_messages(&self) -> bool {
        self.state
            .record()
            .is_some_and(|record| record.takes_messages == Some(true))
    }

    /// The timeline that the slot was last read on, where the server has left it since.
    pub fn former_timeline(&self) -> Option<u32> {
        let was = self.state.positions().timeline?;
        (was < self.server.timeline && !self.server.in_recovery).then_some(was)
    }

    /// Returns the position beyond which a slot counts as moved. After a promotion the reserve
    /// counts only up to the end of the former timeline: no publisher has read the new one yet.
    pub fn reserved(&self) -> Option<Lsn> {
        let reserve = self.state.positions().reserved_lsn;
        let parted = if self.is_origin_unknown() {
            self.state.published_to()
        } else {
            self.parted.filter(|_| !self.state.is_absent())
        };
        let bounds = [reserve, self.state.settled_to(), parted];
        bounds.into_iter().flatten().min()
    }

    /// Returns whether nothing tells a slot that has survived a promotion from one that was created after it.
    pub fn is_origin_unknown(&self) -> bool {
        self.is_history_refused && self.slot.as_ref().is_some_and(|it| it.synced != Some(true))
    }

    /// Returns where a publisher begins to read. After a hand-over that is ahead of the slot.
    pub fn start(&self) -> Option<Lsn> {
        let begins = self.state.begins_at();
        Some(self.confirmed()?.max(begins.unwrap_or(Lsn::ZERO)))
    }

    /// WAL written since this position, in bytes.
    pub fn behind(&self, lsn: Lsn) -> Option<u64> {
        Some(self.server.wal_lsn?.bytes().saturating_sub(lsn.bytes()))
    }
}

#[cfg(test)]
pub mod tests;
