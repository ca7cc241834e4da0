//! However many and however large letters are: the publisher starts, goes on, and stays small.

use super::{heal, patient, seq, small_topic};
use crate::harness::{
    Scene, pass,
    proxy::{Proxy, Side},
    sql::Sql,
    until,
};

/// So many letters as a publisher would write them; columns as SQL, of `i`.
fn write(scene: &Scene, count: u64, topic: &str, status: &str, class: &str, key: &str, bytes: u64) {
    scene.sql.run(&format!(
        "INSERT INTO walpost.dead_letter (slot, outbox, event_id, position_lsn, position_ordinal, committed_at, topic, key, headers, record_ms,
           payload, status, error_class, first_failed_at, life)
         SELECT '{}', 'public.outbox', 'e' || i, '0/1', i, now(), '{}', {key}, '[]', 1000, convert_to(repeat('x', {bytes}), 'UTF8'), '{status}',
           '{class}', now(), 1 FROM generate_series(1, {count}) i",
        scene.tag,
        scene.topic(topic)
    ));
}

#[test]
fn letters_of_a_topic_that_is_back_are_due_in_batches_while_others_flow() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let walpost = patient(&scene);
    walpost.init();
    let count = 12_000;
    write(
        &scene,
        count,
        "back",
        "dead",
        "setup",
        "convert_to('k' || i, 'UTF8')",
        1,
    );
    let mut run = scene.started(&walpost);
    until("all their keys are known", 60, || {
        (walpost.metric("walpost_held_keys", "") == Some(count as f64)).then_some(())
    });
    scene.create_topic("back", 1, &[]);
    until("two batches are due", 60, || {
        let left = "SELECT count(*) FROM walpost.dead_letter WHERE status = 'dead'";
        (scene.sql.number(left) <= count as i64 - 1_000).then_some(())
    });
    scene.insert("k", 1);
    scene.wait_records(1);
    scene.kafka.wait(&scene.topic("back"), 1, 60);
    run.stop(0);
}

#[test]
fn a_large_replay_does_not_count_all_open_dead_letters_for_each_page() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    let proxy = Proxy::new(scene.server.socket_address());
    let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
    walpost.set("postgres.url", url);
    proxy.trap("no statement has these words", Side::Before);
    write(&scene, 21_000, "order", "replaying", "event", "NULL", 1);
    let mut run = scene.started(&walpost);
    until("a poll counts only the held ones", 60, || {
        let mut statements = proxy.statements().into_iter();
        let counts_held = |it: String| it.contains("status = 'held' GROUP BY status");
        statements.any(counts_held).then_some(())
    });
    scene
        .sql
        .run("DELETE FROM walpost.dead_letter WHERE id IN (SELECT id FROM walpost.dead_letter WHERE id > 2000 FOR UPDATE SKIP LOCKED)");
    until("the last count is exact", 60, || {
        (walpost.metric("walpost_dead_letters", "replaying") == Some(0.0)).then_some(())
    });
    run.stop(0);
}

#[test]
fn large_letters_are_read_as_memory_allows() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    walpost.set("delivery.in_flight_bytes", "4MiB");
    heal(&scene);
    write(&scene, 80, "order", "replaying", "event", "NULL", 900_000);
    let mut run = scene.started(&walpost);
    until("all are sent", 60, || {
        let resolved = "SELECT count(*) FROM walpost.dead_letter WHERE status = 'resolved'";
        (scene.sql.number(resolved) == 80).then_some(())
    });
    let peak = run.peak_data() >> 20;
    assert!(peak < 80, "{peak} MiB");
    run.stop(0);
}

#[test]
fn large_events_that_are_sent_once_more_are_read_as_memory_allows() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    walpost.set("delivery.in_flight_bytes", "4MiB");
    write(&scene, 20, "order", "ignored", "event", "NULL", 12_000_000);
    scene
        .sql
        .run("SELECT walpost.resend(event_id) FROM walpost.dead_letter");
    let mut run = scene.started(&walpost);
    until("all were tried", 60, || {
        let left = "SELECT count(*) FROM walpost.dead_letter WHERE status = 'replaying'";
        (scene.sql.number(left) == 0).then_some(())
    });
    let peak = run.peak_data() >> 20;
    assert!(peak < 80, "{peak} MiB");
    run.stop(0);
}

#[test]
fn a_giant_row_costs_twice_its_bytes_for_a_moment() {
    const BYTES: u64 = 64_000_000;
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    let mut run = scene.started(&walpost);
    let before = run.peak_memory();
    let payload = format!("jsonb_build_object('x', repeat('x', {BYTES}))");
    scene.insert_row(&[("payload", &payload)]);
    let is_whole = |attempts: u32| {
        let whole = format!(
            "SELECT count(*) FROM walpost.dead_letter d JOIN outbox o ON o.event_id::text = d.event_id
             WHERE d.payload = convert_to(o.payload::text, 'UTF8') AND d.status <> 'replaying' AND d.attempts = {attempts}"
        );
        until(
            format!("its dead letter has {attempts} attempts"),
            60,
            || (scene.sql.number(&whole) == 1).then_some(()),
        );
    };
    is_whole(0);
    scene
        .sql
        .run("SELECT walpost.replay(id) FROM walpost.dead_letter");
    is_whole(1);
    let cost = run.peak_memory() - before;
    assert!(cost < BYTES * 5 / 2, "{cost} bytes");
    run.stop(0);
}

#[test]
fn a_due_letter_that_somebody_has_locked_is_not_looked_for_without_a_pause() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    let proxy = Proxy::new(scene.server.socket_address());
    let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
    walpost.set("postgres.url", url);
    proxy.trap("no statement has these words", Side::Before);
    write(&scene, 1, "order", "pending", "event", "NULL", 1);
    scene
        .sql
        .run("UPDATE walpost.dead_letter SET next_retry_at = now()");
    let operator = Sql::new(scene.server.superuser(&scene.tag));
    operator.run("BEGIN; SELECT walpost.ignore(id, 'looking') FROM walpost.dead_letter");
    let mut run = scene.started(&walpost);
    // Each poll takes the fence once.
    let polls = || {
        let statements = proxy.statements().into_iter();
        statements.filter(|it| it.contains("FOR KEY SHARE")).count()
    };
    let before = until("a poll", 60, || Some(polls()).filter(|count| *count > 0));
    pass(3_000);
    let count = polls() - before;
    println!("{count} polls in 3 s");
    assert!(count < 15);
    // It is its turn as soon as nobody holds it.
    operator.run("COMMIT");
    until("the operator's word counts", 60, || {
        (walpost.metric("walpost_dead_letters", "ignored") == Some(1.0)).then_some(())
    });
    run.stop(0);
}

#[test]
fn many_keys_are_released_in_order_with_half_a_round_trip_each() {
    const KEYS: u64 = 1_000;
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    heal(&scene);
    let proxy = Proxy::new(scene.server.socket_address());
    walpost.set(
        "postgres.url",
        scene.server.url_at("127.0.0.1", proxy.port, &scene.tag),
    );
    let key = format!("convert_to('k' || i % {KEYS}, 'UTF8')");
    write(&scene, 3 * KEYS, "order", "dead", "event", &key, 1);
    scene.sql.run(&format!(
        "UPDATE walpost.dead_letter SET payload = convert_to(json_build_object('seq', (id - 1) / {KEYS})::text, 'UTF8');
         UPDATE walpost.dead_letter SET status = 'held', error_class = NULL WHERE id > {KEYS}"
    ));
    let mut run = scene.started(&walpost);
    proxy.keep_distance(2);
    let before = proxy.round_trips();
    scene
        .sql
        .run("SELECT walpost.replay(id) FROM walpost.dead_letter WHERE status = 'dead'");
    until("all are published", 60, || {
        let open = "SELECT count(*) FROM walpost.dead_letter WHERE status <> 'resolved'";
        (scene.sql.number(open) == 0).then_some(())
    });
    let trips = proxy.round_trips() - before;
    println!("{trips} round trips");
    assert!(trips <= KEYS / 2);
    let mut records = scene.records();
    records.sort_by(|a, b| a.key.cmp(&b.key));
    let seqs: Vec<_> = records.iter().map(seq).collect();
    assert_eq!(seqs, [0, 1, 2].repeat(KEYS as usize));
    run.stop(0);
}

/// Writes 1,000 open dead letters after the statistics were made of resolved ones.
fn write_unknown_to_statistics(scene: &Scene, status: &str, key: &str) {
    let sql = &scene.sql;
    sql.run("ALTER TABLE walpost.dead_letter SET (autovacuum_enabled = off)");
    write(
        scene,
        5000,
        "order",
        "resolved",
        "setup",
        "i::text::bytea",
        1,
    );
    sql.run(
        "UPDATE walpost.dead_letter SET life = 0, event_id = NULL; ANALYZE walpost.dead_letter",
    );
    write(scene, 1000, "order", status, "setup", key, 1);
}

fn assert_compares_few_rows(sql: &Sql, statement: &str) {
    let plan = sql.column(&format!("EXPLAIN (ANALYZE, TIMING OFF) {statement}"));
    for line in &plan {
        let removed = line.split_once("Removed by Join Filter: ");
        let removed = removed.map_or(0, |(_, count)| count.parse().expect("a number"));
        assert!(removed < 50_000_u64, "{}", plan.join("\n"));
    }
}

#[test]
fn keys_are_not_compared_with_all_open_letters_that_the_statistics_lack() {
    let scene = Scene::new();
    scene.walpost().init();
    let sql = &scene.sql;
    write_unknown_to_statistics(&scene, "dead", "(i % 500)::text::bytea");
    sql.run("UPDATE walpost.dead_letter SET order_by = id WHERE status = 'dead'");
    // The second dead letters of 400 keys.
    let ids = sql.column(
        "SELECT id FROM walpost.dead_letter WHERE status = 'dead' AND position_ordinal > 600",
    );
    let unrank = include_str!("../../../sql/queries/dead_letters/unrank.sql");
    let ids = format!("'{{{}}}'::bigint[]", ids.join(","));
    assert_compares_few_rows(sql, &unrank.replace("$1", &ids));
    let ranked = "SELECT count(order_by) FROM walpost.dead_letter";
    assert_eq!(sql.number(ranked), 200);
}

#[test]
fn resends_are_not_compared_with_all_held_letters_that_the_statistics_lack() {
    let scene = Scene::new();
    scene.walpost().init();
    let sql = &scene.sql;
    write_unknown_to_statistics(&scene, "held", "i::text::bytea");
    sql.run(
        "INSERT INTO walpost.dead_letter (slot, outbox, event_id, status, error_class)
         SELECT slot, outbox, event_id, 'held', 'resend' FROM walpost.dead_letter WHERE status = 'held' LIMIT 200",
    );
    let release = include_str!("../../../sql/queries/dead_letters/release_resends.sql");
    let release = release.replace("$1", &format!("'{}'", scene.tag));
    assert_compares_few_rows(sql, &release);
}
