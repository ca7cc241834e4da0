//! Tables that were written for RabbitMQ: what `check` proposes reaches the application's queue.

use serde_json::Value;

use super::text;
use crate::harness::{Scene, Walpost};

const QUEUE: &str = "application";

/// Returns a scene with table `sent`, and a queue with this binding.
fn application(columns: &str, exchange: &str, routing_key: &str) -> Scene {
    let scene = Scene::rabbitmq();
    let role = scene.server.publisher_name();
    scene.sql.run(&format!(
        "SET ROLE {role}; CREATE TABLE public.sent ({columns}); RESET ROLE"
    ));
    let vhost = scene.vhost();
    vhost.exchange(exchange, "direct");
    vhost.queue(QUEUE);
    vhost.bind(exchange, QUEUE, routing_key);
    scene
}

/// Pastes the fix of finding `id` behind `outbox`, and returns all findings.
fn paste(walpost: &mut Walpost, id: &str, outbox: &str) -> String {
    let output = walpost.command(&["check", "--json"]);
    let found: Vec<Value> = serde_json::from_str(&output.out).expect("an array");
    let finding = found.iter().find(|one| one["id"] == id);
    let fix = finding
        .and_then(|one| one["fix"].as_str())
        .expect(&output.out);
    println!("{fix}");
    let (_, block) = fix.split_once('\n').expect(fix);
    let (block, keys) = block.split_once("\n[rabbitmq]\n").expect(fix);
    walpost.outbox(format!("{outbox}{block}\n"));
    for (key, value) in keys.parse::<toml::Table>().expect(fix) {
        walpost.set(&format!("rabbitmq.{key}"), value.as_str().expect(fix));
    }
    output.out
}

fn proposed(scene: &Scene) -> Walpost {
    let mut walpost = scene.walpost();
    walpost.unset("rabbitmq.exchange");
    walpost.outbox("[[outbox]]\ntable = 'public.sent'\n");
    let found = paste(&mut walpost, "table.columns", "");
    assert!(!found.contains("declare exchange"), "{found}");
    walpost
}

/// Publishes the rows of this statement. Returns what `check` has printed before.
fn publish(scene: &Scene, walpost: &Walpost, insert: &str) -> String {
    let check = walpost.command(&["check"]).expect(0, &[]);
    assert!(!check.out.contains("[rabbitmq]"), "{}", check.out);
    walpost.init();
    scene.sql.run(insert);
    let mut run = scene.started(walpost);
    scene.wait_confirmed(60);
    run.stop(0);
    check.out
}

#[test]
fn columns_give_the_route_and_the_properties() {
    let columns = "id bigserial PRIMARY KEY, exchange_name text DEFAULT 'shop', routing_key text DEFAULT 'order.placed',
        correlation_id text, reply_to text, payload jsonb DEFAULT '{}'";
    let scene = application(columns, "shop", "order.placed");
    let insert = "INSERT INTO sent (correlation_id, reply_to) VALUES ('c', 'r'), (NULL, NULL)";
    let walpost = proposed(&scene);
    scene
        .sql
        .run("INSERT INTO sent (exchange_name) VALUES (NULL)");
    let check = publish(&scene, &walpost, insert);
    assert!(check.contains("route_invalid"), "{check}");
    assert_eq!(scene.vhost().wait(QUEUE, 2, 60)[0].key, None);
    let messages = scene.vhost().messages(QUEUE);
    let properties = messages.iter().map(|it| &it.properties);
    let mut found =
        Vec::from_iter(properties.map(|it| [it.correlation_id(), it.reply_to()].map(text)));
    found.sort();
    assert_eq!(found, [[None, None], [Some("c"), Some("r")]]);
}

#[test]
fn a_table_whose_mapping_fits_gets_its_route_and_keeps_the_users_keys() {
    let columns = "seq bigserial PRIMARY KEY, event_id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
        aggregate_version bigint, event_type text, schema_version int, payload jsonb, headers jsonb, occurred_at timestamptz,
        routing_key text DEFAULT 'placed', tenant text DEFAULT 'a'";
    let scene = application(columns, "shop", "placed");
    let outbox = "[[outbox]]\ntable = 'public.sent'\n";
    let mut walpost = scene.walpost();
    walpost.set("rabbitmq.exchange", "shop");
    walpost.outbox(format!(
        "{outbox}additional = [{{ column = 'tenant', placement = 'header' }}]\n"
    ));
    paste(&mut walpost, "table.route", outbox);
    let insert = "INSERT INTO sent (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'T', '{}')";
    publish(&scene, &walpost, insert);
    assert_eq!(
        scene.vhost().wait(QUEUE, 1, 60)[0].header("tenant"),
        Some("a")
    );
    walpost.set("rabbitmq.reply_to", "{replyto}");
    walpost
        .command(&["check"])
        .expect(0, &["no sampled row has header replyto"]);
}

#[test]
fn masstransits_events_have_their_content_type_and_no_overlong_type() {
    let columns = r#""SequenceNumber" bigserial PRIMARY KEY, "MessageId" uuid DEFAULT gen_random_uuid(), "SentTime" timestamptz,
        "Properties" text DEFAULT '{"RMQ-Exchange": "Shop:Placed"}', "ContentType" text DEFAULT 'a/b', "Body" text DEFAULT '{}',
        "MessageType" text DEFAULT repeat('x', 256), "DestinationAddress" text DEFAULT 'rabbitmq://host/Shop:Placed'"#;
    let scene = application(columns, "Shop:Placed", "");
    scene.vhost().exchange("Routed", "direct");
    scene.vhost().bind("Routed", QUEUE, "eu");
    let insert = r#"INSERT INTO sent ("Properties") VALUES (DEFAULT), ('{"RMQ-Exchange": "Routed", "RMQ-RoutingKey": "eu"}')"#;
    publish(&scene, &proposed(&scene), insert);
    let records = scene.vhost().wait(QUEUE, 2, 60);
    assert_eq!(records[0].header("event_type").map(str::len), Some(256));
    let properties = &scene.vhost().messages(QUEUE)[0].properties;
    assert_eq!(text(properties.content_type()), Some("a/b"));
    assert_eq!(text(properties.kind()), None);
}

#[test]
fn caps_events_reach_its_exchange_and_a_string_gets_a_warning() {
    let columns = r#""Id" bigserial PRIMARY KEY, "Name" text DEFAULT 'order.placed', "Retries" int, "Added" timestamp,
        "Content" text DEFAULT '{"Headers": {"cap-msg-id": "5"}, "Value": "A-17"}', "StatusName" text"#;
    let scene = application(columns, "cap.default.router", "order.placed");
    let insert = "INSERT INTO sent DEFAULT VALUES";
    scene.sql.run(insert);
    let check = publish(&scene, &proposed(&scene), insert);
    assert!(check.contains("without their quotes"), "{check}");
    assert_eq!(
        scene.vhost().wait(QUEUE, 1, 60)[0].header("cap-msg-id"),
        Some("5")
    );
}

#[test]
fn json_in_a_text_column_gets_its_content_type_unless_a_row_contradicts() {
    let columns = "id bigserial PRIMARY KEY, exchange text DEFAULT 'shop', routing_key text DEFAULT 'placed', payload text, headers jsonb";
    let scene = application(columns, "shop", "placed");
    let insert = |rows: &str| format!("INSERT INTO sent (payload, headers) VALUES {rows}");
    for other in ["('plain', NULL)", r#"('{}', '{"content-type": "a/b"}')"#] {
        scene.sql.run(&insert(&format!("('{{}}', NULL), {other}")));
        let mut walpost = scene.walpost();
        walpost.outbox("[[outbox]]\ntable = 'public.sent'\n");
        let found = paste(&mut walpost, "table.columns", "");
        assert!(!found.contains("application/json"), "{found}");
        scene.sql.run("TRUNCATE sent");
    }
    scene.sql.run(&insert("('{}', NULL), (NULL, NULL)"));
    publish(&scene, &proposed(&scene), &insert("('{}', '[]')"));
    scene.vhost().wait(QUEUE, 1, 60);
    let properties = &scene.vhost().messages(QUEUE)[0].properties;
    assert_eq!(text(properties.content_type()), Some("application/json"));
}
