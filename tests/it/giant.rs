//! What a giant row costs in memory, as a multiple of its payload: the table in `docs/performance.md`.

use crate::harness::{Run, Scene, Walpost, until};

/// The parts of a letter and other buffers add about a third of this. The bounds leave room for them.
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
fn costs(scene: &Scene, run: &Run, before: u64, most: f64) {
    scene.wait_confirmed(60);
    let factor = (run.peak_memory() - before) as f64 / BYTES as f64;
    println!("factor {factor:.2}");
    assert!(factor < most, "{factor:.2} times its bytes");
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
fn a_giant_payload_that_is_rewritten_is_not_copied_once_more_for_its_letter() {
    for (kind, keys, most) in [
        ("text", "format = 'envelope'", 2.9),
        ("json", "format = 'cloudevents-structured'", 2.9),
        ("json", "json_nulls = 'drop'", 2.9),
        // It arrives as two digits a byte.
        ("bytea", "", 3.9),
    ] {
        println!("{kind} {keys}");
        let (scene, walpost) = scene(kind, keys);
        let (run, before) = warm(&scene, &walpost);
        insert(&scene, kind);
        costs(&scene, &run, before, most);
        assert_eq!(whole_letters(&scene), 1);
    }
}

#[test]
fn the_buffer_of_a_giant_envelope_is_given_back_after_it_is_published() {
    let (scene, mut walpost) = scene("json", "format = 'envelope'");
    walpost.set("kafka.properties.message.max.bytes", 80_000_000);
    let (run, before) = warm(&scene, &walpost);
    insert(&scene, "json");
    costs(&scene, &run, before, 3.9);
    // No letter was written, so the bound can be tighter.
    until("the envelope is freed", 20, || {
        (run.memory() < before + BYTES / 2).then_some(())
    });
    assert_eq!(scene.records().len(), 2);
}

#[test]
fn a_giant_message_is_copied_once() {
    let (scene, mut walpost) = scene("json", "messages = true");
    walpost.set("kafka.properties.message.max.bytes", 80_000_000);
    let (run, before) = warm(&scene, &walpost);
    scene.sql.run(&format!(
        "SELECT walpost.emit_bytes('order', 'k', 'T', repeat('x', {BYTES})::bytea)"
    ));
    costs(&scene, &run, before, 2.9);
    assert_eq!(scene.records().len(), 2);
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
    // The client library of PostgreSQL holds up to three more, depending on the timing.
    costs(&scene, &run, before, 6.5);
    assert_eq!(whole_letters(&scene), 3);
}
