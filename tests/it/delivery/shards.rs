//! Several publishers share a table by the hash of the key.

mod groups;
mod renumbering;

use std::collections::{BTreeSet, HashMap};

use walpost::core::wal::position::Position;

use crate::{
    checker::{Verdict, judge},
    harness::{Run, Scene, Walpost, records::Record, until},
};

const KEYS: u64 = 12;

/// The same file for all shards, but for the port.
fn shards(base: &Walpost, count: usize) -> Vec<Walpost> {
    let shard = |number| {
        let mut shard = base.twin();
        shard.environment("WALPOST_POSTGRES__SHARD", &format!("{number}/{count}"));
        shard
    };
    (1..=count).map(shard).collect()
}

/// `None`: the server has no row filters, which `init` has said.
fn base(scene: &Scene) -> Option<Walpost> {
    scene.create_table("jsonb");
    let walpost = scene.walpost();
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        let init = shards(&walpost, 2)[0].command(&["init"]);
        init.expect(2, &["PostgreSQL 15", "postgres.shard"]);
        return None;
    }
    Some(walpost)
}

/// Two rows of each key, in one transaction.
fn write(scene: &Scene) {
    let rows = (0..KEYS).map(|key| scene.rows(&format!("key-{key}"), 2, 0));
    scene.sql.run(&rows.collect::<Vec<_>>().join("; "));
}

fn start(shards: &[Walpost]) -> Vec<Run> {
    let runs = shards.iter().map(Walpost::start).collect();
    shards.iter().for_each(Walpost::wait_ready);
    runs
}

fn drain(shards: &[Walpost]) {
    let mut drains: Vec<_> = shards.iter().map(|one| one.spawn(&["drain"])).collect();
    for drain in &mut drains {
        drain.expect_end(0, &["is drained"], 60);
    }
}

/// Every committed row has arrived, in the order of its key. Of a position only the commit is the
/// same in all shards: the server does not tell how many rows its filter left out.
#[track_caller]
fn judged(scene: &Scene) -> Verdict {
    let mut arrived: Vec<_> = scene.records().iter().map(Record::arrived).collect();
    let mut commits = HashMap::new();
    for record in &mut arrived {
        if let Some(Position { commit, .. }) = record.position.take() {
            let first = *commits.entry(record.id.clone()).or_insert(commit);
            assert_eq!(first, commit, "{record}");
        }
    }
    let verdict = judge(&scene.committed(), &arrived);
    assert!(verdict.is_clean() && verdict.committed > 0, "{verdict}");
    verdict
}

/// The ids of the findings about shards that do not pass, each with its level.
fn findings(walpost: &Walpost) -> Vec<String> {
    let found = walpost.command(&["check", "--json"]).json();
    let found = found.as_array().expect("findings").iter();
    let text = |value: &serde_json::Value| value.as_str().expect("a text").to_owned();
    found
        .map(|one| format!("{} {}", text(&one["level"]), text(&one["id"])))
        .filter(|one| one.contains(" shard.") && !one.starts_with("pass"))
        .collect()
}

/// The rows of shard `number` of two, by the manual's expression.
fn of_shard(number: u8) -> String {
    let hash = "(hash_array(ARRAY[aggregate_id]) & 2147483647) % 4 + 1";
    assert!(include_str!("../../../docs/how-to/shards.md").contains(hash));
    format!("outbox WHERE {} = {number}", hash.replace("% 4", "% 2"))
}

#[test]
fn each_row_has_one_shard_in_the_stream_and_in_the_table_on_every_version() {
    let scene = Scene::new();
    let Some(base) = base(&scene) else { return };
    scene.create_topic("order", 2, &[]);
    let shards = shards(&base, 2);
    let init = ["init", "--include-existing", "--detach"];
    write(&scene);
    shards[0].command(&init).expect(0, &["shard 2/2"]);
    assert_eq!(findings(&shards[0]), ["fail shard.missing"]);
    shards[1].command(&init).expect(0, &[]);
    let mut runs = start(&shards);
    drain(&shards);
    write(&scene);
    scene.insert_row(&[("aggregate_id", "NULL")]);
    drain(&shards);
    assert_eq!(judged(&scene).repeats, 0);
    assert!(findings(&shards[0]).is_empty());

    let select = |number| format!("SELECT event_id::text FROM {}", of_shard(number));
    let ids = |number| BTreeSet::from_iter(scene.sql.column(&select(number)));
    let (first, second) = (ids(1), ids(2));
    for ids in [&first, &second] {
        let (mut committed, mut records) = (scene.committed(), scene.records());
        committed.retain(|event| ids.contains(&event.id));
        records.retain(|record| ids.contains(record.event_id()));
        let arrived: Vec<_> = records.iter().map(Record::arrived).collect();
        let with_positions = judge(&committed, &arrived);
        assert!(with_positions.is_clean(), "{with_positions}");
    }
    let published = shards[0].metric("walpost_events_published_total", "");
    assert_eq!(published, Some(first.len() as f64));
    let other = second.first().expect("a row of the second shard");
    let resend = ["dead-letters", "resend", "--event-id", other];
    shards[0].command(&resend).expect(1, &["another shard"]);

    let replay = ["replay", "--table", "public.outbox", "--from-seq", "1"];
    shards[0].command(&replay).expect(0, &["shard 1/2 only"]);
    let records = scene.records().into_iter();
    let replayed = records.filter(|record| record.header("walpost_replay") == Some("replay"));
    let replayed: BTreeSet<_> = replayed.map(|r| r.event_id().to_owned()).collect();
    assert_eq!(replayed, first);

    runs[1].stop(0);
    let slot = format!("{}_shard_2_of_2", scene.tag);
    until("the slot is released", 60, || {
        scene.slot_named(&slot)?.active_pid.is_none().then_some(())
    });
    assert_eq!(findings(&shards[0]), ["warn shard.unread"]);
    scene
        .sql
        .run(&format!("SELECT pg_drop_replication_slot('{slot}')"));
    write(&scene);
    assert_eq!(findings(&shards[0]), ["fail shard.missing"]);
    shards[1].command(&["recover", "--detach"]).expect(0, &[]);
    let _second = start(&shards[1..]);
    drain(&shards);
    judged(&scene);
}

/// Publishes until each recorded slot has a mark behind all rows.
fn publish(scene: &Scene, shards: &[Walpost]) {
    until("the slots have passed all rows", 90, || {
        let mut runs = start(shards);
        drain(shards);
        runs.iter_mut().for_each(|run| run.stop(0));
        let passed = "SELECT count(*) FROM walpost.mark WHERE lsn <= (SELECT min(confirmed_lsn) FROM walpost.slot)
            AND xid > ALL (SELECT walpost.writer(xmin) FROM outbox) AND xid > ALL (SELECT since_xid FROM walpost.covered)";
        (scene.sql.number(passed) > 0).then_some(())
    });
}

#[test]
fn clean_up_waits_for_every_shard_and_keeps_what_a_late_one_never_had() {
    let scene = Scene::new();
    let Some(mut base) = base(&scene) else { return };
    scene.create_topic("order", 1, &[]);
    base.set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "");
    let shards = shards(&base, 2);
    let rows = || scene.sql.number("SELECT count(*) FROM outbox");
    let batch = 2 * KEYS as i64;
    shards[0].init();
    write(&scene);
    publish(&scene, &shards[..1]);
    let held = shards[0].command(&["cleanup"]);
    held.expect(0, &["shard 2/2 holds"]);
    assert_eq!(rows(), batch);

    shards[1].init();
    write(&scene);
    publish(&scene, &shards);
    shards[0].command(&["cleanup"]).expect(0, &[]);
    let left = "SELECT count(*) || ' up to ' || max(seq) FROM outbox";
    assert_eq!(scene.sql.column(left), [format!("{batch} up to {batch}")]);

    write(&scene);
    publish(&scene, &shards);
    let drop = format!(
        "SELECT pg_drop_replication_slot('{}_shard_2_of_2')",
        scene.tag
    );
    until("the slot is dropped", 60, || scene.sql.try_rows(&drop).ok());
    let held = shards[0].command(&["cleanup"]);
    held.expect(0, &["shard 2/2 holds"]);
    assert_eq!(rows(), 2 * batch);
}

#[test]
fn a_slot_that_is_only_named_like_a_shard_has_all_rows_and_cleans_up() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost
        .set("postgres.slot", format!("{}_shard_2_of_4", scene.tag))
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "");
    walpost.init();
    write(&scene);
    publish(&scene, std::slice::from_ref(&walpost));
    judged(&scene);
    assert!(findings(&walpost).is_empty());
    walpost.command(&["cleanup"]).expect(0, &[]);
    assert_eq!(scene.sql.number("SELECT count(*) FROM outbox"), 0);
}

#[test]
fn keys_of_common_types_are_divided_and_others_refused_on_every_version() {
    let scene = Scene::new();
    let Some(mut base) = base(&scene) else { return };
    scene.sql.run(
        "CREATE DOMAIN code AS text;
         ALTER TABLE outbox ADD \"Id\" varchar(9) COLLATE \"C\", ADD document json, ADD code code",
    );
    for (key, why) in [
        ("document", "hash function"),
        ("document->id", "jsonb column"),
        ("code", "user-defined type"),
        ("", "has none"),
    ] {
        base.set("outbox.key", key);
        shards(&base, 2)[0].command(&["init"]).expect(2, &[why]);
    }
    base.unset("outbox.key").set("outbox.messages", true);
    let init = shards(&base, 2)[0].command(&["init"]);
    init.expect(2, &["filters no messages"]);
    assert_eq!(scene.sql.number("SELECT count(*) FROM pg_publication"), 0);

    // Each key gets one of four shards, which is also what `check` has to notice.
    base.unset("outbox.messages")
        .set("outbox.where", "event_type = 'T' OR event_type = 'U'");
    let mut all = Vec::new();
    for (index, key) in ["event_id", "seq", "Id", "payload->order->id"]
        .into_iter()
        .enumerate()
    {
        base.set("outbox.key", key);
        let shard = shards(&base, 4).swap_remove(index);
        shard.init();
        all.push(shard);
    }
    scene.sql.run(
        "INSERT INTO outbox (aggregate_type, event_type, \"Id\", payload)
         SELECT 'order', CASE WHEN i % 5 = 0 THEN 'X' ELSE 'T' END, i, jsonb_build_object('order', jsonb_build_object('id', i))
         FROM generate_series(1, 500) i",
    );
    for number in 1..=4 {
        let name = format!("{}_shard_{number}_of_4", scene.tag);
        let rows = scene.sql.number(&format!(
            "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('{name}', NULL, NULL, 'proto_version', '1', 'publication_names', '{name}')
             WHERE get_byte(data, 0) = ascii('I')"
        ));
        assert!(
            (50..150).contains(&rows),
            "shard {number} has {rows} of 400"
        );
    }
    assert_eq!(findings(&all[0]), ["fail shard.differs"]);
}

#[test]
fn the_query_of_each_take_over_is_too_cheap_to_be_compiled() {
    let scene = Scene::new();
    scene.ready(1);
    let query = walpost::postgres::slot::shards::query("");
    let explain = format!("EXPLAIN (FORMAT JSON) {query}");
    let plan = scene.sql.value(&explain).expect("a plan");
    let plan: serde_json::Value = serde_json::from_str(&plan).unwrap();
    let cost = plan[0]["Plan"]["Total Cost"].as_f64().unwrap();
    // The default of jit_above_cost.
    assert!(cost < 100_000.0, "{cost}");
}
