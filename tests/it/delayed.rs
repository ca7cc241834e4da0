//! Delayed events wait in a second table, and move into the outbox when they are due.

mod acceptance;
mod tables;

use serde_json::Value;
use walpost::cli::docs::Page;

use crate::harness::{Scene, Walpost, always, sql::Sql, until};

const LEFT: &str = "SELECT count(*) FROM public.outbox_delayed";

/// A configuration with a delayed table; nothing is done yet.
fn configured(scene: &Scene) -> Walpost {
    let mut walpost = scene.walpost();
    walpost.set("outbox.delayed", "public.outbox_delayed");
    walpost
}

/// Topic `order`, and both tables as `init` creates them.
fn ready(scene: &Scene) -> Walpost {
    scene.create_topic("order", 1, &[]);
    let walpost = configured(scene);
    walpost.init();
    walpost
}

/// Returns the statement that schedules events. `key` and `due_at` are SQL, and may use their number `i`.
fn scheduling(rows: u32, key: &str, due_at: &str) -> String {
    format!(
        "INSERT INTO public.outbox_delayed (aggregate_type, aggregate_id, event_type, payload, due_at)
         SELECT 'order', {key}, 'T', jsonb_build_object('i', i), {due_at} FROM generate_series(1, {rows}) i ORDER BY i"
    )
}

/// Schedules events of one key, and returns their ids.
fn schedule(scene: &Scene, rows: u32, due_at: &str) -> Vec<String> {
    let insert = scheduling(rows, "'k'", due_at);
    scene.sql.column(&format!("{insert} RETURNING event_id"))
}

#[track_caller]
fn wait_left(scene: &Scene, rows: i64) {
    until(format!("{rows} delayed rows are left"), 120, || {
        (scene.sql.number(LEFT) == rows).then_some(())
    });
}

fn arrived(scene: &Scene, count: usize) -> Vec<String> {
    let records = scene.wait_records(count);
    records.iter().map(|it| it.event_id().into()).collect()
}

/// The findings about delays that do not pass, one on each line.
fn findings(walpost: &Walpost) -> String {
    let found = walpost.command(&["check", "--json"]).json();
    let found = found.as_array().expect("findings").iter();
    let is_ours = |one: &&Value| one["id"].to_string().contains("delay") && one["level"] != "pass";
    let line = |one: &Value| {
        let fields = ["level", "id", "message", "fix"];
        fields
            .map(|name| one[name].as_str().expect("text"))
            .join(" ")
    };
    let lines: Vec<_> = found.filter(is_ours).map(line).collect();
    lines.join("\n")
}

/// Waits until the publisher names a cause with these words.
#[track_caller]
fn wait_cause(walpost: &Walpost, words: &str) {
    until(format!("the status says {words}"), 60, || {
        let (_, status) = walpost.get("/api/status")?;
        let status: Value = serde_json::from_str(&status).ok()?;
        let error = status["delayed"][0]["error"].as_str()?;
        error.contains(words).then_some(())
    });
}

#[test]
fn events_go_out_in_the_order_of_their_times_unless_they_are_cancelled_on_every_version() {
    let scene = Scene::new();
    let walpost = ready(&scene);
    assert_eq!(findings(&walpost), "");
    let section = Page::Delayed.section("Schedule, reschedule, cancel");
    let example = section.split("```").nth(1).expect("a block of SQL");
    scene.sql.run(example.trim_start_matches("sql"));
    assert_eq!(scene.sql.number(LEFT), 0);

    let mut expected = schedule(&scene, 3, "now() - i * interval '1 day'");
    expected.reverse();
    expected.insert(0, schedule(&scene, 1, "'-infinity'").remove(0));
    expected.extend(schedule(&scene, 3, "now()"));
    let later = schedule(&scene, 1, "'2999-01-02T03:04:05Z'").remove(0);
    schedule(&scene, 1, "'infinity'");
    let status = walpost.command(&["status", "--json"]).json();
    assert!(status["delayed"][0]["overdue_seconds"].as_f64() > Some(86_400.0));

    let mut run = scene.started(&walpost);
    assert_eq!(arrived(&scene, 7), expected);
    wait_left(&scene, 2);
    let found = walpost.command(&["find", &later.to_uppercase(), "--json"]);
    let found = found.expect(0, &[]).json();
    assert_eq!(
        (&found["state"], &found["due_at"]),
        (&"delayed".into(), &"2999-01-02T03:04:05Z".into())
    );
    let next = ["the next is due at 2999-01-02T03:04:05Z"];
    walpost.command(&["status", "--verbose"]).expect(0, &next);

    let due_at = scene.sql.value(&format!(
        "UPDATE public.outbox_delayed SET due_at = now() + interval '1.5 s' WHERE event_id = '{later}' RETURNING due_at"
    ));
    assert_eq!(arrived(&scene, 8)[7], later);
    let in_time = format!(
        "SELECT occurred_at >= '{}' FROM public.outbox WHERE event_id = '{later}'",
        due_at.expect("a time")
    );
    // The slot has a commit before other sessions see it.
    let is_in_time = until("the row is visible", 60, || scene.sql.value(&in_time));
    assert_eq!(is_in_time, "t");
    walpost.command(&["find", &later]).expect(0, &["published"]);
    run.stop(0);
    let stays = ["holds 1 delayed events; it stays"];
    let uninstall = ["uninstall", "--yes"];
    walpost.command(&uninstall).expect(0, &stays);
    assert_eq!(scene.sql.number(LEFT), 1);
}

#[test]
fn a_refused_or_locked_row_is_overtaken_and_follows_its_repair() {
    let scene = Scene::new();
    let walpost = ready(&scene);
    scene.sql.run(
        "ALTER TABLE public.outbox ADD CONSTRAINT not_three CHECK (payload->>'i' <> '3');
         CREATE TABLE public.banned AS SELECT '700' AS i; GRANT SELECT ON public.banned TO PUBLIC;
         CREATE FUNCTION public.ban() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF NEW.payload->>'i' IN (SELECT i FROM banned) THEN RAISE 'banned'; END IF;
           RETURN NULL;
         END $$;
         CREATE CONSTRAINT TRIGGER ban AFTER INSERT ON public.outbox INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION public.ban()",
    );
    let mut ids = schedule(&scene, 1200, "now()");
    let application = Sql::new(scene.server.superuser(&scene.tag));
    application.run("BEGIN; SELECT FROM public.outbox_delayed WHERE no = 1 FOR UPDATE");
    let held = [699, 2, 0].map(|index| ids.remove(index));
    let _run = scene.started(&walpost);
    assert_eq!(arrived(&scene, 1197), ids);
    wait_left(&scene, 3);
    let errors = "SELECT right(error, 7) FROM public.outbox_delayed ORDER BY no";
    assert_eq!(scene.sql.column(errors), ["", "(23514)", "(P0001)"]);
    until("the metrics show all three", 60, || {
        let failed = walpost.metric("walpost_delayed_failed_rows", "public.outbox")?;
        let overdue = walpost.metric("walpost_delayed_overdue_seconds", "")?;
        (failed == 2.0 && overdue > 0.0).then_some(())
    });
    let words = ["delayed events are held up", "refused 2 rows"];
    walpost.command(&["status"]).expect(0, &words);
    let words = ["delayed:", "not_three"];
    walpost.command(&["find", &held[1]]).expect(0, &words);
    assert!(findings(&walpost).starts_with("warn delayed.rows"));

    application.run("COMMIT");
    scene.sql.run(
        "DELETE FROM public.banned; ALTER TABLE public.outbox DROP CONSTRAINT not_three;
         UPDATE public.outbox_delayed SET due_at = due_at - interval '2 minutes', failed_at = failed_at - interval '1 minute' WHERE no = 700",
    );
    wait_left(&scene, 1);
    let left = "SELECT event_id FROM public.outbox_delayed";
    assert_eq!(
        scene.sql.column(left),
        [&*held[1]],
        "its minute is not over"
    );
}

#[test]
fn thousands_of_rows_that_a_trigger_fails_for_hold_up_no_other() {
    let scene = Scene::new();
    let walpost = ready(&scene);
    scene.sql.run(
        "CREATE FUNCTION public.stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           CASE (NEW.payload->>'i')::int % 5
             WHEN 1 THEN SELECT 1 INTO STRICT NEW.aggregate_version WHERE false;
             WHEN 2 THEN ASSERT false;
             WHEN 3 THEN EXECUTE 'SELECT FROM public.gone';
             WHEN 4 THEN RAISE lock_not_available;
             ELSE RETURN NEW;
           END CASE;
         END $$;
         CREATE TRIGGER stamp BEFORE INSERT ON public.outbox FOR EACH ROW EXECUTE FUNCTION public.stamp()",
    );
    let ids = schedule(&scene, 2500, "now()");
    let good: Vec<_> = ids.into_iter().skip(4).step_by(5).collect();
    let _run = scene.started(&walpost);
    assert_eq!(arrived(&scene, 500), good);
    wait_left(&scene, 2000);
    let errors = "SELECT DISTINCT no % 5 || right(error, 7) FROM public.outbox_delayed ORDER BY 1";
    assert_eq!(
        scene.sql.column(errors),
        ["1(P0002)", "2(P0004)", "3(42P01)", "4(55P03)"]
    );
    let transactions = "SELECT count(DISTINCT failed_at) FROM public.outbox_delayed";
    assert!(scene.sql.number(transactions) <= 60);
}

#[test]
fn other_failures_mark_no_row_and_publishing_goes_on() {
    let scene = Scene::new();
    let walpost = ready(&scene);
    let (role, database) = (scene.server.publisher_name(), &scene.tag);
    let _run = scene.started(&walpost);
    walpost.wait_ready();
    let owner = Sql::new(scene.server.superuser(database));
    let unmarked = format!("{LEFT} WHERE failed_at IS NULL");
    for (trouble, words, repair) in [
        (
            format!("REVOKE INSERT ON public.outbox FROM {role}"),
            "GRANT INSERT ON public.outbox",
            format!("GRANT INSERT ON public.outbox TO {role}"),
        ),
        (
            "ALTER TABLE public.outbox_delayed ADD tenant text DEFAULT 't'".into(),
            "has column tenant",
            "ALTER TABLE public.outbox ADD tenant text".into(),
        ),
        (
            "BEGIN; LOCK public.outbox IN SHARE MODE".into(),
            "holds a lock",
            "COMMIT".into(),
        ),
        (
            format!(
                "ALTER DATABASE {database} SET default_transaction_read_only = on;
                 COMMIT; SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
                 WHERE datname = '{database}' AND application_name = 'walpost:delayed'"
            ),
            "read-only",
            format!("ALTER DATABASE {database} RESET default_transaction_read_only"),
        ),
    ] {
        owner.run(&trouble);
        schedule(&scene, 1, "now()");
        wait_cause(&walpost, words);
        assert_eq!(scene.sql.number(&unmarked), 1);
        assert_eq!(walpost.ready(), Some(200));
        owner.run(&repair);
        wait_left(&scene, 0);
    }
    let tenants = "SELECT tenant FROM public.outbox ORDER BY seq";
    assert_eq!(scene.sql.column(tenants), ["", "t", "t", "t"]);
    assert_eq!(arrived(&scene, 4).len(), 4);
}

#[test]
fn a_standby_moves_rows_only_after_it_has_taken_over() {
    let scene = Scene::new();
    let walpost = ready(&scene);
    let mut without = walpost.twin();
    without.unset("outbox.delayed");
    let mut first = scene.started(&without);
    let ids = schedule(&scene, 1, "now()");
    let _standby = walpost.start();
    until("it is a standby", 60, || {
        walpost.ready()?;
        (walpost.metric("walpost_role", "standby")? == 1.0).then_some(())
    });
    always("the row waits", 1, || scene.sql.number(LEFT) == 1);
    assert_eq!(walpost.metric("walpost_delayed_failed_rows", ""), None);
    first.stop(0);
    assert_eq!(arrived(&scene, 1), ids);
}

#[cfg(feature = "rabbitmq")]
#[test]
fn a_delayed_event_reaches_rabbitmq() {
    let scene = Scene::rabbitmq();
    let walpost = ready(&scene);
    let ids = schedule(&scene, 3, "now()");
    let _run = scene.started(&walpost);
    assert_eq!(arrived(&scene, 3), ids);
}
