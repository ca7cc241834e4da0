//! The counts in section "Resources" of the page `operations`. `consume` has those of a consumer.

use std::{collections::BTreeMap, fs, thread, time::Instant};

use crate::{
    commands::{application::giving_way::wait_for_session, cleanup::publish},
    harness::{
        Scene, Walpost,
        kafka::Kafka,
        postgres::{Cluster, url},
        server_log::{ServerLog, logging_server},
        sql::Sql,
        until,
    },
};

const TOKEN: &str = "the-token-of-an-operator";

/// Words of one statement in each check of the catalogue.
const CHECK: &str = "to_json(spill_bytes)";

/// Unlike `allow_changes`, this adds the token to no request.
pub fn configure_token(walpost: &mut Walpost) {
    let file = walpost.folder.join("operator");
    fs::write(&file, TOKEN).unwrap();
    walpost.set("http.admin_token_file", file.to_str().unwrap());
}

/// Lists the dead letters several times, with the token and without.
pub fn assert_web_ui_takes_two_connections(scene: &Scene, walpost: &Walpost) {
    let bearer = format!("Bearer {TOKEN}");
    let token = [("Authorization", bearer.as_str())];
    until("the web UI has two connections", 60, || {
        for headers in [&token[..], &[], &token[..], &[]] {
            walpost.request("GET", "/api/dead-letters", headers, "")?;
        }
        (sessions(scene, "application_name = 'walpost:http'") == 2).then_some(())
    });
}

fn sessions(scene: &Scene, condition: &str) -> i64 {
    scene.sql.number(&format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'
           AND application_name LIKE 'walpost:%' AND {condition}"
    ))
}

/// Returns the same configuration with the role `postgres`, so that its sessions are counted separately.
fn with_other_role(scene: &Scene, walpost: &Walpost) -> Walpost {
    let (host, port) = scene.server.address();
    let mut twin = walpost.twin();
    twin.set(
        "postgres.url",
        url("postgres", "unused", &host, port, &scene.tag),
    );
    twin
}

#[test]
fn a_publishers_connections_are_few_and_its_statements_follow_the_clock() {
    let cluster = logging_server();
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.unset("postgres.status_interval");
    walpost
        .set("outbox.delayed", "public.outbox_delayed")
        .init();
    configure_token(&mut walpost);

    let began = Instant::now();
    let log = ServerLog::from_now(&cluster, "walpost");
    let standby_log = ServerLog::from_now(&cluster, "postgres");
    let _run = scene.started(&walpost);
    let twin = with_other_role(&scene, &walpost);
    let mut standby = twin.start();
    scene.sql.run(
        "DO $$ BEGIN FOR n IN 1..2000 LOOP
           INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', n, 'T', '{}'); COMMIT;
         END LOOP; END $$",
    );
    scene.wait_confirmed(60);
    standby.wait_says("standby: ", 60);
    until(
        "the publisher keeps three connections, and the standby one",
        60,
        || {
            (sessions(&scene, "usename = 'walpost'") == 3
                && sessions(&scene, "usename = 'postgres'") == 1)
                .then_some(())
        },
    );
    assert_web_ui_takes_two_connections(&scene, &walpost);

    // Any WAL causes a check, and the server writes some by itself.
    let mut checks = 0;
    let mut checked_at = Instant::now();
    until(
        "the idle publisher pauses its checks and tries a login",
        120,
        || {
            let count = log.count(CHECK);
            if count > checks {
                checks = count;
                checked_at = Instant::now();
            }
            (checked_at.elapsed().as_secs() >= 8 && log.count("=walpost:probe") > 0).then_some(())
        },
    );

    let statements = Vec::from_iter(log.entries().into_iter().filter(|it| it.is_statement()));
    let of_mover = statements
        .iter()
        .filter(|it| it.application == "walpost:delayed");
    // What is counted, the count, the most at the start, and the seconds between further ones.
    let counts = [
        ("statements", statements.len(), 120, 0.1),
        ("checks", checks, 5, 1.0),
        ("moves of delayed events", of_mover.count(), 8, 1.0),
        (
            "notes of progress",
            log.count("SET\n\tconfirmed_lsn = coalesce("),
            2,
            10.0,
        ),
        ("logins", log.count("=walpost:probe"), 0, 10.0),
        (
            "polls of dead letters",
            log.count("d.status = 'replaying' AND d.id > $2"),
            3,
            30.0,
        ),
        (
            "deletions of dead letters",
            log.count(") AS next_after"),
            1,
            600.0,
        ),
        (
            "sessions of clean-up",
            log.count("=walpost:cleanup"),
            2,
            300.0,
        ),
        (
            "tries of the standby",
            standby_log.count("pg_try_advisory_lock"),
            1,
            0.5,
        ),
    ];
    let seconds = began.elapsed().as_secs_f64();
    println!("in {seconds} s: {counts:?}");
    for (what, count, at_start, interval) in counts {
        let most = at_start + (seconds / interval) as usize;
        assert!(
            (1..=most).contains(&count),
            "{count} {what}, not 1 to {most}"
        );
    }
    // Clean-up and the trial login add one each for a moment.
    assert!(log.most_connections() <= 7, "{}", log.most_connections());
    assert_eq!(log.most_wal_senders(), 1);
    assert_eq!(standby_log.most_wal_senders(), 1);
}

#[test]
fn events_are_published_and_confirmed_while_the_outbox_is_locked() {
    // On a shared server, the open transaction would delay the creation of other tests' slots.
    let cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);

    let session = || Sql::new(scene.server.superuser(&scene.tag));
    let application = session();
    let locker = session();
    application.run(&format!("BEGIN; {}", scene.rows("a", 3, 0)));
    thread::scope(|threads| {
        // The queued request gets the lock at the commit, ahead of any other.
        threads.spawn(|| locker.run("SET application_name = locker; BEGIN; LOCK outbox"));
        wait_for_session(
            &scene,
            "application_name = 'locker' AND wait_event = 'relation'",
        );
        application.run("COMMIT");
    });
    // A commit flushes the lock's WAL record.
    application.run("CREATE TABLE other ()");
    scene.wait_confirmed(60);
    assert_eq!(scene.wait_records(4).len(), 4);
}

const TABLES: [&str; 5] = [
    "public.a",
    "public.b",
    "public.c",
    "public.d",
    "public.outbox",
];

/// Each command with its most SQL connections and WAL senders. `ID` stands for an event of the last table, and
/// `LSN` for a transaction that cannot be decoded. `run` does the backfill that `recover` orders.
const COMMANDS: &[(&str, usize, usize)] = &[
    ("init", 2, 1),
    ("status", 1, 0),
    ("check", 2, 1),
    ("preview", 1, 1),
    ("preview --from-table", 2, 0),
    ("audit", 2, 1),
    ("find ID", 2, 1),
    ("cleanup", 2, 0),
    ("replay --table outbox --from-seq 1", 3, 0),
    ("dead-letters list", 1, 0),
    ("dead-letters resend --table outbox --event-id ID", 2, 0),
    ("resume", 1, 0),
    ("drain", 1, 0),
    ("shadow --for 1s", 1, 1),
    ("skip --transaction LSN --reason broken", 1, 1),
    ("recover --detach", 3, 1),
    // Two that stay, two of the backfill, clean-up, and the trial login.
    ("run", 6, 1),
    ("uninstall --yes", 1, 0),
];

/// Runs all commands in a new database. Returns the counts of those that exceed their limits.
fn commands_over_their_limits(cluster: &Cluster) -> BTreeMap<&'static str, [usize; 2]> {
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost
        .tables(&TABLES)
        .set("cleanup.mode", "delete")
        .set("cleanup.every", "");
    let publisher = with_other_role(&scene, &walpost);
    let mut run = None;
    let mut id = String::new();
    let mut over = BTreeMap::new();
    for &(line, connections, wal_senders) in COMMANDS {
        let log = ServerLog::from_now(cluster, "walpost");
        let command = |line: &str| {
            walpost
                .command(&Vec::from_iter(line.split(' ')))
                .expect(0, &[]);
        };
        match line.split(' ').next().unwrap() {
            "init" => {
                walpost.init();
                run = Some(scene.started(&publisher));
                id = scene.insert_row(&[]);
                scene.wait_confirmed(60);
            }
            "skip" => {
                scene.undecodable_type();
                scene.insert_row(&[("bad", "'7'")]);
                let mut stuck = run.take().unwrap();
                stuck.wait_says("walpost skip --transaction ", 60);
                stuck.kill();
                scene.wait_no_walsender();
                command(&line.replace("LSN", &stuck.named_transaction()));
                scene.sql.run("ALTER TABLE outbox DROP bad");
            }
            "recover" => {
                scene.drop_slot();
                id = scene.insert_row(&[]);
                command(line);
            }
            "run" => {
                let mut backfill = scene.started(&walpost);
                scene.wait_confirmed(60);
                until("the backfill publishes the row", 60, || {
                    scene
                        .records()
                        .iter()
                        .any(|record| record.event_id() == id)
                        .then_some(())
                });
                backfill.stop(0);
            }
            _ => command(&line.replace("ID", &id)),
        }
        let most = [log.most_connections(), log.most_wal_senders()];
        println!("{line}: {most:?}");
        assert!(most[0] > 0, "the log shows no login of {line}");
        if most[0] > connections || most[1] > wal_senders {
            over.insert(line, most);
        }
    }
    over
}

#[test]
fn each_command_stays_within_its_connections() {
    let cluster = logging_server();
    let mut over = commands_over_their_limits(&cluster);
    // A session that the server ends late raises a count in one round, but not in all.
    for _ in 0..5 {
        if over.is_empty() {
            break;
        }
        let again = commands_over_their_limits(&cluster);
        over.retain(|line, _| again.contains_key(line));
    }
    assert!(over.is_empty(), "{over:?}");
}

#[test]
fn clean_up_deletes_at_most_5000_rows_in_a_transaction() {
    let cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(1);
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "");
    scene.sql.run(
        "CREATE TABLE deleted (xid xid8);
         CREATE FUNCTION note() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql
           AS $$ BEGIN INSERT INTO public.deleted SELECT pg_current_xact_id() FROM gone; RETURN NULL; END $$;
         CREATE TRIGGER note AFTER DELETE ON outbox REFERENCING OLD TABLE AS gone EXECUTE FUNCTION note()",
    );
    // The first pass goes by pages, and the second by `order_by`.
    for _ in 0..2 {
        scene.sql.run(&scene.rows("a", 5001, 0));
        publish(&scene, &walpost);
        walpost.command(&["cleanup"]).expect(0, &[]);
    }
    assert_eq!(scene.sql.number("SELECT count(*) FROM deleted"), 10_002);
    let largest = "SELECT count(*) FROM deleted GROUP BY xid ORDER BY 1 DESC";
    assert_eq!(scene.sql.number(largest), 5000);
}

#[test]
fn the_trial_of_a_condition_waits_500_ms_for_its_lock() {
    let cluster = logging_server();
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        return;
    }
    scene.create_table("jsonb");
    let mut walpost = scene.walpost();
    walpost.set("outbox.where", "event_type = 'T'");
    let vacuum = Sql::new(scene.server.superuser(&scene.tag));
    vacuum.run("BEGIN; LOCK outbox IN SHARE UPDATE EXCLUSIVE MODE");
    for command in ["check", "init"] {
        let log = ServerLog::from_now(&cluster, "walpost");
        let _run = walpost.spawn(&[command]);
        until(format_args!("{command} gives up the trial"), 60, || {
            let failed = log.count("STATEMENT:  BEGIN; SET LOCAL lock_timeout = '500ms'");
            (failed > 0 && log.count("due to lock timeout") > 0).then_some(())
        });
    }
}
