//! The slot is lost behind a running publisher whose broker is down. What the commands then say is true.

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::harness::{Scene, Walpost, kafka_server::Breakable, postgres::Cluster, until};

const PUBLISHED: u64 = 3;
const WAITING: u64 = 5;

#[track_caller]
fn ask(walpost: &Walpost, line: &str, code: i32) -> Value {
    let arguments = Vec::from_iter(line.split(' ').chain(["--json"]));
    walpost.command(&arguments).expect(code, &[]).json()
}

fn time(value: &Value) -> Timestamp {
    value.as_str().expect("a time").parse().unwrap()
}

fn written_at(scene: &Scene, id: &str) -> Timestamp {
    let text = format!("SELECT to_json(occurred_at) FROM outbox WHERE event_id = '{id}'");
    time(&scene.sql.value(&text).unwrap().parse().unwrap())
}

/// Returns the rows, and those that are found, pending, expired, undecided and missing.
#[track_caller]
fn audit(walpost: &Walpost, from: Timestamp, code: i32) -> [u64; 6] {
    let table = &ask(walpost, &format!("audit --from {from}"), code)["outboxes"][0];
    [
        "/rows",
        "/found",
        "/pending",
        "/expired",
        "/undecided",
        "/faults/missing",
    ]
    .map(|name| table.pointer(name).and_then(Value::as_u64).expect(name))
}

#[test]
fn each_time_and_count_is_true_after_an_outage_has_cost_the_slot() {
    let cluster = Cluster::start("autovacuum = off");
    let way = Breakable::take();
    let scene = Scene::on(cluster.server.clone(), way.kafka()).by(&way);
    let mut walpost = scene.ready(1);
    walpost.exits_on_stop = false;
    walpost.set("delivery.shutdown_grace", "1s");
    let started_at = Timestamp::now();
    let mut run = scene.started(&walpost);
    let published = scene.insert("a", PUBLISHED);
    // The second round passes the horizon that the first one's check has read.
    for _ in 0..2 {
        scene.wait_confirmed(60);
        scene
            .sql
            .run("SELECT pg_logical_emit_message(true, 'other', '')");
    }

    way.proxy().refuse();
    let broker_error = || {
        walpost
            .get("/api/overview")
            .unwrap()
            .1
            .parse::<Value>()
            .unwrap()["broker_error"]
            .take()
    };
    until("the outage is noticed", 60, || {
        broker_error().as_str().map(drop)
    });
    // Otherwise the publisher may know a later position than the slot has when it is lost.
    scene.wait_confirmed(60);
    let waiting = scene.insert("a", WAITING);
    let first_at = written_at(&scene, &waiting[0]);
    until("the events are in flight", 60, || {
        (walpost.api_status()["in_flight"]["rows"] == WAITING).then_some(())
    });
    let seen_at = Timestamp::now();
    cluster.set("max_slot_wal_keep_size", "1");
    until("the slot is invalidated", 60, || {
        scene.noise(&scene.sql, 1);
        scene.sql.run("SELECT pg_switch_wal(); CHECKPOINT");
        scene
            .sql
            .value("SELECT 1 FROM pg_replication_slots WHERE wal_status = 'lost'")
    });
    run.wait_says("Publishing is paused", 60);
    cluster.set("max_slot_wal_keep_size", "-1");
    way.proxy().forward();
    until("the broker is not blamed", 60, || {
        broker_error().is_null().then_some(())
    });

    let lost_lsn = scene.confirmed().to_string();
    let least_age = Timestamp::now().duration_since(seen_at).as_secs_f64();
    let status = ask(&walpost, "status", 4);
    let most_age = Timestamp::now().duration_since(started_at).as_secs_f64();
    assert_eq!(
        json!([
            status["ready"],
            status["wal_status"],
            status["confirmed_lsn"]
        ]),
        json!([false, "lost", lost_lsn])
    );
    let age = status["oldest_unpublished_seconds"].as_f64().unwrap();
    assert!((least_age..most_age).contains(&age), "{status}");
    let passed = format!("lsn = (SELECT max(lsn) FROM walpost.mark WHERE lsn <= '{lost_lsn}')");
    let is_early = format!("SELECT at <= '{first_at}' FROM walpost.mark WHERE {passed}");
    assert_eq!(scene.sql.column(&is_early), ["t"]);

    let mut since = started_at;
    // The second time is the one that version 0.6.0 stored.
    for stored in ["at", "now()"] {
        scene.sql.run(&format!(
            "UPDATE walpost.mark SET at = {stored}, written_by = DEFAULT WHERE {passed}"
        ));
        let plan = ask(&walpost, "recover --dry-run", 0);
        since = time(&plan["since"]["at"]);
        assert!(since <= first_at, "{plan}");
        assert_eq!(
            json!([plan["rows"], plan["lost_lsn"], plan["gives_up"]]),
            json!([WAITING, lost_lsn, []])
        );
        let late = first_at + SignedDuration::from_micros(1);
        let cut = ask(&walpost, &format!("recover --dry-run --since {late}"), 0);
        assert_eq!(
            json!([cut["rows"], cut["gives_up"][0]["kind"]]),
            json!([WAITING - 1, "events"])
        );
    }
    let printed = since.to_string().replace('T', " ").replace('Z', " UTC");
    walpost
        .command(&["recover", "--dry-run"])
        .expect(0, &[&printed]);
    assert_eq!(scene.records().len() as u64, PUBLISHED);
    assert_eq!(audit(&walpost, first_at, 4), [WAITING, 0, 0, 0, WAITING, 0]);
    assert_eq!(audit(&walpost, since, 4)[2..], [0, 0, WAITING, 0]);
    assert_eq!(
        ask(&walpost, &format!("find {}", published[2]), 0)["offset"],
        2
    );
    let lost = ask(&walpost, &format!("find {}", waiting[0]), 3);
    assert_eq!(lost["state"], "unknown");
    assert_eq!(
        time(&lost["row"]["occurred_at"]).as_millisecond(),
        first_at.as_millisecond()
    );

    let all = PUBLISHED + WAITING;
    let done = ask(&walpost, &format!("recover --detach --since {since}"), 0);
    assert_eq!(done["gives_up"], json!([]));
    walpost.wait_ready();
    scene.judge(all as usize);
    assert_eq!(audit(&walpost, started_at, 0), [all, all, 0, 0, 0, 0]);
}
