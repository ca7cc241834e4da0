//! Key `topics`: a table of topic names.

use crate::harness::{Scene, Walpost, until};

/// Sends the rows of type `Order` to this topic of the scene.
fn list(scene: &Scene, walpost: &mut Walpost, topic: &str) {
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'outbox'\ntopic = '{}'\nmessages = true\ntopics = {{ '{}' = '{}' }}\n",
        scene.topic("{aggregate_type}"),
        scene.topic("Order"),
        scene.topic(topic)
    ));
}

#[test]
fn rows_messages_dead_letters_and_commands_use_the_listed_topic() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.create_topic("listed", 1, &[]);
    list(&scene, &mut walpost, "mistyped");
    let missing = format!("topic {} does not exist", scene.topic("mistyped"));
    walpost.command(&["check"]).expect(0, &[&missing]);
    walpost.set("delivery.setup_retry_for", "1s");
    let mut run = scene.started(&walpost);
    let order = || scene.insert_row(&[("aggregate_type", "'Order'")]);
    let first = order();
    scene.insert("unlisted", 1);
    until("a dead letter", 60, || {
        scene.sql.value("SELECT id FROM walpost.dead_letter")
    });
    scene.wait_confirmed(60);
    run.stop(0);

    list(&scene, &mut walpost, "listed");
    // Its next attempt could be a minute away.
    scene
        .sql
        .run("UPDATE walpost.dead_letter SET next_retry_at = now()");
    let mut run = scene.started(&walpost);
    let second = order();
    let emit = "SELECT walpost.emit('Order', 'k', 'T', '{}')";
    let emitted = scene.sql.value(emit).expect("an event id");
    let listed = scene.topic("listed");
    let records = scene.kafka.wait(&listed, 3, 60);
    let ids = Vec::from_iter(records.iter().map(|record| record.event_id()));
    assert_eq!(ids, [&first, &second, &emitted]);
    assert_eq!(scene.kafka.count(&scene.topic("order")), Some(1));
    scene.wait_confirmed(60);
    run.stop(0);

    walpost.command(&["find", &emitted]).expect(0, &[&listed]);
    walpost.command(&["audit"]).expect(0, &[]);
    let replay = ["replay", "--from-seq", "1", "--topic", &listed, "--dry-run"];
    walpost.command(&replay).expect(0, &["2 rows"]);
}

#[cfg(feature = "rabbitmq")]
#[test]
fn a_delayed_event_reaches_its_listed_queue() {
    let scene = Scene::rabbitmq();
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'outbox'\ndelayed = 'later'\ntopic = '{{aggregate_type}}'\ntopics.Order = '{}'\n",
        scene.topic("order")
    ));
    walpost.command(&["init", "--create-table"]).expect(0, &[]);
    let mut run = scene.started(&walpost);
    scene.sql.run(
        "INSERT INTO later (aggregate_type, aggregate_id, event_type, payload, due_at) VALUES ('Order', 'k', 'T', '{}', now())",
    );
    scene.wait_records(1);
    run.stop(0);
}

#[test]
fn an_entry_that_cannot_work_is_refused() {
    let scene = Scene::new();
    let mut walpost = scene.walpost();
    for (topics, words) in [
        ("{ Order = 'a' }", "set `topic = \"{aggregate_type}\"`"),
        (
            "{ 'outbox.event.a' = 'a b' }",
            "\"a b\", is not a valid topic name",
        ),
        ("{ 'outbox.event.a' = '' }", "not a valid topic name"),
        ("{ outbox.event.a = 'a' }", "quote a name with dots"),
    ] {
        walpost.outbox(format!("[[outbox]]\ntable = 'outbox'\ntopics = {topics}\n"));
        walpost
            .command(&["check"])
            .expect(2, &["outbox.0.topics", words]);
    }
}
