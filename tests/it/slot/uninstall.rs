//! What `uninstall --yes` says of unpublished events, and when it refuses.

use crate::harness::{Scene, Walpost, sql::Sql};

const UNINSTALL: &[&str] = &["uninstall", "--yes"];

#[test]
fn rows_that_stay_unpublished_are_named_with_the_command_that_publishes_them() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let quiet = scene.rows("q", 2, 0);
    scene.sql.run(&format!(
        "BEGIN; SELECT walpost.quiet(); {quiet}; DELETE FROM outbox; COMMIT"
    ));
    let mut ids = scene.insert("a", 3);
    let rows = "keeps 3 unpublished rows from number 3 on";
    let said = walpost.command(UNINSTALL);
    said.expect(0, &["3 events", rows, "`walpost init --include-existing"]);

    ids.extend(scene.insert("a", 1));
    let advised = walpost.command(&["init", "--include-existing"]);
    advised.expect(0, &[]);
    let _run = scene.started(&walpost);
    let records = scene.wait_records(4);
    assert_eq!(Vec::from_iter(records.iter().map(|r| r.event_id())), ids);
}

#[test]
fn the_last_copy_of_an_event_needs_force_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.sql.run(&scene.rows("a", 2500, 0));
    scene.sql.run("DELETE FROM outbox WHERE seq = 2500");
    let said = walpost.command(UNINSTALL);
    said.expect(4, &["last copy of 1 event", "walpost drain"]);
    scene.sql.run("DROP TABLE outbox");
    walpost.command(UNINSTALL).expect(4, &["last copy of 2"]);
    let forced = walpost.command(&["uninstall", "--yes", "--force"]);
    forced.expect(0, &["last copy", "dropped slot"]);
}

#[test]
fn a_slot_that_went_back_to_published_events_has_no_last_copy() {
    let scene = Scene::new();
    let (walpost, tag) = (scene.ready(1), &scene.tag);
    let copy = |from: &str, to: &str| {
        let copy = format!("SELECT pg_copy_logical_replication_slot('{from}', '{to}')");
        scene.sql.run(&copy);
    };
    let earlier = format!("{tag}_earlier");
    copy(tag, &earlier);
    let mut run = scene.started(&walpost);
    scene.insert("a", 5);
    walpost.command(&["drain"]).expect(0, &[]);
    run.stop(0);
    scene.sql.run("DELETE FROM outbox");
    scene.drop_slot();
    copy(&earlier, tag);
    let said = walpost.command(UNINSTALL);
    said.expect(0, &["no event was committed after it"]);
}

#[test]
fn a_lost_slot_and_a_schema_without_rows_are_uninstalled() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    scene.drop_slot();
    let said = walpost.command(UNINSTALL);
    said.expect(0, &["cannot deliver", "init --include-existing"]);
    // As after a schema-only dump.
    scene.sql.run("DELETE FROM walpost.meta");
    let said = walpost.command(&["uninstall", "--yes", "--drop-schema"]);
    said.expect(0, &["dropped schema walpost"]);
}

/// Makes the slot undecodable, so that no search can show whether it has an only copy.
fn recreate_publication_around(scene: &Scene, statements: &str) {
    let tag = &scene.tag;
    let application = Sql::new(scene.server.superuser(tag));
    application.run(&format!("DROP PUBLICATION {tag}"));
    application.run(statements);
    application.run(&format!(
        "CREATE PUBLICATION {tag} FOR TABLE public.outbox WITH (publish = 'insert', publish_via_partition_root = true)"
    ));
}

const ROWS_KEPT: &str = "--assume-rows-kept";

#[test]
fn a_missing_number_keeps_an_unsearched_slot_until_the_operator_says_that_rows_are_kept() {
    for command in [UNINSTALL, &["recover"]] {
        let scene = Scene::new();
        let mut walpost = scene.ready(1);
        walpost.set("postgres.auto_recover", true);
        let (undone, kept) = (scene.rows("undone", 1, 0), scene.rows("a", 2, 0));
        recreate_publication_around(&scene, &format!("BEGIN; {undone}; ROLLBACK; {kept}"));
        walpost.command(command).expect(4, &[ROWS_KEPT]);
        walpost
            .command(&[command, &[ROWS_KEPT]].concat())
            .expect(0, &["dropped slot"]);
        let verbs = scene.sql.column("SELECT verb FROM walpost.audit_log");
        assert!(verbs.contains(&"assume-rows-kept".into()), "{verbs:?}");
    }
}

#[test]
fn numbers_that_all_have_rows_let_an_unsearched_slot_go_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    recreate_publication_around(&scene, &scene.rows("a", 3, 0));
    walpost.command(UNINSTALL).expect(0, &["dropped slot"]);
}

#[test]
fn the_operators_word_covers_neither_messages_nor_an_only_copy_that_was_found() {
    let refuses = |walpost: &Walpost, command: &[&str]| {
        let refused = walpost.command(&[command, &[ROWS_KEPT]].concat());
        assert!(!refused.expect(4, &["--force"]).err.contains(ROWS_KEPT));
    };
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    scene.sql.run("DELETE FROM outbox WHERE seq = 1");
    refuses(&walpost, UNINSTALL);
    recreate_publication_around(&scene, &scene.rows("a", 1, 0));
    refuses(&walpost, &["recover"]);

    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    recreate_publication_around(&scene, &scene.rows("a", 1, 0));
    walpost.set("outbox.messages", true);
    refuses(&walpost, UNINSTALL);
    refuses(&walpost, &["recover"]);
}

#[test]
fn numbers_from_a_cache_prove_nothing_even_after_the_cache_is_gone() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.sql.run("ALTER TABLE outbox ALTER seq SET CACHE 20");
    scene.insert("a", 1);
    let walpost = scene.ready(1);
    scene.sql.run(&format!("DROP PUBLICATION {}", scene.tag));
    scene.insert("a", 2);
    scene
        .sql
        .run("DELETE FROM outbox WHERE seq > 1; ALTER TABLE outbox ALTER seq SET CACHE 1");
    scene.sql.run(&format!(
        "CREATE PUBLICATION {} FOR TABLE public.outbox",
        scene.tag
    ));
    let refused = walpost.command(&["recover"]);
    refused.expect(4, &["only this one has"]);
    let planned = walpost.command(&["recover", "--dry-run"]);
    planned.expect(0, &["in the sequence's cache"]);
}

#[test]
fn no_advice_drops_a_publication_that_another_slot_may_read() {
    let scene = Scene::new();
    let (walpost, tag) = (scene.ready(1), &scene.tag);
    let in_group = |name: &str| {
        let mut other = scene.walpost();
        other.set("postgres.group", name);
        other.set("postgres.slot", format!("{tag}_{name}"));
        other.init();
        other
    };
    let second = in_group("second");
    scene
        .sql
        .run(&format!("ALTER PUBLICATION {tag} OWNER TO CURRENT_USER"));
    let advises_drop = |walpost: &Walpost, words: &str| {
        let said = walpost.command(UNINSTALL).expect(0, &[words]);
        said.out.contains("DROP PUBLICATION")
    };
    assert!(!advises_drop(&second, "reads it too"));
    scene.sql.run(&format!(
        "SELECT pg_create_logical_replication_slot('{tag}_other', 'pgoutput')"
    ));
    assert!(!advises_drop(&walpost, "of another program may read it"));
    scene
        .sql
        .run(&format!("SELECT pg_drop_replication_slot('{tag}_other')"));
    assert!(advises_drop(&walpost, "left to drop"));
}
