//! What keeps WAL on the server, and how much it may be.

use bytesize::ByteSize;
use indicatif::HumanCount;
use jiff::SignedDuration;

use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId, RunAs},
        problem::Problem,
    },
    observe::wal::duration,
    postgres::{
        admin::server_settings::WITHOUT_ALTER_SYSTEM,
        slot::{
            facts::{Names, OtherSlot, SlotFacts},
            health::drop_slot_sql,
        },
    },
};

/// A slot that no process reads may keep this many bytes, and be idle for so long, before it counts as forgotten.
pub(super) const MUCH: u64 = 1 << 30;
const LONG: SignedDuration = SignedDuration::from_hours(1);

/// Of the 2,000 million after which the server stops accepting writes.
const OLD: i64 = 200_000_000;

/// `has_deleted_rows`: the application deletes rows of an outbox table.
pub fn check(facts: &SlotFacts, names: &Names, has_deleted_rows: bool, findings: &mut Findings) {
    limit(facts, has_deleted_rows || names.messages, findings);
    idle_timeout(facts, findings);
    others(facts, findings);
    catalogue(facts, names, findings);
}

/// Returns the warning of `init` if the server does not limit a slot's WAL.
pub fn missing_wal_limit(facts: &SlotFacts) -> Option<Problem> {
    let cost = "and `walpost recover` restores only the events whose rows remain";
    facts.server.slot_limit.is_none().then(|| unlimited(cost))
}

/// `cost` ends the sentence that says that the slot is lost.
fn unlimited(cost: &str) -> Problem {
    let cause = "server: max_slot_wal_keep_size is -1, so the WAL that is kept while no publisher runs can fill the disk";
    let fix = Fix::steps(FixId::LimitWal)
        .sql(
            RunAs::Superuser,
            "ALTER SYSTEM SET max_slot_wal_keep_size = '100GB'",
        )
        .text(", then ")
        .sql(RunAs::Superuser, "SELECT pg_reload_conf()")
        .text(&format!(
            "; {WITHOUT_ALTER_SYSTEM}. Beyond this size the slot is lost, {cost}. \
             Or keep -1, and monitor walpost_slot_retained_wal_bytes"
        ));
    Problem::new(cause, ". To limit it, run ", fix)
}

/// `is_only_copy`: some events are in no table, so a lost slot loses them.
fn limit(facts: &SlotFacts, is_only_copy: bool, findings: &mut Findings) {
    let (id, subject) = ("wal.limit", "max_slot_wal_keep_size");
    let Some(limit) = facts.server.slot_limit else {
        let cost = if is_only_copy {
            "and events with it: the slot has the only copy of those whose rows are deleted or never written, \
             so `walpost recover` cannot restore them"
        } else {
            "and `auto_recover` or `walpost recover` must replace it"
        };
        return findings.warning(id, subject, &unlimited(cost));
    };
    let limit = ByteSize(limit);
    let message = format!("server: a slot may retain {limit} of WAL (max_slot_wal_keep_size)");
    findings.pass(id, subject, message);
}

fn idle_timeout(facts: &SlotFacts, findings: &mut Findings) {
    let Some(seconds) = facts.server.idle_slot_seconds else {
        return;
    };
    let setting = "idle_replication_slot_timeout";
    let message = format!(
        "server: {setting} is {}, so the slot is lost if the publisher is stopped, paused or in a backfill for that long",
        duration(seconds as f64)
    );
    let fix = Fix::steps(FixId::DisableIdleTimeout)
        .sql(RunAs::Superuser, format!("ALTER SYSTEM SET {setting} = 0"))
        .text(", then ")
        .sql(RunAs::Superuser, "SELECT pg_reload_conf()")
        .text(&format!(
            "; {WITHOUT_ALTER_SYSTEM}. Or keep it above your longest outage and backfill, and monitor walpost_slot_limit_seconds"
        ));
    findings.warn("wal.idle_timeout", setting, message, fix);
}

fn others(facts: &SlotFacts, findings: &mut Findings) {
    let id = "wal.others";
    let retained = |slot: &OtherSlot| facts.behind(slot.restart_lsn).unwrap_or_default();
    let is_forgotten = |slot: &&OtherSlot| {
        let idle = slot
            .inactive_since
            .map(|since| facts.now.duration_since(since));
        let is_long = idle.is_some_and(|idle| idle >= LONG);
        slot.plugin.is_some() && !slot.active && (is_long || retained(slot) > MUCH)
    };
    let mut forgotten = facts.other_slots.iter().filter(is_forgotten).peekable();
    if forgotten.peek().is_none() {
        findings.pass(id, "server", "server: no forgotten slot retains WAL");
    }
    for slot in forgotten {
        let (name, size) = (&slot.name, ByteSize(retained(slot)));
        let plugin = slot.plugin.as_deref().unwrap_or_default();
        let since = slot.inactive_since;
        let since = since.map_or(String::new(), |since| format!(" since {since:.0}"));
        let message = format!(
            "slot {name}: no process has read it{since}, and the server retains {size} of WAL for it (plugin {plugin})"
        );
        let fix = drop_forgotten(name)
            .text(". Another walpost does not read its slot while it publishes rows of its table");
        findings.warn(id, name, message, fix);
    }
}

fn catalogue(facts: &SlotFacts, names: &Names, findings: &mut Findings) {
    let id = "wal.xmin";
    let ours = facts.slot.as_ref().and_then(|slot| slot.catalog_xmin_age);
    let others = facts.other_slots.iter();
    let others = others.map(|slot| (slot.name.as_str(), slot.catalog_xmin_age));
    let all = [(names.slot.as_str(), ours)].into_iter().chain(others);
    let is_old = |(name, age): (_, Option<i64>)| Some((name, age.filter(|age| *age > OLD)?));
    let mut old = all.filter_map(is_old).peekable();
    if old.peek().is_none() {
        let message = "server: no slot keeps vacuum from the system catalogues";
        findings.pass(id, "server", message);
    }
    for (name, age) in old {
        let message = format!(
            "slot {name}: because of it vacuum has left the system catalogues alone for {} transactions; the server stops accepting writes \
             after about 2,000,000,000",
            HumanCount(age.unsigned_abs())
        );
        let fix = match name == names.slot {
            true => "`walpost status` says what the slot waits for".into(),
            false => drop_forgotten(name),
        };
        findings.warn(id, name, message, fix);
    }
}

fn drop_forgotten(slot: &str) -> Fix {
    Fix::steps(FixId::DropForgottenSlot)
        .text("start its reader, or drop it: ")
        .sql(RunAs::Superuser, drop_slot_sql(slot))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        base::finding::Level,
        postgres::slot::facts::tests::{good, names},
    };

    #[test]
    fn a_missing_limit_forgotten_slots_and_an_old_catalogue_are_named() {
        let warned = |facts: serde_json::Value| {
            let mut findings = Findings::default();
            let facts = serde_json::from_value(facts).expect("facts");
            check(&facts, &names(), false, &mut findings);
            let found = findings.found().iter();
            let warned = found.filter(|found| found.level == Level::Warn);
            let told = |found: &crate::base::finding::Finding| (found.id, found.subject.clone());
            warned.map(told).collect::<Vec<_>>()
        };
        let mut facts = good();
        assert_eq!(
            warned(facts.clone()),
            [("wal.limit", "max_slot_wal_keep_size".into())]
        );
        facts["server"]["slot_limit"] = json!(1 << 30);
        facts["server"]["wal_lsn"] = json!("A/0");
        let slot = |name: &str,
                    plugin: Option<&str>,
                    active: bool,
                    restart: &str,
                    since: Option<&str>| {
            json!({"slot_name": name, "plugin": plugin, "active": active, "restart_lsn": restart, "inactive_since": since,
                "catalog_xmin_age": 5})
        };
        facts["other_slots"] = json!([
            slot("large", Some("wal2json"), false, "1/0", None),
            slot("read", Some("wal2json"), true, "1/0", None),
            slot("standby", None, false, "1/0", None),
            slot(
                "idle",
                Some("pgoutput"),
                false,
                "9/FFFFFF00",
                Some("2026-01-02T01:00:00Z")
            ),
            slot(
                "new",
                Some("pgoutput"),
                false,
                "9/FFFFFF00",
                Some("2026-01-02T03:00:00Z")
            ),
        ]);
        let forgotten = [
            ("wal.others", "large".into()),
            ("wal.others", "idle".into()),
        ];
        assert_eq!(warned(facts.clone()), forgotten);
        facts["other_slots"] = json!([]);
        facts["slot"]["catalog_xmin_age"] = json!(OLD + 1);
        assert_eq!(warned(facts), [("wal.xmin", "walpost".into())]);
    }
}
