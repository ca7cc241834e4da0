//! The manual's way to another number of shards, and what happens when a step is left out.

use super::{base, drain, findings, judged, publish, shards, start, write};
use crate::harness::{
    Run, Scene, Walpost,
    load::{Kind, Load, Plan},
};

/// Follows the manual's steps, and returns the new publishers.
fn change(old: &[Walpost], mut old_runs: Vec<Run>, new: &[Walpost]) -> Vec<Run> {
    for shard in new {
        shard.init();
    }
    let mut runs: Vec<_> = new.iter().map(Walpost::start).collect();
    drain(old);
    for run in &mut runs {
        run.wait_says("is published by another walpost", 60);
    }
    for run in &mut old_runs {
        assert!(runs.iter().all(|run| !run.says("replication started")));
        run.stop(0);
    }
    new.iter().for_each(Walpost::wait_ready);
    drain(new);
    for shard in old {
        shard.command(&["uninstall", "--yes"]).expect(0, &[]);
    }
    runs
}

#[test]
fn from_none_to_two_to_three_and_back_under_load_nothing_is_lost() {
    let scene = Scene::new();
    let Some(base) = base(&scene) else { return };
    scene.create_topic("order", 2, &[]);
    let mut old = shards(&base, 1);
    old[0].init();
    let mut runs = start(&old);
    let plan = Plan {
        writers: 2,
        pause: 20,
        kinds: &[Kind::Plain, Kind::Multi, Kind::Rollback],
        types: &[("order", 100)],
        ..Plan::default()
    };
    let load = Load::start(&scene, &plan);
    for count in [2, 3, 1] {
        let new = shards(&base, count);
        runs = change(&old, runs, &new);
        old = new;
    }
    load.stop();
    drain(&old);
    judged(&scene);
    let begins =
        "SELECT count(detail ->> 'begins') FROM walpost.audit_log WHERE verb = 'hand-over'";
    assert_eq!(scene.sql.number(begins), 3);
    let slots =
        "SELECT slot_name::text FROM pg_replication_slots WHERE database = current_database()";
    assert_eq!(scene.sql.column(slots), [scene.tag.as_str()]);
}

#[test]
fn new_shards_wait_until_they_can_overtake_nothing() {
    let scene = Scene::new();
    let Some(base) = base(&scene) else { return };
    scene.create_topic("order", 1, &[]);
    let (old, new) = (shards(&base, 1), shards(&base, 2));
    old[0].init();
    write(&scene);
    let poison = [("aggregate_id", "'bad'"), ("aggregate_type", "'no topic'")];
    let poison = scene.insert_row(&poison);
    new[0].init();
    write(&scene);
    let mut first = new[0].start();
    first.wait_says("shard 2/2 is not initialised", 60);
    new[1].init();
    write(&scene);
    first.wait_says("must first publish everything", 60);
    assert_eq!(findings(&old[0]), ["fail shard.doubled"]);
    assert!(scene.records().is_empty());
    // Not the last ones, which the new shards have too.
    let uninstall = old[0].command(&["uninstall", "--yes"]);
    uninstall.expect(4, &["49 events", "--force"]);

    let mut runs = start(&old);
    drain(&old);
    runs[0].stop(0);
    first.wait_says("has open dead letter", 60);
    let state = || new[0].command(&["find", &poison, "--json"]).json()["state"].clone();
    assert_eq!(state(), "dead_letter");
    let ignore = ["dead-letters", "ignore", "1", "--reason", "a test"];
    old[0].command(&ignore).expect(0, &[]);
    assert_eq!(state(), "ignored");
    let with_letter = |shard: &Walpost| {
        shard.command(&["audit", "--json"]).json()["outboxes"][0]["with_letter"].as_u64()
    };
    assert_eq!(new.iter().map(with_letter).sum::<Option<u64>>(), Some(1));
    new[0].wait_ready();
    let _second = start(&new[1..]);
    write(&scene);
    drain(&new);
    let delete = format!("DELETE FROM outbox WHERE event_id = '{poison}'");
    scene.sql.run(&delete);
    assert_eq!(judged(&scene).repeats, 0);
    old[0]
        .command(&["uninstall", "--yes"])
        .expect(0, &["other slots have the events"]);
    for line in ["init", "dead-letters list", "uninstall --yes"] {
        let said = base.command(&Vec::from_iter(line.split(' ')));
        said.expect(4, &["exists only as shards 1/2, 2/2"]);
    }

    // The same shard under another name.
    let mut double = new[1].twin();
    double.set("postgres.slot", format!("{}b", scene.tag));
    double.init().expect(0, &["shard 2/2 has several slots"]);
    let mut third = double.start();
    third.wait_says("is published by another walpost", 60);
}

/// With another `where` the new slots overlap the old one, and do not continue its coverage.
#[test]
fn a_wider_condition_repeats_no_ignored_event_and_removes_no_unpublished_row() {
    let scene = Scene::new();
    let Some(mut base) = base(&scene) else { return };
    scene.create_topic("order", 1, &[]);
    base.set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "")
        .set("cleanup.where_is_constant", true)
        .set("outbox.where", "event_type = 'T'");
    let mut old = shards(&base, 1);
    old[0].set("outbox.topic", "{aggregate_id}");
    old[0].init();
    scene.insert_row(&[("event_type", "'U'")]);
    base.set("outbox.where", "event_type IN ('T', 'U')");
    let new = shards(&base, 2);
    new.iter().for_each(|shard| drop(shard.init()));
    scene.insert_row(&[("aggregate_id", "'no topic'")]);
    publish(&scene, &old);
    let ignore = ["dead-letters", "ignore", "1", "--reason", "a test"];
    old[0].command(&ignore).expect(0, &[]);
    let published = scene.insert_row(&[("event_type", "'U'")]);
    let mut runs = start(&new);
    drain(&new);
    runs.iter_mut().for_each(|run| run.stop(0));
    let records = scene.records();
    assert_eq!(
        Vec::from_iter(records.iter().map(|r| r.event_id())),
        [published]
    );
    new[0].command(&["cleanup"]).expect(0, &["removed 1 row"]);
    assert_eq!(scene.sql.number("SELECT min(seq) FROM outbox"), 1);
}
