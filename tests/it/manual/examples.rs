//! Every example configuration of README and manual is run, on the tables that they create.

use std::{fs, sync::LazyLock};

use clap::ValueEnum;
use serde_json::Value;
use walpost::{
    cli::docs::Page,
    config::{
        self,
        kafka::{consumer_settings, producer_settings, read_property_files},
    },
    kafka::{check_properties, settings::main_producer},
    os::env::Env,
    postgres::client::conninfo::ConnInfo,
};

use crate::{
    consume::{producer, send},
    harness::{Scene, Walpost, block_on, free_port, records::Record, registry::Registry, until},
};

/// Its examples name servers that no test can reach.
const PLATFORMS: &str = include_str!("../../../docs/how-to/platforms.md");

/// Its own test runs its configuration, with the files and grants that it needs.
const GUIDE: &str = include_str!("../../../docs/guide.md");

/// Its own test runs its configuration beside a relay.
const RELAY: &str = include_str!("../../../docs/how-to/relay.md");

/// README and the other pages, one behind the other.
static MANUAL: LazyLock<String> = LazyLock::new(|| {
    let pages = Page::value_variants().iter().map(|page| page.text());
    let pages = pages.filter(|text| ![PLATFORMS, GUIDE, RELAY].contains(text));
    let all = [include_str!("../../../README.md")]
        .into_iter()
        .chain(pages);
    all.collect()
});

/// The contents of the blocks in this language.
fn blocks(language: &str) -> Vec<&'static str> {
    blocks_of(&MANUAL, language)
}

fn blocks_of(text: &'static str, language: &str) -> Vec<&'static str> {
    let fence = format!("```{language}\n");
    let blocks = text.split(fence.as_str()).skip(1);
    blocks.filter_map(|text| text.split("```").next()).collect()
}

/// The manual's statement that creates this table.
fn create_table(name: &str) -> &'static str {
    let head = format!("CREATE TABLE {name} (");
    let mut pages = [GUIDE, MANUAL.as_str()].into_iter();
    let text = pages.find_map(|page| Some(&page[page.find(&head)?..]));
    let text = text.expect("the manual creates the table");
    &text[..text.find("\n);").expect("its end") + 3]
}

/// The first block of SQL below a heading.
pub fn sql(page: walpost::cli::docs::Page, heading: &str) -> &'static str {
    let block = page.section(heading).split_once("```sql");
    let block = block.and_then(|(_, rest)| rest.split_once("```"));
    block.expect("a block of SQL").0
}

fn text(record: &Record) -> &str {
    std::str::from_utf8(record.value.as_deref().expect("a value")).expect("UTF-8")
}

/// One table of an example, a row of it, and what the row becomes.
struct Table {
    name: &'static str,
    ddl: String,
    /// `{tag}`: a text of this run alone.
    insert: &'static str,
    topic: &'static str,
    id_header: &'static str,
    key: &'static str,
    more: fn(&Record, &str),
}

fn table(name: &'static str, example: &str) -> Table {
    let outbox = create_table("public.outbox");
    let is_cloudevent = example.contains("\"cloudevents\"\n");
    match name {
        "public.outbox" if example.contains("{payload->kind}") => Table {
            name,
            ddl: outbox.into(),
            insert: "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) \
                     VALUES ('a', 'b', 'T', '{\"kind\": \"{tag}\", \"order\": {\"id\": 7}, \"tenant\": \"t\"}') RETURNING event_id",
            topic: "shop.{tag}",
            id_header: "event_id",
            key: "7",
            more: |record, _| assert_eq!(record.header("tenant"), Some("t")),
        },
        "public.outbox" if example.contains("prefixes = [\"order") => Table {
            name,
            ddl: create_table("public.outboxevent").replace("public.outboxevent", name),
            insert: "SELECT 'm1', pg_logical_emit_message(true, 'order', \
                     '{\"id\": \"m1\", \"aggregatetype\": \"{tag}\", \"aggregateid\": \"k\", \"payload\": {\"n\": 1}}')",
            topic: "outbox.event.{tag}",
            id_header: "id",
            key: "k",
            more: |record, _| {
                let value: Value = serde_json::from_str(text(record)).expect("JSON");
                assert_eq!(value["n"], 1);
            },
        },
        "public.outbox" => Table {
            name,
            ddl: outbox.into(),
            insert: "INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload) \
                     VALUES ('{tag}', 'k', 3, 'T', '{\"n\": 1}') RETURNING event_id",
            topic: "outbox.event.{tag}",
            id_header: "event_id",
            key: "k",
            more: match is_cloudevent {
                true => |record, tag| {
                    let source = format!("https://shop.example.com/{tag}");
                    assert_eq!(record.header("ce_source"), Some(source.as_str()));
                    assert_eq!(record.header("ce_sequence"), Some("3"));
                },
                false if example.contains("format = \"avro\"") => {
                    |record, _| assert_eq!(record.value, Some(vec![0, 0, 0, 0, 1, 2]))
                }
                false => |record, _| assert_eq!(text(record), "{\"n\": 1}"),
            },
        },
        "public.outbox_billing" => Table {
            name,
            ddl: outbox.replace("public.outbox", name),
            insert: "INSERT INTO outbox_billing (aggregate_type, aggregate_id, event_type, payload) \
                     VALUES ('bill', 'k', '{tag}', '{\"n\": 1}') RETURNING event_id",
            topic: "billing.{tag}",
            id_header: "event_id",
            key: "k",
            more: |record, tag| {
                let value: Value = serde_json::from_str(text(record)).expect("an envelope");
                assert_eq!(
                    (&value["event_type"], &value["payload"]["n"]),
                    (&tag.into(), &1.into())
                );
            },
        },
        "sales.events" => Table {
            name,
            ddl: format!("CREATE SCHEMA sales; {}", create_table(name)),
            insert: "INSERT INTO sales.events (uid, kind, customer, tenant, body) VALUES (gen_random_uuid(), 'K', 7, '{tag}', '{\"n\": 1}') RETURNING uid",
            topic: "sales.{tag}.v1",
            id_header: "event_id",
            key: "7",
            more: |record, tag| {
                assert_eq!(record.header("tenant"), Some(tag));
                assert_eq!(record.header("customer-id"), Some("7"));
            },
        },
        "public.outboxevent" => Table {
            name,
            ddl: create_table(name).into(),
            insert: "INSERT INTO outboxevent VALUES (gen_random_uuid(), '{tag}', 'k', 'T', '{\"n\": 1}') RETURNING id",
            topic: "outbox.event.{tag}",
            id_header: "id",
            key: "k",
            more: |record, _| assert_eq!(record.header("eventType"), Some("T")),
        },
        other => panic!("{other} is in an example and not here"),
    }
}

/// The example's own configuration, with only the servers' addresses and names of this run.
fn configured(scene: &Scene, example: &str) -> Walpost {
    let mut walpost = Walpost::new();
    fs::write(walpost.file(), example).expect("write walpost.toml");
    let password = walpost.file().with_file_name("kafka-password");
    fs::write(&password, "unused").expect("write a password");
    for (name, value) in [
        ("POSTGRES__URL", scene.server.url(&scene.tag)),
        ("POSTGRES__PASSWORD_FILE", String::new()),
        ("POSTGRES__SLOT", scene.tag.clone()),
        ("POSTGRES__PUBLICATION", scene.tag.clone()),
        ("KAFKA__BROKERS", scene.brokers.clone()),
        ("HTTP__LISTEN", format!("127.0.0.1:{}", free_port())),
        // The test's broker has neither TLS nor logins.
        ("KAFKA__PROPERTIES__SECURITY_PROTOCOL", "PLAINTEXT".into()),
        ("KAFKA__PROPERTIES__SSL_CA_LOCATION", String::new()),
        (
            "KAFKA__PROPERTY_FILES__SASL_PASSWORD",
            password.display().to_string(),
        ),
    ] {
        walpost.environment(&format!("WALPOST_{name}"), &value);
    }
    walpost
}

fn run(example: &str) {
    println!("{example}");
    let scene = Scene::new();
    let tag = scene.tag.clone();
    let tagged = |text: &str| text.replace("{tag}", &tag);
    let names = [
        "public.outbox",
        "public.outbox_billing",
        "sales.events",
        "public.outboxevent",
    ];
    let is_named = |name: &&&str| example.contains(&format!("table = \"{name}\""));
    let named = names.iter().filter(is_named);
    let tables: Vec<_> = named.map(|name| table(name, example)).collect();
    assert_eq!(tables.len(), example.matches("table = \"").count());
    let role = scene.server.publisher_name();
    for table in &tables {
        scene
            .sql
            .run(&format!("SET ROLE {role}; {}; RESET ROLE", table.ddl));
        scene.kafka.create(&tagged(table.topic), 1, &[]);
    }
    let mut walpost = configured(&scene, example);
    let registry = example.contains("format = \"avro\"").then(Registry::start);
    if let Some(registry) = &registry {
        let schema = r#"{"type": "record", "name": "R", "fields": [{"name": "n", "type": "int"}]}"#;
        let subject = tagged("outbox.event.{tag}-value");
        registry.register(&subject, serde_json::json!({ "schema": schema }));
        walpost.environment("WALPOST_REGISTRY__URL", &registry.url);
    }
    if example.contains("delayed = \"public") {
        walpost.init();
    }
    walpost.command(&["init"]).expect(0, &[]);
    let ids: Vec<_> = tables
        .iter()
        .map(|table| scene.sql.value(&tagged(table.insert)).expect("an id"))
        .collect();
    walpost.command(&["check"]).expect(0, &[]);
    let mut running = scene.started(&walpost);
    for (table, id) in tables.iter().zip(&ids) {
        let records = scene.kafka.wait(&tagged(table.topic), 1, 60);
        let record = &records[0];
        assert_eq!(
            record.header(table.id_header),
            Some(id.as_str()),
            "{}",
            table.name
        );
        assert_eq!(record.key.as_deref(), Some(table.key.as_bytes()));
        (table.more)(record, &tag);
    }
    if example.contains("messages = true") {
        emits(&scene);
    }
    running.stop(0);
    let topics: Vec<_> = tables.iter().map(|table| tagged(table.topic)).collect();
    scene.kafka.delete(&topics);
}

/// The manual's own function applies an event.
fn consume(example: &str) {
    println!("{example}");
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let topic = scene.topic("order");
    let mut walpost = configured(&scene, example);
    walpost.environment("WALPOST_CONSUMER__0__NAME", &scene.tag);
    walpost.environment("WALPOST_CONSUMER__0__TOPIC", &topic);
    walpost.command(&["init"]).expect(0, &[]);
    // The other handlers, and several topics, are run by the tests of `consume`.
    if example.contains("handler = \"http\"\n") || !example.contains("public.on_order") {
        return;
    }
    let mut functions = blocks("sql").into_iter();
    let function = functions.find(|block| block.contains("CREATE FUNCTION public.on_order"));
    scene.sql.run(&format!(
        "SET ROLE {}; CREATE TABLE public.stock AS SELECT 'tea'::text AS article, 5 AS left_over; {} RESET ROLE",
        scene.server.publisher_name(),
        function.expect("a function")
    ));
    walpost.command(&["check"]).expect(0, &[]);
    let mut running = walpost.spawn(&["consume"]);
    block_on(send(
        &producer(&scene),
        &topic,
        "1",
        "k",
        r#"{"article": "tea"}"#,
    ));
    until("the event is applied", 60, || {
        (scene.sql.number("SELECT left_over FROM stock") == 4).then_some(())
    });
    running.stop(0);
}

/// The manual's own calls, to the topic of this run.
fn emits(scene: &Scene) {
    let calls = blocks("sql").into_iter();
    let calls = calls.filter(|block| block.contains("walpost.emit("));
    let calls: Vec<_> = calls.flat_map(|block| block.trim().lines()).collect();
    assert_eq!(calls.len(), 2);
    for call in &calls {
        scene
            .sql
            .run(&call.replace("'order'", &format!("'{}'", scene.tag)));
    }
    let topic = format!("outbox.event.{}", scene.tag);
    let records = scene.kafka.wait(&topic, 3, 60);
    assert_eq!(records[1].header("source"), Some("shop"));
    assert_eq!(records[2].value.as_deref(), Some(&b"%PDF-"[..]));
}

#[test]
fn every_example_configuration_works() {
    let mut examples = blocks("toml");
    // The tests of that sink load its examples.
    examples.retain(|example| !example.lines().any(|line| line == "[rabbitmq]"));
    // The test of "Begin with the whole history" adds this line to a configuration.
    examples.retain(|example| !example.trim_start().starts_with("topics = {"));
    assert_eq!(examples.len(), 28);
    for example in examples {
        match example.contains("[[consumer]]") {
            true => consume(example),
            false => run(example),
        }
    }
}

#[test]
fn every_block_for_a_platform_is_a_valid_configuration() {
    let folder = tempfile::tempdir().expect("a folder");
    let (folder, env) = (folder.path(), Env::default());
    for secret in ["kafka", "postgres", "walpost-db"] {
        fs::create_dir(folder.join(secret)).expect("a folder");
        fs::write(folder.join(secret).join("password"), "secret").expect("write a secret");
    }
    let examples = blocks_of(PLATFORMS, "toml");
    assert_eq!(examples.len(), 16);
    let is_built = |example: &&str| cfg!(feature = "oidc") || !example.contains("\"oidc\"");
    for example in examples.into_iter().filter(is_built) {
        println!("{example}");
        let example = example
            .replace("/run/secrets/postgres/ca.crt", "system")
            .replace("/run/secrets/shop-ca/ca.crt", "system")
            .replace("/run/secrets", &folder.display().to_string())
            .replace("verify-ca", "verify-full");
        let file = folder.join("walpost.toml");
        let text = format!("{example}[[outbox]]\ntable = \"public.outbox\"\n");
        fs::write(&file, text).expect("write walpost.toml");
        let (config, _) = config::load(Some(&file), &env).expect("a configuration");
        ConnInfo::resolve(&config.postgres, &env).expect("a connection string");
        let kafka = &config.kafka;
        consumer_settings(kafka).expect("a consumer's settings");
        let mut properties = producer_settings(kafka).expect("a producer's settings");
        properties.extend(read_property_files(kafka).expect("the secrets"));
        let settings = main_producer(&kafka.brokers, &properties, &config.delivery, "test");
        check_properties(&settings).expect("properties of librdkafka");
    }
}
