//! With `guarantee = "exactly-once"` a `read_committed` reader sees each event once, or the log says why not.

mod brokers;
mod client;
mod markers;
mod progress;
mod rights;

use std::{collections::HashSet, time::Duration};

use serde_json::json;

use crate::harness::{Run, Scene, Walpost, proxy::Proxy, registry::Registry, sql::quote, until};

const DOUBT: &str = "may arrive twice";

fn once(scene: &Scene) -> Walpost {
    let mut walpost = scene.walpost();
    walpost.set("delivery.guarantee", "exactly-once");
    walpost
}

/// A slot's topic of receipts, which is deleted when this is dropped.
struct Receipts<'a> {
    scene: &'a Scene,
    topic: String,
}

impl<'a> Receipts<'a> {
    /// `suffix`: what follows the scene's tag in the slot's name.
    fn of(scene: &'a Scene, suffix: &str) -> Self {
        let topic = format!("walpost.receipts.{0}.{0}{suffix}", scene.tag);
        Receipts { scene, topic }
    }
}

impl Drop for Receipts<'_> {
    fn drop(&mut self) {
        self.scene.kafka.delete(std::slice::from_ref(&self.topic));
    }
}

/// Returns the statement for a row of another topic. While that is missing, the row holds the slot, and each new stream
/// reads all later rows again.
fn row_of(scene: &Scene, kind: &str, key: &str) -> String {
    let (kind, key) = (quote(Some(kind)), quote(Some(key)));
    scene.row(&[("aggregate_type", &kind), ("aggregate_id", &key)])
}

/// Returns a topic's event ids, once these are among them. The slot cannot tell when that is: Kafka reveals a
/// transaction only after it has acknowledged the commit.
#[track_caller]
fn read_through(scene: &Scene, kind: &str, ids: &[String]) -> Vec<String> {
    let mut tail = scene.kafka.tail(&scene.topic(kind));
    let mut missing: HashSet<_> = ids.iter().collect();
    let mut arrived = Vec::new();
    until(format_args!("the events of {kind} arrive"), 60, || {
        while tail.poll(Duration::ZERO) {}
        for record in tail.records.drain(..).filter(|it| !it.is_asked_for()) {
            let id = record.event_id().to_owned();
            missing.remove(&id);
            arrived.push(id);
        }
        missing.is_empty().then_some(())
    });
    arrived
}

/// Adds an event, which any repeat would precede. Topic `order` must then have just these events.
#[track_caller]
fn expect_next(scene: &Scene, ids: &mut Vec<String>) {
    ids.extend(scene.insert("k", 1));
    assert_eq!(read_through(scene, "order", ids), *ids);
}

/// Returns why the publisher is not ready, once that has these words.
#[track_caller]
fn wait_for_reason(walpost: &Walpost, words: &str) -> String {
    until(format_args!("/ready says {words}"), 60, || {
        let (_, body) = walpost.get("/ready")?;
        body.contains(words).then_some(body)
    })
}

#[test]
fn a_refused_timeout_is_named_with_the_setting_that_repairs_it() {
    const TIMEOUT: &str = "kafka.properties.transaction.timeout.ms";
    let scene = Scene::new();
    let _receipts = Receipts::of(&scene, "");
    scene.create_topic("order", 1, &[]);
    let mut walpost = once(&scene);
    // The brokers allow 15 minutes.
    walpost.set(TIMEOUT, 900_001).init();
    let mut ids = scene.insert("k", 1);
    let mut run = walpost.start();
    wait_for_reason(&walpost, "at most their transaction.max.timeout.ms");
    run.kill();
    let _run = walpost.set(TIMEOUT, 900_000).start();
    expect_next(&scene, &mut ids);
}

#[test]
fn a_kill_repeats_no_row_message_or_delayed_event_and_skips_no_waiting_row() {
    let (scene, registry) = (Scene::new(), Registry::start());
    let (mut walpost, _receipts) = (once(&scene), Receipts::of(&scene, ""));
    scene.create_topic("order", 1, &[]);
    walpost
        .set("outbox.messages", true)
        .set("outbox.delayed", "public.outbox_delayed")
        .init();
    if cfg!(feature = "schemas") {
        let fields = json!([{"name": "seq", "type": "long"}]);
        let schema = json!({"type": "record", "name": "Order", "fields": fields}).to_string();
        for kind in ["order", "late"] {
            let subject = format!("{}-value", scene.topic(kind));
            registry.register(&subject, json!({ "schema": schema }));
        }
        walpost
            .set("registry.url", registry.url.as_str())
            .set("outbox.format", "avro");
    }
    let (row, late) = (scene.row(&[]), row_of(&scene, "late", "waits"));
    let mut ids = scene.sql.column(&format!(
        r#"{row}; {late}; SELECT walpost.emit('order', 'k', 'T', '{{"seq": 0}}');
           INSERT INTO outbox_delayed (aggregate_type, aggregate_id, event_type, payload, due_at)
             VALUES ('order', 'k', 'T', '{{"seq": 0}}', now()) RETURNING event_id"#
    ));
    let late = [ids.remove(1)];
    let mut run = walpost.start();
    assert_eq!(read_through(&scene, "order", &ids), ids);
    run.kill();

    scene.create_topic("late", 1, &[]);
    let run = walpost.start();
    expect_next(&scene, &mut ids);
    assert_eq!(read_through(&scene, "late", &late), late);
    assert!(run.says("skipped=3") && !run.says(DOUBT));
    scene.wait_confirmed(60);
}

/// One that lived on could open a transaction, whose abort can take a committed one with it.
#[test]
fn the_transactional_producer_ends_with_its_stream() {
    let scene = Scene::new();
    let (mut walpost, _receipts) = (once(&scene), Receipts::of(&scene, ""));
    scene.create_topic("order", 1, &[]);
    let proxy = Proxy::new(scene.server.socket_address());
    let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
    walpost.set("postgres.url", url).init();
    let (run, mut ids) = (walpost.start(), Vec::new());
    let wait_for_producers = |count: usize| {
        until(format_args!("{count} producers are left"), 30, || {
            (run.threads_named("kafka-reports") == count).then_some(())
        })
    };
    expect_next(&scene, &mut ids);
    wait_for_producers(2);

    proxy.refuse();
    // The probe producer stays.
    wait_for_producers(1);
    proxy.forward();
    expect_next(&scene, &mut ids);
}

#[test]
fn shards_and_groups_each_have_their_own_receipts() {
    let scene = Scene::new();
    // Shards need row filters.
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        return;
    }
    let kinds = ["order", "order.copy"];
    scene.create_topics(kinds.into_iter().map(String::from));
    let slots = ["_shard_1_of_2", "_shard_2_of_2", "_copy"];
    let _receipts = slots.map(|suffix| Receipts::of(&scene, suffix));
    let mut walposts = slots.map(|_| once(&scene));
    walposts[0].set("postgres.shard", "1/2").init();
    walposts[1].set("postgres.shard", "2/2").init();
    walposts[2]
        .set("postgres.group", "copy")
        .set("postgres.slot", format!("{}_copy", scene.tag))
        .set("outbox.topic", scene.topic("{aggregate_type}.copy"))
        .init();
    // In one transaction, so that both shards have events at the same positions.
    let write = |kind| {
        let rows = (0..12).map(|key| row_of(&scene, kind, &format!("key-{key}")));
        scene.sql.column(&rows.collect::<Vec<_>>().join("; "))
    };
    write("late");
    let mut ids = Vec::new();
    for is_first in [true, false] {
        ids.extend(write("order"));
        let runs = walposts.each_ref().map(Walpost::start);
        for kind in kinds {
            assert_eq!(read_through(&scene, kind, &ids).len(), ids.len());
        }
        for mut run in runs {
            run.kill();
            assert_eq!(run.says(DOUBT), is_first);
            assert!(is_first || !run.says("skipped=0"));
        }
    }
}

#[test]
fn neighbours_of_refused_records_arrive_once_and_so_does_a_dead_letter_whose_outcome_is_lost() {
    const LIMIT: &str = "max.message.bytes";
    let scene = Scene::new();
    let (mut walpost, _receipts) = (once(&scene), Receipts::of(&scene, ""));
    scene.create_topic("order", 1, &[(LIMIT, "20000")]);
    walpost
        .set("outbox.on_poison", "hold-key")
        .set("kafka.properties.linger.ms", 50)
        .init();
    let rows = [
        scene.rows("k", 5, 0),
        scene.rows("released", 1, 30_000),
        scene.rows("k", 5, 0),
        scene.rows("large", 1, 30_000),
        scene.rows("k", 5, 0),
    ];
    let mut ids = scene.sql.column(&rows.join("; "));
    let (large, released) = (ids.remove(11), ids.remove(5));
    let mut run = walpost.start();
    expect_next(&scene, &mut ids);
    scene.wait_confirmed(60);
    let open = || {
        scene.sql.column(
            "SELECT event_id FROM walpost.dead_letter WHERE status <> 'resolved' ORDER BY position_ordinal",
        )
    };
    assert_eq!(open(), [released.as_str(), large.as_str()]);

    scene
        .kafka
        .configure(&scene.topic("order"), &[(LIMIT, "100000")]);
    scene.sql.run(
        "CREATE FUNCTION public.fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
         CREATE TRIGGER fail BEFORE UPDATE ON walpost.dead_letter FOR EACH ROW WHEN (NEW.status = 'resolved')
           EXECUTE FUNCTION public.fail()",
    );
    // A partition learns of its new settings a moment after its broker, and may refuse the record once more.
    let mut tail = scene.kafka.tail(&scene.topic("order"));
    until("the dead letter arrives", 60, || {
        let _ = scene.sql.try_rows(&format!(
            "SELECT walpost.replay(id) FROM walpost.dead_letter WHERE event_id = '{released}' AND status IN ('dead', 'pending')"
        ));
        while tail.poll(Duration::ZERO) {}
        (tail.records.len() > ids.len()).then_some(())
    });
    run.kill();
    assert_eq!(open().len(), 2);
    scene.sql.run("DROP TRIGGER fail ON walpost.dead_letter");

    let run = walpost.start();
    until("the dead letter is resolved", 60, || {
        (open() == [large.as_str()]).then_some(())
    });
    ids.push(released);
    expect_next(&scene, &mut ids);
    assert!(!run.says(DOUBT));
}

#[test]
fn a_doubt_is_announced_and_repeats_all_events_since_the_slots_position() {
    let scene = Scene::new();
    let (walpost, receipts) = (once(&scene), Receipts::of(&scene, ""));
    let plain = scene.ready(1);
    scene.sql.run(&row_of(&scene, "late", "waits"));
    let (mut ids, mut arrived) = (Vec::new(), Vec::new());
    let mut repeat_all = |walpost: &Walpost| -> Run {
        ids.extend(scene.insert("k", 2));
        let (mut run, before) = (walpost.start(), arrived.len());
        arrived = read_through(&scene, "order", &ids);
        run.kill();
        let new = &arrived[before..];
        assert!(ids.iter().all(|id| new.contains(id)), "{new:?} of {ids:?}");
        run
    };
    let expect_doubt = |run: Run, cause| assert!(run.says(DOUBT) && run.says(cause), "{cause}");

    expect_doubt(repeat_all(&walpost), "first start");
    expect_doubt(repeat_all(&plain), "this publisher lacks");
    expect_doubt(repeat_all(&walpost), "the mode was off");
    let stranger = client::producer(&scene.brokers, &scene.tag);
    client::begin_with(&stranger, &receipts.topic, "hello");
    client::commit(&stranger).expect("commit");
    // Only now is the record certain to be visible.
    client::producer(&scene.brokers, &scene.tag);
    expect_doubt(repeat_all(&walpost), "is no receipt");

    let run = walpost.start();
    expect_next(&scene, &mut arrived);
    assert!(!run.says(DOUBT));
}

#[test]
fn the_stream_follows_a_backfill_and_is_not_fenced_by_a_replay() {
    let scene = Scene::new();
    let (walpost, _receipts) = (once(&scene), Receipts::of(&scene, ""));
    scene.create_topic("order", 1, &[]);
    scene.create_table("jsonb");
    let mut ids = scene.insert("k", 3);
    let init = ["init", "--include-existing", "--detach"];
    walpost.command(&init).expect(0, &[]);
    let mut run = walpost.start();
    // An earlier row could be in both backfill and stream.
    run.wait_says("replication started", 60);
    expect_next(&scene, &mut ids);
    assert!(run.says(DOUBT) && run.says("rows of a backfill"));

    let topic = scene.topic("order");
    let end = || until("the topic's end", 60, || scene.kafka.count(&topic));
    let before = end();
    let replay = ["replay", "--table", "outbox", "--from-seq", "1"];
    walpost.command(&replay).expect(0, &[]);
    assert_eq!(
        end() - before,
        4,
        "the records, and no transaction's marker"
    );
    expect_next(&scene, &mut ids);
    assert!(!run.says("fenced"));
    run.stop(0);
}

#[test]
fn a_closed_idle_connection_is_no_warning_and_no_doubt() {
    let scene = Scene::new();
    let (mut walpost, _receipts) = (once(&scene), Receipts::of(&scene, ""));
    scene.create_topic("order", 1, &[]);
    walpost.set("kafka.properties.connections.max.idle.ms", "7000");
    walpost.set("kafka.properties.debug", "broker").init();
    walpost.environment("WALPOST_LOG_LEVEL", "debug");
    let (run, mut ids) = (scene.started(&walpost), Vec::new());
    expect_next(&scene, &mut ids);
    scene.wait_confirmed(60);
    let before = run.log().len();
    until("the coordinator's idle connection is closed", 60, || {
        let is_closed =
            |line: &str| line.contains("TxnCoordinator") && line.contains("max idle time");
        run.log()[before..].lines().any(is_closed).then_some(())
    });
    assert_eq!(walpost.ready(), Some(200));
    expect_next(&scene, &mut ids);
    scene.wait_confirmed(60);
    let log = run.log();
    assert_eq!(
        log[before..].lines().find(|line| line.contains(" WARN ")),
        None
    );
}
