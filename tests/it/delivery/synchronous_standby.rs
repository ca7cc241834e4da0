//! An event is published only when its commit no longer waits for the synchronous standby.

use std::thread::{self, JoinHandle};

use crate::harness::{Scene, Walpost, kafka::Kafka, postgres::Cluster, sql::Sql, until};

/// Returns a server whose synchronous standby is absent. Only the commits of [`commit_and_wait`] wait for it.
fn without_its_standby() -> (Cluster, Scene) {
    let cluster = Cluster::start("synchronous_commit = local");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    cluster.set("synchronous_standby_names", "'absent'");
    (cluster, scene)
}

/// Commits a statement in a session of its own, and returns once that commit waits.
fn commit_and_wait(scene: &Scene, statement: &str) -> JoinHandle<()> {
    let session = Sql::new(scene.server.superuser(&scene.tag));
    session.run("SET synchronous_commit = on");
    let text = statement.to_owned();
    // A shutdown ends the session with an error.
    let commit = thread::spawn(move || drop(session.try_rows(&text)));
    let waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    until("the commit waits", 60, || scene.sql.value(waiting));
    commit
}

/// Ends the wait of that commit, while the server still names its standby.
fn release(scene: &Scene, commit: JoinHandle<()>) {
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    scene.sql.run(cancel);
    commit.join().expect("the commit ends");
}

fn wait_until_held(walpost: &Walpost) {
    until("status names the standby", 60, || {
        let status = walpost.api_status();
        let cause = status["lag"]["cause"].as_str()?;
        cause
            .contains("publishing waits for the synchronous standby")
            .then_some(())
    });
}

#[test]
fn rows_messages_and_prepared_transactions_wait_for_their_commits_on_every_version() {
    let (_cluster, scene) = without_its_standby();
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.set("outbox.messages", true);
    walpost.init();
    let _run = scene.started(&walpost);
    let emit = "SELECT walpost.emit('order', 'k', 'T', '1')".to_owned();
    let row = scene.row(&[]);
    scene
        .sql
        .run(&format!("BEGIN; {row}; PREPARE TRANSACTION 'p'"));
    let prepared = "COMMIT PREPARED 'p'".to_owned();
    for (before, statement) in [(0, prepared), (2, row), (4, emit)] {
        let commit = commit_and_wait(&scene, &statement);
        // This commit is visible at once, and its event must not overtake.
        scene.insert_row(&[("event_type", "'later'")]);
        wait_until_held(&walpost);
        assert_eq!(scene.records().len(), before);
        release(&scene, commit);
        let records = scene.wait_records(before + 2);
        assert_eq!(records[before + 1].header("event_type"), Some("later"));
    }
}

#[test]
fn neither_a_signal_nor_a_shutdown_waits_for_a_held_event_or_publishes_it() {
    let (mut cluster, scene) = without_its_standby();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("k", 1);
    let commit = commit_and_wait(&scene, &scene.row(&[]));
    wait_until_held(&walpost);
    let shown = walpost.command(&["status"]);
    let absent = "the synchronous standby absent is not connected";
    let shown = shown.expect(0, &[absent]).out;
    let lead = "WAITING    publishing waits for the synchronous standby";
    assert!(shown.starts_with(lead), "{shown}");
    walpost.command(&["check"]).expect(0, &[absent]);
    run.stop(0);

    let _run = scene.started(&walpost);
    wait_until_held(&walpost);
    cluster.stop();
    commit.join().expect("the session ends");
    until("the publisher has noticed", 60, || {
        walpost.ready().filter(|code| *code != 200)
    });
    assert_eq!(scene.records().len(), 1);

    // A server that starts again shows the transaction as committed.
    cluster.restart();
    scene.wait_records(2);
}

#[test]
fn a_standby_that_is_named_at_run_time_is_awaited_until_its_name_is_removed() {
    let (cluster, scene) = without_its_standby();
    cluster.set("synchronous_standby_names", "''");
    let walpost = scene.ready(1);
    let _run = scene.started(&walpost);
    cluster.set("synchronous_standby_names", "'absent'");
    // The slot passes this row only after a check, which reads the setting.
    scene.insert("k", 1);
    scene.wait_confirmed(60);
    let commit = commit_and_wait(&scene, &scene.row(&[]));
    wait_until_held(&walpost);
    assert_eq!(scene.records().len(), 1);
    cluster.set("synchronous_standby_names", "''");
    scene.wait_records(2);
    release(&scene, commit);
}

#[test]
fn with_the_setting_off_an_event_is_published_while_its_commit_waits() {
    let (_cluster, scene) = without_its_standby();
    let mut walpost = scene.ready(1);
    walpost.set("postgres.wait_for_sync_standby", false);
    let _run = scene.started(&walpost);
    let commit = commit_and_wait(&scene, &scene.row(&[]));
    scene.wait_records(1);
    assert!(!commit.is_finished());
    release(&scene, commit);
}
