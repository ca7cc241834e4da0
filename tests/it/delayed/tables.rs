//! The delayed table beside outboxes of many kinds, as `init` creates it and `check` judges it.

use super::{LEFT, configured, findings, schedule, wait_left};
use crate::harness::{Scene, Walpost};

fn as_walpost(scene: &Scene, statements: &str) {
    let role = scene.server.publisher_name();
    let text = format!("SET ROLE {role}; {statements}; RESET ROLE");
    scene.sql.run(&text);
}

#[track_caller]
fn assert_found(walpost: &Walpost, words: &str) {
    let found = findings(walpost);
    assert!(found.contains(words), "{words} is not in: {found}");
}

#[test]
fn a_partitioned_outbox_with_columns_of_its_own_gets_a_table_that_fits_on_every_version() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    as_walpost(
        &scene,
        r#"CREATE TABLE public."My events" ("N" bigserial, id text NOT NULL, aggregatetype text NOT NULL, aggregateid text, type text,
             payload jsonb, at timestamp NOT NULL, ms bigint NOT NULL, error text, other int GENERATED ALWAYS AS IDENTITY,
             size int GENERATED ALWAYS AS (length(type)) STORED, day date GENERATED ALWAYS AS (at::date) STORED) PARTITION BY RANGE (at);
           CREATE TABLE public.recent PARTITION OF public."My events" FOR VALUES FROM ('2020-01-01') TO (MAXVALUE)"#,
    );
    let mut walpost = configured(&scene);
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.\"My events\"'\npreset = 'debezium'\ntopic = '{}'\norder_by = 'N'\ntimestamp_column = 'ms'\n\
         delayed = 'public.outbox_delayed'\ncolumns.occurred_at = 'at'\n",
        scene.topic("order")
    ));
    walpost.command(&["init"]).expect(2, &["--create-table"]);
    assert_found(&walpost, "--create-table");
    assert!(scene.slot().is_none());
    walpost.init().expect(0, &["table public.outbox_delayed"]);
    assert_eq!(findings(&walpost), "");
    scene.sql.run(
        "INSERT INTO public.outbox_delayed (id, aggregatetype, type, payload, due_at, error) VALUES ('e1', 'order', 'Late', '{}', '2001-01-01', 'x')",
    );
    walpost.init().expect(0, &["nothing was changed"]);
    let _run = scene.started(&walpost);
    let record = scene.wait_records(1).remove(0);
    assert_eq!(record.header("id"), Some("e1"));
    wait_left(&scene, 0);
    let row = r#"SELECT ms FROM public."My events"
        WHERE ("N", other, size) = (1, 1, 4) AND error IS NULL AND at AT TIME ZONE 'UTC' BETWEEN now() - interval '5 minutes' AND now()"#;
    assert_eq!(record.timestamp, Some(scene.sql.number(row)));
}

#[test]
fn defaults_run_in_the_databases_time_zone_and_a_mapped_time_is_utc() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.sql.run(&format!(
        "ALTER DATABASE {} SET timezone = 'Asia/Tokyo'; ALTER TABLE public.outbox ADD created timestamp DEFAULT now(), ADD at timestamp",
        scene.tag
    ));
    let mut walpost = configured(&scene);
    walpost.set("outbox.order_by", "created");
    walpost.init();
    for time in ["at", "created"] {
        walpost.set("outbox.timestamp_column", time);
        schedule(&scene, 1, "now()");
        let _run = scene.started(&walpost);
        wait_left(&scene, 0);
    }
    let hours_ahead = |column: &str| {
        scene.sql.column(&format!(
            "SELECT round(extract(epoch FROM {column} - (occurred_at AT TIME ZONE 'UTC')) / 3600) FROM public.outbox ORDER BY seq"
        ))
    };
    assert_eq!(hours_ahead("created"), ["9", "9"]);
    assert_eq!(hours_ahead("at"), ["0", ""]);
}

#[test]
fn the_printed_script_gives_the_rights_and_leaves_an_existing_table_alone() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let walpost = configured(&scene);
    let print = ["init", "--print-sql", "--create-table", "--as", "owner"];
    let script = walpost.command(&print).expect(0, &[]).out;
    scene.sql.run(&script);
    walpost.command(&["init"]).expect(0, &[]);
    schedule(&scene, 2, "now()");
    let block = script.split("$delayed$").nth(1).expect("a block");
    scene.sql.run(&format!("DO $delayed${block}$delayed$"));
    assert_eq!(
        scene
            .sql
            .number(&format!("{LEFT} WHERE due_at IS NOT NULL")),
        2
    );
    assert_eq!(findings(&walpost), "");
    let _run = scene.started(&walpost);
    wait_left(&scene, 0);
}

#[test]
fn check_names_each_misfit_with_its_repair() {
    let scene = Scene::new();
    let mut walpost = super::ready(&scene);
    let role = scene.server.publisher_name();
    let (outbox, delayed) = (
        "ALTER TABLE public.outbox",
        "ALTER TABLE public.outbox_delayed",
    );
    for (change, words) in [
        (
            format!("{outbox} ENABLE ROW LEVEL SECURITY"),
            "lacks the row-level security",
        ),
        (
            format!("{outbox} DISABLE ROW LEVEL SECURITY; {delayed} RENAME payload TO old"),
            "follow its new name",
        ),
        (
            format!("{delayed} DROP old; {outbox} ALTER payload SET DEFAULT '[]'"),
            "lacks column payload",
        ),
        (
            format!("{delayed} ADD payload jsonb, DROP event_id"),
            "lacks the event id",
        ),
        (
            format!("{delayed} ADD event_id uuid DEFAULT gen_random_uuid(), ADD tenant text"),
            "has column tenant, which public.outbox lacks",
        ),
        (
            format!("{delayed} DROP tenant; {outbox} ADD tenant int NOT NULL"),
            "lacks column tenant",
        ),
        (format!("{delayed} ADD tenant text"), "(42804)"),
        (
            format!("{delayed} DROP tenant; {outbox} DROP tenant, ALTER seq DROP IDENTITY"),
            "its order_by, which has no default",
        ),
        (
            format!("CREATE SEQUENCE public.s; {outbox} ALTER seq SET DEFAULT nextval('public.s')"),
            "`GRANT USAGE ON SEQUENCE public.s TO",
        ),
        (
            format!("REVOKE UPDATE ON public.outbox_delayed FROM {role}"),
            "GRANT SELECT, UPDATE, DELETE ON public.outbox_delayed",
        ),
        (
            format!(
                "GRANT ALL ON public.outbox_delayed, public.s TO {role}; DROP INDEX public.outbox_delayed_due_at_no_idx"
            ),
            "warn delayed.index",
        ),
    ] {
        scene.sql.run(&change);
        assert_found(&walpost, words);
    }
    scene.sql.run(&format!(
        "{outbox} ADD vt timestamptz DEFAULT clock_timestamp()"
    ));
    scene.insert("a", 1);
    assert!(!findings(&walpost).contains("table.delay"));
    scene.insert_row(&[("vt", "now() + interval '1 h'")]);
    assert_found(&walpost, "warn table.delay");
    if scene.sql.number("SHOW server_version_num") >= 150_000 {
        schedule(&scene, 1, "now()");
        walpost.set("outbox.where", "outbox.event_type <> 'T'");
        assert_found(&walpost, "without being published");
    }
}
