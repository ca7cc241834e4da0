//! Many events, kills and long waits. With `--nocapture` each test prints its figures.

use std::{collections::BTreeSet, thread};

use super::{LEFT, arrived, configured, ready, schedule, scheduling, wait_left};
use crate::harness::{
    Dice, Scene, Walpost, kafka::Kafka, pass, postgres::Cluster, sql::Sql, until,
};

#[test]
fn none_of_10_000_events_is_early() {
    let scene = Scene::new();
    let walpost = ready(&scene);
    // Only the broker's clock shows when a record has arrived.
    scene.create_topic("timed", 1, &[("message.timestamp.type", "LogAppendTime")]);
    let _run = scene.started(&walpost);
    scene.insert_row(&[("aggregate_type", "'timed'")]);
    scene.kafka.wait(&scene.topic("timed"), 1, 60);
    let insert = scheduling(10_000, "i", "now() + interval '3 s' + i * interval '1 ms'");
    let insert = insert.replace("'order'", "'timed'");
    let rows = scene.sql.rows(&format!(
        "{insert} RETURNING event_id, floor(extract(epoch FROM due_at) * 1000)"
    ));
    wait_left(&scene, 0);
    let records = scene.kafka.wait(&scene.topic("timed"), 10_001, 60);
    let mut delays = Vec::new();
    for (record, row) in records[1..].iter().zip(rows) {
        assert_eq!(Some(record.event_id()), row[0].as_deref());
        let due: i64 = row[1].as_deref().expect("a time").parse().expect("ms");
        delays.push(record.timestamp.expect("a timestamp") - due);
    }
    delays.sort_unstable();
    let [least, median, p99, most] = [0, 5000, 9899, 9999].map(|index| delays[index]);
    println!("late by at least {least} ms, median {median}, 99 % {p99}, at most {most}");
    assert!(least >= 0);
    // 2 s hold on an idle machine, and other tests run beside this one.
    assert!(p99 < 10_000);
}

/// Cancels rows that are about to move until none is left, and returns the ids of those it got.
fn cancel_racing(sql: &Sql) -> Vec<String> {
    let mut cancelled = Vec::new();
    while sql.number(LEFT) > 0 {
        cancelled.extend(sql.column(
            "DELETE FROM public.outbox_delayed WHERE no IN
               (SELECT no FROM public.outbox_delayed WHERE due_at <= now() AND no % 2 = 0 ORDER BY random() LIMIT 1)
             RETURNING event_id",
        ));
        pass(10);
    }
    cancelled
}

#[test]
fn each_event_is_cancelled_or_published_while_two_shards_are_killed() {
    let scene = Scene::new();
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        return;
    }
    scene.create_topic("order", 2, &[]);
    let base = configured(&scene);
    let shards: [Walpost; 2] = ["1/2", "2/2"].map(|shard| {
        let mut walpost = base.twin();
        walpost.environment("WALPOST_POSTGRES__SHARD", shard);
        walpost.init();
        walpost
    });
    // Moves take long enough for kills and cancellations to meet them.
    scene.sql.run(
        "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.3); RETURN NULL; END';
         CREATE TRIGGER slow AFTER INSERT ON public.outbox EXECUTE FUNCTION public.slow()",
    );
    let insert = scheduling(5000, "i % 50", "now() + i * interval '4 ms'");
    let all = scene.sql.column(&format!("{insert} RETURNING event_id"));
    let mut runs = shards.each_ref().map(Walpost::start);
    let (mut dice, mut kills) = (Dice::new(), 0);
    let application = Sql::new(scene.server.superuser(&scene.tag));
    let cancelled = thread::scope(|scope| {
        let cancelling = scope.spawn(|| cancel_racing(&application));
        while !cancelling.is_finished() && kills < 40 {
            pass(dice.between(200, 1500));
            let victim = dice.between(0, 2) as usize;
            runs[victim].kill();
            runs[victim] = shards[victim].start();
            kills += 1;
        }
        // Its failure must not leave the other thread waiting for rows to go.
        let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_left(&scene, 0);
        }));
        scene.sql.run("DELETE FROM public.outbox_delayed");
        waited.expect("all rows leave");
        cancelling.join().expect("the cancelled ids")
    });
    for shard in &shards {
        shard.wait_ready();
        shard.command(&["drain"]).expect(0, &[]);
    }
    let records = scene.records();
    let published: BTreeSet<_> = records.iter().map(|it| it.event_id().to_owned()).collect();
    let (moved, gone) = (published.len(), cancelled.len());
    let repeats = records.len() - moved;
    println!("{kills} kills: {gone} cancelled, {moved} published, {repeats} repeated records");
    assert!(gone > 0 && moved >= 2500);
    let mut accounted: Vec<_> = published.into_iter().chain(cancelled).collect();
    accounted.sort();
    assert!(accounted.iter().eq(&BTreeSet::from_iter(all)));
    let rows = scene.sql.number("SELECT count(*) FROM public.outbox");
    assert_eq!(rows as usize, moved);

    // One shard moves the rows of both.
    runs[1].kill();
    scene.sql.run(&scheduling(50, "i", "now()"));
    wait_left(&scene, 0);
}

#[test]
fn an_event_that_was_scheduled_before_the_inbox_forgot_others_is_applied() {
    let scene = Scene::new();
    let walpost = ready(&scene);
    let mut consumer = scene.walpost();
    consumer.outbox(format!(
        "[[consumer]]\nname = '{}'\ntopic = '{}'\nfrom = 'earliest'\nfunction = 'public.on_event'\nkeep = '1s'\n",
        scene.tag,
        scene.topic("order")
    ));
    scene.sql.run(
        "CREATE TABLE public.effect (id text); GRANT ALL ON public.effect TO PUBLIC;
         CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql AS 'INSERT INTO public.effect VALUES ((e).id)';
         ALTER TABLE public.outbox_delayed ADD occurred_at timestamptz DEFAULT now()",
    );
    let delayed = schedule(&scene, 1, "'infinity'").remove(0);
    let _runs = (scene.started(&walpost), consumer.spawn(&["consume"]));
    let plain = scene.insert("a", 1).remove(0);
    let effects = || scene.sql.column("SELECT id FROM public.effect");
    until("a later event is applied and forgotten", 60, || {
        let is_applied = effects() == [&*plain];
        (is_applied && scene.sql.number("SELECT count(*) FROM walpost.inbox") == 0).then_some(())
    });
    let reschedule = "UPDATE public.outbox_delayed SET due_at = occurred_at";
    scene.sql.run(reschedule);
    until("the delayed event is applied", 60, || {
        effects().contains(&delayed).then_some(())
    });
}

#[test]
fn a_million_waiting_rows_are_not_read() {
    // Its own server: other tests' slots would wait for the long transaction, and read its WAL.
    let cluster = Cluster::start("wal_sender_timeout = '10s'");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = ready(&scene);
    let due_at = "now() + interval '1 day' + i * interval '1 s'";
    scene.sql.run(&format!(
        "ALTER TABLE public.outbox_delayed SET (autovacuum_enabled = off); {}",
        scheduling(1_000_000, "i", due_at)
    ));
    let read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'outbox_delayed'";
    let scans = read.replace("seq_tup_read + idx_tup_fetch", "idx_scan");
    let _run = scene.started(&walpost);
    // Without statistics, and then with them.
    for (round, statement) in ["SELECT", "ANALYZE public.outbox_delayed"]
        .iter()
        .enumerate()
    {
        scene.sql.run(statement);
        let before = (scene.sql.number(read), scene.sql.number(&scans));
        let ids = schedule(&scene, 10, "now()");
        assert_eq!(arrived(&scene, 10 * round + 10)[10 * round..], ids);
        pass(10_000);
        let rows = scene.sql.number(read) - before.0;
        let scans = scene.sql.number(&scans) - before.1;
        println!("10 moves and 10 idle seconds: {scans} index scans, {rows} rows read");
        // Each second brings a few scans, and a busy machine needs more seconds. A scan reads about one row.
        assert!(scans > 0 && rows < 50 + 2 * scans);
    }
}

#[test]
fn a_batch_is_not_compared_with_all_due_rows_that_the_statistics_lack() {
    let scene = Scene::new();
    let (walpost, sql) = (ready(&scene), &scene.sql);
    // The trigger reveals the statement of a move.
    sql.run(
        "CREATE TABLE public.seen (statement text);
         CREATE FUNCTION public.note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS
           $$ BEGIN INSERT INTO public.seen VALUES (current_query()); RETURN NULL; END $$;
         CREATE TRIGGER note AFTER DELETE ON public.outbox_delayed EXECUTE FUNCTION public.note()",
    );
    schedule(&scene, 10, "now()");
    let mut run = scene.started(&walpost);
    let statement = until("a batch has moved", 60, || {
        sql.value("SELECT statement FROM public.seen WHERE statement LIKE 'WITH%'")
    });
    run.stop(0);
    let tomorrow = "now() + interval '1 day' + i * interval '1 s'";
    sql.run(&format!(
        "ALTER TABLE public.outbox_delayed SET (autovacuum_enabled = off); {}; ANALYZE public.outbox_delayed; {}",
        scheduling(20_000, "i", tomorrow),
        scheduling(2000, "i", "now()")
    ));
    let explain = format!("SET enable_sort = off; EXPLAIN (ANALYZE, TIMING OFF) {statement}");
    let plan = sql.column(&explain).join("\n");
    assert!(
        plan.contains("Delete on") && !plan.contains("Join Filter"),
        "{plan}"
    );
}
