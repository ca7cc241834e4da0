//! `check`, `status`, the log and the forecast name `idle_replication_slot_timeout` before it strikes.

use super::incidents::look_up;
use crate::harness::{Scene, kafka::Kafka, postgres::Cluster, until};

const SETTING: &str = "idle_replication_slot_timeout";

#[test]
fn an_unread_slot_counts_down_until_the_fix_is_run_on_every_version() {
    let cluster = Cluster::start("");
    let version = "SELECT current_setting('server_version_num')::int / 10000";
    let has_setting = cluster.server.admin().number(version) >= 18;
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(1);
    walpost.exits_on_stop = false;
    let finding = || {
        let findings = walpost.command(&["check", "--json"]).json();
        let mut findings = findings.as_array().expect("findings").iter();
        findings.find(|it| it["id"] == "wal.idle_timeout").cloned()
    };
    assert_eq!(finding(), None);
    if !has_setting {
        return;
    }
    cluster.set(SETTING, "'90min'");
    let warning = until("check warns", 60, finding);
    assert_eq!(warning["level"], "warn");
    let status = walpost.command(&["status"]).expect(0, &["idle timeout"]);
    assert!(look_up(&status.err.replace(&scene.tag, "walpost")).contains(SETTING));

    let mut run = scene.started(&walpost);
    let left = || walpost.metric("walpost_slot_limit_seconds", "");
    until("a slot that is read has no deadline", 60, || {
        let is_read = walpost.metric("walpost_slot_active", "")? == 1.0;
        (is_read && left().is_none()).then_some(())
    });
    let tag = &scene.tag;
    let pause = format!("ALTER PUBLICATION {tag} DROP TABLE public.outbox");
    scene.sql.run(&pause);
    let first = until("the countdown begins", 60, left);
    assert!((5200.0..=5400.0).contains(&first), "{first}");
    until("it goes on", 60, || left().filter(|left| *left < first));
    run.wait_says(&format!("reaches {SETTING} in about"), 60);

    for step in warning["steps"].as_array().expect("steps") {
        let sql = step["sql"].as_str().expect("SQL");
        cluster.server.admin().run(sql);
    }
    until("the deadline is gone", 60, || {
        (left().is_none() && finding().is_none()).then_some(())
    });
}
