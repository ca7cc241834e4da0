//! What a server makes of the statements by which a publisher owns its slot; no publisher runs here.

use std::{thread, time::Duration};

use tokio::time::timeout;
use walpost::{
    config::Config,
    core::{
        SlotNews,
        dead_letter::messages::{
            DeadLetterBody, Fault, KeyTake, RedeliveryFailure, SlotOwner, TableGroups, Take, Write,
        },
        ledger::{ConfirmedLsn, Ledger},
        record::{relations::Relations, stored::LogPosition},
        wal::position::{Lsn, Position},
    },
    dead_letters::store::{self, BytesMoved, OutboxSource, OutboxTables, StoreError},
    os::env::{Env, Secret},
    postgres::{
        client::conninfo::ConnInfo,
        replication::session::ReplicationSession,
        slot::{
            facts::Names,
            monitor::{Monitor, Refresh, StreamEnd, TakeOver},
        },
    },
};

use crate::harness::{Scene, Walpost, block_on, sql::Sql, sql::connect, until};

fn monitor(walpost: &Walpost) -> Monitor {
    watch_and_refresh(walpost).0
}

/// With the way by which `/api/status` asks.
fn watch_and_refresh(walpost: &Walpost) -> (Monitor, Refresh) {
    let text = std::fs::read_to_string(walpost.file()).expect("the configuration");
    let config: Config = toml::from_str(&text).expect("a configuration");
    let info = ConnInfo::resolve(&config.postgres, &Env::default()).expect("an address");
    let names = Names::of(&config).expect("names");
    block_on(async { Monitor::spawn(info, names, Box::new(|_| {})) })
}

/// A position as a publisher confirms it.
fn settled(end: Lsn) -> ConfirmedLsn {
    let mut ledger = Ledger::new(1, 1);
    ledger.restart(Lsn::ZERO, Lsn::new(u64::MAX));
    ledger.keepalive(end);
    ledger.progress_mut().verify_to(Some(end));
    ledger.progress_mut().replicate_to(Some(end));
    ledger.confirmed().expect("a position")
}

/// All letters of this key, wherever they are.
fn all_of_key_k(topic: &str) -> Take {
    Take {
        tables: TableGroups::default(),
        keys: vec![KeyTake {
            topic: topic.into(),
            key: b"k".to_vec(),
            below: LogPosition {
                generation: 1,
                position: Position {
                    commit: Lsn::new(u64::MAX),
                    ordinal: 0,
                },
            },
            max_rows: 10,
            max_bytes: 1000,
        }],
        max_bytes: 1000,
        except: Vec::new(),
    }
}

#[test]
fn only_the_next_epoch_takes_a_slot_over_and_moves_it() {
    let scene = Scene::new();
    let walpost = scene.walpost();
    walpost.init();
    let mut monitor = monitor(&walpost);
    let epoch = || scene.sql.number("SELECT epoch FROM walpost.slot");
    let (first, stands) = (epoch(), scene.confirmed());

    // Another publisher took the slot over since we looked.
    let claim = |after| TakeOver {
        stands,
        after,
        outboxes: "{}".into(),
        takes_messages: false,
        hosts: Vec::new(),
        may_note: false,
        is_exactly_once: false,
    };
    let late = block_on(monitor.take_over(claim(first - 1)));
    let text = format!("{late:?}");
    assert!(text.contains("another publisher"), "{text}");
    assert_eq!(epoch(), first);
    let taken = block_on(monitor.take_over(claim(first)));
    assert!(matches!(taken, Ok(epoch) if epoch == first + 1));

    // Who takes it over has its lock, and compares where it stands with what he knows.
    scene.insert("a", 1);
    let to = settled(scene.current_lsn());
    let mut advance = |epoch| block_on(monitor.advance(epoch, to));
    let next = Sql::new(scene.server.superuser(&scene.tag));
    next.run(&format!(
        "BEGIN; SELECT pg_advisory_xact_lock(hashtext('walpost.slot'), hashtext('{}'))",
        scene.tag
    ));
    thread::scope(|scope| {
        let late = scope.spawn(|| advance(first + 1));
        until("it waits for the lock", 20, || {
            let waits = "SELECT 1 FROM pg_locks l JOIN pg_database d ON d.oid = l.database
                WHERE l.locktype = 'advisory' AND NOT l.granted AND d.datname = current_database()";
            scene.sql.value(waits)
        });
        next.run("UPDATE walpost.slot SET epoch = epoch + 1; COMMIT");
        assert!(matches!(late.join(), Ok(Ok(()))));
    });
    assert_eq!(scene.confirmed(), stands);
    assert!(matches!(advance(first + 2), Ok(())));
    assert!(scene.confirmed() >= to.lsn());

    // Of a slot that is made again nobody has an epoch yet.
    walpost.command(&["uninstall", "--yes"]).expect(0, &[]);
    walpost.init();
    assert!(epoch() > first + 2, "{} and {first}", epoch());
}

fn failure(id: i64, holds: bool) -> Write {
    Write::Fail(Box::new(RedeliveryFailure {
        id,
        attempts: 0,
        spends: true,
        fault: Fault::event("X", "too large".into()),
        retry_after: None,
        holds,
    }))
}

/// Without waiting for anybody's lock.
fn soon<T>(answer: impl Future<Output = Result<T, StoreError>>) -> T {
    let answer = block_on(async { timeout(Duration::from_secs(60), answer).await });
    answer.expect("it waits for a lock").expect("an answer")
}

#[test]
fn a_letter_that_is_taken_is_on_its_way_and_one_that_is_locked_keeps_nobody_waiting() {
    let scene = Scene::new();
    scene.walpost().init();
    let topic = scene.topic("order");
    let letter = |position: u32, status: &str| {
        scene.sql.number(&format!(
            r#"INSERT INTO walpost.dead_letter (slot, life, outbox, event_id, position_lsn, position_ordinal, committed_at, topic, key, headers, record_ms, status)
             VALUES ('{}', 1, 'public.outbox', 'e{position}', '0/{position}', 1, '2026-01-02 03:04:05+00', '{topic}', 'k', '[]', 1, '{status}') RETURNING id"#,
            scene.tag
        ))
    };
    let id = letter(10, "held");
    let owner = SlotOwner {
        slot: scene.tag.clone(),
        epoch: scene.sql.number("SELECT epoch FROM walpost.slot"),
        timeline: 1,
        generation: 1,
    };
    let take = all_of_key_k(&topic);
    let moved = BytesMoved::new(Duration::from_secs(10));
    let mut client = block_on(connect(&scene.server.superuser(&scene.tag))).expect("a connection");

    // The epoch alone is not enough.
    let elsewhere = SlotOwner {
        timeline: 2,
        ..owner.clone()
    };
    let refused = block_on(store::take(&mut client, &elsewhere, &take, &moved));
    assert!(matches!(refused, Err(store::StoreError::Fenced)));

    let operator = Sql::new(scene.server.superuser(&scene.tag));
    operator.run(&format!(
        "BEGIN; SELECT FROM walpost.dead_letter WHERE id = {id} FOR UPDATE"
    ));
    let taken = soon(store::take(&mut client, &owner, &take, &moved)).remove(0);
    assert_eq!((taken.letters.len(), taken.left), (0, 1));
    operator.run("ROLLBACK");
    let taken = soon(store::take(&mut client, &owner, &take, &moved)).remove(0);
    assert_eq!((taken.letters.len(), taken.left), (1, 0));
    let ignored = format!("SELECT walpost.ignore({id}, 'late')");
    assert!(scene.sql.try_rows(&ignored).is_err(), "it may have arrived");

    // Nor does a letter that fails wait for those behind it.
    let held = letter(20, "held");
    operator.run(&format!(
        "BEGIN; SELECT FROM walpost.dead_letter WHERE id = {held} FOR UPDATE"
    ));
    soon(store::write(
        &mut client,
        &owner,
        &[failure(id, true)],
        false,
        &moved,
    ));
    operator.run("ROLLBACK");

    // An event that is sent once more and fails is found again by the next attempt.
    scene.sql.run("SELECT walpost.resend('e99')");
    let resent = "FROM walpost.dead_letter WHERE event_id = 'e99'";
    let failed = failure(scene.sql.number(&format!("SELECT id {resent}")), false);
    soon(store::write(&mut client, &owner, &[failed], false, &moved));
    let now = scene.sql.value(&format!(
        "SELECT concat_ws(' ', status, error_class, error_code) {resent}"
    ));
    assert_eq!(now.as_deref(), Some("dead resend X"));
}

#[test]
fn closed_letters_are_kept_for_their_time_and_found_when_their_events_are_sent_once_more() {
    let scene = Scene::new();
    scene.walpost().init();
    let owner = SlotOwner {
        slot: scene.tag.clone(),
        epoch: scene.sql.number("SELECT epoch FROM walpost.slot"),
        timeline: 1,
        generation: 1,
    };
    let moved = BytesMoved::new(Duration::from_secs(10));
    let mut client = block_on(connect(&scene.server.superuser(&scene.tag))).expect("a connection");
    // Rows of 40 days ago that could not be mapped, and are gone from the table.
    scene.sql.run(&format!(
        r#"INSERT INTO walpost.dead_letter (slot, life, outbox, event_id, position_lsn, position_ordinal, committed_at, topic, key, raw, status)
         SELECT '{}', 1, 'public.outbox', status, '0/1', n, now() - interval '40 days', 't', 'k', '{{"headers": "[1]"}}', status
         FROM unnest(ARRAY['ignored', 'held']) WITH ORDINALITY s (status, n)"#,
        scene.tag
    ));

    let sources = [OutboxSource {
        outbox: "public.outbox".into(),
        schema: "public".into(),
        table: "outbox".into(),
        event_id: Some("event_id".into()),
        order_by: "seq".into(),
        condition: None,
        is_read_unasked: false,
    }];
    // From now on an index is used wherever one serves.
    block_on(client.batch_execute("SET enable_seqscan = off")).expect("a setting");
    let published = scene.insert("a", 1).remove(0);
    for event in [published.as_str(), "ignored"] {
        scene.sql.run(&format!("SELECT walpost.resend('{event}')"));
        let id = scene.sql.number("SELECT max(id) FROM walpost.dead_letter");
        let mut found = soon(store::fetch(&mut client, &owner, &[id], 1000, &moved));
        let letter = &mut found[0];
        soon(store::find_event(
            &client,
            OutboxTables {
                sources: &sources,
                info: &conninfo(&scene, ""),
            },
            &Relations::new(Vec::new()),
            &owner.slot,
            letter,
            &moved,
        ));
        assert!(
            matches!(letter.body, DeadLetterBody::Row { .. }),
            "{letter:?}"
        );
    }

    // The one that was held is published only now.
    let take = all_of_key_k("t");
    let taken = soon(store::take(&mut client, &owner, &take, &moved)).remove(0);
    let id = taken.letters[0].id;
    let resolve = [Write::Resolve { id }];
    soon(store::write(&mut client, &owner, &resolve, false, &moved));
    // As of events that cannot come again.
    scene
        .sql
        .run("UPDATE walpost.dead_letter SET position_lsn = NULL");
    let month = Duration::from_secs(30 * 86_400);
    let tables = OutboxTables {
        sources: &[],
        info: &conninfo(&scene, ""),
    };
    soon(store::retire(&mut client, &owner, tables, month, 0));
    let left = "SELECT event_id FROM walpost.dead_letter WHERE status IN ('resolved', 'ignored')";
    assert_eq!(scene.sql.column(left), ["held"]);

    // A session tells what it did when it ends.
    drop(client);
    let scans =
        "SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'outbox_event_id_key'";
    until("the event's row was found by its index", 10, || {
        (scene.sql.number(scans) > 0).then_some(())
    });
}

/// A request to `/api/status` may be the first to notice, and a notification be missed meanwhile.
#[test]
fn a_lost_side_connection_is_told_whoever_notices_it() {
    let scene = Scene::new();
    let walpost = scene.walpost();
    walpost.init();
    let (mut monitor, refresh) = watch_and_refresh(&walpost);
    block_on(monitor.facts()).expect("a connection");
    scene.sql.run(&format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'walpost:{}'",
        scene.tag
    ));
    block_on(refresh.facts());
    let told = block_on(async { timeout(Duration::from_secs(20), monitor.news()).await });
    let is_told = matches!(
        told,
        Ok((false, SlotNews::Reconnected | SlotNews::Unknown(_)))
    );
    assert!(is_told, "{told:?}");
}

#[test]
fn what_is_asked_in_a_flood_of_notifications_is_done() {
    let scene = Scene::new();
    let walpost = scene.walpost();
    walpost.init();
    let mut monitor = monitor(&walpost);
    block_on(monitor.facts()).expect("a connection");
    scene.sql.run(&format!(
        "SELECT pg_notify('walpost.slot', '{} 99' || g) FROM generate_series(1, 300) g",
        scene.tag
    ));
    let recorded = block_on(monitor.record_missed(Lsn::new(1)));
    assert!(recorded.is_ok(), "{recorded:?}");
}

/// After a backup was restored, epochs count on from its own: the next publisher's may have been ours before, with
/// positions of a log that is gone.
#[test]
fn a_standby_writes_no_position_over_that_of_the_publisher_before_it() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    let mut monitor = monitor(&walpost);
    block_on(monitor.facts()).expect("a healthy slot");
    run.stop(0);
    let stands = "SELECT confirmed_lsn, reserved_lsn FROM walpost.slot";
    let before = scene.sql.rows(stands);
    let epoch = scene.sql.number("SELECT epoch FROM walpost.slot");
    let end = StreamEnd {
        epoch,
        timeline: 1,
        confirmed: Lsn::new(u64::MAX >> 1),
    };
    block_on(monitor.release(end)).expect("no error");
    assert_eq!(scene.sql.rows(stands), before);
}

fn conninfo(scene: &Scene, parameters: &str) -> ConnInfo {
    let url = Secret::new(format!("{}{parameters}", scene.server.url(&scene.tag)));
    ConnInfo::new(Some(&url), None, Duration::from_secs(60), &Env::default()).expect("an address")
}

#[test]
fn the_stream_inherits_no_timeout_that_was_set_for_other_programs_on_every_version() {
    let scene = Scene::new();
    scene.publisher_setting("wal_sender_timeout", "0");
    if scene.sql.number("SHOW server_version_num") >= 170_000 {
        scene.publisher_setting("transaction_timeout", "'1h'");
    }
    let minute = Duration::from_secs(60);
    for (parameters, expected) in [
        ("", Some(minute)),
        ("?options=-cwal_sender_timeout%3D0", None),
    ] {
        let info = conninfo(&scene, parameters);
        let mut session =
            block_on(ReplicationSession::open(&info, "walpost:test", minute)).unwrap();
        assert_eq!(
            block_on(session.ensure_wal_sender_timeout()).unwrap(),
            expected
        );
        let limited = "SELECT 1 WHERE current_setting('transaction_timeout', true) <> '0'";
        assert!(block_on(session.query(limited)).unwrap().is_empty());
    }
}
