//! An operator who runs the steps of `--json` as they stand.

use serde_json::{Value, json};
use walpost::base::fix::{FixId, FixStep, ManualAction, Procedure, RunAs};

use super::brokers;
use crate::{
    harness::{Walpost, postgres::Server, sql::Sql, until},
    manual::incidents::look_up,
    slot::advice::Site,
};

const ROUNDS: usize = 3;

/// A row of the table of the slot's troubles.
pub struct Trouble {
    pub cause: fn(&mut Site),
    /// The exit code of `run` and `status`, and that of `check`.
    pub exits: (i32, i32),
    /// The findings of `check`. The first one has the message of `run`, and no others may fail.
    pub findings: &'static [&'static str],
    /// Parts of the message or its fix. `docs/operate/incidents.md` or `rare-incidents.md` quotes the first one.
    pub words: &'static [&'static str],
    pub repair: Repair,
}

pub enum Repair {
    Steps(FixId),
    /// Does what the fix says only in words.
    ByHand(fn(&mut Site)),
}

/// Causes a trouble, compares what the commands say, and runs their fix. Then every event has to arrive.
pub fn diagnose(trouble: &Trouble) {
    let id = match trouble.repair {
        Repair::Steps(id) => Some(id),
        Repair::ByHand(_) => None,
    };
    let Some(mut site) = stage(id, trouble.cause) else {
        return;
    };
    let snapshot = |Site { scene, .. }: &Site| {
        let created = "SELECT count(*), to_regnamespace('walpost') FROM pg_publication";
        let position = scene.slot().map(|slot| slot.confirmed);
        (position, scene.sql.rows(created))
    };
    let before = snapshot(&site);
    let problem = compare_commands(&mut site, trouble);
    assert_eq!(
        snapshot(&site),
        before,
        "the slot moved, or something was created"
    );

    let message = problem["message"].as_str().expect("a message");
    let entry = look_up(&message.replace(&site.scene.tag, "walpost"));
    assert!(entry.contains(trouble.words[0]), "{message}: {entry}");
    if problem["steps"].to_string().contains("walpost recover") {
        assert!(entry.contains("walpost recover"), "{message}: {entry}");
    }

    if let Repair::ByHand(repair) = trouble.repair {
        repair(&mut site);
    } else {
        let fix: Procedure = serde_json::from_value(problem).expect("steps");
        assert_eq!(Some(fix.fix_id), id);
        fix.steps.iter().for_each(|step| run(&mut site, step));
    }
    // A repair can leave a gap, which has a fix of its own.
    for next in read_fixes(&mut site, None, "status") {
        assert_ne!(Some(next.fix_id), id, "{}", site.advice);
        next.steps.iter().for_each(|step| run(&mut site, step));
    }
    site.judge();
}

/// Returns the problem that `run`, `status` and `check` all report.
fn compare_commands(site: &mut Site, trouble: &Trouble) -> Value {
    let (exit, check_exit) = trouble.exits;
    // `run` records a loss of the slot. `status` must find the trouble without that record.
    let first = site.walpost.command(&["status"]);
    let first = first.expect(exit, trouble.words).out;
    assert!(first.starts_with("NOT READY"), "{first}");
    // A paused publisher has the port, so a twin starts.
    let twin = site.walpost.twin();
    let ended = twin.run_to_end();

    // `check` mostly waits for Kafka.
    let mut check = site.walpost.spawn(&["check", "--json"]);
    let status = site.walpost.command(&["status", "--json"]);
    let status = status.expect(exit, trouble.words).json();
    assert_eq!(status["slot"], site.scene.tag, "printed all the same");
    let problem = status["problems"][0].clone();

    check.expect_end(check_exit, &[], 60);
    let mut found: Vec<Value> = serde_json::from_str(&check.out()).expect("an array");
    let is_first = |one: &Value| one["id"] == trouble.findings[0] && one["level"] != "pass";
    found.retain(|one| one["level"] == "fail" || is_first(one));
    found.sort_by_key(|one| one["id"] != trouble.findings[0]);
    let ids = Vec::from_iter(found.iter().map(|one| &one["id"]));
    assert_eq!(ids, trouble.findings, "{found:#?}");
    for field in ["message", "fix", "fix_id", "steps"] {
        assert_eq!(found[0][field], problem[field], "`check` and `status`");
    }

    let [message, fix] = ["message", "fix"].map(|field| problem[field].as_str().expect(field));
    let option = |one: &Walpost| format!(" --config {}", one.file().display());
    let ours = option(&site.walpost);
    ended.expect(exit, &[message, &fix.replace(&ours, &option(&twin))]);
    if site.run.is_some() {
        // The log has only the first check, whose position can be older.
        until("the paused publisher says the same", 60, || {
            let status = site.walpost.api_status();
            let said = status["last_error"].as_str()?;
            (said.contains(message) && said.contains(&fix.replace(&ours, ""))).then_some(())
        });
    }
    site.advice += fix;
    problem
}

/// Causes a condition, and follows what command `ask` prints until that succeeds without the fix.
/// Then every event has to arrive.
pub fn follow(id: FixId, ask: &str, cause: fn(&mut Site)) {
    let Some(mut site) = stage(Some(id), cause) else {
        return;
    };
    let mut fixes = read_fixes(&mut site, Some(id), ask);
    assert!(
        fixes.iter().any(|fix| fix.fix_id == id),
        "no {id:?} in {}",
        site.advice
    );
    for _ in 0..ROUNDS {
        for step in fixes.iter().flat_map(|fix| &fix.steps) {
            run(&mut site, step);
        }
        fixes = read_fixes(&mut site, Some(id), ask);
        if fixes.is_empty() {
            return site.judge();
        }
    }
    panic!("{fixes:?} after {ROUNDS} rounds: {}", site.advice);
}

/// Causes the condition, unless this version of PostgreSQL lacks it.
fn stage(id: Option<FixId>, cause: fn(&mut Site)) -> Option<Site> {
    let version = Server::shared().admin().number("SHOW server_version_num") / 10_000;
    id.is_none_or(|id| is_printed_on(version, id)).then(|| {
        let mut site = Site::on(None);
        site.walpost.exits_on_stop = false;
        cause(&mut site);
        site
    })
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
fn read_fixes(site: &mut Site, id: Option<FixId>, ask: &str) -> Vec<Procedure> {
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
        if is_failure || id.is_some_and(|id| one["fix_id"] == json!(id)) {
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
            site.stop();
            site.scene.wait_no_walsender();
        }
        ManualAction::RestartPublisher => {
            act(site, ManualAction::StopPublisher);
            site.start();
        }
        ManualAction::RestartServer => {
            site.clusters[0].stop();
            site.clusters[0].restart();
        }
    }
}
