//! One session of ours stands still, at a lock or because nothing comes any more, and the process lives:
//! events go on, and no sessions pile up on the server.

use std::{collections::BTreeSet, sync::mpsc, thread, time::Instant};

use crate::harness::{
    Run, Scene,
    kafka::Kafka,
    postgres::Cluster,
    proxy::{Proxy, Side},
    sql::Sql,
    until,
};

/// What makes a publisher come to a statement.
#[derive(Clone, Copy, Debug, PartialEq)]
enum When {
    /// Its side connection is lost.
    Side,
    /// All its connections are.
    All,
    /// An event becomes a dead letter.
    Letter,
    AllAndLetter,
}

/// Statements at which one connection falls silent, while the others live.
const PLACES: [(When, &str, Side); 10] = [
    (When::Side, "LISTEN", Side::Before),
    (When::Side, "LISTEN", Side::After),
    (When::Side, "'synchronous_standby_names'", Side::Before),
    (When::All, "hashtext('walpost'), ", Side::After),
    (When::All, "epoch = epoch + 1, updated_at", Side::Before),
    (When::All, "epoch = epoch + 1, updated_at", Side::After),
    (When::All, "START_REPLICATION", Side::Before),
    (When::All, "START_REPLICATION", Side::After),
    (When::Letter, "INTO walpost.dead_letter", Side::Before),
    (When::Letter, "INTO walpost.dead_letter", Side::After),
];

/// Events go on although the connection that sends these words falls silent. Returns whether one did, and what was sent
/// since, without the parts that differ between scenes.
fn lives_on(when: When, words: &str, side: Side) -> (bool, BTreeSet<String>) {
    let scene = Scene::new();
    let proxy = Proxy::new(scene.server.socket_address());
    let mut walpost = scene.ready(1);
    let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
    walpost.set("postgres.url", url);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    let all = format!(
        "FROM pg_stat_activity WHERE application_name = 'walpost:{}'",
        scene.tag
    );
    let side_connection = format!("{all} AND backend_type = 'client backend'");
    let check = format!(
        "SELECT max(query_start) {side_connection} AND state = 'idle' AND query LIKE '%WITH wanted%'"
    );
    // Right behind a check the end of the connection is noticed by itself, not by the next one.
    let before = scene.sql.value(&check);
    scene.insert("a", 1);
    until("a check", 15, || {
        scene
            .sql
            .value(&check)
            .filter(|at| Some(at) != before.as_ref())
    });
    proxy.trap_one(words, side);
    let end = |sessions| {
        scene
            .sql
            .run(&format!("SELECT pg_terminate_backend(pid) {sessions}"))
    };
    let poison = || scene.insert_row(&[("aggregate_type", "'no such topic!'")]);
    match when {
        When::Side => end(&side_connection),
        When::All | When::AllAndLetter => end(&all),
        When::Letter => {}
    }
    if matches!(when, When::Letter | When::AllAndLetter) {
        poison();
    }
    let began = Instant::now();
    until(format_args!("silence {side:?} {words}"), 30, || {
        // Of all statements a few come only now and then.
        let is_rare = when == When::AllAndLetter && began.elapsed().as_secs() >= 15;
        (is_rare || proxy.is_sprung()).then_some(())
    });
    // Events that are published would not need the connection for dead letters.
    poison();
    scene.insert("a", 1);
    let target = scene.current_lsn();
    until(
        format_args!("events after silence {side:?} {words}"),
        60,
        || {
            run.assert_alive();
            (scene.confirmed() >= target).then_some(())
        },
    );
    let fixed_part = |text: &String| {
        let text = text.replace(&scene.tag, "'");
        let parts = text.split(|c: char| c == '\'' || c.is_ascii_digit());
        parts.max_by_key(|part| part.len()).map(str::to_owned)
    };
    (
        proxy.is_sprung(),
        proxy.statements().iter().filter_map(fixed_part).collect(),
    )
}

#[test]
fn a_connection_that_falls_silent_at_a_statement_is_given_up() {
    thread::scope(|scope| {
        for (when, words, side) in PLACES {
            scope.spawn(move || lives_on(when, words, side));
        }
    });
}

/// The places are all that a publisher is seen to send when it connects again and writes a dead letter.
#[test]
#[ignore = "takes minutes: run it before a release"]
fn a_connection_that_falls_silent_at_any_statement_is_given_up() {
    let (_, statements) = lives_on(When::AllAndLetter, "no statement has this", Side::Before);
    let sides = |words| [Side::Before, Side::After].map(|side| (words, side));
    let places: Vec<_> = statements.iter().flat_map(sides).collect();
    let mut rare = Vec::new();
    for some in places.chunks(20) {
        thread::scope(|scope| {
            let scene = |&(words, side): &(&'_ String, Side)| {
                let words = words.clone();
                scope
                    .spawn(move || (!lives_on(When::AllAndLetter, &words, side).0).then_some(words))
            };
            let scenes: Vec<_> = some.iter().map(scene).collect();
            rare.extend(
                scenes
                    .into_iter()
                    .filter_map(|scene| scene.join().expect("it lives on")),
            );
        });
    }
    println!("{} places; did not come again: {rare:#?}", places.len());
    assert!(places.len() > 2 * PLACES.len() && rare.len() < places.len() / 10);
}

#[test]
fn a_connection_that_falls_silent_while_a_table_is_published_is_given_up() {
    thread::scope(|scope| {
        for words in ["life + 1", "LOCK TABLE", "COPY (", "reached = "] {
            scope.spawn(move || {
                let scene = Scene::new();
                scene.create_table("jsonb");
                scene.create_topic("order", 1, &[]);
                scene.insert("a", 3);
                let mut walpost = scene.walpost();
                walpost
                    .command(&["init", "--include-existing"])
                    .expect(0, &[]);
                let proxy = Proxy::new(scene.server.socket_address());
                let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
                walpost
                    .set("postgres.url", url)
                    .set("postgres.receive_timeout", "3s");
                proxy.trap_one(words, Side::Before);
                let run = scene.started(&walpost);
                assert!(proxy.is_sprung(), "{words}");
                assert!(run.says("of table public.outbox: no answer"), "{words}");
                scene.judge(3);
                until("the silent session has given the table back", 10, || {
                    let lock = "DO $$ BEGIN LOCK TABLE public.outbox NOWAIT; END $$";
                    scene.sql.try_rows(lock).ok()
                });
            });
        }
    });
}

/// More than the reserve's half: the next check wants to write it.
const MUCH: u64 = 40;

#[test]
fn a_lock_on_our_row_holds_back_neither_events_nor_checks() {
    // Its own server: the WAL of other tests would use up the reserve while the row is locked.
    let cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    let other = Sql::new(scene.server.superuser(&scene.tag));
    other.run("BEGIN; SELECT * FROM walpost.slot FOR UPDATE");
    let pid = other.value("SELECT pg_backend_pid()").expect("a pid");
    scene.noise(&scene.sql, MUCH);
    scene.insert("a", 1);
    scene.wait_confirmed(8);
    run.wait_says(&format!("is locked by pid {pid}"), 10);
    other.run("COMMIT");
    scene.noise(&scene.sql, MUCH);
    scene.insert("a", 1);
    scene.wait_confirmed(20);
    run.assert_alive();
}

/// Nothing waits for a standby any more: a test that fails could not tidy up.
struct Back<'a>(&'a Cluster);

impl Drop for Back<'_> {
    fn drop(&mut self) {
        self.0.set("synchronous_standby_names", "''");
    }
}

#[test]
fn while_a_synchronous_standby_is_away_a_publisher_starts_and_a_letter_holds_back_no_check() {
    let cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let back = Back(&cluster);
    cluster.set("synchronous_standby_names", "'elsewhere'");
    let waiting = |count: usize| {
        until(format_args!("{count} commits wait"), 20, || {
            let text = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
            (cluster.server.admin().column(text).len() >= count).then_some(())
        });
    };
    // It holds a lock of the whole server until its commit is over.
    let notified = Sql::new(scene.server.superuser(&scene.tag));
    let notified = thread::spawn(move || notified.run("CREATE TABLE t (); NOTIFY elsewhere"));
    waiting(1);
    scene.sql.run("SET synchronous_commit = local");
    let mut run: Run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(10);
    scene.insert_row(&[("aggregate_type", "'no such topic!'")]);
    waiting(2);
    scene.noise(&scene.sql, MUCH);
    scene.insert("a", 1);
    let ahead = "SELECT 1 FROM walpost.slot WHERE reserved_lsn > pg_current_wal_lsn() + 33000000";
    until("a check raises the reserve", 8, || scene.sql.value(ahead));
    scene.wait_records(2);
    run.assert_alive();
    // The letter's commit has locks that a take-over needs.
    run.kill();
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_records(3);
    run.assert_alive();
    drop(back);
    notified.join().expect("the commit ends");
    scene.wait_confirmed(30);
}

#[test]
fn a_flood_of_notifications_stops_no_event() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    // Publisher and reader are connected to Kafka first, so that only the flood counts against the limit below.
    scene.insert("a", 1);
    let mut tail = scene.kafka.tail(&scene.topic("order"));
    tail.wait(1, 60);
    let (flooding, is_over) = mpsc::channel::<()>();
    let flood = format!(
        "SELECT pg_notify('walpost.slot', '{} 99' || g) FROM generate_series(1, 300) g",
        scene.tag
    );
    let stranger = Sql::new(scene.server.superuser(&scene.tag));
    let flood = thread::spawn(move || {
        while is_over.try_recv() == Err(mpsc::TryRecvError::Empty) {
            stranger.run(&flood);
        }
    });
    run.wait_says("notifications reported a take-over", 20);
    for count in 2..=4 {
        scene.insert("a", 1);
        tail.wait(count, 5);
    }
    drop(flooding);
    flood.join().expect("the flood ends");
    run.assert_alive();
}
