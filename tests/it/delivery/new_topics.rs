//! `[kafka.create_topics]`: a missing topic is created at its first event, or the cause is named.

use crate::harness::{Scene, Walpost, until};

fn creating(scene: &Scene, keys: &[(&str, &str)]) -> Walpost {
    scene.create_table("jsonb");
    let mut walpost = scene.walpost();
    for (key, value) in keys {
        walpost.environment(&format!("WALPOST_KAFKA__CREATE_TOPICS__{key}"), value);
    }
    walpost.init();
    walpost
}

fn insert(scene: &Scene, kind: &str) {
    scene.insert_row(&[("aggregate_type", &format!("'{kind}'"))]);
}

#[test]
fn topics_are_created_with_their_settings_up_to_the_limit() {
    let scene = Scene::new();
    let keys = [
        ("PARTITIONS", "3"),
        ("LIMIT", "1"),
        ("CONFIG__CLEANUP_POLICY", "compact"),
    ];
    let mut walpost = creating(&scene, &keys);
    walpost.set("delivery.setup_retry_for", "0s");
    let (first, second) = (scene.topic("first"), scene.topic("second"));
    insert(&scene, "first");
    let all = ["check", "--all"];
    walpost
        .command(&all)
        .expect(0, &["its first event creates it"]);
    assert!(!scene.kafka.exists(&first));

    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert_eq!(scene.kafka.read(&first).len(), 1);
    run.wait_says("partitions=3 replicas=1", 60);
    assert!(!run.says("was deleted"));
    walpost
        .command(&all)
        .expect(0, &["with 3 partitions", "it is compacted"]);
    insert(&scene, "second");
    scene.wait_confirmed(60);
    let letters = "SELECT count(*) FROM walpost.dead_letter WHERE error_text LIKE '%kafka.create_topics.limit%'";
    assert_eq!(scene.sql.number(letters), 1);
    assert!(!scene.kafka.exists(&second));
    run.stop(0);

    // The next process has its own limit, and a dead letter waits for the topic.
    let _run = scene.started(&walpost);
    until("the second topic exists", 60, || {
        scene.kafka.exists(&second).then_some(())
    });
    scene.kafka.delete(&[first, second]);
}

#[test]
fn a_refusal_names_its_cause() {
    let scene = Scene::new();
    let mut walpost = creating(&scene, &[("REPLICAS", "99")]);
    // No row names a topic yet.
    walpost
        .command(&["check"])
        .expect(3, &["create_topics.replicas"]);
    insert(&scene, "order");
    let mut run = scene.started(&walpost);
    run.wait_says(
        "Kafka refuses to create it: kafka.create_topics.replicas",
        60,
    );
    run.wait_says("restart if it is in [kafka.create_topics]", 60);
    run.kill();
    walpost.environment("WALPOST_KAFKA__CREATE_TOPICS__REPLICAS", "1");
    scene.kafka.allow_to_see("alice", &scene.topic("order"));
    walpost.log_in_as_alice();
    let causes = ["lacks the right Create", "--operation Create"];
    walpost.command(&["check"]).expect(3, &causes);
    walpost.set("kafka.properties.allow.auto.create.topics", "true");
    walpost
        .command(&["run"])
        .expect(2, &["remove that property"]);
}

#[test]
fn a_deleted_topic_is_created_again_with_a_warning() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let walpost = creating(&scene, &[("PARTITIONS", "1")]);
    let mut run = scene.started(&walpost);
    insert(&scene, "order");
    scene.wait_confirmed(60);
    let topic = scene.topic("order");
    scene.kafka.delete(&scene.topics());
    until("the topic is gone", 60, || {
        (!scene.kafka.exists(&topic)).then_some(())
    });
    insert(&scene, "order");
    run.wait_says("the topic was deleted", 90);
    run.wait_says("`walpost replay --topic ", 60);
    scene.wait_confirmed(60);
    assert_eq!(scene.kafka.read(&topic).len(), 1);
}

#[test]
fn check_prints_no_statistics_of_the_client_library() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    insert(&scene, "order");
    walpost.set("kafka.properties.statistics.interval.ms", "10");
    let log = walpost.command(&["check"]).expect(0, &[]).err;
    assert!(!log.contains("Statistics {"), "{log}");
}
