//! Rows of the table before the stream: `init --include-existing` and `recover` request them, and `run`
//! publishes them.

mod columns;
mod equal_times;
mod evidence;
mod replaced;
mod rewritten;
mod unchecked;
mod waiting;

use std::thread;

use walpost::{base::table_name::TableName, postgres::outbox::read_only};

use crate::harness::{
    Run, Scene, Walpost, block_on,
    kafka::Kafka,
    kafka_server::Breakable,
    postgres::Cluster,
    proxy::{Proxy, Side},
    records::Record,
    sql::{Sql, connect},
    until,
};

fn ids(records: &[Record]) -> Vec<&str> {
    records.iter().map(Record::event_id).collect()
}

/// Five rows published and confirmed, three not, then the slot is gone, then two more.
fn with_gap() -> (Scene, Walpost, Vec<String>) {
    with_gap_in(Scene::new())
}

fn with_gap_in(scene: Scene) -> (Scene, Walpost, Vec<String>) {
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 5);
    scene.wait_confirmed(60);
    run.stop(0);
    // Only a horizon tells these five from what follows, and only once no older transaction is open: other tests
    // have some on this server.
    let settled = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint > max(xmin::text::bigint) FROM public.outbox";
    until("older transactions are over", 120, || {
        (scene.sql.value(settled)? == "t").then_some(())
    });
    leave_horizon(&scene, &walpost);
    let mut late = scene.insert("a", 3);
    scene.drop_slot();
    late.extend(scene.insert("a", 2));
    walpost.run_to_end().expect(4, &["walpost recover"]);
    (scene, walpost, late)
}

/// A publisher comes and goes.
fn leave_horizon(scene: &Scene, walpost: &Walpost) {
    let horizons = || scene.sql.number("SELECT count(*) FROM walpost.mark");
    let before = horizons();
    let mut run = scene.started(walpost);
    until("the mark of the take-over", 60, || {
        (horizons() > before).then_some(())
    });
    scene.wait_confirmed(60);
    run.stop(0);
}

/// The `seq` of each record of the key, in the topic's order.
fn seqs(scene: &Scene, key: &str) -> Vec<u64> {
    let seq = |record: &Record| {
        record.arrived().value.and_then(|value| {
            let value: serde_json::Value = serde_json::from_slice(&value).ok()?;
            value["seq"].as_u64()
        })
    };
    let records = scene.records();
    let of_key = records
        .iter()
        .filter(|record| record.key.as_deref() == Some(key.as_bytes()));
    of_key.filter_map(seq).collect()
}

/// A running publisher whose topic `late` is missing, so that it stands in the middle of the table.
fn stands(scene: &Scene, walpost: &Walpost) -> Run {
    let mut run = walpost.start();
    run.wait_says(
        "rows are waiting for their topic|rows wait for their topic",
        60,
    );
    assert_eq!(scene.slot().and_then(|slot| slot.active_pid), None);
    run
}

#[test]
fn a_row_with_the_highest_number_there_is_can_be_counted() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    scene
        .sql
        .run("UPDATE public.outbox SET seq = 9223372036854775807 WHERE seq = 2");
    let replay = [
        "replay",
        "--table",
        "outbox",
        "--from-seq",
        "1",
        "--dry-run",
    ];
    walpost.command(&replay).expect(0, &["2 of 2 rows"]);
    scene.drop_slot();
    walpost
        .command(&["recover", "--dry-run"])
        .expect(0, &["publish 2 rows", "Nothing was changed"]);
}

#[test]
fn existing_rows_come_first_with_the_bytes_of_the_stream_and_marked() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let rows = [
        [
            (
                "payload",
                r#"'{"b":  "tab\t line\n \\ \u00e9 漢", "a": 1.50}'"#,
            ),
            ("headers", r#"'{"h": "x\ty", "n": null}'"#),
            ("occurred_at", "'2024-02-29 12:34:56.789+00'"),
        ],
        [
            ("payload", "'null'"),
            ("headers", "NULL"),
            ("aggregate_id", r"E'k\\ey\t\n'"),
        ],
        [
            ("payload", "NULL"),
            ("aggregate_id", "NULL"),
            ("aggregate_version", "7"),
        ],
    ];
    for row in &rows {
        scene.insert_row(row);
    }
    let run = scene.started(&walpost);
    let streamed = scene.wait_records(rows.len());
    // The publisher that runs takes it up.
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &["first publishes the 3 rows"]);
    let all = scene.wait_records(2 * rows.len());
    for (streamed, reread) in streamed.iter().zip(&all[rows.len()..]) {
        let same = |r: &Record| (r.key.clone(), r.value.clone(), r.partition, r.timestamp);
        assert_eq!(same(streamed), same(reread));
        let mut headers = streamed.headers.clone();
        let position = headers.iter().position(|(name, _)| name == "wal_position");
        headers[position.expect("wal_position")] =
            ("walpost_replay".into(), Some(b"backfill".to_vec()));
        assert_eq!(headers, reread.headers);
    }
    scene.insert_row(&[]);
    let last = &scene.wait_records(7)[6];
    assert!(last.header("wal_position").is_some());
    drop(run);
}

#[test]
fn what_cannot_be_read_in_order_is_refused_before_anything_is_made() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert_row(&[("aggregate_id", "gen_random_uuid()")]);
    let mut walpost = scene.walpost();
    for column in ["place", "event_id", "aggregate_id"] {
        walpost
            .set("outbox.order_by", column)
            .command(&["init", "--include-existing"])
            .expect(2, &[column, "outbox.order_by"]);
    }
    walpost.command(&["init"]).expect(2, &["random uuids"]);
    walpost.unset("outbox.order_by");
    let role = scene.server.publisher_name();
    scene.sql.run(&format!(
        "ALTER TABLE public.outbox OWNER TO CURRENT_USER; REVOKE ALL ON public.outbox FROM {role}"
    ));
    walpost
        .command(&["init", "--include-existing"])
        .expect(1, &["GRANT SELECT ON public.outbox"]);
    assert!(scene.slot().is_none() && scene.sql.rows("SELECT 1 FROM pg_publication").is_empty());
    // Without the right to read only the column's default tells.
    scene.sql.run(&format!(
        "CREATE PUBLICATION {} FOR TABLE public.outbox WITH (publish = 'insert', publish_via_partition_root)",
        scene.tag
    ));
    walpost.set("outbox.order_by", "event_id");
    walpost.command(&["init"]).expect(0, &["a random uuid"]);
}

#[test]
fn a_fine_slot_has_nothing_to_recover_unless_an_operator_knows_better() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 3);
    scene.wait_confirmed(60);
    run.stop(0);
    for flags in [
        &["recover"][..],
        &["recover", "--dry-run"],
        &["recover", "--accept-gap"],
    ] {
        walpost.command(flags).expect(0, &["nothing to recover"]);
    }
    let slot = scene.confirmed();
    walpost
        .command(&["recover", "--since", "2020-01-01T00:00:00Z"])
        .expect(0, &["at most 3 rows"]);
    assert_eq!(scene.confirmed(), slot, "the slot stays where it is");
    let _run = scene.started(&walpost);
    assert_eq!(seqs(&scene, "a"), [1, 2, 3, 1, 2, 3]);
}

#[test]
fn recover_makes_a_slot_and_run_publishes_the_gap_on_every_version() {
    let (scene, walpost, late) = with_gap();
    walpost.command(&["init"]).expect(4, &["walpost recover"]);
    walpost
        .command(&["recover", "--dry-run"])
        .expect(0, &["publish 5 rows", "Nothing was changed"]);
    assert!(scene.slot().is_none() && scene.records().len() == 5);
    let told = walpost.command(&["recover", "--json"]);
    let told = told.expect(0, &["No deleted rows found"]).json();
    assert_eq!(
        (&told["outcome"], &told["rows"]),
        (&"requested".into(), &5.into())
    );
    assert_eq!(told["consistent_point"], scene.confirmed().to_string());
    assert_eq!(scene.records().len(), 5, "the command publishes nothing");
    let _run = scene.started(&walpost);
    let records = scene.records();
    assert_eq!(ids(&records[5..10]), late);
    let replayed = |r: &Record| r.header("walpost_replay") == Some("recover");
    assert!(records[5..10].iter().all(replayed));
    scene.insert("a", 2);
    scene.judge(12);
}

#[test]
fn rows_that_are_gone_or_never_were_are_told_as_lost() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.set("outbox.messages", true);
    scene.drop_slot();
    scene.insert("a", 7);
    scene.sql.run("DELETE FROM public.outbox");
    let words = ["at most 7 rows that were deleted", "walpost.emit"];
    walpost.run_to_end().expect(4, &words);
    let told = walpost.command(&["recover", "--json"]);
    let told = told
        .expect(0, &["at most 7", "events of walpost.emit"])
        .json();
    let numbers = &told["numbers"][0];
    assert_eq!(
        (&numbers["without_row"], &numbers["ranges"]),
        (&7.into(), &serde_json::json!([[1, 7]]))
    );
}

#[test]
fn rows_that_are_deleted_while_the_slot_is_made_are_told_as_lost_too() {
    for command in [&["recover"][..], &["recover", "--accept-gap"]] {
        let scene = Scene::new();
        let walpost = scene.ready(1);
        scene.drop_slot();
        let old = Sql::new(scene.server.superuser(&scene.tag));
        old.run("BEGIN; SELECT pg_current_xact_id()");
        let mut recover = walpost.spawn(&[command, &["--json"]].concat());
        recover.wait_says("waiting for older transactions", 60);
        scene.insert("a", 7);
        scene.sql.run("DELETE FROM public.outbox");
        old.run("ROLLBACK");
        recover.expect_end(0, &["at most 7", "\"without_row\":7"], 60);
    }
}

#[test]
fn deleted_rows_are_told_before_the_slot_is_made_too() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.drop_slot();
    scene.insert("a", 7);
    scene.sql.run("DELETE FROM public.outbox");
    let old = Sql::new(scene.server.superuser(&scene.tag));
    old.run("BEGIN; SELECT pg_current_xact_id()");
    let recover = walpost.spawn(&["recover"]);
    until("it waits", 60, || scene.slot());
    let said = recover.out();
    old.run("ROLLBACK");
    assert!(said.contains("at most 7"), "{said}");
}

#[test]
fn a_locked_table_ends_the_first_init_after_its_timeout() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    let locker = Sql::new(scene.server.superuser(&scene.tag));
    locker.run("BEGIN; LOCK public.outbox");
    let walpost = scene.walpost();
    let mut init = walpost.spawn(&["init", "--timeout", "1s"]);
    init.expect_end(6, &["public.outbox", "--timeout"], 60);
}

/// The first range has 100 rows.
#[test]
fn a_publisher_that_is_killed_between_two_ranges_goes_on_with_the_second() {
    let ties = "ALTER TABLE public.outbox ALTER occurred_at SET DEFAULT '2026-01-02'";
    let no_key = format!("{ties}, DROP CONSTRAINT outbox_pkey");
    for (order_by, change, goes_on_at) in [
        ("seq", ties, 101),
        ("occurred_at", ties, 101),
        // Rows may have moved, and nothing else tells which ones of this time were read.
        ("occurred_at", &no_key, 1),
    ] {
        let scene = Scene::new();
        scene.create_table("jsonb");
        scene.create_topic("order", 1, &[]);
        scene.sql.run(change);
        scene.insert("a", 100);
        scene.insert_row(&[("aggregate_type", "'late'"), ("aggregate_id", "'late'")]);
        scene.insert("a", 20);
        let mut walpost = scene.walpost();
        walpost.set("outbox.order_by", order_by);
        let request = walpost.command(&["init", "--include-existing"]);
        request.expect(0, &["the 121 rows"]);
        let mut run = stands(&scene, &walpost);
        until("the first range is noted", 60, || {
            let sent = scene.sql.number("SELECT rows_sent FROM walpost.backfill");
            (sent == 100).then_some(())
        });
        scene.wait_records(120);
        run.kill();
        scene.create_topic("late", 1, &[]);
        let _run = scene.started(&walpost);
        scene.judge(121);
        let once_more = goes_on_at..=120;
        let wanted: Vec<u64> = (1..=120).chain(once_more).collect();
        assert_eq!(seqs(&scene, "a"), wanted, "{order_by}: {change}");
    }
}

#[test]
fn a_table_with_too_many_held_rows_goes_on_once_their_letter_is_ignored() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.set("dead_letters.max_held_rows", 2);
    scene.drop_slot();
    scene.insert_row(&[("aggregate_id", "'K'"), ("headers", "'[1]'")]);
    scene.insert("K", 5);
    walpost.command(&["recover"]).expect(0, &[]);
    walpost.run_to_end().expect(5, &["max_held_rows"]);
    scene.sql.run("SELECT walpost.ignore(1, 'not wanted')");
    let mut run = scene.started(&walpost);
    scene.wait_records(5);
    // The ignored row was the first of its key.
    assert_eq!(seqs(&scene, "K"), [2, 3, 4, 5, 6]);
    run.stop(0);
}

#[test]
fn a_large_table_is_counted_in_short_transactions_and_nothing_falls_between_them() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.drop_slot();
    // Slices end at 20,001 and 40,003.
    scene.sql.run(
        "INSERT INTO outbox (seq, aggregate_type, event_type, occurred_at)
         SELECT n, 'order', 'T', CASE n WHEN 30000 THEN '2002-01-01' WHEN 41000 THEN '2003-01-01' ELSE timestamptz '2001-01-01' END
         FROM generate_series(1, 41005) n WHERE n NOT IN (20000, 20002, 20003, 40999)",
    );
    let proxy = Proxy::new(scene.server.socket_address());
    // The proxy records statements only while it has a trap.
    proxy.trap("no such statement", Side::Before);
    let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
    walpost.set("postgres.url", url);
    let told = walpost.command(&["recover", "--dry-run", "--json"]);
    let told = told.expect(0, &["publish 41001 rows"]).json();
    let gaps = serde_json::json!([[20000, 20000], [20002, 20003], [40999, 40999]]);
    assert_eq!(told["numbers"][0]["ranges"], gaps);
    assert_eq!(told["numbers"][0]["without_row"], 4);
    let statements = proxy.statements();
    let transactions = statements.split(|statement| statement == "ROLLBACK");
    let slices = |statements: &[String]| {
        let has = |words| statements.iter().any(|text| text.contains(words));
        (has("FETCH FIRST"), has("seq > '20001'"))
    };
    let slices: Vec<_> = transactions.map(slices).collect();
    assert!(slices.contains(&(true, false)) && slices.contains(&(true, true)));
    for statements in statements.split(|statement| statement == "ROLLBACK") {
        let slices = statements
            .iter()
            .filter(|text| text.contains("FETCH FIRST"));
        assert!(slices.count() <= 1, "{statements:#?}");
    }

    // As after a restore, so that only their times select the rows.
    scene.sql.run("DELETE FROM walpost.mark");
    walpost
        .command(&["recover", "--dry-run", "--since", "2001-06-01T00:00:00Z"])
        .expect(0, &["publish 11005 rows"]);
    walpost
        .command(&["recover", "--since", "2002-06-01T00:00:00Z"])
        .expect(0, &["at most 6 rows"]);
    let _run = scene.started(&walpost);
    assert_eq!(scene.records().len(), 6);
}

#[test]
fn rows_without_a_value_of_order_by_come_behind_all_slices() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.drop_slot();
    scene.sql.run(
        "CREATE INDEX ON outbox (aggregate_version);
         INSERT INTO outbox (aggregate_version, aggregate_type, event_type, occurred_at)
         SELECT CASE WHEN n > 3 THEN n END, 'order', 'T', CASE n WHEN 21000 THEN '2002-01-01' WHEN 2 THEN '2003-01-01' ELSE timestamptz '2001-01-01' END
         FROM generate_series(1, 21005) n",
    );
    walpost.set("outbox.order_by", "aggregate_version");
    // As after a restore, so that only their times select the rows.
    scene.sql.run("DELETE FROM walpost.mark");
    // Two of the three rows without a value are from before the later times.
    for (year, rows) in [(2000, 21005), (2001, 7), (2002, 1)] {
        let since = format!("{year}-06-01T00:00:00Z");
        walpost
            .command(&["recover", "--dry-run", "--since", &since])
            .expect(0, &[&format!("publish {rows} row")]);
    }
}

#[test]
fn a_time_that_leaves_out_rows_of_the_gap_is_not_taken_in_silence() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.drop_slot();
    scene.insert("a", 2);
    let since = |time| walpost.command(&["recover", "--since", time]);
    since("2999-01-01 18:00").expect(2, &["in the future", "offset"]);
    assert!(scene.slot().is_none());
    since("now").expect(0, &["may never have been published", "at most 0 rows"]);
    let verbs = scene.sql.column("SELECT verb FROM walpost.audit_log");
    assert_eq!(verbs, ["recover-since"]);
}

#[test]
fn a_time_before_the_gap_includes_its_backdated_rows() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.drop_slot();
    let mut gap = vec![scene.insert_row(&[("occurred_at", "now() - interval '2 days'")])];
    gap.extend(scene.insert("a", 1));
    walpost
        .command(&["recover", "--since", "1d"])
        .expect(0, &["at most 2 rows", "and the rows of the gap"]);
    let _run = scene.started(&walpost);
    assert_eq!(ids(&scene.records()), gap);
}

#[test]
fn a_time_before_the_gap_includes_its_backdated_rows_although_old_rows_look_new() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.insert_row(&[("occurred_at", "now() - interval '3 days'")]);
    let walpost = scene.walpost();
    walpost.init();
    scene.drop_slot();
    let mut gap = vec![scene.insert_row(&[("occurred_at", "now() - interval '2 days'")])];
    gap.extend(scene.insert("a", 1));
    scene.sql.run("UPDATE outbox SET payload = payload");
    walpost.command(&["recover"]).expect(2, &["Old rows of"]);
    walpost
        .command(&["recover", "--since", "1d"])
        .expect(0, &["at most 2 rows"]);
    let _run = scene.started(&walpost);
    assert_eq!(ids(&scene.records()), gap);
}

#[test]
fn numbers_that_do_not_count_by_one_show_no_deleted_rows() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.drop_slot();
    scene.insert("a", 2);
    scene
        .sql
        .run("ALTER TABLE outbox ALTER seq DROP IDENTITY; UPDATE outbox SET seq = seq << 22");
    for line in ["recover --dry-run", "replay --dry-run --from 1h"] {
        let said = walpost.command(&Vec::from_iter(line.split(' ')));
        let said = said.expect(0, &["no sequence that counts by one"]);
        assert!(!said.out.contains("at most"), "{}", said.out);
    }
}

#[test]
fn only_a_b_tree_index_gives_the_order_of_rows() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.insert("a", 1);
    walpost.set("outbox.order_by", "event_type");
    for (index, gives_order) in [
        ("USING hash (event_type)", false),
        ("USING brin (event_type)", false),
        ("(event_type text_pattern_ops)", false),
        ("(event_type)", true),
    ] {
        scene.sql.run(&format!("CREATE INDEX ON outbox {index}"));
        let preview = walpost.command(&["preview", "--from-table"]);
        let told = preview.expect(0, &[]).err;
        assert_eq!(!told.contains("no B-tree index"), gives_order, "{index}");
    }
}

#[test]
fn on_a_terminal_recover_shows_a_bar_until_the_rows_are_published() {
    let (scene, mut walpost, _) = with_gap();
    scene.insert_row(&[("aggregate_type", "'late'"), ("aggregate_id", "'late'")]);
    walpost.exits_on_stop = false;
    let mut run = walpost.start();
    run.wait_says("walpost recover", 60);
    let mut recover = walpost.on_terminal("recover");
    until("the bar", 60, || {
        recover.assert_alive();
        recover.out().contains("0/6 rows").then_some(())
    });
    // It keeps no other command waiting, and does not wait for a publisher that has stopped.
    walpost.command(&["init", "--timeout", "5s"]).expect(0, &[]);
    scene.drop_slot();
    recover.expect_end(0, &["the publisher has stopped", "is missing"], 60);
    let mut recover = walpost.on_terminal("recover");
    until("the next bar", 60, || {
        recover.assert_alive();
        recover.out().contains("0/6 rows").then_some(())
    });
    scene.create_topic("late", 1, &[]);
    recover.expect_end(0, &[], 60);
    scene.judge(11);
}

#[test]
fn a_publisher_that_stands_in_the_middle_of_the_table_tells_how_far_it_is_and_goes_on_from_there() {
    let (scene, walpost, _) = with_gap();
    scene.insert_row(&[("aggregate_type", "'late'"), ("aggregate_id", "'late'")]);
    walpost.command(&["recover"]).expect(0, &["at most 6 rows"]);
    let mut run = stands(&scene, &walpost);
    let status = until("status tells of it", 60, || {
        let status = walpost.api_status();
        (status["backfill"]["rows_left"] == 6).then_some(status)
    });
    assert_eq!(status["backfill"]["outbox"], "public.outbox");
    assert_eq!(status["backfill"]["reason"], "recover");
    assert!(
        status["reason"]
            .as_str()
            .is_some_and(|r| r.contains("0 of about 6"))
    );
    assert_eq!(walpost.ready(), Some(503));
    // From another host, where the publisher's HTTP server is out of reach.
    let drain = walpost.twin().command(&["drain", "--timeout", "5s"]);
    drain.expect(6, &["rows of the table are still to be published"]);
    let status = walpost.twin().command(&["status"]);
    status.expect(0, &["0 of about 6", "unless it runs elsewhere"]);
    let checked = walpost.command(&["check"]);
    let late = scene.topic("late");
    assert!(checked.out.contains(&late), "{}", checked.out);
    let again = walpost.command(&["recover"]);
    again.expect(0, &["nothing to recover", "0 of about 6"]);
    let uninstall = walpost.command(&["uninstall", "--yes"]);
    uninstall.expect(4, &["are being published", "nothing was dropped"]);
    run.kill();
    let uninstall = walpost.command(&["uninstall"]);
    uninstall.expect(2, &["yet to publish 6 rows of table public.outbox"]);
    // Lost once more: the gap begins where it began.
    scene.drop_slot();
    scene.insert("a", 1);
    walpost.run_to_end().expect(4, &["walpost recover"]);
    walpost.command(&["recover"]).expect(0, &["at most 7 rows"]);
    scene.create_topic("late", 1, &[]);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.judge(13);
}

#[test]
fn replay_of_a_dead_letter_knows_a_publisher_that_stands_in_the_table() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert_row(&[("aggregate_id", "'bad'"), ("headers", "'[1]'")]);
    scene.insert_row(&[("aggregate_type", "'late'"), ("aggregate_id", "'late'")]);
    let walpost = scene.walpost();
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
    let _run = stands(&scene, &walpost);
    let id = until("a dead letter", 60, || {
        scene.sql.column("SELECT id FROM walpost.dead_letter").pop()
    });
    let replay = walpost.command(&["dead-letters", "replay", &id]);
    let said = format!("{}{}", replay.out, replay.err);
    assert!(
        said.contains("failed again") || said.contains("see `walpost status --config"),
        "{said}"
    );
}

#[test]
fn a_table_that_the_slot_never_published_is_recovered_from_its_first_row() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let tag = &scene.tag;
    scene.sql.run(
        "CREATE TABLE public.second (LIKE public.outbox INCLUDING ALL); GRANT SELECT ON public.second TO PUBLIC;
         INSERT INTO public.second (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'z', 'T', '{\"seq\": 7}')",
    );
    // A horizon that is younger than the row.
    let settled = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint > xmin::text::bigint FROM public.second";
    until("older transactions are over", 120, || {
        (scene.sql.value(settled)? == "t").then_some(())
    });
    leave_horizon(&scene, &walpost);
    let joins = format!("ALTER PUBLICATION {tag} ADD TABLE public.second");
    scene.sql.run(&joins);
    walpost.tables(&["public.outbox", "public.second"]);
    walpost.run_to_end().expect(4, &["walpost recover"]);
    walpost.command(&["recover"]).expect(0, &["public.second"]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert_eq!(seqs(&scene, "z"), [7]);
}

/// The slot does not bring it, and no reader of the table sees it yet.
#[test]
fn a_commit_from_before_the_new_slot_that_waits_for_a_standby_is_waited_for() {
    let cluster = Cluster::start("synchronous_commit = local");
    let (scene, walpost, _) = with_gap_in(Scene::on(cluster.server.clone(), Kafka::shared()));
    cluster.set("synchronous_standby_names", "'elsewhere'");
    let session = || Sql::new(scene.server.superuser(&scene.tag));
    let begin = |sql: &Sql| {
        sql.run("BEGIN");
        sql.value("SELECT pg_current_xact_id()").expect("a number")
    };
    let waits_for = |xid: &str| {
        let text = format!("SELECT 1 FROM pg_locks WHERE NOT granted AND transactionid = '{xid}'");
        until("the new slot waits", 60, || scene.sql.column(&text).pop());
    };
    // The server waits for open transactions twice. What begins during the second wait may commit before the slot.
    let (first, second, late) = (session(), session(), session());
    let xid = begin(&first);
    let mut recover = walpost.spawn(&["recover"]);
    waits_for(&xid);
    let xid = begin(&second);
    first.run("COMMIT");
    waits_for(&xid);
    let late = thread::spawn(move || {
        late.run(
            "SET synchronous_commit = on;
             INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'z', 'T', '{\"seq\": 7}')",
        )
    });
    let text = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let pid = until("its commit waits", 60, || scene.sql.column(text).pop());
    second.run("COMMIT");
    recover.expect_end(0, &[], 60);
    let mut run = walpost.start();
    run.wait_says("waiting for transactions that were open", 60);
    assert!(run.says(&format!("of pid {pid}")), "{}", run.log());
    cluster.set("synchronous_standby_names", "''");
    late.join().expect("the commit ends");
    scene.wait_confirmed(60);
    assert_eq!(seqs(&scene, "z"), [7]);
}

#[test]
fn an_accepted_gap_counts_the_rows_of_an_earlier_request_too() {
    let (scene, walpost, _) = with_gap();
    walpost.command(&["recover", "--all"]).expect(0, &[]);
    scene.drop_slot();
    let accepted = walpost.command(&["recover", "--accept-gap"]);
    accepted.expect(0, &["at most 10 rows"]);
}

#[test]
fn since_takes_a_position_and_refuses_a_time_that_the_table_does_not_have() {
    let (scene, mut walpost, _) = with_gap();
    let since = |walpost: &Walpost, since| walpost.command(&["recover", "--since", since]);
    let position = scene.sql.value("SELECT min(lsn) FROM walpost.mark");
    let position = position.expect("the mark of init");
    since(&walpost, &position).expect(0, &["at most 10 rows"]);
    let mut run = scene.started(&walpost);
    scene.judge(10);
    run.stop(0);
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{}'\n[outbox.columns]\noccurred_at = false\n",
        scene.topic("{aggregate_type}")
    ));
    since(&walpost, "2020-01-01T00:00:00Z").expect(2, &["times of the rows"]);
    // Nothing was requested that would stop the publisher.
    scene.started(&walpost).stop(0);
}

#[test]
fn an_accepted_gap_is_told_and_left_out() {
    let (scene, walpost, _) = with_gap();
    walpost
        .command(&["recover", "--accept-gap"])
        .expect(0, &["at most 5 rows", "stays unpublished"]);
    let fresh = scene.insert("a", 1);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert_eq!(ids(&scene.records()[5..]), fresh);
}

#[test]
fn a_creation_that_outlived_its_recover_is_waited_for() {
    // Whatever is open when a slot is made, this whole server waits for.
    let cluster = Cluster::start("");
    let (scene, walpost, _) = with_gap_in(Scene::on(cluster.server.clone(), Kafka::shared()));
    let other = Sql::new(scene.server.superuser(&scene.tag));
    other.run("BEGIN; SELECT pg_current_xact_id()");
    let mut killed = walpost.spawn(&["recover"]);
    killed.wait_says("waiting for older transactions", 60);
    killed.kill();
    walpost
        .command(&["recover", "--timeout", "1s"])
        .expect(6, &["walpost recover"]);
    other.run("COMMIT");
    walpost.command(&["recover"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.judge(11);
}

/// Rows 1 and 2 of key `K` were on their way to Kafka when 3 became a dead letter and 4 and 5 waited for it,
/// of which an operator gave 5 up; then the slot was lost, and 4 was deleted.
#[test]
fn dead_letters_of_a_lost_slot_keep_their_order_among_rows_that_come_again() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let mut walpost = scene.ready(1);
    walpost.set("dead_letters.retry_after", Vec::<String>::new());
    let mut run = scene.started(&walpost);
    scene.insert("b", 1);
    scene.wait_confirmed(60);
    way.proxy().swallow();
    scene.insert("K", 2);
    scene.insert_row(&[("aggregate_id", "'K'"), ("headers", "'[1]'")]);
    scene.insert("K", 2);
    let letters = || {
        let text =
            "SELECT id::text, life::text, position_lsn::text FROM walpost.dead_letter ORDER BY id";
        scene.sql.rows(text)
    };
    let kept = until("three letters", 60, || {
        Some(letters()).filter(|kept| kept.len() == 3)
    });
    let ignore = |letter: usize| {
        let id = kept[letter][0].as_deref().expect("an id");
        scene
            .sql
            .run(&format!("SELECT walpost.ignore({id}, 'not wanted')"));
    };
    ignore(2);
    run.kill();
    scene.drop_slot();
    way.proxy().forward();
    scene.sql.run("DELETE FROM public.outbox WHERE seq = 5");
    scene.insert("K", 1);
    walpost.run_to_end().expect(4, &["walpost recover"]);
    walpost.command(&["recover"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    let open = "SELECT id FROM walpost.dead_letter WHERE status IN ('pending', 'held') ORDER BY life, position_lsn, position_ordinal";
    assert_eq!(scene.sql.column(open)[..2], ["1", "2"]);
    ignore(0);
    scene.insert("K", 1);
    until("all arrived", 60, || {
        (seqs(&scene, "K").last() == Some(&7)).then_some(())
    });
    assert_eq!(seqs(&scene, "K"), [1, 2, 4, 6, 7]);
}

#[test]
fn dead_letters_keep_their_order_when_a_repeat_is_given_up_half_way() {
    let ways: [&[&[&str]]; 2] = [
        &[&["uninstall", "--yes"], &["init"]],
        &[&["recover", "--accept-gap"]],
    ];
    for commands in ways {
        let scene = Scene::new();
        let mut walpost = scene.ready(1);
        walpost.set("dead_letters.retry_after", Vec::<String>::new());
        let mut run = scene.started(&walpost);
        scene.insert_row(&[("aggregate_id", "'K'"), ("headers", "'[1]'")]);
        scene.insert("K", 3);
        scene.wait_confirmed(60);
        run.stop(0);
        // The table was read, and the stream has repeated the first two of its four rows.
        scene.sql.run(
            "INSERT INTO walpost.backfill (slot, outbox, reason, read_to) SELECT slot, 'public.outbox', 'recover', 'FF/0' FROM walpost.slot;
             UPDATE walpost.slot SET life = life + 1; UPDATE walpost.dead_letter SET life = life + 1 WHERE id <= 2",
        );
        scene.drop_slot();
        for command in commands {
            walpost.command(command).expect(0, &[]);
        }
        // Those that had moved stay where they are, among events that are no rows.
        let last = "SELECT id FROM walpost.dead_letter WHERE life > 2 ORDER BY position_lsn";
        assert_eq!(scene.sql.column(last), ["3", "4"], "{commands:?}");
        let above = "SELECT (SELECT life FROM walpost.slot) - max(life) FROM walpost.dead_letter";
        assert!(scene.sql.number(above) > 0, "{commands:?}");
        let _run = scene.started(&walpost);
        scene.insert("K", 1);
        scene.sql.run("SELECT walpost.ignore(1, 'not wanted')");
        scene.wait_records(4);
        let arrived = seqs(&scene, "K");
        assert!(arrived.is_sorted(), "{commands:?}: {arrived:?}");
    }
}

#[test]
fn a_column_is_added_while_rows_wait_and_the_application_goes_on_writing() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    scene.insert_row(&[("aggregate_type", "'late'")]);
    // A role's limits end nothing.
    for limit in ["statement_timeout", "idle_session_timeout"] {
        scene.publisher_setting(limit, "'1s'");
    }
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
    let mut run = stands(&scene, &walpost);
    let idle = format!(
        "SELECT 1 FROM pg_stat_activity WHERE application_name = 'walpost:{}' AND backend_type = 'client backend'
           AND state = 'idle' AND state_change < now() - interval '1.5s'",
        scene.tag
    );
    until("a session is idle beyond the limit", 60, || {
        scene.sql.column(&idle).pop()
    });
    scene
        .sql
        .run("SET lock_timeout = '5s'; ALTER TABLE public.outbox ADD COLUMN note text");
    scene.insert("a", 1);
    scene.create_topic("late", 1, &[]);
    until("the slot is read", 60, || scene.slot()?.active_pid);
    run.assert_alive();
    scene.judge(4);
}

/// The time is all that could tell them apart, and it doesn't.
#[test]
fn a_row_that_shares_all_but_its_content_with_a_dead_letter_is_not_taken_for_it() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{}'\norder_by = 'occurred_at'\n[outbox.columns]\nevent_id = false\n",
        scene.topic("{aggregate_type}")
    ));
    walpost.command(&["init"]).expect(0, &[]);
    let time = ("occurred_at", "'2026-01-02 03:04:05+00'");
    scene.insert_row(&[time, ("headers", "'[1]'")]);
    let mut run = scene.started(&walpost);
    until("the dead letter", 60, || {
        (scene.sql.number("SELECT count(*) FROM walpost.dead_letter") == 1).then_some(())
    });
    run.stop(0);
    scene.insert_row(&[time, ("aggregate_id", "'other'")]);
    scene.drop_slot();
    walpost
        .command(&["recover"])
        .expect(0, &["can be published out of order"]);
    let _run = scene.started(&walpost);
    assert_eq!(scene.records().len(), 1);
}

#[test]
fn a_table_that_is_being_rewritten_is_not_taken_for_an_empty_one() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert("a", 10);
    let other = Sql::new(scene.server.superuser(&scene.tag));
    // To a snapshot from before the commit, the new table has no row.
    other.run(
        "BEGIN; ALTER TABLE public.outbox ALTER COLUMN aggregate_version TYPE integer USING 1",
    );
    let count = || {
        block_on(async {
            let client = connect(&scene.server.superuser(&scene.tag))
                .await
                .expect("a connection");
            let name = TableName::parse("public.outbox").expect("a name");
            assert!(
                read_only::begin(&client, &name)
                    .await
                    .expect("a table")
                    .is_some()
            );
            let count = "SELECT count(*) FROM public.outbox";
            let row = client.query_one(count, &[]).await.expect("a count");
            row.get::<_, i64>(0)
        })
    };
    thread::scope(|threads| {
        let counted = threads.spawn(count);
        until("the reader waits for the table", 60, || {
            let waits =
                "SELECT 1 FROM pg_locks WHERE NOT granted AND relation = 'public.outbox'::regclass";
            other.value(waits)
        });
        other.run("COMMIT");
        assert_eq!(counted.join().expect("a count"), 10);
    });
}

#[test]
fn the_letter_of_a_row_of_the_table_tells_no_position() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let bad = scene.insert_row(&[("headers", "'[1]'")]);
    let mut walpost = scene.walpost();
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    run.stop(0);
    // It can be mapped without its headers.
    walpost.outbox(format!("[[outbox]]\ntable = \"public.outbox\"\ntopic = \"{}\"\n[outbox.columns]\nheaders = false\n", scene.topic("order")));
    let _run = scene.started(&walpost);
    walpost
        .command(&["dead-letters", "replay", "--all"])
        .expect(0, &[]);
    let released = &scene.wait_records(1)[0];
    assert_eq!(released.event_id(), bad);
    assert_eq!(released.header("walpost_replay"), Some("dead-letter"));
    assert_eq!(released.header("wal_position"), None);
}

#[test]
fn a_row_of_a_configured_child_is_not_published_as_its_parents_too() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.insert("a", 1);
    scene.sql.run(&format!(
        "SET ROLE {}; CREATE TABLE child () INHERITS (outbox); RESET ROLE;
         INSERT INTO child (seq, aggregate_type, event_type) VALUES (1, 'order', 'T')",
        scene.server.publisher_name()
    ));
    let mut walpost = scene.walpost();
    walpost.tables(&["public.outbox", "public.child"]);
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    assert_eq!(scene.records().len(), 2);
}
