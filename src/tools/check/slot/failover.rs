//! Whether the slot would survive a failover: the primary's settings, and the slot on each other host
//! of `postgres.url`.

use bytesize::ByteSize;
use tokio_postgres::Client;

use crate::{
    base::finding::Findings,
    config::Config,
    core::wal::position::Lsn,
    postgres::{
        admin::{
            primaries::{Primary, TwoPrimaries},
            server_settings::WITHOUT_ALTER_SYSTEM,
            standby::{Node, NodeSlot},
        },
        client::{conninfo::ConnInfo, quote::literal},
        slot::{
            facts::{Names, SlotFacts},
            timeline::Timelines,
        },
    },
    tools::check::{APPLICATION, wal::MUCH, within},
};

const ID: &str = "slot.standby";
const SYNC_SETTINGS: &str =
    "set sync_replication_slots and the other settings of `walpost docs failover` on that standby";

/// The slot on the primary, with which the slot of each standby is compared.
#[derive(Clone, Copy)]
struct PrimarySlot<'a> {
    name: &'a str,
    /// It is a failover slot, which PostgreSQL itself copies.
    is_failover: bool,
    /// `None` if the primary lacks the slot.
    confirmed: Option<Lsn>,
    /// Where the primary was promoted. `None` if it never was, or if its history cannot be read.
    promoted_at: Option<Lsn>,
}

/// `client` is connected to the primary, and `facts` are from there.
pub async fn check(
    client: &Client,
    info: &ConnInfo,
    facts: &SlotFacts,
    config: &Config,
    names: &Names,
    findings: &mut Findings,
) {
    let slot = &names.slot;
    let is_failover = facts
        .slot
        .as_ref()
        .is_some_and(|slot| slot.failover == Some(true));
    if is_failover || names.failover {
        match within(Node::query(client, slot)).await {
            Ok(primary) => waits_for_standbys(&primary, findings),
            Err(error) => unchecked("the primary", &error, findings),
        }
    }
    if info.hosts.len() < 2 {
        return;
    }
    // `slot.timeline` reports a history that is needed and cannot be read.
    let timelines = within(Timelines::read(info, facts.server.timeline)).await;
    let primary = PrimarySlot {
        name: slot,
        is_failover,
        confirmed: facts.confirmed(),
        promoted_at: timelines.ok().flatten().and_then(|it| it.last_promotion()),
    };
    let mut primaries = Vec::new();
    for (number, host) in info.hosts.iter().enumerate() {
        let name = host.to_string();
        match within(Node::query_host(info, host, slot, APPLICATION)).await {
            Ok(standby) if standby.in_recovery && !standby.can_decode() => {
                report_wal_level(&name, &standby, config, findings);
            }
            Ok(standby) if standby.in_recovery => {
                match &standby.slot {
                    Some(copy) => judge_copy(&name, copy, primary, findings),
                    // The standby cannot copy a failover slot before `init` has made it.
                    None if !is_failover && names.failover => {}
                    None => judge_missing_slot(&name, primary, config, findings),
                }
                if is_failover || names.failover {
                    warn_of_wait_after_promotion(&name, &standby, findings);
                }
                // With further standbys, the setting is needed and can be met.
                if info.hosts.len() == 2 {
                    warn_of_commits_after_promotion(&name, &standby, findings);
                }
            }
            Ok(node) => primaries.push(Primary::new(info, number, node)),
            Err(error) => unchecked(&name, &error, findings),
        }
    }
    if let Some(two) = TwoPrimaries::among(&primaries) {
        findings.fail(
            "postgres.host",
            &two.second,
            two.to_string(),
            TwoPrimaries::FIX,
        );
    }
}

fn report_wal_level(host: &str, standby: &Node, config: &Config, findings: &mut Findings) {
    let message = format!(
        "standby {host}: its wal_level is {}, so after its promotion no event is published until it is restarted",
        standby.wal_level
    );
    let fix = format!(
        "on that standby: `ALTER SYSTEM SET wal_level = 'logical'`, then restart it; {WITHOUT_ALTER_SYSTEM}"
    );
    if config.postgres.auto_recover {
        findings.fail(ID, host, message, &fix);
    } else {
        findings.warn(ID, host, message, &fix);
    }
}

/// A standby ignores its own `synchronous_standby_names` until it is promoted, when the other server is dead.
fn warn_of_commits_after_promotion(host: &str, standby: &Node, findings: &mut Findings) {
    if standby.synchronous_standby_names.is_empty() {
        return;
    }
    let message = format!(
        "standby {host}: its own synchronous_standby_names is set, so after its promotion all commits wait, also those of a recovery"
    );
    let fix = format!(
        "on that standby, not on the primary: `ALTER SYSTEM SET synchronous_standby_names = ''`, then `SELECT pg_reload_conf()`; \
         {WITHOUT_ALTER_SYSTEM}. Set it again when that server is the primary and has a standby"
    );
    findings.warn("postgres.promotion", host, message, &fix);
}

fn unchecked(host: &str, error: &anyhow::Error, findings: &mut Findings) {
    let message = format!("server {host}: not checked for a failover: {error:#}");
    let fix = "start it and let the role connect, or remove it from `postgres.url`";
    findings.warn("postgres.host", host, message, fix);
}

fn waits_for_standbys(primary: &Node, findings: &mut Findings) {
    let (id, subject) = ("postgres.standby_slots", "synchronized_standby_slots");
    match primary.synchronized_standby_slots.as_deref().map(str::trim) {
        None => {}
        Some("") => {
            let message = "server: synchronized_standby_slots is empty, so after a failover the broker can have events whose rows the new primary never received";
            let fix = format!(
                "name the standby's physical slot: `ALTER SYSTEM SET synchronized_standby_slots = 'NAME'`, then `SELECT pg_reload_conf()`; \
                 {WITHOUT_ALTER_SYSTEM}. Publishing then waits while that standby is down"
            );
            findings.warn(id, subject, message, &fix);
        }
        Some(listed) => {
            if let Some(name) = primary.unused_listed_slot() {
                let message = format!(
                    "server: no standby uses slot {name} of {subject}, so no new event is published"
                );
                let fix = format!("start that standby, or take its slot out of {subject}");
                return findings.warn(id, subject, message, &fix);
            }
            let message =
                format!("server: events are published once {listed} has them ({subject})");
            findings.pass(id, subject, message);
        }
    }
}

/// A standby ignores its own `synchronized_standby_slots` until it is promoted. The setting then
/// usually names the slot of the server that has just failed.
fn warn_of_wait_after_promotion(host: &str, standby: &Node, findings: &mut Findings) {
    let Some(name) = standby.unused_listed_slot() else {
        return;
    };
    let message = format!(
        "standby {host}: its synchronized_standby_slots names slot {name}, so after its promotion no event is published until \
         another standby uses that slot"
    );
    let fix = format!(
        "on that standby, not on the primary: `ALTER SYSTEM SET synchronized_standby_slots = ''`, then `SELECT pg_reload_conf()`; \
         {WITHOUT_ALTER_SYSTEM}. Set it again when that server is the primary and has a standby"
    );
    findings.warn("postgres.promotion", host, message, &fix);
}

fn judge_missing_slot(
    host: &str,
    primary: PrimarySlot<'_>,
    config: &Config,
    findings: &mut Findings,
) {
    let missing = format!("standby {host}: slot {} is missing there", primary.name);
    let effect = if config.postgres.auto_recover {
        "after a failover to it `auto_recover` publishes the missed rows from the table"
    } else {
        "a failover to it pauses publishing until you run `walpost recover`"
    };
    let message = format!("{missing}, so {effect}");
    let fix = if primary.is_failover {
        SYNC_SETTINGS
    } else if config.postgres.auto_recover {
        return findings.pass(ID, host, message);
    } else if config.outbox.iter().any(|it| it.takes_messages()) {
        "give the standby a copy of the slot, because no recovery brings back an event without a row: see `walpost docs failover`"
    } else {
        "if the application keeps its rows, set `auto_recover = true` in [postgres]: see `walpost docs failover`"
    };
    findings.warn(ID, host, message, fix);
}

/// Judges the slot that a standby has. The first row that fits decides:
///
/// | the standby's slot | result |
/// |---|---|
/// | Nothing keeps it in step with the primary's | Drop it |
/// | It is invalidated, or still temporary | A failover needs `recover` |
/// | Any other | It passes |
fn judge_copy(host: &str, copy: &NodeSlot, primary: PrimarySlot<'_>, findings: &mut Findings) {
    let slot = primary.name;
    let (problem, fix) = if is_left_behind(copy, primary) {
        let problem = "is not synchronised there, as on a former primary that kept its own slot. It retains WAL without end. Without \
                       `auto_recover`, a failover to it publishes all events since its position again";
        let drop = format!(
            "on that standby, not on the primary: `SELECT pg_drop_replication_slot({})`",
            literal(slot)
        );
        (problem.to_owned(), drop)
    } else if let Some(reason) = copy.invalidation() {
        let problem =
            format!("is invalid there ({reason}), so a failover to it needs `walpost recover`");
        let fix = if copy.synced {
            SYNC_SETTINGS
        } else {
            "give the standby a new copy of the slot: see `walpost docs failover`"
        };
        (problem, fix.to_owned())
    } else if copy.temporary {
        (
            "is not usable there yet, so a failover to it needs `walpost recover`".to_owned(),
            "let `walpost run` advance the slot, then check again".to_owned(),
        )
    } else {
        let message = if copy.synced {
            format!("standby {host}: has a synchronised copy of slot {slot}")
        } else {
            format!(
                "standby {host}: has a copy of slot {slot}, {} behind. A program such as Patroni must keep advancing it",
                ByteSize(bytes_behind(copy, primary))
            )
        };
        return findings.pass(ID, host, message);
    };
    let message = format!("standby {host}: slot {slot} {problem}");
    findings.warn(ID, host, message, &fix);
}

/// PostgreSQL marks only the copies that it makes itself. One that Patroni or an extension advances
/// differs from a former primary's slot only in its position.
fn is_left_behind(copy: &NodeSlot, primary: PrimarySlot<'_>) -> bool {
    if copy.synced {
        return false;
    }
    let Some(confirmed) = primary.confirmed else {
        return true;
    };
    let is_before_promotion = primary
        .promoted_at
        .is_some_and(|promoted| copy.confirmed_flush_lsn <= Some(promoted) && promoted < confirmed);
    primary.is_failover || is_before_promotion || bytes_behind(copy, primary) > MUCH
}

fn bytes_behind(copy: &NodeSlot, primary: PrimarySlot<'_>) -> u64 {
    let positions = primary.confirmed.zip(copy.confirmed_flush_lsn);
    positions.map_or(0, |(primary, copy)| {
        primary.bytes().saturating_sub(copy.bytes())
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::base::finding::Level;

    #[test]
    fn a_listed_slot_without_its_standby_is_a_warning() {
        for (listed, level) in [("A, \"b\"", Level::Pass), ("a,c", Level::Warn)] {
            let node = json!({"in_recovery": false, "synchronized_standby_slots": listed, "active_slots": ["a", "b"]});
            let mut findings = Findings::default();
            waits_for_standbys(&serde_json::from_value(node).unwrap(), &mut findings);
            assert_eq!(findings.found()[0].level, level, "{listed}");
        }
    }

    #[test]
    fn a_standby_that_would_wait_after_its_promotion_is_a_warning() {
        for (listed, warnings) in [
            (json!(null), 0),
            (json!(""), 0),
            (json!("a"), 0),
            (json!("a, b"), 1),
        ] {
            let node = json!({"in_recovery": true, "synchronized_standby_slots": listed, "active_slots": ["a"]});
            let mut findings = Findings::default();
            warn_of_wait_after_promotion(
                "db2",
                &serde_json::from_value(node).unwrap(),
                &mut findings,
            );
            assert_eq!(findings.found().len(), warnings, "{listed}");
        }
    }

    #[test]
    fn only_a_usable_copy_that_is_kept_in_step_passes() {
        let plain = PrimarySlot {
            name: "walpost",
            is_failover: false,
            confirmed: Some(Lsn::new(0x300)),
            promoted_at: Some(Lsn::new(0x200)),
        };
        let failover = PrimarySlot {
            is_failover: true,
            ..plain
        };
        let missing = PrimarySlot {
            confirmed: None,
            ..plain
        };
        let unread = PrimarySlot {
            confirmed: plain.promoted_at,
            ..plain
        };
        let far_ahead = PrimarySlot {
            confirmed: Some(Lsn::new(2 * MUCH)),
            ..plain
        };
        let (warn, pass) = (Level::Warn, Level::Pass);
        for (primary, differences, level, words) in [
            (failover, json!({}), warn, "former primary"),
            (
                failover,
                json!({"synced": true, "temporary": true}),
                warn,
                "not usable",
            ),
            (
                failover,
                json!({"synced": true, "invalidation_reason": "wal_removed"}),
                warn,
                "wal_removed",
            ),
            (failover, json!({"synced": true}), pass, "synchronised copy"),
            (plain, json!({}), pass, "128 B behind"),
            (
                plain,
                json!({"wal_status": "lost"}),
                warn,
                "invalid there (lost)",
            ),
            (
                plain,
                json!({"confirmed_flush_lsn": "0/200"}),
                warn,
                "former primary",
            ),
            (
                unread,
                json!({"confirmed_flush_lsn": "0/200"}),
                pass,
                "0 B behind",
            ),
            (missing, json!({}), warn, "former primary"),
            (far_ahead, json!({}), warn, "former primary"),
        ] {
            let mut copy = json!({"temporary": false, "confirmed_flush_lsn": "0/280"});
            for (name, value) in differences.as_object().unwrap() {
                copy[name] = value.clone();
            }
            let mut findings = Findings::default();
            judge_copy(
                "db2:5432",
                &serde_json::from_value(copy).unwrap(),
                primary,
                &mut findings,
            );
            let found = &findings.found()[0];
            assert!(
                found.level == level && found.message.contains(words),
                "{found:?}"
            );
        }
    }
}
