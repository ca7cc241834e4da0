//! Only some rows are events: key `where`, and `walpost.quiet()`.

mod quiet;

use crate::{
    commands::cleanup::publish,
    harness::{Scene, Walpost, until},
};

/// Not as the server prints it. `walpost.proof` has a column `partition`, too.
const CONDITION: &str = "outbox.partition::text IN ('a','b') -- events\n or event_type = 'always'";

/// `None`: the server has no row filters, which `init` has said.
fn filtering(scene: &Scene) -> Option<Walpost> {
    scene.create_topic("order", 1, &[]);
    scene.create_table("jsonb");
    scene.sql.run("ALTER TABLE outbox ADD partition varchar(9)");
    let mut walpost = scene.walpost();
    walpost
        .set("outbox.where", CONDITION)
        .set("cleanup.mode", "delete")
        .set("cleanup.where_is_constant", true)
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "")
        .set("cleanup.batch_rows", 2);
    let version = "SELECT current_setting('server_version_num')";
    if scene.sql.number(version) < 150_000 {
        walpost.command(&["init"]).expect(2, &["PostgreSQL 15"]);
        return None;
    }
    Some(walpost)
}

/// One row for each of these values of column `partition`; returns their event ids.
fn insert(scene: &Scene, values: &[&str]) -> Vec<String> {
    let row = |value: &&str| scene.insert_row(&[("partition", *value)]);
    values.iter().map(row).collect()
}

fn arrived(scene: &Scene) -> Vec<String> {
    let records = scene.records();
    records.iter().map(|r| r.event_id().to_owned()).collect()
}

fn left(scene: &Scene) -> Vec<String> {
    let text = "SELECT coalesce(partition, '-') FROM outbox ORDER BY seq";
    scene.sql.column(text)
}

#[test]
fn stream_and_reads_of_the_table_have_the_same_events_on_every_version() {
    let scene = Scene::new();
    let Some(walpost) = filtering(&scene) else {
        return;
    };
    let old = insert(&scene, &["'x'", "'a'", "NULL"]);
    let init = ["init", "--include-existing", "--detach", "--json"];
    let made = walpost.command(&init).expect(0, &[]).json();
    assert_eq!(made["requested_rows"], 1, "{made}");
    let mut run = scene.started(&walpost);
    let new = insert(&scene, &["'b'", "'x'", "'a'"]);
    scene.wait_confirmed(60);
    let events = [&old[1], &new[0], &new[2]].map(String::as_str);
    assert_eq!(arrived(&scene), events);

    let resend = format!("SELECT walpost.resend('{}')", new[1]);
    scene.sql.run(&resend);
    until("the row is not found", 60, || {
        let text = "SELECT error_text FROM walpost.dead_letter WHERE error_text LIKE '%neither%'";
        scene.sql.value(text)
    });
    run.stop(0);
    let replay = ["replay", "--table", "public.outbox", "--from-seq", "1"];
    walpost.command(&replay).expect(0, &[]);
    assert_eq!(arrived(&scene), [events, events].concat());

    scene.drop_slot();
    let recover = ["recover", "--all", "--dry-run", "--json"];
    let planned = walpost.command(&recover).expect(0, &[]).json();
    assert_eq!(planned["rows"], 3, "{planned}");
    assert_eq!(planned["numbers"][0]["without_row"], 0, "{planned}");
}

#[test]
fn clean_up_removes_only_what_was_an_event_when_it_was_inserted() {
    let scene = Scene::new();
    let Some(mut walpost) = filtering(&scene) else {
        return;
    };
    walpost.init();
    // The first pass goes by pages, the second one by order_by.
    for pass in 1..=2 {
        insert(&scene, &["'a'", "'x'", "NULL", "'b'"]);
        publish(&scene, &walpost);
        let done = walpost
            .command(&["cleanup", "--json"])
            .expect(0, &[])
            .json();
        assert_eq!(done["outboxes"][0]["kept"]["no_event"], 2 * pass, "{done}");
        assert_eq!(left(&scene), ["x", "-"].repeat(pass));
    }

    walpost.set("outbox.where", "partition = 'x'");
    let tag = &scene.tag;
    let change = format!(
        "BEGIN; ALTER PUBLICATION {tag} DROP TABLE public.outbox; ALTER PUBLICATION {tag} ADD TABLE public.outbox WHERE (partition = 'x'); COMMIT"
    );
    let way = [change.as_str(), "walpost init --accept-publication"];
    walpost.command(&["cleanup"]).expect(4, &way);
    let waiting = insert(&scene, &["'a'"]);
    scene.sql.run(&change);
    let accept = ["init", "--accept-publication"];
    walpost.command(&accept).expect(0, &[]);
    let new = insert(&scene, &["'b'", "'x'"]);
    publish(&scene, &walpost);
    assert_eq!(arrived(&scene)[4..], [waiting[0].as_str(), &new[1]]);
    scene.sql.run("UPDATE walpost.cleanup SET swept_at = NULL");
    walpost.command(&["cleanup"]).expect(0, &[]);
    assert_eq!(left(&scene), ["x", "-", "x", "-", "a", "b"]);
}

#[test]
fn a_condition_that_the_server_refuses_leaves_nothing_behind() {
    let scene = Scene::new();
    let Some(mut walpost) = filtering(&scene) else {
        return;
    };
    scene
        .sql
        .run("CREATE TYPE mood AS ENUM ('good'); ALTER TABLE outbox ADD mood mood");
    for (condition, why) in [
        ("listener = 'a'", "does not exist"),
        ("mood = 'good'", "user-defined type"),
        ("partition", "must be type boolean"),
        ("occurred_at < now()", "mutable functions"),
        ("partition in ('a', 'b')", "column::text IN"),
        ("true) OR (false", "without its ("),
    ] {
        walpost.set("outbox.where", condition);
        walpost.command(&["init"]).expect(2, &[why]);
    }
    walpost
        .set("outbox.where", "occurred_at < now()")
        .command(&["check"])
        .expect(3, &["mutable functions"]);
    walpost
        .set("outbox.table", "public.new")
        .command(&["init", "--create-table"])
        .expect(2, &["mutable functions"]);
    let made = "SELECT (SELECT count(*) FROM pg_publication) + (SELECT count(*) FROM pg_class WHERE relname IN ('new', 'meta'))";
    assert_eq!(scene.sql.number(made), 0);
}

#[test]
fn check_names_large_objects_and_partition_keys_that_may_change() {
    let scene = Scene::new();
    scene.create_table("oid");
    scene.sql.run(
        "CREATE TABLE parted (LIKE outbox INCLUDING DEFAULTS, sent_at timestamptz) PARTITION BY LIST (aggregate_type);
         CREATE TABLE orders PARTITION OF parted DEFAULT PARTITION BY LIST ((sent_at IS NULL));
         DROP TABLE outbox; ALTER TABLE parted RENAME TO outbox",
    );
    let found = scene.walpost().command(&["check", "--json"]);
    found.expect(
        3,
        &[
            "column payload of type oid holds the number of a large object",
            "partitioned by column sent_at",
        ],
    );
}
