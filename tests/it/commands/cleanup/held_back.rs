//! A pass that is held back is no success, and the log, `check` and the command name the cause.

use super::{clean, cleaning, publish, rows};
use crate::harness::{Scene, Walpost, until};

const AGE: &str = "UPDATE walpost.cleanup SET succeeded_at = '2020-01-01 00:00:00+00'";
const AGED: f64 = 1_577_836_800.0;

fn last_success(walpost: &Walpost) -> f64 {
    let name = "walpost_cleanup_last_success_timestamp_seconds";
    until("the metric is there", 60, || {
        walpost.metric(name, "outbox=\"public.outbox\"")
    })
}

#[test]
fn rows_that_cannot_be_told_from_earlier_ones_hold_every_pass_back() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert("before", 1);
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    let topic = scene.topic("order");
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "100ms")
        .outbox(format!(
            "[[outbox]]\ntable = \"public.outbox\"\norder_by = \"\"\ntopic = \"{topic}\"\n"
        ));
    walpost.init();
    scene.insert("a", 5);
    publish(&scene, &walpost);
    let cause = [
        "published rows of public.outbox stay",
        "walpost cleanup --before-slot",
    ];
    walpost.command(&["cleanup"]).expect(0, &cause);
    walpost.command(&["check"]).expect(0, &cause);
    scene.sql.run(AGE);
    let mut run = scene.started(&walpost);
    run.wait_says(cause[0], 60);
    assert_eq!((last_success(&walpost), rows(&scene)), (AGED, 6));
    run.stop(0);
    walpost
        .command(&["cleanup", "--before-slot", "--yes"])
        .expect(0, &["removed 6 rows"]);
    let _run = scene.started(&walpost);
    until("a pass succeeds", 60, || {
        (last_success(&walpost) > AGED).then_some(())
    });
}

#[test]
fn a_new_slot_and_a_backfill_are_named_as_the_cause() {
    let scene = Scene::new();
    let walpost = cleaning(&scene);
    scene.insert("a", 1);
    let dry_run = || walpost.command(&["cleanup", "--dry-run"]);
    dry_run().expect(0, &["first position", "within about a minute"]);
    walpost
        .command(&["init", "--include-existing", "--detach"])
        .expect(0, &[]);
    dry_run().expect(0, &["has finished its backfill"]);
}

#[test]
fn a_forgotten_slot_holds_back_the_passes_of_cron_too() {
    let scene = Scene::new();
    let walpost = cleaning(&scene);
    let mut other = scene.walpost();
    let slot = format!("{}_other", scene.tag);
    other.set("postgres.slot", slot.as_str());
    other.init();
    scene.sql.run(&format!(
        "UPDATE walpost.slot SET confirmed_lsn = consistent_point WHERE slot = '{slot}'"
    ));
    clean(&walpost);
    scene.sql.run(AGE);
    scene.insert("a", 3);
    let mut run = scene.started(&walpost);
    assert_eq!(last_success(&walpost), AGED);
    scene.wait_confirmed(60);
    run.stop(0);
    let cause = format!("slot {slot} holds published rows back");
    walpost.command(&["cleanup"]).expect(0, &[&cause]);
    let is_stale = "SELECT count(*) FROM walpost.cleanup WHERE succeeded_at < '2021-01-01'";
    assert_eq!(scene.sql.number(is_stale), 1);
    other.command(&["uninstall", "--yes"]);
    assert!(clean(&walpost)["held_back"].is_null());
    assert_eq!(scene.sql.number(is_stale), 0);
}

#[test]
fn a_dead_letter_keeps_its_row_among_many_and_a_nameless_one_keeps_all() {
    let scene = Scene::new();
    let walpost = cleaning(&scene);
    scene.insert("a", 3);
    publish(&scene, &walpost);
    let insert = "INSERT INTO walpost.dead_letter (slot, outbox, status, event_id, order_by) SELECT slot, 'public.outbox', 'dead'";
    scene.sql.run(&format!(
        "{insert}, NULL, NULL FROM walpost.slot;
         {insert}, NULL, n::text FROM walpost.slot, generate_series(3, 1100) AS n"
    ));
    let cause = ["removed 0 rows", "dead letter 1 holds all rows back"];
    walpost.command(&["cleanup"]).expect(0, &cause);
    scene.sql.run("SELECT walpost.ignore(1, 'test')");
    let done = ["removed 2 rows; left: 1 with an open dead letter"];
    walpost.command(&["cleanup"]).expect(0, &done);
}

#[test]
fn a_row_that_meets_where_only_after_an_update_is_not_removed() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "")
        .set("outbox.where", "event_type = 'T'");
    walpost.init();
    scene.insert_row(&[("event_type", "'draft'")]);
    scene.sql.run("UPDATE outbox SET event_type = 'T'");
    publish(&scene, &walpost);
    // A crash resets the statistics too.
    scene.sql.run("SELECT pg_stat_reset()");
    let cause = ["clean-up removes no row", "cleanup.where_is_constant"];
    walpost.command(&["cleanup"]).expect(0, &cause);
    assert_eq!(clean(&walpost)["kept"]["where_not_constant"], 1);
    let before_slot = ["cleanup", "--before-slot", "--yes"];
    walpost.command(&before_slot).expect(0, &cause);
    walpost.command(&["check"]).expect(3, &cause);
    let mut run = scene.started(&walpost);
    run.wait_says(cause[0], 60);
    walpost.command(&["status"]).expect(0, &cause);
    run.stop(0);
    assert_eq!(rows(&scene), 1);
    walpost.set("cleanup.where_is_constant", true);
    assert_eq!(clean(&walpost)["removed_rows"], 1);
}

#[test]
fn a_trigger_that_keeps_rows_is_named() {
    let scene = Scene::new();
    let walpost = cleaning(&scene);
    scene.insert("a", 2);
    publish(&scene, &walpost);
    let is_named = |body: &str| {
        scene.sql.run(&format!(
            "CREATE OR REPLACE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; END $$;
             CREATE OR REPLACE TRIGGER keep BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION keep()"
        ));
        let checked = walpost.command(&["check"]).expect(0, &[]);
        checked.out.contains("trigger keep refuses or skips")
    };
    assert!(is_named("RAISE 'append only'; RETURN OLD"));
    assert!(is_named("RETURN NULL"));
    let pass = || {
        let cause = ["removed 0 rows", "skips their DELETE"];
        walpost.command(&["cleanup"]).expect(0, &cause);
        scene.sql.value("SELECT succeeded_at FROM walpost.cleanup")
    };
    let succeeded_at = pass();
    assert_eq!(pass(), succeeded_at);
    assert!(!is_named("RAISE NOTICE 'gone'; RETURN OLD"));
    assert!(clean(&walpost)["held_back"].is_null());
    assert_eq!(rows(&scene), 0);
}
