//! What the function of a handler gets, and what its errors do to other events.

use futures_util::future::join_all;

use super::{FUNCTION, Shop, send};
use crate::harness::{block_on, sql::Sql, until};

impl Shop {
    /// Replaces the function by one that runs `body`, and then writes the event down.
    fn handle_with(&self, body: &str) {
        self.scene.sql.run(&format!(
            "CREATE OR REPLACE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
              {body} INSERT INTO effect (event, key) VALUES ((e).id, (e).key);
            END $$"
        ));
    }
}

#[test]
fn a_binary_key_is_applied_and_a_bad_event_changes_no_constraint_on_every_version() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    sql.run(
        "CREATE TABLE taken (n integer UNIQUE DEFERRABLE INITIALLY IMMEDIATE);
        CREATE TABLE article (id text PRIMARY KEY);
        CREATE TABLE line (article text REFERENCES article DEFERRABLE INITIALLY DEFERRED);
        GRANT ALL ON taken, article, line TO PUBLIC",
    );
    shop.handle_with(
        "BEGIN INSERT INTO taken VALUES (1); EXCEPTION WHEN unique_violation THEN NULL; END;
        INSERT INTO line VALUES ((e).id); INSERT INTO article VALUES ((e).id);
        PERFORM ((e).payload->>'n')::integer;",
    );
    shop.send("1", "a", "{}");
    shop.send("value", "b", "no JSON");
    shop.send("own", "c", r#"{"n": "x"}"#);
    shop.send_raw(&42_i64.to_be_bytes(), &[("event_id", "2")]);
    shop.send("3", "d", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["1", "2", "3"]);
    let key = "SELECT encode(key::bytea, 'hex') FROM effect WHERE event = '2'";
    assert_eq!(sql.column(key), ["000000000000002a"]);
    let letters =
        "SELECT concat_ws(' ', event_id, error_code, error_text LIKE 'the record''s value %')
        FROM walpost.consumer_dead_letter ORDER BY id";
    assert_eq!(sql.column(letters), ["value 22P02 t", "own 22P02 f"]);
    run.stop(0);
}

#[test]
fn a_function_has_the_settings_of_its_role_and_can_be_replaced_on_every_version() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    shop.scene
        .publisher_setting("plan_cache_mode", "force_custom_plan");
    shop.scene.publisher_setting("jit", "on");
    sql.run(
        "CREATE TABLE seen (settings text); GRANT ALL ON seen TO PUBLIC;
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
          IF NEW.key = 'refused' AND TG_NAME = 'later' THEN RAISE 'too late'; END IF;
          INSERT INTO seen SELECT concat_ws(' ', TG_NAME, current_setting('plan_cache_mode'), current_setting('enable_seqscan'), current_setting('jit'));
          RETURN NULL;
        END $$;
        CREATE TRIGGER at_once AFTER INSERT ON effect FOR EACH ROW EXECUTE FUNCTION note();
        CREATE CONSTRAINT TRIGGER later AFTER INSERT ON effect INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()",
    );
    shop.send("1", "a", "{}");
    shop.send("bad", "refused", "{}");
    let mut run = shop.consume();
    shop.wait_letters(&["bad pending"]);
    shop.send("2", "a", "{}");
    shop.wait_effects(&["1", "2"]);
    sql.run(
        "DROP FUNCTION on_event; CREATE FUNCTION public.on_event(e walpost.event) RETURNS bigint LANGUAGE sql
        AS $$ INSERT INTO effect (event, key) VALUES ('new ' || (e).id, (e).key) RETURNING n $$",
    );
    shop.send("3", "a", "{}");
    shop.wait_effects(&["1", "2", "new 3"]);
    let expected = ["at_once", "later"].map(|it| format!("{it} force_custom_plan on on"));
    assert_eq!(
        sql.column("SELECT DISTINCT settings FROM seen ORDER BY 1"),
        expected
    );
    run.stop(0);
}

#[test]
fn an_effect_commits_only_with_its_position_although_that_row_moves_on_every_version() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    let moves = "UPDATE walpost.consumer_position SET updated_at = now();";
    let position = "SELECT next_offset FROM walpost.consumer_position";
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["1"]);
    let cleanup = Sql::new(shop.scene.server.superuser(&shop.scene.tag));
    cleanup.run(&format!("BEGIN; {moves}"));
    shop.send("2", "a", "{}");
    until("the worker waits for the row", 60, || {
        cleanup.value("SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))")
    });
    cleanup.run("COMMIT");
    shop.wait_effects(&["1", "2"]);
    assert_eq!(sql.number(position), 2);
    sql.run("VACUUM FULL walpost.consumer_position");
    // The row now moves between the lock and the advance, which fails with a division by zero.
    assert!(!run.says("22012"));
    shop.handle_with(moves);
    shop.send("3", "a", "{}");
    run.wait_says("22012", 60);
    assert_eq!(shop.effects(), ["1", "2"]);
    shop.handle_with("");
    shop.wait_effects(&["1", "2", "3"]);
    assert_eq!(sql.number(position), 3);
    assert!(!run.says("reading again from its position"));
    run.stop(0);
}

#[test]
fn partitions_take_turns_after_a_deadlock() {
    let shop = Shop::new(2);
    let sql = &shop.scene.sql;
    // The first call reports a deadlock. Later calls find the lock taken if they run side by side.
    sql.run("CREATE SEQUENCE calls; GRANT USAGE ON calls TO PUBLIC");
    shop.handle_with(
        "IF (e).id = 'first' THEN
          IF nextval('calls') = 1 THEN RAISE deadlock_detected; END IF;
        ELSIF pg_try_advisory_xact_lock(1) THEN PERFORM pg_sleep(0.5);
        ELSE RAISE 'side by side';
        END IF;",
    );
    shop.send_to(0, "first", Some("{}"));
    let mut run = shop.consume();
    run.wait_says("partitions take turns", 60);
    shop.wait_effects(&["first"]);
    shop.send_to(0, "a", Some("{}"));
    shop.send_to(1, "b", Some("{}"));
    until("both are settled", 60, || {
        (shop.effects().len() + shop.letters().len() == 3).then_some(())
    });
    assert!(shop.letters().is_empty(), "{:?}", shop.letters());
    run.stop(0);
}

#[test]
fn held_events_follow_in_batches_up_to_one_that_fails_on_every_version() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    sql.run("ALTER TABLE effect ADD writer xid8 DEFAULT pg_current_xact_id()");
    let events: Vec<_> = (0..120).map(|number| number.to_string()).collect();
    let payload = |id: &str| match id {
        "0" | "100" => r#"{"fails": "P0001"}"#,
        _ => "{}",
    };
    block_on(join_all(
        events.iter().map(|id| shop.sent(id, "a", payload(id))),
    ));
    let mut run = shop.consume();
    until("all are dead letters", 60, || {
        (shop.letters().len() == events.len()).then_some(())
    });
    sql.run("SELECT walpost.consumer_ignore(1, 'bad')");
    until("the second bad one has failed", 60, || {
        (shop.letters()[100] == "100 pending").then_some(())
    });
    assert_eq!(shop.effects(), events[1..100]);
    assert_eq!(shop.letters()[101], "101 held");
    let transactions = sql.number("SELECT count(DISTINCT writer) FROM effect");
    assert!(transactions < 20, "{transactions} transactions");
    run.stop(0);
}

#[test]
fn the_guard_keeps_it_stopped_until_an_operator_acts() {
    let guard = "[dead_letters.guard]\ncount = 1\nwithin = \"1h\"";
    let shop = Shop::with(1, &format!("{FUNCTION}\n{guard}"));
    shop.send("1", "a", r#"{"fails": "P0001"}"#);
    shop.send("2", "b", r#"{"fails": "P0001"}"#);
    let words = ["dead_letters.guard", "until dead letter 2 is replayed"];
    shop.walpost.command(&["consume"]).expect(5, &words);
    shop.send("3", "c", "{}");
    shop.walpost.command(&["consume"]).expect(5, &words);
    shop.walpost
        .command(&["check"])
        .expect(3, &["stays stopped"]);
    assert!(shop.effects().is_empty());
    shop.scene.sql.run("INSERT INTO mended VALUES ('1'), ('2')");
    let replay = [
        "dead-letters",
        "--consumer",
        &shop.scene.tag,
        "replay",
        "--all",
    ];
    shop.walpost.command(&replay).expect(0, &["replaying"]);
    let mut run = shop.consume();
    until("all are applied", 60, || {
        (shop.effects().len() == 3).then_some(())
    });
    run.stop(0);
}

#[test]
fn an_operator_finds_a_binary_key_and_names_the_consumer_only_among_several() {
    let mut shop = Shop::new(1);
    let tag = shop.scene.tag.clone();
    shop.scene.sql.run(&format!(
        "INSERT INTO walpost.consumer_dead_letter (consumer, event_id, partition, \"offset\", key, headers, record_at, status)
        VALUES ('{tag}', 'binary-key', 0, 0, decode('ff0001', 'hex'), '[]', now(), 'dead')"
    ));
    let list = ["dead-letters", "list", "--json", "--key", "\\xff0001"];
    shop.walpost.command(&list).expect(0, &["binary-key"]);
    let show = ["dead-letters", "show", "1"];
    shop.walpost.command(&show).expect(0, &["\\xff0001"]);
    let consumer = |name: &str| {
        format!("[[consumer]]\nname = \"{name}\"\ntopic = \"t\"\nfrom = \"earliest\"\n{FUNCTION}\n")
    };
    shop.walpost.outbox(consumer(&tag) + &consumer("other"));
    let refused = shop.walpost.command(&list);
    refused.expect(2, &["--consumer", "other"]);
}

#[test]
fn a_replay_uses_the_new_type_of_a_widened_column() {
    let mut shop = Shop::new(1);
    shop.walpost
        .set("dead_letters.retry_after", Vec::<String>::new());
    let sql = &shop.scene.sql;
    sql.run("CREATE TABLE item (n integer)");
    shop.handle_with("DECLARE n item.n%TYPE := (e).payload->>'n'; BEGIN END;");
    shop.send("1", "a", r#"{"n": 5000000000}"#);
    let mut run = shop.consume();
    shop.wait_letters(&["1 dead"]);
    sql.run("ALTER TABLE item ALTER n TYPE bigint");
    sql.run("SELECT walpost.consumer_replay(1)");
    shop.wait_effects(&["1"]);
    run.stop(0);
}

#[test]
fn a_topic_that_waits_for_a_lock_after_a_deadlock_stops_no_other_topic() {
    let mut shop = Shop::new(1);
    shop.scene.create_topic("visit", 1, &[]);
    let visits = shop.scene.topic("visit");
    shop.configure(&format!(
        "{FUNCTION}\ntopics = ['{visits}']\ntimeout = '10m'"
    ));
    let sql = &shop.scene.sql;
    sql.run("CREATE SEQUENCE calls; GRANT USAGE ON calls TO PUBLIC");
    shop.handle_with(
        "IF (e).id = 'order' THEN
          IF nextval('calls') = 1 THEN RAISE deadlock_detected; END IF;
          PERFORM pg_advisory_xact_lock(1);
        END IF;",
    );
    sql.run("SELECT pg_advisory_lock(1)");
    shop.send("order", "a", "{}");
    let mut run = shop.consume();
    until("the order waits in its turn", 60, || {
        sql.value("SELECT 1 FROM calls WHERE last_value = 2")
    });
    block_on(send(&shop.producer, &visits, "visit", "a", "{}"));
    shop.wait_effects(&["visit"]);
    sql.run("SELECT pg_advisory_unlock(1)");
    shop.wait_effects(&["visit", "order"]);
    run.stop(0);
}

#[test]
fn a_batch_is_sized_by_the_time_that_the_server_measures_for_its_events() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    sql.run("ALTER TABLE effect ADD writer xid8 DEFAULT pg_current_xact_id()");
    shop.handle_with("PERFORM pg_sleep(0.025);");
    let events = Vec::from_iter((0..100).map(|number| number.to_string()));
    block_on(join_all(events.iter().map(|id| shop.sent(id, id, "{}"))));
    let mut run = shop.consume();
    until("all are applied", 60, || {
        (shop.effects().len() == events.len()).then_some(())
    });
    // A busy machine only makes the batches smaller.
    let largest = sql.number(
        "SELECT max(events) FROM (SELECT count(*) AS events FROM effect
          GROUP BY writer HAVING count(*) > 1 ORDER BY min(n) OFFSET 1) AS later",
    );
    assert!(largest <= 40, "{largest} events");
    run.stop(0);
}
