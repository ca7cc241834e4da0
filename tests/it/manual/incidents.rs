//! What `status` says in the commonest incidents leads to their causes in `docs/operate/incidents.md`.

use regex::Regex;

use crate::harness::{Scene, Walpost, free_port, kafka_server::Breakable, pass, until};

const COMMON: &str = include_str!("../../../docs/operate/incidents.md");
const RARE: &str = include_str!("../../../docs/operate/rare-incidents.md");

/// Returns the first entry for the message. Like a reader, it searches the common incidents before the rare ones.
#[track_caller]
pub fn look_up(message: &str) -> String {
    let entry = find_entry(COMMON, message).or_else(|| find_entry(RARE, message));
    entry.unwrap_or_else(|| panic!("the pages lack: {message}"))
}

/// Returns the first paragraph, list item or table row of the page that quotes a part of the message.
fn find_entry(page: &str, message: &str) -> Option<String> {
    let is_in_message = |quote: &str| {
        // Commands and single names occur in the fixes of many causes.
        let is_phrase = quote.contains(' ') && !quote.starts_with("walpost ");
        let pattern = regex::escape(quote).replace('…', ".*");
        is_phrase && Regex::new(&pattern).expect("a pattern").is_match(message)
    };
    let separator = Regex::new(r"\n[\n|-]").expect("a pattern");
    let mut entries = separator.split(page).map(|entry| entry.replace('\n', " "));
    entries.find(|entry| entry.split('`').skip(1).step_by(2).any(is_in_message))
}

/// Waits until the headline of `status`, or its error, shows the incident by the word `sign`. Its entry must then have `cause`.
#[track_caller]
fn expect_entry(scene: &Scene, walpost: &Walpost, sign: &str, cause: &str) {
    let message = until(format!("status says {sign:?}"), 60, || {
        let status = walpost.command(&["status"]);
        let headline = status.out.lines().next().unwrap_or(&status.err);
        println!("{headline}");
        if !headline.contains(sign) {
            // Each look costs a process and a session.
            pass(500);
            return None;
        }
        Some(headline.replace(&scene.tag, "walpost"))
    });
    let entry = find_entry(COMMON, &message).unwrap_or_else(|| panic!("the page lacks: {message}"));
    assert!(entry.contains(cause), "{message}\nleads to: {entry}");
}

#[test]
fn kafka_is_down() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let mut walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    walpost.wait_ready();
    way.proxy().refuse();
    scene.insert("a", 1);
    expect_entry(&scene, &walpost, "NOT READY  kafka", "Start the brokers");
    run.kill();

    walpost.set("kafka.brokers", format!("127.0.0.1:{}", free_port()));
    let _run = walpost.start();
    expect_entry(&scene, &walpost, "refused", "Start the brokers");
}

#[test]
fn kafka_refuses_the_topic_or_the_login() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.kafka.allow("alice", &scene.topic("other"));
    scene.insert("a", 1);
    let mut run = scene.started(walpost.log_in_as_alice());
    expect_entry(&scene, &walpost, "NOT READY  topic", "Grant `Write`");
    run.kill();
    walpost.set("kafka.properties.sasl.password", "outdated");
    let _run = walpost.start();
    // Until the producer is refused, the headline can say that no broker has answered yet.
    expect_entry(
        &scene,
        &walpost,
        "refuses the login",
        "Repair the credentials",
    );
}

#[test]
fn events_wait_for_a_publisher_an_operator_a_topic_or_a_connection() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    expect_entry(&scene, &walpost, "NOT READY", "No publisher runs");
    let mut run = scene.started(&walpost);
    for count in ["but 1 ", "but 2 "] {
        scene.insert_row(&[("headers", "'[1]'")]);
        expect_entry(&scene, &walpost, count, "Dead letters");
    }
    scene.insert_row(&[("aggregate_type", "'forgotten'")]);
    expect_entry(&scene, &walpost, "NOT READY  topic", "Create the topic");
    scene
        .sql
        .run(&format!("ALTER DATABASE {} CONNECTION LIMIT 0", scene.tag));
    expect_entry(&scene, &walpost, "too many", "no free connection");
    run.kill();
    walpost.set(
        "postgres.url",
        scene.server.url_at("127.0.0.1", free_port(), &scene.tag),
    );
    expect_entry(&scene, &walpost, "refused", "the server is down");
}

/// The messages of these causes lead to other sections, which `slot::advice::fixes` reads.
#[test]
fn sections_on_a_cause_name_the_repair() {
    let pages = [RARE, include_str!("../../../docs/operate/failover.md")].concat();
    for heading in ["A restored backup", "The table changes", "Patroni"] {
        let section = pages.split("\n## ").find(|one| one.starts_with(heading));
        assert!(section.expect(heading).contains("walpost recover"));
    }
}

#[test]
fn a_requested_backfill_is_no_incident() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
    scene.wait_records(2);
    run.wait_says("backfill requested", 60);
    walpost.wait_ready();
    let error = &walpost.api_status()["last_error"];
    assert!(
        error.is_null() && !run.says("trying again"),
        "{error}: {}",
        run.log()
    );
}
