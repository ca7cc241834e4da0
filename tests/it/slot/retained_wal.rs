//! The WAL that the server keeps for the slot: who causes it, and when the slot is lost.

use crate::harness::{Scene, kafka::Kafka, postgres::Cluster, sql::Sql, until};

#[test]
fn the_transaction_that_holds_the_wal_is_named_and_so_is_a_forgotten_slot() {
    let cluster = Cluster::start("max_slot_wal_keep_size = 4GB");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let _run = scene.started(&walpost);
    let forgotten = "SELECT pg_create_logical_replication_slot('left_over', 'test_decoding')";
    scene.sql.run(forgotten);
    let holder = Sql::new(cluster.server.superuser(&scene.tag));
    // It has to write: a number alone is nothing to decode.
    holder.run("BEGIN; CREATE TABLE held (id int)");
    let pid = holder.number("SELECT pg_backend_pid()");
    scene.noise(&scene.sql, 20);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    let named = format!("transaction of pid {pid} (walpost tests, ");
    until("the transaction is named once it is old", 60, || {
        let cause = walpost.api_status()["wal"]["cause"].as_str()?.to_owned();
        cause.starts_with(&named).then_some(())
    });
    let kept = walpost.metric("walpost_other_slots_retained_bytes", "left_over");
    assert!(kept.is_some_and(|bytes| bytes > 20e6), "{kept:?}");
    assert_eq!(walpost.api_status()["wal"]["limit_bytes"], 4_u64 << 30);
    holder.run("COMMIT");
    until("nothing is kept any more", 60, || {
        scene.sql.run("CHECKPOINT");
        walpost.api_status()["wal"]["cause"].is_null().then_some(())
    });
}
