//! walpost takes the topic and the group of another consumer.

use rdkafka::{
    ClientConfig, Offset, TopicPartitionList,
    consumer::{BaseConsumer, CommitMode, Consumer as _},
};
use serde_json::{Value, json};
use walpost::cli::docs::Page;

use crate::{
    consume::{FUNCTION, Shop},
    harness::until,
    manual::examples::sql,
};

fn client_of_group(shop: &Shop) -> BaseConsumer {
    ClientConfig::new()
        .set("bootstrap.servers", &shop.scene.brokers)
        .set("group.id", &shop.scene.tag)
        .create()
        .expect("a client")
}

/// Each of two partitions has three events. The former consumer has read two of the first, and none of the second.
fn after_a_former_consumer(from: &str) -> Shop {
    let shop = Shop::from(2, from, FUNCTION);
    for number in 0..6 {
        shop.send_to(number / 3, &number.to_string(), Some("{}"));
    }
    let former = client_of_group(&shop);
    let mut offsets = TopicPartitionList::new();
    offsets
        .add_partition_offset(&shop.scene.topic("order"), 0, Offset::Offset(2))
        .expect("an offset");
    until("the offset is committed", 60, || {
        former.commit(&offsets, CommitMode::Sync).ok()
    });
    shop
}

fn findings(shop: &Shop, id: &str) -> Vec<Value> {
    let output = shop.walpost.command(&["check", "--json"]).expect(0, &[]);
    let found: Vec<Value> = serde_json::from_str(&output.out).expect("an array");
    found.into_iter().filter(|one| one["id"] == id).collect()
}

fn wait_applied(shop: &Shop, events: &[&str]) {
    until(format_args!("effects {events:?}"), 60, || {
        let mut effects = shop.effects();
        effects.sort();
        (effects == events).then_some(())
    });
}

#[test]
fn check_and_the_first_start_warn_of_events_that_the_group_has_read() {
    // A busy broker may answer too late for the start, which then says that instead.
    until("a first start gets the group's offsets", 180, || {
        let shop = after_a_former_consumer("earliest");
        let words = "applies up to 2 events again";
        shop.walpost.command(&["check"]).expect(0, &[words]);
        let mut run = shop.consume();
        wait_applied(&shop, &["0", "1", "2", "3", "4", "5"]);
        run.stop(0);
        let log = run.log();
        let has_warned = log.contains(words) && log.contains("{0: 2}");
        assert!(has_warned || log.contains("no answer within"), "{log}");
        has_warned.then_some(())
    });
}

#[test]
fn the_manuals_recipe_continues_at_the_groups_offsets() {
    let mut shop = after_a_former_consumer("latest");
    shop.walpost
        .command(&["consume"])
        .expect(4, &["store the group's offsets"]);
    shop.configure(FUNCTION);
    let recipe = sql(Page::Move, "From another consumer")
        .replace("inventory", &shop.scene.tag)
        .replace("outbox.event.order", &shop.scene.topic("order"));
    let store = |offsets| {
        shop.scene
            .sql
            .run(&recipe.replace("(0, 5120), (1, 4877)", offsets))
    };
    shop.scene.sql.run(
        &recipe
            .replace(&shop.scene.topic("order"), "misspelt")
            .replace(", (1, 4877)", ""),
    );
    store("(0, 3)");
    let words = ["so events are skipped", "partition 1 has no position"];
    shop.walpost.command(&["check"]).expect(0, &words);
    store("(0, 70), (1, 0)");
    shop.walpost.command(&["consume"]).expect(4, &[]);
    // These were noted while the former consumer was still running.
    store("(0, 1), (1, 0)");
    shop.walpost
        .command(&["check"])
        .expect(0, &["applied again"]);
    store("(0, 2), (1, 0)");
    assert_eq!(findings(&shop, "consumer.name"), [Value::Null; 0]);
    let mut run = shop.consume();
    wait_applied(&shop, &["2", "3", "4", "5"]);
    run.stop(0);

    store("(0, 0), (1, 0)");
    let positions = "SELECT next_offset FROM walpost.consumer_position";
    assert_eq!(shop.scene.sql.column(positions), ["3", "3"]);
}

#[test]
fn a_first_start_goes_on_if_the_group_cannot_be_asked() {
    let mut shop = Shop::new(1);
    shop.send("1", "a", "{}");
    shop.walpost.log_in_as_alice();
    shop.scene
        .kafka
        .allow_to_read("alice", &shop.scene.topic("order"));
    let run = shop.consume();
    until("the positions are stored", 60, || {
        shop.scene
            .sql
            .value("SELECT 1 FROM walpost.consumer_position")
    });
    assert!(run.says("cannot tell whether its group"), "{}", run.log());
}

#[test]
fn the_printed_expressions_open_wrapped_json() {
    let event = json!({"article": "lamp"});
    let wrap = |payload: &Value| json!({"schema": {"type": "string"}, "payload": payload});
    let quoted = Value::from(event.to_string());
    let forms = [quoted.clone(), wrap(&quoted), wrap(&event), event];
    for values in forms[..3].chunks(1).chain([&forms[2..], &forms[..]]) {
        let shop = Shop::new(1);
        for (number, value) in values.iter().enumerate() {
            shop.send(&number.to_string(), "a", &value.to_string());
        }
        let finding = until("a warning about all records", 60, || {
            let words = format!("of {} sampled", values.len());
            findings(&shop, "consumer.payload")
                .pop()
                .filter(|it| it.to_string().contains(&words))
        });
        let expression = finding["fix"].as_str().and_then(|it| it.split('`').nth(1));
        let expression = expression.expect("an expression");
        for value in values {
            let query = format!(
                "SELECT {expression}->>'article' FROM (SELECT '{value}'::jsonb AS payload) e"
            );
            assert_eq!(shop.scene.sql.column(&query), ["lamp"]);
        }
    }
}

#[test]
fn the_log_names_an_omitted_partition_and_a_former_consumer_that_still_runs() {
    let shop = Shop::new(2);
    let (name, topic) = (&shop.scene.tag, shop.scene.topic("order"));
    shop.scene.sql.run(&format!(
        "INSERT INTO walpost.consumer_position (consumer, topic, partition, next_offset, token) VALUES ('{name}', '{topic}', 0, 0, 0)"
    ));
    let former = client_of_group(&shop);
    former.subscribe(&[&topic]).expect("a subscription");
    until("it has joined", 60, || {
        former.poll(std::time::Duration::from_millis(50));
        former.assignment().ok().filter(|it| it.count() > 0)
    });
    let mut run = shop.consume();
    run.wait_says("partition 1 has no position", 60);
    run.wait_says("another program is a member of group", 60);
}

#[test]
fn different_records_with_one_id_are_counted_but_not_repeats_or_other_scopes() {
    let shop = Shop::new(1);
    shop.send("1", "a", r#"{"a": 1, "b": 2}"#);
    shop.send("1", "a", r#"{"b":2,"a":1}"#);
    shop.send("1", "a", "{}");
    shop.send("1", "b", r#"{"a": 1, "b": 2}"#);
    for scope in ["order", "payment"] {
        shop.send_raw(
            scope.as_bytes(),
            &[("event_id", "2"), ("aggregate_type", scope)],
        );
    }
    let found = until("a warning", 60, || {
        findings(&shop, "consumer.shared_id").pop()
    })
    .to_string();
    assert!(
        found.contains("2 of 6") && found.contains("0/0 and 0/2"),
        "{found}"
    );
}
