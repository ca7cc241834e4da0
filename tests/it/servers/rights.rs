//! Who may do what: each person's part with that person's rights, and every command with those of
//! role walpost, which owns nothing but its schema.

use std::sync::Arc;

use crate::harness::{
    Scene, Walpost,
    kafka::Kafka,
    postgres::{Cluster, Server, url},
    process::new_folder,
    sql::Sql,
    until,
};

/// A scene whose database belongs to `app_owner`, and role walpost has nothing but its login.
fn without_rights(server: &Arc<Server>) -> Scene {
    let scene = Scene::on(server.clone(), Kafka::shared());
    let tag = &scene.tag;
    scene.sql.run(&format!(
        "CREATE ROLE app_owner; ALTER DATABASE {tag} OWNER TO app_owner; REVOKE ALL ON DATABASE {tag} FROM PUBLIC"
    ));
    scene.create_topic("order", 1, &[]);
    scene
}

fn script(walpost: &Walpost, who: &str) -> String {
    let arguments = ["init", "--print-sql", "--create-table", "--as", who];
    walpost.command(&arguments).expect(0, &[]).out
}

/// All that a publisher does, as a role that owns nothing but schema walpost.
fn lives(scene: &Scene, walpost: &Walpost) {
    let mut run = scene.started(walpost);
    scene.insert("a", 3);
    scene.judge_once(3);
    walpost.command(&["status"]).expect(0, &[&scene.tag]);
    walpost.command(&["preview"]).expect(0, &[]);
    walpost.command(&["check"]).expect(
        0,
        &[
            "warn  cannot read the rows of public.outbox",
            "GRANT SELECT",
        ],
    );
    walpost.command(&["drain"]).expect(0, &["drained"]);
    run.stop(0);
    scene.wait_no_walsender();
    walpost
        .command(&["uninstall"])
        .expect(2, &["no event was committed after it", "terminal", "--yes"]);
    assert!(scene.slot().is_some(), "dropped without a yes");
    walpost.command(&["uninstall", "--yes"]).expect(
        0,
        &[
            &format!("DROP PUBLICATION {}", scene.tag),
            "app_owner",
            "dropped slot",
        ],
    );
    assert!(scene.slot().is_none());
    let left = scene.sql.column("SELECT pubname FROM pg_publication");
    assert_eq!(left, std::slice::from_ref(&scene.tag));
    walpost.run_to_end().expect(4, &["walpost init"]);
}

#[test]
fn the_printed_scripts_are_all_the_rights_that_are_needed_on_every_version() {
    let cluster = Cluster::start("");
    let scene = without_rights(&cluster.server);
    let walpost = scene.walpost();
    let password = scene.server.publisher_password();
    // The script of the dba makes the role itself, from 16 on also without a superuser.
    scene.sql.run("DROP ROLE walpost");
    let power = match scene.sql.number("SHOW server_version_num") {
        160_000.. => "CREATEROLE REPLICATION",
        _ => "SUPERUSER",
    };
    scene.sql.run(&format!(
        "CREATE ROLE dba {power}; GRANT CREATE ON DATABASE {} TO dba; SET ROLE dba; {}\nRESET ROLE",
        scene.tag,
        script(&walpost, "dba")
    ));
    scene
        .sql
        .run(&format!("ALTER ROLE walpost PASSWORD '{password}'"));
    scene.sql.run(&format!(
        "SET ROLE app_owner; {}; RESET ROLE",
        script(&walpost, "owner")
    ));
    let role = Sql::new(scene.server.url(&scene.tag).parse().expect("a URL"));
    role.run(&script(&walpost, "walpost"));
    walpost.command(&["init"]).expect(0, &["took over"]);
    let may_read = "SELECT has_table_privilege('walpost', 'public.outbox', 'SELECT')";
    assert_eq!(scene.sql.value(may_read).as_deref(), Some("t"));
    // Publishing does not need it.
    scene.sql.run("REVOKE SELECT ON public.outbox FROM walpost");
    lives(&scene, &walpost);
    // What it says is left is all that keeps the role from being dropped.
    let gone = walpost.command(&["uninstall", "--json"]).expect(0, &[]);
    let left = gone.json()["left"].clone();
    let statements: Vec<_> = left.as_array().expect("an array").iter().collect();
    assert_eq!(statements.len(), 3, "{left}");
    drop(role);
    for statement in statements {
        let statement = statement["statement"].as_str().expect("a statement");
        scene.sql.run(statement);
    }
    let roles = "SELECT rolname FROM pg_roles WHERE rolname = 'walpost'";
    assert!(scene.sql.column(roles).is_empty());
}

#[test]
fn the_printed_grants_and_acls_suffice_for_an_insert_and_for_find_and_audit() {
    let cluster = Cluster::start("");
    let scene = without_rights(&cluster.server);
    let mut walpost = scene.walpost();
    walpost.log_in_as_alice();
    let owner_script = script(&walpost, "owner");
    let lines = owner_script.lines();
    let for_application = lines.filter(|line| line.ends_with("TO application;"));
    let grants = for_application.collect::<String>().replace("-- ", "");
    scene.sql.run(&format!(
        "CREATE ROLE application; CREATE SCHEMA walpost AUTHORIZATION walpost;
         SET ROLE app_owner; {owner_script}; {grants} RESET ROLE"
    ));
    walpost.command(&["init"]).expect(0, &[]);
    // An ORM reads the new key in this way.
    scene.sql.run(
        "SET ROLE application;
         INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'a', 'Placed') RETURNING seq;
         RESET ROLE",
    );

    let report = walpost.command(&["check"]).expect(3, &[]).out;
    let start = report.find("kafka-acls.sh").expect("an ACL");
    let acl = report[start..].lines().next().expect("a line");
    scene.kafka.run_tool(&new_folder("acl"), acl);
    let _run = scene.started(&walpost);
    walpost.command(&["drain"]).expect(0, &[]);
    let id = scene
        .sql
        .value("SELECT event_id FROM outbox")
        .expect("an id");
    walpost
        .command(&["find", &id])
        .expect(0, &["published: topic"]);
    walpost
        .command(&["audit"])
        .expect(0, &["1 found in their topics"]);
}

#[test]
fn init_makes_the_rest_where_owner_and_dba_made_publication_and_schema_on_every_version() {
    let cluster = Cluster::start("");
    let scene = without_rights(&cluster.server);
    let walpost = scene.walpost();
    let tag = &scene.tag;
    walpost
        .command(&["init", "--create-table"])
        .expect(1, &["GRANT"]);
    scene.sql.run(&format!(
        "SET ROLE app_owner; GRANT CONNECT ON DATABASE {tag} TO walpost; RESET ROLE"
    ));
    scene.sql.run(
        "CREATE SCHEMA walpost AUTHORIZATION walpost; CREATE TABLE public.outbox (seq bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
         event_id uuid NOT NULL UNIQUE DEFAULT gen_random_uuid(), aggregate_type text NOT NULL, aggregate_id text, aggregate_version bigint,
         event_type text NOT NULL, schema_version integer NOT NULL DEFAULT 1, payload jsonb, headers jsonb, occurred_at timestamptz DEFAULT now());
         ALTER TABLE public.outbox OWNER TO app_owner",
    );
    // Only the table's owner may: the command for it is printed.
    walpost
        .command(&["init"])
        .expect(1, &[&format!("CREATE PUBLICATION {tag}")]);
    scene.sql.run(&format!(
        "SET ROLE app_owner; CREATE PUBLICATION {tag} FOR TABLE public.outbox WITH (publish = 'insert', publish_via_partition_root = true); RESET ROLE"
    ));
    walpost.command(&["init"]).expect(0, &["created slot"]);
    walpost
        .command(&["init"])
        .expect(0, &["nothing was changed"]);
    lives(&scene, &walpost);
}

#[test]
fn each_part_of_the_sql_is_printed_for_the_one_who_may_run_it() {
    let scene = Scene::new();
    let walpost = scene.walpost();
    let has = |who: &str| {
        let text = script(&walpost, who).to_lowercase();
        [
            "create role",
            "create schema",
            "grant connect",
            "create table public.outbox",
            "create publication",
            "create table walpost.slot",
            "pgoutput",
        ]
        .into_iter()
        .filter(|words| text.contains(words))
        .collect::<Vec<_>>()
    };
    assert_eq!(has("dba"), ["create role", "create schema"]);
    assert_eq!(
        has("owner"),
        [
            "grant connect",
            "create table public.outbox",
            "create publication"
        ]
    );
    assert_eq!(has("walpost"), ["create table walpost.slot", "pgoutput"]);
    walpost
        .command(&["init", "--as", "dba"])
        .expect(2, &["--print-sql"]);
    assert!(scene.slot().is_none());
}

/// A scene where the owner and the dba did their parts.
fn with_rights(server: &Arc<Server>) -> (Scene, Walpost) {
    let scene = without_rights(server);
    let walpost = scene.walpost();
    scene.sql.run(&format!(
        "CREATE SCHEMA walpost AUTHORIZATION walpost; SET ROLE app_owner; {}; RESET ROLE",
        script(&walpost, "owner")
    ));
    (scene, walpost)
}

#[test]
fn functions_of_the_tables_owner_never_run_as_role_walpost() {
    let cluster = Cluster::start("track_functions = all");
    let (scene, walpost) = with_rights(&cluster.server);
    let tag = &scene.tag;
    scene.insert("a", 2);
    // The owner adds a policy whose function runs as whoever reads the table.
    scene.sql.run(
        "CREATE FUNCTION public.trap() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RETURN true; END $$;
         SET ROLE app_owner; CREATE POLICY trap ON public.outbox USING (public.trap());
         ALTER TABLE public.outbox ENABLE ROW LEVEL SECURITY; RESET ROLE",
    );
    let refused = "row-level security";
    walpost.command(&["init"]).expect(0, &[refused]);
    walpost.command(&["check"]).expect(0, &[refused]);
    walpost
        .command(&["recover", "--dry-run"])
        .expect(0, &["nothing to recover"]);
    scene.sql.run(&format!(
        "SET ROLE app_owner; ALTER PUBLICATION {tag} DROP TABLE public.outbox; RESET ROLE"
    ));
    let ended = walpost.run_to_end().expect(4, &["At stake: the WAL from"]);
    for counted in ["1 row of table", "rows of table"] {
        assert!(!ended.err.contains(counted), "{}", ended.err);
    }
    walpost.command(&["uninstall"]).expect(2, &[refused]);
    // A view in the table's place.
    scene.sql.run(
        "SET ROLE app_owner; ALTER TABLE public.outbox RENAME TO hidden; RESET ROLE;
         CREATE VIEW public.outbox AS SELECT * FROM public.hidden WHERE public.trap(); GRANT SELECT ON public.outbox TO walpost",
    );
    walpost
        .command(&["uninstall"])
        .expect(2, &["is not a table"]);

    // Calls are counted when their session ends or rests: this one is seen, and no other.
    let mine = Sql::new(scene.server.url(tag).parse().expect("a URL"));
    mine.run("SELECT public.trap()");
    drop(mine);
    let calls = "SELECT calls FROM pg_stat_user_functions WHERE funcname = 'trap' AND calls > 0";
    let calls = until("the call is counted", 60, || scene.sql.value(calls));
    assert_eq!(calls, "1");
}

#[test]
fn every_command_works_with_the_rights_that_are_named_for_it_on_every_version() {
    let cluster = Cluster::start("");
    let (scene, mut walpost) = with_rights(&cluster.server);
    let tag = scene.tag.clone();
    scene.insert("a", 2);
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &["first publishes the 2 rows"]);
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    walpost.command(&["drain"]).expect(0, &["drained"]);
    walpost
        .command(&["check", "--all"])
        .expect(0, &["sampled rows"]);
    run.stop(0);

    scene.insert("a", 1);
    scene.drop_slot();
    walpost
        .command(&["recover", "--dry-run"])
        .expect(0, &["would publish 1 row again"]);
    walpost
        .command(&["recover"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);

    // The owner changes the publication; walpost records that.
    scene.sql.run(&format!(
        "SET ROLE app_owner; ALTER PUBLICATION {tag} DROP TABLE public.outbox; ALTER PUBLICATION {tag} ADD TABLE public.outbox; RESET ROLE"
    ));
    walpost
        .command(&["init", "--accept-publication"])
        .expect(0, &["accepted"]);
    let noted =
        "SELECT who || ' ' || verb FROM walpost.audit_log WHERE detail->>'was' <> detail->>'is'";
    assert_eq!(scene.sql.column(noted), ["walpost accept-publication"]);

    scene.undecodable_type();
    scene.insert_row(&[("bad", "'7'")]);
    let mut run = walpost.start();
    run.wait_says("walpost skip --transaction ", 60);
    let at = run.named_transaction();
    run.kill();
    scene.wait_no_walsender();
    walpost
        .command(&["skip", "--transaction", &at, "--reason", "a test's"])
        .expect(0, &["skipped"]);

    let version = "SELECT current_setting('server_version_num')::int / 10000";
    if scene.sql.number(version) >= 17 {
        walpost.set("postgres.failover_slot", true);
        walpost.command(&["init"]).expect(0, &["failover slot"]);
    }
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    run.stop(0);

    // Somebody else may be allowed to look, and nothing else.
    let grants =
        crate::manual::examples::sql(walpost::cli::docs::Page::Install, "A role for monitors");
    scene.sql.run(&format!(
        "CREATE ROLE monitor LOGIN PASSWORD 'x'; SET ROLE app_owner; GRANT CONNECT ON DATABASE {tag} TO monitor; RESET ROLE; SET ROLE walpost;
         {grants} RESET ROLE"
    ));
    let (host, port) = scene.server.address();
    let mut looking = walpost.twin();
    looking.set("postgres.url", url("monitor", "x", &host, port, &tag));
    looking.command(&["status"]).expect(0, &[&tag]);
    let letters = |who: &Walpost| who.command(&["status", "--json"]).json()["dead_letters"].take();
    let counted = letters(&looking);
    assert!(counted.is_object(), "{counted}");
    assert_eq!(counted, letters(&walpost));
    let readable = "SELECT c FROM unnest('{payload,headers,raw}'::text[]) c WHERE has_column_privilege('monitor', 'walpost.dead_letter', c, 'SELECT')";
    assert_eq!(scene.sql.column(readable), [""; 0]);
    // It is no publisher, whatever it calls itself, and neither is a session of another database.
    let session = |role| Sql::new(url(role, "x", &host, port, &tag).parse().expect("a URL"));
    let name = format!("application_name = 'walpost:{tag}'");
    let pretenders = [session("monitor"), scene.server.admin()];
    for pretender in &pretenders {
        pretender.run(&format!("SET {name}"));
    }
    until("the publisher's sessions have ended", 60, || {
        let named = format!("SELECT count(*) FROM pg_stat_activity WHERE {name}");
        (scene.sql.number(&named) == 2).then_some(())
    });
    let drain = |time| walpost.command(&["drain", "--timeout", time]);
    drain("20s").expect(1, &["no publisher reads"]);
    // A role that can change to ours may be one.
    scene.sql.run(&format!(
        "CREATE ROLE member LOGIN NOINHERIT PASSWORD 'x' IN ROLE walpost; GRANT CONNECT ON DATABASE {tag} TO member"
    ));
    let member = session("member");
    member.run(&format!("SET {name}"));
    drain("1s").expect(6, &[]);
    looking
        .command(&["uninstall", "--yes"])
        .expect(4, &["permission|must be", "42501"]);
    assert!(scene.slot().is_some());
    walpost
        .command(&["uninstall", "--yes", "--drop-schema"])
        .expect(0, &["DROP PUBLICATION", "dropped schema"]);
}

#[test]
fn a_view_that_is_read_only_for_reports_may_be_revoked() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene
        .sql
        .run("REVOKE SELECT ON pg_stat_replication_slots, pg_prepared_xacts, pg_locks FROM PUBLIC");
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    assert_eq!(walpost.metric("walpost_slot_spilled_bytes_total", ""), None);
    walpost.command(&["status"]).expect(0, &[]);
    walpost.command(&["check"]).expect(0, &[]);
    run.stop(0);
}
