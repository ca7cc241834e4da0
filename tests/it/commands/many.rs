//! Commands with many topics, tables or ids: their requests and logins do not multiply, and one topic fails no other.

use super::find::publish;
use crate::harness::{Scene, kafka_server::Breakable};

/// Writes one event for each of these aggregate types, and returns their ids.
fn one_event_each(scene: &Scene, table: &str, kinds: &[String]) -> Vec<String> {
    scene.sql.column(&format!(
        "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload)
         SELECT kind, kind, 'T', '1' FROM unnest('{{{}}}'::text[]) kind RETURNING event_id",
        kinds.join(",")
    ))
}

/// Returns how often `work` logs in to the database. The server counts a login a moment later, so this is only about right.
fn logins(scene: &Scene, work: impl FnOnce()) -> i64 {
    let count = "SELECT sessions FROM pg_stat_database WHERE datname = current_database()";
    let before = scene.sql.number(count);
    work();
    scene.sql.number(count) - before
}

#[test]
fn audit_and_find_ask_about_all_topics_together() {
    const TOPICS: u64 = 30;
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let walpost = scene.ready(1);
    let kinds = Vec::from_iter((0..TOPICS).map(|number| format!("t{number:02}")));
    scene.create_topics(kinds.iter().cloned());
    let ids = one_event_each(&scene, "public.outbox", &kinds);
    publish(&scene, &walpost);
    let run = |arguments: &[&str], words: &[&str]| {
        way.proxy().count_kafka_requests();
        walpost.command(arguments).expect(0, words);
        let seen = way.proxy().kafka_requests();
        assert!(seen.offset_lookups < TOPICS, "{seen:?}");
    };
    run(&["audit"], &[]);
    scene.sql.run("DELETE FROM public.outbox");
    run(&["find", &ids[ids.len() - 1]], &["published"]);
}

#[test]
fn a_topic_that_may_not_be_read_hides_nothing_in_the_others() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let kinds = ["hidden", "order", "seen", "zone"].map(String::from);
    scene.create_topics(kinds.iter().filter(|it| *it != "order").cloned());
    let ids = one_event_each(&scene, "public.outbox", &kinds);
    publish(&scene, &walpost);
    scene.kafka.allow_to_see("alice", &scene.topic("seen"));
    for kind in ["order", "zone"] {
        scene.kafka.allow_to_read("alice", &scene.topic(kind));
    }
    walpost.log_in_as_alice();
    walpost
        .command(&["audit"])
        .expect(1, &["--operation Read", "2 undecided"]);

    scene.sql.run("DELETE FROM public.outbox");
    walpost
        .command(&["find", &ids[3]])
        .expect(0, &["published"]);
    let denial = format!("may not read topic {}", scene.topic("seen"));
    let unknown = walpost.command(&["find", &ids[2]]);
    assert!(format!("{}{}", unknown.out, unknown.err).contains(&denial));
    assert_ne!(unknown.code, Some(0));
}

#[test]
fn tables_and_resent_events_share_their_sessions() {
    const MANY: usize = 10;
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let (mut walpost, topic) = (scene.walpost(), scene.topic("order"));
    let section = |number| format!("[[outbox]]\ntable = 'public.t{number}'\ntopic = '{topic}'\n");
    walpost.outbox((0..MANY).map(section).collect::<String>());
    walpost.command(&["init", "--create-table"]).expect(0, &[]);
    scene.sql.run(&format!(
        "INSERT INTO public.t0 (aggregate_type, aggregate_id, event_type, headers)
         SELECT 'order', i, 'T', '7' FROM generate_series(1, {MANY}) i"
    ));
    one_event_each(&scene, "public.t0", &["order".into()]);
    publish(&scene, &walpost);
    scene.sql.run("UPDATE public.t0 SET headers = NULL");
    let letters = scene.sql.column("SELECT id FROM walpost.dead_letter");
    assert_eq!(letters.len(), MANY);
    let mut resend = vec!["dead-letters", "resend", "--from-table"];
    resend.extend(letters.iter().map(String::as_str));
    for arguments in [&["audit"][..], &["check"], &resend] {
        let count = logins(&scene, || {
            walpost.command(arguments).expect(0, &[]);
        });
        assert!(count < MANY as i64, "{arguments:?}: {count} logins");
    }
}

#[test]
fn audit_reads_a_topic_once_for_all_its_tables() {
    const TABLES: u64 = 8;
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    scene.create_topic("order", 1, &[]);
    let (mut walpost, topic) = (scene.walpost(), scene.topic("order"));
    let section = |number| format!("[[outbox]]\ntable = 'public.t{number}'\ntopic = '{topic}'\n");
    walpost.outbox((0..TABLES).map(section).collect::<String>());
    walpost.command(&["init", "--create-table"]).expect(0, &[]);
    let write = |number| one_event_each(&scene, &format!("public.t{number}"), &["order".into()]);
    (0..TABLES).for_each(|number| drop(write(number)));
    scene.sql.run("BEGIN; SELECT walpost.quiet()");
    let lost = write(1);
    scene.sql.run("COMMIT");
    publish(&scene, &walpost);
    write(2);
    write(3);
    way.proxy().count_kafka_requests();
    let report = walpost.command(&["audit", "--json"]).expect(3, &[]).json();
    let seen = way.proxy().kafka_requests();
    assert!(seen.offset_lookups < TABLES, "{seen:?}");
    let tables = report["outboxes"].as_array().expect("tables");
    for (number, table) in tables.iter().enumerate() {
        let is_pending = [2, 3].contains(&number);
        assert!(
            table["found"] == 1 && table["pending"] == u64::from(is_pending),
            "{table}"
        );
    }
    assert_eq!(tables[1]["examples"][0]["event_id"], lost[0]);
}
