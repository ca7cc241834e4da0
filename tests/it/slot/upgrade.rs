//! What a release stored opens whole. Each release has a dump in `tests/golden/schemas`: key `held` has a dead letter
//! with two events behind it, key `other` an ignored one, and key `broken` one of a row that could not be mapped.

use serde_json::Value;
use walpost::postgres::{
    schema_version::{MIGRATIONS, OLDEST_ADMITTED, VERSION, migration},
    slot::position,
};

use crate::harness::{Scene, Walpost, sql::Sql, until};

const B61FC35: (&str, &str) = ("b61fc35", include_str!("../../golden/schemas/b61fc35.sql"));
const AB32535: (&str, &str) = ("ab32535", include_str!("../../golden/schemas/ab32535.sql"));

/// Loads a dump, and gives it a publication and a slot as if that release had made them on this server.
fn stored((release, dump): (&str, &str)) -> (Scene, Walpost) {
    let scene = Scene::new();
    let tag = &scene.tag;
    scene.create_topic("order", 1, &[]);
    let role = Sql::new(scene.server.url(tag).parse().expect("a URL"));
    let dump = dump.replace(&format!("'s{release}'"), &format!("'{tag}'"));
    role.run(&dump.replace(&format!("{release}.order"), &scene.topic("order")));
    role.run(&format!(
        "CREATE PUBLICATION {tag} FOR TABLE public.outbox WITH (publish = 'insert', publish_via_partition_root = true)"
    ));
    role.run(&format!(
        "SELECT pg_create_logical_replication_slot('{tag}', 'pgoutput')"
    ));
    // In another life, as the dead letters have positions of another server.
    role.run(&format!(
        "UPDATE walpost.slot SET life = 2, database = '{tag}', system_identifier = (SELECT system_identifier FROM pg_control_system()),
           consistent_point = s.confirmed_flush_lsn, confirmed_lsn = s.confirmed_flush_lsn, reserved_lsn = s.confirmed_flush_lsn,
           publication = publication || jsonb_build_object('table', r.prrelid::bigint,
             'publication', jsonb_build_object('oid', p.oid::bigint, 'xmin', p.xmin::text),
             'tables', jsonb_build_array(jsonb_build_object('oid', r.oid::bigint, 'xmin', r.xmin::text, 'relation', r.prrelid::bigint)))
         FROM pg_replication_slots s, pg_publication p, pg_publication_rel r WHERE s.slot_name = '{tag}'"
    ));
    // The retries that a dump has planned would become due as it ages.
    role.run("UPDATE walpost.dead_letter SET next_retry_at = now() + interval '1 day' WHERE next_retry_at IS NOT NULL");
    let mut walpost = scene.walpost();
    // So would the removal of its ignored dead letter.
    walpost.set("dead_letters.keep_resolved", "3650d");
    (scene, walpost)
}

/// The rows of a table of the schema, in an order that a migration does not change.
fn rows(scene: &Scene, table: &str) -> Vec<Value> {
    let text = format!("SELECT to_jsonb(t) FROM walpost.{table} t ORDER BY t");
    let rows = scene.sql.column(&text).into_iter();
    rows.map(|row| row.parse().expect("JSON")).collect()
}

/// Columns, constraints, indexes, views and functions of the schema, with their owners and rights.
fn definitions(scene: &Scene) -> Vec<String> {
    let all = scene.sql.column(
        "WITH c AS (SELECT * FROM pg_class WHERE relnamespace = 'walpost'::regnamespace)
         SELECT concat_ws(' ', relname, relkind, relowner::regrole, obj_description(oid), pg_get_indexdef(oid), pg_get_viewdef(oid)) FROM c
         UNION ALL SELECT concat_ws(' ', relname, attname, atttypid::regtype, attnotnull, pg_get_expr(adbin, adrelid))
           FROM c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
             LEFT JOIN pg_attrdef ON adrelid = c.oid AND adnum = attnum
         UNION ALL SELECT concat_ws(' ', relname, conname, pg_get_constraintdef(k.oid)) FROM c JOIN pg_constraint k ON conrelid = c.oid
         UNION ALL SELECT concat_ws(' ', pg_get_functiondef(oid), proowner::regrole, proacl) FROM pg_proc
           WHERE pronamespace = 'walpost'::regnamespace
         ORDER BY 1",
    );
    let sequence = position::sequence(&scene.tag).replace("walpost.", "");
    all.iter()
        .map(|one| one.replace(&sequence, "settled"))
        .collect()
}

/// The numbers of a key's events in the topic.
fn arrived(scene: &Scene, key: &str) -> Vec<u64> {
    let records = scene.records().into_iter();
    let of_key = records.filter(|record| record.key.as_deref() == Some(key.as_bytes()));
    let value = |value: Vec<u8>| serde_json::from_slice::<Value>(&value).ok()?["seq"].as_u64();
    of_key.filter_map(|record| value(record.value?)).collect()
}

fn opens_whole((scene, walpost): (Scene, Walpost), tables: &[&str]) {
    scene.insert_row(&[("aggregate_id", "'held'"), ("payload", "'{\"seq\": 5}'")]);
    scene.insert("backlog", 2);
    for command in [
        "run",
        "status",
        "preview",
        "drain",
        "recover",
        "resume",
        "dead-letters list",
        "uninstall --yes",
    ] {
        let command: Vec<_> = command.split(' ').collect();
        let advice = "`, which migrates it";
        walpost.command(&command).expect(2, &[advice]);
    }
    walpost.command(&["check"]).expect(3, &["migrates it"]);
    let before: Vec<_> = tables.iter().map(|table| rows(&scene, table)).collect();
    let position = scene.confirmed();

    walpost.command(&["init"]).expect(0, &["migrated schema"]);

    assert_eq!(scene.confirmed(), position);
    let admitted = scene.sql.number("SELECT readable_from FROM walpost.meta");
    assert_eq!(admitted, i64::from(OLDEST_ADMITTED));
    for (table, before) in tables.iter().zip(before) {
        let after = rows(&scene, table);
        assert!(!before.is_empty() && after.len() >= before.len(), "{table}");
        for (was, is) in before.iter().zip(&after) {
            for (column, value) in was.as_object().expect("a row") {
                assert_eq!(&is[column], value, "{table}.{column}");
            }
        }
    }
    let new = Scene::new();
    new.ready(1);
    let (migrated, made) = (definitions(&scene), definitions(&new));
    let differ = |a: &[String], b: &[String]| a.iter().find(|one| !b.contains(one)).cloned();
    assert_eq!(differ(&migrated, &made), None, "only in the migrated one");
    assert_eq!(differ(&made, &migrated), None, "only in a new one");

    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert_eq!(arrived(&scene, "backlog"), [1, 2]);
    assert!(arrived(&scene, "held").is_empty());
    walpost
        .command(&["dead-letters", "replay", "1"])
        .expect(0, &[]);
    until("the key is released", 60, || {
        (arrived(&scene, "held") == [2, 3, 4, 5]).then_some(())
    });
}

#[test]
fn a_migration_that_loses_a_deadlock_is_repeated() {
    let (scene, walpost) = stored(AB32535);
    let other = Sql::new(scene.server.superuser(&scene.tag));
    // The migration looks for the deadlock first, and so is its victim.
    other.run("BEGIN; SET deadlock_timeout = '1min'; LOCK walpost.meta IN SHARE MODE");
    std::thread::scope(|threads| {
        threads.spawn(move || {
            other.run(
                "DO $$ BEGIN FOR look IN 1..6000 LOOP
                   EXIT WHEN EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)));
                   PERFORM pg_sleep(0.01); END LOOP; END $$;
                 SELECT FROM walpost.slot; COMMIT",
            );
        });
        walpost.command(&["init"]).expect(0, &["migrated schema"]);
    });
}

#[test]
fn a_migration_that_waits_for_a_dump_lets_others_use_the_tables() {
    let (scene, walpost) = stored(AB32535);
    let dump = Sql::new(scene.server.superuser(&scene.tag));
    dump.run(
        "SET application_name = 'nightly_dump'; BEGIN; LOCK walpost.slot IN ACCESS SHARE MODE",
    );
    let before = definitions(&scene);
    walpost
        .command(&["init", "--timeout", "1s"])
        .expect(6, &["cannot migrate", "nightly_dump"]);
    assert_eq!(definitions(&scene), before);

    let other = Sql::new(scene.server.superuser(&scene.tag));
    std::thread::scope(|threads| {
        threads.spawn(move || {
            let waiting = "SELECT pid::text FROM pg_locks WHERE NOT granted AND relation = 'walpost.slot'::regclass
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
            until("the migration waits", 60, || other.column(waiting).pop());
            // This queues behind the migration.
            other.run("SELECT FROM walpost.slot");
            dump.run("COMMIT");
        });
        walpost.command(&["init"]).expect(0, &["migrated schema"]);
    });
}

#[test]
fn release_b61fc35_opens_whole_on_every_version() {
    opens_whole(
        stored(B61FC35),
        &["dead_letter", "audit_log", "timeline", "mark"],
    );
}

const TABLES: [&str; 10] = [
    "slot",
    "dead_letter",
    "audit_log",
    "timeline",
    "mark",
    "passed",
    "covered",
    "inbox",
    "consumer_position",
    "consumer_dead_letter",
];

#[test]
fn release_ab32535_opens_whole_on_every_version() {
    opens_whole(stored(AB32535), &TABLES);
}

/// Its migrations are released too, so they make what it stored of the same rows.
#[test]
fn release_355c14e_opens_whole_on_every_version() {
    let (scene, walpost) = stored(AB32535);
    scene.sql.run(&migration(&MIGRATIONS[..4], 1, true));
    opens_whole((scene, walpost), &TABLES);
}

#[test]
fn release_bd20322_opens_whole_on_every_version() {
    let (scene, walpost) = stored(AB32535);
    scene.sql.run(&migration(&MIGRATIONS[..5], 1, true));
    opens_whole((scene, walpost), &TABLES);
}

#[test]
fn release_0202672e_opens_whole_on_every_version() {
    let (scene, walpost) = stored(AB32535);
    scene.sql.run(&migration(&MIGRATIONS[..10], 1, true));
    opens_whole((scene, walpost), &TABLES);
}

#[test]
fn release_ba248862_opens_whole_on_every_version() {
    let (scene, walpost) = stored(AB32535);
    scene.sql.run(&migration(&MIGRATIONS[..11], 1, true));
    opens_whole((scene, walpost), &TABLES);
}

#[test]
fn emit_still_fails_after_the_migration_if_no_slot_takes_its_event() {
    let (scene, walpost) = stored(AB32535);
    scene.sql.run(&migration(&MIGRATIONS[..10], 1, true));
    scene
        .sql
        .run("UPDATE walpost.slot SET takes_messages = false");
    // This session stands for a publisher that the migration locks out.
    let name = format!("SET application_name = 'walpost:{}'", scene.tag);
    scene.sql.run(&name);
    let words = ["migrated schema", "a release before 0.10.0"];
    walpost.command(&["init"]).expect(0, &words);
    let emit = "SELECT walpost.emit('order', 'a', 'T', '{}')";
    assert!(scene.sql.try_rows(emit).is_err());
    scene.sql.run("TRUNCATE walpost.slot");
    scene.sql.run(emit);
}

#[test]
fn the_position_that_release_bd20322_noted_still_shows_a_moved_slot() {
    let (scene, walpost) = stored(AB32535);
    if scene.sql.number("SHOW server_version_num") < position::FIRST_VERSION.into() {
        return;
    }
    scene.sql.run(&migration(&MIGRATIONS[..5], 1, true));
    let (role, name) = (
        scene.server.publisher_name(),
        position::sequence(&scene.tag),
    );
    // What its publisher left when it was killed.
    scene.sql.run(&format!(
        "CREATE UNLOGGED SEQUENCE {name} MINVALUE 0; ALTER SEQUENCE {name} OWNER TO {role};
         UPDATE walpost.slot SET noted_in = '{name}', noted_epoch = epoch, noted_timeline = (pg_control_checkpoint()).timeline_id,
           reserved_lsn = 'FFFF/0' RETURNING setval('{name}', (confirmed_lsn - '0/0')::bigint)"
    ));
    walpost.command(&["init"]).expect(0, &["migrated schema"]);
    scene.insert("a", 1);
    scene
        .sql
        .run("SELECT pg_replication_slot_advance(slot, pg_current_wal_lsn()) FROM walpost.slot");
    walpost.run_to_end().expect(4, &["was moved"]);
}

#[test]
fn a_schema_only_dump_of_each_version_can_be_initialised() {
    let initialise = |source: &Scene, words: &str| {
        let dump = source
            .server
            .dump(&source.tag, &["--schema-only", "--no-comments"]);
        let scene = Scene::new();
        scene.server.load(&scene.tag, &dump.expect("a dump"));
        scene
            .walpost()
            .command(&["init"])
            .expect(0, &[words, "created slot"]);
        assert_eq!(
            scene.sql.number("SELECT version FROM walpost.meta"),
            i64::from(VERSION)
        );
    };
    initialise(&stored(B61FC35).0, "older numbering");
    let (source, _) = stored(AB32535);
    for version in 1..VERSION {
        initialise(&source, &format!("from version {version} to"));
        source
            .sql
            .run(&migration(&MIGRATIONS[..=version as usize], version, true));
    }
    initialise(&source, "empty schema");
}

#[test]
fn function_published_is_dropped_unless_a_view_depends_on_it() {
    let view = "CREATE VIEW public.mine AS SELECT * FROM walpost.published('public.outbox')";
    for (statement, left) in [("SELECT", 0), (view, 1)] {
        let (scene, walpost) = stored(AB32535);
        scene.sql.run(statement);
        walpost.command(&["init"]).expect(0, &["migrated schema"]);
        let functions = "SELECT count(*) FROM pg_proc WHERE proname = 'published'";
        assert_eq!(scene.sql.number(functions), left);
    }
}

#[test]
fn a_role_that_could_dump_the_database_still_can() {
    let (scene, walpost) = stored(AB32535);
    scene.sql.run(
        "GRANT USAGE ON SCHEMA walpost TO pg_monitor; GRANT SELECT ON ALL TABLES IN SCHEMA walpost, public TO pg_monitor;
         GRANT SELECT ON ALL SEQUENCES IN SCHEMA walpost, public TO pg_monitor",
    );
    walpost.command(&["init"]).expect(0, &["migrated schema"]);
    let dump = scene.server.dump(&scene.tag, &["--role=pg_monitor"]);
    assert_eq!(dump.map(drop), Ok(()));
}

#[test]
fn rights_and_marks_outlast_a_migration_that_a_superuser_runs() {
    let (scene, mut walpost) = stored(B61FC35);
    scene.sql.run(
        "GRANT EXECUTE ON FUNCTION walpost.emit TO PUBLIC; GRANT SELECT ON walpost.slot, walpost.dead_letter TO pg_monitor;
         CREATE VIEW public.mine AS SELECT id, status FROM walpost.dead_letter",
    );
    let superuser = crate::harness::services::setting("WALPOST_TEST_PG_SUPERUSER_URL");
    let (server, _) = superuser.rsplit_once('/').expect("a database");
    walpost.set("postgres.url", format!("{server}/{}", scene.tag));
    walpost.command(&["init"]).expect(0, &["older numbering"]);
    let holds = scene.sql.rows(&format!(
        "SELECT has_function_privilege('pg_monitor', (SELECT oid FROM pg_proc WHERE proname = 'emit'), 'EXECUTE'),
           has_table_privilege('pg_monitor', 'walpost.dead_letter', 'SELECT'),
           has_table_privilege('pg_monitor', 'walpost.backfill', 'SELECT'),
           (SELECT count(*) = 5 FROM public.mine),
           (SELECT bool_and(tableowner = '{}') FROM pg_tables WHERE schemaname = 'walpost'),
           (SELECT count(DISTINCT xmin::text) = 2 FROM walpost.mark WHERE xmin = written_by::xid),
           EXISTS (SELECT FROM walpost.covered)",
        scene.server.publisher_name()
    ));
    assert_eq!(holds, [vec![Some("t".to_owned()); 7]]);
}

#[test]
fn a_role_that_could_consume_may_write_every_table_of_consumers() {
    let (scene, walpost) = stored(AB32535);
    scene.sql.run(
        "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA walpost TO pg_monitor;
         GRANT SELECT ON walpost.consumer_position TO pg_signal_backend",
    );
    walpost.command(&["init"]).expect(0, &["migrated schema"]);
    let rights = |condition: &str| {
        scene.sql.column(&format!(
            "SELECT action || ' ' || relname FROM pg_class, unnest('{{SELECT, INSERT, UPDATE, DELETE}}'::text[]) action
             WHERE relnamespace = 'walpost'::regnamespace AND relkind = 'r' AND relname LIKE 'consumer%' AND {condition}"
        ))
    };
    let lacking = rights("NOT has_table_privilege('pg_monitor', oid, action)");
    assert!(lacking.is_empty(), "{lacking:?}");
    let of_reader = rights("has_table_privilege('pg_signal_backend', oid, action)");
    assert_eq!(of_reader, ["SELECT consumer_position"]);
}

#[test]
fn a_role_that_could_publish_may_write_the_tables_that_are_pruned_with_the_marks() {
    let (scene, walpost) = stored(AB32535);
    scene
        .sql
        .run("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA walpost TO pg_monitor");
    walpost.command(&["init"]).expect(0, &["migrated schema"]);
    let lacking = scene.sql.column(
        "SELECT action || ' ' || name FROM unnest('{quiet_call, marked_by}'::text[]) name, unnest('{SELECT, INSERT, DELETE}'::text[]) action
         WHERE NOT has_table_privilege('pg_monitor', 'walpost.' || name, action)",
    );
    assert!(lacking.is_empty(), "{lacking:?}");
}

#[test]
fn a_migration_that_fails_leaves_the_schema_as_it_was() {
    let (scene, walpost) = stored(B61FC35);
    scene.sql.run("CREATE TYPE walpost.event AS (mine text)");
    let before = definitions(&scene);
    walpost
        .command(&["init"])
        .expect(1, &["cannot migrate", "already exists"]);
    assert_eq!(definitions(&scene), before);
}

#[test]
fn a_backfill_that_release_b61fc35_left_unfinished_is_finished_by_run() {
    let (scene, walpost) = stored(B61FC35);
    scene
        .sql
        .run("UPDATE walpost.slot SET state = 'backfilling', confirmed_lsn = NULL");
    walpost.command(&["init"]).expect(0, &["migrated schema"]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert_eq!(arrived(&scene, "free"), [1, 2]);
    assert!(arrived(&scene, "other").is_empty(), "it was ignored");
}
