//! Two listed hosts are primaries: a running publisher keeps to its server, no other begins, and none is ready.

use std::{
    net::{SocketAddr, TcpListener},
    time::{Duration, Instant},
};

use crate::harness::{
    Scene, Walpost, kafka::Kafka, postgres::Cluster, proxy::Proxy, sql::Sql, until,
};

const BOTH: &str = "are both primaries";

fn listing(scene: &Scene, hosts: &[SocketAddr]) -> Walpost {
    let user = scene.server.publisher_name();
    let password = scene.server.publisher_password();
    let hosts = Vec::from_iter(hosts.iter().map(ToString::to_string)).join(",");
    let tag = &scene.tag;
    let mut walpost = scene.walpost();
    walpost.set(
        "postgres.url",
        format!("postgres://{user}:{password}@{hosts}/{tag}?target_session_attrs=primary"),
    );
    walpost.exits_on_stop = false;
    walpost
}

#[track_caller]
fn wait_not_ready(walpost: &Walpost, words: &[&str]) {
    until(format_args!("/ready fails with {words:?}"), 30, || {
        let (code, answer) = walpost.get("/ready?standby=ok")?;
        (code == 503 && words.iter().all(|it| answer.contains(it))).then_some(())
    });
}

#[test]
fn a_publisher_keeps_to_its_server_and_no_other_takes_over() {
    let mut primary = Cluster::start("");
    let scene = Scene::on(primary.server.clone(), Kafka::shared());
    scene.ready(1);
    let mut drill = primary.standby();
    // The drill comes first, so that a new connection would go there.
    let hosts = [&drill, &primary].map(|it| it.server.socket_address());
    let [wrong, right] = hosts.map(|it| it.to_string());
    drill.server.admin().run("SELECT pg_promote()");
    listing(&scene, &hosts[..1])
        .command(&["recover", "--detach"])
        .expect(0, &[]);
    drill.stop();
    let walpost = listing(&scene, &hosts);
    let mut run = scene.started(&walpost);
    walpost.wait_ready();
    let other = listing(&scene, &hosts);
    let mut standby = other.start();
    standby.wait_says("standby: ", 60);

    drill.restart();
    let stays = format!("stays on {right}");
    wait_not_ready(&walpost, &[BOTH, &wrong, &stays]);
    wait_not_ready(&other, &[BOTH, &wrong, &right, "on neither"]);
    assert_eq!(
        walpost.metric("walpost_not_ready", "reason=\"two_primaries\""),
        Some(1.0)
    );
    assert_eq!(walpost.get("/live").map(|(code, _)| code), Some(200));
    for command in ["status", "audit"] {
        walpost
            .command(&[command])
            .expect(4, &[BOTH, &wrong, &right]);
    }
    scene.insert("a", 2);
    scene.wait_records(2);

    scene.sql.run(&format!(
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE application_name = 'walpost:{}'",
        scene.tag
    ));
    scene.insert("a", 2);
    scene.judge(4);

    scene.wait_confirmed(60);
    run.stop(0);
    standby.wait_says("on neither; trying again", 60);
    let mut run = walpost.start();
    run.wait_says("on neither; trying again", 60);
    for log in [run.log(), standby.log()] {
        assert!(!log.contains("replication started"), "{log}");
    }
    standby.stop(0);

    drill.stop();
    walpost.wait_ready();
    scene.insert("a", 2);
    scene.judge(6);
    walpost.command(&["status"]).expect(0, &[]);
    run.stop(0);
}

#[test]
fn a_publisher_returns_from_a_drill_without_the_slot_but_is_not_ready() {
    let mut primary = Cluster::start("");
    let scene = Scene::on(primary.server.clone(), Kafka::shared());
    scene.ready(1);
    let mut drill = primary.standby();
    let hosts = [&primary, &drill].map(|it| it.server.socket_address());
    let walpost = listing(&scene, &hosts);
    drill.server.admin().run("SELECT pg_promote()");
    let mut run = scene.started(&walpost);
    walpost.wait_ready();
    run.wait_says(BOTH, 60);
    walpost.command(&["status"]).expect(0, &[]);

    primary.stop();
    wait_not_ready(&walpost, &["slot missing"]);
    primary.restart();
    Sql::new(scene.server.superuser(&scene.tag)).run(&scene.rows("a", 2, 0));
    scene.wait_records(2);
    wait_not_ready(&walpost, &[BOTH, &format!("stays on {}", hosts[0])]);

    drill.stop();
    walpost.wait_ready();
    run.stop(0);
}

#[test]
fn a_second_name_is_no_second_primary_and_a_silent_host_is_not_waited_for() {
    let cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    scene.ready(1);
    let address = scene.server.socket_address();
    let proxy = Proxy::new(address);
    let second_name = proxy.address().parse().expect("an address");
    // The kernel accepts its connections, and nothing answers them.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let silent_host = silent.local_addr().expect("an address");
    let walpost = listing(&scene, &[address, second_name, silent_host]);

    let began = Instant::now();
    let mut run = scene.started(&walpost);
    let connect_timeout = Duration::from_secs(10);
    assert!(began.elapsed() < connect_timeout, "{}", run.log());
    walpost.wait_ready();
    walpost.command(&["status"]).expect(0, &[]);
    assert!(!run.says(BOTH), "{}", run.log());
    run.stop(0);
}
