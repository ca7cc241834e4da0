//! Paths and Connect's encodings give the same record however a row is read.

use super::create;
use crate::harness::{Scene, Walpost, until};

const TABLE: &str = "CREATE TABLE public.outbox (seq bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, k text NOT NULL DEFAULT 'main',
    at timestamp(3) DEFAULT '2026-01-02 03:04:05.678', content text)";

fn ready(scene: &Scene, more: &str) -> Walpost {
    create(scene, TABLE);
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{}'\nkey = 'k'\nkey_encoding = 'json-with-schema'\ncolumn_text = 'connect'\n\
         additional = [{{ column = 'at', placement = 'header' }}]\n{more}\n[outbox.columns]\nevent_id = 'content->h->id'\n\
         payload = 'content->v'\nheaders = 'content->h'\naggregate_type = false\naggregate_id = false\naggregate_version = false\n\
         event_type = false\nschema_version = false\noccurred_at = false\n",
        scene.topic("{content->kind}")
    ));
    walpost
}

fn insert(scene: &Scene, id: &str) {
    let content = format!(r#"{{"kind": "order", "h": {{"id": "{id}"}}, "v": {{"n":  1.50}}}}"#);
    let insert = format!("INSERT INTO outbox (k, content) VALUES ('a', '{content}')");
    scene.sql.run(&insert);
}

#[test]
fn a_row_gives_the_same_record_from_the_stream_and_the_table() {
    let scene = Scene::new();
    let mut walpost = ready(&scene, "order_by = 'seq'");
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "");
    insert(&scene, "old");
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
    let mut run = scene.started(&walpost);
    scene.wait_records(1);
    walpost.command(&["check"]).expect(0, &[]);
    scene
        .sql
        .run("INSERT INTO outbox (k, content) VALUES ('b', 'no JSON')");
    insert(&scene, "new");
    scene.wait_records(2);
    walpost
        .command(&["dead-letters", "resend", "--event-id", "new"])
        .expect(0, &[]);
    scene.wait_records(3);
    scene.wait_confirmed(60);
    run.stop(0);
    walpost
        .command(&["replay", "--table", "outbox", "--from-seq", "3"])
        .expect(0, &[]);
    let records = scene.wait_records(4);
    let read: Vec<_> = records
        .iter()
        .map(|r| (r.event_id(), r.header("walpost_replay")))
        .collect();
    let expected = [
        ("old", Some("backfill")),
        ("new", None),
        ("new", Some("resend")),
        ("new", Some("replay")),
    ];
    assert_eq!(read, expected);
    let key = br#"{"schema":{"type":"string","optional":false,"default":"main"},"payload":"a"}"#;
    for record in &records {
        assert_eq!(record.key.as_deref(), Some(&key[..]));
        assert_eq!(record.value.as_deref(), Some(&br#"{"n":  1.50}"#[..]));
        assert_eq!(record.header("at"), Some("1767323045678"));
    }
    insert(&scene, "next");
    walpost
        .command(&["preview"])
        .expect(0, &["next", "1767323045678", "default"]);
    walpost.command(&["cleanup"]).expect(0, &[]);
    let kept = "SELECT error_code FROM walpost.dead_letter JOIN outbox ON order_by = seq::text AND k = 'b'";
    assert_eq!(scene.sql.column(kept), ["json_invalid"]);
}

#[test]
fn the_applications_own_messages_are_published_however_long() {
    let scene = Scene::new();
    let walpost = ready(&scene, "order_by = ''\nmessage_prefixes = ['shop.*']");
    walpost.init();
    let _run = scene.started(&walpost);
    let emit = |is_transactional: bool, prefix: &str, id: &str, length: usize| {
        scene.sql.run(&format!(
            "SELECT pg_logical_emit_message({is_transactional}, '{prefix}', json_build_object('k', 7, 'content',
               json_build_object('kind', 'order', 'h', json_build_object('id', '{id}'), 'v', repeat('x', {length})))::text)"
        ));
    };
    emit(true, "other", "unlisted", 600_000);
    emit(false, "shop.order", "outside", 1);
    emit(true, "shop.order", "short", 1);
    emit(true, "shop.order", "long", 600_000);
    scene
        .sql
        .run("SELECT pg_logical_emit_message(true, 'shop.ping', 'no JSON')");
    let records = scene.wait_records(2);
    let found: Vec<_> = records
        .iter()
        .map(|r| (r.event_id(), r.value.as_ref().map(Vec::len)))
        .collect();
    assert_eq!(found, [("short", Some(1)), ("long", Some(600_000))]);
    let key = br#"{"schema":{"type":"int32","optional":true},"payload":7}"#;
    assert_eq!(records[0].key.as_deref(), Some(&key[..]));
    let letter = until("a dead letter", 60, || {
        scene
            .sql
            .column("SELECT error_text FROM walpost.dead_letter")
            .pop()
    });
    assert!(
        letter.contains("its message is not a JSON object"),
        "{letter}"
    );
}

#[test]
fn a_slip_in_a_path_or_in_a_row_is_named() {
    let scene = Scene::new();
    let mut walpost = ready(&scene, "order_by = 'seq'");
    let row = r#"{"kind": "order", "h": {"Id": "a"}, "V": 1}"#;
    let write = |row: &str| {
        let insert = format!("INSERT INTO outbox (content) VALUES ('{row}')");
        scene.sql.run(&insert);
    };
    write(row);
    let told = ["no payload", "write content->V", "write content->h->Id"];
    walpost.command(&["check"]).expect(3, &told);
    insert(&scene, "b");
    walpost.command(&["check"]).expect(0, &[]);

    // PostgreSQL cannot take a field out of this text.
    write(r#"{"h": {"id": "\u0000"}}"#);
    walpost.init();
    let mut run = scene.started(&walpost);
    let resend = ["dead-letters", "resend", "--event-id", "c", "--force"];
    let unforced = walpost.command(&resend[..4]);
    unforced.expect(1, &["was not resent", "22P05"]);
    walpost.command(&resend);
    let error = "SELECT error_text FROM walpost.dead_letter WHERE error_text <> ''";
    let error = until("a dead letter", 60, || scene.sql.column(error).pop());
    assert!(error.contains("correct or delete that row"), "{error}");
    run.stop(0);

    walpost.outbox("[[outbox]]\ntable = 'outbox'\nkey = \"(content->>'k')::text\"\n".to_owned());
    walpost.command(&["check"]).expect(3, &["without casts"]);
}
