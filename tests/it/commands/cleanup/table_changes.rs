//! Clean-up goes on when the table, its rights, its slot or `order_by` change.

use super::{clean, cleaning, from_manual, publish, rows};
use crate::harness::Scene;

#[test]
fn neither_a_rewrite_nor_a_recovery_starts_keep_again() {
    let scene = Scene::new();
    let mut walpost = cleaning(&scene);
    walpost.set("cleanup.keep", "14d");
    scene.insert("old", 5);
    publish(&scene, &walpost);
    scene.sql.run(
        "DELETE FROM walpost.passed; INSERT INTO walpost.passed SELECT slot, life, now() - interval '15 days', confirmed_lsn FROM walpost.slot",
    );
    scene.insert("young", 2);
    scene.drop_slot();
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    publish(&scene, &walpost);
    let dry_run = || walpost.command(&["cleanup", "--dry-run"]);
    dry_run().expect(0, &["would remove 5 rows"]);
    scene
        .sql
        .run("ALTER TABLE outbox ALTER schema_version TYPE bigint");
    // Only the new transaction can prove that a row is published.
    dry_run().expect(0, &["would remove 0 rows"]);
    publish(&scene, &walpost);
    assert_eq!(clean(&walpost)["removed_rows"], 5);
    let left = scene.sql.column("SELECT aggregate_id FROM outbox");
    assert_eq!(left, ["young", "young"]);
}

#[test]
fn a_young_row_with_a_cached_number_stays_for_keep() {
    let scene = Scene::new();
    let mut walpost = cleaning(&scene);
    walpost.set("cleanup.keep", "14d");
    scene.sql.run("ALTER TABLE outbox ALTER seq SET CACHE 100");
    scene.insert("old", 5);
    publish(&scene, &walpost);
    scene.sql.run(
        "DELETE FROM walpost.passed; INSERT INTO walpost.passed SELECT slot, life, now() - interval '15 days', confirmed_lsn FROM walpost.slot",
    );
    // The connection still has numbers below the sequence's last value.
    scene.insert("young", 2);
    publish(&scene, &walpost);
    assert_eq!(clean(&walpost)["removed_rows"], 5);
    let left = scene.sql.column("SELECT seq FROM outbox ORDER BY seq");
    assert_eq!(left, ["6", "7"]);
}

#[test]
fn passes_go_on_with_another_order_by() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.sql.run("CREATE INDEX ON outbox (occurred_at)");
    scene.insert("before", 2);
    let mut walpost = cleaning(&scene);
    scene.insert("a", 10);
    publish(&scene, &walpost);
    // As version 1 of the schema has it. A sweep would store no cursor.
    scene.sql.run(
        "UPDATE walpost.covered SET order_by = NULL; DELETE FROM walpost.cleanup;
         INSERT INTO walpost.cleanup (outbox, low, swept_at) VALUES ('public.outbox', '2', now())",
    );
    assert_eq!(clean(&walpost)["removed_rows"], 10);
    // As text, 9 would be the highest number of the second batch.
    assert_eq!(scene.sql.number("SELECT low FROM walpost.cleanup"), 12);
    scene.sql.run("UPDATE outbox SET schema_version = 2");
    scene.insert("a", 3);
    publish(&scene, &walpost);
    let topic = scene.topic("order");
    walpost.outbox(format!(
        "[[outbox]]\ntable = \"public.outbox\"\norder_by = \"occurred_at\"\ntopic = \"{topic}\"\n"
    ));
    assert_eq!(clean(&walpost)["removed_rows"], 3);
    let left = scene.sql.column("SELECT aggregate_id FROM outbox");
    assert_eq!(left, ["before", "before"]);
}

#[test]
fn rights_may_be_granted_after_init_and_triggers_find_their_tables() {
    let scene = Scene::new();
    let walpost = cleaning(&scene);
    let (role, tag) = (scene.server.publisher_name(), &scene.tag);
    scene.sql.run(&format!(
        "ALTER TABLE outbox OWNER TO CURRENT_USER; UPDATE walpost.covered SET above = NULL;
         CREATE SCHEMA history; CREATE TABLE history.numbers (seq bigint); GRANT USAGE ON SCHEMA history TO {role}; GRANT INSERT ON history.numbers TO {role};
         ALTER ROLE {role} IN DATABASE {tag} SET search_path = history;
         CREATE OR REPLACE FUNCTION archive() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN INSERT INTO removed SELECT OLD.*; INSERT INTO numbers VALUES (OLD.seq); RETURN OLD; END'"
    ));
    // It needs no right to see that the table is empty.
    walpost.init();
    scene.insert("a", 10);
    let grant = format!("GRANT SELECT, DELETE ON outbox TO {role}");
    scene.sql.run(&grant);
    publish(&scene, &walpost);
    assert_eq!(clean(&walpost)["removed_rows"], 10);
    assert_eq!(scene.sql.number("SELECT count(*) FROM history.numbers"), 10);
    walpost
        .command(&["check"])
        .expect(0, &["GRANT SELECT ON SEQUENCE public.outbox_seq_seq"]);
}

#[test]
fn the_manuals_rights_suffice_and_its_delete_calls_no_function_for_each_row() {
    let scene = Scene::new();
    let walpost = cleaning(&scene);
    scene.insert("a", 3);
    scene.insert_row(&[("headers", "'[1]'")]);
    publish(&scene, &walpost);
    let delete = from_manual("DELETE FROM");
    let plan = scene.sql.column(&format!("EXPLAIN {delete}")).join("\n");
    assert!(
        !plan.contains("verdict") && !plan.contains("order_number"),
        "{plan}"
    );
    let role = format!("{}_cleaner", scene.tag);
    let grants = from_manual("TO cleaner").replace("cleaner", &role);
    scene.sql.run(&format!(
        "BEGIN; CREATE ROLE {role}; {grants} GRANT SELECT, DELETE ON outbox TO {role}; DROP TRIGGER archive ON outbox; SET ROLE {role}; {delete}"
    ));
    assert_eq!(rows(&scene), 1, "the row of the dead letter");
    scene.sql.run("ROLLBACK");
}

#[test]
fn a_role_that_could_clean_up_still_can_after_the_migration() {
    let scene = Scene::new();
    let role = format!("{}_cleaner", scene.tag);
    let [first, second, ..] = walpost::postgres::schema_version::MIGRATIONS else {
        panic!("there is no second version");
    };
    scene.sql.run(&format!(
        "BEGIN; CREATE ROLE {role}; CREATE SCHEMA walpost; {first}
         GRANT EXECUTE ON FUNCTION walpost.published TO {role}; GRANT SELECT, INSERT, UPDATE ON walpost.covered TO {role}; {second}"
    ));
    for (who, expected) in [(role.as_str(), "t"), ("public", "f")] {
        let rights = format!(
            "SELECT has_function_privilege('{who}', 'walpost.proof'::regproc, 'EXECUTE')
             UNION SELECT has_table_privilege('{who}', 'walpost.covered_partition', r) FROM unnest('{{SELECT, INSERT, UPDATE, DELETE}}'::text[]) r"
        );
        assert_eq!(scene.sql.column(&rights), [expected], "{who}");
    }
    scene.sql.run("ROLLBACK");
}

#[test]
fn coverage_dead_letters_and_a_backfill_follow_a_renamed_table() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert("before", 1);
    let mut walpost = cleaning(&scene);
    scene.insert("a", 3);
    scene.insert_row(&[("aggregate_id", "'bad'"), ("headers", "'[1]'")]);
    publish(&scene, &walpost);
    scene.sql.run("ALTER TABLE outbox RENAME TO events");
    walpost.tables(&["public.events"]);
    assert_eq!(clean(&walpost)["removed_rows"], 3);

    scene.drop_slot();
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    scene.sql.run("ALTER TABLE events RENAME TO outbox");
    walpost.tables(&["public.outbox"]);
    scene.insert("a", 1);
    publish(&scene, &walpost);
    assert_eq!(clean(&walpost)["removed_rows"], 1);
    let left = "SELECT aggregate_id FROM outbox ORDER BY seq";
    assert_eq!(scene.sql.column(left), ["before", "bad"]);
    let total = "SELECT outbox || ' ' || removed_rows FROM walpost.cleanup";
    assert_eq!(scene.sql.column(total), ["public.outbox 4"]);
}

#[test]
fn each_stop_records_its_position_for_keep() {
    let scene = Scene::new();
    let walpost = cleaning(&scene);
    let recorded = "SELECT FROM walpost.passed p JOIN walpost.slot s ON p.lsn = s.confirmed_lsn";
    for _ in 0..2 {
        scene.insert("a", 1);
        let mut run = scene.started(&walpost);
        scene.wait_confirmed(60);
        run.stop(0);
        assert!(!scene.sql.rows(recorded).is_empty());
    }
}
