//! Operators against a release, and a slot that is lost under letters on their way.

use std::thread;

use super::{act, heal, large, letters, patient, seqs, small_topic, statuses, wait_statuses};
use crate::harness::{
    Scene, Walpost,
    kafka_server::Breakable,
    sql::{Sql, explain},
    until,
};

/// Why a verb was refused.
#[track_caller]
fn refused(scene: &Scene, call: &str) -> String {
    let error = scene.sql.try_rows(&format!("SELECT walpost.{call}"));
    explain(&error.expect_err("it is refused"))
}

#[test]
fn what_is_on_its_way_cannot_be_ignored_and_what_waits_behind_it_can() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let walpost = small_topic(&scene);
    let mut run = scene.started(&walpost);
    scene.insert("K", 1);
    large(&scene, "K");
    scene.insert("K", 4);
    let all = wait_statuses(&scene, &["pending", "held", "held", "held", "held"]);
    heal(&scene);
    way.proxy().refuse();
    act(&scene, &format!("replay({})", all[0].id));
    let text = refused(&scene, &format!("ignore({}, 'too late')", all[0].id));
    assert!(text.contains("it is replaying (by "), "{text}");
    let text = refused(&scene, &format!("replay({})", all[1].id));
    assert!(
        text.contains(&format!("waits behind {}", all[0].id)),
        "{text}"
    );
    act(&scene, &format!("ignore({}, 'in time')", all[2].id));
    way.proxy().forward();
    wait_statuses(
        &scene,
        &["resolved", "resolved", "ignored", "resolved", "resolved"],
    );
    scene.insert("K", 1);
    scene.wait_confirmed(60);
    assert_eq!(seqs(&scene, "K"), [1, 2, 3, 5, 6, 7]);
    run.assert_alive();
}

/// Returns the ids of a dead letter of key `K`, which is its event 2, and of three that it holds.
fn held_key(scene: &Scene) -> [i64; 4] {
    scene.insert("K", 1);
    large(scene, "K");
    scene.insert("K", 3);
    let all = wait_statuses(scene, &["pending", "held", "held", "held"]);
    std::array::from_fn(|n| all[n].id)
}

/// Returns all records of key `K`, once it is free and has published one more event.
fn seqs_after_release(scene: &Scene, walpost: &Walpost) -> Vec<u64> {
    until("no key is held", 60, || {
        (walpost.metric("walpost_held_keys", "") == Some(0.0)).then_some(())
    });
    scene.insert("K", 1);
    scene.wait_confirmed(60);
    seqs(scene, "K")
}

#[test]
fn a_release_that_meets_an_uncommitted_ignore_follows_its_outcome() {
    for (outcome, status, published) in [
        ("COMMIT", "ignored", vec![1, 3, 5, 6]),
        ("ROLLBACK", "resolved", vec![1, 3, 4, 5, 6]),
    ] {
        let scene = Scene::new();
        let walpost = small_topic(&scene);
        let mut run = scene.started(&walpost);
        let [head, first, middle, _] = held_key(&scene);
        let operator = Sql::new(scene.server.superuser(&scene.tag));
        operator.run(&format!("BEGIN; SELECT walpost.ignore({middle}, 'race')"));
        // A release that backs off leaves only the trace of its row lock.
        let version = format!("SELECT xmin, xmax FROM walpost.dead_letter WHERE id = {first}");
        let untouched = scene.sql.rows(&version);
        act(&scene, &format!("ignore({head}, 'frees the key')"));
        until("the release has reached the held rows", 60, || {
            (scene.sql.rows(&version) != untouched).then_some(())
        });
        operator.run(outcome);
        wait_statuses(&scene, &["ignored", "resolved", status, "resolved"]);
        assert_eq!(seqs_after_release(&scene, &walpost), published);
        run.assert_alive();
    }
}

#[test]
fn an_ignore_that_meets_an_uncommitted_release_is_refused() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    let mut run = scene.started(&walpost);
    let [head, _, middle, _] = held_key(&scene);
    heal(&scene);
    // The release pauses after it has chosen its rows, and before it has changed the first.
    let gate = Sql::new(scene.server.superuser(&scene.tag));
    gate.run(
        "CREATE FUNCTION public.pause() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
           AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
         CREATE TRIGGER pause BEFORE UPDATE ON walpost.dead_letter FOR EACH ROW
           WHEN (OLD.status = 'held' AND NEW.status = 'replaying') EXECUTE FUNCTION public.pause();
         SELECT pg_advisory_lock(1)",
    );
    let waits_for = |event: &str| {
        let waiting = format!(
            "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = '{event}'"
        );
        gate.value(&waiting).is_some()
    };
    act(&scene, &format!("replay({head})"));
    until("the release pauses", 60, || {
        waits_for("advisory").then_some(())
    });
    let text = thread::scope(|threads| {
        let ignore = threads.spawn(|| refused(&scene, &format!("ignore({middle}, 'race')")));
        until("the operator waits for the release", 60, || {
            (waits_for("transactionid") || ignore.is_finished()).then_some(())
        });
        gate.run("SELECT pg_advisory_unlock(1)");
        ignore.join().expect("a refusal")
    });
    assert!(
        text.contains("it is replaying") || text.contains("it is resolved"),
        "{text}"
    );
    wait_statuses(&scene, &["resolved"; 4]);
    assert_eq!(seqs_after_release(&scene, &walpost), [1, 2, 3, 4, 5, 6]);
    run.assert_alive();
}

#[test]
fn of_two_operators_at_once_one_acts_and_the_other_is_told_by_whom() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    let mut run = scene.started(&walpost);
    large(&scene, "K");
    let [letter] = wait_statuses(&scene, &["pending"])
        .try_into()
        .expect("one letter");
    run.stop(0);
    let outcomes: Vec<Result<_, String>> = thread::scope(|threads| {
        let operators: Vec<_> = (0..6)
            .map(|n| {
                let (scene, id) = (&scene, letter.id);
                threads.spawn(move || {
                    let sql = Sql::new(scene.server.superuser(&scene.tag));
                    let call = if n % 2 == 0 {
                        format!("SELECT walpost.replay({id})")
                    } else {
                        format!("SELECT walpost.ignore({id}, 'mine')")
                    };
                    sql.try_rows(&call)
                        .map(drop)
                        .map_err(|error| explain(&error))
                })
            })
            .collect();
        operators
            .into_iter()
            .map(|o| o.join().expect("no panic"))
            .collect()
    });
    let lost: Vec<_> = outcomes.iter().filter_map(|o| o.as_ref().err()).collect();
    assert_eq!(lost.len(), 5, "{outcomes:?}");
    assert!(
        lost.iter().all(|text| text.contains("(by postgres at ")),
        "{lost:?}"
    );
    assert_eq!(
        scene.sql.number("SELECT count(*) FROM walpost.audit_log"),
        1
    );
}

#[test]
fn a_slot_that_is_lost_under_letters_on_their_way_keeps_their_order() {
    let scene = Scene::new();
    let mut walpost = patient(&scene);
    scene.create_topic("order", 1, &[("max.message.bytes", super::LIMIT)]);
    walpost.set("outbox.on_poison", "hold-key");
    walpost.init();
    let mut run = scene.started(&walpost);
    scene.insert("K", 1);
    large(&scene, "K");
    scene.insert("K", 3);
    scene.insert("L", 5);
    scene.insert_row(&[
        ("aggregate_id", "NULL"),
        (
            "payload",
            "jsonb_build_object('seq', 1, 'pad', repeat('x', 30000))",
        ),
    ]);
    scene.wait_confirmed(60);
    let all = wait_statuses(&scene, &["pending", "held", "held", "held", "pending"]);
    run.stop(0);
    for letter in [&all[0], &all[4]] {
        act(&scene, &format!("replay({})", letter.id));
    }
    scene.drop_slot();
    scene.insert("K", 2);
    scene.insert("L", 2);
    walpost.run_to_end().expect(4, &["walpost recover"]);
    heal(&scene);
    walpost.command(&["recover"]).expect(0, &[]);
    scene.insert("K", 1);
    let mut run = scene.started(&walpost);
    until("all letters are resolved", 60, || {
        let all = statuses(&scene);
        all.iter().all(|status| status == "resolved").then_some(())
    });
    scene.insert("K", 1);
    println!("{}", scene.judge(17));
    until("no key is held", 60, || {
        (walpost.metric("walpost_held_keys", "") == Some(0.0)).then_some(())
    });
    run.stop(0);
}

#[test]
fn letters_of_a_lost_slot_are_sent_in_order_with_the_rows_of_the_table() {
    let scene = Scene::new();
    let mut walpost = patient(&scene);
    scene.create_topic("order", 1, &[("max.message.bytes", super::LIMIT)]);
    walpost.set("outbox.on_poison", "hold-key");
    walpost.init();
    let mut run = scene.started(&walpost);
    large(&scene, "K");
    scene.insert("K", 700);
    scene.wait_confirmed(60);
    until("the key's rows are held", 60, || {
        (statuses(&scene).len() == 701).then_some(())
    });
    run.stop(0);
    let head = letters(&scene)[0].id;
    act(&scene, &format!("replay({head})"));
    scene.drop_slot();
    scene.insert("K", 300);
    scene.insert("L", 300);
    heal(&scene);
    walpost.command(&["recover"]).expect(0, &[]);
    let mut run = scene.started(&walpost);
    until("all letters are resolved", 60, || {
        statuses(&scene)
            .iter()
            .all(|status| status == "resolved")
            .then_some(())
    });
    scene.judge(1301);
    run.stop(0);
}

/// A position has another length at every sixteenth of the log's first 4 GiB, and so on: of letters
/// that lie on both sides of such a place, those before it are released first.
#[test]
fn letters_are_released_in_the_order_of_the_log_however_long_their_positions_are() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    let mut run = scene.started(&walpost);
    large(&scene, "K");
    scene.insert("K", 700);
    until("the key's rows are held", 60, || {
        (statuses(&scene).len() == 701).then_some(())
    });
    run.stop(0);
    // 0/1 to 0/2BD.
    scene.sql.run(
        "UPDATE walpost.dead_letter d SET position_lsn = pg_lsn '0/0' + o.place, position_ordinal = 1
         FROM (SELECT id, row_number() OVER (ORDER BY position_lsn, position_ordinal) AS place FROM walpost.dead_letter) o
         WHERE o.id = d.id",
    );
    heal(&scene);
    let head = letters(&scene)[0].id;
    act(&scene, &format!("replay({head})"));
    let mut run = scene.started(&walpost);
    until("all letters are resolved", 60, || {
        let all = statuses(&scene);
        all.iter().all(|status| status == "resolved").then_some(())
    });
    let seqs = seqs(&scene, "K");
    assert!(seqs.is_sorted(), "{seqs:?}");
    assert_eq!(seqs.len(), 701);
    run.stop(0);
}

#[test]
fn a_slot_that_is_kept_before_dead_letters_recognises_their_events() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    walpost.set("delivery.setup_retry_for", "1h");
    let mut run = scene.started(&walpost);
    // This row keeps the slot back.
    scene.insert_row(&[("aggregate_type", "'late'")]);
    large(&scene, "K");
    scene.insert("K", 2);
    wait_statuses(&scene, &["pending", "held", "held"]);
    run.kill();
    scene.wait_no_walsender();
    walpost
        .command(&["dead-letters", "ignore", "1", "--reason", "test"])
        .expect(0, &[]);
    scene.sql.run(&format!(
        "ALTER PUBLICATION {} SET (publish = 'insert')",
        scene.tag
    ));
    walpost
        .command(&["recover", "--accept-gap"])
        .expect(0, &["kept slot"]);
    scene.create_topic("late", 1, &[]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    wait_statuses(&scene, &["ignored", "resolved", "resolved"]);
    assert_eq!(seqs(&scene, "K"), [2, 3]);
}
