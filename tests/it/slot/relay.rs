//! `init`, `recover` and `uninstall` keep the order of a table with keys `unsent` and `mark_sent`.

mod doubtful_rows;

use crate::harness::{Scene, Walpost, until};

const UNINSTALL: &[&str] = &["uninstall", "--yes"];
const RELAY_SENDS: &str = "UPDATE outbox SET status = 'SENT' WHERE status <> 'SENT'";

/// The relay's table, topic `order`, and a configuration with the two keys. No `init` yet.
fn relayed(scene: &Scene) -> Walpost {
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let status = "ALTER TABLE outbox ADD status text NOT NULL DEFAULT 'READY'";
    scene.sql.run(status);
    let mut walpost = scene.walpost();
    walpost
        .set("outbox.unsent", "status <> 'SENT'")
        .set("outbox.mark_sent", "status = 'SENT'")
        .set("delivery.setup_retry_for", "100ms");
    walpost
}

/// Returns the same configuration, with further keys of `[[outbox]]`.
fn with_keys(scene: &Scene, walpost: &Walpost, keys: &str) -> Walpost {
    let topic = scene.topic("{aggregate_type}");
    let mut twin = walpost.twin();
    twin.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{topic}'\nunsent = \"status <> 'SENT'\"\nmark_sent = \"status = 'SENT'\"\n{keys}\n"
    ));
    twin
}

fn insert(scene: &Scene, kind: &str, key: &str, status: &str, age: &str) -> String {
    scene.insert_row(&[
        ("aggregate_type", &format!("'{kind}'")),
        ("aggregate_id", &format!("nullif('{key}', '')")),
        ("status", &format!("'{status}'")),
        ("occurred_at", &format!("now() - interval '{age}'")),
    ])
}

fn published(scene: &Scene) -> Vec<String> {
    let records = scene.records();
    Vec::from_iter(records.iter().map(|record| record.event_id().to_owned()))
}

fn open_dead_letters(scene: &Scene) -> Vec<String> {
    let open = "SELECT event_id FROM walpost.dead_letter WHERE status NOT IN ('resolved', 'ignored') ORDER BY id";
    scene.sql.column(open)
}

#[test]
fn init_refuses_an_old_row_whose_later_rows_a_delete_job_may_have_removed_on_every_version() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    insert(&scene, "order", "", "DEAD", "91 days");
    // The delete job has spared this row, because it was sent late.
    insert(&scene, "order", "late", "SENT", "91 days");
    insert(&scene, "order", "a", "DEAD", "90 days");
    scene.sql.run(&scene.rows("other", 100, 0));
    let mark = "UPDATE outbox SET status = 'SENT' WHERE aggregate_id = 'other'";
    scene.sql.run(mark);
    insert(&scene, "order", "b", "DEAD", "2 days");
    let old = "1 unsent row from before its sent rows that may be over 1 hour old (seq 3)";
    walpost.command(&["init"]).expect(4, &[old, "--force"]);

    scene.sql.run("DELETE FROM outbox WHERE status = 'SENT'");
    walpost.command(&["init"]).expect(4, &["(seq 3, 104)"]);
    scene.sql.run("UPDATE outbox SET occurred_at = now()");
    let without_time = with_keys(&scene, &walpost, "columns = { occurred_at = false }");
    without_time.command(&["init"]).expect(4, &["(seq 3, 104)"]);
    walpost.init();
}

#[test]
fn a_row_is_overtaken_only_within_its_topic() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    insert(&scene, "order", "42", "FAILED", "0");
    insert(&scene, "payment", "42", "SENT", "0");
    let overtaken = ["whose key has a later row that was sent (seq 1)"];
    let [order, payment] = ["order", "payment"].map(|kind| scene.topic(kind));
    for one_topic in [
        format!("topics = {{ '{payment}' = '{order}' }}"),
        format!("topic_regex = '.*'\ntopic_replacement = '{order}'"),
    ] {
        let joined = with_keys(&scene, &walpost, &one_topic);
        joined.command(&["init"]).expect(4, &overtaken);
    }
    walpost.init();
}

#[test]
fn recover_publishes_rows_that_were_inserted_as_sent_and_no_old_marked_one_on_every_version() {
    for order_by in ["seq", "occurred_at"] {
        let scene = Scene::new();
        let mut walpost = relayed(&scene);
        insert(&scene, "order", "old", "SENT", "1 minute");
        walpost.set("outbox.order_by", order_by).init();
        scene.started(&walpost).stop(0);
        // As a mark does, this gives the old row a new transaction.
        scene.sql.run("UPDATE outbox SET status = 'SENT'");
        // A number shows that a row is new, whatever its time.
        let age = if order_by == "seq" { "1 day" } else { "0" };
        let gap = ["SENT", "SENT", "READY"].map(|status| insert(&scene, "order", "a", status, age));
        scene.drop_slot();
        walpost.command(&["recover", "--detach"]).expect(0, &[]);
        let _run = scene.started(&walpost);
        scene.wait_confirmed(60);
        assert_eq!(published(&scene), gap, "{order_by}");
    }
}

#[test]
fn recover_does_not_take_a_row_that_was_marked_late_for_a_rewritten_one() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    walpost.init();
    let mut run = scene.started(&walpost);
    scene.sql.run(&scene.rows("a", 2000, 0));
    scene.wait_confirmed(60);
    run.stop(0);
    // A horizon now lies between the insert of these rows and their mark.
    scene.sql.run("UPDATE outbox SET status = 'SENT'");
    scene.drop_slot();
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
}

#[test]
fn a_row_that_the_relay_has_sent_and_deleted_needs_no_force() {
    for is_decodable in [true, false] {
        let scene = Scene::new();
        let walpost = relayed(&scene);
        walpost.init();
        if !is_decodable {
            scene.sql.run(&format!("DROP PUBLICATION {}", scene.tag));
        }
        scene.insert("a", 3);
        scene.sql.run(RELAY_SENDS);
        scene.sql.run("DELETE FROM outbox WHERE seq < 3");
        let mut without_keys = walpost.twin();
        without_keys
            .unset("outbox.unsent")
            .unset("outbox.mark_sent");
        without_keys.command(UNINSTALL).expect(4, &[]);
        let said = walpost.command(UNINSTALL).expect(0, &["A relay sends"]).out;
        assert!(!said.contains("--include-existing"), "{said}");
    }
}

#[test]
fn events_that_no_relay_sends_still_keep_the_slot() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("outbox.messages", true).init();
    let emit = "SELECT walpost.emit('order', 'a', 'T', '{}'::jsonb)";
    scene.sql.run(emit);
    let refused = walpost.command(UNINSTALL);
    refused.expect(4, &["last copy of 1 event", "Stop the relay"]);
}

#[test]
fn the_last_slot_takes_the_dead_letters_with_it_that_the_relay_sends_on_every_version() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    walpost.init();
    let mut second = walpost.twin();
    second
        .set("postgres.group", "second")
        .set("postgres.slot", format!("{}_second", scene.tag))
        .init();
    let mut run = scene.started(&walpost);
    let [_sent, without_row, unsent] =
        ["a"; 3].map(|key| insert(&scene, "parcel", key, "READY", "0"));
    let inserted_as_sent = insert(&scene, "parcel", "b", "SENT", "0");
    until("all are dead letters", 60, || {
        (open_dead_letters(&scene).len() == 4).then_some(())
    });
    scene.wait_confirmed(60);
    run.stop(0);
    let relay = "UPDATE outbox SET status = 'SENT' WHERE seq = 1; DELETE FROM outbox WHERE seq = 2";
    scene.sql.run(relay);

    walpost.command(UNINSTALL).expect(0, &["4 events are dead"]);
    let said = second.command(UNINSTALL);
    said.expect(0, &["deletes 2 open dead letters"]);
    let kept = [without_row, inserted_as_sent];
    assert_eq!(open_dead_letters(&scene), kept);

    // The first one that stays was held behind a deleted one.
    scene.create_topic("parcel", 1, &[]);
    walpost.init();
    let _run = scene.started(&walpost);
    until("all three are published", 60, || {
        (published(&scene).len() == 3).then_some(())
    });
    let mut of_key = published(&scene);
    of_key.retain(|id| *id != kept[1]);
    assert_eq!(of_key, [kept[0].clone(), unsent]);
}

#[test]
fn dead_letters_that_the_relay_sends_do_not_keep_the_schema() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    walpost.init();
    let mut run = scene.started(&walpost);
    insert(&scene, "parcel", "a", "READY", "0");
    until("it is a dead letter", 60, || {
        open_dead_letters(&scene).pop()
    });
    run.stop(0);
    let said = walpost.command(&["uninstall", "--yes", "--drop-schema"]);
    said.expect(0, &["deletes 1 open dead letter", "dropped schema"]);
}

#[test]
fn entries_go_with_the_tables_last_slot_even_without_the_keys_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut second = walpost.twin();
    second
        .set("postgres.group", "second")
        .set("postgres.slot", format!("{}_second", scene.tag))
        .init();
    scene.sql.run(
        "INSERT INTO walpost.to_mark (outbox, order_column, id_column, entries, order_values, event_ids)
         SELECT unnest('{public.other, public.outbox}'::text[]), 'seq', 'event_id', 1, '{1}', '{a}'",
    );
    let tables = "SELECT outbox FROM walpost.to_mark ORDER BY 1";
    walpost.command(UNINSTALL).expect(0, &[]);
    assert_eq!(scene.sql.column(tables), ["public.other", "public.outbox"]);
    second.command(UNINSTALL).expect(0, &[]);
    assert_eq!(scene.sql.column(tables), ["public.other"]);
}
