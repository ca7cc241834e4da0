//! Marking beside a slot that is behind.

use super::{relayed, unsent, wait_unsent};
use crate::{
    commands::search::rows_read,
    harness::{Scene, kafka::Kafka, postgres::Cluster, sql::Sql, until},
};

/// A server of its own, because a transaction of another test could move a cutoff back.
#[test]
fn one_step_of_a_slot_lets_the_rows_of_many_rounds_be_marked_and_no_later_one_on_every_version() {
    let cluster = Cluster::start("autovacuum = off");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let first = relayed(&scene);
    let mut second = first.twin();
    second
        .set("postgres.group", "second")
        .set("postgres.slot", "second")
        .set("postgres.publication", "second");
    for walpost in [&first, &second] {
        walpost.init();
    }
    for walpost in [&first, &second] {
        let mut run = walpost.start();
        walpost.wait_ready();
        run.stop(0);
    }
    let session = || Sql::new(scene.server.superuser(&scene.tag));
    let (report, job) = (session(), session());
    report.run("BEGIN; SELECT pg_current_xact_id()");
    let ids = scene.insert("a", 4);
    // Each batch counts as the entries of a whole round.
    scene.sql.run(
        "INSERT INTO walpost.to_mark (outbox, order_column, id_column, entries, order_values, event_ids)
         SELECT 'public.outbox', 'seq', 'event_id', 100001, ARRAY[seq::text], ARRAY[event_id::text] FROM outbox ORDER BY seq DESC",
    );
    job.run("BEGIN; SAVEPOINT a; UPDATE outbox SET event_type = 'U' WHERE seq = 4");
    // The next transaction to end puts the job's subtransaction below the snapshot's xmax.
    scene.sql.run("SELECT pg_current_xact_id()");
    let _run = scene.started(&first);
    until("a round has begun", 60, || {
        (first.metric("walpost_marking_queued_entries", "")? > 0.0).then_some(())
    });
    let lsn = scene.sql.column("SELECT pg_current_wal_insert_lsn()");
    job.run("COMMIT");
    assert_eq!(unsent(&scene), ids);
    scene.sql.run(&format!(
        "UPDATE walpost.slot SET confirmed_lsn = '{}' WHERE slot = 'second'",
        lsn[0]
    ));
    wait_unsent(&scene, &ids[3..]);
}

#[test]
fn the_count_of_strays_reads_no_backlog() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    scene
        .sql
        .run("ALTER TABLE outbox SET (autovacuum_enabled = false)");
    walpost.init();
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    run.stop(0);
    // Their topic is missing, so they stay unpublished.
    scene.sql.run("INSERT INTO outbox (aggregate_type, event_type) SELECT 'missing', 'T' FROM generate_series(1, 2000)");
    let before = rows_read(&scene);
    let mut run = scene.started(&walpost);
    let waits = "SELECT 1 FROM pg_stat_activity
        WHERE datname = current_database() AND application_name = 'walpost:mark' AND query LIKE 'SELECT h.slot FROM walpost.horizon%'";
    until("the count waits for the slot", 60, || {
        scene.sql.value(waits)
    });
    run.kill();
    let read = rows_read(&scene) - before;
    assert!(read < 1000, "{read} rows");
}
