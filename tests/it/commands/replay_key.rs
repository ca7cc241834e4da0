//! `walpost replay --key` and `--where`: the rows of some aggregates.

use serde_json::{Value, json};

use crate::harness::{Scene, Walpost};

#[track_caller]
fn replay(walpost: &Walpost, code: i32, arguments: &[&str]) -> Value {
    let all = [&["replay", "--json"], arguments].concat();
    walpost.command(&all).expect(code, &[]).json()
}

#[test]
fn one_key_comes_again_alone_or_within_a_range_unless_it_is_held() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let _run = scene.started(&walpost);
    let key = r"o'ha\ra";
    let insert = || scene.insert_row(&[("aggregate_id", &format!("$k${key}$k$"))]);
    let first = insert();
    scene.insert("held", 1);
    let second = insert();
    scene.insert_row(&[("headers", "'[1]'"), ("aggregate_id", "'held'")]);
    scene.wait_confirmed(60);
    replay(&walpost, 0, &["--key", key]);
    replay(&walpost, 0, &["--key", key, "--from-seq", "2"]);
    let held = walpost.command(&["replay", "--key", "held"]);
    held.expect(1, &["a dead letter holds this key"]);
    let records = scene.records();
    let again: Vec<_> = records[3..].iter().map(|it| it.event_id()).collect();
    assert_eq!(again, [&first, &second, &second]);
}

#[test]
fn a_key_is_given_as_its_record_has_it_whatever_its_column_is() {
    const UUID: &str = "00000000-0000-4000-8000-00000000000a";
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.sql.run(&format!(
        "ALTER TABLE outbox ADD n int DEFAULT -7, ADD u uuid DEFAULT '{UUID}', ADD b bytea DEFAULT 'ab', ADD d numeric DEFAULT 4.0"
    ));
    scene.insert_row(&[("aggregate_id", "'a'"), ("payload", r#"'{"k": 5}'"#)]);
    scene.insert_row(&[("n", "NULL"), ("u", "NULL"), ("b", "NULL"), ("d", "4")]);
    for (column, encoding, key, rows) in [
        ("n", "text", "-7", 1),
        ("n", "text", "x' OR true --", 0),
        ("u", "text", UUID, 1),
        ("u", "text", "", 0),
        ("b", "text", "ab", 1),
        ("b", "text", r"\x6162", 1),
        ("d", "text", "4", 1),
        ("payload->k", "text", "5", 1),
        ("u", "json", &format!("\"{UUID}\""), 1),
        (
            "n",
            "json-with-schema",
            r#"{"schema":{"type":"int32"},"payload":-7}"#,
            1,
        ),
    ] {
        walpost
            .set("outbox.key", column)
            .set("outbox.key_encoding", encoding);
        let found = replay(&walpost, 0, &["--key", key, "--dry-run", "--force"]);
        assert_eq!(found["rows"], rows, "{column}: {key}");
    }
    walpost.set("outbox.key", "").unset("outbox.key_encoding");
    walpost
        .command(&["replay", "--key", "a"])
        .expect(2, &["have no key"]);
}

#[test]
fn a_topic_separates_aggregates_that_share_a_key() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.create_topic("payment", 1, &[("cleanup.policy", "compact")]);
    let [order, payment] = ["order", "payment"].map(|kind| scene.topic(kind));
    let _run = scene.started(&walpost);
    let of_payment = [("aggregate_type", "'payment'"), ("aggregate_id", "'42'")];
    scene.insert("42", 1);
    scene.insert_row(&of_payment);
    scene.insert_row(&of_payment);
    scene.wait_confirmed(60);
    // The range ends before the newest payment, which matters only for that topic.
    walpost
        .command(&["replay", "--topic", &payment, "--to-seq", "2"])
        .expect(2, &[&format!("--topic={payment} --config ")]);
    walpost
        .command(&["replay", "--topic", &order, "--to-seq", "2"])
        .expect(0, &["published 1 of 1", &format!("topic {order}: 1 row")]);

    scene.insert_row(&[of_payment[0], of_payment[1], ("headers", "'[1]'")]);
    scene.wait_confirmed(60);
    let done = replay(&walpost, 0, &["--key", "42", "--topic", &order]);
    assert_eq!(
        done["topics"],
        json!([{"topic": order, "rows": 1, "exists": null}])
    );
    walpost
        .command(&["replay", "--topic", "misspelt"])
        .expect(0, &["no selected row goes to this topic"]);
    assert_eq!(
        [order, payment].map(|topic| scene.kafka.read(&topic).len()),
        [3, 2]
    );
}

#[test]
fn a_condition_selects_rows_and_cannot_write_or_set_a_compacted_key_back() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[("cleanup.policy", "compact")]);
    let walpost = scene.walpost();
    walpost.init();
    let _run = scene.started(&walpost);
    let [a, b, _] = ["a", "b", "c"].map(|key| scene.insert(key, 2));
    scene.sql.run(
        "CREATE TABLE public.orders AS VALUES ('a'), ('b'); CREATE SEQUENCE public.n;
         GRANT SELECT ON public.orders TO PUBLIC; GRANT ALL ON public.n TO PUBLIC",
    );
    scene.wait_confirmed(60);
    for (condition, code, says) in [
        ("seq = 1", 2, "Select all later rows of these keys"),
        ("true) OR (true", 2, "a ) without its ("),
        ("nonsense = 1", 2, "column \"nonsense\" does not exist"),
        ("aggregate_id IN (TABLE orders)", 2, "with their schema"),
        ("seq", 2, "must be type boolean"),
        ("nextval('public.n') > 0", 1, "read-only"),
        ("false", 0, "no selected row meets the condition"),
    ] {
        walpost
            .command(&["replay", "--where", condition])
            .expect(code, &[says]);
    }
    let either = "aggregate_id = 'a' OR aggregate_id = 'b' -- a ticket";
    let dry = replay(&walpost, 0, &["--where", either, "--key", "b", "--dry-run"]);
    assert_eq!(dry["rows"], 2);
    let of_orders = "outbox.aggregate_id IN (TABLE public.orders)";
    replay(&walpost, 0, &["--where", of_orders, "--from-seq", "2"]);
    replay(&walpost, 0, &["--where", "seq = 1", "--force"]);
    let records = scene.records();
    let again: Vec<_> = records[6..].iter().map(|it| it.event_id()).collect();
    assert_eq!(again, [&a[1], &b[0], &b[1], &a[0]]);
}
