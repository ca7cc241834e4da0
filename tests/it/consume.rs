//! `walpost consume`: the effect of each event happens once, in order, whatever is killed.

mod audit;
mod budget;
mod connections;
mod cost;
mod crashes;
mod function;
mod gaps;
mod http;
mod ids;
mod late;
mod maintenance;
mod network;
mod pooler;
mod privacy;
mod privileges;
#[cfg(feature = "rabbitmq")]
mod queue;
mod rate;
mod reports;
mod rewind;
mod selections;
mod several;
mod shared_kafka;
mod stops;
mod table;
mod versions;

use std::{collections::HashMap, time::Duration};

use futures_util::future::join_all;
use rdkafka::{
    ClientConfig,
    message::{Header, OwnedHeaders},
    producer::{FutureProducer, FutureRecord, Producer as _},
};

use rustix::process::Signal;

use crate::harness::{
    Dice, Run, Scene, Walpost, block_on,
    kafka::Kafka,
    pass,
    postgres::{Cluster, url},
    proxy::{Proxy, Side},
    sql::Sql,
    until,
};

/// A topic, and a handler that writes down each event; the payload's `fails` is a SQLSTATE.
struct Shop {
    scene: Scene,
    walpost: Walpost,
    producer: FutureProducer,
}

pub fn producer(scene: &Scene) -> FutureProducer {
    let mut settings = ClientConfig::new();
    settings
        .set("bootstrap.servers", &scene.brokers)
        .set("partitioner", "murmur2_random");
    settings.create().expect("a producer")
}

/// An event that an order was placed.
pub async fn send(producer: &FutureProducer, topic: &str, event: &str, key: &str, payload: &str) {
    let header = |key, value| Header {
        key,
        value: Some(value),
    };
    let headers = OwnedHeaders::new()
        .insert(header("event_id", event))
        .insert(header("event_type", "OrderPlaced"));
    let record = FutureRecord::to(topic)
        .key(key)
        .payload(payload)
        .headers(headers);
    let sent = producer.send(record, Duration::from_secs(60)).await;
    sent.expect("an acknowledgement");
}

const FUNCTION: &str = "function = \"public.on_event\"";

const HANDLER: &str =
    "CREATE TABLE public.effect (n bigint GENERATED ALWAYS AS IDENTITY, event text, key text);
    CREATE TABLE public.mended (event text);
    CREATE VIEW public.well AS SELECT event FROM public.mended;
    CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
      IF (e).payload ? 'fails' AND NOT EXISTS (SELECT FROM well WHERE event = (e).id) THEN
        RAISE EXCEPTION USING ERRCODE = (e).payload->>'fails', MESSAGE = 'no such article';
      END IF;
      INSERT INTO effect (event, key) VALUES ((e).id, (e).key);
    END $$";

impl Shop {
    fn new(partitions: i32) -> Shop {
        Shop::with(partitions, FUNCTION)
    }

    fn with(partitions: i32, handler: &str) -> Shop {
        Shop::from(partitions, "earliest", handler)
    }

    fn from(partitions: i32, from: &str, handler: &str) -> Shop {
        Shop::on(Scene::new(), partitions, from, handler)
    }

    fn on(scene: Scene, partitions: i32, from: &str, handler: &str) -> Shop {
        scene.create_topic("order", partitions, &[]);
        let mut walpost = scene.walpost();
        walpost.outbox(format!(
            "[[consumer]]\nname = \"{}\"\ntopic = \"{}\"\nfrom = \"{from}\"\n{handler}\n",
            scene.tag,
            scene.topic("order")
        ));
        walpost.set("kafka.properties.session.timeout.ms", "6000");
        walpost
            .command(&["init"])
            .expect(0, &["created schema walpost"]);
        let role = scene.server.publisher_name();
        scene
            .sql
            .run(&format!("SET ROLE {role}; {HANDLER}; RESET ROLE"));
        Shop {
            producer: producer(&scene),
            scene,
            walpost,
        }
    }

    /// Replaces the keys that [`Shop::with`] was given.
    fn configure(&mut self, handler: &str) {
        let (name, topic) = (&self.scene.tag, self.scene.topic("order"));
        self.walpost.outbox(format!(
            "[[consumer]]\nname = \"{name}\"\ntopic = \"{topic}\"\nfrom = \"earliest\"\n{handler}\n"
        ));
    }

    fn recreate_topic(&self) {
        let topic = self.scene.topic("order");
        let kafka = &self.scene.kafka;
        kafka.delete(std::slice::from_ref(&topic));
        until("the topic is gone", 60, || {
            (!kafka.exists(&topic)).then_some(())
        });
        kafka.create(&topic, 1, &[]);
    }

    fn send(&self, event: &str, key: &str, payload: &str) {
        block_on(self.sent(event, key, payload));
    }

    async fn sent(&self, event: &str, key: &str, payload: &str) {
        let topic = self.scene.topic("order");
        send(&self.producer, &topic, event, key, payload).await;
    }

    /// Any key and headers.
    fn send_raw(&self, key: &[u8], headers: &[(&str, &str)]) {
        let topic = self.scene.topic("order");
        let headers = headers
            .iter()
            .fold(OwnedHeaders::new(), |all, (key, value)| {
                let value = Some(*value);
                all.insert(Header { key, value })
            });
        let record = FutureRecord::to(&topic).key(key).payload("{}");
        let sent = self
            .producer
            .send(record.headers(headers), Duration::from_secs(60));
        block_on(sent).expect("an acknowledgement");
    }

    /// To this partition, with its id as its key. Without a payload it is a tombstone.
    fn send_to(&self, partition: i32, event: &str, payload: Option<&str>) {
        let topic = self.scene.topic("order");
        let headers = OwnedHeaders::new().insert(Header {
            key: "event_id",
            value: Some(event),
        });
        let mut record = FutureRecord::to(&topic).key(event).headers(headers);
        (record.partition, record.payload) = (Some(partition), payload);
        let sent = block_on(self.producer.send(record, Duration::from_secs(60)));
        sent.expect("an acknowledgement");
    }

    #[track_caller]
    fn wait_letters(&self, expected: &[&str]) {
        until(format_args!("letters {expected:?}"), 60, || {
            (self.letters() == expected).then_some(())
        });
    }

    fn consume(&self) -> Run {
        self.walpost.spawn(&["consume"])
    }

    fn effects(&self) -> Vec<String> {
        self.scene.sql.column("SELECT event FROM effect ORDER BY n")
    }

    fn letters(&self) -> Vec<String> {
        let text = "SELECT event_id || ' ' || status FROM walpost.consumer_dead_letter ORDER BY id";
        self.scene.sql.column(text)
    }

    #[track_caller]
    fn wait_effects(&self, expected: &[&str]) {
        until(format_args!("effects {expected:?}"), 60, || {
            (self.effects() == expected).then_some(())
        });
    }
}

#[test]
fn effects_happen_once_and_in_order_while_processes_are_killed() {
    const EVENTS: usize = 2000;
    let shop = Shop::new(3);
    let mut other = shop.walpost.twin();
    other.set("http.listen", "");
    let start = |member: usize| {
        let walpost = [&shop.walpost, &other][member];
        let mut run = walpost.spawn(&["consume"]);
        run.wait_says("walpost consume starts", 60);
        run
    };
    let mut dice = Dice::new();
    let mut members = [start(0), start(1)];
    for part in 0..5 {
        let mut numbers = Vec::new();
        for number in part * EVENTS / 5..(part + 1) * EVENTS / 5 {
            numbers.push(number);
            // A publisher that was killed repeats the last ones.
            if dice.between(0, 10) == 0 {
                numbers.push(number - dice.between(0, number.min(20) as u64 + 1) as usize);
            }
        }
        let events = numbers
            .iter()
            .map(|n| (n.to_string(), format!("k{}", n % 17)));
        let events: Vec<_> = events.collect();
        block_on(join_all(
            events.iter().map(|(id, key)| shop.sent(id, key, "{}")),
        ));
        pass(dice.between(0, 2000));
        let victim = dice.between(0, 2) as usize;
        members[victim].kill();
        members[victim] = start(victim);
    }
    until("all events are applied", 120, || {
        let count = shop
            .scene
            .sql
            .number("SELECT count(DISTINCT event) FROM effect");
        (count == EVENTS as i64).then_some(())
    });
    for member in &mut members {
        member.stop(0);
    }
    let effects = shop.effects();
    assert_eq!(effects.len(), EVENTS, "an event was applied twice");
    let mut last = HashMap::new();
    for event in effects {
        let number: usize = event.parse().expect("a number");
        let before = last.insert(number % 17, number);
        assert!(
            before < Some(number),
            "{before:?} was applied before {number}"
        );
    }
    assert!(shop.letters().is_empty());
}

#[test]
fn a_failed_event_holds_its_key_until_it_is_replayed_or_ignored_on_every_version() {
    let shop = Shop::new(1);
    shop.send("1", "a", "{}");
    shop.send("2", "a", r#"{"fails": "P0001"}"#);
    shop.send("3", "a", "{}");
    shop.send("4", "b", r#"{"fails": "23514"}"#);
    shop.send("5", "b", "{}");
    shop.send("6", "c", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["1", "6"]);
    assert_eq!(
        shop.letters(),
        ["2 pending", "3 held", "4 pending", "5 held"]
    );
    until("/metrics counts them", 60, || {
        let held = shop
            .walpost
            .metric("walpost_consumer_dead_letters", "status=\"held\"");
        (held == Some(2.0)).then_some(())
    });
    shop.scene.sql.run("INSERT INTO mended VALUES ('2')");
    shop.scene
        .sql
        .run("SELECT walpost.consumer_replay(1); SELECT walpost.consumer_ignore(3, 'sold out')");
    until("their keys are free", 60, || {
        (shop.effects().len() == 5).then_some(())
    });
    assert_eq!(
        shop.letters(),
        ["2 resolved", "3 resolved", "4 ignored", "5 resolved"]
    );
    run.stop(0);
}

#[test]
fn an_operator_needs_what_the_manual_grants_and_nothing_else() {
    let mut shop = Shop::new(1);
    shop.send("1", "a", r#"{"fails": "P0001"}"#);
    let mut run = shop.consume();
    until("it is a dead letter", 60, || {
        (shop.letters() == ["1 pending"]).then_some(())
    });
    run.stop(0);
    let manual = include_str!("../../docs/consume/consume.md");
    let blocks = manual.split("```sql\n").skip(1);
    let mut blocks = blocks.filter_map(|block| block.split("```").next());
    let grants = blocks.find(|block| block.starts_with("GRANT"));
    let ops = format!("{}_ops", shop.scene.tag);
    let grants = grants.expect("grants").replace("stock_operator", &ops);
    shop.scene
        .sql
        .run(&format!("CREATE ROLE {ops} LOGIN PASSWORD 'x'; {grants}"));
    let (host, port) = shop.scene.server.address();
    let url = url(&ops, "x", &host, port, &shop.scene.tag);
    shop.walpost.set("postgres.url", url);
    let tag = shop.scene.tag.clone();
    let verb = |words: &[&str]| {
        let line = [&["dead-letters", "--consumer", &tag], words].concat();
        shop.walpost.command(&line)
    };
    verb(&["list"]).expect(0, &["P0001"]);
    verb(&["show", "1"]).expect(0, &["no such article"]);
    verb(&["replay", "1"]).expect(0, &["replaying"]);
    verb(&["ignore", "1", "--reason", "x"]).expect(1, &[&ops]);
    shop.scene
        .sql
        .run(&format!("DROP OWNED BY {ops}; DROP ROLE {ops}"));
}

#[test]
fn what_every_event_lacks_makes_no_dead_letters() {
    let shop = Shop::new(1);
    shop.scene.sql.run("ALTER TABLE effect RENAME TO moved");
    for event in ["1", "2", "3", "4"] {
        shop.send(event, event, "{}");
    }
    let mut run = shop.consume();
    until("it isn't ready", 60, || {
        let (code, text) = shop.walpost.get("/ready")?;
        (code == 503 && text.contains("42P01")).then_some(())
    });
    pass(1000);
    assert!(shop.letters().is_empty(), "{:?}", shop.letters());
    shop.scene.sql.run("ALTER TABLE moved RENAME TO effect");
    shop.wait_effects(&["1", "2", "3", "4"]);
    shop.walpost.wait_ready();
    run.stop(0);
}

#[test]
fn a_gap_in_the_topic_stops_until_it_is_accepted() {
    let shop = Shop::new(1);
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["1"]);
    run.stop(0);
    shop.recreate_topic();
    shop.send("2", "a", "{}");
    shop.send("3", "a", "{}");
    shop.walpost.command(&["consume"]).expect(
        4,
        &["the topic was recreated since record 1", "--accept-gap"],
    );
    let mut run = shop.walpost.spawn(&["consume", "--accept-gap"]);
    shop.wait_effects(&["1", "2", "3"]);
    run.stop(0);
    let verbs = shop.scene.sql.column("SELECT verb FROM walpost.audit_log");
    assert_eq!(verbs, ["accept-gap"]);
}

/// Of the new topic's events without an id none is taken for one of the old topic's.
#[test]
fn a_topic_that_is_recreated_has_other_events_at_the_same_places_on_every_version() {
    let shop = Shop::new(1);
    let send = |key: &str| {
        let topic = shop.scene.topic("order");
        let record = FutureRecord::to(&topic).key(key).payload("{}");
        let sent = block_on(shop.producer.send(record, Duration::from_secs(60)));
        sent.expect("an acknowledgement");
    };
    let letters = |expected: &[&str]| {
        until(format_args!("letters of keys {expected:?}"), 60, || {
            let text =
                "SELECT convert_from(key, 'UTF8') FROM walpost.consumer_dead_letter ORDER BY id";
            (shop.scene.sql.column(text) == expected).then_some(())
        });
    };
    send("a");
    let mut run = shop.consume();
    letters(&["a"]);
    run.stop(0);
    shop.recreate_topic();
    send("b");
    let mut run = shop.walpost.spawn(&["consume", "--accept-gap"]);
    letters(&["a", "b"]);
    run.stop(0);
}

/// The ids are in Debezium's header.
#[test]
fn latest_skips_older_records_but_none_of_a_partition_that_is_added() {
    let shop = Shop::from(1, "latest", &format!("{FUNCTION}\nevent_id = \"id\""));
    let topic = shop.scene.topic("order");
    let send = |partition, id: &str| {
        let headers = OwnedHeaders::new().insert(Header {
            key: "id",
            value: Some(id),
        });
        let record = FutureRecord::to(&topic).key(id).payload("{}");
        let record = record.partition(partition).headers(headers);
        // An older producer would refuse the new partition.
        let sent = block_on(producer(&shop.scene).send(record, Duration::from_secs(60)));
        sent.expect("an acknowledgement");
    };
    send(0, "older");
    let mut run = shop.consume();
    run.wait_says("first start", 60);
    run.stop(0);
    shop.scene.kafka.grow(&topic, 2);
    send(0, "newer");
    send(1, "added");
    let mut run = shop.consume();
    until("the later two are applied", 60, || {
        let text = "SELECT event FROM effect ORDER BY event";
        (shop.scene.sql.column(text) == ["added", "newer"]).then_some(())
    });
    run.stop(0);
}

/// What came since the first start would be passed over.
#[test]
fn a_database_that_has_forgotten_the_first_start_does_not_begin_at_the_end_again() {
    let shop = Shop::from(1, "latest", FUNCTION);
    let mut run = shop.consume();
    until("it has begun", 60, || {
        let text = "SELECT 1 FROM walpost.consumer_position";
        shop.scene.sql.value(text)
    });
    shop.send("1", "a", "{}");
    shop.wait_effects(&["1"]);
    shop.scene.sql.run(
        "DELETE FROM walpost.consumer_position; DELETE FROM walpost.inbox; DELETE FROM effect",
    );
    run.expect_end(1, &["no positions any more"], 60);
    let refused = shop.walpost.command(&["consume"]);
    refused.expect(4, &["put back", "--accept-gap"]);
    let mut run = shop.walpost.spawn(&["consume", "--accept-gap"]);
    run.wait_says("partition taken over", 60);
    shop.send("2", "a", "{}");
    shop.wait_effects(&["2"]);
    run.stop(0);
}

/// Such as a password that was changed.
#[test]
fn settings_of_kafka_that_are_in_files_are_read_again() {
    let mut shop = Shop::new(1);
    let file = shop.walpost.folder.join("client");
    std::fs::write(&file, "first").expect("write a file");
    let path = file.to_str().expect("a path").to_owned();
    shop.walpost.set("kafka.property_files.client.id", path);
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["1"]);
    std::fs::write(&file, "another").expect("write a file");
    run.wait_says("joining the group again", 60);
    shop.send("2", "a", "{}");
    shop.wait_effects(&["1", "2"]);
    run.stop(0);
}

#[test]
fn a_database_that_falls_silent_is_asked_over_new_connections() {
    let mut shop = Shop::with(1, "function = \"public.on_event\"\ntimeout = \"2s\"");
    let proxy = Proxy::new(shop.scene.server.socket_address());
    let server = &shop.scene.server;
    let url = server.url_at("127.0.0.1", proxy.port, &shop.scene.tag);
    shop.walpost.set("postgres.url", url);
    shop.send("1", "a", "{}");
    proxy.trap_one("SET client_connection_check_interval", Side::Before);
    let mut run = shop.consume();
    run.wait_says("does not answer on a new connection", 60);
    shop.wait_effects(&["1"]);
    proxy.swallow();
    shop.send("2", "a", "{}");
    run.wait_says("has not answered", 60);
    // The old ones stay as they are.
    proxy.forward();
    shop.wait_effects(&["1", "2"]);
    run.stop(0);
}

/// Retention may remove the transaction's end, which would look like a gap.
#[test]
fn the_position_passes_what_ends_a_producers_transaction() {
    let shop = Shop::new(1);
    let mut settings = ClientConfig::new();
    settings
        .set("bootstrap.servers", &shop.scene.brokers)
        .set("transactional.id", &shop.scene.tag);
    let producer: FutureProducer = settings.create().expect("a producer");
    let limit = Duration::from_secs(60);
    let topic = shop.scene.topic("order");
    producer.init_transactions(limit).expect("transactions");
    for (event, ends_well) in [("1", true), ("2", false)] {
        producer.begin_transaction().expect("a transaction");
        block_on(send(&producer, &topic, event, "a", "{}"));
        match ends_well {
            true => producer.commit_transaction(limit).expect("a commit"),
            false => producer.abort_transaction(limit).expect("an abort"),
        }
    }
    let mut run = shop.consume();
    until("the position is the end", 60, || {
        let text = "SELECT 1 FROM walpost.consumer_position WHERE next_offset = 4";
        shop.scene.sql.value(text)
    });
    assert_eq!(shop.effects(), ["1"]);
    run.stop(0);
}

/// It is still in the group for a while, and its transaction is open.
#[test]
fn a_process_that_is_paused_in_its_transaction_loses_the_partition_and_nothing_else() {
    let shop = Shop::new(1);
    shop.scene.sql.run("INSERT INTO mended VALUES ('1')");
    let mut paused = shop.consume();
    shop.send("1", "a", "{}");
    shop.wait_effects(&["1"]);
    let locker = Sql::new(shop.scene.server.superuser(&shop.scene.tag));
    locker.run("BEGIN; LOCK effect IN SHARE MODE");
    shop.send("2", "a", "{}");
    until("it is in the function", 60, || {
        let text = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'relation' AND datname = current_database()";
        shop.scene.sql.value(text)
    });
    paused.signal(Signal::STOP);
    locker.run("COMMIT");
    let mut other = shop.walpost.twin();
    other.set("http.listen", "");
    let mut next = other.spawn(&["consume"]);
    shop.send("3", "a", "{}");
    shop.wait_effects(&["1", "2", "3"]);
    paused.signal(Signal::CONT);
    shop.send("4", "a", "{}");
    shop.wait_effects(&["1", "2", "3", "4"]);
    paused.stop(0);
    shop.send("5", "a", "{}");
    shop.wait_effects(&["1", "2", "3", "4", "5"]);
    next.stop(0);
}

/// Of what came after the backup nobody tells the consumer, which has nothing to do.
#[test]
fn a_database_that_is_put_back_gets_the_effects_again() {
    let shop = Shop::new(1);
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["1"]);
    let backup = "CREATE TABLE backup AS SELECT next_offset, token FROM walpost.consumer_position";
    until("the position is written", 60, || {
        let text = "SELECT next_offset FROM walpost.consumer_position";
        (shop.scene.sql.number(text) == 1).then_some(())
    });
    shop.scene.sql.run(backup);
    shop.send("2", "a", "{}");
    shop.send("3", "a", "{}");
    shop.wait_effects(&["1", "2", "3"]);
    shop.scene.sql.run(
        "BEGIN; DELETE FROM effect WHERE event <> '1'; DELETE FROM walpost.inbox WHERE event_id <> '1';
        UPDATE walpost.consumer_position SET (next_offset, token) = (SELECT next_offset, token FROM backup); COMMIT",
    );
    shop.wait_effects(&["1", "2", "3"]);
    run.stop(0);
}

#[test]
fn a_backup_that_is_restored_while_events_are_applied_gets_each_effect_once() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let shop = Shop::on(scene, 1, "earliest", &format!("{FUNCTION}\nbatch_rows = 5"));
    shop.scene.sql.run(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.01); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE INSERT ON effect FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    let events: Vec<_> = (0..200).map(|number| number.to_string()).collect();
    let begin = |from: usize| {
        let part = events[from..from + 100].iter();
        block_on(join_all(part.map(|id| shop.sent(id, "a", "{}"))));
        until("the first of them are applied", 60, || {
            (shop.effects().len() > from).then_some(())
        });
    };
    let mut run = shop.consume();
    begin(0);
    let backup = cluster.backup();
    begin(100);
    cluster.restore(backup);
    shop.send("last", "a", "{}");
    let all = events.iter().map(String::as_str).chain(["last"]);
    shop.wait_effects(&all.collect::<Vec<_>>());
    assert!(run.says("the database was put back"));
    run.stop(0);
}

/// Such as that of another server, which the function asks.
#[test]
fn a_lost_connection_that_a_function_tells_of_is_the_functions() {
    let shop = Shop::new(1);
    shop.send("1", "a", r#"{"fails": "08001"}"#);
    shop.send("2", "b", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["2"]);
    assert_eq!(shop.letters(), ["1 pending"]);
    run.stop(0);
}

/// Only the fence tells this process what the other one's clean-up has done, and the claim shares its round trip.
#[test]
fn a_recent_event_that_another_process_has_forgotten_is_not_applied_again() {
    let shop = Shop::new(1);
    let mut run = shop.consume();
    shop.send("1", "a", "{}");
    shop.wait_effects(&["1"]);
    shop.scene.sql.run(
        "DELETE FROM walpost.inbox; UPDATE walpost.consumer_position SET forgotten = now() + interval '1 hour'",
    );
    shop.send("1", "a", "{}");
    shop.wait_letters(&["1 dead"]);
    assert_eq!(shop.effects(), ["1"]);
    run.stop(0);
}

#[test]
fn an_event_that_comes_after_its_id_was_forgotten_waits_for_an_operator_on_every_version() {
    let shop = Shop::with(1, "function = \"public.on_event\"\nkeep = \"1s\"");
    // The clean-up fails three times, and for ever at the role's isolation level.
    shop.scene
        .publisher_setting("default_transaction_isolation", "serializable");
    shop.scene.sql.run(
        "CREATE SEQUENCE public.passes; GRANT USAGE ON public.passes TO PUBLIC;
        CREATE FUNCTION busy() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
          IF nextval('public.passes') <= 3 OR current_setting('transaction_isolation') <> 'read committed' THEN RAISE 'not now'; END IF;
          RETURN NULL;
        END $$;
        CREATE TRIGGER busy BEFORE DELETE ON walpost.inbox EXECUTE FUNCTION busy()",
    );
    let topic = shop.scene.topic("order");
    let send = |id: &str, at: i64, more: Option<(&str, &str)>| {
        let header = |key, value| Header {
            key,
            value: Some(value),
        };
        let headers = OwnedHeaders::new().insert(header("event_id", id));
        let headers = match more {
            None => headers,
            Some((name, value)) => headers.insert(header(name, value)),
        };
        let record = FutureRecord::to(&topic).key("a").payload("{}");
        let record = record.timestamp(at).headers(headers);
        let sent = block_on(shop.producer.send(record, Duration::from_secs(60)));
        sent.expect("an acknowledgement");
    };
    // One of them has a wrong clock, by which all others would be old.
    let future = Some(("occurred_at", "2999-01-01T00:00:00Z"));
    send("0", 1, future);
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["0", "1"]);
    // That one would be applied again.
    until("the inbox has forgotten the others", 60, || {
        (shop.scene.sql.column("SELECT event_id FROM walpost.inbox") == ["0"]).then_some(())
    });
    let warnings = run.log().matches("cannot clean up the inbox").count();
    assert!((1..3).contains(&warnings), "{}", run.log());
    send("0", 1, future);
    send("1", 1, None);
    shop.send("2", "b", "{}");
    shop.wait_effects(&["0", "1", "2"]);
    assert_eq!(shop.letters(), ["1 dead"]);
    let text = "SELECT error_code FROM walpost.consumer_dead_letter WHERE next_retry_at IS NULL";
    assert_eq!(shop.scene.sql.column(text), ["older_than_inbox"]);
    run.stop(0);
}
