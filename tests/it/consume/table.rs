//! Handler `table`: no row is wrong, and only an event's own data makes a dead letter.

mod audit;
mod commands;
mod habits;
mod lives;
mod model;
mod rewind;

use futures_util::future::join_all;
use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};

use super::{FUNCTION, Shop};
use crate::harness::{block_on, sql::Sql, until};

pub const VIEW: &str = "CREATE TABLE public.order_view (id text PRIMARY KEY, version bigint, note varchar(8), seen serial)";
pub const STATE: &str = r#"handler = "table"
table = "public.order_view"
version = "aggregate_version"
columns = { id = "key", version = "version", note = "payload->note" }"#;

const LOG: &str = "CREATE TABLE order_log (event_id uuid PRIMARY KEY, type text, cents bigint NOT NULL, n bigserial)";
const APPEND: &str = r#"handler = "table"
table = "public.order_log"
columns = { event_id = "id", type = "type", cents = "payload->cents" }"#;

#[derive(Clone)]
struct Event {
    id: String,
    key: Option<String>,
    version: Option<i64>,
    /// `None`: a tombstone.
    value: Option<String>,
    scope: &'static str,
    kind: &'static str,
    /// Header `wal_position`.
    position: Option<&'static str>,
    /// `None`: the key decides.
    partition: Option<i32>,
}

fn event(key: &str, version: i64, value: &str) -> Event {
    Event {
        id: format!("{key}{version}"),
        key: Some(key.into()),
        version: Some(version),
        value: Some(value.into()),
        scope: "order",
        kind: "OrderPlaced",
        position: None,
        partition: None,
    }
}

fn note(key: &str, version: i64, note: &str) -> Event {
    event(key, version, &format!(r#"{{"note": "{note}"}}"#))
}

fn tombstone(key: &str, version: i64) -> Event {
    let value = None;
    Event {
        value,
        ..event(key, version, "")
    }
}

fn uuid(number: u64) -> String {
    format!("00000000-0000-4000-8000-{number:012}")
}

fn shop(partitions: i32, definition: &str, handler: &str) -> Shop {
    let shop = Shop::with(partitions, handler);
    create(&shop, definition);
    shop
}

fn create(shop: &Shop, definition: &str) {
    let role = shop.scene.server.publisher_name();
    shop.scene.sql.run(&format!(
        "SET ROLE {role}; SET search_path = public; {definition}; RESET ROLE"
    ));
}

fn send(shop: &Shop, events: &[Event]) {
    let topic = shop.scene.topic("order");
    let sent = events.iter().map(|event| {
        let version = event.version.map(|it| it.to_string());
        let headers = [
            ("event_id", Some(event.id.as_str())),
            ("event_type", Some(event.kind)),
            ("wal_position", event.position),
            ("aggregate_type", Some(event.scope)),
            ("aggregate_version", version.as_deref()),
        ];
        let add = |all: OwnedHeaders, (key, value)| all.insert(Header { key, value });
        let mut record =
            FutureRecord::to(&topic).headers(headers.into_iter().fold(OwnedHeaders::new(), add));
        record.key = event.key.as_deref();
        record.payload = event.value.as_deref();
        record.partition = event.partition;
        shop.producer
            .send_result(record)
            .map_err(|(error, _)| error)
            .expect("room in the queue")
    });
    for delivery in block_on(join_all(Vec::from_iter(sent))) {
        delivery.expect("a report").expect("an acknowledgement");
    }
}

#[track_caller]
fn wait_settled(shop: &Shop, records: usize) {
    until(format_args!("{records} records are settled"), 90, || {
        let text = "SELECT coalesce(sum(next_offset), 0) FROM walpost.consumer_position";
        (shop.scene.sql.number(text) >= records as i64).then_some(())
    });
}

fn view(shop: &Shop) -> Vec<String> {
    shop.scene
        .sql
        .column("SELECT concat_ws(' ', id, version, note) FROM order_view ORDER BY id")
}

#[track_caller]
fn wait_view(shop: &Shop, expected: &[&str]) {
    until(format_args!("rows {expected:?}"), 60, || {
        (view(shop) == expected).then_some(())
    });
}

/// Returns each dead letter's event id, and its code or else its status.
fn letters(shop: &Shop) -> Vec<String> {
    shop.scene.sql.column(
        "SELECT coalesce(shared_id, event_id) || ' ' || coalesce(error_code, status) FROM walpost.consumer_dead_letter ORDER BY id",
    )
}

#[track_caller]
fn wait_counted(shop: &Shop, outcome: &str, expected: f64) {
    until(format_args!("{expected} events are {outcome}"), 60, || {
        let counted = shop.walpost.metric(
            "walpost_consumer_events_total",
            &format!("result=\"{outcome}\""),
        );
        (counted == Some(expected)).then_some(())
    });
}

#[test]
fn a_row_has_its_keys_newest_state_and_no_tombstone_is_undone_on_every_version() {
    let shop = shop(1, VIEW, STATE);
    shop.scene.sql.run(
        "INSERT INTO order_view VALUES ('old', NULL, 'by hand', 77), ('newer', 9, 'by hand', 78)",
    );
    send(
        &shop,
        &[
            note("a", 2, "two"),
            note("a", 1, "one"),
            note("old", -5, "set"),
            note("newer", 8, "stale"),
            note("b", 1, "one"),
            note("c", 4, "four"),
        ],
    );
    let mut run = shop.consume();
    wait_view(
        &shop,
        &[
            "a 2 two",
            "b 1 one",
            "c 4 four",
            "newer 9 by hand",
            "old -5 set",
        ],
    );
    wait_counted(&shop, "stale", 2.0);
    let gone = tombstone("c", 4);
    send(
        &shop,
        &[
            note("a", 2, "equal"),
            tombstone("b", 3),
            tombstone("newer", 8),
            gone.clone(),
        ],
    );
    wait_view(&shop, &["a 2 equal", "newer 9 by hand", "old -5 set"]);
    // A stale event is skipped even if it does not fit.
    send(
        &shop,
        &[
            note("b", 3, "late"),
            note("c", 4, "late"),
            note("a", 1, "far too long"),
            note("c", 5, "again"),
        ],
    );
    wait_settled(&shop, 14);
    send(&shop, &[gone]);
    wait_settled(&shop, 15);
    assert_eq!(
        view(&shop),
        ["a 2 equal", "c 5 again", "newer 9 by hand", "old -5 set"]
    );
    assert_eq!(
        shop.scene
            .sql
            .number("SELECT seen FROM order_view WHERE id = 'old'"),
        77
    );
    assert_eq!(
        shop.scene.sql.number("SELECT count(*) FROM walpost.inbox"),
        0
    );
    assert!(letters(&shop).is_empty());
    run.stop(0);
}

#[test]
fn each_event_is_one_row_in_the_order_of_the_topic_on_every_version() {
    let shop = shop(1, LOG, APPEND);
    let paid = |number, value| Event {
        id: uuid(number),
        ..event(&format!("k{number}"), 0, value)
    };
    let (first, second) = (
        paid(9, r#"{"cents": 9007199254740993}"#),
        paid(2, r#"{"cents": "2"}"#),
    );
    send(&shop, &[first.clone(), second, first.clone()]);
    let mut run = shop.consume();
    wait_settled(&shop, 3);
    send(
        &shop,
        &[
            first,
            paid(3, "{}"),
            event("x", 1, r#"{"cents": 1}"#),
            paid(2, "{}"),
            paid(4, r#"{"cents": 4}"#),
        ],
    );
    wait_settled(&shop, 8);
    let rows = shop
        .scene
        .sql
        .column("SELECT type || cents FROM order_log ORDER BY n");
    assert_eq!(
        rows,
        [
            "OrderPlaced9007199254740993",
            "OrderPlaced2",
            "OrderPlaced4"
        ]
    );
    assert_eq!(
        letters(&shop),
        [format!("{} 23502", uuid(3)), "x1 no_uuid".into()]
    );
    wait_counted(&shop, "duplicate", 3.0);
    wait_counted(&shop, "applied", 3.0);
    run.stop(0);
}

#[test]
fn values_are_cast_and_never_cut_on_every_version() {
    let definition = r#"CREATE TYPE mood AS ENUM ('calm', 'wild'); CREATE DOMAIN short AS varchar(3); CREATE DOMAIN code AS short;
        CREATE TABLE order_view (id bigint PRIMARY KEY, version integer, mood mood, code code, codes code[], tags varchar(3)[], letter char(2),
          bits bit(2), "The {Doc}" jsonb, config_file text, twice integer GENERATED ALWAYS AS (version * 2) STORED) PARTITION BY HASH (id);
        CREATE TABLE even PARTITION OF order_view FOR VALUES WITH (MODULUS 2, REMAINDER 0);
        CREATE TABLE odd PARTITION OF order_view FOR VALUES WITH (MODULUS 2, REMAINDER 1)"#;
    let paths = [
        "mood",
        "code",
        "codes",
        "tags",
        "letter",
        "bits",
        "config_file",
    ]
    .map(|it| format!("{it} = 'payload->{it}'"));
    let handler = STATE.replace(
        r#"note = "payload->note""#,
        &format!("{}, 'The {{Doc}}' = 'payload->doc'", paths.join(", ")),
    );
    let shop = shop(1, definition, &handler);
    let values = [
        r#"{"mood": "wild", "code": "abc", "codes": ["x"], "tags": ["a,\"", null], "letter": "ab", "bits": "10", "doc": "1", "config_file": "f"}"#,
        r#"{"mood": "sad"}"#,
        r#"{"code": "abcd"}"#,
        r#"{"codes": ["abcd"]}"#,
        r#"{"tags": ["abcd"]}"#,
        r#"{"letter": "abc"}"#,
        r#"{"bits": "101"}"#,
        r#"{"config_file": "a\u0000"}"#,
        "no JSON",
    ];
    let mut events = Vec::from_iter(
        values
            .iter()
            .zip(1..)
            .map(|(value, key): (_, i32)| event(&key.to_string(), 1, value)),
    );
    events.extend([
        event("x", 1, r#"{"mood": null}"#),
        tombstone("y", 1),
        Event {
            key: None,
            ..event("z", 1, "{}")
        },
    ]);
    send(&shop, &events);
    let foreseen = [
        "mood: the value is no",
        "code: the value has the wrong length",
        "bits: the value has the wrong length",
    ];
    shop.walpost.command(&["check"]).expect(3, &foreseen);
    let mut run = shop.consume();
    wait_settled(&shop, events.len());
    let rows = shop
        .scene
        .sql
        .column("SELECT to_jsonb(v) FROM order_view v");
    let row = serde_json::json!({"id": 1, "version": 1, "mood": "wild", "code": "abc", "codes": ["x"], "tags": ["a,\"", null], "letter": "ab",
        "bits": "10", "The {Doc}": "1", "config_file": "f", "twice": 2});
    assert_eq!(
        Vec::from_iter(
            rows.iter()
                .map(|it| it.parse::<serde_json::Value>().expect("JSON"))
        ),
        [row]
    );
    let expected = "21 22P02, 31 22001, 41 22001, 51 22001, 61 22001, 71 22026, 81 22021, 91 not_json, x1 column_value, y1 column_value, z1 no_key";
    assert_eq!(letters(&shop).join(", "), expected);
    let named = r"SELECT substring(error_summary, '^column (\w+)') FROM walpost.consumer_dead_letter WHERE key <> '9' ORDER BY id";
    assert_eq!(
        shop.scene.sql.column(named).join(" "),
        "mood code codes tags letter bits config_file id id"
    );
    run.stop(0);
}

#[test]
fn the_event_of_a_dead_letter_is_written_by_a_replay_and_not_by_a_repeat() {
    let shop = shop(1, VIEW, STATE);
    let (long, ignored) = (note("a", 1, "far too long"), note("b", 1, "far too long"));
    // After a restore another event can have the id of a dead letter.
    let reused = |event| Event {
        id: "b1".into(),
        ..event
    };
    let payment = Event {
        scope: "payment",
        ..note("p", 1, "paid")
    };
    send(
        &shop,
        &[
            long,
            ignored.clone(),
            reused(note("c", 1, "far too long")),
            payment,
        ],
    );
    let mut run = shop.consume();
    wait_settled(&shop, 4);
    send(&shop, &[reused(note("d", 1, "new"))]);
    wait_settled(&shop, 5);
    assert_eq!(view(&shop), ["d 1 new"]);
    assert_eq!(
        letters(&shop),
        ["a1 22001", "b1 22001", "b1 22001", "p1 other_scope"]
    );
    shop.scene.sql.run("ALTER TABLE order_view ALTER note TYPE text; SELECT walpost.consumer_ignore(2, 'test order')");
    shop.scene.sql.run("INSERT INTO order_view VALUES ('c', 2, 'by hand'); SELECT walpost.consumer_replay(1), walpost.consumer_replay(3)");
    send(&shop, &[ignored]);
    wait_settled(&shop, 6);
    wait_view(&shop, &["a 1 far too long", "c 2 by hand", "d 1 new"]);
    until("the stale one is resolved", 60, || {
        (letters(&shop)[2] == "b1 version_stale").then_some(())
    });
    run.stop(0);
}

#[test]
fn a_table_that_is_missing_locked_or_altered_makes_the_consumer_wait() {
    let shop = Shop::with(1, &format!("{STATE}\ntimeout = '1s'\nretry_limit = '1s'"));
    let mut run = shop.consume();
    run.wait_says("there is no table public.order_view", 60);
    create(&shop, &VIEW.replace("varchar(8)", "integer"));
    send(&shop, &[note("a", 0, "7")]);
    wait_view(&shop, &["a 0 7"]);
    let other = Sql::new(shop.scene.server.superuser(&shop.scene.tag));
    // The cast of the earlier type would drop the zeros.
    other.run("ALTER TABLE order_view ALTER note TYPE text");
    let role = shop.scene.server.publisher_name();
    let (revoke, grant) = (
        format!("REVOKE UPDATE ON order_view FROM {role}"),
        format!("GRANT UPDATE ON order_view TO {role}"),
    );
    let troubles = [
        (
            "ALTER TABLE order_view RENAME note TO remark",
            "has no column note",
            "ALTER TABLE order_view RENAME remark TO note",
        ),
        ("BEGIN; LOCK order_view", "cannot lock table", "COMMIT"),
        (
            "BEGIN; SELECT FROM order_view FOR UPDATE",
            "statement timeout",
            "COMMIT",
        ),
        (
            "ALTER TABLE order_view ALTER seen DROP DEFAULT",
            "needs a value for column seen",
            "ALTER TABLE order_view ALTER seen SET DEFAULT 0",
        ),
        (
            "ALTER TABLE order_view DROP CONSTRAINT order_view_pkey",
            "no unique index",
            "ALTER TABLE order_view ADD PRIMARY KEY (id)",
        ),
        (&revoke, "permission denied", &grant),
    ];
    for ((trouble, reason, repair), version) in troubles.into_iter().zip(1..) {
        other.run(trouble);
        send(&shop, &[note("a", version, "007")]);
        until(format_args!("/ready says {reason}"), 60, || {
            shop.walpost
                .get("/ready")
                .filter(|(code, text)| *code == 503 && text.contains(reason))
        });
        other.run(repair);
        wait_view(&shop, &[&format!("a {version} 007")]);
        shop.walpost.wait_ready();
    }
    assert!(letters(&shop).is_empty());
    run.stop(0);
}

#[test]
fn the_probe_of_a_transaction_sees_each_change_of_the_layout() {
    let table = "CREATE TYPE kind AS ENUM ('a'); CREATE DOMAIN cents AS integer DEFAULT 0;
        CREATE TABLE probed (id text PRIMARY KEY, parent text, kind kind, cents cents);
        CREATE FUNCTION same() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'";
    let shop = shop(1, VIEW, STATE);
    let sql = Sql::new(shop.scene.server.superuser(&shop.scene.tag));
    let probe = include_str!("../../../sql/queries/consumer/table/probe.sql");
    sql.run(&format!(
        "SET search_path = public; {table}; PREPARE probe (text, text, text) AS {probe}"
    ));
    let changes = |statement: &str| {
        let definition = || sql.value("EXECUTE probe ('shop', 'public', 'probed')");
        let before = definition();
        sql.run(statement);
        definition() != before
    };
    assert!(!changes("INSERT INTO probed VALUES ('a')"));
    let role = shop.scene.server.publisher_name();
    for statement in [
        "ALTER TABLE probed ADD note text",
        "ALTER TABLE probed ALTER note SET NOT NULL, ALTER note TYPE varchar USING ''",
        "ALTER TYPE kind RENAME TO sort",
        "ALTER DOMAIN cents DROP DEFAULT",
        "CREATE UNIQUE INDEX CONCURRENTLY by_note ON probed (note)",
        "DROP INDEX CONCURRENTLY by_note",
        "CREATE TRIGGER first BEFORE INSERT ON probed FOR EACH ROW EXECUTE FUNCTION same()",
        "CREATE OR REPLACE TRIGGER first AFTER INSERT ON probed FOR EACH ROW EXECUTE FUNCTION same()",
        "ALTER TABLE probed ADD FOREIGN KEY (parent) REFERENCES probed ON DELETE CASCADE",
        "ALTER TABLE probed SET UNLOGGED",
        "ALTER TABLE probed ENABLE ROW LEVEL SECURITY",
        &format!("SET ROLE {role}"),
    ] {
        assert!(changes(statement), "{statement}");
    }
}

/// A key is in two partitions after some were added.
#[test]
fn an_old_state_is_not_inserted_beside_its_tombstone_in_another_partition() {
    let gate = "CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NEW; END';
        CREATE TRIGGER gate BEFORE INSERT ON order_view FOR EACH ROW EXECUTE FUNCTION gate()";
    let shop = shop(2, &format!("{VIEW}; {gate}"), STATE);
    let waiting = |count| {
        let text = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database()";
        until(format_args!("{count} transactions wait"), 60, || {
            (shop.scene.sql.number(text) == count).then_some(())
        });
    };
    let to = |partition, event| {
        [Event {
            partition: Some(partition),
            ..event
        }]
    };
    let mut run = shop.consume();
    // Only the first event records the scope, which the second would wait for.
    send(&shop, &to(0, note("first", 1, "one")));
    wait_settled(&shop, 1);
    shop.scene.sql.run("SELECT pg_advisory_lock(1)");
    send(&shop, &to(0, note("a", 1, "old")));
    waiting(1);
    send(&shop, &to(1, tombstone("a", 2)));
    waiting(2);
    shop.scene.sql.run("SELECT pg_advisory_unlock(1)");
    wait_settled(&shop, 3);
    assert_eq!(view(&shop), ["first 1 one"]);
    run.stop(0);
}

#[test]
fn a_handler_does_not_change_to_or_from_table_under_one_name() {
    for (first, second, why) in [
        (STATE, FUNCTION, "inbox lacks"),
        (FUNCTION, STATE, "another handler"),
    ] {
        let mut shop = shop(1, VIEW, first);
        let mut run = shop.consume();
        run.wait_says("partition taken over", 60);
        run.stop(0);
        shop.configure(second);
        shop.walpost
            .command(&["consume"])
            .expect(2, &[why, "a new name"]);
    }
}
