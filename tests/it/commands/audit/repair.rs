//! No advice and no repeat leaves an old record last in a compacted topic.

use std::collections::BTreeMap;

use serde_json::json;

use super::{audit, counts, lose};
use crate::harness::{Scene, Walpost, until};

fn compacted() -> (Scene, Walpost) {
    let scene = Scene::new();
    scene.create_topic("order", 2, &[("cleanup.policy", "compact")]);
    let mut walpost = scene.walpost();
    walpost.allow_changes();
    walpost.init();
    (scene, walpost)
}

/// Runs each command in the text that publishes rows, as it is printed.
fn follow(walpost: &Walpost, text: &str) {
    let config = format!(" --config {}", walpost.file().display());
    let commands = text
        .split(['\n', '`'])
        .filter_map(|line| line.split_once("walpost "));
    let is_repair = |command: &&str| {
        command.starts_with("replay ") || command.starts_with("dead-letters resend ")
    };
    let commands: Vec<_> = commands
        .map(|(_, command)| command)
        .filter(is_repair)
        .collect();
    assert!(!commands.is_empty(), "{text}");
    for command in commands {
        let arguments = command.strip_suffix(&config).expect("the configuration");
        walpost
            .command(&arguments.split(' ').collect::<Vec<_>>())
            .expect(0, &[]);
    }
}

#[track_caller]
fn assert_each_key_ends_with_its_newest_row(scene: &Scene) {
    let newest = "SELECT DISTINCT ON (aggregate_id) event_id::text FROM public.outbox ORDER BY aggregate_id, seq DESC";
    let records = scene.records().into_iter();
    let last: BTreeMap<_, _> = records
        .map(|record| (record.key.clone(), record.event_id().to_owned()))
        .collect();
    assert_eq!(
        last.into_values().collect::<Vec<_>>(),
        scene.sql.column(newest)
    );
}

#[test]
fn the_printed_repairs_leave_each_key_at_its_newest_row() {
    let (scene, walpost) = compacted();
    let _run = scene.started(&walpost);
    for key in ["'x'", "'y'", "'x'"] {
        lose(&scene, &[("aggregate_id", key)]);
        scene.insert("healthy", 1);
    }
    scene.wait_confirmed(60);
    follow(
        &walpost,
        &walpost.command(&["audit"]).expect(3, &["3 missing"]).out,
    );
    assert_each_key_ends_with_its_newest_row(&scene);

    let [first, _] = [(); 2].map(|()| lose(&scene, &[("aggregate_id", "'z'")]));
    scene.wait_confirmed(60);
    follow(
        &walpost,
        &walpost
            .command(&["find", &first])
            .expect(3, &["missing"])
            .out,
    );
    assert_each_key_ends_with_its_newest_row(&scene);
    audit(&walpost, "", 0);
}

#[test]
fn a_repeat_that_sets_a_key_back_needs_force_and_is_then_stale() {
    let (scene, walpost) = compacted();
    let mut run = scene.started(&walpost);
    let (only, ids) = (scene.insert("a", 1).remove(0), scene.insert("b", 2));
    scene.wait_confirmed(60);
    let command = |line: &str| walpost.command(&line.split(' ').collect::<Vec<_>>());
    let resend = |id: &str| format!("dead-letters resend --event-id {id}");
    command("replay --to-seq 1").expect(0, &[]);
    command(&resend(&only)).expect(0, &["published"]);
    command("replay --to-seq 2 --dry-run").expect(2, &["1 key", "--force"]);
    let refusals = [
        command("replay --to-seq 2").expect(2, &["compacted"]),
        command(&resend(&ids[0])).expect(1, &["compacted"]),
    ];
    assert_eq!(scene.records().len(), 5);
    refusals
        .iter()
        .for_each(|refusal| follow(&walpost, &refusal.err));

    for forced in ["replay --to-seq 2".to_owned(), resend(&ids[0])] {
        command(&format!("{forced} --force")).expect(0, &[]);
        assert_eq!(counts(&audit(&walpost, "", 3))["stale"], json!(1));
        follow(&walpost, &command("audit").out);
        assert_each_key_ends_with_its_newest_row(&scene);
    }
    let letter = scene.sql.number(&format!(
        "SELECT id FROM walpost.dead_letter WHERE event_id = '{}'",
        ids[0]
    ));
    let (code, body) = walpost.post(&format!("/api/dead-letters/{letter}/resend"), &[], "");
    assert!(code == 409 && body.contains("compacted"), "{code} {body}");
    assert!(body.contains("dead-letters resend --force"), "{body}");

    // The publisher still has to send the newest event.
    run.stop(0);
    scene.insert("b", 1);
    command("replay --to-seq 2 --dry-run").expect(0, &[]);
}

#[test]
fn a_topic_whose_settings_are_refused_may_be_compacted_and_may_delete_old_records() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.log_in_as_alice();
    scene.kafka.allow("alice", &scene.topic("order"));
    let mut run = scene.started(&walpost);
    let old = scene.insert_row(&[
        ("aggregate_id", "'a'"),
        ("occurred_at", "now() - interval '1 hour'"),
    ]);
    scene.insert("a", 1);
    let records = scene.wait_records(2);
    let has_moved_time = |at: usize| records[at].header("occurred_at").is_some();
    assert!(has_moved_time(0) && !has_moved_time(1));
    run.wait_says("DescribeConfigs", 60);

    let words = ["if it is compacted", "--force", "DescribeConfigs"];
    let replay = ["replay", "--to-seq", "1", "--dry-run"];
    walpost.command(&replay).expect(2, &words);
    let resend = ["dead-letters", "resend", "--event-id", &old];
    walpost.command(&resend).expect(1, &words);

    // A missing topic has no record that an old one could displace.
    let missing = scene.topic("missing");
    scene.kafka.allow("alice", &missing);
    walpost.set("outbox.topic", missing);
    walpost.command(&replay).expect(0, &[]);
}

#[test]
fn a_topic_may_be_compacted_while_kafka_does_not_answer() {
    let (scene, mut walpost) = compacted();
    let mut run = scene.started(&walpost);
    let ids = scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);

    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    walpost.set("kafka.brokers", silent.local_addr().unwrap().to_string());
    let resend = ["dead-letters", "resend", "--event-id", &ids[0]];
    walpost
        .command(&resend)
        .expect(1, &["if it is compacted", "Kafka has not answered"]);
    assert_eq!(
        scene.sql.number("SELECT count(*) FROM walpost.dead_letter"),
        0
    );
}

#[test]
fn an_event_that_overtakes_a_replay_is_reported_with_its_repair() {
    let (scene, walpost) = compacted();
    let _run = scene.started(&walpost);
    // One second for each row, in which the next event has to come.
    scene.insert("a", 10);
    scene.wait_confirmed(60);
    let mut replay = walpost.spawn(&["replay", "--from-seq", "1", "--rate", "1/s"]);
    until("the replay has begun", 60, || {
        (scene.kafka.count(&scene.topic("order"))? > 10).then_some(())
    });
    scene.insert("a", 1);
    replay.expect_end(1, &["during the replay"], 60);
    follow(&walpost, &replay.log());
    assert_each_key_ends_with_its_newest_row(&scene);
}
