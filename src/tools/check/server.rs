//! The server: its version, and its settings that concern us.

use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId, ManualAction, RunAs},
    },
    postgres::{
        admin::server_settings::ServerSettings,
        client::error::ON_MANAGED,
        slot::facts::{Names, SlotFacts, can_decode},
    },
};

/// Below it the stream's protocol is another one.
const OLDEST: i32 = 140_000;
/// Newer ones work as far as nothing changed.
const NEWEST: i32 = 200_000;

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
        OLDEST..NEWEST => findings.pass("postgres.version", "server", message),
        _ => {
            let fix = "upgrade walpost";
            let message = format!("{message}, which is newer than this version of walpost");
            findings.warn("postgres.version", "server", message, fix);
        }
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
