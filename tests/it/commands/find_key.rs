//! `walpost find --key`: the newest events of one aggregate.

use serde_json::{Value, json};

use crate::{
    commands::{
        find::{publish, with_limit_on_bytes},
        from_slot::advance,
    },
    harness::{Scene, Walpost, sql::Sql},
};

#[track_caller]
fn find(walpost: &Walpost, key: &str, code: i32) -> Value {
    let found = walpost.command(&["find", "--key", key, "--json"]);
    found.expect(code, &[]).json()
}

fn states(answer: &Value) -> Value {
    let events = answer["events"].as_array().expect("events").iter();
    events
        .map(|it| json!([it["event_id"], it["state"], it["proof"]]))
        .collect()
}

#[test]
fn each_event_of_a_key_has_its_own_state() {
    let scene = Scene::new();
    let mut walpost = with_limit_on_bytes(&scene);
    scene.create_topic("payment", 2, &[]);
    let of_type = |kind| scene.insert_row(&[("aggregate_id", "'4711'"), ("aggregate_type", kind)]);
    let expired = scene.insert("4711", 2);
    scene.insert("other", 21);
    let kept = of_type("'order'");
    let payment = of_type("'payment'");
    let refused = of_type("'no topic'");
    publish(&scene, &walpost);
    scene.kafka.delete_records(&scene.topic("order"), 2);
    let lost = of_type("'payment'");
    advance(&scene, &scene.tag);
    let waiting = scene.insert("4711", 2);

    let answer = find(&walpost, "4711", 3);
    let states = states(&answer);
    let states = states.as_array().expect("states");
    assert_eq!(
        states[..6],
        [
            json!([waiting[1], "waiting", "slot"]),
            json!([waiting[0], "waiting", "slot"]),
            json!([lost, "missing", "slot"]),
            json!([refused, "dead_letter", "dead_letter"]),
            json!([payment, "published", "record"]),
            json!([kept, "published", "record"]),
        ]
    );
    for (event, id) in answer["events"].as_array().expect("events")[6..]
        .iter()
        .rev()
        .zip(&expired)
    {
        assert_eq!(*event, walpost.command(&["find", id, "--json"]).json());
    }
    assert_eq!((states.len(), &answer["is_complete"]), (8, &json!(true)));

    let many = find(&walpost, "other", 0);
    assert_eq!(many["events"].as_array().map(Vec::len), Some(20));
    assert_eq!(many["has_older_events"], true);
    walpost
        .command(&["find", "4711"])
        .expect(3, &["walpost find --key 4711"]);
    walpost
        .command(&["find", "--key", "o'ha"])
        .expect(3, &["no event with this key"]);
    walpost.set("outbox.key", "");
    walpost
        .command(&["find", "--key", "4711"])
        .expect(2, &["has a key"]);
}

#[test]
fn a_table_that_cannot_be_searched_in_time_is_named_and_left_alone() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.tables(&["public.invoices", "public.outbox"]).init();
    let id = scene.insert("4711", 1).remove(0);
    let migration = Sql::new(scene.server.superuser(&scene.tag));
    migration.run("BEGIN; LOCK public.invoices");
    let found = walpost.command(&["find", "--key", "4711"]);
    found.expect(3, &["cut short", "table public.invoices", &id, "waiting"]);
    let waiting =
        "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'public.invoices'::regclass
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    assert_eq!(scene.sql.number(waiting), 0);
}

#[test]
fn a_key_is_found_with_any_shard() {
    let scene = Scene::new();
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        return;
    }
    scene.create_topic("order", 1, &[]);
    let shards = ["1/2", "2/2"].map(|shard| {
        let mut walpost = scene.walpost();
        walpost.set("postgres.shard", shard).init();
        walpost
    });
    let id = scene.insert("a", 1).remove(0);
    for walpost in &shards {
        assert_eq!(
            states(&find(walpost, "a", 0)),
            json!([[id, "waiting", "slot"]])
        );
    }
    let rows = shards.map(|walpost| {
        let replay = walpost.command(&["replay", "--where", "true", "--dry-run", "--json"]);
        replay.expect(0, &["each other --shard"]).json()["rows"].as_u64()
    });
    assert_eq!(rows.into_iter().sum::<Option<u64>>(), Some(1));
}
