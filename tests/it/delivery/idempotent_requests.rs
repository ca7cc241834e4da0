//! `walpost.idempotency_begin` and `walpost.idempotency_finish`, by the function in the manual.

use std::{sync::Barrier, thread};

use crate::harness::{
    Scene, Walpost,
    sql::{Sql, explain},
    until,
};

/// A scene with the manual's table `orders` and its function `place_order`.
fn shop() -> (Scene, Walpost) {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let page = include_str!("../../../docs/how-to/requests.md");
    let example = page
        .split("```")
        .find(|block| block.contains("CREATE FUNCTION"));
    scene
        .sql
        .run(example.expect("the example").trim_start_matches("sql"));
    (scene, walpost)
}

fn session(scene: &Scene) -> Sql {
    Sql::new(scene.server.superuser(&scene.tag))
}

/// Status and answer of the request, as one text.
fn order(sql: &Sql, client: &str, key: &str, cents: u32) -> String {
    let call = format!(
        "SELECT status || ' ' || answer FROM place_order('{client}', '{key}', '{{\"cents\": {cents}}}')"
    );
    sql.value(&call).expect("an answer")
}

#[test]
fn fifty_concurrent_repeats_make_one_order_and_one_event() {
    let (scene, walpost) = shop();
    let _run = scene.started(&walpost);
    let sessions: Vec<_> = (0..50).map(|_| session(&scene)).collect();
    let start = &Barrier::new(50);
    thread::scope(|scope| {
        for sql in sessions {
            scope.spawn(move || {
                start.wait();
                let answer = until("the first request ends", 60, || {
                    Some(order(&sql, "shop", "k", 1200)).filter(|answer| !answer.starts_with("409"))
                });
                assert_eq!(answer, r#"201 {"order": 1}"#);
            });
        }
    });
    assert_eq!(scene.sql.number("SELECT count(*) FROM orders"), 1);
    scene.wait_confirmed(60);
    assert_eq!(scene.records().len(), 1);
}

#[test]
fn a_key_is_running_then_done_then_expired_on_every_version() {
    let (scene, walpost) = shop();
    let (first, second) = (session(&scene), session(&scene));

    first.run("BEGIN");
    order(&first, "shop", "k", 1);
    assert!(order(&second, "shop", "k", 1).starts_with("409"));
    first.run("ROLLBACK");
    let answer = order(&second, "shop", "k", 1);
    assert!(answer.starts_with("201"), "{answer}");
    assert_eq!(order(&first, "shop", "k", 1), answer);
    assert!(order(&first, "shop", "k", 2).starts_with("422"));
    assert!(order(&first, "another client", "k", 2).starts_with("201"));

    // A snapshot from before the first request's commit must not make a second order.
    first.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
    order(&second, "shop", "late", 1);
    let error = |statement: &str| explain(&first.try_rows(statement).expect_err(statement));
    assert!(error("SELECT place_order('shop', 'late', '{\"cents\": 1}')").contains("serialize"));
    first.run("ROLLBACK");

    assert!(
        error("SELECT walpost.idempotency_begin('alone', '')")
            .contains("without walpost.idempotency_finish")
    );
    assert!(
        error("SELECT walpost.idempotency_finish('k', 200, '', 'shop')")
            .contains("no unfinished request")
    );
    assert!(error("SELECT walpost.idempotency_begin('', '')").contains("1 to 255 bytes"));

    first.run("UPDATE walpost.idempotency_key SET expires_at = now() WHERE scope = 'shop'");
    assert!(order(&first, "shop", "k", 2).starts_with("201"));
    let _run = scene.started(&walpost);
    until("the expired key is deleted", 60, || {
        let keys = first.column("SELECT key FROM walpost.idempotency_key");
        (keys == ["k", "k"]).then_some(())
    });
}
