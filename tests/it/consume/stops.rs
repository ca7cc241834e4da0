//! What ends a consumer, and how an operator gets it going again.

use rustix::process::Signal;

use super::{FUNCTION, Shop, producer, send};
use crate::harness::{
    Walpost, always, block_on,
    proxy::{Proxy, Side},
    sql::Sql,
    until,
};

const FAILS: &str = r#"{"fails": "P0001"}"#;

impl Shop {
    /// As if it had read so far. A running owner finds another token, and reads from there.
    fn set_position(&self, partition: i32, offset: i64) {
        let (name, topic) = (&self.scene.tag, self.scene.topic("order"));
        self.scene.sql.run(&format!(
            "INSERT INTO walpost.consumer_position (consumer, partition, topic, next_offset, token) VALUES ('{name}', {partition}, '{topic}', {offset}, 0)
            ON CONFLICT (consumer, partition) DO UPDATE SET next_offset = {offset}, token = 0"
        ));
    }

    #[track_caller]
    fn ends(&self, code: i32, words: &[&str]) {
        self.walpost.command(&["consume"]).expect(code, words);
    }
}

/// With servers that do not exist.
fn calling(url: &str) -> Walpost {
    let mut walpost = Walpost::new();
    walpost
        .set("postgres.url", "postgres://stock@127.0.0.1:1/stock")
        .set("kafka.brokers", "127.0.0.1:1")
        .outbox(format!(
            "[[consumer]]\nname = \"stock\"\ntopic = \"order\"\nfrom = \"earliest\"\nhandler = \"http\"\nurl = \"{url}\"\n"
        ));
    walpost
}

#[test]
fn a_url_with_credentials_is_refused_and_not_shown() {
    for (url, advice) in [
        ("http://stock:s3cret@localhost/events", "header_files"),
        ("https://s3cret@localhost", "header_files"),
        ("ftp://stock:s3cret@localhost", "write it as"),
    ] {
        let refused = calling(url).command(&["consume"]);
        let refused = refused.expect(2, &["consumer.url", advice]);
        let said = refused.out + &refused.err;
        assert!(!said.contains("s3cret"), "{said}");
    }
}

#[test]
fn properties_that_would_let_kafka_choose_the_position_are_refused() {
    for (name, value) in [
        ("auto.offset.reset", "latest"),
        ("enable.auto.commit", "false"),
    ] {
        let mut walpost = calling("http://localhost/events");
        walpost.set(&format!("kafka.properties.{name}"), value);
        walpost
            .command(&["consume"])
            .expect(2, &[name, "leave it out"]);
    }
}

#[test]
fn a_process_without_partitions_leaves_its_group_when_it_stops() {
    let mut shop = Shop::new(1);
    // A member that has not left would outlast the test.
    shop.walpost
        .set("kafka.properties.session.timeout.ms", "300000")
        .set("kafka.properties.heartbeat.interval.ms", "200");
    shop.send("1", "a", "{}");
    let mut owner = shop.consume();
    shop.wait_effects(&["1"]);
    let twin = shop.walpost.twin();
    let mut spare = twin.spawn(&["consume"]);
    twin.wait_ready();
    spare.stop(0);
    owner.stop(0);

    shop.send("2", "a", "{}");
    let mut next = shop.consume();
    shop.wait_effects(&["1", "2"]);
    next.stop(0);
}

#[test]
fn a_stop_without_events_does_not_wait_for_a_silent_connection() {
    let mut shop = Shop::with(1, &format!("{FUNCTION}\ntimeout = \"10m\""));
    let (idle, take_over) = ("next_retry_at <=", "DO UPDATE SET token");
    for statement in [idle, take_over] {
        let server = &shop.scene.server;
        let proxy = Proxy::new(server.socket_address());
        shop.walpost.set(
            "postgres.url",
            server.url_at("127.0.0.1", proxy.port, &shop.scene.tag),
        );
        proxy.trap_one(statement, Side::Before);
        let mut run = shop.consume();
        until("the statement gets no answer", 60, || {
            proxy.is_sprung().then_some(())
        });
        run.stop(0);
    }
}

#[test]
fn a_stop_gives_up_a_function_that_outlasts_the_grace() {
    let mut shop = Shop::with(1, &format!("{FUNCTION}\ntimeout = \"10m\""));
    shop.walpost.set("delivery.shutdown_grace", "1s");
    let scene = &shop.scene;
    let other = Sql::new(scene.server.superuser(&scene.tag));
    other.run("BEGIN; LOCK effect");
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    until("the function waits", 60, || {
        scene.sql.value("SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'")
    });
    run.stop(6);
    other.run("COMMIT");
    // The lock waits for the end of the transaction that was given up.
    let position = "SELECT next_offset FROM walpost.consumer_position FOR UPDATE";
    assert_eq!(scene.sql.number(position), 0);
    assert!(shop.effects().is_empty());
}

#[test]
fn a_wrong_function_or_the_name_of_another_topic_is_refused() {
    let shop = Shop::with(1, "function = \"public.other\"");
    let sql = &shop.scene.sql;
    sql.run("CREATE FUNCTION public.other(text) RETURNS void LANGUAGE sql AS ''");
    shop.ends(2, &["there is no function"]);
    sql.run("CREATE FUNCTION public.other(walpost.event) RETURNS int LANGUAGE sql AS 'SELECT 1'");
    shop.ends(2, &["let it return void"]);
    sql.run("DROP FUNCTION other(walpost.event); ALTER FUNCTION on_event RENAME TO other");
    shop.set_position(0, 0);
    sql.run("UPDATE walpost.consumer_position SET topic = 'invoice'");
    shop.ends(2, &["belongs to topic invoice"]);
}

#[test]
fn a_truncated_log_stays_a_gap_when_it_has_grown_back_on_every_version() {
    let shop = Shop::new(1);
    shop.send("1", "a", "{}");
    shop.set_position(0, 2);
    shop.ends(4, &["the partition ends at 1"]);
    shop.send("2", "a", "{}");
    shop.send("3", "a", "{}");
    shop.ends(4, &["truncated", "--accept-gap"]);
    let mut run = shop.walpost.spawn(&["consume", "--accept-gap"]);
    shop.wait_effects(&["1", "2", "3"]);
    // Kafka refuses offset 4. When the topic is compared, the position is within the log again.
    shop.scene.sql.run(
        "CREATE FUNCTION back() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE walpost.consumer_position SET next_offset = 3; RETURN NULL; END';
        CREATE TRIGGER back AFTER UPDATE ON walpost.consumer_position FOR EACH ROW WHEN (NEW.next_offset = 4 AND NEW.token <> 0) EXECUTE FUNCTION back()",
    );
    shop.set_position(0, 4);
    run.expect_end(4, &["did not have the next record earlier"], 60);
    shop.ends(4, &["truncated"]);
}

#[test]
fn a_paused_owner_does_not_store_a_gap_that_was_accepted_meanwhile() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    shop.send("1", "a", "{}");
    let mut paused = shop.consume();
    shop.wait_effects(&["1"]);
    // It keeps the owner between Kafka's refusal and the statement that stores it.
    sql.run(
        "CREATE FUNCTION busy() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'not now' USING ERRCODE = '57014'; END$$;
        CREATE TRIGGER busy BEFORE UPDATE ON walpost.consumer_position FOR EACH ROW WHEN (NEW.has_gap) EXECUTE FUNCTION busy()",
    );
    shop.set_position(0, 5);
    paused.wait_says("not now", 60);
    paused.signal(Signal::STOP);
    sql.run("DROP FUNCTION busy CASCADE");
    let mut other = shop.walpost.twin();
    other.set("http.listen", "");
    let mut accepting = other.spawn(&["consume", "--accept-gap"]);
    until("the gap is accepted", 60, || {
        sql.value("SELECT id FROM walpost.audit_log WHERE verb = 'accept-gap'")
    });
    accepting.kill();
    paused.signal(Signal::CONT);
    paused.expect_end(1, &["start again"], 60);
    let gaps = "SELECT count(*) FROM walpost.consumer_position WHERE has_gap";
    assert_eq!(sql.number(gaps), 0);
}

#[test]
fn a_slow_comparison_does_not_store_a_gap_that_was_accepted_meanwhile() {
    let shop = Shop::new(1);
    let scene = &shop.scene;
    shop.send("1", "a", "{}");
    shop.set_position(0, 2);
    // Another process accepts the gap, and reads up to the same position again.
    let other = Sql::new(scene.server.superuser(&scene.tag));
    other.run("BEGIN; UPDATE walpost.consumer_position SET gaps_accepted = 1");
    let _run = shop.walpost.spawn(&["consume"]);
    until("the comparison waits to store its gap", 60, || {
        scene.sql.value("SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'")
    });
    shop.send("2", "a", "{}");
    shop.send("3", "a", "{}");
    other.run("COMMIT");
    shop.wait_effects(&["3"]);
}

#[test]
fn records_that_were_removed_are_a_gap() {
    let shop = Shop::new(1);
    for event in ["1", "2", "3"] {
        shop.send(event, "a", "{}");
    }
    shop.set_position(0, 0);
    let topic = shop.scene.topic("order");
    shop.scene.kafka.delete_records(&topic, 2);
    shop.ends(4, &["records 0 to 1 were removed"]);
    let mut run = shop.walpost.spawn(&["consume", "--accept-gap"]);
    shop.wait_effects(&["3"]);
    shop.set_position(0, 1);
    run.expect_end(4, &["records 1 to 1 were removed"], 60);
}

#[test]
fn a_deleted_topic_is_reported_and_letters_of_its_partitions_still_run() {
    let mut shop = Shop::new(2);
    shop.walpost.set("http.not_ready_after", "5s");
    shop.send_to(1, "1", Some(FAILS));
    let mut run = shop.consume();
    shop.wait_letters(&["1 pending"]);
    shop.scene.kafka.delete(&[shop.scene.topic("order")]);
    run.wait_says("cannot compare the positions with the topic", 60);
    assert_eq!(shop.walpost.ready(), Some(503));
    run.stop(0);
    shop.recreate_topic();
    let replay = "INSERT INTO mended VALUES ('1'); SELECT walpost.consumer_replay(1)";
    shop.scene.sql.run(replay);
    let mut run = shop.walpost.spawn(&["consume", "--accept-gap"]);
    shop.wait_effects(&["1"]);
    run.stop(0);
}

#[test]
fn a_topic_that_is_created_again_under_a_running_consumer_is_not_read_from_the_old_position() {
    let shop = Shop::new(1);
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["1"]);
    // The new topic passes the position before the consumer fetches again.
    run.signal(Signal::STOP);
    shop.recreate_topic();
    let (producer, topic) = (producer(&shop.scene), shop.scene.topic("order"));
    for event in ["2", "3"] {
        block_on(send(&producer, &topic, event, "a", "{}"));
    }
    run.signal(Signal::CONT);
    run.expect_end(4, &["the topic was recreated"], 120);
    assert_eq!(shop.effects(), ["1"]);
    let mut run = shop.walpost.spawn(&["consume", "--accept-gap"]);
    shop.wait_effects(&["1", "2", "3"]);
    run.stop(0);
}

/// With the third partition, keys have moved from partition 1 to partition 0.
#[test]
fn late_repeats_of_moved_keys_are_not_applied_and_count_for_the_guard_on_every_version() {
    let guard = "[dead_letters.guard]\ncount = 1\nwithin = \"1h\"";
    let shop = Shop::with(3, &format!("{FUNCTION}\n{guard}"));
    (0..3).for_each(|partition| shop.set_position(partition, 0));
    shop.send_to(0, "1", Some("{}"));
    shop.send_to(0, "2", Some("{}"));
    shop.scene.sql.run(
        "UPDATE walpost.consumer_position SET forgotten = now() + interval '1 hour' WHERE partition = 1;
        UPDATE walpost.consumer_position SET added_at = now() WHERE partition = 2",
    );
    let words = ["became a dead letter", "older_than_inbox", "guard"];
    shop.ends(5, &words);
    assert!(shop.effects().is_empty());
}

#[test]
fn too_many_held_events_stop_it_unless_they_are_being_replayed() {
    // With a short `keep`, letters are counted every second.
    let mut shop = Shop::with(1, &format!("{FUNCTION}\nkeep = \"4s\""));
    shop.walpost.set("dead_letters.max_held_rows", 1);
    for (event, payload) in [("1", FAILS), ("2", "{}"), ("3", "{}")] {
        shop.send(event, "a", payload);
    }
    shop.ends(5, &["2 events wait", "max_held_rows"]);
    let sql = &shop.scene.sql;
    sql.run("INSERT INTO mended VALUES ('1'); SELECT walpost.consumer_replay(1)");
    // The replay lasts until the limit has been checked, which happens every 5 s.
    sql.run("BEGIN; LOCK effect");
    let mut run = shop.consume();
    until("it answers", 60, || shop.walpost.ready());
    always("it runs", 6, || run.alive());
    sql.run("COMMIT");
    shop.wait_effects(&["1", "2", "3"]);
    run.stop(0);
}

#[cfg(feature = "zstd")]
#[test]
fn a_batch_that_inflates_beyond_the_limit_is_named_and_read_with_a_higher_one() {
    let mut shop = Shop::new(1);
    shop.send("small", "k", "{}");
    let mut settings = rdkafka::ClientConfig::new();
    settings
        .set("bootstrap.servers", &shop.scene.brokers)
        .set("compression.type", "zstd")
        .set("message.max.bytes", "10000000");
    shop.producer = settings.create().expect("a producer");
    shop.send("large", "k", &format!("{:?}", "x".repeat(3_000_000)));
    let limit = "kafka.properties.receive.message.max.bytes";
    shop.walpost
        .set("kafka.properties.fetch.max.bytes", "1000000")
        .set("kafka.properties.message.max.bytes", "1000000")
        .set(limit, "2000000");
    let topic = shop.scene.topic("order");
    let place = format!("partition 0 of topic {topic} from offset 1 on");
    shop.consume()
        .expect_end(1, &[&place, "`receive.message.max.bytes`"], 60);
    shop.walpost.set(limit, "8000000");
    let _run = shop.consume();
    shop.wait_effects(&["small", "large"]);
}
