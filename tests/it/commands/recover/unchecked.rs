//! Commands refuse to destroy or pass what may be an event's only copy.

use walpost::cli::docs::Page;

use super::{evidence::publish, seqs};
use crate::{
    harness::{Scene, Walpost},
    manual::examples,
};

const ACCEPT: &[&str] = &["init", "--accept-publication"];

fn alter_publication(scene: &Scene, change: &str) {
    scene
        .sql
        .run(&format!("ALTER PUBLICATION {} {change}", scene.tag));
}

/// Two events wait, whose rows are deleted.
fn deleted_backlog() -> (Scene, Walpost) {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    scene.sql.run("DELETE FROM outbox");
    (scene, walpost)
}

/// Runs the manual's statements, and returns the changes that they show.
fn rescue(scene: &Scene) -> Vec<String> {
    let statements = examples::sql(Page::Repairs, "Events that no publisher can read")
        .replace("'walpost'", &format!("'{}'", scene.tag))
        .replace("'rescue'", &format!("'{}_rescue'", scene.tag));
    let (copy, show) = statements.split_once(';').expect("two statements");
    scene.sql.run(copy);
    scene.sql.column(show)
}

#[test]
fn a_renamed_publication_is_accepted_only_under_its_former_name_on_every_version() {
    let (scene, walpost) = deleted_backlog();
    // From PostgreSQL 18 on, this would hide that rows are skipped.
    scene.publisher_setting("client_min_messages", "error");
    alter_publication(&scene, "RENAME TO narrow");
    let mut renamed = walpost.twin();
    renamed.set("postgres.publication", "narrow");
    let way = format!("rename the publication to {}", scene.tag);
    for command in [ACCEPT, &["recover"]] {
        renamed.command(command).expect(4, &[&way, "--force"]);
    }
    renamed
        .command(&["uninstall", "--yes"])
        .expect(4, &["cannot be decoded", "--force"]);

    scene.insert("b", 1);
    scene
        .sql
        .run(&format!("ALTER PUBLICATION narrow RENAME TO {}", scene.tag));
    walpost.command(ACCEPT).expect(0, &["will stop there"]);
    walpost
        .run_to_end()
        .expect(4, &["did not exist at this position"]);
    assert_eq!(seqs(&scene, "a"), [1, 2]);
}

#[test]
fn a_slot_that_no_publisher_can_read_on_is_dropped_only_by_force() {
    let (scene, walpost) = deleted_backlog();
    scene.sql.run(&format!("DROP PUBLICATION {}", scene.tag));
    scene.insert("b", 1);
    scene.sql.run(&format!(
        "DELETE FROM outbox; CREATE PUBLICATION {} FOR TABLE outbox WITH (publish = 'insert')",
        scene.tag
    ));
    walpost.command(ACCEPT).expect(0, &["will stop there"]);
    walpost
        .run_to_end()
        .expect(4, &["did not exist at this position"]);
    scene.wait_no_walsender();
    walpost
        .command(&["recover"])
        .expect(4, &["Events that no publisher can read", "--force"]);
    let changes = rescue(&scene);
    assert!(
        changes
            .iter()
            .any(|it| it.contains("aggregate_id[text]:'b'")),
        "{changes:?}"
    );
    walpost
        .command(&["recover", "--force"])
        .expect(0, &["dropped slot"]);
}

#[test]
fn uninstall_says_when_force_is_safe_without_the_publication() {
    let (scene, walpost) = deleted_backlog();
    scene.sql.run(&format!("DROP PUBLICATION {}", scene.tag));
    scene.insert("b", 1);
    walpost
        .command(&["uninstall", "--yes"])
        .expect(4, &["--force is safe if", "no publisher can read"]);
    walpost
        .command(&["uninstall", "--yes", "--force"])
        .expect(0, &["dropped slot"]);
}

#[test]
fn the_recorded_publication_is_accepted_without_a_copy_of_the_slot() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.undecodable_type();
    scene.insert_row(&[("bad", "'7'")]);
    alter_publication(&scene, "SET (publish = 'insert')");
    walpost
        .command(ACCEPT)
        .expect(0, &["cannot decode the slot", "accepted"]);
}

#[test]
fn rows_under_the_name_of_a_partition_are_not_passed_if_only_the_slot_has_them_on_every_version() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.sql.run(&format!(
        "SET ROLE {}; ALTER TABLE outbox RENAME TO model;
         CREATE TABLE public.outbox (LIKE model INCLUDING DEFAULTS INCLUDING IDENTITY, PRIMARY KEY (seq)) PARTITION BY RANGE (seq);
         CREATE TABLE public.outbox_first PARTITION OF outbox DEFAULT; RESET ROLE",
        scene.server.publisher_name()
    ));
    let walpost = scene.ready(1);
    alter_publication(&scene, "SET (publish_via_partition_root = false)");
    scene.insert("a", 2);
    alter_publication(&scene, "SET (publish_via_partition_root = true)");
    walpost.command(ACCEPT).expect(
        4,
        &["2 events under the name of a partition", "walpost recover"],
    );
    scene
        .sql
        .run("CREATE TABLE saved AS TABLE outbox; DELETE FROM outbox WHERE seq = 1");
    walpost.command(&["recover"]).expect(
        4,
        &["the only copy of 1 event under the name of a partition"],
    );
    walpost
        .command(&["uninstall", "--yes"])
        .expect(4, &["under the name of a partition"]);
    // The timeout does not end the decoding.
    walpost
        .command(&["init", "--accept-publication", "--timeout", "1ms"])
        .expect(4, &["2 events under the name of a partition"]);
    scene
        .sql
        .run("INSERT INTO outbox OVERRIDING SYSTEM VALUE SELECT * FROM saved WHERE seq = 1");
    walpost.command(&["recover"]).expect(0, &[]);
    publish(&scene, &walpost);
    assert_eq!(seqs(&scene, "a"), [1, 2]);
}

#[test]
fn a_new_slot_name_does_not_leave_out_the_rows_of_a_lost_slot() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.insert("a", 2);
    scene.drop_slot();
    walpost.set("postgres.slot", format!("{}_new", scene.tag));
    walpost
        .command(&["init"])
        .expect(4, &["is lost", "Set `postgres.slot` back", "--force"]);
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &["the 2 rows"]);
}

#[test]
fn uninstall_needs_force_for_waiting_rows_that_it_may_not_look_up() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    let role = scene.server.publisher_name();
    scene
        .sql
        .run(&format!("REVOKE SELECT ON outbox FROM {role}"));
    walpost.command(&["uninstall", "--yes"]).expect(
        4,
        &[
            "cannot be looked up in table public.outbox",
            "walpost drain",
        ],
    );
    publish(&scene, &walpost);
    walpost
        .command(&["uninstall", "--yes"])
        .expect(0, &["dropped slot"]);
}
