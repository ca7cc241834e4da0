//! What is static text in `sql/`, compared with the states of the core.

use walpost::{
    core::dead_letter::{
        rule,
        state::{Change, Status},
    },
    postgres::dead_letter_status::{OPEN, SCHEDULED, allows},
};

use crate::harness::{Scene, sql::Sql};

/// What the names of table and functions begin with.
const PUBLISHER: &str = "walpost.";
const CONSUMER: &str = "walpost.consumer_";

/// Replaces all letters with these. They have one key, ids from 1 on, and the given age in minutes.
fn fill(scene: &Scene, of: &str, letters: &[Status], minutes: u32) {
    let mut text = format!("DELETE FROM {of}dead_letter;");
    let (columns, values) = match of {
        PUBLISHER => ("acted_at, slot, outbox", "'public.outbox'"),
        _ => (
            r#"replaying_since, consumer, partition, "offset", headers, record_at"#,
            "0, 0, '[]', now()",
        ),
    };
    for (id, status) in (1..).zip(letters) {
        let (status, name) = (status.name(), &scene.tag);
        text += &format!(
            "INSERT INTO {of}dead_letter (id, event_id, key, status, {columns}) OVERRIDING SYSTEM VALUE
            VALUES ({id}, '{id}', 'k', '{status}', now() - interval '{minutes} min', '{name}', {values});"
        );
    }
    scene.sql.run(&text);
}

fn states(sql: &Sql, of: &str) -> Vec<Status> {
    let rows = sql.typed(&format!("SELECT status FROM {of}dead_letter ORDER BY id"));
    rows.iter().map(|row| row.get(0)).collect()
}

#[test]
fn functions_and_indexes_of_both_tables_agree_with_the_core() {
    let scene = Scene::new();
    scene.walpost().init();
    // A resend takes its id from the sequence.
    scene
        .sql
        .run("SET synchronous_commit = off; ALTER TABLE walpost.dead_letter ALTER id RESTART 100");
    for status in Status::ALL {
        verbs(&scene, PUBLISHER, status);
        verbs(&scene, CONSUMER, status);
        release(&scene, status);
        resend(&scene, status);
    }
    conditions(&scene.sql);
}

fn verbs(scene: &Scene, of: &str, status: Status) {
    for (change, call, minutes) in [
        (Change::Replay, "replay(1)", 0),
        (Change::Replay, "replay(1)", 2),
        (Change::Ignore, "ignore(1, 'not wanted')", 0),
        (Change::IgnoreStuck, "ignore(1, 'not wanted')", 2),
    ] {
        fill(scene, of, &[status], minutes);
        let done = scene.sql.try_rows(&format!("SELECT {of}{call}"));
        let mut after = status.after(change);
        if of == CONSUMER && change == Change::Replay {
            after = after.or(status.after(Change::Reopen));
        }
        assert_eq!(
            (done.is_ok(), states(&scene.sql, of)),
            (after.is_some(), vec![after.unwrap_or(status)]),
            "{of}: {status:?}, {change:?}"
        );
    }
}

/// Only the first open letter of the key is released.
fn release(scene: &Scene, status: Status) {
    let mut letters = [Status::Resolved, status, Status::Held];
    fill(scene, CONSUMER, &letters, 0);
    scene.sql.run("SELECT walpost.consumer_release(1)");
    let first = letters.iter_mut().find(|status| status.is_open());
    first.unwrap().apply(Change::Release);
    assert_eq!(states(&scene.sql, CONSUMER), letters, "{status:?}");
}

/// It makes a letter of its own, unless the event is going to be sent anyway.
fn resend(scene: &Scene, status: Status) {
    fill(scene, PUBLISHER, &[status], 2);
    let done = scene.sql.try_rows("SELECT walpost.resend('1')");
    assert_eq!(done.is_err(), rule::may_run(status), "{status:?}");
    let mut expected = vec![status];
    expected.extend(done.ok().map(|_| Status::Replaying));
    assert_eq!(states(&scene.sql, PUBLISHER), expected);
}

/// Each names the same states as the statements that depend on it.
fn conditions(sql: &Sql) {
    let named =
        |text: &str| Status::ALL.map(|status| text.contains(&format!("'{}'", status.name())));
    let objects = sql.typed(
        "SELECT indexname::text, indexdef FROM pg_indexes WHERE schemaname = 'walpost' AND indexdef LIKE '%WHERE%status%'
        UNION ALL SELECT 'open_event', pg_get_viewdef('walpost.open_event')
        UNION ALL SELECT f, pg_get_functiondef(('walpost.' || f)::regproc) FROM unnest('{nameless_letter, has_open_letter, letter_keys}'::text[]) AS f",
    );
    assert!(objects.len() > 2, "no partial index was found");
    for object in objects {
        let name: &str = object.get(0);
        let expected = match name {
            "dead_letter_due" => allows(Change::Due).to_string(),
            "dead_letter_ignored" => "'ignored'".to_string(),
            "consumer_dead_letter_open" | "consumer_dead_letter_due" => SCHEDULED.to_string(),
            _ => OPEN.to_string(),
        };
        assert_eq!(named(object.get(1)), named(&expected), "{name}");
    }
}
