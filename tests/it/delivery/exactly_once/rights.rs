//! A login that lacks rights, and a topic that takes no receipts.

use super::{Receipts, expect_next, read_through, row_of, wait_for_reason};
use crate::harness::{Scene, Walpost, until};

/// Returns a configuration whose login may only write to topic `order`, and its transactional id.
fn alice(scene: &Scene) -> (Walpost, String) {
    let mut walpost = scene.ready(1);
    walpost
        .log_in_as_alice()
        .set("delivery.guarantee", "exactly-once");
    scene.kafka.allow("alice", &scene.topic("order"));
    let system = "SELECT system_identifier FROM pg_control_system()";
    let (system, tag) = (scene.sql.number(system), &scene.tag);
    (walpost, format!("walpost.{system}.{tag}.{tag}"))
}

#[test]
fn ready_names_what_keeps_the_stream_from_beginning() {
    let scene = Scene::new();
    let ((walpost, id), receipts) = (alice(&scene), Receipts::of(&scene, ""));
    let (kafka, topic) = (&scene.kafka, &receipts.topic);
    kafka.create(topic, 1, &[("cleanup.policy", "compact")]);
    kafka.allow("alice", topic);
    let mut ids = scene.insert("k", 1);
    let mut run = walpost.start();
    let mut expect_cause = |cause: &str, fix: &str| {
        until(format_args!("/ready says {cause} and {fix}"), 60, || {
            run.assert_alive();
            let (code, body) = walpost.get("/ready")?;
            assert_eq!(code, 503, "{body}");
            (body.contains(cause) && body.contains(fix)).then_some(())
        });
    };
    expect_cause(&format!("read topic {topic}"), "--operation Read");
    kafka.allow_receipts("alice", topic);
    expect_cause("may not use", &format!("--transactional-id {id}"));
    kafka.allow_transactions("alice", &id);
    expect_cause("is compacted", "cleanup.policy=delete");
    assert!(scene.records().is_empty());
    kafka.configure(topic, &[("cleanup.policy", "delete")]);
    expect_next(&scene, &mut ids);
}

#[test]
fn the_printed_command_creates_the_topic_for_a_login_that_may_not() {
    let scene = Scene::new();
    let (walpost, id) = alice(&scene);
    let receipts = Receipts::of(&scene, "");
    scene.kafka.allow_to_write("alice", &receipts.topic);
    scene.kafka.allow_to_read("alice", &receipts.topic);
    scene.kafka.allow_transactions("alice", &id);
    let mut ids = scene.insert("k", 1);
    let _run = walpost.start();
    let reason = wait_for_reason(&walpost, "create it with");
    let command = reason.split('`').nth(1).expect("a command");
    scene.kafka.run_tool(&walpost.folder, command);
    expect_next(&scene, &mut ids);
}

#[test]
fn a_topic_that_is_denied_or_revoked_waits_while_others_flow() {
    let scene = Scene::new();
    let ((walpost, id), receipts) = (alice(&scene), Receipts::of(&scene, ""));
    let (kafka, secret) = (&scene.kafka, scene.topic("secret"));
    kafka.allow_receipts("alice", &receipts.topic);
    kafka.allow_transactions("alice", &id);
    scene.create_topic("secret", 1, &[]);
    let _run = walpost.start();
    let (mut orders, mut secrets) = (Vec::new(), Vec::new());
    // The second time the topic is in use.
    for _ in 0..2 {
        kafka.forbid("alice", &secret);
        // Its metadata then looks as if all were well.
        kafka.allow_to_see("alice", &secret);
        let rows = [scene.row(&[]), row_of(&scene, "secret", "s")];
        let ids = scene.sql.column(&rows.join("; "));
        orders.push(ids[0].clone());
        expect_next(&scene, &mut orders);
        assert_eq!(kafka.read(&secret).len(), secrets.len());
        kafka.allow("alice", &secret);
        secrets.push(ids[1].clone());
        assert_eq!(read_through(&scene, "secret", &secrets), secrets);
    }
    assert_eq!(
        scene.sql.number("SELECT count(*) FROM walpost.dead_letter"),
        0
    );
}
