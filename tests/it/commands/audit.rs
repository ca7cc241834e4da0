//! `walpost audit`: each fault is found by its name, and what is no fault raises no alarm.

mod advice;
mod agreement;
mod evidence;
mod relay;
mod repair;

use std::{fs, time::Duration};

use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};
use serde_json::{Map, Value, json};

use crate::{
    commands::{
        find::{publish, with_limit_on_bytes},
        from_slot::advance,
    },
    consume::producer,
    harness::{Scene, Walpost, block_on, kafka::Kafka, pass, postgres::Cluster, records::Record},
};

#[track_caller]
fn audit(walpost: &Walpost, flags: &str, code: i32) -> Value {
    let arguments: Vec<_> = ["audit", "--json"]
        .into_iter()
        .chain(flags.split_whitespace())
        .collect();
    walpost.command(&arguments).expect(code, &[]).json()["outboxes"][0].take()
}

/// The counts of a table that are not 0.
fn counts(outbox: &Value) -> Value {
    let parts = [outbox, &outbox["faults"], &outbox["duplicates"]];
    let all = parts
        .into_iter()
        .flat_map(|part| part.as_object().expect("an object"));
    let all = all
        .filter(|(name, count)| *name != "passes" && count.as_u64().is_some_and(|count| count > 0));
    all.map(|(name, count)| (name.clone(), count.clone()))
        .collect::<Map<_, _>>()
        .into()
}

/// Writes the records to the topic of this aggregate type, as a faulty producer would.
fn produce(scene: &Scene, kind: &str, records: &[Record]) {
    let (producer, topic) = (producer(scene), scene.topic(kind));
    let send = |record: &Record| {
        let headers = record
            .headers
            .iter()
            .fold(OwnedHeaders::new(), |all, (key, value)| {
                let value = value.as_deref();
                all.insert(Header { key, value })
            });
        let mut copy = FutureRecord::<[u8], [u8]>::to(&topic)
            .partition(record.partition)
            .headers(headers);
        (copy.key, copy.payload, copy.timestamp) = (
            record.key.as_deref(),
            record.value.as_deref(),
            record.timestamp,
        );
        producer.send_result(copy).expect("room in the queue")
    };
    for sent in records.iter().map(send).collect::<Vec<_>>() {
        let sent = block_on(async { tokio::time::timeout(Duration::from_secs(60), sent).await });
        sent.expect("in time")
            .expect("an answer")
            .expect("an acknowledgement");
    }
}

/// Inserts a row that the slot passes without a record.
fn lose(scene: &Scene, columns: &[(&str, &str)]) -> String {
    scene.sql.run("BEGIN; SELECT walpost.quiet()");
    let id = scene.insert_row(columns);
    scene.sql.run("COMMIT");
    id
}

fn of_key(records: &[Record], key: &str) -> Vec<Record> {
    let has_key = |record: &&Record| record.key.as_deref() == Some(key.as_bytes());
    records.iter().filter(has_key).cloned().collect()
}

#[test]
fn each_planted_fault_is_found_by_name_in_one_pass_and_in_several() {
    let scene = Scene::new();
    let mut walpost = scene.ready(3);
    let keys = [
        "missing",
        "altered",
        "out_of_order",
        "no_suffix",
        "stale",
        "split",
        "misplaced",
        "repeated",
    ];
    for key in keys {
        scene.insert(key, 4);
    }
    scene.sql.run(
        "INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', nullif(i % 30, 0)::text, 'T', '{}' FROM generate_series(1, 68) i",
    );
    publish(&scene, &walpost);
    assert_eq!(
        counts(&audit(&walpost, "--values", 0)),
        json!({"rows": 100, "found": 100})
    );

    let all = scene.records();
    let is_other = |record: &&Record| {
        !keys
            .iter()
            .any(|key| record.key.as_deref() == Some(key.as_bytes()))
    };
    let (mut records, mut expected): (Vec<_>, Vec<_>) =
        (all.iter().filter(is_other).cloned().collect(), Vec::new());
    for key in keys {
        let own = of_key(&all, key);
        let (order, shown): (&[usize], usize) = match key {
            "missing" => (&[0, 2, 3], 1),
            "out_of_order" => (&[0, 2, 1, 2, 3], 1),
            "no_suffix" => (&[0, 1, 2, 3, 0, 3], 3),
            "stale" => (&[0, 1, 2, 3, 1], 1),
            "misplaced" | "repeated" => (&[0, 1, 2, 3, 2, 3], 3),
            _ => (&[0, 1, 2, 3], 3),
        };
        records.extend(order.iter().map(|at| own[*at].clone()));
        let last = records.last_mut().expect("a record");
        match key {
            "altered" => last.value = Some(b"other".to_vec()),
            "split" => last.partition = (last.partition + 1) % 3,
            "misplaced" => {
                let position = last
                    .headers
                    .iter_mut()
                    .find(|(name, _)| name == "wal_position");
                position.expect("a position").1 = Some(b"0/1:1".to_vec());
            }
            _ => {}
        }
        expected.extend((key != "repeated").then(|| json!([key, key, own[shown].event_id()])));
    }
    scene.create_topic("copy", 3, &[]);
    produce(&scene, "copy", &records);
    walpost.set("outbox.topic", scene.topic("copy"));
    let file = walpost.folder.join("faults.jsonl");
    let whole = audit(&walpost, "--values", 3);
    let divided = audit(
        &walpost,
        &format!("--values --memory 6KiB --out {}", file.display()),
        3,
    );
    assert!(
        whole["passes"] == 1 && divided["passes"].as_u64() > Some(2),
        "{divided}"
    );
    for outbox in [&whole, &divided] {
        let examples = outbox["examples"].as_array().expect("examples").iter();
        let examples: Vec<_> = examples
            .map(|one| json!([one["fault"], one["key"], one["event_id"]]))
            .collect();
        assert_eq!(examples, expected, "{outbox}");
        assert_eq!(
            counts(outbox),
            json!({"rows": 100, "found": 99, "events": 8, "records": 8, "missing": 1, "altered": 1, "out_of_order": 1,
                "no_suffix": 1, "stale": 1, "split": 1, "misplaced": 1})
        );
    }
    assert_eq!(
        fs::read_to_string(file).expect("the file").lines().count(),
        7
    );
}

#[test]
fn waiting_rows_letters_repeats_and_new_partitions_are_no_faults_but_a_skipped_row_is() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert("before the slot", 1);
    let mut walpost = scene.ready(1);
    walpost.set("outbox.format", "envelope");
    let write = || ["a", "b", "c", "d"].map(|key| scene.insert(key, 1));
    write();
    scene.insert_row(&[("aggregate_type", "'no topic'")]);
    // Its record has the time of its commit, which lies before the window below.
    scene.insert_row(&[("occurred_at", "now() + interval '3 days'")]);
    publish(&scene, &walpost);
    scene.kafka.grow(&scene.topic("order"), 5);
    write();
    publish(&scene, &walpost);
    walpost
        .command(&["replay", "--from-seq", "2", "--to-seq", "3"])
        .expect(0, &[]);
    // Its commit is not on disk when the audit begins.
    scene.sql.run("SET synchronous_commit = off");
    let waiting = scene.insert("a", 2);
    let expected = json!({"rows": 13, "found": 9, "pending": 2, "with_letter": 1, "undecided": 1, "events": 2, "records": 2});
    assert_eq!(counts(&audit(&walpost, "--values", 0)), expected);
    let tomorrow = scene.sql.value("SELECT current_date + 2").expect("a day");
    assert_eq!(
        counts(&audit(&walpost, &format!("--from {tomorrow}"), 0)),
        json!({"rows": 1, "found": 1})
    );

    advance(&scene, &scene.tag);
    let resend = format!("walpost dead-letters resend --event-id {}", waiting[1]);
    let replay = "walpost replay --table public.outbox --from-seq 12";
    walpost.command(&["audit"]).expect(
        3,
        &[
            "2 missing",
            &resend,
            replay,
            "undecided: event ",
            "older than the slot",
            "walpost recover",
        ],
    );
    walpost
        .command(&replay.split(' ').skip(1).collect::<Vec<_>>())
        .expect(0, &[]);
    assert_eq!(counts(&audit(&walpost, "--from-seq 12", 0))["found"], 2);
    for wrong in [
        "--table other",
        "--from-seq 2 --to-seq 1",
        "--since 1h --to-seq 1",
        "--memory 1",
    ] {
        let arguments: Vec<_> = ["audit"].into_iter().chain(wrong.split(' ')).collect();
        walpost.command(&arguments).expect(2, &[]);
    }
}

#[test]
fn what_retention_and_compaction_removed_is_expired_and_a_later_loss_is_missing() {
    let scene = Scene::new();
    let mut walpost = with_limit_on_bytes(&scene);
    let old = |key: &str| {
        let time = "now() - interval '1 hour'";
        scene.insert_row(&[("aggregate_id", key), ("occurred_at", time)])
    };
    let (a, b) = (["'a'"; 3].map(old), ["'b'"; 2].map(old));
    publish(&scene, &walpost);
    let records = scene.records();
    scene.kafka.delete_records(&scene.topic("order"), 2);
    assert_eq!(
        counts(&audit(&walpost, "", 0)),
        json!({"rows": 5, "found": 3, "expired": 2})
    );

    // As the cleaner leaves it, but for the last event of `b`.
    scene.create_topic("compact", 1, &[("cleanup.policy", "compact")]);
    produce(&scene, "compact", &records[2..4]);
    let mut compact = walpost.twin();
    compact.set("outbox.topic", scene.topic("compact"));
    let outbox = audit(&compact, "", 3);
    assert_eq!(
        counts(&outbox),
        json!({"rows": 5, "found": 2, "expired": 2, "missing": 1})
    );
    assert_eq!(outbox["examples"][0]["event_id"], b[1]);
    compact
        .command(&["find", &a[0]])
        .expect(0, &["published", "compacted"]);

    scene.insert("c", 1);
    advance(&scene, &scene.tag);
    walpost.set("outbox.topic", scene.topic("order"));
    // A slot that was moved proves no event published.
    let expected = json!({"rows": 6, "found": 3, "undecided": 2, "missing": 1});
    assert_eq!(counts(&audit(&walpost, "", 3)), expected);
    let by_number = audit(&walpost, "--from-seq 6", 3);
    assert_eq!(counts(&by_number), json!({"rows": 1, "missing": 1}));
}

#[test]
fn rows_that_arrive_during_an_audit_raise_no_alarm() {
    let scene = Scene::new();
    let walpost = scene.ready(2);
    let _run = scene.started(&walpost);
    scene.sql.run("SET synchronous_commit = off");
    scene.insert("first", 1);
    for flags in [
        &["audit", "--json"][..],
        &["audit", "--json", "--memory", "4KiB"],
    ] {
        let mut audit = walpost.spawn(flags);
        // Few rows, so that the passes are few.
        for key in (0..60).map(|number| format!("key {}", number % 7)) {
            if !audit.alive() {
                break;
            }
            scene.insert(&key, 1);
            pass(10);
        }
        assert_eq!(audit.wait(60), Some(0), "{}{}", audit.out(), audit.log());
        let report: Value = serde_json::from_str(&audit.out()).expect("a report");
        let count = |name: &str| report["outboxes"][0][name].as_u64().expect("a count");
        assert_eq!(count("found") + count("pending"), count("rows"), "{report}");
    }
}

#[test]
fn without_a_free_slot_recent_rows_are_undecided() {
    let cluster = Cluster::start("max_replication_slots = 1");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let id = scene.insert("a", 2).remove(0);
    let output = walpost
        .command(&["audit", "--json"])
        .expect(1, &["incomplete", "max_replication_slots"]);
    assert_eq!(
        counts(&output.json()["outboxes"][0]),
        json!({"rows": 2, "undecided": 2})
    );
    let answer = walpost.command(&["find", &id, "--json"]).json();
    assert!(
        answer["state"] == "waiting" || answer["state"] == "unknown",
        "{answer}"
    );
}

#[test]
fn a_window_of_time_has_the_rows_that_were_written_in_it_with_an_earlier_time() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let backdated = [("occurred_at", "now() - interval '2 days'")];
    scene.insert_row(&backdated);
    lose(&scene, &backdated);
    scene.insert("a", 1);
    publish(&scene, &walpost);
    for order_by in ["seq", "occurred_at"] {
        walpost.set("outbox.order_by", order_by);
        let counted = counts(&audit(&walpost, "--from 26h", 3));
        assert_eq!(counted, json!({"rows": 3, "found": 2, "missing": 1}));
        assert_eq!(audit(&walpost, "--from 26h --to 1h", 0)["rows"], 0);
    }
}
