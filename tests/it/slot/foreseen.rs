//! What `check` says before `init` or a consumer would find it.

use crate::harness::{Scene, free_port, postgres::url};

#[test]
fn check_and_init_agree_on_a_generated_key_on_every_version() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.sql.run("ALTER TABLE outbox DROP aggregate_id, ADD aggregate_id text GENERATED ALWAYS AS (payload ->> 'order') STORED");
    let mut walpost = scene.walpost();
    let is_streamed = scene.sql.number("SHOW server_version_num") >= 180_000;
    let mut offline = walpost.twin();
    offline.set(
        "postgres.url",
        scene.server.url_at("127.0.0.1", free_port(), &scene.tag),
    );
    for (walpost, has_option) in [(&walpost, is_streamed), (&offline, false)] {
        let script = walpost.command(&["init", "--print-sql"]).expect(0, &[]).out;
        assert_eq!(script.contains("publish_generated_columns"), has_option);
    }
    if is_streamed {
        walpost.command(&["check"]).expect(0, &[]);
    } else {
        let words = [
            "aggregate_id of table public.outbox is mapped and generated",
            "map a path",
        ];
        walpost.command(&["check"]).expect(3, &words);
        walpost.command(&["init"]).expect(4, &words);
        assert_eq!(scene.sql.number("SELECT count(*) FROM pg_publication"), 0);
        walpost.command(&["preview", "--from-table"]).expect(0, &[]);
        let topic = scene.topic("order");
        walpost.outbox(format!("[[outbox]]\ntable = 'outbox'\ntopic = '{topic}'\ncolumns.aggregate_id = 'payload->order'\n"));
    }
    walpost.init();
    scene.sql.run(r#"INSERT INTO outbox (aggregate_type, event_type, payload) VALUES ('order', 'T', '{"order": "o-1"}')"#);
    let _run = scene.started(&walpost);
    assert_eq!(scene.wait_records(1)[0].key.as_deref(), Some(&b"o-1"[..]));
}

#[test]
fn a_refused_plugin_is_not_blamed_on_the_role_on_every_version() {
    let scene = Scene::new();
    let setting = "output_plugin_libraries";
    // Minor releases before August 2026 allow each plugin.
    if scene
        .sql
        .value(&format!("SELECT current_setting('{setting}', true)"))
        .is_none()
    {
        return;
    }
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.publisher_setting(setting, "'wal2json'");
    let mut walpost = scene.walpost();
    let said = walpost
        .command(&["init"])
        .expect(1, &["the server's hint", setting]);
    assert!(!said.err.contains("ALTER ROLE"), "{}", said.err);
    // Only a role that may read all settings sees this one.
    let admin = scene.server.superuser(&scene.tag);
    let password = String::from_utf8_lossy(admin.get_password().unwrap_or_default());
    let (host, port) = scene.server.address();
    let user = admin.get_user().expect("a role");
    walpost.set(
        "postgres.url",
        url(user, &password, &host, port, &scene.tag),
    );
    scene.sql.run(&format!(
        "ALTER DATABASE {} SET {setting} = 'wal2json'",
        scene.tag
    ));
    walpost
        .command(&["check"])
        .expect(3, &["output_plugin_libraries lacks pgoutput"]);
    scene.sql.run(&format!(
        "ALTER DATABASE {} SET {setting} = wal2json, pgoutput",
        scene.tag
    ));
    walpost.init();
    walpost.command(&["check"]).expect(0, &[]);
}

#[test]
fn an_empty_part_of_a_topic_name_is_published_with_one_warning() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.create_topic("", 1, &[]);
    for kind in ["''", "'order'", "''"] {
        scene.insert_row(&[("aggregate_type", kind)]);
    }
    let warning = "column aggregate_type is empty";
    walpost.command(&["check"]).expect(0, &[warning]);
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    run.stop(0);
    assert_eq!(scene.kafka.read(&scene.topic("")).len(), 2);
    assert_eq!(run.log().matches(warning).count(), 1, "{}", run.log());
}
