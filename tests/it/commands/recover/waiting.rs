//! `recover` beside the open transactions of others. The test has a cluster of its own, because they hold up the creation of any slot.

use crate::{
    commands::cleanup::publish,
    harness::{Scene, Walpost, kafka::Kafka, postgres::Cluster, sql::Sql},
};

fn published(cluster: &Cluster) -> (Scene, Walpost) {
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    scene.insert("k", 1);
    publish(&scene, &walpost);
    (scene, walpost)
}

fn job(scene: &Scene, database: &str) -> Sql {
    let job = Sql::new(scene.server.superuser(database));
    job.run("SET application_name = nightly; BEGIN; SELECT pg_current_xact_id()");
    job
}

#[test]
fn a_sound_slot_outlasts_a_recover_that_runs_out_of_time() {
    let cluster = Cluster::start("");
    let (scene, walpost) = published(&cluster);
    let alter = |how| {
        scene.sql.run(&format!(
            "ALTER PUBLICATION {} {how} TABLE outbox",
            scene.tag
        ))
    };
    scene.insert("k", 1);
    // The slot lacks an event, and the table has all, so the slot is to be replaced.
    alter("DROP");
    scene.insert("k", 1);
    alter("ADD");
    let before = scene.confirmed();
    for (database, why) in [
        (&*scene.tag, "may lack the rows"),
        ("postgres", "all databases"),
    ] {
        let job = job(&scene, database);
        let failed = walpost.command(&["recover", "--timeout", "1s"]);
        failed.expect(6, &[why, "application nightly", "Nothing was changed"]);
        assert_eq!(scene.confirmed(), before);
        job.run("COMMIT");
    }

    // An event that only the slot has arrives during the wait.
    let job = job(&scene, "postgres");
    let mut recover = walpost.spawn(&["recover"]);
    recover.wait_says("waiting for older transactions", 60);
    let only = scene.insert("only", 1);
    scene
        .sql
        .run("DELETE FROM outbox WHERE aggregate_id = 'only'");
    job.run("COMMIT");
    recover.expect_end(0, &[], 60);
    publish(&scene, &walpost);
    assert!(super::ids(&scene.records()).contains(&&*only[0]));

    // A choice that ran out of time is not in force afterwards.
    scene.drop_slot();
    let gap = scene.insert("k", 1);
    let job = self::job(&scene, "postgres");
    for choice in [&["--accept-gap"][..], &["--since", "now"]] {
        let failed = walpost.command(&[&["recover", "--timeout", "1s"], choice].concat());
        failed.expect(6, &["Nothing was changed"]);
    }
    job.run("COMMIT");
    walpost.command(&["recover"]).expect(0, &[]);
    publish(&scene, &walpost);
    assert!(super::ids(&scene.records()).contains(&&*gap[0]));
}
