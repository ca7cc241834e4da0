//! A resend takes the place of its event's dead letter.

use walpost::cli::docs::Page;

use super::{LIMIT, act, heal, large, letters, seqs, small_topic, wait_statuses};
use crate::harness::{Scene, Walpost, until};

#[test]
fn the_resends_of_a_key_go_in_order_and_a_failure_holds_the_rest_on_every_version() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    let mut run = scene.started(&walpost);
    let verb = |line: &str| {
        walpost.command(&Vec::from_iter(
            ["dead-letters"].into_iter().chain(line.split(' ')),
        ))
    };
    large(&scene, "K");
    scene.insert("K", 1);
    let third = large(&scene, "K");
    scene.insert("K", 2);
    wait_statuses(&scene, &["pending", "held", "held", "held", "held"]);
    verb("resend 2 3").expect(1, &["is held and waits behind 1"]);
    let shorten = "UPDATE outbox SET payload = payload - 'pad'";
    scene
        .sql
        .run(&format!("{shorten} WHERE event_id <> '{third}'"));

    // Event 4 is not resent, so its original goes between its neighbours.
    verb("resend 5 3 2 1 --from-table").expect(
        1,
        &[
            "dead letter 3: the event was not resent",
            "held; it follows",
        ],
    );
    let originals = ["ignored", "ignored", "held", "held", "held"];
    wait_statuses(
        &scene,
        &[&originals[..], &["resolved", "resolved", "dead", "held"]].concat(),
    );
    assert_eq!(seqs(&scene, "K"), [1, 2]);
    assert_eq!(letters(&scene)[3].held_behind, Some(8));
    until("the held resend names the failed one", 60, || {
        (letters(&scene)[8].held_behind == Some(8)).then_some(())
    });

    scene.sql.run(shorten);
    verb("resend 5").expect(1, &["dead letter 5 has the same event as 9"]);
    verb("show 1").expect(0, &["changed by"]);
    verb("resend 3 --from-table").expect(0, &["resend of dead letter 3 ", ": published"]);
    verb("list 6").expect(0, &["(resend)", "closed"]);
    scene.wait_records(5);
    for script in ["1 2 3", &format!("--event-id {third}"), "--key K"] {
        verb(&format!("ignore {script} --reason resent"))
            .expect(0, &["already published by a resend"]);
    }
    assert_eq!(act(&scene, "ignore(1, 'resent')"), "ignored");
    heal(&scene);
    verb("replay 1").expect(1, &["it is ignored"]);
    scene.insert("K", 1);
    scene.wait_records(6);
    assert_eq!(seqs(&scene, "K"), [1, 2, 3, 4, 5, 6]);
    run.stop(0);
}

/// Commits a row for a missing topic, which keeps the slot behind all later rows until that topic is created.
fn hold_the_slot(scene: &Scene) {
    scene.insert_row(&[("aggregate_type", "'late'")]);
}

/// Publishes two events of key K, the second by a resend, and kills the publisher before the slot passes them.
fn killed_after_a_resend(scene: &Scene) -> Walpost {
    let walpost = small_topic(scene);
    let mut run = scene.started(&walpost);
    hold_the_slot(scene);
    scene.insert("K", 1);
    large(scene, "K");
    wait_statuses(scene, &["pending"]);
    scene.sql.run("UPDATE outbox SET payload = payload - 'pad'");
    let resend = ["dead-letters", "resend", "1", "--from-table"];
    walpost.command(&resend).expect(0, &[": published"]);
    run.kill();
    scene.create_topic("late", 1, &[]);
    walpost
}

#[test]
fn a_repeat_has_the_corrected_row_in_the_place_of_a_resent_one() {
    let scene = Scene::new();
    let walpost = killed_after_a_resend(&scene);
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert_eq!(seqs(&scene, "K"), [1, 2, 1, 2]);
    wait_statuses(&scene, &["ignored", "resolved"]);
    run.stop(0);
}

#[test]
fn a_lock_on_the_corrected_row_does_not_keep_the_stream_from_starting() {
    let scene = Scene::new();
    let walpost = killed_after_a_resend(&scene);
    scene.insert("other", 1);
    scene.sql.run("BEGIN; LOCK outbox");
    let mut run = walpost.start();
    run.wait_says("their rows were not read", 60);
    scene.wait_records(4);
    scene.sql.run("ROLLBACK");
    run.stop(0);
}

#[test]
fn a_resend_waits_until_the_stream_has_repeated_the_earlier_events() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    let mut run = scene.started(&walpost);
    hold_the_slot(&scene);
    // The stream needs much longer for these rows than the publisher for its first poll.
    scene.sql.run(&scene.rows("other", 30_000, 5));
    scene.insert("K", 1);
    let bad = large(&scene, "K");
    wait_statuses(&scene, &["pending"]);
    run.kill();
    scene.sql.run(&format!(
        "UPDATE outbox SET payload = payload - 'pad' WHERE event_id = '{bad}'; SET walpost.from_table = on"
    ));
    act(&scene, &format!("resend('{bad}')"));

    scene.create_topic("late", 1, &[]);
    let mut run = scene.started(&walpost);
    wait_statuses(&scene, &["ignored", "resolved"]);
    scene.wait_confirmed(60);
    assert_eq!(seqs(&scene, "K"), [1, 1, 2]);
    run.stop(0);
}

#[test]
fn a_correction_stays_for_as_long_as_an_older_copy_on_every_version() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    walpost.allow_changes();
    let mut run = scene.started(&walpost);
    let command = |line: &str| walpost.command(&Vec::from_iter(line.split(' ')));
    let post = |path: &str| walpost.post(&format!("/api/dead-letters/{path}"), &[], "");
    large(&scene, "K");
    scene.sql.run(&scene.rows("K", 2, 5));
    wait_statuses(&scene, &["pending", "held", "held"]);
    act(&scene, "ignore(1, 'too large')");
    let mut statuses = vec!["ignored", "resolved", "resolved"];
    wait_statuses(&scene, &statuses);
    scene.sql.run("UPDATE outbox SET payload = payload - 'pad'");
    // The option must not stay on the connection.
    for path in ["2/resend?from_table=true", "2/resend", "3/resend"] {
        assert_eq!(post(path).0, 200);
        statuses.push("resolved");
        wait_statuses(&scene, &statuses);
    }
    let values = scene.wait_records(5).into_iter().flat_map(|it| it.value);
    let are_old = Vec::from_iter(values.map(|value| value.contains(&b'x')));
    assert_eq!(are_old, [true, true, false, false, true]);

    scene.sql.run(&format!(
        "UPDATE walpost.dead_letter SET acted_at = now() - interval '2 hours' WHERE id > 3; DELETE FROM outbox;
         PREPARE retire (text, float8, bigint, bigint) AS {}; EXECUTE retire('{}', 3600, 0, 100)",
        include_str!("../../../sql/queries/dead_letters/retire.sql"), scene.tag));
    assert!(letters(&scene).iter().all(|it| it.id != 6));
    let failed = command("dead-letters resend 2").expect(1, &["has replaced its stored copy"]);
    assert!(!failed.err.contains("--from-table"), "{}", failed.err);

    scene
        .kafka
        .configure(&scene.topic("order"), &[("max.message.bytes", "100")]);
    let failed = until("the broker has the lower limit", 60, || {
        Some(command("dead-letters resend 3").err).filter(|it| it.contains("too large"))
    });
    assert!(!failed.contains(&format!("of {LIMIT}")), "{failed}");
    run.stop(0);
}

#[test]
fn a_resent_event_is_not_hidden_from_replay_audit_or_a_backfill_but_an_ignored_one_is() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    // Retention deletes no resend before its original.
    walpost.set("dead_letters.keep_resolved", "1h");
    let mut run = scene.started(&walpost);
    scene.insert("K", 1);
    large(&scene, "K");
    large(&scene, "L");
    wait_statuses(&scene, &["pending", "pending"]);
    scene.sql.run("UPDATE outbox SET payload = payload - 'pad'");
    act(&scene, "ignore(2, 'not wanted')");
    // A UUID in upper case closes the original too.
    let id = scene
        .sql
        .column("SELECT upper(event_id) FROM walpost.dead_letter WHERE id = 1");
    let resend = [
        "dead-letters",
        "resend",
        "--event-id",
        &id[0],
        "--from-table",
    ];
    let in_table = |table| walpost.command(&[&resend[..], &["--table", table]].concat());
    in_table("outbx").expect(1, &["is unknown", "public.outbox"]);
    wait_statuses(&scene, &["pending", "ignored"]);
    in_table("outbox").expect(0, &[": published"]);
    scene.wait_confirmed(60);
    run.stop(0);
    scene
        .sql
        .run("UPDATE walpost.dead_letter SET acted_at = now() - interval '2 hours' WHERE id = 3");

    let audited = &walpost.command(&["audit", "--json"]).json()["outboxes"][0];
    assert_eq!([&audited["found"], &audited["with_letter"]], [2, 1]);
    walpost.command(&["replay", "--key", "K"]).expect(0, &[]);
    assert_eq!(seqs(&scene, "K"), [1, 2, 1, 2]);
    walpost.command(&["recover", "--all"]).expect(0, &[]);
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    run.stop(0);
    assert_eq!(seqs(&scene, "K"), [1, 2, 1, 2, 1, 2]);
    assert_eq!((seqs(&scene, "L").len(), letters(&scene).len()), (0, 3));
}

#[test]
fn a_resend_whose_original_is_closed_is_not_sent_by_itself_and_holds_nothing() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    let mut run = scene.started(&walpost);
    let resend = |id: &String| act(&scene, &format!("resend('{id}')"));
    let mut ids = vec![large(&scene, "K")];
    ids.extend(scene.insert("K", 3));
    wait_statuses(&scene, &["pending", "held", "held", "held"]);
    scene.wait_confirmed(60);
    run.stop(0);
    assert!(
        ids[..3]
            .iter()
            .map(resend)
            .eq(["replaying", "held", "held"])
    );
    act(&scene, "ignore(1, 'given up')");
    act(&scene, "ignore(3, 'resent')");
    // With `on_poison = "skip"`, a retry can publish an original while its resend is held.
    scene
        .sql
        .run("UPDATE walpost.dead_letter SET status = 'resolved' WHERE id = 2");
    let _run = scene.started(&walpost);
    let originals = ["ignored", "resolved", "ignored", "resolved"];
    let found = wait_statuses(
        &scene,
        &[&originals[..], &["dead", "ignored", "dead"]].concat(),
    );
    assert_eq!(found[6].code, "original_closed");

    large(&scene, "K");
    scene.insert("K", 2);
    until("three more dead letters", 60, || {
        (letters(&scene).len() == 10).then_some(())
    });
    scene.sql.run("UPDATE outbox SET payload = payload - 'pad'");
    let [first, second] = [4, 5].map(|index| letters(&scene)[index].id.to_string());
    walpost
        .command(&["dead-letters", "resend", &first, &second, "--from-table"])
        .expect(0, &[]);
    scene.wait_records(4);
    walpost
        .command(&["dead-letters", "replay", "7"])
        .expect(0, &[]);
    scene.wait_records(5);
    assert_eq!(seqs(&scene, "K"), [4, 5, 6, 7, 3]);
}

#[test]
fn corrected_topics_are_resent_by_their_code_with_a_warning_and_show_in_the_chart() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    let _run = scene.started(&walpost);
    for key in ["'a'", "'b'"] {
        scene.insert_row(&[("aggregate_type", "'no topic'"), ("aggregate_id", key)]);
    }
    wait_statuses(&scene, &["pending", "pending"]);
    scene.sql.run("UPDATE outbox SET aggregate_type = 'order'");
    let mut lines = Page::DeadLetters.section("Correct a row").lines();
    let command = lines
        .find(|line| line.contains("--code topic_invalid"))
        .unwrap();
    walpost
        .in_shell(&format!(
            "PATH=$PATH:'{}'; {command}",
            std::env::var("PATH").unwrap()
        ))
        .expect(0, &["after any newer events"]);
    scene.wait_records(2);
    until("the chart has the events", 60, || {
        let history: serde_json::Value = walpost.get("/api/history")?.1.parse().ok()?;
        let mut rates = history["series"]["events_per_second"].as_array()?.iter();
        rates.any(|rate| rate.as_f64() > Some(0.0)).then_some(())
    });
}
