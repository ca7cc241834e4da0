//! What only an operator can mend: the publisher stays alive, not ready, and goes on once that is done.

use crate::harness::{Scene, always, kafka::Kafka, postgres::Cluster, proxy::Proxy, until};

#[test]
fn a_stop_at_an_event_outlives_a_restart_until_it_is_resumed() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.set("outbox.on_poison", "stop");
    walpost.exits_on_stop = false;
    scene.insert("a", 1);
    scene.insert_row(&[("headers", "'[1]'")]);
    let mut run = walpost.start();
    run.wait_says("Publishing is paused", 60);
    run.wait_says("remove that setting and restart walpost", 60);
    let (code, why) = walpost.get("/ready").expect("it listens");
    assert_eq!(code, 503);
    assert!(why.contains("headers is not a JSON object"), "{why}");
    until("the stop is recorded", 60, || {
        let recorded = "SELECT 1 FROM walpost.slot WHERE halted IS NOT NULL";
        scene.sql.value(recorded)
    });
    walpost.command(&["recover"]).expect(0, &["walpost resume"]);
    run.assert_alive();
    run.kill();
    // The cause is repaired, but nobody said so.
    walpost.set("outbox.on_poison", "skip");
    let mut run = walpost.start();
    run.wait_says("stopped since", 60);
    assert_eq!(scene.records().len(), 1);
    let told = walpost.command(&["resume", "--json"]).expect(0, &[]).json();
    assert_eq!(told["resumed"], true);
    scene.insert("b", 1);
    until("the events after it", 60, || {
        (scene.records().len() == 2).then_some(())
    });
    run.assert_alive();
    walpost
        .command(&["resume"])
        .expect(0, &["nothing to resume"]);
    run.stop(0);
}

#[test]
fn a_publisher_that_starts_first_waits_for_init_and_a_lost_slot_for_recover() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.exits_on_stop = false;
    let mut run = walpost.start();
    run.wait_says("`. Publishing is paused, and resumes automatically", 60);
    walpost.command(&["init"]).expect(0, &[]);
    scene.insert("a", 1);
    scene.wait_records(1);
    run.kill();
    scene.drop_slot();
    walpost.command(&["resume"]).expect(0, &["walpost recover"]);
    let mut run = walpost.start();
    run.wait_says("resumes automatically", 60);
    scene.sql.run("UPDATE walpost.slot SET state = 'creating'");
    run.wait_says("it is being created", 60);
    let status = walpost.command(&["status", "--json"]).expect(4, &[]).json();
    let last_error = status["last_error"].to_string();
    assert!(last_error.contains("is missing"), "{last_error}");
    scene.sql.run("UPDATE walpost.slot SET state = 'ready'");
    scene.insert("a", 1);
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    until("the event of the gap", 60, || {
        (scene.records().len() >= 2).then_some(())
    });
    let alter = format!("ALTER PUBLICATION {}", scene.tag);
    scene.sql.run(&format!("{alter} SET (publish = 'update')"));
    run.wait_says("leaves out inserts", 60);
    run.wait_says("Then run `walpost recover --config", 60);
    scene.sql.run(&format!("{alter} SET (publish = 'insert')"));
    run.wait_says("publishing stays paused: publication", 60);
    run.stop(4);
}

#[test]
fn a_star_in_synchronous_standby_names_is_waited_out_and_logged_each_time() {
    let cluster = Cluster::start("synchronous_commit = local");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(1);
    walpost.exits_on_stop = false;
    let mut run = scene.started(&walpost);
    for round in 1..=2 {
        cluster.set("synchronous_standby_names", "'*'");
        until("the stop is logged", 60, || {
            scene.insert("a", 1);
            (run.log().matches("Publishing is paused").count() == round).then_some(())
        });
        always("nothing counts as repaired", 3, || {
            run.log().matches("is repaired").count() == round - 1
        });
        cluster.set("synchronous_standby_names", "''");
        scene.wait_confirmed(60);
        assert_eq!(run.log().matches("is repaired").count(), round);
    }
    run.stop(0);
}

/// Without that note `recover` would replace a sound slot, which can change the order.
#[test]
fn a_pausing_publisher_writes_its_last_note_before_the_slot_is_free() {
    let scene = Scene::new();
    let proxy = Proxy::new(scene.server.socket_address());
    let mut walpost = scene.ready(1);
    let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
    walpost.set("postgres.url", url);
    walpost.exits_on_stop = false;
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    proxy.keep_distance(100);
    scene.sql.run(&format!(
        "ALTER PUBLICATION {} SET (publish = 'insert')",
        scene.tag
    ));
    scene.wait_no_walsender();
    assert!(
        scene
            .sql
            .value("SELECT streamed_xid FROM walpost.slot")
            .is_some()
    );
}
