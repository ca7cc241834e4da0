//! What `check` and the status say about a standby that has no failover slot, before and after a switchover.

use crate::harness::{Scene, kafka::Kafka, postgres::Cluster, until};

#[test]
fn check_names_a_standby_without_the_slot_and_a_slot_that_was_kept_on_every_version() {
    let mut former = Cluster::start("");
    let scene = Scene::on(former.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(1);
    let standby = former.standby();
    let user = scene.server.publisher_name();
    let password = scene.server.publisher_password();
    let [first, second] = [&former, &standby].map(|it| it.server.socket_address());
    let tag = &scene.tag;
    walpost.set(
        "postgres.url",
        format!("postgres://{user}:{password}@{first},{second}/{tag}?target_session_attrs=primary"),
    );
    let pauses = "pauses publishing until you run `walpost recover";
    let lacks_slot = |host| format!("standby {host}: slot {tag} is missing there");
    walpost
        .command(&["check"])
        .expect(0, &[&lacks_slot(second), pauses]);

    former.stop();
    standby.server.admin().run("SELECT pg_promote()");
    former.put("standby.signal", b"");
    former.restart();
    walpost.exits_on_stop = false;
    let mut run = walpost.start();
    run.wait_says("slot missing", 60);
    let status = until("the status has the server", 60, || {
        Some(walpost.api_status()).filter(|it| it["server"]["timeline"] == 2)
    });
    assert!(status["oldest_unpublished_seconds"].is_null(), "{status}");
    let age = || walpost.metric("walpost_oldest_unpublished_seconds", "");
    assert_eq!(age(), None);

    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    walpost.wait_ready();
    until("the lag is known again", 60, age);
    let drop = format!("SELECT pg_drop_replication_slot('{tag}')");
    let kept = format!("standby {first}: slot {tag} is not synchronised");
    walpost.command(&["check"]).expect(0, &[&kept, &drop]);
    former.server.admin().run(&drop);
    walpost.command(&["check"]).expect(0, &[&lacks_slot(first)]);
    run.stop(0);
    // The scene removes its database on this server.
    former.server.admin().run("SELECT pg_promote()");
}
