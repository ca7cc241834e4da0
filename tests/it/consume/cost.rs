//! The statements and blocks that a consumer takes from its database, as `pg_stat_statements` counts them.

use std::{fs, time::Instant};

use regex::Regex;

use super::{FUNCTION, Shop, http::Receiver};
use crate::harness::{Scene, kafka::Kafka, postgres::Cluster, sql::Sql, until, uuid};

const BLOCKS: &str = "shared_blks_hit + shared_blks_read";
const POLL: &str = "query ~ 'WITH RECURSIVE'";

/// Leaves out the periodic statements, whose share depends on the machine's speed.
const OF_EVENTS: &str =
    "query !~ 'WITH RECURSIVE|AS seconds|AS released|sum.held|relation_size|try_advisory|DISCARD'";

pub fn counting_server() -> Cluster {
    Cluster::start("shared_preload_libraries = 'pg_stat_statements'\nautovacuum = off")
}

fn shop_on(cluster: &Cluster, partitions: i32, handler: &str) -> Shop {
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    Shop::on(scene, partitions, "earliest", handler)
}

fn reset(sql: &Sql) {
    sql.run("CREATE EXTENSION IF NOT EXISTS pg_stat_statements; SELECT pg_stat_statements_reset()");
}

fn total(sql: &Sql, what: &str, condition: &str) -> i64 {
    sql.number(&format!(
        "SELECT coalesce(sum({what}), 0) FROM pg_stat_statements WHERE userid = 'walpost'::regrole AND {condition}"
    ))
}

/// Stores dead letters of the only consumer. `key` is SQL, which can use their number `n`.
fn add_letters(sql: &Sql, key: &str, status: &str, count: u32) {
    sql.run(&format!(
        "INSERT INTO walpost.consumer_dead_letter (consumer, event_id, partition, \"offset\", key, headers, value, record_at, status)
         SELECT consumer, id, 0, n, ({key})::bytea, jsonb_build_array(ARRAY['event_id', id]), repeat('1', 500)::bytea, now(), '{status}'
         FROM walpost.consumer_position, generate_series(1, {count}) n, concat({key}, '-{status}-', n) id ORDER BY n"
    ));
}

/// Measures single events of a running consumer with one partition. `send` takes an id and a key.
pub fn assert_constant_cost(scene: &Scene, most_statements: i64, send: impl Fn(&str, &str)) {
    let sql = &scene.sql;
    // The least of five leaves out a new connection, and the search for a row that another session has moved.
    let cost = |what: &str, key: &str| {
        let each = (0..5).map(|_| {
            reset(sql);
            send(&uuid(), key);
            until("it has committed", 60, || {
                (total(sql, "calls", "query = 'COMMIT'") > 0).then_some(())
            });
            total(sql, what, OF_EVENTS)
        });
        each.min().unwrap()
    };
    until("an event takes few statements", 60, || {
        (cost("calls", "free") <= most_statements).then_some(())
    });

    add_letters(sql, "'closed' || n", "resolved", 2000);
    for (key, count) in [("'few'", 10), ("'many'", 4000)] {
        add_letters(sql, key, "dead", 1);
        add_letters(sql, key, "held", count);
    }
    sql.run("ANALYZE walpost.consumer_dead_letter");
    let few = cost(BLOCKS, "few");
    let many = cost(BLOCKS, "many");
    assert!(few < 100 && many <= 2 * few, "{few} and {many} blocks");

    // The statistics are those of a mass replay that has ended.
    let usual = cost(BLOCKS, "free");
    sql.run(
        "BEGIN; LOCK walpost.consumer_dead_letter; UPDATE walpost.consumer_dead_letter SET status = 'replaying';
         ANALYZE walpost.consumer_dead_letter; UPDATE walpost.consumer_dead_letter SET status = 'resolved'; COMMIT",
    );
    until("the statistics cost nothing", 60, || {
        // A statement that has waited for the lock may still keep the old index entries.
        sql.run("VACUUM FULL walpost.consumer_dead_letter");
        (cost(BLOCKS, "free") <= 2 * usual).then_some(())
    });

    sql.run("TRUNCATE walpost.consumer_dead_letter");
    let usual = cost(BLOCKS, "free");
    let dump = Sql::new(scene.server.superuser(&scene.tag));
    dump.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
    sql.run(
        "DO $$ DECLARE at tid := (SELECT ctid FROM walpost.consumer_position FOR UPDATE); BEGIN
           SET LOCAL enable_seqscan = off;
           FOR n IN 1..10000 LOOP
             UPDATE walpost.consumer_position SET updated_at = now() WHERE ctid = at RETURNING ctid INTO at;
           END LOOP;
         END $$",
    );
    let aged = cost(BLOCKS, "free");
    let each = sql.rows(&format!(
        "SELECT {BLOCKS}, left(query, 60) FROM pg_stat_statements"
    ));
    assert!(
        aged <= 2 * usual,
        "{aged} blocks, and usually {usual}: {each:?}"
    );
}

#[test]
fn an_event_costs_the_same_behind_held_ones_and_under_an_old_snapshot_on_every_version() {
    let cluster = counting_server();
    let (_receiver, url) = Receiver::start();
    let http = format!("handler = 'http'\nurl = '{url}'");
    for (handler, most_statements) in [(FUNCTION, 9), (&http, 11)] {
        let shop = shop_on(&cluster, 1, handler);
        let mut run = shop.consume();
        assert_constant_cost(&shop.scene, most_statements, |id, key| {
            shop.send(id, key, "{}")
        });
        run.stop(0);
    }
}

#[test]
fn idle_partitions_share_one_poll() {
    let cluster = counting_server();
    let (_receiver, url) = Receiver::start();
    let mut shop = shop_on(&cluster, 12, FUNCTION);
    let (name, topic) = (&shop.scene.tag, shop.scene.topic("order"));
    shop.configure(&format!(
        "{FUNCTION}\n[[consumer]]\nname = '{name}_http'\ntopic = '{topic}'\nfrom = 'earliest'\nhandler = 'http'\nurl = '{url}'"
    ));
    let mut run = shop.walpost.spawn(&["consume", "--all"]);
    until("all partitions are taken over", 60, || {
        (run.log().matches("partition taken over").count() >= 24).then_some(())
    });
    let sql = &shop.scene.sql;
    until("the workers run no statement of their own", 60, || {
        reset(sql);
        until("each consumer has polled twice", 60, || {
            (total(sql, "calls", POLL) >= 4).then_some(())
        });
        (total(sql, "calls", OF_EVENTS) == 0).then_some(())
    });
    run.stop(0);
}

#[test]
fn a_replay_over_http_does_not_search_for_each_event() {
    let cluster = counting_server();
    let (receiver, url) = Receiver::start();
    let shop = shop_on(&cluster, 1, &format!("handler = 'http'\nurl = '{url}'"));
    let sql = &shop.scene.sql;
    let mut run = shop.consume();
    run.wait_says("partition taken over", 60);
    add_letters(sql, "'a'", "dead", 1);
    add_letters(sql, "'a'", "held", 100);
    reset(sql);
    sql.run("SELECT walpost.consumer_ignore(1, 'bad')");
    let began = Instant::now();
    let expected = Vec::from_iter((1..=100).map(|n| format!("a-held-{n}")));
    until("all are applied in order", 60, || {
        (receiver.events() == expected).then_some(())
    });
    let searches = total(sql, "calls", "query ~ 'consumer_release|SKIP LOCKED'");
    // Searches follow the clock, with at most three in a second.
    let most = 3 * (began.elapsed().as_secs() + 2);
    assert!(searches.unsigned_abs() <= most, "{searches} searches");
    run.stop(0);
}

/// A prepared statement keeps its plan while the table grows, so that plan must search by the key at any size.
#[test]
fn plans_without_statistics_search_by_the_key_on_every_version() {
    let scene = Scene::new();
    scene.ready(1);
    let sql = &scene.sql;
    // The statement, the types of its parameters, and the indexes that it may use.
    #[rustfmt::skip]
    let statements = [
        ("versions/read", "text, bytea[], bytea[], text[]", "consumer_version_pkey"),
        ("inbox/unclaim", "text, text[]", "inbox_pkey"),
        ("versions/wake_gap_letters", "text, bytea[], text[], int8[]", "consumer_dead_letter_(gap|pkey)"),
        ("dead_letters/has_due", "text, int4, int8[]", "consumer_dead_letter_(due|gap|holding|passed)"),
    ];
    for table in ["consumer_version", "inbox", "consumer_dead_letter"] {
        sql.run(&format!(
            "ALTER TABLE walpost.{table} SET (autovacuum_enabled = off)"
        ));
    }
    sql.run("SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET jit = off");
    let scan =
        Regex::new(r"(?:Scan (?:Backward )?using|Bitmap Index Scan on|Seq Scan on) (\w+)").unwrap();
    for numbers in ["1, 20", "21, 100", "101, 500", "501, 2000"] {
        sql.run(&format!(
            "WITH e AS (SELECT n, md5(n::text) AS id FROM generate_series({numbers}) n),
               v AS (INSERT INTO walpost.consumer_version SELECT 'c', sha256(id::bytea), 1 FROM e),
               i AS (INSERT INTO walpost.inbox SELECT 'c', id, 0, n, now() FROM e)
             INSERT INTO walpost.consumer_dead_letter (consumer, event_id, partition, \"offset\", key, headers, record_at, status, error_code, version)
             SELECT 'c', id, 0, n, n::text::bytea, '[]', now(), 'pending', 'version_gap', n FROM e"
        ));
        for (name, types, indexes) in statements {
            let file = format!("{}/queries/consumer/{name}.sql", env!("OUT_DIR"));
            let text = fs::read_to_string(file).unwrap();
            let nulls = Vec::from_iter(types.split(',').map(|_| "NULL")).join(", ");
            sql.run(&format!("PREPARE probe ({types}) AS {text}"));
            let plan = sql
                .column(&format!("EXPLAIN EXECUTE probe ({nulls})"))
                .join("\n");
            sql.run("DEALLOCATE probe");
            let allowed = Regex::new(&format!("^{indexes}$")).unwrap();
            let used = Vec::from_iter(scan.captures_iter(&plan));
            assert!(
                !used.is_empty() && used.iter().all(|index| allowed.is_match(&index[1])),
                "{name} at rows {numbers}:\n{plan}"
            );
        }
    }
}
