//! What `replay` and `ignore` do with a selection of a consumer's dead letters.

use serde_json::json;

use super::{FUNCTION, Shop, gaps::HOLD};
use crate::harness::{sql::Sql, until};

/// Stores a dead letter for each row of a query with the columns event, key, status, code and version.
fn store(shop: &Shop, rows: &str) {
    shop.scene.sql.run(&format!(
        r#"INSERT INTO walpost.consumer_dead_letter (consumer, partition, "offset", headers, record_at, event_id, key, status, error_code, version, value)
        SELECT '{}', 0, 0, '[]', now(), event, key::bytea, status, code, version, jsonb_build_object('v', version)::text::bytea
        FROM ({rows}) AS r (event, key, status, code, version)"#,
        shop.scene.tag
    ));
}

const ONE_OF_EACH: &str = "VALUES ('old', 'a', 'dead', 'older_than_inbox', 1), ('new', 'a', 'held', NULL, 2),
    ('gap', 'b', 'pending', 'version_gap', 3), ('late', 'c', 'dead', 'version_late', 1), ('bad', 'd', 'dead', 'P0001', 1)";

fn words(line: &str) -> Vec<&str> {
    ["dead-letters"]
        .into_iter()
        .chain(line.split(' '))
        .collect()
}

#[test]
fn a_selection_retries_only_what_failed_and_an_ignore_can_be_undone_on_every_version() {
    let shop = Shop::with(1, &format!("{FUNCTION}\n{HOLD}"));
    store(&shop, ONE_OF_EACH);
    let verb = |line| shop.walpost.command(&words(line));
    let all = verb("replay --all --limit 1 --json")
        .expect(0, &["--code version_gap"])
        .json();
    assert_eq!(
        all["done"],
        json!([{"id": 5, "status": "replaying", "event_id": "bad"}])
    );
    assert_eq!(
        all["needs_code"],
        json!({"older_than_inbox": 1, "version_gap": 1, "version_late": 1})
    );
    verb("replay --key a").expect(1, &["may apply events twice"]);
    verb("replay --status dead,pending").expect(1, &["left out"]);
    verb("replay --code version_late").expect(0, &["dead letter 4: replaying"]);
    verb("ignore --all --reason old").expect(
        1,
        &[
            "2 ignored events never failed",
            "replay 2 3",
            "still waits",
            "3 ignored, 2 failed or refused",
        ],
    );
    verb("replay --status ignored").expect(1, &["it is ignored"]);
    assert_eq!(
        shop.letters(),
        [
            "old ignored",
            "new ignored",
            "gap ignored",
            "late replaying",
            "bad replaying"
        ]
    );
    let mut run = shop.consume();
    shop.wait_effects(&["late", "bad"]);
    verb("replay 2 1").expect(0, &["2 dead letters: "]);
    shop.wait_effects(&["late", "bad", "old", "new"]);
    shop.scene.sql.run("UPDATE walpost.consumer_dead_letter SET event_id = 'gap@@x', shared_id = 'gap' WHERE id = 3");
    verb("replay --event-id gap").expect(0, &["dead letter 3: pending"]);
    until("it waits for its version again", 60, || {
        let text = "SELECT 1 FROM walpost.consumer_dead_letter WHERE status = 'pending' AND next_retry_at IS NULL";
        shop.scene.sql.value(text)
    });
    verb("replay 3").expect(0, &["dead letter 3"]);
    shop.wait_effects(&["late", "bad", "old", "new", "gap"]);
    run.stop(0);
}

#[test]
fn a_selection_takes_few_statements_and_respects_what_changes_meanwhile() {
    let shop = Shop::new(1);
    let scene = &shop.scene;
    store(
        &shop,
        "SELECT n::text, n::text, 'dead', 'P0001', 1 FROM generate_series(1, 1500) n",
    );
    scene.sql.run(&format!(
        "INSERT INTO walpost.consumer_position (consumer, partition, topic, next_offset, token) VALUES ('{}', 0, 't', 0, 0)",
        scene.tag
    ));
    let other = Sql::new(scene.server.superuser(&scene.tag));
    other.run(
        "BEGIN; SELECT walpost.consumer_ignore(1, 'not wanted');
        UPDATE walpost.consumer_dead_letter SET error_code = 'version_late' WHERE id = 2;
        UPDATE walpost.consumer_dead_letter SET status = 'resolved' WHERE id IN (3, 1400)",
    );
    let mut run = shop.walpost.spawn(&words("replay --all --json"));
    until("the replay waits", 60, || {
        scene.sql.value("SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'")
    });
    other.run("COMMIT");
    run.expect_end(1, &["2 failed or refused"], 60);
    assert_eq!(
        shop.letters()[..4],
        ["1 ignored", "2 dead", "3 resolved", "4 replaying"]
    );
    let audited = "SELECT count(*) || ' ' || (count(DISTINCT xmin::text) < 10) FROM walpost.audit_log WHERE verb = 'replay'";
    assert_eq!(scene.sql.column(audited), ["1496 true"]);
}

#[test]
fn the_guard_advises_a_command_that_reaches_its_dead_letter() {
    let shop = Shop::with(
        1,
        &format!("{FUNCTION}\n{HOLD}\n[dead_letters.guard]\ncount = 1\nwithin = \"1h\""),
    );
    let (bad, late) = (r#"{"v": 1, "fails": "P0001"}"#, r#"{"v": -1}"#);
    for (id, payload) in [("1", bad), ("2", bad), ("3", late)] {
        shop.send(id, id, payload);
    }
    shop.walpost
        .command(&["consume"])
        .expect(5, &["dead letter 2 is", "replay --all"]);
    shop.scene.sql.run("INSERT INTO mended VALUES ('1'), ('2')");
    shop.walpost.command(&words("replay --all")).expect(0, &[]);
    shop.send("4", "4", late);
    shop.send("5", "5", late);
    shop.walpost
        .command(&["consume"])
        .expect(5, &["list --code version_late"]);
}

#[test]
fn undoing_an_ignore_restores_the_wait_for_a_version() {
    let shop = Shop::with(1, &format!("{FUNCTION}\n{HOLD}"));
    let send = |version: &str| shop.send(version, "k", &format!(r#"{{"v": {version}}}"#));
    ["1", "4", "3"].into_iter().for_each(send);
    let mut run = shop.consume();
    shop.wait_letters(&["4 pending", "3 pending"]);
    let verb = |line| shop.walpost.command(&words(line));
    verb("ignore --all --reason mistake").expect(0, &["replay 1 2 --config"]);
    verb("replay 1 2").expect(0, &["2 dead letters: 2 pending"]);
    send("2");
    shop.wait_effects(&["1", "2", "3", "4"]);
    run.stop(0);
}

#[test]
fn a_replay_that_the_version_check_skips_is_called_stale() {
    let shop = Shop::with(1, &format!("{FUNCTION}\nversion = \"payload->v\""));
    store(
        &shop,
        "VALUES ('old', 'a', 'ignored', 'P0001', 1), ('other', 'b', 'ignored', 'P0001', 1)",
    );
    shop.send("new", "a", r#"{"v": 2}"#);
    let mut run = shop.consume();
    shop.wait_effects(&["new"]);
    let replayed = shop.walpost.command(&words("replay 1 2"));
    replayed.expect(0, &["dead letter 1: stale", "1 applied, 1 stale"]);
    assert_eq!(shop.effects(), ["new", "other"]);
    run.stop(0);
}

#[test]
fn a_replay_waits_for_one_busy_partition_at_a_time_on_every_version() {
    let shop = Shop::new(1);
    let scene = &shop.scene;
    store(
        &shop,
        "SELECT n::text, n::text, 'dead', 'P0001', 1 FROM generate_series(1, 3) n",
    );
    scene.sql.run(&format!(
        "UPDATE walpost.consumer_dead_letter SET partition = id % 2;
        INSERT INTO walpost.consumer_position (consumer, partition, topic, next_offset, token)
        SELECT '{}', n, 't', 0, 0 FROM generate_series(0, 1) n;
        ALTER TABLE walpost.audit_log ADD lock_timeout text DEFAULT current_setting('lock_timeout')",
        scene.tag
    ));
    let batch = Sql::new(scene.server.superuser(&scene.tag));
    batch.run("BEGIN; SELECT FROM walpost.consumer_position WHERE partition = 0 FOR UPDATE");
    let mut run = shop.walpost.spawn(&words("replay --all"));
    shop.wait_letters(&["1 replaying", "2 dead", "3 replaying"]);
    batch.run("COMMIT");
    run.expect_end(0, &["3 dead letters: 3 replaying"], 60);
    let patient = "SELECT count(*) FROM walpost.audit_log WHERE verb = 'replay' AND lock_timeout::interval > '1 minute'";
    assert_eq!(scene.sql.number(patient), 3);
}
