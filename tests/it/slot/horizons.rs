//! Horizons, by which `recover` knows which rows precede a lost position: which of them may go, and what they
//! mean elsewhere.

use crate::harness::{Scene, until};

fn horizons(scene: &Scene) -> Vec<String> {
    scene
        .sql
        .column("SELECT lsn FROM walpost.mark ORDER BY lsn")
}

#[test]
fn old_horizons_go_but_never_the_newest_that_every_slot_has_passed() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    let passed =
        "SELECT max(lsn) FROM walpost.mark WHERE lsn <= (SELECT confirmed_lsn FROM walpost.slot)";
    let passed = scene.sql.value(passed).expect("a mark below the position");
    // One a minute, for 40 days. Another slot stands between them.
    scene.sql.run(
        "INSERT INTO walpost.mark SELECT '0/100'::pg_lsn + i, '3', now() - interval '40 days' + i * interval '1 minute' FROM generate_series(1, 57600) i;
         INSERT INTO walpost.slot (slot, state, confirmed_lsn) VALUES ('other', 'ready', '0/105')",
    );
    let mut run = walpost.start();
    until("the first ones are gone", 60, || {
        (scene.sql.value("SELECT min(lsn) FROM walpost.mark")? == "0/105").then_some(())
    });
    run.stop(0);
    // The other one still needs the horizon at its own position.
    assert!(horizons(&scene).len() > 57_000);
    scene
        .sql
        .run("DELETE FROM walpost.slot WHERE slot = 'other'");
    let _run = walpost.start();
    let left = until(
        "each minute of a day is left, and each hour before",
        60,
        || {
            let count = scene.sql.number("SELECT count(*) FROM walpost.mark");
            (count < 2500).then(|| horizons(&scene))
        },
    );
    assert!(left.contains(&passed), "{passed} is gone");
    assert!(left.len() > 24 * 60 + 29 * 24, "{} marks", left.len());
}

#[test]
fn horizons_of_a_restored_dump_mean_nothing_and_recover_asks() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    // As a restore writes them: all in one transaction.
    scene.sql.run(
        "CREATE TABLE kept AS SELECT * FROM walpost.mark; DELETE FROM walpost.mark; INSERT INTO walpost.mark SELECT * FROM kept",
    );
    scene.drop_slot();
    scene.insert("a", 1);
    walpost
        .command(&["recover"])
        .expect(2, &["all 3 rows", "--all", "--since"]);
    assert!(scene.slot().is_none(), "nothing is decided alone");
    walpost
        .command(&["recover", "--all"])
        .expect(0, &["at most 3 rows"]);
    let asked = "SELECT count(*) FROM walpost.audit_log WHERE verb = 'recover-all'";
    assert_eq!(scene.sql.number(asked), 1);
    let _run = scene.started(&walpost);
    scene.judge(3);
}

#[test]
fn a_horizon_more_than_two_billion_transactions_back_hides_no_row() {
    let scene = Scene::new();
    let (horizon, next) = (3_000_000_000_u64, 6_000_000_000_u64);
    // No test can use up that many numbers, so the server's snapshot and the rows are made up.
    let is_recent = walpost::postgres::slot::horizon::written_since(horizon).replace(
        "pg_catalog.pg_current_snapshot()",
        &format!("'{next}:{next}:'"),
    );
    for (xid, wanted) in [(horizon - 1, "f"), (horizon, "t"), (next - 1, "t")] {
        let text = format!(
            "SELECT {is_recent} FROM (SELECT '{}'::xid AS xmin) r",
            xid as u32
        );
        assert_eq!(scene.sql.column(&text), [wanted], "{xid}");
    }
}
