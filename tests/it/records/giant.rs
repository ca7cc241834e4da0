//! What a giant row costs in memory, as a multiple of its payload: the table in `docs/reference/limits.md`.

use rustix::process::Signal;

use crate::harness::{Run, Scene, Walpost, sql::Sql, until};

/// The allocator gives a buffer of more than 8 MiB back at once, and smaller ones a moment later.
const BYTES: u64 = 10_000_000;

/// A table with this type of payload and these keys of its outbox.
fn scene(kind: &str, keys: &str) -> (Scene, Walpost) {
    let scene = Scene::new();
    scene.create_table(kind);
    scene.create_topic("order", 1, &[("max.message.bytes", "80000000")]);
    let mut walpost = scene.walpost();
    walpost.outbox(format!(
        "[[outbox]]\ntable = \"public.outbox\"\ntopic = \"{}\"\n{keys}\n",
        scene.topic("order")
    ));
    // Less than a row, as the default is for larger rows.
    walpost.set("delivery.in_flight_bytes", "8MiB");
    (scene, walpost)
}

fn insert(scene: &Scene, kind: &str) {
    let payload = format!(r#"('{{"x": "' || repeat('x', {BYTES}) || '"}}')::{kind}"#);
    scene.insert_row(&[("payload", &payload)]);
}

/// A publisher that has sent an ordinary row, and its memory.
fn warm(scene: &Scene, walpost: &Walpost) -> (Run, u64) {
    walpost.init();
    let run = scene.started(walpost);
    scene.insert_row(&[]);
    scene.wait_confirmed(60);
    let memory = run.memory();
    (run, memory)
}

#[track_caller]
fn costs(scene: &Scene, run: &Run, before: u64) {
    scene.wait_confirmed(60);
    let factor = (run.peak_memory() - before) as f64 / BYTES as f64;
    println!("factor {factor:.2}");
    assert!(factor < 2.5, "{factor:.2} times its bytes");
    until("the memory is given back", 20, || {
        (run.memory() < before + BYTES * 9 / 10).then_some(())
    });
}

fn whole_letters(scene: &Scene) -> i64 {
    scene.sql.number(&format!(
        "SELECT count(*) FROM walpost.dead_letter WHERE length(payload) > {BYTES}"
    ))
}

#[test]
fn a_giant_payload_is_rewritten_once_and_shared_with_its_letter() {
    for (kind, keys) in [
        (
            "json",
            "format = 'cloudevents-structured'\njson_nulls = 'drop'",
        ),
        ("bytea", "format = 'envelope'"),
        ("text", "format = 'envelope'"),
    ] {
        let (scene, walpost) = scene(kind, keys);
        let (run, before) = warm(&scene, &walpost);
        insert(&scene, kind);
        costs(&scene, &run, before);
        assert_eq!(whole_letters(&scene), 1);
    }
}

#[test]
fn a_row_that_does_not_fit_is_named_and_can_be_skipped_without_the_rows_around_it() {
    let (scene, walpost) = scene("text", "");
    let (mut run, _) = warm(&scene, &walpost);
    run.limit_memory(64 << 20);
    // They commit one right after the other.
    let giant = Sql::new(scene.server.superuser(&scene.tag));
    let row = scene.row(&[("payload", "repeat('x', 100000000)")]);
    giant.run(&format!("BEGIN; {row}"));
    run.signal(Signal::STOP);
    scene.insert_row(&[]);
    giant.run("COMMIT");
    run.signal(Signal::CONT);
    run.wait_says("is stuck at the transaction", 60);
    assert!(run.says("not enough memory for a row of 100000"));
    let records = scene.wait_records(2);
    let before = records[1].arrived().position.expect("a position").commit;
    until("the slot passes the row before it", 60, || {
        (scene.confirmed() > before).then_some(())
    });
    let after = scene.insert("k", 1).remove(0);
    run.assert_alive();
    run.kill();
    let sent = scene.records().len();

    let at = run.named_transaction();
    let skip = ["skip", "--transaction", &at, "--reason", "too large"];
    scene.wait_no_walsender();
    walpost.command(&skip).expect(1, &["it can be decoded"]);
    scene.wait_no_walsender();
    // The command waits here until it has its limit.
    giant.run("BEGIN; LOCK walpost.slot");
    let mut skipping = walpost.spawn(&skip);
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    until("skip waits", 60, || {
        (scene.sql.number(waiting) > 0).then_some(())
    });
    skipping.limit_memory(64 << 20);
    giant.run("COMMIT");
    skipping.expect_end(0, &[], 60);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    let records = scene.records();
    let new: Vec<_> = records[sent..]
        .iter()
        .map(|record| record.event_id())
        .collect();
    assert_eq!(new, [after]);
    let letters = "SELECT concat_ws(' ', status, error_class, error_code) FROM walpost.dead_letter";
    assert_eq!(scene.sql.column(letters), ["ignored skipped 53200"]);
}

#[test]
fn giant_rows_and_messages_are_published_without_a_copy_and_in_order() {
    let (scene, mut walpost) = scene("json", "format = 'envelope'\nmessages = true");
    walpost.set("kafka.properties.message.max.bytes", 80_000_000);
    // The next row is read during the conversion.
    walpost.set("delivery.in_flight_bytes", "64MiB");
    let (run, before) = warm(&scene, &walpost);
    let payload = format!("to_json(repeat('x', {BYTES}))");
    let row = scene.row(&[("payload", &payload)]);
    let message = format!("SELECT walpost.emit('order', 'k', 'T', {payload}::jsonb)");
    for giant in [row, message] {
        scene.sql.run(&format!("{giant}; {}", scene.row(&[])));
        costs(&scene, &run, before);
        // No letter was written, so the bound can be tighter.
        until("the envelope is freed", 20, || {
            (run.memory() < before + BYTES / 2).then_some(())
        });
    }
    let end = format!(r#""payload":"{}"}}"#, "x".repeat(BYTES as usize));
    let values = scene
        .records()
        .into_iter()
        .map(|record| record.value.unwrap());
    let are_giant: Vec<_> = values
        .map(|value| value.ends_with(end.as_bytes()))
        .collect();
    assert_eq!(are_giant, [false, true, false, true, false]);
}

#[test]
fn a_giant_message_of_bytes_is_published_within_the_bound() {
    let (scene, mut walpost) = scene("json", "messages = true");
    walpost.set("kafka.properties.message.max.bytes", 80_000_000);
    let (run, before) = warm(&scene, &walpost);
    scene.sql.run(&format!(
        "SELECT walpost.emit_bytes('order', 'k', 'T', repeat('x', {BYTES})::bytea)"
    ));
    costs(&scene, &run, before);
    assert_eq!(scene.records().len(), 2);
}

#[test]
fn a_giant_row_without_a_record_keeps_its_payload() {
    let (scene, walpost) = scene("text", "");
    let (run, before) = warm(&scene, &walpost);
    let payload = format!("repeat('x', {BYTES} + 1)");
    scene.insert_row(&[("payload", &payload), ("headers", "'[1]'")]);
    costs(&scene, &run, before);
    assert_eq!(whole_letters(&scene), 1);
    assert_eq!(
        scene
            .sql
            .number("SELECT count(raw) FROM walpost.dead_letter"),
        1
    );
}

#[test]
fn a_giant_value_beside_the_payload_makes_a_letter_unless_it_is_unused() {
    let (scene, walpost) = scene("text", "");
    scene.sql.run("ALTER TABLE outbox ADD note text");
    let (run, before) = warm(&scene, &walpost);
    let long = format!("repeat('x', {BYTES} + 1)");
    let half = format!("jsonb_build_object('h', repeat('x', {BYTES} / 2))");
    for columns in [
        &[("note", &*long)][..],
        &[("aggregate_id", &*long)],
        &[("headers", &*half), ("payload", &*half)],
        &[],
    ] {
        scene.insert_row(columns);
        costs(&scene, &run, before);
    }
    assert_eq!(scene.records().len(), 2);
    assert_eq!(whole_letters(&scene), 2);
    let statuses = "SELECT status::text FROM walpost.dead_letter ORDER BY id";
    assert_eq!(scene.sql.column(statuses), ["pending", "pending", "held"]);
}

#[test]
fn giant_rows_of_the_table_do_not_add_up() {
    let (scene, walpost) = scene("text", "");
    let (mut run, before) = warm(&scene, &walpost);
    run.stop(0);
    scene.drop_slot();
    for _ in 0..3 {
        insert(&scene, "text");
    }
    walpost.command(&["recover"]).expect(0, &[]);
    let run = scene.started(&walpost);
    costs(&scene, &run, before);
    let same =
        "SELECT count(*) FROM walpost.dead_letter d JOIN outbox o ON o.event_id::text = d.event_id
        WHERE d.payload = convert_to(o.payload, 'UTF8')";
    assert_eq!(scene.sql.number(same), 3);
}
