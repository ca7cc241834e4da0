//! What differs between versions and providers of PostgreSQL, and routine maintenance of the table.

use crate::harness::{Scene, Walpost, kafka::Kafka, postgres::Cluster, sql::Sql, until};

fn major(scene: &Scene) -> i64 {
    scene.sql.number("SHOW server_version_num") / 10_000
}

/// Functions belong to a database, so other tests keep theirs.
fn remove_function(scene: &Scene, name: &str) {
    scene.sql.run(&format!(
        "ALTER FUNCTION pg_catalog.{name} RENAME TO removed_{name}"
    ));
}

/// An initialised outbox whose rows go to partition `present`, beside partition `old`.
fn partitioned() -> (Scene, Walpost) {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.sql.run(&format!(
        "SET ROLE {}; ALTER TABLE outbox RENAME TO pattern;
         CREATE TABLE outbox (LIKE pattern INCLUDING DEFAULTS INCLUDING IDENTITY) PARTITION BY RANGE (seq);
         CREATE TABLE old PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO (0);
         CREATE TABLE present PARTITION OF outbox FOR VALUES FROM (0) TO (MAXVALUE); RESET ROLE",
        scene.server.publisher_name()
    ));
    let walpost = scene.ready(1);
    (scene, walpost)
}

#[test]
fn a_publication_that_can_have_exceptions_is_refused_on_every_version() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    let (mut walpost, tag) = (scene.walpost(), &scene.tag);
    scene
        .sql
        .run(&format!("CREATE PUBLICATION {tag} FOR ALL TABLES"));
    if major(&scene) < 19 {
        walpost.command(&["init"]).expect(0, &["FOR ALL TABLES"]);
        return;
    }
    let set = format!("ALTER PUBLICATION {tag} SET ALL TABLES");
    scene.sql.run(&format!("{set} EXCEPT (TABLE outbox)"));
    let excluded = ["does not cover table public.outbox", "EXCEPT"];
    walpost.command(&["check"]).expect(3, &excluded);
    walpost.command(&["init"]).expect(4, &excluded);
    scene.sql.run(&set);
    walpost.command(&["init"]).expect(4, &["without a trace"]);
    assert!(scene.slot().is_none());

    // As after an upgrade: the slot is there before the publication counts as unsafe.
    scene.sql.run(&format!("DROP PUBLICATION {tag}"));
    walpost.init();
    scene.sql.run(&format!(
        "DROP PUBLICATION {tag}; CREATE PUBLICATION {tag} FOR ALL TABLES"
    ));
    walpost.set("cleanup.mode", "delete");
    for command in [
        &["run"][..],
        &["cleanup"],
        &["init", "--accept-publication"],
    ] {
        walpost.command(command).expect(4, &["without a trace"]);
    }
    scene.create_topic("order", 1, &[]);
    scene.insert("a", 2);
    walpost.set("postgres.publication", "narrow");
    scene.sql.run("CREATE PUBLICATION narrow FOR TABLE outbox");
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let _run = walpost.start();
    scene.wait_records(2);
}

#[test]
fn wal_level_replica_is_enough_from_19_on_and_named_before_on_every_version() {
    let cluster = Cluster::start("wal_level = replica");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let walpost = scene.walpost();
    let script = walpost.command(&["init", "--print-sql"]).expect(0, &[]).out;
    assert_eq!(script.contains("SET wal_level"), major(&scene) < 19);
    if major(&scene) < 19 {
        // Aurora refuses it until logical decoding is on.
        remove_function(&scene, "pg_current_wal_lsn");
        let advice = ["wal_level is replica", "managed servers", "Patroni"];
        walpost.command(&["check"]).expect(3, &advice);
        walpost.command(&["init"]).expect(1, &advice);
        return;
    }
    walpost.command(&["check"]).expect(0, &[]);
    // Its first row is written without what decoding needs, so it has to end before the slot begins.
    let open = Sql::new(cluster.server.superuser(&scene.tag));
    open.run(&format!("BEGIN; {}", scene.row(&[])));
    let mut init = walpost.spawn(&["init"]);
    until("the slot waits for the transaction", 60, || {
        init.assert_alive();
        scene.sql.value("SELECT 1 FROM pg_stat_activity WHERE backend_type = 'walsender' AND wait_event_type = 'Lock'")
    });
    open.run(&format!("{}; COMMIT", scene.row(&[])));
    init.expect_end(0, &["holds 2 rows from before the slot"], 60);
    let _run = scene.started(&walpost);
    let id = scene.insert_row(&[]);
    scene.wait_confirmed(60);
    let records = scene.records();
    let arrived: Vec<_> = records.iter().map(|record| record.event_id()).collect();
    assert_eq!(arrived, [&id]);
}

#[test]
fn pg_walfile_name_is_not_needed_and_revoked_functions_are_named_with_their_grant() {
    let scene = Scene::new();
    remove_function(&scene, "pg_walfile_name");
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert_row(&[("headers", "'[1]'"), ("aggregate_id", "'b'")]);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    assert_eq!(
        scene.sql.number("SELECT count(*) FROM walpost.dead_letter"),
        1
    );
    run.stop(0);

    let functions = "pg_control_recovery(), pg_control_system()";
    scene.sql.run(&format!(
        "REVOKE EXECUTE ON FUNCTION {functions} FROM PUBLIC"
    ));
    let role = scene.server.publisher_name();
    let grant = format!("GRANT EXECUTE ON FUNCTION {functions} TO {role}");
    walpost.command(&["check"]).expect(3, &[&grant]);
    scene.sql.run(&grant);
    walpost.command(&["check"]).expect(0, &[]);
}

#[test]
fn a_locked_partition_holds_up_no_other_on_every_version() {
    let (scene, walpost) = partitioned();
    let _run = scene.started(&walpost);
    walpost.wait_ready();
    let vacuum = Sql::new(scene.server.superuser(&scene.tag));
    vacuum.run("BEGIN; LOCK TABLE old");
    scene.insert("a", 1);
    // No position is confirmed without a check.
    scene.wait_confirmed(30);
    vacuum.run("ROLLBACK");
    assert_eq!(scene.records().len(), 1);
}

#[test]
fn a_rewrite_warns_a_running_publisher_and_stops_only_a_start() {
    let (scene, walpost) = partitioned();
    let rewrite = |kind: &str| {
        scene.sql.run(&format!(
            "ALTER TABLE outbox ALTER schema_version TYPE {kind}"
        ));
    };
    let covered = || scene.sql.rows("SELECT since_xid FROM walpost.covered");
    let before = covered();
    let mut run = scene.started(&walpost);
    walpost.wait_ready();
    rewrite("bigint");
    walpost.command(&["drain"]).expect(0, &[]);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    assert!(run.says("rewrote public.old, public.present|rewrote public.present, public.old"));
    // It was recorded, so the next start does not stop.
    run.stop(0);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    run.stop(0);
    scene.wait_no_walsender();

    rewrite("integer");
    walpost
        .run_to_end()
        .expect(4, &["rewrote", "--accept-publication"]);
    walpost
        .command(&["init", "--accept-publication"])
        .expect(0, &["accepted"]);
    assert_eq!(covered(), before, "clean-up would keep the published rows");
    assert_eq!(scene.records().len(), 2);
}

#[test]
fn without_the_history_of_timelines_each_command_asks_for_recover_which_works() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(1);
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.every", "");
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    // The reserve stays, so it does not show that the slot is new.
    run.kill();
    scene.insert("a", 2);
    cluster.fail_over(Some(&scene.tag));
    // Without this file the server refuses TIMELINE_HISTORY.
    cluster
        .server
        .admin()
        .run("COPY (SELECT WHERE false) TO PROGRAM 'rm pg_wal/00000002.history'");
    scene.sql.run(&format!(
        "SELECT pg_create_logical_replication_slot('{}', 'pgoutput')",
        scene.tag
    ));
    let advice = ["the history of slot", "walpost recover"];
    for command in ["status", "init", "drain", "preview", "cleanup"] {
        walpost.command(&[command]).expect(4, &advice);
    }
    for command in ["check", "audit"] {
        walpost.command(&[command]).expect(3, &advice);
    }
    walpost.run_to_end().expect(4, &advice);
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.judge(3);

    // As on a reader of Aurora.
    remove_function(&scene, "pg_last_wal_receive_lsn");
    walpost.command(&["status"]).expect(0, &[]);
}
