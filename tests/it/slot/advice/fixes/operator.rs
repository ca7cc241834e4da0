//! An operator who runs the steps of `--json` as they stand.

use serde_json::{Value, json};
use walpost::base::fix::{FixId, FixStep, ManualAction, Procedure, RunAs};

use super::brokers;
use crate::{
    harness::{Walpost, postgres::Server, sql::Sql},
    slot::advice::{Do, Site},
};

const ROUNDS: usize = 3;

/// Causes a condition, and follows what command `ask` prints until that succeeds without the fix.
/// Then every event has to arrive.
pub fn follow(id: FixId, ask: &str, cause: fn(&mut Site)) {
    let version = Server::shared().admin().number("SHOW server_version_num") / 10_000;
    if !is_printed_on(version, id) {
        return;
    }
    let mut site = Site::on(None);
    site.walpost.exits_on_stop = false;
    cause(&mut site);
    let mut fixes = read_fixes(&mut site, id, ask);
    assert!(
        fixes.iter().any(|fix| fix.fix_id == id),
        "no {id:?} in {}",
        site.advice
    );
    for _ in 0..ROUNDS {
        for step in fixes.iter().flat_map(|fix| &fix.steps) {
            run(&mut site, step);
        }
        fixes = read_fixes(&mut site, id, ask);
        if fixes.is_empty() {
            // The rows that the slot lacked follow those that it had.
            return site.judge(id == FixId::PublishReplacedTable);
        }
    }
    panic!("{fixes:?} after {ROUNDS} rounds: {}", site.advice);
}

/// Whether the condition exists on this version of PostgreSQL.
fn is_printed_on(version: i64, id: FixId) -> bool {
    use FixId::*;
    match id {
        PublishGeneratedColumns => version >= 18,
        EnableFailover => version >= 17,
        RemoveColumnList | RemoveRowFilter | SetRowFilter | InitShard | CreateSequence
        | GrantSequence => version >= 15,
        SetWalLevel => version < 19,
        _ => true,
    }
}

/// Returns the fixes of all failures and the fix `id`. Without any, a missing `init` comes next.
fn read_fixes(site: &mut Site, id: FixId, ask: &str) -> Vec<Procedure> {
    let line = ask.replace("NAME", &site.scene.tag) + " --json";
    let said = site.walpost.command(&Vec::from_iter(line.split(' ')));
    let printed: Value = said.out.parse().unwrap_or(json!({}));
    let lists = [&printed, &printed["problems"], &printed["gives_up"]];
    site.advice += &format!("\n$ {line}\n{}", said.err);
    let has_failed = said.code != Some(0);
    let mut fixes = Vec::new();
    let mut init = None;
    for one in lists.into_iter().filter_map(Value::as_array).flatten() {
        let is_failure = one.get("level").map_or(has_failed, |level| level == "fail");
        let fix = serde_json::from_value::<Procedure>(one.clone()).ok();
        if is_failure || one["fix_id"] == json!(id) {
            site.advice += &format!("{one}\n");
            fixes.extend(fix.filter(|fix| !fixes.contains(fix)));
        } else if one["fix_id"] == json!(FixId::Init) {
            init = fix;
        }
    }
    if fixes.is_empty() {
        assert!(!has_failed, "a failure without steps: {}", site.advice);
        fixes.extend(init);
    }
    fixes
}

pub fn run(site: &mut Site, step: &FixStep) {
    println!("{step:?}");
    match step {
        FixStep::Sql { sql, role } => {
            let session = Sql::new(site.scene.server.superuser(&site.scene.tag));
            session.run(&format!("SET ROLE {}", role_name(site, *role)));
            session.run(sql);
        }
        FixStep::Command { command } if command.starts_with("walpost ") => {
            let said = Walpost::new().in_shell(command);
            // After a restore, that question is the next round.
            if !said.err.contains("Choose what to publish") {
                said.expect(0, &[]);
            }
        }
        FixStep::Command { command } => {
            site.scene.kafka.run_tool(&site.walpost.folder, command);
            // Unlike the other tools, this one fails if the next round repeats it.
            if command.starts_with("kafka-topics.sh") {
                brokers::wait_for_metadata(site);
            }
        }
        FixStep::Manual { action } => act(site, *action),
    }
}

fn role_name(site: &Site, role: RunAs) -> String {
    let query = match role {
        RunAs::Superuser => return "NONE".into(),
        RunAs::Walpost => return site.scene.server.publisher_name().into(),
        RunAs::DatabaseOwner => {
            "SELECT datdba::regrole FROM pg_database WHERE datname = current_database()"
        }
        RunAs::TableOwner => "SELECT relowner::regrole FROM pg_class WHERE relname = 'outbox'",
        RunAs::SchemaOwner => {
            "SELECT nspowner::regrole FROM pg_namespace WHERE nspname = 'walpost'"
        }
    };
    site.scene.sql.value(query).expect("an owner")
}

fn act(site: &mut Site, action: ManualAction) {
    match action {
        // The dump has all events of the old database.
        ManualAction::ConfirmOldDatabaseRetired => {}
        // The running publisher still has that configuration.
        ManualAction::DrainEarlierConfiguration => site.scene.wait_confirmed(60),
        ManualAction::StopPublisher if site.run.is_none() => {}
        ManualAction::StopPublisher => {
            site.take(&Do::Stop);
            site.scene.wait_no_walsender();
        }
        ManualAction::RestartPublisher => {
            act(site, ManualAction::StopPublisher);
            site.take(&Do::Start);
        }
        ManualAction::RestartServer => {
            site.clusters[0].stop();
            site.clusters[0].restart();
        }
    }
}
