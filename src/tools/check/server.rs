//! The server: its version, and its settings that concern us.

use tokio_postgres::Client;

use super::within;
use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId, ManualAction, RunAs},
    },
    postgres::{
        admin::{output_plugins, server_settings::ServerSettings},
        client::error::ON_MANAGED,
        slot::facts::{Names, SlotFacts, can_decode},
    },
    tools::slot_copy::PGOUTPUT,
};

/// Below it the stream's protocol is another one.
const OLDEST: i32 = 140_000;
/// Newer ones work as far as nothing changed.
const NEWEST: i32 = 200_000;

/// The releases of May 2025. Their decoding passes cache invalidations on among overlapping transactions until an allocation
/// fails, and fails there again at each attempt. The next minor releases repair that.
/// <https://www.postgresql.org/docs/release/17.6/>
const STALLING_RELEASES: [i32; 4] = [140_018, 150_013, 160_009, 170_005];

pub fn check(
    facts: &SlotFacts,
    server_settings: Option<&ServerSettings>,
    names: &Names,
    findings: &mut Findings,
) {
    version(facts, findings);
    if let Some(server_settings) = server_settings {
        settings(facts, server_settings, findings);
        free_place(facts, server_settings, names, findings);
    }
}

fn version(facts: &SlotFacts, findings: &mut Findings) {
    let version = &facts.server.version;
    let message = format!("server: PostgreSQL {version}");
    match facts.server.version_num {
        ..OLDEST => {
            let fix = "upgrade the server to 14 or later";
            findings.fail("postgres.version", "server", message, fix);
        }
        // No failure, because a provider may have patched its build.
        release if STALLING_RELEASES.contains(&release) => {
            let message = format!(
                "{message}, whose logical decoding can stop for good with `invalid memory alloc request size` if transactions with \
                 DDL or temporary tables overlap"
            );
            let fix = Fix::from("update the server to the newest minor release of its version");
            findings.warn(
                "postgres.version",
                "server",
                message,
                fix.by(RunAs::Superuser),
            );
        }
        OLDEST..NEWEST => findings.pass("postgres.version", "server", message),
        _ => {
            let fix = "upgrade walpost";
            let message = format!("{message}, which is newer than this version of walpost");
            findings.warn("postgres.version", "server", message, fix);
        }
    }
}

/// Fails if the server does not allow pgoutput. A role that may not read the setting gets the server's hint from `init`.
pub async fn check_plugin(client: &Client, findings: &mut Findings) {
    let (id, subject) = ("postgres.plugin", "output_plugin_libraries");
    match within(output_plugins::allowed(client)).await {
        Ok(Some(plugins)) if !plugins.iter().any(|plugin| plugin == PGOUTPUT) => {
            let message = format!(
                "server: {subject} lacks {PGOUTPUT}, so no slot of walpost can be created or read"
            );
            let fix = format!("add {PGOUTPUT} to that setting, and reload the server");
            findings.fail(id, subject, message, Fix::from(&fix).by(RunAs::Superuser));
        }
        Ok(_) => {}
        Err(error) => findings.unread(id, subject, subject, &error),
    }
}

fn settings(facts: &SlotFacts, server_settings: &ServerSettings, findings: &mut Findings) {
    let level = &server_settings.wal_level;
    let message = format!("server: wal_level is {level}");
    if can_decode(level, facts.server.version_num) {
        findings.pass("postgres.wal_level", "wal_level", message);
    } else {
        let fix = Fix::steps(FixId::SetWalLevel)
            .sql(RunAs::Superuser, "ALTER SYSTEM SET wal_level = 'logical'")
            .text(" (under Patroni: `patronictl edit-config`), then ")
            .manual(ManualAction::RestartServer)
            .text(ON_MANAGED);
        findings.fail("postgres.wal_level", "wal_level", message, fix);
    }
    match server_settings.wal_sender_timeout {
        0 if server_settings.is_sender_timeout_ours => {
            let message = "wal_sender_timeout is 0 by the connection's options, so a publisher whose machine failed keeps the slot, and no standby can take over";
            let fix = "remove it from `options` in postgres.url, or from PGOPTIONS";
            findings.warn(
                "postgres.wal_sender_timeout",
                "wal_sender_timeout",
                message,
                fix,
            );
        }
        0 => {
            let message =
                "server: wal_sender_timeout is 0, so the publisher sets 60 s for its own session";
            findings.pass("postgres.wal_sender_timeout", "wal_sender_timeout", message);
        }
        ms => {
            let message = format!("server: wal_sender_timeout is {ms} ms");
            findings.pass("postgres.wal_sender_timeout", "wal_sender_timeout", message);
        }
    }
}

/// A slot that is missing has a place.
fn free_place(
    facts: &SlotFacts,
    server_settings: &ServerSettings,
    names: &Names,
    findings: &mut Findings,
) {
    let (slots, most) = (server_settings.slots, server_settings.max_replication_slots);
    let (id, subject) = ("postgres.slots", "max_replication_slots");
    let message = format!("replication slots: {slots} of {most} used (max_replication_slots)");
    let fix = "drop an unused slot (`SELECT slot_name, active FROM pg_replication_slots`), or raise max_replication_slots and restart the server";
    match (slots < most, &facts.slot) {
        (true, _) => findings.pass(id, subject, message),
        (false, Some(_)) => {
            let message = format!(
                "{message}, so `walpost preview` cannot copy slot {}",
                names.slot
            );
            findings.warn(id, subject, message, fix);
        }
        (false, None) => {
            let message = format!("{message}, so slot {} cannot be created", names.slot);
            findings.fail(id, subject, message, fix);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::slot::facts::tests::facts;

    #[test]
    fn only_the_releases_whose_decoding_can_stop_get_a_warning() {
        let warns = |release| {
            let mut facts = facts();
            facts.server.version_num = release;
            let mut findings = Findings::default();
            version(&facts, &mut findings);
            assert!(!findings.has_failure());
            let printed = serde_json::to_string(findings.found()).unwrap();
            printed.contains("newest minor release")
        };
        for release in [140_018, 150_013, 160_009, 170_005] {
            assert_eq!(
                [release - 1, release, release + 1].map(warns),
                [false, true, false]
            );
        }
    }
}
