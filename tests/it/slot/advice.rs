//! Advice is tested by following it. Each case causes a trouble while events wait, runs the printed
//! commands as they stand, in a shell that knows neither file nor shard, and compares what was
//! committed with the topic.

mod changes;
mod fixes;
mod matrix;
mod troubles;

use std::collections::HashMap;

use self::troubles::*;
use crate::harness::{Run, Scene, Walpost, kafka::Kafka, postgres::Cluster, run::Output, until};

/// The servers and publishers of one case.
struct Site {
    /// The troubled publisher, and its process.
    walpost: Walpost,
    run: Option<Run>,
    /// Those that publish in the end, if they are others.
    successors: Vec<Walpost>,
    other_runs: Vec<Run>,
    /// Key and id of each committed event, in their order.
    committed: Vec<(String, String)>,
    /// The rows that the stream lacked arrive after later ones, which then repeat.
    is_late: bool,
    /// The table that the application writes to.
    table: &'static str,
    /// The application deletes each row at once, so that only the slot has its event.
    deletes_rows: bool,
    /// All that was printed.
    advice: String,
    scene: Scene,
    clusters: Vec<Cluster>,
}

impl Site {
    fn on(cluster: Option<Cluster>) -> Site {
        let on = |own: &Cluster| Scene::on(own.server.clone(), Kafka::shared());
        let scene = cluster.as_ref().map_or_else(Scene::new, on);
        scene.create_table("jsonb");
        scene.create_topic("order", 1, &[]);
        Site {
            walpost: scene.walpost(),
            run: None,
            successors: Vec::new(),
            other_runs: Vec::new(),
            committed: Vec::new(),
            is_late: false,
            table: "public.outbox",
            deletes_rows: false,
            advice: String::new(),
            scene,
            clusters: Vec::from_iter(cluster),
        }
    }

    /// Commits an event of each of six keys.
    fn write(&mut self) {
        for key in ["a", "b", "c", "d", "e", "f"] {
            let insert = self.scene.row(&[("aggregate_id", &format!("'{key}'"))]);
            let insert = insert.replace("public.outbox", self.table);
            let id = self.scene.sql.value(&insert).expect("an event id");
            if self.deletes_rows {
                let delete = format!("DELETE FROM {} WHERE event_id = '{id}'", self.table);
                self.scene.sql.run(&delete);
            }
            self.committed.push((key.into(), id));
        }
    }

    fn shard(&self, shard: &str) -> Walpost {
        let mut walpost = self.walpost.twin();
        walpost.environment("WALPOST_POSTGRES__SHARD", shard);
        walpost
    }

    fn start(&mut self) {
        self.run = Some(self.walpost.start());
        self.walpost.wait_ready();
    }

    fn stop(&mut self) {
        self.run.take().expect("a publisher").stop(0);
    }

    /// Starts the publisher, waits until all is published, and stops it.
    fn drain(&mut self) {
        self.start();
        self.walpost.command(&["drain"]).expect(0, &[]);
        self.stop();
        self.scene.wait_no_walsender();
    }

    /// Runs a command of the troubled publisher, and keeps its advice.
    #[track_caller]
    fn expect(&mut self, line: &str, code: i32, words: &[&str]) {
        let said = self.walpost.command(&Vec::from_iter(line.split(' ')));
        self.read(said.expect(code, words));
    }

    /// Returns the newest printed command that begins with `start`, for advice that has no steps.
    #[track_caller]
    fn printed(&self, start: &str) -> &str {
        let quoted = self.advice.split('`').skip(1).step_by(2);
        let is_meant = |one: &&str| one.starts_with(start) && !one.contains("--dry-run");
        let command = quoted.filter(is_meant).last();
        command.unwrap_or_else(|| panic!("no `{start}` in: {}", self.advice))
    }

    #[track_caller]
    fn run_printed(&mut self, start: &str, code: i32) {
        let said = Walpost::new().in_shell(self.printed(start));
        self.read(said.expect(code, &[]));
    }

    fn read(&mut self, said: Output) {
        self.advice += &(said.out + &said.err);
    }

    /// Every event arrives, and each key ends with its newest one.
    fn judge(&mut self) {
        if self.successors.is_empty() && self.run.is_none() {
            self.start();
        }
        let idle = self.successors.iter().skip(self.other_runs.len());
        self.other_runs
            .extend(idle.map(Walpost::start).collect::<Vec<_>>());
        self.write();
        let publishers = self.successors.iter();
        for walpost in publishers.chain(self.run.as_ref().map(|_| &self.walpost)) {
            walpost.wait_ready();
            walpost.command(&["drain"]).expect(0, &[]);
        }
        let records = self.scene.records();
        let arrived: Vec<_> = records.iter().map(|record| record.event_id()).collect();
        let mut before = HashMap::new();
        for (key, id) in &self.committed {
            let first = arrived.iter().position(|one| one == id);
            let last = arrived.iter().rposition(|one| one == id);
            assert!(
                first.is_some(),
                "an event of {key} is lost: {}",
                self.advice
            );
            let (earlier_first, earlier_last) =
                before.insert(key, (first, last)).unwrap_or_default();
            let is_in_order = earlier_last < last && (self.is_late || earlier_first < first);
            assert!(is_in_order, "{key} is out of order: {}", self.advice);
        }
    }
}

#[test]
fn printed_commands_publish_what_uninstall_would_leave() {
    let follow = |cause: fn(&mut Site), command| {
        let mut site = Site::on(None);
        cause(&mut site);
        site.read(site.walpost.command(&["uninstall", "--yes"]));
        site.run_printed(command, 0);
        site.judge();
    };
    follow(dropped, "walpost init --include-existing");
    follow(changed_back, "walpost init --include-existing");
    follow(changed_with_deleted_rows, "walpost recover");
}

#[test]
fn printed_commands_repair_the_slot_of_another_shard() {
    let mut site = Site::on(None);
    first_of_two(&mut site, true);
    alter(
        &site,
        "SELECT pg_drop_replication_slot('NAME_shard_2_of_2')",
    );
    // `check` prints a fix that is one command without backticks.
    let report = site.walpost.command(&["check"]).out;
    let status = report.lines().find_map(|line| line.split_once("→ "));
    let (_, status) = status.expect("a fix");
    site.read(Walpost::new().in_shell(status).expect(4, &[]));
    site.run_printed("walpost recover", 0);
    site.judge();
}

#[test]
fn printed_commands_repair_a_slot_that_is_dropped_in_a_change_of_shards() {
    let mut site = Site::on(None);
    backlog(&mut site);
    site.successors = vec![site.shard("1/2"), site.shard("2/2")];
    site.successors.iter().for_each(|new| drop(new.init()));
    site.write();
    site.scene.drop_slot();
    site.other_runs = site.successors.iter().map(Walpost::start).collect();
    site.other_runs[0].wait_says("is lost, so run", 60);
    site.advice = site.other_runs[0].log();
    site.run_printed("walpost recover", 0);
    site.start();
    site.run_printed("walpost drain", 0);
    site.stop();
    site.judge();
}

#[test]
fn a_slot_that_is_created_again_is_refused_after_each_kind_of_restart() {
    let mut site = Site::on(Some(Cluster::start("")));
    site.walpost.exits_on_stop = false;
    site.walpost.init();
    let role = site.scene.server.publisher_name().to_owned();
    let note = "SELECT pg_sequence_last_value(noted_in::regclass) FROM walpost.slot";
    // Only the sequence, only the process's memory, and only the record of a missing slot can tell.
    for (is_killed, is_crash) in [(true, false), (false, true), (true, true)] {
        site.start();
        site.write();
        site.scene.wait_confirmed(60);
        site.scene
            .sql
            .run(&format!("ALTER ROLE {role} NOLOGIN; CHECKPOINT"));
        if is_killed {
            site.run.take().expect("a publisher").kill();
        }
        let cluster = &mut site.clusters[0];
        if is_crash {
            cluster.crash();
        } else {
            cluster.stop();
        }
        cluster.restart();
        assert_eq!(site.scene.sql.value(note).is_none(), is_crash);
        site.scene.drop_slot();
        let login = format!("ALTER ROLE {role} LOGIN");
        if is_killed && is_crash {
            site.scene.sql.run(&login);
            site.walpost.start().wait_says("is missing", 60);
        }
        site.write();
        create_slot(&site, "");
        site.scene.sql.run(&login);
        let mut run = site.run.take().unwrap_or_else(|| site.walpost.start());
        run.wait_says("was moved, or dropped", 60);
        run.kill();
        site.read(site.walpost.command(&["status"]));
        site.run_printed("walpost recover", 0);
    }
    site.judge();
}

#[test]
fn a_read_only_database_is_freed_of_its_wal_and_keeps_its_rows() {
    let mut site = Site::on(None);
    let cleanup = [("mode", "delete"), ("keep", "0s"), ("every", "")];
    for (key, value) in cleanup {
        site.walpost.set(&format!("cleanup.{key}"), value);
    }
    backlog(&mut site);
    let broken = [("aggregate_type", "'no topic'")];
    site.scene.insert_row(&broken);
    site.scene
        .publisher_setting("default_transaction_read_only", "on");
    site.judge();
    site.walpost.command(&["cleanup"]).expect(1, &["read-only"]);
    site.stop();
    site.walpost.command(&["uninstall", "--yes"]).expect(0, &[]);
}

#[test]
fn recover_says_first_that_an_empty_table_may_have_lost_events() {
    let mut site = Site::on(None);
    site.walpost.set("outbox.order_by", "occurred_at");
    dropped(&mut site);
    site.scene.sql.run("DELETE FROM outbox");
    let said = site.walpost.command(&["recover"]).expect(0, &[]).out;
    assert!(said.starts_with("Events may be lost"), "{said}");
    assert_eq!(said.matches("Cannot check").count(), 1, "{said}");
}

#[test]
fn an_event_of_emit_that_no_publisher_takes_is_reported() {
    let mut site = Site::on(None);
    site.walpost.set("outbox.messages", true);
    site.walpost.init();
    site.scene
        .sql
        .run("SELECT walpost.emit('order', 'k', 'T', '{}')");
    site.walpost.set("outbox.messages", false);
    site.start();
    site.run
        .as_mut()
        .expect("a publisher")
        .wait_says("events of walpost.emit", 60);
    until("it is counted", 60, || {
        let count = site.walpost.metric("walpost_untaken_messages_total", "");
        (count == Some(1.0)).then_some(())
    });
}

#[test]
fn uninstall_counts_events_of_emit_that_the_last_publisher_took() {
    let mut site = Site::on(None);
    site.walpost.set("outbox.messages", true);
    site.walpost.init();
    site.start();
    site.stop();
    site.scene
        .sql
        .run("SELECT walpost.emit('order', 'k', 'T', '{}')");
    site.walpost.set("outbox.messages", false);
    let said = site.walpost.command(&["uninstall", "--yes"]);
    said.expect(4, &["1 events", "`messages = true`"]);
}
