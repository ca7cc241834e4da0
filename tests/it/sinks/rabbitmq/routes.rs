//! Routes that lead nowhere: their rows wait and are named, others flow, and the fix is enough.

use super::wait_letters;
use crate::harness::{Scene, Walpost, rabbitmq::EXCHANGE, until};

/// Waits until the status gives these words as the reason for which the topic's rows wait.
#[track_caller]
fn waits(walpost: &Walpost, topic: &str, words: &str) {
    until(format_args!("{topic} waits: {words}"), 60, || {
        let status = walpost.api_status();
        let mut waiting = status["waiting_topics"].as_array()?.iter();
        let reason = waiting.find(|one| one["topic"] == topic)?["reason"].as_str()?;
        reason.contains(words).then_some(())
    });
}

/// Inserts one row for each of many keys of each aggregate type, with the types interleaved.
fn burst(scene: &Scene, kinds: &str, seq: u32) {
    scene.sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT kind, kind || i, 'T', jsonb_build_object('seq', {seq})
         FROM generate_series(1, 100) i, unnest('{{{kinds}}}'::text[]) kind ORDER BY i"
    ));
}

#[test]
fn a_missing_exchange_binding_or_permission_stops_only_its_topic() {
    let scene = Scene::rabbitmq();
    let vhost = scene.vhost();
    let kinds = ["order", "missing", "unbound", "denied"];
    let [order, missing, unbound, denied] = kinds.map(|kind| scene.topic(kind));
    for kind in kinds {
        scene.create_topic(kind, 1, &[]);
    }
    for topic in [&order, &unbound, &denied] {
        vhost.exchange(topic, "fanout");
    }
    vhost.bind(&order, &order, "");
    vhost.bind(&denied, &denied, "");
    let url = vhost.user("^$", "order|missing|unbound", "^$");
    let mut walpost = scene.walpost();
    walpost
        .set("rabbitmq.url", url.as_str())
        .set("rabbitmq.exchange", "{topic}");
    walpost.init();
    burst(&scene, &kinds.join(","), 1);
    let mut run = scene.started(&walpost);
    scene.wait_records(100);
    waits(&walpost, &missing, "does not exist");
    waits(&walpost, &unbound, "no queue is bound");
    waits(&walpost, &denied, "write permission");
    let fixes = [
        "declare exchange",
        "set_permissions",
        "RabbitMQ's administrator",
    ];
    walpost.command(&["check"]).expect(3, &fixes);
    assert!(run.says("declare binding"), "{}", run.log());

    vhost.exchange(&missing, "fanout");
    vhost.bind(&missing, &missing, "");
    vhost.bind(&unbound, &unbound, "");
    vhost.permit(&url, "^$", ".*", "^$");
    scene.judge_once(400);

    // Now all share a channel, which the broker closes.
    vhost.delete_exchange(&missing);
    burst(&scene, "order,missing", 2);
    burst(&scene, "order,missing", 3);
    waits(&walpost, &missing, "does not exist");
    scene.wait_records(300);
    vhost.exchange(&missing, "fanout");
    vhost.bind(&missing, &missing, "");
    scene.judge(800);
    wait_letters(&scene, &[]);
    run.stop(0);
}

/// lapin attaches a return to any confirm, so the returned message's own one can look clean.
#[test]
fn a_returned_message_among_confirmed_ones_is_not_settled() {
    let scene = Scene::rabbitmq();
    let (vhost, gone) = (scene.vhost(), scene.topic("gone"));
    let walpost = scene.ready(1);
    scene.create_topic("gone", 1, &[]);
    let mut run = scene.started(&walpost);
    burst(&scene, "order,gone", 1);
    scene.judge_once(200);

    vhost.unbind(EXCHANGE, &gone, &gone);
    burst(&scene, "order,gone", 2);
    waits(&walpost, &gone, "no queue is bound");
    scene.wait_records(200);
    vhost.bind(EXCHANGE, &gone, &gone);
    scene.judge_once(400);
    assert!(!run.says("Server returned"), "lapin logs payloads");
    run.stop(0);
}

#[test]
fn an_unbound_event_type_holds_only_its_key() {
    let scene = Scene::rabbitmq();
    let (vhost, queue) = (scene.vhost(), scene.topic("order"));
    let mut walpost = scene.ready(1);
    walpost.set("rabbitmq.routing_key", "{aggregate_type}.{event_type}");
    vhost.bind(EXCHANGE, &queue, "order.T");
    scene.insert("a", 2);
    scene.insert_row(&[("aggregate_id", "'a'"), ("event_type", "'New'")]);
    scene.insert("a", 1);
    scene.insert("b", 3);
    let mut run = scene.started(&walpost);
    wait_letters(&scene, &["pending NO_ROUTE", "held"]);
    assert_eq!(scene.wait_records(5).len(), 5);

    vhost.bind(EXCHANGE, &queue, "order.New");
    let replay = walpost.command(&["dead-letters", "replay", "--all"]);
    replay.expect(0, &[]);
    scene.wait_records(7);
    scene.judge_once(7);
    run.stop(0);
}
