//! The slot from its beginning to its end: failover, draining, skipping, uninstall.

use std::process::Command;

use crate::harness::{
    Scene,
    kafka::Kafka,
    kafka_server::Breakable,
    pass,
    postgres::{Cluster, bin},
    process::Process,
    sql::Sql,
    until,
};

fn major(scene: &Scene) -> i64 {
    let version = "SELECT current_setting('server_version_num')::int / 10000";
    scene.sql.number(version)
}

#[test]
fn drain_ends_when_all_that_was_committed_is_confirmed_on_every_version() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let walpost = scene.ready(1);
    // Nobody reads: waiting would be in vain.
    scene.insert("a", 1);
    walpost
        .command(&["drain"])
        .expect(1, &["no publisher reads", "walpost run"]);
    let mut run = scene.started(&walpost);
    // Committed, and perhaps not written yet.
    scene.sql.run("SET synchronous_commit = off");
    scene.insert("a", 200);
    let before = scene.current_lsn();
    let output = walpost.command(&["drain", "--json"]).expect(0, &[]);
    assert_eq!(
        scene.records().len(),
        201,
        "drained before everything was there"
    );
    let drained = output.json();
    assert_eq!(drained["drained"], true);
    assert_eq!(drained["remaining_bytes"], 0);
    assert_eq!(drained["in_flight"]["rows"], 0);
    let target: walpost::core::wal::position::Lsn =
        drained["target_lsn"].as_str().unwrap().parse().unwrap();
    assert!(target >= before && scene.confirmed() >= target);

    way.proxy().refuse();
    scene.insert("a", 5);
    // A busy machine can use up the timeout before the first answer.
    let output = until("drain counts the rows in flight", 60, || {
        let output = walpost.command(&["drain", "--timeout", "2s", "--json"]);
        let output = output.expect(6, &[]);
        output
            .err
            .contains("5 rows are in flight")
            .then_some(output)
    });
    let output = output.expect(6, &["bytes of WAL"]);
    assert_eq!(output.json()["drained"], false);
    way.proxy().forward();
    walpost.command(&["drain"]).expect(0, &[&scene.tag]);
    scene.judge(206);
    run.stop(0);

    scene.drop_slot();
    walpost.command(&["drain"]).expect(4, &["missing"]);
}

#[test]
fn drain_refuses_a_slot_that_another_program_moves_past_unpublished_rows() {
    let scene = Scene::new();
    let walpost = scene.walpost();
    walpost.init();
    scene.insert("a", 1);
    let tag = &scene.tag;
    // It confirms what it reads, once a second.
    let mut other = Command::new(bin("pg_recvlogical"));
    other
        .args(["--dbname", &scene.server.url(tag), "--slot", tag])
        .args(["--start", "--file=-", "--option=proto_version=1"])
        .arg(format!("--option=publication_names={tag}"))
        .args(["--fsync-interval=1", "--status-interval=1"]);
    let log = walpost.folder.join("other.log");
    let _other = Process::start(&mut other, &log, &log, "KILL").expect("start pg_recvlogical");
    until("the other one reads the slot", 60, || {
        scene.slot()?.active_pid
    });
    walpost
        .command(&["drain"])
        .expect(4, &["was moved, or dropped", "walpost recover"]);
}

#[test]
fn uninstall_drops_by_exact_name_what_is_ours_and_nothing_else() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let tag = &scene.tag;
    let mut other = walpost.twin();
    other.set("postgres.slot", format!("{tag}_b"));
    other.init();
    let mut run = scene.started(&walpost);
    let pid = scene.walsender().to_string();
    walpost
        .command(&["uninstall", "--yes"])
        .expect(4, &[&pid, tag]);
    run.stop(0);
    scene.insert("a", 4);
    // Shown first; nobody can answer.
    walpost
        .command(&["uninstall"])
        .expect(2, &["other slots have the events", "holds 4 rows"]);
    walpost
        .command(&["uninstall", "--yes", "--drop-schema"])
        .expect(1, &[&format!("{tag}_b"), "--drop-schema"]);
    assert!(scene.slot().is_some(), "refused, and dropped nevertheless");
    walpost.command(&["uninstall", "--yes"]).expect(
        0,
        &[
            &format!("dropped slot {tag}"),
            &format!("publication {tag} stays, because slot {tag}_b reads it too"),
        ],
    );
    assert!(scene.slot().is_none());
    assert!(scene.slot_named(&format!("{tag}_b")).is_some());
    assert_eq!(
        scene.sql.column("SELECT slot FROM walpost.slot"),
        [format!("{tag}_b")]
    );
    scene.sql.run("CREATE TABLE walpost.orders ()");
    other
        .command(&["uninstall", "--yes", "--drop-schema", "--force"])
        .expect(1, &["did not create (walpost.orders)"]);
    scene.sql.run("DROP TABLE walpost.orders");
    other
        .command(&["uninstall", "--yes", "--drop-schema"])
        .expect(
            0,
            &[
                "4 events after it are not published",
                &format!("dropped publication {tag}"),
                "dropped schema walpost",
            ],
        );
    // Nothing is left, and that is said.
    walpost
        .command(&["uninstall"])
        .expect(0, &["slot", "publication", "does not exist"]);
    let schemas = "SELECT 1 FROM pg_namespace WHERE nspname = 'walpost'";
    assert!(scene.sql.rows(schemas).is_empty());
    assert_eq!(scene.sql.number("SELECT count(*) FROM public.outbox"), 4);

    // And again from the beginning.
    walpost.init();
    let _run = scene.started(&walpost);
    let ids = scene.insert("b", 2);
    scene.wait_confirmed(60);
    let arrived = scene.records();
    let arrived: Vec<_> = arrived.iter().map(|record| record.event_id()).collect();
    assert_eq!(arrived, ids);
}

#[test]
fn open_letters_outlive_uninstall_and_come_before_what_a_new_slot_brings() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    // No record can be made of the first one; the others wait behind it.
    let bad = scene.insert_row(&[("headers", "'[1]'")]);
    let mut ids = scene.insert("k", 2);
    scene.wait_confirmed(60);
    walpost
        .command(&["drain"])
        .expect(0, &["drained", "3 of its events are dead letters"]);
    run.stop(0);
    // As after a `recover`.
    scene.sql.run("UPDATE walpost.dead_letter SET life = 2");
    walpost
        .command(&["uninstall", "--yes", "--drop-schema"])
        .expect(
            1,
            &["open dead letters", "3 of slot", "Nothing was dropped"],
        );
    assert!(scene.slot().is_some());
    let operator = Sql::new(scene.server.superuser(&scene.tag));
    operator.run("BEGIN; LOCK walpost.dead_letter IN EXCLUSIVE MODE");
    walpost.command(&["uninstall", "--yes"]).expect(
        6,
        &[
            "3 events are dead letters",
            "dropped slot",
            "run this command again",
        ],
    );
    operator.run("COMMIT");
    walpost
        .command(&["uninstall", "--yes"])
        .expect(0, &["without this slot"]);

    let (old, new) = (scene.tag.clone(), format!("{}_b", scene.tag));
    walpost.set("postgres.slot", new.as_str());
    let hand_over = format!("UPDATE walpost.dead_letter SET slot = '{new}' WHERE slot = '{old}'");
    walpost
        .command(&["init"])
        .expect(0, &["3 open dead letters", &hand_over]);
    scene.sql.run(&hand_over);
    let mut run = walpost.start();
    run.wait_says("replication started", 60);
    ids.extend(scene.insert("k", 1));
    until("the new row waits too", 60, || {
        let held = "SELECT count(*) FROM walpost.dead_letter WHERE status = 'held'";
        (scene.sql.number(held) == 3).then_some(())
    });
    walpost
        .command(&[
            "dead-letters",
            "ignore",
            "--event-id",
            &bad,
            "--reason",
            "a test's",
        ])
        .expect(0, &[]);
    let arrived = until("all arrived", 60, || {
        let records = scene.records();
        (records.len() >= 3).then_some(records)
    });
    let arrived: Vec<_> = arrived.iter().map(|record| record.event_id()).collect();
    assert_eq!(arrived, ids);
}

#[test]
fn uninstall_leaves_a_slot_that_is_not_ours() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    let tag = &scene.tag;
    scene.sql.run(&format!(
        "SELECT pg_create_logical_replication_slot('{tag}', 'test_decoding')"
    ));
    scene
        .walpost()
        .command(&["uninstall", "--yes"])
        .expect(4, &["test_decoding"]);
    assert!(scene.slot().is_some());
}

#[test]
fn a_failover_slot_is_made_on_17_and_later_and_refused_before_on_every_version() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    if major(&scene) < 17 {
        walpost
            .command(&["init", "--create-table", "--failover"])
            .expect(2, &["failover_slot", "17"]);
        assert!(
            scene.slot().is_none() && scene.sql.rows("SELECT 1 FROM pg_publication").is_empty()
        );
        walpost.init();
        walpost.set("postgres.failover_slot", true);
        for command in ["init", "run"] {
            walpost.command(&[command]).expect(2, &["failover_slot"]);
        }
        return;
    }
    let is_failover = || {
        let text = "SELECT failover FROM pg_replication_slots WHERE slot_name";
        scene.sql.value(&format!("{text} = '{}'", scene.tag))
    };
    walpost.init();
    assert_eq!(is_failover().as_deref(), Some("f"));
    walpost.set("postgres.failover_slot", true);
    let mut run = scene.started(&walpost);
    run.wait_says("not a failover slot", 10);
    // Not while it is read.
    walpost.command(&["init"]).expect(4, &["is read by pid"]);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    let before = scene.confirmed();
    walpost.command(&["init"]).expect(0, &["failover slot"]);
    assert_eq!(is_failover().as_deref(), Some("t"));
    assert_eq!(scene.confirmed(), before);
    walpost
        .command(&["init"])
        .expect(0, &["nothing was changed"]);
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.judge_once(4);
    assert!(!run.says("not a failover slot"));
    run.stop(0);
    // Made as one from the beginning.
    walpost.command(&["uninstall", "--yes"]).expect(0, &[]);
    walpost.unset("postgres.failover_slot");
    walpost.command(&["init", "--failover"]).expect(0, &[]);
    assert_eq!(is_failover().as_deref(), Some("t"));
}

#[test]
fn mapped_columns_that_are_dropped_or_generated_stop_with_their_name_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    let before = scene.confirmed();
    scene
        .sql
        .run("ALTER TABLE public.outbox DROP COLUMN headers");
    run.expect_end(2, &["headers", "public.outbox"], 60);
    for command in ["run", "init"] {
        walpost.command(&[command]).expect(2, &["headers"]);
    }
    scene.sql.run("ALTER TABLE public.outbox ADD COLUMN headers jsonb GENERATED ALWAYS AS ('{}'::jsonb) STORED");
    for command in ["run", "init"] {
        walpost
            .command(&[command])
            .expect(4, &["headers", "generated"]);
    }
    assert!(scene.confirmed() >= before);
    assert_eq!(scene.records().len(), 2, "published without a column");
    let alter = format!("ALTER PUBLICATION {} SET", scene.tag);
    if major(&scene) >= 18 {
        scene
            .sql
            .run(&format!("{alter} (publish_generated_columns = stored)"));
        walpost
            .command(&["init", "--accept-publication"])
            .expect(0, &[]);
    } else {
        scene
            .sql
            .run("ALTER TABLE public.outbox ALTER COLUMN headers DROP EXPRESSION");
    }
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    until("the row arrives", 60, || {
        (scene.records().len() >= 3).then_some(())
    });
    pass(100);
}

#[test]
fn dead_letters_before_an_undecodable_transaction_are_passed_once_standbys_have_them() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(1);
    walpost.set("delivery.shutdown_grace", "3s");
    scene.undecodable_type();
    cluster.standby_with_copies().stop();
    scene.insert("a", 1);
    scene.insert_row(&[("headers", "'[1]'")]);
    let after_letter = scene.current_lsn();
    scene.insert("a", 1);
    scene.insert_row(&[("bad", "'7'")]);
    let after = scene.insert("b", 1).remove(0);

    let mut run = walpost.start();
    run.wait_says("waits for the standby of physical slot standby", 60);
    assert!(scene.confirmed() < after_letter);
    // Once: from then on it lags.
    scene.sql.run("CHECKPOINT");
    scene
        .sql
        .run("SELECT pg_replication_slot_advance('standby', pg_current_wal_lsn())");
    until("the slot passes the letter", 60, || {
        (scene.confirmed() > after_letter).then_some(())
    });
    assert!(!run.says("is ignored"));
    run.wait_says("walpost skip --transaction ", 60);
    run.kill();
    scene.wait_no_walsender();
    let at = run.named_transaction();
    walpost
        .command(&["skip", "--transaction", &at, "--reason", "broken"])
        .expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert_eq!(scene.records().last().expect("records").event_id(), after);
}

#[test]
fn one_transaction_that_cannot_be_decoded_is_named_and_passed_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.undecodable_type();
    let mut wanted = scene.insert("a", 3);
    let (first, second) = (scene.row(&[]), scene.row(&[("bad", "'7'")]));
    let of_it = scene
        .sql
        .column(&format!("BEGIN; {first}; {second}; COMMIT"));
    let behind = scene.current_lsn();
    let after = scene.insert("b", 3);

    let mut run = walpost.start();
    run.wait_says("walpost skip --transaction ", 60);
    assert_ne!(walpost.ready(), Some(200));
    let at = &*run.named_transaction();
    let position: walpost::core::wal::position::Lsn = at.parse().expect("an LSN");
    assert!(position < behind, "{position} is not before {behind}");
    assert!(scene.confirmed() < position);
    pass(5_000);
    let lines = run.log().lines().count();
    assert!(lines < 10, "a line per attempt:\n{}", run.log());
    run.kill();
    scene.wait_no_walsender();

    let skip = |at: &str| walpost.command(&["skip", "--transaction", at, "--reason", "a test's"]);
    walpost
        .command(&["skip", "--transaction", at])
        .expect(2, &["--reason"]);
    let unmoved = scene.confirmed();
    skip("0/1").expect(1, &["is already after it"]);
    skip(&scene.current_lsn().to_string())
        .expect(1, &[&format!("commits at {at} comes before it")]);
    assert_eq!(scene.confirmed(), unmoved);
    let entries = "SELECT count(*) FROM walpost.audit_log";
    assert_eq!(scene.sql.number(entries), 0);

    let command = [
        "skip",
        "--transaction",
        at,
        "--reason",
        "a test's",
        "--json",
    ];
    let passed = walpost.command(&command).expect(0, &[]).json();
    let told = (
        &passed["transaction"],
        &passed["passed"],
        &passed["sqlstate"],
    );
    assert_eq!(told, (&at.into(), &true.into(), &"22P03".into()));
    let entry = scene.sql.rows(
        "SELECT who, verb, detail->>'transaction', detail->>'reason', detail->>'sqlstate' FROM walpost.audit_log",
    );
    let entry: Vec<_> = entry.into_iter().flatten().flatten().collect();
    let who = scene.server.publisher_name();
    assert_eq!(entry, [who, "skip", at, "a test's", "22P03"]);
    skip(at).expect(1, &["is already after it"]);

    // The next one is not passed, whatever is said of it.
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    // What came before the failure was committed, and may be there, once or more often.
    wanted.extend(after);
    let arrived = scene.records();
    let mut once: Vec<_> = arrived.iter().map(|record| record.event_id()).collect();
    once.retain(|id| *id != of_it[0]);
    let mut seen = std::collections::HashSet::new();
    once.retain(|id| seen.insert(*id));
    assert_eq!(once, wanted);
    let letters =
        "SELECT error_class || ' ' || status || ' ' || position_lsn FROM walpost.dead_letter";
    let letters = scene.sql.column(letters);
    assert!(
        letters.len() == 1 && letters[0].starts_with("skipped ignored "),
        "{letters:?}"
    );
    run.stop(0);
    scene.observe();
    // Only 14 sends a transaction without changes; `skip` has to read past it.
    scene.sql.run("CREATE TABLE unpublished AS SELECT 1");
    assert_eq!(scene.observed().is_empty(), major(&scene) > 14);
    let id = scene.insert("c", 1).remove(0);
    let at = scene.positions()[&id].commit.to_string();
    skip(&at).expect(1, &["can be decoded"]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert!(
        scene.records().iter().any(|record| record.event_id() == id),
        "skipped"
    );
}
