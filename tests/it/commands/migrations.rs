//! The printed SQL as an application's migration.

use walpost::postgres::schema_version::{MIGRATIONS, VERSION, migration};

use crate::harness::{Scene, Walpost, sql::Sql};

fn printed(walpost: &Walpost, part: &str) -> String {
    let arguments = ["init", "--print-sql", "--create-table", "--as", part];
    walpost.command(&arguments).expect(0, &[]).out
}

fn as_publisher(scene: &Scene) -> Sql {
    Sql::new(scene.server.url(&scene.tag).parse().expect("a URL"))
}

#[test]
fn the_owners_sql_runs_in_another_database_twice_and_after_a_reset_on_every_version() {
    let scene = Scene::new();
    let (mut elsewhere, walpost) = (scene.walpost(), scene.walpost());
    elsewhere.set("postgres.url", scene.server.url("elsewhere"));
    let (text, owner) = (printed(&elsewhere, "owner"), as_publisher(&scene));
    assert!(!text.contains("elsewhere"), "{text}");
    owner.run(&text);
    walpost.command(&["init"]).expect(0, &["created slot"]);
    // An existing table does not get the index.
    owner.run("DROP INDEX public.outbox_occurred_at_idx");
    owner.run(&text);
    let index = "SELECT to_regclass('public.outbox_occurred_at_idx')";
    assert_eq!(scene.sql.value(index), None);
    let unchanged = walpost.command(&["init"]);
    unchanged.expect(0, &["nothing was changed"]);
    owner.run(&format!("DROP TABLE public.outbox; {text}"));
    let published = "SELECT tablename FROM pg_publication_tables";
    assert_eq!(scene.sql.column(published), ["outbox"]);
}

#[test]
fn the_schema_goes_to_the_publisher_and_the_transaction_goes_on_as_before_on_every_version() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    let walpost = scene.walpost();
    let text = printed(&walpost, "schema");
    let session = "SELECT current_user || current_setting('search_path')";
    let before = scene.sql.value(session);
    scene.sql.run(&format!("BEGIN; {text}"));
    assert_eq!(scene.sql.value(session), before);
    scene.sql.run("ROLLBACK");
    assert_eq!(scene.sql.value("SELECT to_regnamespace('walpost')"), None);

    scene.sql.run("CREATE SCHEMA walpost");
    let refused = scene.sql.try_rows(&text).expect_err("another role's");
    assert!(format!("{refused:?}").contains("ALTER SCHEMA walpost OWNER TO"));
    scene.sql.run(&format!("DROP SCHEMA walpost; {text}"));
    // A role without any privilege finds nothing to do.
    let again = format!("SET ROLE pg_monitor; {text} RESET ROLE");
    scene.sql.run(&again);
    assert!(scene.slot().is_none());
    let init = walpost.command(&["init"]).expect(0, &["created slot"]);
    assert!(!init.out.contains("schema walpost"), "{}", init.out);
}

#[test]
fn the_schema_of_each_earlier_version_is_upgraded() {
    let scene = Scene::new();
    let text = printed(&scene.walpost(), "schema");
    let objects = "SELECT relname || relowner FROM pg_class WHERE relnamespace = 'walpost'::regnamespace
        UNION ALL SELECT proname || proowner FROM pg_proc WHERE pronamespace = 'walpost'::regnamespace ORDER BY 1";
    let publisher = as_publisher(&scene);
    publisher.run(&migration(MIGRATIONS, 0, false));
    let expected = scene.sql.column(objects);
    for earlier in 1..MIGRATIONS.len() {
        publisher.run("DROP SCHEMA walpost CASCADE");
        publisher.run(&migration(&MIGRATIONS[..earlier], 0, false));
        scene.sql.run(&text);
        assert_eq!(scene.sql.column(objects), expected, "from {earlier}");
        let version = scene.sql.number("SELECT version FROM walpost.meta");
        assert_eq!(version, i64::from(VERSION));
    }
}

#[test]
fn a_server_may_lack_the_publishers_role() {
    let scene = Scene::new();
    let mut elsewhere = scene.walpost();
    let (host, port) = scene.server.address();
    let url = format!("postgres://nobody_{}@{host}:{port}/app", scene.tag);
    elsewhere.set("postgres.url", url);
    let text = printed(&elsewhere, "owner") + &printed(&elsewhere, "schema");
    as_publisher(&scene).run(&text);
    scene.walpost().init();
}
