//! Transactions that call `walpost.quiet()`.

use super::arrived;
use crate::harness::{Scene, sql::explain, until};

#[test]
fn rows_after_the_call_are_counted_and_not_published_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    let (sql, mut events) = (&scene.sql, Vec::new());

    sql.run("BEGIN");
    events.extend(scene.insert("before the call", 1));
    sql.run("SELECT walpost.quiet()");
    scene.insert("quiet", 3);
    sql.run("COMMIT");
    events.extend(scene.insert("next transaction", 1));

    sql.run("BEGIN; SAVEPOINT a; SELECT walpost.quiet(); ROLLBACK TO a");
    events.extend(scene.insert("call rolled back", 1));
    sql.run("SELECT pg_logical_emit_message(true, 'walpost.quiet', '')");
    events.extend(scene.insert("message without the key", 1));
    sql.run("SAVEPOINT b; SELECT walpost.quiet(); RELEASE b");
    scene.insert("quiet", 1);
    sql.run("COMMIT");

    scene.wait_confirmed(60);
    assert_eq!(arrived(&scene), events);
    until("they are counted", 60, || {
        (walpost.metric("walpost_quiet_rows_total", "") == Some(4.0)).then_some(())
    });
    run.wait_says("called walpost.quiet()", 60);
    run.stop(0);

    let call = "GRANT USAGE ON SCHEMA walpost TO pg_monitor; SET LOCAL ROLE pg_monitor; SELECT walpost.quiet()";
    let refused = explain(&sql.try_rows(call).expect_err("no right"));
    assert!(refused.contains("denied for function quiet"), "{refused}");
}
