//! `walpost check`: what works passes, what doesn't fails and tells what mends it, and nothing is
//! changed.

mod contents;
mod keys;
mod libraries;
mod marks;
mod moving;
mod relays;

use serde_json::Value;

use crate::harness::{
    Scene, Walpost, free_port, kafka::Kafka, postgres::Cluster, services, sql::Sql, until,
};

#[track_caller]
fn check(walpost: &Walpost, code: i32) -> Vec<Value> {
    let output = walpost.command(&["check", "--json"]).expect(code, &[]);
    let found: Vec<Value> = serde_json::from_str(&output.out).expect("an array");
    for one in &found {
        let mut keys: Vec<_> = one.as_object().expect("an object").keys().collect();
        keys.retain(|key| !["fix_id", "steps"].contains(&key.as_str()));
        assert_eq!(keys, ["fix", "id", "level", "message", "subject"]);
        assert_eq!(one["fix"].is_null(), one["level"] == "pass", "{one}");
    }
    found
}

/// The findings that are no pass, but for those that a development cluster and our own changes of rows always have.
fn wrong(found: &[Value]) -> Vec<(String, String)> {
    const USUAL: [&str; 6] = [
        "wal.limit",
        "wal.others",
        "postgres.messages",
        "table.updates",
        "table.deletes",
        "kafka.copies",
    ];
    let text = |value: &'_ Value| value.as_str().map(str::to_owned).expect("text");
    let found = found
        .iter()
        .map(|one| (text(&one["id"]), text(&one["level"])));
    found
        .filter(|(id, level)| level != "pass" && !USUAL.contains(&id.as_str()))
        .collect()
}

fn told(wrong: &[(&str, &str)]) -> Vec<(String, String)> {
    wrong
        .iter()
        .map(|(id, level)| ((*id).into(), (*level).into()))
        .collect()
}

/// What is wrong is this alone, and its message and fix say so.
#[track_caller]
fn finds(walpost: &Walpost, id: &str, level: &str, message: &str, fix: &str) {
    let found = check(walpost, if level == "fail" { 3 } else { 0 });
    assert_eq!(wrong(&found), told(&[(id, level)]), "{found:#?}");
    let one = found
        .iter()
        .find(|one| one["id"] == id && one["level"] == level)
        .expect("it was found");
    let says = |part: &str, words: &str| {
        let text = one[part].as_str().unwrap_or_default();
        assert!(text.contains(words), "{part} {text:?} lacks {words:?}");
    };
    says("message", message);
    says("fix", fix);
}

fn message<'a>(found: &'a [Value], id: &str, subject: &str) -> &'a str {
    let one = found
        .iter()
        .find(|one| one["id"] == id && one["subject"] == subject);
    one.unwrap_or_else(|| panic!("no {id} of {subject} in {found:#?}"))["message"]
        .as_str()
        .expect("text")
}

#[test]
fn a_key_whose_equal_values_have_several_texts_is_told() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene
        .sql
        .run("ALTER TABLE outbox ALTER aggregate_id TYPE numeric USING 1");
    finds(
        &walpost,
        "table.types",
        "warn",
        "as 42 and 42.0 do",
        "bigint",
    );
    // Not every server has a provider of such collations.
    scene.sql.run(
        "CREATE COLLATION same (provider = libc, locale = 'C'); UPDATE pg_collation SET collisdeterministic = false WHERE collname = 'same';
         ALTER TABLE outbox ALTER aggregate_id TYPE text COLLATE same",
    );
    let of_type = "of type text COLLATE same is the key";
    finds(&walpost, "table.types", "warn", of_type, "bigint");
}

#[test]
fn a_table_whose_rows_are_updated_is_told() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 1);
    let told = || {
        let found = check(&walpost, 0);
        found
            .iter()
            .any(|one| one["id"] == "table.updates" && one["subject"] == "public.outbox")
    };
    assert!(!told(), "nothing was updated yet");
    scene.sql.run("UPDATE outbox SET payload = payload");
    // PostgreSQL counts a moment later.
    until("check tells of the update", 60, || told().then_some(()));

    walpost
        .command(&["check"])
        .expect(0, &["mapping.md#refuse-updates"]);
    scene.sql.run(crate::manual::examples::sql(
        walpost::cli::docs::Page::Mapping,
        "Refuse updates",
    ));
    let completed = format!(
        "{}; UPDATE outbox SET payload = '1' WHERE payload IS NULL",
        scene.row(&[("payload", "NULL")])
    );
    let refused = scene.sql.try_rows(&completed).expect_err("the trigger");
    assert!(crate::harness::sql::explain(&refused).contains("is not published"));
    // Clean-up still works.
    scene.sql.run("DELETE FROM outbox");
}

#[test]
fn deletes_of_the_application_are_named_and_those_of_clean_up_are_not() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let wait_for_statistics = |rows| {
        let deleted = "SELECT pg_stat_get_tuples_deleted('public.outbox'::regclass)";
        until("the deletes are counted", 60, || {
            (scene.sql.number(deleted) == rows).then_some(())
        });
    };
    let delete = |more: &str| {
        scene.insert("a", 3);
        // A session reports its statistics when it ends.
        Sql::new(scene.server.superuser(&scene.tag)).run(&format!("DELETE FROM outbox; {more}"));
    };
    delete("INSERT INTO walpost.cleanup (outbox, removed_rows) VALUES ('public.outbox', 3)");
    wait_for_statistics(3);
    assert!(
        !Value::from(check(&walpost, 0))
            .to_string()
            .contains("only copy")
    );

    delete("DELETE FROM walpost.cleanup");
    wait_for_statistics(6);
    let found = check(&walpost, 0);
    assert!(message(&found, "table.deletes", "public.outbox").contains("only copy"));
    let limit = found.iter().find(|one| one["id"] == "wal.limit");
    let advice = limit.and_then(|one| one["fix"].as_str());
    assert!(advice.is_none_or(|fix| fix.contains("cannot restore")));
}

#[test]
fn a_table_whose_rows_move_between_partitions_is_told() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.sql.run(
        "CREATE TABLE parted (LIKE outbox INCLUDING DEFAULTS, is_sent boolean) PARTITION BY LIST (is_sent);
         DROP TABLE outbox; ALTER TABLE parted RENAME TO outbox",
    );
    let found = check(&scene.walpost(), 3);
    let message = message(&found, "table.updates", "public.outbox");
    assert!(message.contains("partitioned by a flag"), "{message}");
}

#[test]
fn what_is_ready_passes_before_and_while_it_runs_on_every_version() {
    let scene = Scene::new();
    let mut walpost = scene.ready(2);
    walpost.environment("WALPOST_KAFKA__PROPERTIES__LINGER_MS", "7");
    scene.insert("a", 3);
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE database = current_database()";
    let before = (scene.confirmed(), scene.sql.number(slots));
    let found = check(&walpost, 0);
    assert_eq!(wrong(&found), told(&[]));
    assert_eq!((scene.confirmed(), scene.sql.number(slots)), before);
    let url = message(&found, "config.value", "postgres.url");
    assert!(
        url.contains("not shown") && url.contains("walpost.toml:"),
        "{url}"
    );
    let password = scene.server.publisher_password();
    let properties = message(&found, "config.value", "kafka.properties.linger.ms");
    assert!(properties.contains("WALPOST_KAFKA__PROPERTIES__LINGER_MS"));
    let user = message(&found, "config.connection", "user");
    assert!(user.contains(scene.server.publisher_name()) && user.contains("postgres.url"));
    assert!(!found.iter().any(|one| one.to_string().contains(&password)));
    assert!(message(&found, "table.rows", "public.outbox").contains("all 3 sampled rows"));
    assert!(message(&found, "kafka.topic", &scene.topic("order")).contains("2 partitions"));
    // The functions differ between versions. Their rights are per database, so other tests keep theirs.
    let emit = message(&found, "postgres.messages", "pg_logical_emit_message");
    assert!(emit.contains("every role"), "{emit}");
    let revoke = fix(&found, "postgres.messages").split('`').nth(1);
    scene.sql.run(revoke.expect("statements"));

    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    let found = check(&walpost, 0);
    assert!(found.iter().all(|one| one["id"] != "postgres.messages"));
    assert_eq!(wrong(&found), told(&[]));
    assert!(message(&found, "slot.there", &scene.tag).contains("read by pid"));
    run.assert_alive();
    let text = walpost.command(&["check"]).expect(0, &[]).out;
    let last = text.lines().last().unwrap_or_default();
    assert!(
        last.contains("passed") && last.ends_with("A publisher is running"),
        "{text}"
    );
    assert!(!text.contains("pass  "), "passes are folded: {text}");
    let all = walpost.command(&["check", "--all"]).expect(0, &[]).out;
    let passes = all
        .lines()
        .filter(|line| line.starts_with("pass  "))
        .count();
    assert_eq!(
        passes,
        found.iter().filter(|one| one["level"] == "pass").count()
    );
}

/// The statements or the block that a fix has, ready to be used.
fn fix<'a>(found: &'a [Value], id: &str) -> &'a str {
    let one = found.iter().find(|one| one["id"] == id);
    one.unwrap_or_else(|| panic!("no {id} in {found:#?}"))["fix"]
        .as_str()
        .expect("a fix")
}

#[test]
fn a_table_of_its_own_shape_needs_only_what_check_prints() {
    let scene = Scene::new();
    let (sql, tag) = (&scene.sql, &scene.tag);
    sql.run(
        "CREATE SCHEMA shop; CREATE TABLE shop.changes (id bigserial PRIMARY KEY, uid uuid DEFAULT gen_random_uuid(), entity text, \
         entity_id text, name text, body jsonb, created_at timestamptz DEFAULT now())",
    );
    let kinds = [format!("{tag}.order"), format!("{tag}.invoice")];
    let [order, invoice] = &kinds;
    // One kind is older than the rows that are looked at.
    sql.run(&format!(
        "INSERT INTO shop.changes (entity, entity_id, name) SELECT CASE WHEN i < 500 THEN '{invoice}' ELSE '{order}' END, i, 'T' FROM generate_series(1, 1600) i; \
         ANALYZE shop.changes"
    ));
    let mut walpost = scene.walpost();
    walpost.set("outbox.table", "public.changes");
    let found = check(&walpost, 3);
    let there = message(&found, "table.there", "public.changes");
    assert!(there.contains("did you mean shop.changes?"), "{there}");
    assert!(
        !found
            .iter()
            .any(|one| one["id"].to_string().contains("publication"))
    );

    walpost.outbox("[[outbox]]\ntable = \"shop.changes\"\n");
    let found = check(&walpost, 3);
    let expected = told(&[
        ("publication.there", "fail"),
        ("slot.initialised", "warn"),
        ("table.rights", "warn"),
        ("table.columns", "fail"),
        ("kafka.topics", "warn"),
    ]);
    assert_eq!(wrong(&found), expected);
    for id in ["publication.there", "table.rights"] {
        sql.run(fix(&found, id).split('`').nth(1).expect("a statement"));
    }
    let (_, block) = fix(&found, "table.columns")
        .split_once('\n')
        .expect("a block");
    walpost.outbox(format!("{block}\n"));
    let found = check(&walpost, 3);
    let expected = told(&[
        ("slot.initialised", "warn"),
        ("kafka.topic", "warn"),
        ("kafka.topic", "fail"),
    ]);
    assert_eq!(wrong(&found), expected);
    let topics = kinds.map(|kind| format!("outbox.event.{kind}"));
    for topic in &topics {
        assert!(message(&found, "kafka.topic", topic).contains("does not exist"));
        scene.kafka.create(topic, 1, &[]);
    }
    let text = walpost.command(&["check"]).expect(0, &[]).out;
    assert!(text.contains("Next: `walpost init --config"), "{text}");
    walpost.command(&["init"]).expect(0, &[]);
    let text = walpost.command(&["check"]).expect(0, &[]).out;
    assert!(text.contains("Next: `walpost run --config"), "{text}");
    scene.kafka.delete(&topics);
}

#[test]
fn what_is_wrong_with_the_table_is_named_with_what_mends_it() {
    let scene = Scene::new();
    let mut walpost = scene.ready(2);
    scene.insert("a", 1);
    let sql = &scene.sql;

    sql.run("ALTER TABLE outbox RENAME aggregate_id TO moved");
    finds(
        &walpost,
        "table.columns",
        "fail",
        "no column aggregate_id",
        "map another one",
    );
    sql.run("ALTER TABLE outbox RENAME moved TO aggregate_id");

    sql.run("ALTER TABLE outbox ALTER headers TYPE boolean USING NULL");
    finds(
        &walpost,
        "table.types",
        "fail",
        "headers of type boolean",
        "jsonb",
    );
    sql.run("ALTER TABLE outbox ALTER headers TYPE jsonb USING NULL");
    let database = &scene.tag;
    sql.run("ALTER TABLE outbox ALTER occurred_at TYPE timestamp");
    sql.run(&format!(
        "ALTER DATABASE {database} SET timezone = 'Asia/Tokyo'"
    ));
    finds(
        &walpost,
        "table.types",
        "warn",
        "has no time zone: it is read as UTC, but now() writes the session's local time into it; the database's time zone is Asia/Tokyo",
        "timestamptz",
    );
    sql.run("ALTER TABLE outbox ALTER occurred_at TYPE timestamptz");

    walpost.set("outbox.order_by", "nope");
    finds(
        &walpost,
        "table.order_by",
        "fail",
        "no column nope",
        "order_by",
    );
    walpost.set("outbox.order_by", "");
    finds(
        &walpost,
        "table.order_by",
        "warn",
        "no order_by",
        "order_by",
    );
    walpost.unset("outbox.order_by");

    let bad = scene.insert_row(&[("aggregate_type", "'no topic'")]);
    finds(&walpost, "table.rows", "fail", &bad, "`topic`");
    sql.run(&format!("DELETE FROM outbox WHERE event_id = '{bad}'"));
    let bad = scene.insert_row(&[("headers", "'[1]'")]);
    finds(&walpost, "table.rows", "warn", &bad, "dead letter");
    sql.run(&format!("DELETE FROM outbox WHERE event_id = '{bad}'"));

    let role = scene.server.publisher_name();
    sql.run(&format!("REVOKE SELECT ON outbox FROM {role}"));
    finds(
        &walpost,
        "table.rights",
        "warn",
        "permission denied",
        "GRANT SELECT",
    );
    sql.run("ALTER TABLE outbox ALTER event_id SET DEFAULT gen_random_uuid()");
    walpost.set("outbox.order_by", "event_id");
    let found = check(&walpost, 0);
    let doubt = message(&found, "table.order_by", "public.outbox");
    assert!(doubt.contains("a random uuid"), "{doubt}");
    walpost.unset("outbox.order_by");
    sql.run(&format!("GRANT SELECT ON outbox TO {role}"));

    walpost.set("outbox.table", "public.nowhere");
    let found = check(&walpost, 3);
    assert!(
        message(&found, "table.there", "public.nowhere").contains("does not exist"),
        "{found:#?}"
    );
    walpost.set("outbox.table", "public.outbox");
    assert_eq!(wrong(&check(&walpost, 0)), told(&[]));
}

#[test]
fn a_wide_publication_is_a_warning_and_one_failure_hides_no_other() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let (sql, tag) = (&scene.sql, &scene.tag);
    sql.run(&format!(
        "CREATE TABLE keyless (i int); ALTER PUBLICATION {tag} ADD TABLE keyless; ALTER PUBLICATION {tag} SET (publish = 'insert, delete')"
    ));
    walpost
        .command(&["init", "--accept-publication"])
        .expect(0, &[]);
    let found = check(&walpost, 0);
    let expected = told(&[("publication.keyless", "warn")]);
    assert_eq!(wrong(&found), expected);
    assert!(message(&found, "publication.keyless", tag).contains("public.keyless"));

    sql.run(&format!("DROP PUBLICATION {tag}"));
    scene.drop_slot();
    let found = check(&walpost, 3);
    assert!(message(&found, "slot.there", tag).contains("is missing"));
    let role = scene.server.publisher_name();
    sql.run(&format!("REVOKE DELETE ON walpost.dead_letter FROM {role}"));
    let found = check(&walpost, 3);
    assert!(message(&found, "schema.rights", "schema walpost").contains("dead_letter"));
}

#[test]
fn what_is_wrong_with_topics_is_named_with_what_mends_it() {
    let scene = Scene::new();
    let mut walpost = scene.ready(2);
    scene.insert("a", 1);
    scene.insert_row(&[("aggregate_type", "'missing'")]);
    let missing = scene.topic("missing");
    finds(&walpost, "kafka.topic", "fail", &missing, "--create");
    assert!(!scene.kafka.exists(&missing), "looking made it");
    walpost.set("kafka.properties.allow.auto.create.topics", "true");
    let found = check(&walpost, 3);
    assert_eq!(
        wrong(&found),
        told(&[("config.kafka", "warn"), ("kafka.topic", "fail")])
    );
    assert!(!scene.kafka.exists(&missing), "looking made it");
    walpost.unset("kafka.properties.allow.auto.create.topics");
    scene.create_topic("missing", 1, &[]);
    assert_eq!(wrong(&check(&walpost, 0)), told(&[]));

    for topic in ["no topic", "no topic.{aggregate_type}"] {
        walpost.set("outbox.topic", topic);
        let found = check(&walpost, 3);
        let expected = told(&[("config.topic", "fail"), ("table.rows", "fail")]);
        assert_eq!(wrong(&found), expected, "{topic}");
        assert!(message(&found, "config.topic", "public.outbox").contains("1 to 249 letters"));
    }
    walpost.set("outbox.topic", scene.topic("{aggregate_type}"));

    let letters = scene.topic("letters");
    walpost.set("dead_letters.topic", letters.as_str());
    finds(&walpost, "kafka.topic", "fail", &letters, "--create");
    walpost.unset("dead_letters.topic");

    scene.sql.run("ALTER TABLE outbox ADD part integer");
    let settings = format!(
        "[[outbox]]\ntable = \"public.outbox\"\ntopic = \"{}\"\nadditional = [{{ column = \"part\", placement = \"partition\" }}]\n",
        scene.topic("{aggregate_type}")
    );
    walpost.outbox(settings);
    assert_eq!(
        wrong(&check(&walpost, 0)),
        told(&[]),
        "NULL is any partition"
    );
    let event = scene.insert_row(&[("part", "1")]);
    assert_eq!(wrong(&check(&walpost, 0)), told(&[]));
    scene.sql.run(&format!(
        "UPDATE outbox SET part = 2 WHERE event_id = '{event}'"
    ));
    finds(
        &walpost,
        "kafka.partition",
        "fail",
        &event,
        "--partitions 3",
    );
    scene.sql.run(&format!(
        "UPDATE outbox SET part = 0 WHERE event_id = '{event}'"
    ));

    let settings = |additional: &str| {
        format!(
            "[[outbox]]\ntable = \"public.outbox\"\nmessages = true\ntopic = \"{}\"\nadditional = [{{ column = \"part\", placement = \"header\"{additional} }}]\n",
            scene.topic("{aggregate_type}")
        )
    };
    walpost.outbox(settings(""));
    finds(
        &walpost,
        "table.messages",
        "fail",
        "has no column part",
        "missing = \"ignore\"",
    );
    walpost.outbox(settings(", missing = \"ignore\""));
    let found = check(&walpost, 0);
    assert_eq!(wrong(&found), told(&[]));
    assert!(message(&found, "table.messages", "public.outbox").contains("like its rows"));

    let order = scene.topic("order");
    let set = |settings: &[(&str, &str)]| scene.kafka.configure(&order, settings);
    set(&[("retention.ms", "3600000")]);
    let old = scene.insert_row(&[("occurred_at", "now() - interval '3 days'")]);
    let found = check(&walpost, 0);
    assert_eq!(wrong(&found), told(&[]));
    let retention = message(&found, "kafka.retention", &order);
    assert!(
        retention.contains("3 days old") && retention.contains("time of sending"),
        "{retention}"
    );
    scene
        .sql
        .run(&format!("DELETE FROM outbox WHERE event_id = '{old}'"));
    set(&[("message.timestamp.type", "LogAppendTime")]);
    finds(
        &walpost,
        "kafka.timestamps",
        "warn",
        "arrival",
        "CreateTime",
    );
    set(&[("cleanup.policy", "compact")]);
    finds(
        &walpost,
        "kafka.compaction",
        "warn",
        "compacted",
        "cleanup.policy=delete",
    );
    let keyless = scene.insert_row(&[("aggregate_id", "NULL")]);
    finds(&walpost, "kafka.compaction", "fail", &keyless, "key");
}

#[test]
fn servers_that_do_not_answer_are_findings_and_the_rest_is_looked_at() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.set("outbox.topic", scene.topic("order"));
    let found = check(&walpost, 3);
    let level = |found: &[Value], id: &str| {
        let one = found.iter().find(|one| one["id"] == id);
        one.map(|one| one["level"].as_str().unwrap_or_default().to_owned())
    };
    assert!(message(&found, "slot.initialised", &scene.tag).contains("never initialised"));
    assert_eq!(level(&found, "kafka.topic").as_deref(), Some("pass"));

    let port = free_port();
    walpost.set(
        "postgres.url",
        scene.server.url_at("127.0.0.1", port, &scene.tag),
    );
    let found = check(&walpost, 3);
    assert_eq!(wrong(&found), told(&[("postgres.connect", "fail")]));
    assert_eq!(
        level(&found, "kafka.topic").as_deref(),
        Some("pass"),
        "by its name alone"
    );

    walpost.set("kafka.brokers", format!("127.0.0.1:{port}"));
    let found = check(&walpost, 3);
    assert_eq!(
        wrong(&found),
        told(&[("postgres.connect", "fail"), ("kafka.connect", "fail")])
    );
    let why = message(&found, "kafka.connect", &format!("127.0.0.1:{port}"));
    assert!(why.contains("refused"), "{why}");
    walpost.set("kafka.properties.no.such.thing", "hunter2");
    let found = check(&walpost, 3);
    assert!(!found.iter().any(|one| one.to_string().contains("hunter2")));
    assert!(
        wrong(&found).contains(&told(&[("kafka.client", "fail")])[0]),
        "{found:#?}"
    );
}

#[test]
fn a_topic_that_may_be_read_but_not_written_to_fails() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.insert("a", 1);
    let topic = scene.topic("order");
    // With the right to write to another topic, the brokers accept an idempotent producer.
    scene.kafka.allow("alice", &scene.topic("other"));
    scene.kafka.allow_to_read("alice", &topic);
    walpost.log_in_as_alice();
    let denial = format!("topic {topic}: exists, but this login may not write to it");
    let words = [denial.as_str(), "--operation Write"];
    walpost.command(&["check"]).expect(3, &words);
    scene.kafka.allow_to_write("alice", &topic);
    walpost.command(&["check"]).expect(0, &[]);
}

#[test]
fn a_refused_login_and_a_topic_that_may_not_be_seen_are_told() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.insert("a", 1);
    walpost.log_in_as_alice();
    // The refusal of an idempotent producer is no finding of its own: the right to write repairs both.
    for step in ["--create", "--operation Write"] {
        let topic = scene.topic("order");
        finds(&walpost, "kafka.topic", "fail", &topic, step);
    }
    scene.kafka.allow("alice", &scene.topic("order"));
    // The brokers hear of it one after the other.
    until("the right is known", 60, || {
        (walpost.command(&["check"]).code == Some(0)).then_some(())
    });
    let found = check(&walpost, 0);
    assert_eq!(wrong(&found), told(&[("kafka.settings", "warn")]));
    assert!(found.iter().all(|one| one["id"] != "kafka.retention"));
    walpost.set("kafka.properties.sasl.password", "outdated-9182");
    let found = check(&walpost, 3);
    assert_eq!(wrong(&found), told(&[("kafka.connect", "fail")]));
    let brokers = services::setting("KAFKA_SASL_BROKERS");
    let why = message(&found, "kafka.connect", brokers).to_lowercase();
    assert!(why.contains("authentication"), "{why}");
    walpost.unset("kafka.properties.sasl.mechanism");
    let found = check(&walpost, 3);
    assert!(
        wrong(&found).contains(&told(&[("kafka.mechanism", "warn")])[0]),
        "{found:#?}"
    );
    assert!(
        !found
            .iter()
            .any(|one| one.to_string().contains("outdated-9182"))
    );
}

#[test]
fn settings_of_the_server_are_judged_on_every_version() {
    let cluster = Cluster::start("max_slot_wal_keep_size = 100MB\nmax_replication_slots = 1");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    finds(
        &walpost,
        "postgres.slots",
        "warn",
        "1 of 1 used",
        "max_replication_slots",
    );
    cluster.set("wal_sender_timeout", "0");
    cluster.set("synchronous_standby_names", "'*'");
    scene.sql.run("SET synchronous_commit = local");
    let found = check(&walpost, 3);
    let subject = "synchronous_standby_names";
    assert!(message(&found, "postgres.synchronous", subject).contains("commits would wait"));
    let subject = "wal_sender_timeout";
    assert!(message(&found, "postgres.wal_sender_timeout", subject).contains("is 0"));
    cluster.set("synchronous_standby_names", "''");
    scene.drop_slot();
    let other = "SELECT pg_create_physical_replication_slot('other')";
    scene.sql.run(other);
    let found = check(&walpost, 3);
    let subject = "max_replication_slots";
    assert!(message(&found, "postgres.slots", subject).contains("cannot be created"));

    let mut walpost = walpost.twin();
    walpost.set("postgres.failover_slot", true);
    let found = check(&walpost, 3);
    let failover = message(&found, "slot.failover", &scene.tag);
    let is_old = scene
        .sql
        .number("SELECT current_setting('server_version_num')::int")
        < 170_000;
    assert_eq!(
        failover.contains("needs PostgreSQL 17"),
        is_old,
        "{failover}"
    );
}

#[test]
fn open_dead_letters_are_named_and_an_ignored_event_is_no_failure() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let _run = scene.started(&walpost);
    scene.insert_row(&[("aggregate_type", "'no topic'")]);
    scene.wait_confirmed(60);
    let open = ["1 event is not published", "walpost dead-letters list"];
    walpost.command(&["check"]).expect(3, &open);
    walpost.command(&["status"]).expect(0, &open);
    let ignore = ["dead-letters", "ignore", "--all", "--reason", "a test"];
    walpost.command(&ignore).expect(0, &[]);
    let passes = walpost.command(&["check", "--all"]);
    passes.expect(0, &["no open dead letter"]);
}
