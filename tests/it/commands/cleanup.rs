//! Rows go only when every slot of their table has confirmed them, and no dead letter needs them.

mod held_back;
mod partitions;
mod shown;
mod table_changes;

use serde_json::Value;

use crate::harness::{Dice, Scene, Walpost, kafka_server::Breakable, pass, sql::Sql, until};

/// The transaction before which clean-up counts all rows as published. There is no row while it may remove none.
const PUBLISHED_BEFORE: &str = "SELECT m.xid FROM walpost.coverage('outbox') c, walpost.passed_mark('outbox', '0') m WHERE m.xid > c.since_xid";

/// Clean-up without a pause after the confirmation, in small batches.
fn cleaning(scene: &Scene) -> Walpost {
    let mut walpost = scene.ready(1);
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "")
        .set("cleanup.batch_rows", 7);
    scene.archive();
    walpost
}

/// Publishes all rows, until clean-up knows it: a transaction of another test may be older than they are.
pub fn publish(scene: &Scene, walpost: &Walpost) {
    // Until then, each start of a publisher would be in vain.
    let newest = scene
        .sql
        .number("SELECT coalesce(max(xmin::text::bigint), 0) FROM outbox");
    until("older transactions are over", 90, || {
        let oldest = "SELECT pg_snapshot_xmin(pg_current_snapshot())";
        (scene.sql.number(oldest) > newest).then_some(())
    });
    until("clean-up knows that the rows are published", 90, || {
        let mut run = scene.started(walpost);
        scene.wait_confirmed(60);
        run.stop(0);
        let younger = format!(
            "SELECT count(*) FROM outbox WHERE walpost.writer(xmin) < ({PUBLISHED_BEFORE}) IS NOT true"
        );
        (scene.sql.number(&younger) == 0).then_some(())
    });
}

fn rows(scene: &Scene) -> i64 {
    scene.sql.number("SELECT count(*) FROM outbox")
}

/// What became of the table.
fn clean(walpost: &Walpost) -> Value {
    let done = walpost
        .command(&["cleanup", "--json"])
        .expect(0, &[])
        .json();
    done["outboxes"][0].clone()
}

/// The manual's statement with these words, for a `keep` of zero.
fn from_manual(words: &str) -> String {
    let page = include_str!("../../../docs/operate/cleanup.md").replace("'14 days'", "'0'");
    let blocks = page.split("```sql\n").skip(1);
    let mut blocks = blocks.filter_map(|block| block.split("```").next());
    let block = blocks.find(|block| block.contains(words));
    block.expect("an example in the manual").to_owned()
}

#[test]
fn rows_that_are_not_confirmed_stay_on_every_version() {
    let scene = Scene::new();
    let walpost = cleaning(&scene);
    scene.insert("a", 30);
    publish(&scene, &walpost);
    // They have the lowest numbers, and commit last.
    let late = Sql::new(scene.server.superuser(&scene.tag));
    let row = |seq: i64, key: &str, n: u64| {
        format!(
            "INSERT INTO outbox (seq, aggregate_type, aggregate_id, event_type, payload) VALUES ({seq}, 'order', '{key}', 'made', '{{\"seq\": {n}}}')"
        )
    };
    let (first, second) = (row(-1, "late", 1), row(-3, "late", 2));
    late.run(&format!("BEGIN; {first}; SAVEPOINT a; {second}"));
    let (prepared, tag) = (row(-4, "prepared", 1), &scene.tag);
    scene
        .sql
        .run(&format!("BEGIN; {prepared}; PREPARE TRANSACTION '{tag}'"));
    let mut run = scene.started(&walpost);
    scene.insert("b", 5);
    scene.wait_confirmed(60);
    run.stop(0);
    scene.insert("a", 10);
    late.run("COMMIT");
    scene.sql.run(&format!("COMMIT PREPARED '{tag}'"));
    walpost
        .command(&["cleanup", "--dry-run"])
        .expect(0, &["would remove 30 rows", "18 not published long enough"]);
    assert_eq!(rows(&scene), 48);
    let done = clean(&walpost);
    assert_eq!(done["removed_rows"], 30, "{done}");
    assert_eq!(done["kept"]["not_old_enough"], 18, "{done}");
    // The next pass goes by order_by.
    publish(&scene, &walpost);
    let done = clean(&walpost);
    assert_eq!(
        (&done["removed_rows"], rows(&scene)),
        (&18.into(), 0),
        "{done}"
    );
    // One that commits behind the others is found once a day.
    let mut run = scene.started(&walpost);
    scene.sql.run(&row(-2, "late", 3));
    scene.judge(49);
    run.stop(0);
    publish(&scene, &walpost);
    assert_eq!(clean(&walpost)["removed_rows"], 0);
    scene
        .sql
        .run("UPDATE walpost.cleanup SET swept_at = now() - interval '25 hours'");
    assert_eq!(clean(&walpost)["removed_rows"], 1);
}

#[test]
fn what_kafka_has_not_taken_stays_while_it_is_away() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let walpost = cleaning(&scene);
    scene.insert("a", 3);
    publish(&scene, &walpost);
    let mut run = scene.started(&walpost);
    way.proxy().refuse();
    scene.insert("a", 20);
    until("they are in flight", 60, || {
        (walpost.api_status()["in_flight"]["rows"] == 20).then_some(())
    });
    let done = clean(&walpost);
    assert_eq!(rows(&scene), 20);
    assert!(done["horizon"]["lsn"].is_string(), "{done}");
    way.proxy().forward();
    scene.judge(23);
    run.stop(0);
    publish(&scene, &walpost);
    clean(&walpost);
    assert_eq!(rows(&scene), 0);
}

#[test]
fn published_rows_go_whatever_tells_their_order() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    let (role, tag) = (scene.server.publisher_name(), &scene.tag);
    scene.sql.run(&format!(
        "SET ROLE {role}; CREATE TABLE legacy (id uuid PRIMARY KEY, aggregatetype text NOT NULL, aggregateid text, type text NOT NULL, payload jsonb); RESET ROLE"
    ));
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "")
        .set("cleanup.batch_rows", 7)
        .outbox(format!(
            "[[outbox]]\ntable = \"public.outbox\"\norder_by = \"event_id\"\ntopic = \"{tag}.order\"\n\
             [[outbox]]\ntable = \"public.legacy\"\npreset = \"debezium\"\ntopic = \"{tag}.order\"\n"
        ));
    walpost.init();
    let insert = |count: u64| {
        scene.sql.run(&format!(
            "INSERT INTO legacy SELECT gen_random_uuid(), 'order', 'b', 'made', '{{}}' FROM generate_series(1, {count})"
        ));
        scene.insert("a", count);
    };
    // The first pass looks through the tables; later ones follow the order where there is one.
    for _ in 0..2 {
        insert(20);
        publish(&scene, &walpost);
        insert(5);
        walpost.command(&["cleanup"]).expect(0, &[]);
        let left = scene.sql.number("SELECT count(*) FROM legacy");
        assert_eq!((rows(&scene), left), (5, 5));
    }
}

#[test]
fn the_publisher_cleans_up_while_it_is_behind() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let mut walpost = cleaning(&scene);
    scene.insert("a", 10);
    publish(&scene, &walpost);
    // The lock keeps the published rows until the publisher is behind.
    let lock = Sql::new(scene.server.superuser(&scene.tag));
    lock.run("BEGIN; SELECT FROM outbox FOR SHARE");
    walpost
        .set("cleanup.every", "100ms")
        .set("cleanup.lock_timeout", "10ms")
        .set("delivery.in_flight_rows", 2);
    let _run = scene.started(&walpost);
    way.proxy().refuse();
    scene.insert("a", 3);
    until("no more rows fit in flight", 60, || {
        (walpost.metric("walpost_in_flight_rows", "")? == 2.0).then_some(())
    });
    lock.run("ROLLBACK");
    until("the published rows are removed", 60, || {
        (rows(&scene) == 3).then_some(())
    });
}

#[test]
fn the_publisher_cleans_up_while_it_is_killed() {
    let scene = Scene::new();
    let mut walpost = cleaning(&scene);
    walpost.set("cleanup.every", "100ms");
    let mut dice = Dice::new();
    for _ in 0..6 {
        let mut run = scene.started(&walpost);
        for _ in 0..5 {
            scene.insert("a", dice.between(1, 40));
            pass(dice.between(0, 300));
        }
        run.kill();
    }
    let _run = scene.started(&walpost);
    scene.judge(30);
    until("all rows are removed", 90, || {
        (rows(&scene) == 0).then_some(())
    });
    until("the metrics tell of them", 60, || {
        let removed = walpost.metric("walpost_cleanup_rows_total", "outbox=\"public.outbox\"");
        (removed > Some(0.0)).then_some(())
    });
    scene.judge(30);
}

#[test]
fn rows_of_open_dead_letters_and_from_before_the_slot_stay() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert("old", 3);
    let walpost = cleaning(&scene);
    scene.insert("a", 3);
    // No record can be made of it, and what follows waits behind it.
    scene.sql.run("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers) VALUES ('order', 'bad', 'made', '{}', '[1]')");
    scene.insert("bad", 2);
    publish(&scene, &walpost);
    let done = clean(&walpost);
    let kept = &done["kept"];
    assert_eq!(
        (&kept["with_letter"], &kept["before_slot"]),
        (&3.into(), &3.into()),
        "{done}"
    );
    assert_eq!(
        (&done["removed_rows"], rows(&scene)),
        (&3.into(), 6),
        "{done}"
    );
    let letter = scene.sql.number("SELECT min(id) FROM walpost.dead_letter");
    scene
        .sql
        .run(&format!("SELECT walpost.ignore({letter}, 'test')"));
    let mut run = scene.started(&walpost);
    until("the held ones are published", 60, || {
        let open = "SELECT count(*) FROM walpost.open_event";
        (scene.sql.number(open) == 0).then_some(())
    });
    run.stop(0);
    assert_eq!(clean(&walpost)["removed_rows"], 3);
    let old_last = "an old event can become the last record of its key";
    let all_rows = || walpost.command(&["recover", "--all", "--dry-run"]);
    all_rows().expect(0, &[old_last]);
    walpost
        .command(&["cleanup", "--before-slot"])
        .expect(2, &["not a terminal", "--yes"]);
    walpost
        .command(&["cleanup", "--before-slot", "--dry-run"])
        .expect(0, &["would remove 3 rows", "may not have published"]);
    assert_eq!(rows(&scene), 3);
    walpost
        .command(&["cleanup", "--before-slot", "--yes"])
        .expect(0, &["removed 3 rows"]);
    assert_eq!(rows(&scene), 0);
    assert!(!all_rows().expect(0, &[]).err.contains(old_last));
    // Then nothing tells which rows are from before the slot.
    walpost.command(&["uninstall", "--yes"]).expect(0, &[]);
    scene.sql.run("INSERT INTO outbox (seq, aggregate_type, aggregate_id, event_type, payload) VALUES (1, 'order', 'old', 'made', '{}')");
    let existing = walpost.command(&["init", "--include-existing"]);
    existing.expect(4, &[old_last, "--force"]);
}

/// Transactions alone don't tell: an UPDATE, an ALTER TABLE and ATTACH PARTITION make old rows look new.
#[test]
fn rows_that_were_never_in_the_stream_stay_whatever_rewrites_them() {
    let scene = Scene::new();
    scene.sql.run(&format!(
        "SET ROLE {}; CREATE TABLE outbox (seq bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY, event_id uuid NOT NULL DEFAULT gen_random_uuid(),
           aggregate_type text NOT NULL, aggregate_id text, aggregate_version integer, event_type text NOT NULL, schema_version integer NOT NULL DEFAULT 1,
           payload jsonb, headers jsonb, occurred_at timestamptz NOT NULL DEFAULT now()) PARTITION BY RANGE (seq);
         CREATE TABLE first PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO (1000); RESET ROLE",
        scene.server.publisher_name()
    ));
    scene.insert("before", 4);
    let walpost = cleaning(&scene);
    let mut run = scene.started(&walpost);
    scene.insert("a", 5);
    scene.wait_confirmed(60);
    run.stop(0);
    scene.sql.run(&format!(
        "UPDATE outbox SET aggregate_version = 1 WHERE seq = 1; ALTER TABLE outbox ALTER aggregate_version TYPE bigint;
         SET ROLE {}; CREATE TABLE second (LIKE outbox INCLUDING DEFAULTS); INSERT INTO second (seq, aggregate_type, event_type) VALUES (1000, 'order', 'made'), (1001, 'order', 'made');
         ALTER TABLE outbox ATTACH PARTITION second FOR VALUES FROM (1000) TO (2000); RESET ROLE",
        scene.server.publisher_name()
    ));
    walpost
        .command(&["init", "--accept-publication"])
        .expect(0, &[]);
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    clean(&walpost);
    let lost = "SELECT count(*) FROM removed WHERE aggregate_id IS DISTINCT FROM 'a'";
    assert_eq!(scene.sql.number(lost), 0);
    assert!(rows(&scene) >= 6);
}

#[test]
fn nothing_goes_while_a_slot_is_lost_or_behind_or_rows_come_again() {
    let scene = Scene::new();
    let mut walpost = cleaning(&scene);
    scene.insert("a", 20);
    publish(&scene, &walpost);
    // Another slot of the table, which nobody reads.
    let mut other = scene.walpost();
    let slot = format!("{}_other", scene.tag);
    other.set("postgres.slot", slot.as_str());
    other.command(&["init"]).expect(0, &[]);
    let done = clean(&walpost);
    assert_eq!(
        (&done["held_back_by"], rows(&scene)),
        (&slot.as_str().into(), 20),
        "{done}"
    );
    // It was read up to its beginning: nothing younger goes.
    let mut run = scene.started(&walpost);
    scene.insert("a", 20);
    scene.wait_confirmed(60);
    run.stop(0);
    scene.sql.run(&format!(
        "UPDATE walpost.slot SET confirmed_lsn = consistent_point WHERE slot = '{slot}'"
    ));
    let done = clean(&walpost);
    assert_eq!(
        (&done["held_back_by"], rows(&scene)),
        (&slot.as_str().into(), 20),
        "{done}"
    );
    other.command(&["uninstall", "--yes"]);
    // Somebody else's job gets the same answer.
    let published = &format!("SELECT count(*) FROM ({PUBLISHED_BEFORE}) p");
    assert_eq!(scene.sql.number(published), 1);
    // With a lower number than rows that were removed.
    scene.sql.run("INSERT INTO outbox (seq, aggregate_type, aggregate_id, event_type, payload) VALUES (1, 'order', 'late', 'made', '{\"seq\": 1}')");
    scene.drop_slot();
    assert_eq!(scene.sql.number(published), 0);
    walpost.command(&["cleanup"]).expect(4, &["recover"]);
    let ended = walpost
        .run_to_end()
        .expect(4, &["at most 1 row of table|rows of table"]);
    assert!(!ended.err.contains("deleted"), "{}", ended.err);
    // It could be an old row that was rewritten, so recover asks.
    walpost.command(&["recover"]).expect(2, &["--since"]);
    scene
        .sql
        .run("UPDATE outbox SET seq = DEFAULT WHERE seq = 1");
    let told = walpost.command(&["recover", "--detach", "--json"]);
    let lost = &told.expect(0, &[]).json()["numbers"][0];
    assert_eq!(lost["without_row"], 0, "what was removed is not lost");
    assert_eq!(scene.sql.number(published), 0);
    assert_eq!(clean(&walpost)["removed_rows"], 0);
    // Nor does an operator's word make rows published that are still to come.
    walpost
        .command(&["cleanup", "--before-slot", "--yes"])
        .expect(0, &["removed 0 rows"]);
    let settled = "SELECT count(*) FROM walpost.covered WHERE since_xid = '0'";
    assert_eq!(scene.sql.number(settled), 0);
    let mut run = scene.started(&walpost);
    scene.judge(20);
    run.stop(0);
    publish(&scene, &walpost);
    walpost.set("cleanup.keep", "14d");
    assert_eq!(clean(&walpost)["removed_rows"], 0);
    // Two weeks later.
    scene
        .sql
        .run("UPDATE walpost.passed SET at = at - interval '15 days', lsn = (SELECT confirmed_lsn FROM walpost.slot)");
    let done = clean(&walpost);
    assert_eq!(
        (&done["removed_rows"], rows(&scene)),
        (&21.into(), 0),
        "{done}"
    );
}

#[test]
fn what_cannot_be_cleaned_up_is_refused_with_the_way_out() {
    let scene = Scene::new();
    let mut walpost = cleaning(&scene);
    scene.insert("a", 5);
    publish(&scene, &walpost);
    let other = Sql::new(scene.server.superuser(&scene.tag));
    other.run("BEGIN; SELECT FROM outbox FOR UPDATE");
    walpost.set("cleanup.lock_timeout", "10ms");
    assert_eq!(clean(&walpost)["kept"]["locked"], 5);
    other.run("ROLLBACK");
    walpost
        .command(&["cleanup", "--for", "1ms"])
        .expect(6, &["removed 0 rows"]);
    scene
        .sql
        .run("CREATE TABLE child (event uuid REFERENCES outbox (event_id) ON DELETE CASCADE)");
    walpost
        .command(&["cleanup"])
        .expect(2, &["child", "foreign key"]);
    scene.sql.run("DROP TABLE child; ALTER TABLE outbox REPLICA IDENTITY NOTHING; CREATE PUBLICATION everything FOR ALL TABLES");
    walpost
        .command(&["cleanup"])
        .expect(1, &["ALTER PUBLICATION everything SET (publish = "]);
    scene.sql.run(
        "DROP PUBLICATION everything; ALTER TABLE outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    );
    walpost
        .command(&["cleanup"])
        .expect(1, &["row-level security", "BYPASSRLS"]);
    let role = scene.server.publisher_name();
    scene.sql.run(&format!(
        "ALTER TABLE outbox DISABLE ROW LEVEL SECURITY; ALTER TABLE outbox OWNER TO CURRENT_USER; REVOKE ALL ON outbox FROM {role}; GRANT SELECT ON outbox TO {role}"
    ));
    let grant = "GRANT SELECT, DELETE ON public.outbox";
    walpost.command(&["cleanup"]).expect(1, &[grant]);
    // As if it were large.
    scene
        .sql
        .run("UPDATE pg_class SET reltuples = 2e6 WHERE oid = 'outbox'::regclass");
    let vacuum = "autovacuum_vacuum_scale_factor = 0.01";
    walpost.command(&["check"]).expect(3, &[grant, vacuum]);
    assert_eq!(rows(&scene), 5);
    walpost
        .command(&["cleanup", "--table", "other"])
        .expect(2, &["public.other"]);
    walpost.set("cleanup.mode", "none");
    walpost.command(&["cleanup"]).expect(2, &["cleanup.mode"]);
}

#[test]
fn the_jobs_in_the_manual_remove_what_is_published_on_every_version() {
    let (drop, delete) = (from_manual("DROP TABLE"), from_manual("IS FALSE"));
    let scene = Scene::new();
    scene.sql.run(&format!(
        "SET ROLE {}; CREATE TABLE outbox (seq bigint GENERATED BY DEFAULT AS IDENTITY, event_id uuid NOT NULL DEFAULT gen_random_uuid(),
           aggregate_type text NOT NULL, aggregate_id text, aggregate_version bigint, event_type text NOT NULL, schema_version integer NOT NULL DEFAULT 1,
           payload jsonb, headers jsonb, occurred_at timestamptz NOT NULL DEFAULT now(), status text DEFAULT 'SENT',
           PRIMARY KEY (seq, occurred_at)) PARTITION BY RANGE (occurred_at);
         CREATE TABLE outbox_2026_01 PARTITION OF outbox FOR VALUES FROM ('2026-01-01') TO ('2026-02-01');
         CREATE TABLE later PARTITION OF outbox DEFAULT; RESET ROLE",
        scene.server.publisher_name()
    ));
    let walpost = scene.ready(1);
    let january = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, occurred_at) VALUES ('order', 'a', 'made', '{\"seq\": 1}', '2026-01-05')";
    scene.sql.run(january);
    scene.insert("a", 5);
    publish(&scene, &walpost);
    let partitions = "SELECT count(*) FROM pg_partition_tree('outbox')";
    scene.sql.run(january);
    scene.sql.run(&drop);
    assert_eq!(scene.sql.number(partitions), 3, "a row is not published");
    scene.sql.run(&delete);
    assert_eq!(rows(&scene), 1);
    for unsent in ["'READY'", "NULL"] {
        scene
            .sql
            .run(&format!("UPDATE outbox SET status = {unsent}"));
        publish(&scene, &walpost);
        scene.sql.run(&format!("{drop} {delete}"));
        assert_eq!((scene.sql.number(partitions), rows(&scene)), (3, 1));
    }
    scene.sql.run("UPDATE outbox SET status = 'SENT'");
    publish(&scene, &walpost);
    scene.wait_records(7);
    scene.sql.run(&drop);
    assert_eq!(scene.sql.number(partitions), 2);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    run.assert_alive();
}
