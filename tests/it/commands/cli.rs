//! The command line and the configuration: messages say what is wrong and what to do, the exit code says how.

use std::{net::TcpListener, process::Command};

use rustix::process::{Signal, kill_process};

use crate::harness::{
    Run, Scene, Walpost, always, free_port, not_run, pass, postgres::url, process::Process, until,
};

#[test]
fn usage() {
    let walpost = Walpost::new();
    walpost.command(&["--help"]).expect(
        0,
        &[
            "init",
            "run",
            "status",
            "find",
            "audit",
            "dead-letters",
            "--config",
            "--log-format",
            "--log-level",
        ],
    );
    let version = walpost.command(&["--version"]);
    let version = version.expect(
        0,
        &["schema version: ", "features: ", "librdkafka 2.", "zlib 1."],
    );
    let first = concat!("walpost ", env!("CARGO_PKG_VERSION"), "\n");
    assert!(version.out.starts_with(first), "{}", version.out);
    for wrong in [
        &["nonsense"][..],
        &[],
        &["run", "--no-such-flag"],
        &["--log-format", "xml", "status"],
        &["--log-level", "loud", "status"],
        &["init", "--timeout", "soon"],
    ] {
        walpost.command(wrong).expect(2, &[]);
    }
    walpost.command(&["start"]).expect(2, &["'run'"]);
}

/// Exit handlers would free OpenSSL's state under a thread that still runs. glibc's loader reports each library's.
#[test]
fn a_command_ends_without_the_exit_handlers_of_libraries() {
    let mut walpost = Walpost::new();
    walpost.environment("LD_DEBUG", "files");
    let run = walpost.command(&["status"]);
    assert!(!run.expect(2, &[]).err.contains("calling fini"));
}

#[test]
fn a_variable_of_a_script_is_ignored_and_one_in_the_file_is_not_expanded() {
    let mut walpost = Walpost::new();
    walpost
        .set("outbox.table", "public.outbox")
        .environment("WALPOST_VERSION", "0.1.0")
        .environment("WALPOST_PORT_9464_TCP", "x");
    let print = ["init", "--print-sql", "--as", "schema"];
    walpost.set("postgres.url", "postgres://app@127.0.0.1/app");
    let warnings = ["WALPOST_VERSION is ignored", "enableServiceLinks"];
    walpost.command(&print).expect(0, &warnings);
    for url in ["${DATABASE_URL}", "postgres://app@${HOST}/app"] {
        walpost.set("postgres.url", url);
        walpost.command(&print).expect(2, &["is not expanded"]);
    }
}

#[test]
fn unknown_and_bad_settings_are_named_with_their_place_and_the_nearest() {
    let scene = Scene::new();
    let cases: &[(&str, serde_json::Value, &[&str])] = &[
        (
            "postgres.slott",
            "x".into(),
            &["slott", "`slot`", "walpost.toml:"],
        ),
        (
            "delivry.in_flight_rows",
            5.into(),
            &["delivry", "`delivery`", "walpost.toml:"],
        ),
        (
            "outbox.on_poisson",
            "stop".into(),
            &["on_poisson", "`on_poison`"],
        ),
        ("outbox.on_poison", "maybe".into(), &["on_poison", "stop"]),
        ("outbox.preset", "nothing".into(), &["preset", "walpost"]),
        ("outbox.format", "xml".into(), &["format", "raw"]),
        (
            "delivery.in_flight_bytes",
            "64 apples".into(),
            &["in_flight_bytes"],
        ),
        ("delivery.in_flight_rows", 0.into(), &["in_flight_rows"]),
        (
            "postgres.status_interval",
            "soon".into(),
            &["status_interval"],
        ),
        ("postgres.slot", "No-Slot".into(), &["slot"]),
        ("kafka.properties.acks", 1.into(), &["acks"]),
        (
            "kafka.properties.enable.idempotence",
            false.into(),
            &["enable.idempotence"],
        ),
        (
            "kafka.properties.enable.gapless.guarantee",
            false.into(),
            &["enable.gapless.guarantee"],
        ),
        (
            "kafka.properties.message.timeout.ms",
            5000.into(),
            &["message.timeout.ms"],
        ),
        (
            "kafka.properties.delivery.timeout.ms",
            5000.into(),
            &["delivery.timeout.ms"],
        ),
        (
            "kafka.properties.no.such.property",
            1.into(),
            &["no.such.property"],
        ),
        (
            "kafka.brokers",
            "SASL_SSL://localhost:1".into(),
            &["security.protocol"],
        ),
        (
            "kafka.properties.max.request.size",
            5000.into(),
            &["message.max.bytes"],
        ),
        ("delivery.guarantee", "at-most-once".into(), &["guarantee"]),
        // This comes later; until then it is refused.
        ("claim_check.url", "s3://bucket".into(), &["claim_check"]),
    ];
    for (path, value, words) in cases {
        scene
            .walpost()
            .set(path, value.clone())
            .command(&["run"])
            .expect(2, words);
    }
    assert!(scene.slot().is_none());
}

#[test]
fn broken_files_and_unknown_variables_are_named() {
    let scene = Scene::new();
    for (name, words) in [
        (
            "WALPOST_KAFKA__BROKRES",
            &["WALPOST_KAFKA__BROKRES", "brokers"][..],
        ),
        ("WALPOST_SLOT", &["WALPOST_SLOT"]),
        (
            "WALPOST_OUTBOX__0__TABEL",
            &["WALPOST_OUTBOX__0__TABEL", "table"],
        ),
        (
            "WALPOST_DELIVERY__IN_FLIGHT_ROWS",
            &["WALPOST_DELIVERY__IN_FLIGHT_ROWS"],
        ),
    ] {
        scene
            .walpost()
            .environment(name, "x")
            .command(&["init"])
            .expect(2, words);
    }
    let walpost = scene.walpost();
    std::fs::write(walpost.file(), "[postgres\n").expect("write");
    walpost.command(&["run"]).expect(2, &["walpost.toml:1:"]);
    std::fs::remove_file(walpost.file()).expect("remove");
    walpost.command(&["run"]).expect(2, &["walpost.toml"]);
}

#[test]
fn environment_beats_the_file_and_fills_what_it_lacks() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let (host, port) = scene.server.address();
    let password = scene.server.publisher_password();
    let bare = format!(
        "postgres://{}@{host}:{port}/{}",
        scene.server.publisher_name(),
        scene.tag
    );
    let mut walpost = scene.walpost();
    let file = walpost.folder.join("password");
    std::fs::write(&file, format!("{password}\n")).expect("write");
    walpost
        .set("postgres.url", bare.as_str())
        .set("postgres.slot", "not_this_one")
        .set("outbox.topic", "not.this.one");
    walpost.set("postgres.password_file", file.to_str());
    walpost
        .environment("WALPOST_POSTGRES__SLOT", &scene.tag)
        .environment("WALPOST_OUTBOX__0__TOPIC", &scene.topic("order"))
        .environment("WALPOST_KAFKA__PROPERTIES__COMPRESSION_TYPE", "zstd")
        .environment("DATABASE_URL", "postgres://nowhere.invalid/x")
        .environment("KAFKA_BROKERS", "127.0.0.1:1")
        .environment("PGDATABASE", "no_such");
    walpost.init();
    assert!(scene.slot().is_some() && scene.slot_named("not_this_one").is_none());
    let mut run = scene.started(&walpost);
    scene.insert_row(&[("aggregate_type", "'elsewhere'")]);
    scene.wait_records(1);
    run.stop(0);

    // Nothing set elsewhere: the well-known names count.
    let mut walpost = scene.walpost();
    walpost.unset("postgres.url").unset("kafka.brokers");
    walpost
        .environment("DATABASE_URL", &bare)
        .environment("PGPASSWORD", &password)
        .environment("KAFKA_BROKERS", &scene.brokers);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_records(2);
}

#[test]
fn refused_logins_and_unknown_databases_end_it_and_no_secret_is_printed() {
    let scene = Scene::new();
    scene.ready(1);
    let (host, port) = scene.server.address();
    let (user, password) = (
        scene.server.publisher_name(),
        scene.server.publisher_password(),
    );
    let wrong = "wrong-secret-8231";
    for (url, words) in [
        (
            url(user, wrong, &host, port, &scene.tag),
            "password|authentication",
        ),
        (
            url(user, &password, &host, port, "no_such_database"),
            "no_such_database",
        ),
        (
            url("nobody_here", wrong, &host, port, &scene.tag),
            "nobody_here",
        ),
    ] {
        let mut walpost = scene.walpost();
        walpost.set("postgres.url", url);
        for command in ["init", "run", "status"] {
            let output = walpost.command(&[command]).expect(1, &[words]);
            let said = format!("{}{}", output.out, output.err);
            assert!(
                !said.contains(wrong) && !said.contains(&password),
                "a password is printed: {said}"
            );
        }
    }
}

#[test]
fn an_unreachable_server_ends_commands_and_keeps_run_waiting() {
    let mut walpost = Walpost::new();
    let port = free_port();
    let nowhere = format!("127.0.0.1:{port}");
    walpost
        .set(
            "postgres.url",
            format!("postgres://walpost:secret-77@{nowhere}/app"),
        )
        .set("outbox.table", "public.outbox")
        .set("outbox.topic", "t");
    for command in ["init", "status"] {
        let output = walpost.command(&[command]).expect(1, &[&port.to_string()]);
        assert!(!output.err.contains("secret-77"), "{}", output.err);
    }
    let mut run = walpost.start();
    run.wait_says(&port.to_string(), 60);
    pass(2_000);
    run.assert_alive();
    assert_eq!(walpost.get("/live").map(|(code, _)| code), Some(200));
    assert_eq!(walpost.ready(), Some(503));
    run.stop(0);
}

/// Such a process dies of no signal that it does not handle.
#[test]
fn as_the_first_process_of_a_container_a_command_ends_by_sigterm() {
    let as_first = |program: &str| {
        let mut command = Command::new("unshare");
        command.args(["--pid", "--kill-child", program]).env_clear();
        command
    };
    if !as_first("true").status().is_ok_and(|code| code.success()) {
        not_run("unshare");
        return;
    }
    // It takes connections and never says a word.
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = server.local_addr().expect("an address").port();
    let mut walpost = Walpost::new();
    walpost
        .set(
            "postgres.url",
            url("walpost", "x", "127.0.0.1", port, "app"),
        )
        .set("outbox.table", "public.outbox")
        .set("outbox.topic", "t");
    let log = walpost.folder.join("log");
    let mut command = as_first(env!("CARGO_BIN_EXE_walpost"));
    command.arg("--config").arg(walpost.file()).arg("status");
    let mut process = Process::start(&mut command, &log, &log, "KILL").expect("start unshare");
    let ended = until("it ends by SIGTERM", 5, || {
        // One that comes before it listens is lost.
        for first in process.children() {
            let _ = kill_process(first, Signal::TERM);
        }
        process.ended()
    });
    assert_eq!(ended.code(), Some(143));
}

#[test]
fn a_wrong_broker_address_loses_nothing() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let nowhere = format!("127.0.0.1:{}", free_port());
    walpost
        .set("kafka.brokers", nowhere.as_str())
        .set("http.not_ready_after", "2s");
    scene.observe();
    let mut run: Run = scene.started(&walpost);
    let ids = scene.insert("a", 3);
    run.wait_says(&nowhere, 60);
    until("/ready is false", 60, || {
        (walpost.ready() == Some(503)).then_some(())
    });
    run.assert_alive();
    let limit = scene.positions()[&ids[0]].commit;
    always("the slot stays before the rows", 2, || {
        scene.confirmed() <= limit
    });
    run.kill();
    walpost.set("kafka.brokers", scene.brokers.as_str());
    until("the slot is free", 60, || {
        scene.slot()?.active_pid.is_none().then_some(())
    });
    let _run = scene.started(&walpost);
    scene.judge_once(3);
}

#[test]
fn mapped_columns_that_do_not_exist_are_named() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    let mut walpost = scene.walpost();
    walpost
        .set("outbox.topic", "t.{no_such_column}")
        .command(&["init"])
        .expect(2, &["no_such_column"]);
    let mut walpost = scene.walpost();
    walpost
        .set("outbox.table", "public.no_such_table")
        .command(&["init"])
        .expect(2, &["no_such_table"]);
}

/// librdkafka's threads busy wait if the linker gives them the C library's `poll`.
#[test]
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
fn the_binary_has_our_poll() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/lib/has-own-poll");
    let check = |binary: &str| Command::new(script).arg(binary).output().expect("a script");
    let output = check(env!("CARGO_BIN_EXE_walpost"));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
    assert_eq!(check("/bin/bash").status.code(), Some(1));
}
