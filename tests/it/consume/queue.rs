//! A consumer of a RabbitMQ queue.

mod restarts;

use std::collections::HashMap;

use lapin::{
    BasicProperties,
    types::{AMQPValue, FieldTable},
};
use serde_json::{Value, json};

use super::{FUNCTION, HANDLER, cost, http::Receiver, table};
use crate::harness::{
    Dice, Run, Scene, Walpost, pass,
    proxy::{Proxy, Side},
    rabbitmq::{Vhost, properties},
    server_log::{ServerLog, logging_server},
    until,
};

const QUEUE: &str = "orders";

/// A quorum queue with a single active consumer, and the handler of [`super::Shop`].
struct Depot {
    scene: Scene,
    walpost: Walpost,
}

impl Depot {
    fn with(handler: &str) -> Depot {
        Depot::on(Scene::rabbitmq(), handler)
    }

    fn on(scene: Scene, handler: &str) -> Depot {
        let arguments = json!({"x-single-active-consumer": true});
        scene.vhost().queue_with(QUEUE, arguments);
        let walpost = scene.walpost();
        let mut depot = Depot { scene, walpost };
        depot.configure(QUEUE, handler);
        depot
            .walpost
            .command(&["init"])
            .expect(0, &["created schema walpost"]);
        let role = depot.scene.server.publisher_name();
        depot
            .scene
            .sql
            .run(&format!("SET ROLE {role}; {HANDLER}; RESET ROLE"));
        depot
    }

    fn configure(&mut self, queue: &str, keys: &str) {
        self.walpost.outbox(format!(
            "[[consumer]]\nname = \"stock\"\nqueue = \"{queue}\"\n{keys}\n"
        ));
    }

    /// Leads the consumer's connections to PostgreSQL through a proxy.
    fn database_proxy(&mut self) -> Proxy {
        let server = &self.scene.server;
        let proxy = Proxy::new(server.socket_address());
        let url = server.url_at("127.0.0.1", proxy.port, &self.scene.tag);
        self.walpost.set("postgres.url", url);
        proxy
    }

    fn send(&self, event: &str, key: &str, payload: &str) {
        let headers = properties(&[("event_id", event), ("walpost_key", key)]);
        self.scene
            .vhost()
            .publish("", QUEUE, payload.as_bytes(), headers);
    }

    /// Events with these numbers as ids, and seven keys.
    fn send_numbers(&self, numbers: impl IntoIterator<Item = usize>) {
        let messages = numbers.into_iter().map(|number| {
            let (id, key) = (number.to_string(), format!("k{}", number % 7));
            (
                b"{}".to_vec(),
                properties(&[("event_id", &id), ("walpost_key", &key)]),
            )
        });
        self.scene.vhost().publish_all("", QUEUE, messages);
    }

    fn consume(&self) -> Run {
        self.walpost.spawn(&["consume"])
    }

    fn effects(&self) -> Vec<String> {
        self.scene.sql.column("SELECT event FROM effect ORDER BY n")
    }

    #[track_caller]
    fn wait_effects(&self, expected: &[&str]) {
        until(format_args!("effects {expected:?}"), 60, || {
            (self.effects() == expected).then_some(())
        });
    }

    #[track_caller]
    fn wait_ready_messages(&self, count: u32) {
        until(format_args!("{count} messages are ready"), 60, || {
            (self.scene.vhost().ready(QUEUE) == count).then_some(())
        });
    }

    #[track_caller]
    fn wait_duplicates(&self, count: f64) {
        until(format_args!("{count} duplicates"), 60, || {
            let found = self
                .walpost
                .metric("walpost_consumer_events_total", "result=\"duplicate\"");
            (found == Some(count)).then_some(())
        });
    }

    #[track_caller]
    fn wait_not_ready(&self, words: &str) {
        until(format_args!("/ready says {words}"), 60, || {
            let (code, text) = self.walpost.get("/ready")?;
            (code == 503 && text.contains(words)).then_some(())
        });
    }

    /// Once no consumer is left, a message that was not acknowledged is ready again.
    #[track_caller]
    fn assert_all_acknowledged(&self) {
        let vhost = self.scene.vhost();
        until("no consumer is left", 60, || {
            (vhost.consumers(QUEUE) == 0).then_some(())
        });
        assert_eq!(vhost.ready(QUEUE), 0);
    }
}

/// `events` are those of [`Depot::send_numbers`] below `count`.
#[track_caller]
fn assert_once_and_in_order(events: &[String], count: usize) {
    let mut last = HashMap::new();
    for event in events {
        let number: usize = event.parse().expect("a number");
        let before = last.insert(number % 7, number);
        assert!(before < Some(number), "{before:?} came before {number}");
    }
    assert_eq!(events.len(), count);
}

#[test]
fn two_processes_apply_each_message_once_and_in_order_while_they_are_killed() {
    let depot = Depot::with(&format!(
        "{FUNCTION}\nprefetch = 100\nrate_limit = \"1000/s\""
    ));
    let other = depot.walpost.twin();
    let start = |member: usize| [&depot.walpost, &other][member].spawn(&["consume"]);
    // Each tenth comes twice, as after a restart of the publisher.
    let repeated = |number: usize| [Some(number), (number % 10 == 9).then(|| number - 5)];
    depot.send_numbers((0..1500).flat_map(repeated).flatten());
    let mut dice = Dice::new();
    let mut active = start(0);
    active.wait_says("subscribed to the queue", 60);
    for member in [1, 0, 1] {
        let mut standby = start(member);
        standby.wait_says("standing by", 60);
        pass(dice.between(0, 100));
        active.kill();
        standby.wait_says("subscribed to the queue", 60);
        active = standby;
    }
    depot.send("1500", "k2", "{}");
    until("the last event is applied", 60, || {
        depot
            .scene
            .sql
            .value("SELECT 1 FROM effect WHERE event = '1500'")
    });
    active.stop(0);
    assert_once_and_in_order(&depot.effects(), 1501);
    depot.assert_all_acknowledged();
}

#[test]
fn a_kill_at_the_commit_repeats_no_effect_and_keeps_the_version_guard() {
    let mut depot = Depot::with(&format!("{FUNCTION}\nversion = \"payload->v\""));
    let proxy = depot.database_proxy();
    let send = |version: u32| {
        depot.send(
            &format!("v{version}"),
            "a",
            &format!(r#"{{"v": {version}}}"#),
        )
    };
    let mut expected = Vec::new();
    for (side, version, duplicates) in [(Side::Before, 10, 0.0), (Side::After, 20, 1.0)] {
        send(version);
        proxy.trap("COMMIT", side);
        let mut victim = depot.consume();
        until("it comes to the commit", 60, || {
            proxy.is_sprung().then_some(())
        });
        victim.kill();
        proxy.reset_swallowed();
        depot.wait_ready_messages(1);
        send(version - 1);
        send(version + 1);
        let mut next = depot.consume();
        expected.extend([format!("v{version}"), format!("v{}", version + 1)]);
        depot.wait_effects(&expected.iter().map(String::as_str).collect::<Vec<_>>());
        depot.wait_duplicates(duplicates);
        next.stop(0);
        depot.assert_all_acknowledged();
    }
}

#[test]
fn aggregates_with_equal_keys_have_versions_of_their_own() {
    let depot = Depot::with(&format!("{FUNCTION}\nversion = \"v\""));
    let (kind, topic) = ("aggregate_type", "walpost_topic");
    for (id, scope, version, body) in [
        ("1", (kind, "order"), "5", "{}"),
        ("2", (kind, "refund"), "2", "{}"),
        ("3", (kind, "order"), "4", "{}"),
        ("4", (topic, "invoices"), "1", "{}"),
        ("5", (kind, "refund"), "3", r#"{"fails": "P0001"}"#),
        // These two wait as dead letters.
        ("6", (kind, "refund"), "2", "{}"),
        ("7", (kind, "refund"), "4", "{}"),
    ] {
        let headers = properties(&[
            ("event_id", id),
            ("walpost_key", "77"),
            ("v", version),
            scope,
        ]);
        depot
            .scene
            .vhost()
            .publish("", QUEUE, body.as_bytes(), headers);
    }
    let mut run = depot.consume();
    let sql = &depot.scene.sql;
    until("three are dead letters", 60, || {
        (sql.number("SELECT count(*) FROM walpost.consumer_dead_letter") == 3).then_some(())
    });
    sql.run("INSERT INTO mended VALUES ('5')");
    let replay = ["dead-letters", "replay", "--event-id", "5"];
    depot.walpost.command(&replay).expect(0, &[]);
    depot.wait_effects(&["1", "2", "4", "5", "7"]);
    // The dead letters have raised the version of the refund.
    for (id, version) in [("8", "3"), ("9", "5")] {
        let headers = properties(&[
            ("event_id", id),
            ("walpost_key", "77"),
            ("v", version),
            (kind, "refund"),
        ]);
        depot.scene.vhost().publish("", QUEUE, b"{}", headers);
    }
    depot.wait_effects(&["1", "2", "4", "5", "7", "9"]);
    run.stop(0);
}

#[test]
fn equal_ids_and_keys_of_two_aggregate_types_are_other_events_and_hold_no_other() {
    let depot = Depot::with(FUNCTION);
    let (sql, fails) = (&depot.scene.sql, r#"{"fails": "P0001"}"#);
    let send = |id, kind, key, body: &str| {
        let headers = [
            ("event_id", id),
            ("aggregate_type", kind),
            ("walpost_key", key),
        ];
        let vhost = depot.scene.vhost();
        vhost.publish("", QUEUE, body.as_bytes(), properties(&headers));
    };
    for _ in 0..2 {
        send("1", "order", "a", "{}");
        send("1", "payment", "a", fails);
        send("2", "payment", "a", "{}");
        send("2", "order", "a", "{}");
        send("1", "order", "b", "{}");
    }
    let mut run = depot.consume();
    run.wait_says("skipped duplicate events", 60);
    depot.wait_duplicates(5.0);
    assert_eq!(depot.effects(), ["1", "2", "1"]);
    run.stop(0);

    // A take-over must not resolve the dead letter as a repeat, and its name outlasts the inbox.
    sql.run("INSERT INTO mended VALUES ('1'); DELETE FROM walpost.inbox WHERE event_id = '1'");
    sql.run("SELECT walpost.consumer_replay(min(id)) FROM walpost.consumer_dead_letter");
    send("1", "payment", "a", "{}");
    let mut run = depot.consume();
    depot.wait_effects(&["1", "2", "1", "1", "2"]);
    depot.wait_duplicates(1.0);
    run.stop(0);
}

#[test]
fn a_failed_message_is_acknowledged_as_a_dead_letter_and_holds_its_key() {
    let depot = Depot::with(FUNCTION);
    depot.send("1", "a", r#"{"fails": "P0001"}"#);
    depot.send("2", "a", "{}");
    depot.send("3", "b", "{}");
    let mut run = depot.consume();
    depot.wait_effects(&["3"]);
    run.stop(0);
    depot.assert_all_acknowledged();
    depot.send("4", "b", "{}");
    let status = depot
        .walpost
        .command(&["status", "--json"])
        .expect(0, &[])
        .json();
    let status = &status["consumers"][0];
    assert_eq!(status["queue"], QUEUE);
    assert_eq!(
        status["partitions"],
        json!([{"partition": 0, "position": 3, "end": 4, "lag": 1}])
    );
    assert_eq!(status["dead_letters"]["held"], 1);
    depot
        .walpost
        .command(&["dead-letters", "list"])
        .expect(0, &["P0001"]);
    depot.scene.sql.run("INSERT INTO mended VALUES ('1')");
    depot
        .walpost
        .command(&["dead-letters", "replay", "1"])
        .expect(0, &[]);
    let mut run = depot.consume();
    depot.wait_effects(&["3", "1", "2", "4"]);
    depot.walpost.wait_ready();
    until("the lag is 0", 60, || {
        let lag = depot
            .walpost
            .metric("walpost_consumer_lag_records", "partition=\"0\"");
        (lag == Some(0.0)).then_some(())
    });
    run.stop(0);
}

#[test]
fn messages_of_other_producers_reach_the_function_or_become_dead_letters() {
    let mut depot = Depot::with(FUNCTION);
    depot.configure(
        QUEUE,
        "function = \"public.keep\"\nkey = \"payload->order\"",
    );
    depot.scene.sql.run(&format!(
        "SET ROLE {}; CREATE TABLE public.kept OF walpost.event;
        CREATE FUNCTION public.keep(e walpost.event) RETURNS void LANGUAGE sql AS 'INSERT INTO public.kept SELECT (e).*';
        RESET ROLE",
        depot.scene.server.publisher_name()
    ));
    let (mut headers, mut nested) = (FieldTable::default(), FieldTable::default());
    nested.insert(
        "list".into(),
        AMQPValue::FieldArray(vec![AMQPValue::Boolean(true)].into()),
    );
    for (name, value) in [
        ("nested", AMQPValue::FieldTable(nested)),
        ("binary", AMQPValue::ByteArray(vec![0, 255].into())),
        ("number", AMQPValue::LongInt(-7)),
        ("none", AMQPValue::Void),
        ("event_id", AMQPValue::Void),
    ] {
        headers.insert(name.into(), value);
    }
    let foreign = BasicProperties::default()
        .with_message_id("m1".into())
        .with_type("Placed".into())
        .with_timestamp(1_700_000_000)
        .with_headers(headers);
    let tombstone = json!({"event_id": "m2", "walpost_tombstone": "true", "walpost_timestamp": "1500", "zero\0byte": "1"});
    let vhost = depot.scene.vhost();
    vhost.publish("", QUEUE, b"{}", BasicProperties::default());
    vhost.publish("", QUEUE, b"{}", BasicProperties::default());
    vhost.publish("", QUEUE, b"\xff", properties(&[("event_id", "bytes")]));
    vhost.publish(
        "",
        QUEUE,
        b"\xef\xbb\xbftext",
        properties(&[("event_id", "bom")]),
    );
    vhost.publish("", QUEUE, b"\xef\xbb\xbf{\"order\": 7}\r\n", foreign);
    vhost.publish_by_api(QUEUE, tombstone);
    let mut run = depot.consume();
    let sql = &depot.scene.sql;
    let kept = "SELECT jsonb_build_array(id, type, key, (extract(epoch FROM occurred_at) * 1000)::bigint, headers, payload IS NULL) FROM kept ORDER BY id";
    let kept = until("two are applied", 60, || {
        Some(sql.column(kept)).filter(|all| all.len() == 2)
    });
    let kept: Value = kept
        .iter()
        .map(|text| text.parse::<Value>().expect("JSON"))
        .collect();
    let headers = json!({
        "nested": r#"{"list":[true]}"#, "binary": {"base64": "AP8="}, "number": "-7", "none": null,
        "event_id": "m1", "event_type": "Placed", "amqp_message_id": "m1", "amqp_routing_key": QUEUE,
    });
    assert_eq!(
        kept[0],
        json!(["m1", "Placed", "7", 1_700_000_000_000_i64, headers, false])
    );
    let headers = json!({"event_id": "m2", "amqp_routing_key": QUEUE});
    assert_eq!(kept[1], json!(["m2", null, null, 1500, headers, true]));
    assert_eq!(run.log().matches("which consumer.key names").count(), 1);
    run.stop(0);

    // Offsets are given again, as after a crash with calls that were settled out of order.
    sql.run("UPDATE walpost.consumer_position SET next_offset = 0");
    vhost.publish("", QUEUE, b"{}", BasicProperties::default());
    let mut run = depot.consume();
    until("each of the others is a dead letter", 60, || {
        let codes = sql.column("SELECT error_code FROM walpost.consumer_dead_letter ORDER BY id");
        (codes
            == [
                "no_event_id",
                "no_event_id",
                "22021",
                "22P02",
                "no_event_id",
            ])
        .then_some(())
    });
    let texts = sql.column("SELECT error_text FROM walpost.consumer_dead_letter ORDER BY id");
    assert!(
        texts[0].contains("message_id") && texts[3].contains("BOM"),
        "{texts:?}"
    );
    run.stop(0);
}

#[test]
fn a_receiver_gets_no_message_twice_when_the_broker_is_lost_during_its_outage() {
    let (receiver, url) = Receiver::start();
    receiver.set("all", 503);
    let mut depot = Depot::with(&format!(
        "handler = \"http\"\nurl = \"{url}/{{tenant}}\"\nprefetch = 20"
    ));
    let vhost = depot.scene.vhost();
    let proxy = Proxy::new(vhost.broker.address());
    let through = vhost.url_at(&proxy.address());
    depot.walpost.set("rabbitmq.url", through);
    depot
        .walpost
        .command(&["check"])
        .expect(0, &["{tenant} in its url is no placeholder"]);
    depot.send_numbers(0..30);
    let mut run = depot.consume();
    depot.wait_ready_messages(10);
    run.wait_says("503", 60);
    proxy.reset();
    depot.wait_ready_messages(30);
    // Longer than the pause before a new connection.
    pass(600);
    assert_eq!(
        depot.scene.vhost().consumers(QUEUE),
        0,
        "it asks for messages that it still has"
    );
    receiver.set("all", 204);
    until("all arrive", 60, || {
        (receiver.events().len() >= 30).then_some(())
    });
    depot.wait_duplicates(20.0);
    run.stop(0);
    assert_once_and_in_order(&receiver.events(), 30);
    depot.assert_all_acknowledged();
}

#[test]
fn a_consumer_outlasts_an_outage_of_its_database_and_stops_at_a_deleted_queue() {
    let mut depot = Depot::with(FUNCTION);
    let proxy = depot.database_proxy();
    let mut run = depot.consume();
    run.wait_says("subscribed to the queue", 60);
    proxy.refuse();
    depot.send("1", "a", "{}");
    depot.wait_not_ready("");
    proxy.forward();
    depot.wait_effects(&["1"]);
    assert_eq!(run.log().matches("subscribed to the queue").count(), 1);
    depot.scene.vhost().delete_queue(QUEUE);
    depot.scene.vhost().queue(QUEUE);
    let ended = run.ended_within(60).and_then(|status| status.code());
    assert_eq!(ended, Some(4), "{}", run.log());
    let repair = ["was deleted", "walpost replay --from 2", "--accept-gap"];
    for (command, code) in [("consume", 4), ("status", 0)] {
        depot.walpost.command(&[command]).expect(code, &repair);
    }
    depot.send("2", "a", "{}");
    let mut run = depot.walpost.spawn(&["consume", "--accept-gap"]);
    depot.wait_effects(&["1", "2"]);
    depot.walpost.wait_ready();
    run.stop(0);
}

/// Each start returns the messages once more, which a quorum queue allows only so often.
fn outlasts_restarts(depot: &Depot, repair: impl Fn(), applied: impl Fn() -> Vec<String>) {
    depot.send_numbers(0..40);
    for _ in 0..5 {
        let mut run = depot.consume();
        depot.wait_ready_messages(0);
        run.kill();
        depot.wait_ready_messages(40);
    }
    let mut run = depot.consume();
    until("all are stored", 60, || {
        (depot
            .scene
            .sql
            .number("SELECT count(*) FROM walpost.consumer_dead_letter")
            == 40)
            .then_some(())
    });
    run.stop(0);
    depot.assert_all_acknowledged();
    repair();
    let mut run = depot.consume();
    until("all are applied", 60, || {
        (applied().len() >= 40).then_some(())
    });
    run.stop(0);
    assert_once_and_in_order(&applied(), 40);
}

#[test]
fn restarts_while_the_function_fails_move_messages_to_the_database() {
    let depot = Depot::with(FUNCTION);
    let sql = &depot.scene.sql;
    sql.run("ALTER TABLE effect RENAME TO moved");
    outlasts_restarts(
        &depot,
        || sql.run("ALTER TABLE moved RENAME TO effect"),
        || depot.effects(),
    );
}

#[test]
fn restarts_while_the_receiver_is_down_move_messages_to_the_database() {
    let (receiver, url) = Receiver::start();
    receiver.set("all", 503);
    let depot = Depot::with(&format!(
        "handler = \"http\"\nurl = \"{url}\"\nconcurrency = 1"
    ));
    outlasts_restarts(&depot, || receiver.set("all", 204), || receiver.events());
}

#[cfg(feature = "schemas")]
#[test]
fn restarts_while_the_registry_fails_lose_no_message() {
    use crate::harness::registry::Registry;

    let (broken, whole) = (Registry::start(), Registry::start());
    // It answers, but not with a schema.
    broken.register("orders-value", json!({}));
    let fields = json!([{"name": "order", "type": "int"}]);
    let schema = json!({"type": "record", "name": "Placed", "fields": fields});
    let id = whole.register("orders-value", json!({"schema": schema.to_string()}));
    let mut depot = Depot::with(&format!("{FUNCTION}\nkey = \"payload->order\""));
    depot.walpost.set("registry.url", broken.url.as_str());
    // Avro writes 7 as 14.
    let (body, headers) = ([0, 0, 0, 0, id, 14], properties(&[("event_id", "1")]));
    depot.scene.vhost().publish("", QUEUE, &body, headers);

    broken.set_down(true);
    let mut run = depot.consume();
    depot.wait_not_ready("until the registry answers");
    assert_eq!(depot.scene.vhost().consumers(QUEUE), 0);
    broken.set_down(false);
    for _ in 0..5 {
        depot.wait_ready_messages(0);
        run.kill();
        depot.wait_ready_messages(1);
        run = depot.consume();
    }
    run.wait_says("stored undecoded", 60);
    run.stop(0);
    depot.assert_all_acknowledged();

    depot.walpost.set("registry.url", whole.url.as_str());
    let replay = ["dead-letters", "replay", "--event-id", "1"];
    depot.walpost.command(&replay).expect(0, &[]);
    let mut run = depot.consume();
    depot.wait_effects(&["1"]);
    assert_eq!(depot.scene.sql.column("SELECT key FROM effect"), ["7"]);
    run.stop(0);
}

#[test]
fn a_stream_is_not_consumed() {
    let mut depot = Depot::with(FUNCTION);
    depot
        .scene
        .vhost()
        .queue_with("log", json!({"x-queue-type": "stream"}));
    depot.configure("log", FUNCTION);
    depot
        .walpost
        .command(&["consume"])
        .expect(2, &["is a stream"]);
}

#[test]
fn check_names_what_a_queue_lacks_and_keys_of_kafka_are_refused() {
    let mut depot = Depot::with(FUNCTION);
    let check = depot.walpost.command(&["check", "--all"]);
    check.expect(
        0,
        &[
            "queue orders has a single active consumer",
            "lacks x-delivery-limit = -1",
        ],
    );
    let vhost = depot.scene.vhost();
    vhost.queue_with(
        "plain",
        json!({"x-delivery-limit": 3, "x-dead-letter-exchange": "lost"}),
    );
    vhost.queue_with(
        "classic",
        json!({"x-queue-type": "classic", "x-single-active-consumer": true}),
    );
    vhost.queue_with("log", json!({"x-queue-type": "stream"}));
    let (reader, writer) = (vhost.user("", "", ".*"), vhost.user("", ".*", ""));
    for (queue, code, words) in [
        (
            "plain",
            0,
            &["lacks x-single-active-consumer", "x-delivery-limit = 3"][..],
        ),
        ("classic", 0, &["has a single active consumer"]),
        ("log", 3, &["is a stream"]),
        ("missing", 3, &["NOT_FOUND", "create and bind it"]),
    ] {
        depot.configure(queue, FUNCTION);
        depot
            .walpost
            .command(&["check", "--all"])
            .expect(code, words);
    }
    for (keys, words) in [
        ("from = \"latest\"", "consumer.0.from: is for Kafka"),
        (
            "topic_pattern = \"a.*\"",
            "consumer.0.topic_pattern: is for Kafka",
        ),
        ("prefetch = 0", "1 to 2000 messages"),
    ] {
        depot.configure(QUEUE, &format!("{FUNCTION}\n{keys}"));
        depot.walpost.command(&["consume"]).expect(2, &[words]);
    }

    depot.configure(QUEUE, FUNCTION);
    depot.walpost.set("rabbitmq.url", writer);
    depot
        .walpost
        .command(&["check"])
        .expect(3, &["permission `read`"]);

    // The permission `read` is enough to consume.
    depot.walpost.set("rabbitmq.url", reader);
    depot
        .walpost
        .command(&["check"])
        .expect(0, &["cannot tell", "`configure`"]);
    depot.send("1", "a", "{}");
    let mut run = depot.consume();
    depot.wait_effects(&["1"]);
    run.stop(0);
    depot.configure("classic", FUNCTION);
    depot
        .walpost
        .command(&["consume"])
        .expect(2, &["belongs to queue orders"]);
}

#[test]
fn an_idle_consumer_names_a_silent_broker() {
    let mut depot = Depot::with(FUNCTION);
    let vhost = depot.scene.vhost();
    let proxy = Proxy::new(vhost.broker.address());
    depot
        .walpost
        .set("rabbitmq.url", vhost.url_at(&proxy.address()));
    super::reports::assert_silence_is_named(&depot.walpost, &proxy);
}

#[test]
fn a_message_waits_for_its_predecessor() {
    use super::gaps::{HOLD, holds_gaps};
    let depot = Depot::with(&format!("{FUNCTION}\n{HOLD}"));
    let send = |id: &str, key: &str, payload: &str| depot.send(id, key, payload);
    let repair = || depot.scene.sql.run("INSERT INTO mended VALUES ('c2')");
    holds_gaps(
        (&depot.scene, &mut depot.walpost.twin()),
        send,
        || depot.effects(),
        repair,
    );
}

#[test]
fn a_message_costs_the_same_behind_held_ones_and_under_an_old_snapshot() {
    let cluster = cost::counting_server();
    let depot = Depot::on(
        Scene::with_rabbitmq(cluster.server.clone(), Vhost::new()),
        FUNCTION,
    );
    let mut run = depot.consume();
    let most_statements = 10;
    cost::assert_constant_cost(&depot.scene, most_statements, |id, key| {
        depot.send(id, key, "{}")
    });
    run.stop(0);
}

#[test]
fn a_queue_takes_at_most_two_more_connections() {
    let cluster = logging_server();
    let scene = Scene::with_rabbitmq(cluster.server.clone(), Vhost::new());
    let depot = Depot::on(scene, FUNCTION);
    // A session that the server ends late can raise the count of one run.
    until("a run stays within its connections", 60, || {
        let log = ServerLog::from_now(&cluster, "walpost");
        let mut run = depot.consume();
        run.wait_says("subscribed to the queue", 60);
        let event = depot.effects().len().to_string();
        depot.send(&event, "a", "{}");
        until("it is applied", 60, || {
            depot.effects().contains(&event).then_some(())
        });
        run.stop(0);
        let most = log.most_connections();
        println!("{most} connections");
        // Three serve maintenance, the worker and the poll.
        (1..=3 + 2).contains(&most).then_some(())
    });
}

#[test]
fn a_table_keeps_the_newest_state_of_a_queues_keys() {
    let depot = Depot::with(&table::STATE.replace("aggregate_version", "payload->v"));
    let role = depot.scene.server.publisher_name();
    depot
        .scene
        .sql
        .run(&format!("SET ROLE {role}; {}; RESET ROLE", table::VIEW));
    depot.send("2", "a", r#"{"v": 2, "note": "new"}"#);
    depot.send("1", "a", r#"{"v": 1, "note": "old"}"#);
    depot.send("3", "b", r#"{"v": 1, "note": "far too long"}"#);
    depot.send("4", "c", r#"{"v": 1, "note": "last"}"#);
    let mut run = depot.consume();
    until("two keys have their rows", 60, || {
        (depot
            .scene
            .sql
            .column("SELECT note FROM order_view ORDER BY id")
            == ["new", "last"])
        .then_some(())
    });
    assert_eq!(
        depot
            .scene
            .sql
            .column("SELECT error_code FROM walpost.consumer_dead_letter"),
        ["22001"]
    );
    run.stop(0);
}

#[test]
fn an_audit_refuses_a_queue() {
    let depot = Depot::with(FUNCTION);
    let audit = depot.walpost.command(&["audit", "--consumer", "stock"]);
    audit.expect(2, &["cannot be read without consuming it"]);
}
