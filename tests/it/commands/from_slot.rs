//! `walpost init --from-slot`: publishing goes on exactly where another program's slot stands.

use crate::harness::{Scene, Walpost, sql::Sql, until};

/// The slot of a connector that is not running.
pub fn create_slot(scene: &Scene, name: &str, plugin: &str) {
    scene.sql.run(&format!(
        "SELECT pg_create_logical_replication_slot('{name}', '{plugin}')"
    ));
}

/// The connector has published all that was committed.
pub fn advance(scene: &Scene, name: &str) {
    let advance = format!("SELECT pg_replication_slot_advance('{name}', pg_current_wal_lsn())");
    scene.sql.run(&advance);
}

fn slots(scene: &Scene) -> Vec<String> {
    scene.sql.column(
        "SELECT slot_name FROM pg_replication_slots WHERE database = current_database() AND NOT temporary ORDER BY 1",
    )
}

fn shop() -> (Scene, Walpost) {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let walpost = scene.walpost();
    (scene, walpost)
}

fn publishes_exactly(scene: &Scene, walpost: &Walpost, expected: &[String]) {
    let mut run = scene.started(walpost);
    scene.wait_confirmed(60);
    run.stop(0);
    let records = scene.wait_records(expected.len());
    let ids: Vec<_> = records.iter().map(|record| record.event_id()).collect();
    assert_eq!(ids, expected);
}

#[test]
fn a_slot_is_taken_over_once_it_has_passed_the_publication_on_every_version() {
    let (scene, walpost) = shop();
    let old = format!("{}_old", scene.tag);
    create_slot(&scene, &old, "test_decoding");
    scene.insert("a", 2);
    let open = Sql::new(scene.server.superuser(&scene.tag));
    open.run(&format!("BEGIN; {}", scene.row(&[])));
    let command = ["init", "--from-slot", &old, "--timeout", "1s"];
    walpost
        .command(&command)
        .expect(4, &["transactions that are older than publication"]);
    open.run("COMMIT");
    walpost
        .command(&command)
        .expect(4, &["has changes that are older than publication"]);
    assert_eq!(slots(&scene), [old.as_str()]);
    assert_eq!(scene.sql.number("SELECT count(*) FROM walpost.slot"), 0);

    advance(&scene, &old);
    let expected = scene.insert("a", 3);
    let before = scene.slot_named(&old).expect("the old slot").confirmed;
    let drop = format!("pg_drop_replication_slot('{old}')");
    walpost.command(&command).expect(0, &[&drop]);
    assert_eq!(scene.confirmed(), before);
    publishes_exactly(&scene, &walpost, &expected);
    let after = scene.slot_named(&old).expect("the old slot");
    assert_eq!((after.confirmed, &*after.plugin), (before, "test_decoding"));

    walpost
        .command(&command)
        .expect(0, &["nothing was changed"]);
    // The team went back to the connector.
    advance(&scene, &old);
    walpost.command(&command).expect(4, &["walpost uninstall"]);
    scene.sql.run(&format!("SELECT {drop}"));
    walpost
        .command(&command)
        .expect(0, &["nothing was changed"]);
}

#[test]
fn the_connectors_own_slot_and_publication_are_taken_over_when_it_stops() {
    let (scene, walpost) = shop();
    let (name, kept) = (&scene.tag, format!("{}_before_walpost", scene.tag));
    scene
        .sql
        .run(&format!("CREATE PUBLICATION {name} FOR ALL TABLES"));
    // A publisher plays the connector; its schema is dropped below.
    walpost.init();
    let mut connector = scene.started(&walpost);
    let mut expected = scene.insert("a", 2);
    scene.wait_confirmed(60);
    let mut other = scene.walpost();
    other.set("postgres.slot", format!("{name}_new"));
    other
        .command(&["init", "--from-slot", name, "--timeout", "1s"])
        .expect(4, &["is active", &format!("walpost:{name}")]);
    assert_eq!(slots(&scene), [name.as_str()]);
    connector.stop(0);
    scene.sql.run("DROP SCHEMA walpost CASCADE");
    expected.extend(scene.insert("a", 2));
    scene.sql.run("UPDATE outbox SET event_type = 'U'");

    let before = until("the slot is free", 60, || {
        scene.slot().filter(|slot| slot.active_pid.is_none())
    });
    let output = walpost.command(&["init", "--from-slot", name, "--json"]);
    let report = output.expect(0, &[&kept]).json();
    assert_eq!(report["consistent_point"], before.confirmed.to_string());
    publishes_exactly(&scene, &walpost, &expected);
    let kept = scene.slot_named(&kept).expect("the kept slot");
    assert_eq!(kept.confirmed, before.confirmed);
}

#[test]
fn a_change_of_the_plugin_is_finished_wherever_it_was_interrupted() {
    let (scene, walpost) = shop();
    let (name, kept) = (&scene.tag, format!("{}_before_walpost", scene.tag));
    scene
        .sql
        .run(&format!("CREATE PUBLICATION {name} FOR TABLE outbox"));
    create_slot(&scene, name, "test_decoding");
    let position = scene.confirmed();
    let expected = scene.insert("a", 2);
    walpost
        .command(&["init"])
        .expect(4, &[&format!("--from-slot {name}")]);
    let copy = |from: &str, to: &str, plugin: &str| {
        format!("SELECT pg_copy_logical_replication_slot('{from}', '{to}', false, '{plugin}')")
    };
    let drop = |slot: &str| format!("SELECT pg_drop_replication_slot('{slot}')");
    // From the state after the command: the states after its second, first and third step.
    let forget = "DELETE FROM walpost.slot".to_owned();
    let states = [
        vec![],
        vec![forget.clone(), drop(name)],
        vec![
            forget.clone(),
            drop(name),
            copy(&kept, name, "test_decoding"),
        ],
        vec![forget],
    ];
    for statements in states {
        for statement in statements {
            scene.sql.run(&statement);
        }
        walpost
            .command(&["init", "--from-slot", name])
            .expect(0, &[&format!("after {position}")]);
        for (slot, plugin) in [(name, "pgoutput"), (&kept, "test_decoding")] {
            let slot = scene.slot_named(slot).expect("a slot");
            assert_eq!((slot.confirmed, &*slot.plugin), (position, plugin));
        }
    }
    publishes_exactly(&scene, &walpost, &expected);
}

#[test]
fn no_slot_at_another_position_passes_for_a_take_over() {
    let (scene, walpost) = shop();
    let (name, old) = (&scene.tag, format!("{}_old", scene.tag));
    let from = |slot: &str| walpost.command(&["init", "--from-slot", slot]);
    from("Old").expect(2, &["lower-case"]);
    from(&old).expect(4, &["does not exist"]);
    scene.sql.run(&format!(
        "SELECT pg_create_logical_replication_slot('{old}', 'test_decoding', false, true)"
    ));
    from(&old).expect(4, &["two_phase"]);
    assert_eq!(scene.sql.number("SELECT count(*) FROM pg_publication"), 0);
    scene
        .sql
        .run(&format!("SELECT pg_drop_replication_slot('{old}')"));

    scene
        .sql
        .run(&format!("CREATE PUBLICATION {name} FOR TABLE outbox"));
    create_slot(&scene, &old, "pgoutput");
    scene.insert("a", 1);
    create_slot(&scene, name, "pgoutput");
    from(&old).expect(4, &["is no copy of slot"]);
    walpost.init();
    from(&old).expect(4, &["at another position", "walpost uninstall"]);
}
