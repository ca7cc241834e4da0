//! A `mark_sent` that can only do harm is refused.

use super::{check, finds, told, wrong};
use crate::harness::{Scene, Walpost};

/// A table with a relay's columns, and a configuration that marks its rows. No `init` yet.
fn relayed(scene: &Scene) -> Walpost {
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.sql.run(
        "ALTER TABLE outbox ADD status text NOT NULL DEFAULT 'READY', ADD sent_at timestamp, ADD \"Meta, data\" jsonb;
         CREATE INDEX ON outbox (seq) WHERE status <> 'SENT'",
    );
    let mut walpost = scene.walpost();
    walpost
        .set("outbox.unsent", "status <> 'SENT'")
        .set("outbox.mark_sent", "status = 'SENT'");
    walpost
}

#[track_caller]
fn assert_all_refuse(walpost: &Walpost, why: &str) {
    walpost.command(&["check"]).expect(3, &[why]);
    walpost.command(&["init"]).expect(2, &[why]);
    walpost.run_to_end().expect(2, &[why]);
}

#[test]
fn a_mark_that_changes_the_event_is_refused_on_every_version() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("outbox.key", "\"Meta, data\"->key");
    let harmless = "status = CASE WHEN payload = '1' THEN 'SENT' ELSE 'SENT' END, sent_at = (SELECT NULL::timestamp AS payload)";
    walpost.set("outbox.mark_sent", harmless).init();
    assert_all_refuse(
        walpost.set("outbox.mark_sent", "status = 'SENT', PAYLOAD = NULL"),
        "sets column payload of public.outbox, which the mapping reads",
    );
    for (mark_sent, why) in [
        (
            "(status, \"seq\") = ('SENT', DEFAULT)",
            "seq of public.outbox, which is its `order_by`",
        ),
        (
            "status = 'SENT', \"Meta, data\"['sent'] = 'true'",
            "sets column \"Meta, data\"",
        ),
    ] {
        let refused = walpost
            .set("outbox.mark_sent", mark_sent)
            .command(&["init"]);
        refused.expect(2, &[why]);
    }
}

#[test]
fn the_keys_do_not_keep_init_from_reporting_a_missing_table() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    scene.sql.run("DROP TABLE outbox");
    let refused = walpost.command(&["init"]);
    refused.expect(2, &["public.outbox does not exist"]);
}

#[test]
fn a_mark_that_moves_the_row_is_refused() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    scene.sql.run(&format!(
        "SET ROLE {}; ALTER TABLE outbox RENAME TO pattern;
         CREATE TABLE outbox (LIKE pattern INCLUDING DEFAULTS INCLUDING IDENTITY) PARTITION BY RANGE (seq);
         CREATE TABLE part (dropped int, LIKE pattern) PARTITION BY LIST (lower(status)); ALTER TABLE part DROP dropped;
         CREATE TABLE rest PARTITION OF part DEFAULT; ALTER TABLE outbox ATTACH PARTITION part DEFAULT; RESET ROLE",
        scene.server.publisher_name()
    ));
    let mut in_another_column = walpost.twin();
    in_another_column
        .set("outbox.unsent", "sent_at IS NULL")
        .set("outbox.mark_sent", "sent_at = now()");
    in_another_column.init();
    assert_all_refuse(
        &walpost,
        "status of public.outbox, which is a partition key",
    );
    walpost.set("outbox.mark_sent", "status = nonsense");
    walpost
        .command(&["check"])
        .expect(3, &["\"nonsense\" does not exist"]);
}

#[test]
fn a_where_that_no_sent_row_meets_is_refused() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("cleanup.where_is_constant", true);
    let refused = walpost
        .set("outbox.where", "status = 'READY'")
        .command(&["init"]);
    refused.expect(2, &["`where` is true only of unsent rows"]);
    if scene.sql.number("SHOW server_version_num") >= 150_000 {
        walpost.set("outbox.where", "status <> 'DRAFT'").init();
    }
}

#[test]
fn a_unique_index_of_the_unsent_rows_is_refused_but_does_not_stop_a_publisher() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    scene.sql.run(
        "CREATE UNIQUE INDEX ON outbox (event_id, status) WHERE sent_at IS NULL;
         ALTER TABLE outbox ADD is_ready bool GENERATED ALWAYS AS (status = 'READY') STORED",
    );
    walpost.init();
    for condition in ["status = 'READY'", "is_ready"] {
        scene.sql.run(&format!(
            "DROP INDEX IF EXISTS one_unsent; CREATE UNIQUE INDEX one_unsent ON outbox (aggregate_id) WHERE {condition}"
        ));
        let why = "unique index public.one_unsent";
        finds(
            &walpost,
            "marking.columns",
            "fail",
            why,
            "a new row for each event",
        );
        walpost.command(&["init"]).expect(2, &[why]);
    }
    scene.started(&walpost).stop(0);
}

#[test]
fn a_time_without_a_zone_and_rows_without_an_identity_get_warnings() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    scene.publisher_setting("timezone", "'Asia/Tokyo'");
    walpost.init();
    assert_eq!(wrong(&check(&walpost, 0)), told(&[]));
    let in_zone = "sent_at = now() AT TIME ZONE 'Asia/Tokyo'";
    walpost.set("outbox.mark_sent", "status = 'SENT', sent_at = now()");
    finds(
        &walpost,
        "marking.time_zone",
        "warn",
        "sent_at has no time zone",
        in_zone,
    );
    walpost.set("outbox.mark_sent", format!("status = 'SENT', {in_zone}"));
    assert_eq!(wrong(&check(&walpost, 0)), told(&[]));

    for (order_by, warns) in [("seq", false), ("occurred_at", true)] {
        walpost.outbox(format!(
            "[[outbox]]\ntable = 'outbox'\ntopic = '{}'\norder_by = '{order_by}'\ncolumns = {{ event_id = false }}\n\
             unsent = 'sent_at IS NULL'\nmark_sent = 'sent_at = now()'\n",
            scene.topic("order")
        ));
        let found = check(&walpost, 0);
        let has_warning = found.iter().any(|one| one["id"] == "marking.identity");
        assert_eq!(has_warning, warns, "{found:#?}");
    }
}
