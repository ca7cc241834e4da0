//! The fences of `SlotStore`: what a publisher writes applies only with the current epoch.

use walpost::{
    core::{Note, Progress, wal::position::Lsn},
    postgres::slot::store::{BackfillFence, SlotStore, StreamEnd, TakeOver},
};

use crate::harness::{Scene, block_on, sql::connect};

/// All that a transition can write.
const STATE: &str = "SELECT concat((SELECT json_agg(s) FROM walpost.slot s), (SELECT json_agg(b) FROM walpost.backfill b),
    (SELECT json_agg(p) FROM walpost.passed p), (SELECT json_agg(t) FROM walpost.timeline t), (SELECT last_value FROM public.note))";

#[test]
fn a_publishers_transition_changes_something_with_its_epoch_and_nothing_with_a_stale_one() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert("a", 1);
    let init = scene.walpost().command(&["init", "--include-existing"]);
    init.expect(0, &[]);
    let sql = &scene.sql;
    sql.run("CREATE SEQUENCE public.note");
    let client = block_on(connect(&scene.server.superuser(&scene.tag))).expect("a connection");
    let store = SlotStore::new(&client, &scene.tag);
    let check = |name: &str, transition: &dyn Fn(i64)| {
        let epoch = sql.number("SELECT epoch FROM walpost.slot");
        let before = sql.value(STATE);
        transition(epoch - 1);
        assert_eq!(sql.value(STATE), before, "{name} with a stale epoch");
        transition(epoch);
        assert_ne!(sql.value(STATE), before, "{name} with the current epoch");
    };
    let start = scene.confirmed();
    let at = |bytes: u64| Lsn::new(start.bytes() + bytes);

    check("take_over", &|after| {
        let claim = TakeOver {
            stands: start,
            after,
            outboxes: "{}".into(),
            takes_messages: false,
            hosts: Vec::new(),
            may_note: false,
            is_exactly_once: false,
        };
        block_on(store.take_over(&claim)).unwrap();
    });
    sql.run("UPDATE walpost.slot SET noted_in = 'public.note', noted_epoch = epoch");
    check("note_settled", &|epoch| {
        block_on(store.note_settled(epoch, at(10))).unwrap()
    });
    check("record_progress", &|epoch| {
        let note = Note {
            epoch,
            pid: 0,
            settled: None,
            progress: Some(Progress {
                confirmed: at(10),
                committed_at: None,
            }),
            reserve: Some(at(100)),
            horizon: false,
            entries: Vec::new(),
        };
        block_on(store.record_progress(&note)).unwrap()
    });
    check("record_loss", &|epoch| {
        block_on(store.record_loss(epoch, at(100), at(90))).unwrap()
    });
    let end = |epoch, confirmed| StreamEnd {
        epoch,
        timeline: 1,
        confirmed,
    };
    check("release_unverified", &|epoch| {
        block_on(store.release_unverified(end(epoch, at(80)))).unwrap()
    });
    check("release", &|epoch| {
        block_on(store.release(end(epoch, at(70)), None)).unwrap()
    });
    check("halt", &|epoch| {
        block_on(store.halt(epoch, "a test")).unwrap()
    });

    let requested_at = sql.value("SELECT requested_at FROM walpost.backfill");
    let fence = |epoch| BackfillFence {
        epoch,
        outbox: "public.outbox".into(),
        requested_at: requested_at.clone().expect("a request"),
    };
    check("begin_backfill", &|epoch| {
        block_on(store.begin_backfill(epoch, "public.outbox")).unwrap();
    });
    check("record_backfill_range", &|epoch| {
        block_on(store.record_backfill_range(&fence(epoch), Some("1"), Some("2"), 2)).unwrap();
    });
    check("record_backfill_progress", &|epoch| {
        block_on(store.record_backfill_progress(&fence(epoch), "[\"1\"]", 1)).unwrap();
    });
    check("finish_backfill", &|epoch| {
        block_on(store.finish_backfill(&fence(epoch))).unwrap();
    });
}
