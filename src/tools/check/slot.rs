//! Reports the diagnosis of the slot, and checks what only `check` looks at: rights, standbys and WAL.

mod failover;

use bytesize::ByteSize;
use tokio_postgres::Client;

use super::{deleted_rows, exposure, rights, server, spill, wal, within};
use crate::{
    base::{
        error::Stop,
        finding::{Findings, Then},
        fix::{Fix, FixId, RunAs},
    },
    config::Config,
    postgres::{
        admin::{activity::has_publisher, server_settings::ServerSettings, synchronous},
        client::{
            conninfo::ConnInfo,
            error::explain,
            quote::{ident, table},
        },
        schema_version,
        slot::{
            changes,
            diagnosis::{self, Diagnosis, Trouble::*, diagnose},
            facts::{Names, SlotFacts},
            health, position,
            query::query_facts,
            sequence,
            timeline::History,
        },
    },
};

const SYNCHRONOUS: (&str, &str) = ("postgres.synchronous", "synchronous_standby_names");

/// Returns `None` if the facts cannot be read. [`table`](super::table) reports the results for single tables.
pub async fn check(
    client: &Client,
    config: &Config,
    info: &ConnInfo,
    names: &Names,
    findings: &mut Findings,
) -> Option<SlotFacts> {
    let mut facts = match query_facts(client, names, &info.user).await {
        Ok(facts) => facts,
        Err(error) => {
            findings.error("postgres.rights", &names.slot, &error);
            return None;
        }
    };
    if let Err(failure) = within(History::default().complete(info, &mut facts)).await {
        let message = format!(
            "slot {}: cannot compare its position with the timelines: {failure:#}",
            names.slot
        );
        let fix = Fix::from("allow the role to replicate").by(RunAs::Superuser);
        findings.warn("slot.timeline", &names.slot, message, fix);
    }
    let server_settings = match ServerSettings::query(client, names).await {
        Ok(server_settings) => Some(server_settings),
        Err(error) => {
            let error = format!("cannot read the server's settings: {:#}", explain(error));
            let fix = "repair the cause that the server reports";
            findings.fail("postgres.rights", "server", error, fix);
            None
        }
    };
    server::check(&facts, server_settings.as_ref(), names, findings);
    server::check_plugin(client, findings).await;
    if let Some(server_settings) = &server_settings {
        exposure::messages(server_settings, info, findings);
        warn_of_updates(server_settings, config, names, findings);
    }
    if facts.server.in_recovery {
        report_synchronous(&facts, names, findings);
        let fix = "check the primary; with several hosts, add `target_session_attrs=primary` to `postgres.url`";
        let message = "server: it is a standby, so its slots were not checked";
        findings.warn("postgres.primary", "server", message, fix);
        return Some(facts);
    }
    let publishes_table = facts.to_publish().is_some()
        && (has_publisher(client, &names.slot).await).is_ok_and(|is_running| is_running);
    let is_published = facts.holder.is_some() || publishes_table;
    findings.set_then(if is_published {
        Then::Nothing
    } else {
        Then::Run
    });
    if let Some(settings) = &server_settings
        && health::check_schema_version(&facts, names).is_ok()
    {
        rights::check(&facts, settings, &info.user, names, findings);
    }
    let is_new = !facts.state.is_created();
    for one in diagnose(&facts, names).filter(|it| it.table.is_none()) {
        match (one.trouble, &one.result) {
            (UnusableRecord, Err(stop)) if is_new => before_init(stop, &facts, names, findings),
            // `init` creates it, and `rights` has said whether it may.
            (MissingPublication, Err(_)) if is_new => {}
            (CommitsWait, Ok(_)) => report_synchronous(&facts, names, findings),
            _ => report(&one, &facts, names, findings),
        }
    }
    check_standbys_connected(client, &facts, findings).await;
    check_sequence(client, info, &facts, &names.slot, findings).await;
    failover::check(client, info, &facts, config, names, findings).await;
    let changes = server_settings.as_ref().map_or(&[][..], |it| &it.changes);
    let with_deletes = deleted_rows::check(client, config, &facts, changes, findings).await;
    super::auto_recover::check(info, config, &facts, &with_deletes, findings).await;
    super::failover_cost::check(info, config, &facts, findings).await;
    wal::check(&facts, names, !with_deletes.is_empty(), findings);
    if facts.slot.is_some() {
        spill::check(client, &names.slot, findings).await;
    }
    if let Some(settings) = server_settings.filter(|it| !it.keyless.is_empty()) {
        let name = &names.publication;
        let message = format!(
            "publication {name}: it includes updates or deletes, so the server rejects these on {}, which have no primary key",
            settings.keyless.join(", ")
        );
        findings.warn("publication.keyless", name, message, narrow(&facts, names));
    }
    Some(facts)
}

/// Adds one result of the diagnosis to the findings.
pub fn report(one: &Diagnosis, facts: &SlotFacts, names: &Names, findings: &mut Findings) {
    let outbox = one.table.map(|index| table(&names.tables[index].table));
    let outbox = outbox.as_deref().unwrap_or_default();
    let (slot, publication) = (names.slot.as_str(), names.publication.as_str());
    let (id, subject) = match one.trouble {
        OtherSchemaVersion => ("schema.version", "schema walpost"),
        UnusableRecord => ("slot.initialised", slot),
        UnusableSlot => ("slot.there", slot),
        MissingTable => ("table.there", outbox),
        MissingPublication => ("publication.there", publication),
        MissingColumns => ("table.columns", outbox),
        GeneratedColumn | UncoveredTable => ("table.published", outbox),
        TablesLeftOut | ChangedPublication => ("publication.unchanged", publication),
        CommitsWait => SYNCHRONOUS,
        ImpossibleFailover => ("slot.failover", slot),
        MovedSlot => ("slot.position", slot),
        NearWalLimit => ("slot.pressure", slot),
        NoFailoverSlot => ("slot.synchronised", slot),
        AllTablesPublished => ("publication.narrow", publication),
        UncommittedChange => ("publication.changing", publication),
        RewrittenTable => ("publication.rewritten", publication),
    };
    match (&one.result, describe_pass(one, subject, facts)) {
        (Err(stop), _) => findings.error(id, subject, stop),
        (Ok(Some(warning)), _) => findings.warning(id, subject, warning),
        (Ok(None), Some(message)) => findings.pass(id, subject, message),
        (Ok(None), None) => {}
    }
}

/// Returns what `check --all` prints if `name` does not have the trouble. Some rules have no such line.
fn describe_pass(one: &Diagnosis, name: &str, facts: &SlotFacts) -> Option<String> {
    let has_publication = facts.publication.is_some();
    Some(match one.trouble {
        OtherSchemaVersion => format!("{name}: version {}, as required", facts.schema_version?),
        UnusableRecord => match facts.state.generation() {
            Some(generation) => format!("slot {name}: initialised (generation {generation})"),
            None => format!("slot {name}: initialised"),
        },
        UnusableSlot => {
            let at = facts.confirmed().map(|lsn| format!("at {lsn}"));
            let at = at.as_deref().unwrap_or("no position yet");
            let reader = facts.holder.as_ref().map(|holder| {
                let program = holder.application.as_deref();
                let program = program.unwrap_or("an unknown application");
                format!("read by pid {}, {program}", holder.pid)
            });
            let reader = reader.as_deref().unwrap_or("no process reads it");
            format!("slot {name}: exists, {at}; {reader}")
        }
        MissingTable => format!("table {name}: exists"),
        MissingPublication => format!("publication {name}: exists"),
        UncoveredTable if has_publication => format!("table {name}: its inserts are published"),
        ChangedPublication => format!("publication {name}: unchanged since `walpost init`"),
        ImpossibleFailover => format!("slot {name}: the server supports failover_slot as set"),
        MovedSlot => format!("slot {name}: no other program has moved it"),
        NearWalLimit => {
            let kept = ByteSize(facts.retained_bytes()?);
            format!("slot {name}: the server retains {kept} of WAL for it")
        }
        AllTablesPublished if has_publication => format!("publication {name}: not FOR ALL TABLES"),
        _ => return None,
    })
}

/// The diagnosis sees only a reader that is there. This also foresees the next one, and a promotion.
fn report_synchronous(facts: &SlotFacts, names: &Names, findings: &mut Findings) {
    let (id, subject) = SYNCHRONOUS;
    let passed = |(): &()| format!("server: no commit waits for the publisher ({subject})");
    findings.judge(
        id,
        subject,
        health::check_synchronous_names(facts, names),
        passed,
    );
}

/// This is only a warning, because the standby may be restarting, and a session can commit without it.
async fn check_standbys_connected(client: &Client, facts: &SlotFacts, findings: &mut Findings) {
    let (id, _) = SYNCHRONOUS;
    match synchronous::find_absent(client, facts).await {
        Ok(None) => {}
        Ok(Some(absent)) => findings.warning(id, "standbys", &absent),
        Err(error) => findings.unread(id, "standbys", "the synchronous standbys", &error),
    }
}

/// Warns if the publisher cannot note its position.
async fn check_sequence(
    client: &Client,
    info: &ConnInfo,
    facts: &SlotFacts,
    slot: &str,
    findings: &mut Findings,
) {
    let is_current = facts.schema_version == Some(schema_version::VERSION);
    if !is_current
        || !facts.state.is_created()
        || facts.server.version_num < position::FIRST_VERSION
    {
        return;
    }
    match within(sequence::warning(client, slot, &info.user)).await {
        Ok(None) => {}
        Ok(Some(warning)) => findings.warning("slot.sequence", slot, &warning),
        Err(error) => {
            let what = format!("the sequence of slot {slot}");
            findings.unread("slot.sequence", slot, &what, &error);
        }
    }
}

/// The slot of our name is that of a connector which we are to replace: it is being read, or has one of Debezium's other plugins.
fn is_connectors(facts: &SlotFacts) -> bool {
    let slot = facts.slot.as_ref().filter(|_| facts.state.is_absent());
    let slot = slot.filter(|slot| slot.database.as_ref() == Some(&facts.database));
    slot.is_some_and(|slot| match slot.plugin.as_deref() {
        Some("pgoutput") => slot.active,
        plugin => matches!(plugin, Some("decoderbufs" | "wal2json")),
    })
}

/// Before `init`, a missing record is no failure. `init` takes over a slot that it finds, or replaces its own.
fn before_init(stop: &Stop, facts: &SlotFacts, names: &Names, findings: &mut Findings) {
    let (id, name) = ("slot.initialised", &names.slot);
    if health::forgotten_shard(facts, names).is_some() {
        return findings.error(id, name, stop);
    }
    if is_connectors(facts) {
        return findings.take_over(id, name, stop.problem().cause);
    }
    findings.init(id, name, stop.problem());
    if facts.state.is_absent() && facts.slot.is_some() {
        findings.set_then(Then::InitOrTakeOver);
    }
    if let Some(slot) = &facts.slot {
        let usable = health::ours(slot, &facts.database, name);
        let usable = usable.and_then(|()| health::without_two_phase(slot, name));
        let passed = |(): &()| format!("slot {name}: exists, with plugin pgoutput");
        findings.judge("slot.there", name, usable, passed);
    }
}

/// Warns of updated rows. Some object mappers insert a row first and fill it afterwards.
fn warn_of_updates(
    server_settings: &ServerSettings,
    config: &Config,
    names: &Names,
    findings: &mut Findings,
) {
    let changes = server_settings.changes.iter();
    let changes = changes.filter(|changes| !config.outbox[changes.table].marks_rows());
    for changes in changes.filter(|changes| changes.updated_rows > 0) {
        let name = &table(&names.tables[changes.table].table);
        let message = format!(
            "table {name}: rows were updated. An update publishes nothing, so events are sent as they were inserted; one that moves a row to another \
             partition publishes it once more"
        );
        let fix = "insert each event whole, in one statement, and let a trigger refuse updates (docs/how-to/mapping.md#refuse-updates); if only a relay marks rows as sent, or you have corrected the row of a dead letter, nothing is wrong";
        findings.warn("table.updates", name, message, fix);
    }
    for (index, outbox) in names.tables.iter().enumerate() {
        // A partition key that is mapped into the event is taken never to change.
        let mut keys = server_settings
            .moving
            .iter()
            .filter(|key| key.table == index);
        let Some(key) = keys.find(|key| key.is_status || !outbox.columns.contains(&key.column))
        else {
            continue;
        };
        let (name, column) = (table(&outbox.table), &key.column);
        let by = match key.is_status {
            true => format!("a flag or a status, column {column}"),
            false => format!("column {column}, which is no part of the event"),
        };
        let message = format!(
            "table {name}: it is partitioned by {by}. An update that changes it moves the row to another partition, and the event is \
             published once more"
        );
        let fix = "partition by a column that never changes, such as the time, or begin each transaction that moves rows with \
            `SELECT walpost.quiet()`; if the column never changes, nothing is wrong";
        findings.warn("table.updates", &name, message, fix);
    }
}

/// Returns the fix that leaves only inserts in the publication. An initialised slot halts at that change.
fn narrow(facts: &SlotFacts, names: &Names) -> Fix {
    let name = ident(&names.publication);
    let fix = Fix::steps(FixId::NarrowPublication)
        .sql(
            RunAs::TableOwner,
            format!("ALTER PUBLICATION {name} SET (publish = 'insert')"),
        )
        .text(", unless another program needs its updates or deletes");
    // Accepting the publication would also accept an earlier change, which may have left rows out.
    if diagnosis::health(facts, names).is_err() {
        return changes::after_repair(fix, facts, names);
    }
    fix.text(". Then run ")
        .walpost("init --accept-publication")
        .text(", and the same for any other slot that reads it")
}
