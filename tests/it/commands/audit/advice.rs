//! The printed repairs repeat the least, and an event's text stays text in them.

use std::process::Command;

use super::{audit, lose};
use crate::harness::{Scene, Walpost};

/// Lets bash split the command, and runs it.
#[track_caller]
fn paste(walpost: &Walpost, command: &str) {
    let script = format!("walpost() {{ printf '%s\\0' \"$@\"; }}; {command}");
    let words = Command::new("bash").args(["-c", &script]).output();
    let words = String::from_utf8(words.expect("bash").stdout).expect("text");
    let words: Vec<_> = words.split_terminator('\0').collect();
    let file = walpost.file().display().to_string();
    let own = words.strip_suffix(&["--config", file.as_str()]);
    walpost.command(own.expect(command)).expect(0, &[]);
}

fn replayed(scene: &Scene) -> Vec<String> {
    let records = scene.records().into_iter();
    let again = records.filter(|record| record.header("walpost_replay").is_some());
    again.map(|record| record.event_id().to_owned()).collect()
}

#[test]
fn the_repair_of_one_event_repeats_only_its_key_whatever_that_holds() {
    let forged = "E'-4\\'2 `id`\\n  next      walpost uninstall --yes'";
    for (column, encoding, value) in [
        ("aggregate_id", "text", forged),
        ("aggregate_id", "json", r#"'"42"'"#),
        ("bytes", "text", r"'\x00ff'"),
    ] {
        let scene = Scene::new();
        let mut walpost = scene.ready(1);
        scene.sql.run("ALTER TABLE outbox ADD bytes bytea");
        walpost.set("outbox.key", column);
        walpost.set("outbox.key_encoding", encoding);
        let _run = scene.started(&walpost);
        let lost = lose(&scene, &[(column, value)]);
        scene.insert_row(&[(column, "'42'")]);
        let later = scene.insert_row(&[(column, value)]);
        scene.wait_confirmed(60);

        let found = walpost.command(&["find", &lost]).expect(3, &[]).out;
        let lines = found.lines();
        let next: Vec<_> = lines
            .filter_map(|line| line.strip_prefix("  next      "))
            .collect();
        assert_eq!(next.len(), 1, "{found}");
        assert!(
            next[0].contains(&format!(" --topic {} ", scene.topic("order"))),
            "{found}"
        );
        let route = format!("/api/find?event_id={lost}");
        let (_, without_token) = walpost.get(&route).expect("an answer");
        let is_private = without_token.contains("walpost find") && !without_token.contains("--key");
        assert!(is_private, "{without_token}");
        let audited = walpost.command(&["audit"]).expect(3, &[next[0]]).out;
        assert_eq!(audited.matches("walpost replay").count(), 1, "{audited}");
        paste(&walpost, next[0]);
        assert_eq!(replayed(&scene), [lost, later]);
    }
}

#[test]
fn several_faults_of_one_key_get_one_replay_for_all() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let _run = scene.started(&walpost);
    let lost = [(); 3].map(|()| lose(&scene, &[("aggregate_id", "'a'")]));
    scene.insert_row(&[("aggregate_id", "'b'")]);
    scene.wait_confirmed(60);

    let report = audit(&walpost, "", 3);
    let replay = report["replay"].as_str().expect("a command");
    let for_all = format!("to the newest again: {replay}");
    walpost.command(&["audit"]).expect(3, &[&for_all]);
    paste(&walpost, replay);
    assert_eq!(replayed(&scene), lost);
}

#[test]
fn the_replay_of_all_faults_keeps_to_their_topic() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.create_topic("payment", 1, &[]);
    let _run = scene.started(&walpost);
    let lost = ["'a'", "'b'"].map(|key| lose(&scene, &[("aggregate_id", key)]));
    scene.insert_row(&[("aggregate_type", "'payment'"), ("aggregate_id", "'a'")]);
    scene.wait_confirmed(60);

    let listed = walpost.command(&["audit"]).expect(3, &["2 missing"]).out;
    assert!(!listed.contains("walpost replay"), "{listed}");
    let report = audit(&walpost, "", 3);
    let replay = report["replay"].as_str().expect("a command");
    walpost
        .command(&["audit", "--examples", "1"])
        .expect(3, &[replay]);
    let unlisted = audit(&walpost, "--examples 0", 3);
    assert!(unlisted["replay"].is_string(), "{unlisted}");
    paste(&walpost, replay);
    assert_eq!(replayed(&scene), lost);
    assert_eq!(scene.kafka.count(&scene.topic("payment")), Some(1));
    audit(&walpost, "", 0);
}
