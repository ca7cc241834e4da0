//! The handler `http`: many keys at once, each in order.

use std::{
    collections::HashMap,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex, RwLock},
    thread,
    time::{Duration, Instant},
};

use openssl::ssl::{SslAcceptor, SslMethod};

use super::Shop;
use crate::harness::{
    Run, always, block_on, certificates::issue, free_port, not_run, pass, postgres::url, services,
    sql::quote, until,
};
use futures_util::future::join_all;

/// A request: its headers in lower case, with its first line as `:line`, and its body.
type Request = (HashMap<String, String>, String);

/// In place of a status: the receiver ends the connection, as a handler that throws.
const HANGS_UP: u16 = 0;

/// Keeps what it is sent, and answers with the status that is set for an event, or for all.
#[derive(Clone, Default)]
pub struct Receiver {
    seen: Arc<Mutex<Vec<Request>>>,
    statuses: Arc<Mutex<HashMap<String, u16>>>,
    /// When it answered 429, which asks for a pause of a second.
    throttled: Arc<Mutex<Vec<Instant>>>,
    hung_up: Arc<Mutex<usize>>,
    /// The event of each request that got a 5xx status.
    failed: Arc<Mutex<Vec<String>>>,
    /// Answers wait while a test holds it.
    gate: Arc<RwLock<()>>,
}

impl Receiver {
    /// And the URL at which it listens.
    pub fn start() -> (Receiver, String) {
        Receiver::behind(None)
    }

    /// With TLS, as this server.
    fn behind(tls: Option<SslAcceptor>) -> (Receiver, String) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let port = listener.local_addr().expect("an address").port();
        let url = format!("{scheme}://localhost:{port}/events");
        let receiver = Receiver::default();
        let accepting = receiver.clone();
        thread::spawn(move || {
            for stream in listener.incoming() {
                let (receiver, stream) = (accepting.clone(), stream.expect("a client"));
                let Some(tls) = &tls else {
                    thread::spawn(move || receiver.serve(stream));
                    continue;
                };
                // It may not trust the certificate.
                if let Ok(stream) = tls.accept(stream) {
                    thread::spawn(move || receiver.serve(stream));
                }
            }
        });
        (receiver, url)
    }

    fn serve<S: Read + Write>(&self, stream: S) {
        let mut reader = BufReader::new(stream);
        while let Some((headers, body)) = read(&mut reader) {
            let id = headers["idempotency-key"].clone();
            let statuses = self.statuses.lock().unwrap().clone();
            let status = statuses.get(&id).or(statuses.get("all")).copied();
            let status = status.unwrap_or(204);
            if status == HANGS_UP {
                *self.hung_up.lock().unwrap() += 1;
                return;
            }
            if status == 204 {
                self.seen.lock().unwrap().push((headers, body));
            }
            if status >= 500 || status == 404 {
                self.failed.lock().unwrap().push(id);
            }
            drop(self.gate.read());
            let mut pause = "";
            if status == 429 {
                self.throttled.lock().unwrap().push(Instant::now());
                pause = "Retry-After: 1\r\n";
            }
            let answer = format!("HTTP/1.1 {status} Said\r\n{pause}Content-Length: 0\r\n\r\n");
            if reader.get_mut().write_all(answer.as_bytes()).is_err() {
                return;
            }
        }
    }

    pub fn set(&self, event: &str, status: u16) {
        self.statuses.lock().unwrap().insert(event.into(), status);
    }

    fn failures(&self, event: &str) -> usize {
        let failed = self.failed.lock().unwrap();
        failed.iter().filter(|id| *id == event).count()
    }

    pub fn events(&self) -> Vec<String> {
        let seen = self.seen.lock().unwrap();
        seen.iter()
            .map(|(headers, _)| headers["idempotency-key"].clone())
            .collect()
    }
}

fn read(reader: &mut impl BufRead) -> Option<Request> {
    let mut headers = HashMap::new();
    let mut line = String::new();
    while reader.read_line(&mut line).ok()? > 0 && line != "\r\n" {
        if let Some((name, value)) = line.split_once(": ") {
            headers.insert(name.to_lowercase(), value.trim_end().to_owned());
        } else if headers.is_empty() {
            headers.insert(":line".into(), line.trim_end().to_owned());
        }
        line.clear();
    }
    let length = headers.get("content-length")?.parse().ok()?;
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    Some((headers, String::from_utf8(body).expect("UTF-8")))
}

#[test]
fn a_receiver_gets_each_key_in_order_and_repeats_with_the_same_id() {
    const EVENTS: usize = 1000;
    let (receiver, url) = Receiver::start();
    let shop = Shop::with(2, &format!("handler = \"http\"\nurl = \"{url}\""));
    let events: Vec<_> = (0..EVENTS)
        .map(|n| (n.to_string(), format!("k{}", n % 17)))
        .collect();
    let sent = events
        .iter()
        .map(|(id, key)| shop.sent(id, key, r#"{"cents": 1200}"#));
    block_on(join_all(sent));
    let mut run = shop.consume();
    until("some arrive", 60, || {
        (receiver.events().len() > 100).then_some(())
    });
    run.kill();
    let mut run = shop.consume();
    until("all arrive", 60, || {
        let mut events = receiver.events();
        events.sort_unstable();
        events.dedup();
        (events.len() == EVENTS).then_some(())
    });
    run.stop(0);
    let all = receiver.events();
    // Of each partition as many as may be under way, and those whose answers were not written yet.
    assert!(all.len() <= EVENTS + 2 * 2 * 16, "{} calls", all.len());
    let mut last = HashMap::new();
    let mut seen = std::collections::HashSet::new();
    for event in all.iter().filter(|event| seen.insert(event.as_str())) {
        let number: usize = event.parse().expect("a number");
        let before = last.insert(number % 17, number);
        assert!(before < Some(number), "{before:?} came before {number}");
    }
    let seen = receiver.seen.lock().unwrap();
    let (headers, body) = &seen[0];
    assert_eq!(
        (body.as_str(), headers["walpost-event-type"].as_str()),
        (r#"{"cents": 1200}"#, "OrderPlaced")
    );
    assert_eq!(headers["content-type"], "application/json");
}

#[test]
fn an_owner_whose_token_is_gone_stores_no_answer() {
    let (receiver, url) = Receiver::start();
    // Without room for a dead letter, no other statement meets the new token first.
    let handler = format!("handler = \"http\"\nurl = \"{url}\"\nconcurrency = 1");
    let shop = Shop::with(1, &handler);
    shop.send("1", "a", "{}");
    shop.send("2", "a", "{}");
    let unanswered = receiver.gate.write().unwrap();
    let mut run = shop.consume();
    until("a request is in flight", 60, || receiver.events().pop());
    shop.scene
        .sql
        .run("UPDATE walpost.consumer_position SET token = 0");
    drop(unanswered);
    until("the last event arrives", 60, || {
        receiver.events().pop().filter(|id| id == "2")
    });
    run.stop(0);
    assert_eq!(receiver.events(), ["1", "1", "2"]);
}

#[test]
fn a_failing_event_that_fills_the_window_holds_up_no_other_key() {
    let (receiver, url) = Receiver::start();
    receiver.set("1", 503);
    let shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\""));
    shop.send("1", "a", &format!("\"{}\"", "x".repeat(600_000)));
    shop.send("2", "b", "{}");
    let mut run = shop.consume();
    until("it is a dead letter", 60, || {
        (shop.letters() == ["1 pending"]).then_some(())
    });
    assert_eq!(receiver.events(), ["2"]);
    run.stop(0);
}

#[test]
fn one_failing_event_in_each_of_many_partitions_is_an_outage() {
    let (receiver, url) = Receiver::start();
    let mut shop = Shop::with(12, &format!("handler = 'http'\nurl = '{url}'"));
    shop.walpost.set("dead_letters.retry_after", ["24h"]);
    let failing = Vec::from_iter((0..12).map(|partition| format!("bad{partition}")));
    for (partition, event) in (0..).zip(&failing) {
        receiver.set(event, 502);
        shop.send_to(partition, event, Some("{}"));
    }
    let mut run = shop.consume();
    until("each has failed", 60, || {
        (failing.iter().all(|event| receiver.failures(event) > 0)).then_some(())
    });
    shop.send_to(0, "good", Some("{}"));
    until("another event succeeds", 60, || receiver.events().pop());
    // By its partition's results alone, it would get at most three tries, or one after that success.
    let tries = 4.max(receiver.failures("bad0") + 2);
    until("it is still retried", 60, || {
        assert_eq!(shop.letters(), [""; 0]);
        (receiver.failures("bad0") >= tries).then_some(())
    });
    for number in 0..32 {
        shop.send_to(0, &number.to_string(), Some("{}"));
    }
    shop.wait_letters(&["bad0 pending"]);
    run.stop(0);
}

#[test]
fn a_refused_event_holds_its_key_and_an_outage_makes_no_dead_letters_on_every_version() {
    let (receiver, url) = Receiver::start();
    receiver.set("2", 422);
    let mut shop = Shop::with(
        1,
        &format!("handler = \"http\"\nurl = \"{url}\"\ntimeout = \"10m\""),
    );
    // A retry that came by itself would make a replay fail.
    shop.walpost.set("dead_letters.retry_after", ["24h", "24h"]);
    for (event, key) in [("1", "a"), ("2", "a"), ("3", "a"), ("4", "b")] {
        shop.send(event, key, "{}");
    }
    let unanswered = receiver.gate.write().unwrap();
    let mut run = shop.consume();
    until("one call of each key is under way", 60, || {
        let mut events = receiver.events();
        events.sort_unstable();
        (events == ["1", "4"]).then_some(())
    });
    drop(unanswered);
    until("the key is held", 60, || {
        (shop.letters() == ["2 pending", "3 held"]).then_some(())
    });
    shop.scene.sql.run("SELECT walpost.consumer_replay(1)");
    run.wait_says("dead letter 1 failed", 60);
    receiver.set("all", 503);
    shop.send("5", "b", "{}");
    shop.send("6", "c", "{}");
    until("it isn't ready", 60, || {
        (shop.walpost.ready() == Some(503)).then_some(())
    });
    pass(1000);
    assert_eq!(shop.letters().len(), 2);
    receiver.set("all", 204);
    receiver.set("2", 204);
    shop.scene.sql.run("SELECT walpost.consumer_replay(1)");
    until("all arrive", 60, || {
        (receiver.events().len() == 6).then_some(())
    });
    until("all is written", 60, || {
        (shop.letters() == ["2 resolved", "3 resolved"]).then_some(())
    });
    shop.walpost.wait_ready();
    run.stop(0);
    assert_eq!(receiver.events().len(), 6);
}

#[test]
fn requests_have_their_headers_and_pauses_and_a_failure_that_is_over_leaves_it_ready() {
    let (receiver, url) = Receiver::start();
    let secret = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&secret, "Bearer one\n").expect("write a file");
    let handler = format!(
        "handler = \"http\"\nurl = \"{url}\"\nheaders.x-team = \"stock\"\nheader_files.authorization = \"{}\"",
        secret.path().display()
    );
    let shop = Shop::with(1, &handler);
    receiver.set("1", 429);
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    run.wait_says("(429)", 60);
    shop.send_to(0, "2", None);
    let (headers, body) = until("the tombstone arrives", 60, || {
        receiver.seen.lock().unwrap().pop()
    });
    assert_eq!(body, "");
    for (name, value) in [
        ("x-team", "stock"),
        ("authorization", "Bearer one"),
        ("walpost-header-event_id", "2"),
        ("walpost-key", "2"),
        ("walpost-position", "0/1"),
        ("walpost-tombstone", "true"),
    ] {
        assert_eq!(headers[name], value, "{name}");
    }
    let wait_throttled = |count| {
        until(format_args!("{count} calls are throttled"), 60, || {
            let calls = receiver.throttled.lock().unwrap().clone();
            (calls.len() >= count).then_some(calls)
        })
    };
    let calls = wait_throttled(4);
    assert!(calls[1] - calls[0] >= Duration::from_secs(1));
    assert!(shop.letters().is_empty(), "a rate limit blames no event");
    receiver.set("1", 422);
    shop.wait_letters(&["1 pending"]);
    shop.walpost.wait_ready();
    receiver.set("1", 429);
    shop.scene.sql.run("SELECT walpost.consumer_replay(1)");
    until("it isn't ready", 60, || {
        (shop.walpost.ready() == Some(503)).then_some(())
    });
    assert_eq!(shop.letters(), ["1 replaying"]);
    // No later event comes whose success would clear the failure.
    shop.scene
        .sql
        .run("UPDATE walpost.consumer_dead_letter SET replaying_since = '2000-01-01'");
    shop.scene.sql.run("SELECT walpost.consumer_ignore(1, 'x')");
    shop.walpost.wait_ready();
    run.stop(0);
}

#[test]
fn an_event_that_ends_its_connection_is_not_sent_over_every_kept_one() {
    let (receiver, url) = Receiver::start();
    receiver.set("bad", HANGS_UP);
    let handler = format!("handler = \"http\"\nurl = \"{url}\"\nretry_limit = \"0s\"");
    let shop = Shop::with(1, &handler);
    let ids: Vec<_> = (0..8).map(|n| n.to_string()).collect();
    block_on(join_all(ids.iter().map(|id| shop.sent(id, id, "{}"))));
    let unanswered = receiver.gate.write().unwrap();
    let mut run = shop.consume();
    until("each has a connection", 60, || {
        (receiver.events().len() == 8).then_some(())
    });
    drop(unanswered);
    until("all is written", 60, || {
        let text = "SELECT 1 FROM walpost.consumer_position WHERE next_offset = 8";
        shop.scene.sql.value(text)
    });
    shop.send("bad", "a", "{}");
    shop.wait_letters(&["bad pending"]);
    assert_eq!(*receiver.hung_up.lock().unwrap(), 2);
    run.stop(0);
}

#[test]
fn a_receiver_has_to_prove_who_it_is() {
    let authority = issue("authority", None);
    let server = issue("localhost", Some(&authority));
    let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls_server()).expect("settings");
    tls.set_private_key(&server.key).expect("a key");
    tls.set_certificate(&server.certificate)
        .expect("a certificate");
    let (receiver, url) = Receiver::behind(Some(tls.build()));
    let mut shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\""));
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    run.wait_says("certificate verify failed", 60);
    run.stop(0);
    let file = shop.walpost.folder.join("authority.pem");
    std::fs::write(&file, authority.pem()).expect("write a certificate");
    let file = file.to_str().expect("a path");
    shop.walpost.environment("SSL_CERT_FILE", file);
    let mut run = shop.consume();
    until("it arrives", 60, || {
        (receiver.events() == ["1"]).then_some(())
    });
    run.stop(0);
}

/// A process that ends with its test.
struct Receives(Child);

impl Drop for Receives {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The manual's example in a language, for this port.
fn example(language: &str, port: u16) -> String {
    let manual = include_str!("../../../docs/consume/consume.md");
    let code = manual.split_once(&format!("```{language}\n"));
    let code = code.and_then(|(_, rest)| rest.split_once("```"));
    let (code, _) = code.expect("an example");
    code.replace("8080", &port.to_string())
}

fn is_here(program: &str) -> bool {
    Command::new(program)
        .arg("--help")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok()
}

/// Two events and a tombstone, and then all again.
fn send_twice(shop: &Shop, run: &mut Run) {
    let is_written = || {
        until("all is written", 60, || {
            let text = "SELECT 1 FROM walpost.consumer_position WHERE next_offset = 3";
            shop.scene.sql.value(text)
        });
    };
    for event in ["1", "2"] {
        shop.send(event, "a", r#"{"article": "tea"}"#);
    }
    shop.send_to(0, "tombstone", None);
    is_written();
    // As if the answers had been lost.
    shop.scene.sql.run("BEGIN; DELETE FROM walpost.inbox; UPDATE walpost.consumer_position SET next_offset = 0, token = 0; COMMIT");
    is_written();
    assert!(shop.letters().is_empty());
    run.stop(0);
}

fn shop_at(port: u16) -> Shop {
    Shop::with(
        1,
        &format!("handler = \"http\"\nurl = \"http://localhost:{port}/events\""),
    )
}

#[test]
fn the_manuals_receiver_in_python_applies_an_event_once_though_it_comes_again() {
    let (port, folder) = (free_port(), tempfile::tempdir().expect("a folder"));
    let python = |code: &str| {
        let mut command = Command::new("python3");
        command.args(["-c", code]).current_dir(folder.path());
        command
    };
    let code = example("python", port);
    let receiver = Receives(python(&code).spawn().expect("start python3"));
    let shop = shop_at(port);
    send_twice(&shop, &mut shop.consume());
    let ask = "import sqlite3; print(*sqlite3.connect('sold.db').execute('SELECT * FROM sold'))";
    let sold = python(ask).output().expect("ask the database").stdout;
    drop(receiver);
    assert_eq!(String::from_utf8_lossy(&sold).trim(), "('tea', 2)");
}

/// `start`: a command, to be run in this folder.
fn applies_once(code: &str, file: &str, start: impl FnOnce(&Path) -> Command) {
    let (port, folder) = (free_port(), tempfile::tempdir().expect("a folder"));
    let code = code.replace("8080", &port.to_string());
    std::fs::write(folder.path().join(file), code).expect("write the example");
    let shop = shop_at(port);
    let manual = include_str!("../../../docs/consume/consume.md");
    let mut blocks = manual.split("```sql\n").skip(1);
    let tables = blocks.find(|block| block.starts_with("CREATE TABLE seen"));
    let tables = tables.and_then(|block| block.split("```").next());
    let (server, database) = (&shop.scene.server, &shop.scene.tag);
    let role = server.publisher_name();
    shop.scene.sql.run(&format!(
        "SET ROLE {role}; SET search_path = public; {}; RESET search_path; RESET ROLE",
        tables.expect("tables")
    ));
    let (host, at) = server.address();
    // A role of its own: Go's driver refuses the few rounds with which the publisher's password is stored.
    let (user, password) = (database, server.publisher_password());
    shop.scene.sql.run(&format!(
        "CREATE ROLE {user} LOGIN PASSWORD {} IN ROLE {role}",
        quote(Some(&password))
    ));
    let url = url(user, &password, &host, at, database);
    let mut command = start(folder.path());
    command
        .current_dir(folder.path())
        .env("DATABASE_URL", format!("{url}?sslmode=disable"))
        .env(
            "JDBC_URL",
            format!("jdbc:postgresql://{host}:{at}/{database}?user={user}&password={password}"),
        );
    let receiver = Receives(command.spawn().expect("start the receiver"));
    send_twice(&shop, &mut shop.consume());
    drop(receiver);
    shop.scene.sql.run(&format!("DROP ROLE {user}"));
    let sold = shop
        .scene
        .sql
        .rows("SELECT article, count FROM sold, (SELECT count(*) FROM seen) AS s (n) WHERE n = 2");
    assert_eq!(sold, [[Some("tea".to_owned()), Some("2".to_owned())]]);
}

#[test]
fn the_manuals_receiver_in_java_applies_an_event_once_though_it_comes_again() {
    // It runs the source, which a runtime alone cannot.
    if !is_here("javac") {
        not_run("javac");
        return;
    }
    let code = include_str!("../../../docs/examples/Receiver.java");
    applies_once(code, "Receiver.java", |_| {
        let libraries = Path::new(&services::setting("WALPOST_TEST_KAFKA_LIBS")).join("*");
        let mut java = Command::new("java");
        java.arg("-cp").arg(libraries).arg("Receiver.java");
        java
    });
}

#[test]
fn the_manuals_receiver_in_go_applies_an_event_once_though_it_comes_again() {
    if !is_here("go") {
        not_run("go");
        return;
    }
    let code = include_str!("../../../docs/examples/receiver.go");
    applies_once(code, "main.go", |folder| {
        for arguments in [
            &["mod", "init", "receiver"][..],
            &["get", "github.com/lib/pq@v1.10.9"],
            // Without optimisation: the first build compiles the standard library.
            &[
                "build",
                "-gcflags=all=-N -l -dwarf=false",
                "-o",
                "receiver",
                ".",
            ],
        ] {
            let done = Command::new("go")
                .args(arguments)
                .current_dir(folder)
                .output();
            let done = done.expect("run go");
            assert!(
                done.status.success(),
                "go {arguments:?}: {}",
                String::from_utf8_lossy(&done.stderr)
            );
        }
        Command::new(folder.join("receiver"))
    });
}

#[test]
fn requests_have_the_configured_method_and_url_and_more_statuses_count_as_applied() {
    let (receiver, url) = Receiver::start();
    receiver.set("conflict", 409);
    let keys = "method = \"PUT\"\ntombstone_method = \"DELETE\"\ndone_statuses = [409]";
    let shop = Shop::with(
        1,
        &format!("handler = \"http\"\nurl = \"{url}/{{key}}?id={{id}}\"\n{keys}"),
    );
    shop.send("conflict", "a/b", "{}");
    shop.send("1&2", "a/b", "{}");
    shop.send("dots", "..", "{}");
    shop.send_to(0, "gone", None);
    let mut run = shop.consume();
    until("all are settled", 60, || {
        shop.scene
            .sql
            .value("SELECT 1 FROM walpost.consumer_position WHERE next_offset = 4")
    });
    run.stop(0);
    let letters = "SELECT event_id || ' ' || error_code FROM walpost.consumer_dead_letter";
    assert_eq!(shop.scene.sql.column(letters), ["dots bad_url_value"]);
    let seen = receiver.seen.lock().unwrap();
    let mut lines: Vec<_> = seen.iter().map(|(headers, _)| &headers[":line"]).collect();
    lines.sort_unstable();
    assert_eq!(
        lines,
        [
            "DELETE /events/gone?id=gone HTTP/1.1",
            "PUT /events/a%2Fb?id=1%262 HTTP/1.1"
        ]
    );
}

#[test]
fn a_listed_404_counts_as_applied_only_for_a_deletion() {
    let (receiver, url) = Receiver::start();
    receiver.set("all", 404);
    let keys = "method = 'PUT'\ndone_statuses = [404]";
    let shop = Shop::with(1, &format!("handler = 'http'\nurl = '{url}'\n{keys}"));
    shop.send_to(0, "gone", None);
    let mut run = shop.consume();
    until("the tombstone is settled", 60, || {
        let settled = "SELECT 1 FROM walpost.consumer_position WHERE next_offset = 1";
        shop.scene.sql.value(settled)
    });
    shop.send("state", "a", "{}");
    until("the state is refused", 60, || {
        (receiver.failures("state") > 0).then_some(())
    });
    receiver.set("state", 204);
    until("the state is sent again", 60, || {
        (receiver.events() == ["state"]).then_some(())
    });
    run.stop(0);
    assert_eq!(shop.letters(), [""; 0]);
}

#[test]
fn a_held_event_that_is_ignored_during_the_request_before_it_is_not_sent() {
    let (receiver, url) = Receiver::start();
    receiver.set("1", 422);
    let mut shop = Shop::with(
        1,
        &format!("handler = 'http'\nurl = '{url}'\ntimeout = '10m'"),
    );
    shop.walpost
        .set("dead_letters.retry_after", Vec::<String>::new());
    for event in ["1", "2", "3", "4"] {
        shop.send(event, "a", "{}");
    }
    let mut run = shop.consume();
    shop.wait_letters(&["1 dead", "2 held", "3 held", "4 held"]);
    let gate = receiver.gate.write().unwrap();
    shop.scene
        .sql
        .run("SELECT walpost.consumer_ignore(1, 'bad')");
    until("the next is in flight", 60, || receiver.events().pop());
    shop.scene
        .sql
        .run("SELECT walpost.consumer_ignore(3, 'bad')");
    drop(gate);
    shop.wait_letters(&["1 ignored", "2 resolved", "3 ignored", "4 resolved"]);
    assert_eq!(receiver.events(), ["2", "4"]);
    run.stop(0);
}

fn send_backlog(shop: &Shop, events: usize) {
    let ids = Vec::from_iter((0..events).map(|number| number.to_string()));
    block_on(join_all(ids.iter().map(|id| shop.sent(id, id, "{}"))));
}

#[test]
fn max_requests_bounds_all_partitions_together_and_is_reported() {
    let (receiver, url) = Receiver::start();
    let handler = format!("handler = 'http'\nurl = '{url}'\ntimeout = '10m'\nmax_requests = 2");
    let shop = Shop::with(4, &handler);
    send_backlog(&shop, 40);
    let unanswered = receiver.gate.write().unwrap();
    let mut run = shop.consume();
    until("two requests are open", 60, || {
        (receiver.events().len() >= 2).then_some(())
    });
    let window = shop.walpost.metric("walpost_consumer_request_window", "");
    assert_eq!(window, Some(2.0));
    let shown = shop.walpost.command(&["status", "--verbose"]).out;
    let row = shown
        .lines()
        .find_map(|it| it.strip_prefix("request window"));
    assert_eq!(row.map(str::trim), Some("2"), "{shown}");
    always("no third one begins", 1, || receiver.events().len() == 2);
    drop(unanswered);
    until("all arrive", 60, || {
        (receiver.events().len() == 40).then_some(())
    });
    run.stop(0);
}

#[test]
fn a_silent_service_gets_no_more_requests_than_the_window_and_the_shares() {
    let (receiver, url) = Receiver::start();
    let handler =
        format!("handler = 'http'\nurl = '{url}'\ntimeout = '10m'\nconcurrency = 32\nworkers = 1");
    let shop = Shop::with(3, &handler);
    send_backlog(&shop, 150);
    let unanswered = receiver.gate.write().unwrap();
    let mut run = shop.consume();
    until("a request is open", 60, || receiver.events().pop());
    until("the window has doubled", 60, || {
        let open = receiver.events().len();
        let window = shop.walpost.metric("walpost_consumer_request_window", "")? as usize;
        assert!(
            open <= window + window / 2 + window / 3,
            "{open} requests, window {window}"
        );
        (open >= 64).then_some(())
    });
    drop(unanswered);
    run.stop(0);
}

#[test]
fn a_cut_for_timeouts_names_max_requests() {
    let (receiver, url) = Receiver::start();
    let shop = Shop::with(
        1,
        &format!("handler = 'http'\nurl = '{url}'\ntimeout = '1s'"),
    );
    send_backlog(&shop, 16);
    let _unanswered = receiver.gate.write().unwrap();
    shop.consume().wait_says("set consumer.max_requests", 60);
}
