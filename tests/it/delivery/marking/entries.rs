//! A mark needs an entry in `walpost.to_mark`, and each other unsent row is reported.

use super::{insert, published, relayed, unsent, wait_unsent};
use crate::harness::{Scene, Walpost, kafka::Kafka, postgres::Cluster, sql::Sql, until};

fn wait_empty_queue(scene: &Scene) {
    until("no entry is left", 60, || {
        (scene.sql.number("SELECT count(*) FROM walpost.to_mark") == 0).then_some(())
    });
}

fn wait_strays(walpost: &Walpost, rows: f64) {
    until(format_args!("there are {rows} strays"), 60, || {
        (walpost.metric("walpost_marking_stray_rows", "")? == rows).then_some(())
    });
}

/// Lets the next round read the entries that an earlier one has left.
fn make_due(scene: &Scene) {
    scene.sql.run("UPDATE walpost.to_mark SET due_at = now()");
}

#[test]
fn a_row_that_is_set_back_is_a_stray_until_it_is_resent_on_every_version() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    walpost.init();
    let mut run = scene.started(&walpost);
    // An older transaction must not keep the entry of a row that was marked.
    let report = Sql::new(scene.server.superuser(&scene.tag));
    report.run("BEGIN; SELECT pg_current_xact_id()");
    let ids = scene.insert("a", 1);
    wait_unsent(&scene, &[]);
    wait_empty_queue(&scene);
    report.run("COMMIT");
    scene.sql.run("UPDATE outbox SET status = 'READY'");
    scene.insert("b", 1);
    wait_unsent(&scene, &ids);

    // Each start counts the strays.
    run.stop(0);
    let _run = scene.started(&walpost);
    wait_strays(&walpost, 1.0);
    let status = walpost.command(&["status"]);
    status.expect(0, &["1 stray row, from seq 1 on"]);
    assert_eq!(unsent(&scene), ids);

    let resend = format!("SELECT walpost.resend('{}')", ids[0]);
    scene.sql.run(&resend);
    until("the row is marked", 60, || {
        make_due(&scene);
        unsent(&scene).is_empty().then_some(())
    });
    let copies = published(&scene).into_iter().filter(|id| *id == ids[0]);
    assert_eq!(copies.count(), 2);
}

#[test]
fn init_asks_whether_a_slot_without_the_keys_has_delivered() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    let before_slot = insert(&scene, "order", "old", "READY");
    let mut trial = walpost.twin();
    trial.set("outbox.unsent", "").set("outbox.mark_sent", "");
    let flag = ["init", "--assume-delivered"];
    trial
        .command(&flag)
        .expect(2, &["no table has the settings"]);
    walpost.command(&flag).expect(2, &["is new"]);
    trial.init();
    let mut run = scene.started(&trial);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    assert_eq!(scene.sql.number("SELECT count(*) FROM walpost.to_mark"), 0);

    let asked = walpost.command(&["init"]);
    asked.expect(4, &["Did it deliver to the present topics?", "uninstall"]);
    walpost.command(&flag).expect(0, &["marks 2 unsent rows"]);
    walpost.init();
    let _run = scene.started(&walpost);
    wait_unsent(&scene, &[before_slot]);
}

#[test]
fn after_a_trial_a_new_slot_publishes_the_unsent_rows() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    let mut trial = walpost.twin();
    trial.set("outbox.unsent", "").set("outbox.mark_sent", "");
    trial.init();
    let mut run = scene.started(&trial);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    walpost.command(&["init"]).expect(4, &["Did it deliver"]);
    walpost.command(&["uninstall", "--yes"]).expect(0, &[]);
    let created = walpost.command(&["init"]);
    created.expect(0, &["first publishes the 2 unsent rows"]);
    let _run = scene.started(&walpost);
    wait_unsent(&scene, &[]);
    assert_eq!(published(&scene).len(), 4);
}

#[test]
fn quiet_rows_are_marked_and_emitted_events_leave_no_entry() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("outbox.messages", true).init();
    scene.started(&walpost).stop(0);
    let quiet = scene.rows("quiet", 2, 0);
    scene.sql.run(&format!(
        "BEGIN; SELECT walpost.quiet(); {quiet}; COMMIT; SELECT walpost.emit('order', 'a', 'T', '{{}}')"
    ));
    // The locks keep all entries in the queue.
    let job = Sql::new(scene.server.superuser(&scene.tag));
    job.run("BEGIN; SELECT FROM outbox FOR UPDATE");
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    let entries = "SELECT sum(entries) FROM walpost.to_mark";
    assert_eq!((scene.sql.number(entries), published(&scene).len()), (2, 1));
    job.run("COMMIT");
    until("the rows are marked", 60, || {
        make_due(&scene);
        unsent(&scene).is_empty().then_some(())
    });
}

#[test]
fn entries_follow_a_renamed_table() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("outbox.mark_sent", "status = 'DONE'").init();
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    scene.sql.run("ALTER TABLE outbox RENAME TO events");
    walpost.tables(&["public.events"]);
    walpost.set("outbox.mark_sent", "status = 'SENT'").init();
    let _run = scene.started(&walpost);
    until("the rows are marked", 60, || {
        make_due(&scene);
        let left = "SELECT count(*) FROM events WHERE status <> 'SENT'";
        (scene.sql.number(left) == 0).then_some(())
    });
}

#[test]
fn entries_that_the_server_refuses_make_strays_and_stop_nothing() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    walpost.init();
    let refuse = "ALTER TABLE walpost.to_mark ADD CONSTRAINT never CHECK (false)";
    scene.sql.run(refuse);
    let mut run = scene.started(&walpost);
    let ids = scene.insert("a", 2);
    run.wait_says("will stay unsent although published", 60);
    scene.wait_confirmed(60);
    run.stop(0);
    let _run = scene.started(&walpost);
    wait_strays(&walpost, 2.0);
    assert_eq!(unsent(&scene), ids);

    scene
        .sql
        .run("ALTER TABLE walpost.to_mark DROP CONSTRAINT never");
    let assumed = walpost.command(&["init", "--assume-delivered"]);
    assumed.expect(0, &["marks 2 unsent rows"]);
    wait_unsent(&scene, &[]);
}

#[test]
fn a_commit_that_is_published_before_it_is_visible_keeps_its_entry() {
    let cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut walpost = relayed(&scene);
    walpost.set("postgres.wait_for_sync_standby", false).init();
    let _run = scene.started(&walpost);
    scene.insert("first", 1);
    wait_unsent(&scene, &[]);
    scene.sql.run("SET synchronous_commit = local");
    cluster.set("synchronous_standby_names", "'absent'");
    std::thread::scope(|threads| {
        let insert = scene.rows("a", 1, 0);
        let config = scene.server.superuser(&scene.tag);
        threads.spawn(move || Sql::new(config).run(&insert));
        let is_postponed = "SELECT 1 FROM walpost.to_mark WHERE due_at > now()";
        let kept = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            until("a round has kept the entry", 60, || {
                scene.sql.value(is_postponed)
            })
        }));
        // The insert ends only now, also if the test has failed.
        cluster.set("synchronous_standby_names", "''");
        assert!(kept.is_ok());
    });
    until("the row is marked", 60, || {
        make_due(&scene);
        unsent(&scene).is_empty().then_some(())
    });
}

/// Returns a publisher of another group, with topic `copy`.
fn second_group(scene: &Scene, first: &Walpost) -> Walpost {
    scene.create_topic("copy", 1, &[]);
    let mut second = first.twin();
    second
        .set("postgres.group", "second")
        .set("postgres.slot", format!("{}_second", scene.tag))
        .set("postgres.publication", format!("{}_second", scene.tag))
        .set("outbox.topic", scene.topic("copy"));
    second
}

#[test]
fn the_entry_of_one_group_marks_no_row_of_another_ones_gap() {
    let scene = Scene::new();
    let first = relayed(&scene);
    let second = second_group(&scene, &first);
    first.init();
    second.init();
    let _first = scene.started(&first);
    let gap = scene.insert("a", 2);
    scene.wait_records(2);
    let drop = format!("SELECT pg_drop_replication_slot('{}_second')", scene.tag);
    scene.sql.run(&drop);
    let accepted = second.command(&["recover", "--accept-gap", "--force"]);
    accepted.expect(0, &[]);
    let _second = second.start();
    scene.insert("b", 1);
    wait_unsent(&scene, &gap);
    until("the gap has no entries, so that it is reported", 60, || {
        make_due(&scene);
        (scene.sql.number("SELECT count(*) FROM walpost.to_mark") == 0).then_some(())
    });
    assert_eq!(unsent(&scene), gap);
}

#[test]
fn groups_with_different_conditions_keep_each_others_entries() {
    let scene = Scene::new();
    let mut first = relayed(&scene);
    first
        .set("cleanup.where_is_constant", true)
        .set("outbox.columns.event_id", false);
    let mut second = second_group(&scene, &first);
    first.set("outbox.where", "aggregate_id = 'a'").init();
    second.set("outbox.where", "aggregate_id = 'b'").init();
    let _runs = [first.start(), second.start()];
    for key in ["a", "b", "a", "b"] {
        scene.insert(key, 2);
    }
    wait_unsent(&scene, &[]);
}

#[test]
fn no_row_of_the_relay_is_assumed_to_be_delivered() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    insert(&scene, "order", "a", "SENT");
    walpost.init();
    let _run = scene.started(&walpost);
    scene.insert("b", 1);
    wait_unsent(&scene, &[]);
    scene.sql.run("UPDATE outbox SET status = 'READY'");
    let assumed = walpost.command(&["init", "--assume-delivered"]);
    assumed.expect(0, &["marks 1 unsent row "]);
}

#[test]
fn an_entry_without_a_row_expires_beside_a_long_transaction() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    walpost.init();
    let _run = scene.started(&walpost);
    let report = Sql::new(scene.server.superuser(&scene.tag));
    report.run("BEGIN; SELECT pg_current_xact_id()");
    let kept = |id: &str| format!("SELECT id FROM walpost.to_mark WHERE '{id}' = ANY (event_ids)");
    let ids = ["a", "b"].map(|key| {
        let id = insert(&scene, "order", key, "SENT");
        until("it has an entry", 60, || scene.sql.value(&kept(&id)));
        id
    });
    make_due(&scene);
    until("a round has kept both", 60, || {
        let is_postponed =
            "SELECT 1 FROM walpost.to_mark HAVING min(due_at) > now() AND sum(entries) = 2";
        scene.sql.value(is_postponed)
    });
    assert_eq!(scene.sql.number("SELECT count(*) FROM walpost.to_mark"), 2);
    let age =
        "UPDATE walpost.to_mark SET stored_at = stored_at - interval '1 minute', due_at = now()";
    scene
        .sql
        .run(&format!("{age} WHERE id = ({})", kept(&ids[0])));
    until("the older one is gone", 60, || {
        scene.sql.value(&kept(&ids[0])).is_none().then_some(())
    });
}
