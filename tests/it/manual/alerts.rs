//! Alerts and dashboard: what they name is there, and a real Prometheus sees incidents by them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{Read, Write as _},
    net::TcpStream,
    process::{Command, Stdio},
    time::Duration,
};

use clap::Parser as _;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use regex::Regex;
use serde_json::Value;
use walpost::cli::{Cli, docs::Page};

use crate::harness::{
    Scene, Walpost, free_port,
    kafka::Kafka,
    kafka_server::Breakable,
    not_run,
    postgres::Cluster,
    process::{Process, new_folder},
    until,
};

pub const RULES: &str = include_str!("../../../docker/prometheus/walpost.rules.yml");
const DASHBOARD: &str = include_str!("../../../docker/grafana/walpost.json");

/// There only while rows of the table are published, after a minute on the way to the limit, or half a minute after a
/// dead letter without a copy: the unit tests of `/metrics` have them. Only an HTTP handler has a window, and its tests
/// read that. The tests of the later check and of a table's missing members read their metrics.
const AT_TIMES: [&str; 7] = [
    "walpost_consumer_missing_members_total",
    "walpost_later_check_found_row",
    "walpost_consumer_request_window",
    "walpost_dead_letter_copy_failures_total",
    "walpost_backfill_rows_sent",
    "walpost_backfill_rows_left",
    "walpost_slot_limit_seconds",
];

const OF_CONSUMERS: &str = "walpost_consumer_";

fn is_there(program: &str) -> bool {
    let found = Command::new(program).arg("--version").output().is_ok();
    if !found {
        not_run(program);
    }
    found
}

/// The value of `key` in each rule: the rest of its line, or the block below it.
fn of_rules(key: &str) -> Vec<&'static str> {
    let pattern = format!(r"(?m)^[ -]*{key}: (?:\|\n((?: {{10}}.*\n)+)|(.*))");
    let pattern = Regex::new(&pattern).expect("a pattern");
    let values = pattern.captures_iter(RULES);
    let values = values.filter_map(|found| found.get(1).or(found.get(2)));
    values.map(|value| value.as_str()).collect()
}

fn dashboard() -> Value {
    serde_json::from_str(DASHBOARD).expect("the dashboard is JSON")
}

fn panels(dashboard: &Value) -> &Vec<Value> {
    dashboard["panels"].as_array().expect("panels")
}

/// Expression and legend.
fn targets(panel: &Value) -> impl Iterator<Item = (&str, &str)> {
    let targets = panel["targets"].as_array().expect("targets").iter();
    targets.map(|target| {
        let field = |name: &str| target[name].as_str().expect("text");
        (field("expr"), field("legendFormat"))
    })
}

#[test]
fn each_alert_has_a_command_that_exists() {
    let (alerts, commands) = (of_rules("alert"), of_rules("command"));
    assert_eq!(alerts.len(), commands.len());
    for (alert, command) in alerts.iter().zip(commands) {
        let command = command.replace(
            r"{{ $labels.consumer | reReplaceAll `[^\w.-]` `\$0` }}",
            "NAME",
        );
        let known = Cli::try_parse_from(command.split(' ')).map(|_| ());
        assert!(known.is_ok(), "{alert}: {known:?}");
    }
}

#[test]
fn the_dashboard_needs_nothing_to_be_filled_in_and_its_limits_are_those_of_the_alerts() {
    let dashboard = dashboard();
    assert!(!DASHBOARD.contains("${DS_") && dashboard.get("__inputs").is_none());
    let limits: BTreeSet<_> = of_rules("expr")
        .iter()
        .flat_map(|expr| expr.lines())
        .filter_map(|line| line.rsplit([' ', '<', '>']).next()?.parse::<f64>().ok())
        .map(|limit| limit.to_string())
        .chain(["0".into(), "1".into()])
        .collect();
    let mut ids = BTreeSet::new();
    for panel in panels(&dashboard) {
        assert!(ids.insert(panel["id"].as_u64().expect("an id")), "{panel}");
        let defaults = &panel["fieldConfig"]["defaults"];
        let is_told = |value: &Value| value.as_str().is_some_and(|text| !text.is_empty());
        assert!(
            is_told(&panel["description"]) && is_told(&defaults["unit"]),
            "{panel}"
        );
        let steps = defaults["thresholds"]["steps"].as_array().expect("steps");
        for value in steps.iter().filter_map(|step| step["value"].as_f64()) {
            assert!(
                limits.contains(&value.to_string()),
                "{}: no alert has {value}",
                panel["title"]
            );
        }
    }
}

/// Metrics by name, each with its labels.
type Names = BTreeMap<String, BTreeSet<String>>;

/// What a text names, as `name`, `name{label="…"}` or `name{label}`.
fn named(text: &str) -> Names {
    let pattern = Regex::new(r"\b(walpost_[a-z_]+)(?:\{([^}]*)\})?").expect("a pattern");
    let mut names = Names::new();
    for found in pattern.captures_iter(text) {
        let labels = found.get(2).map_or("", |labels| labels.as_str()).split(',');
        let labels = labels.filter_map(|label| label.split(['=', '!']).next());
        // Those that Prometheus adds, and a histogram's.
        let labels =
            labels.filter(|label| !["", "job", "namespace", "instance", "le"].contains(label));
        let name = found[1].trim_end_matches("_bucket").to_owned();
        names
            .entry(name)
            .or_default()
            .extend(labels.map(str::to_owned));
    }
    names
}

/// A publisher that will have all there is to tell: a letter, a topic that is missing, another slot, marking.
fn eventful(scene: &Scene) -> Walpost {
    let other = "SELECT pg_create_physical_replication_slot('other', true)";
    scene.sql.run(other);
    let mut walpost = scene.ready(1);
    scene.sql.run("ALTER TABLE outbox ADD sent_at timestamptz");
    walpost
        .set("outbox.unsent", "sent_at IS NULL")
        .set("outbox.mark_sent", "sent_at = now()")
        .set("delivery.setup_retry_for", "1s")
        .set("cleanup.mode", "delete")
        .set("cleanup.every", "1s")
        .set("outbox.delayed", "public.outbox_delayed");
    walpost.init();
    walpost
}

#[test]
fn every_metric_and_label_that_is_named_is_there_and_every_one_that_is_there_is_in_the_manual() {
    let cluster = Cluster::start("max_slot_wal_keep_size = 1GB");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = eventful(&scene);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.insert_row(&[("aggregate_type", "'missing'")]);
    let mut lines = String::new();
    until("everything has happened", 120, || {
        lines = walpost.get("/metrics")?.1;
        let last = [
            "delivery_failures",
            "waiting_rows",
            "wal_rate",
            "outbox_bytes",
            "marking_stray_rows",
        ];
        let is_there = |name: &&str| lines.contains(&format!("\nwalpost_{name}"));
        last.iter().all(is_there).then_some(())
    });
    check_metrics(&lines, |name| !name.starts_with(OF_CONSUMERS));
}

#[test]
fn a_dead_letter_without_key_and_retry_has_an_age_until_it_is_closed() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.set("dead_letters.retry_after", Vec::<String>::new());
    let _run = scene.started(&walpost);
    let fail = || scene.insert_row(&[("aggregate_id", "NULL"), ("headers", "'[1]'")]);
    let age = || walpost.metric("walpost_oldest_dead_letter_seconds", "");
    until("the age is 0", 60, || age().filter(|age| *age == 0.0));
    fail();
    let backdate =
        "UPDATE walpost.dead_letter SET first_failed_at = now() - interval '2 hours' RETURNING id";
    let id = until("a dead letter", 60, || scene.sql.value(backdate));
    fail();
    until("the older one counts", 60, || {
        age().filter(|age| *age >= 7200.0)
    });
    walpost
        .command(&["dead-letters", "ignore", &id, "--reason", "a test"])
        .expect(0, &[]);
    until("the younger one counts", 60, || {
        age().filter(|age| *age < 3600.0)
    });
}

#[test]
fn a_refused_event_is_counted_apart_from_the_dead_letters_of_a_missing_topic() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.set("delivery.setup_retry_for", "1s");
    let _run = scene.started(&walpost);
    let wait_for = |open: f64, refused: f64| {
        until(format_args!("{refused} of {open} are refused"), 90, || {
            let count = |status| walpost.metric("walpost_dead_letters", status);
            let counted = count("status=\"pending\"")? + count("status=\"held\"")?;
            let found = walpost.metric("walpost_refused_dead_letters", "")?;
            (counted == open && found == refused).then_some(())
        });
    };
    // The second event is held behind the first.
    for open in [1.0, 2.0] {
        scene.insert_row(&[("aggregate_type", "'missing'"), ("aggregate_id", "'a'")]);
        wait_for(open, 0.0);
    }
    scene.insert_row(&[("aggregate_id", "NULL"), ("headers", "'[1]'")]);
    wait_for(3.0, 1.0);
}

#[test]
fn the_binary_prints_the_rules_the_dashboard_and_the_section_of_each_runbook() {
    let walpost = Walpost::new();
    let print = |name: &str| walpost.command(&["docs", name]).expect(0, &[]).out;
    assert_eq!(print("walpost.rules.yml"), RULES);
    assert_eq!(print("walpost.json"), DASHBOARD);
    for runbook in of_rules("runbook").into_iter().collect::<BTreeSet<_>>() {
        // A whole page begins with a single `#`.
        assert!(print(runbook).starts_with("##"), "{runbook}");
    }
}

/// The same for `/metrics` of a consumer.
pub fn check_consumer_metrics(page: &str) {
    check_metrics(page, |name| name.starts_with(OF_CONSUMERS));
    assert!(page.contains("\nprocess_start_time_seconds "), "{page}");
}

/// Holds a page of `/metrics` against promtool, rules, dashboard and manual. `is_expected`: whether
/// this kind of process has a metric.
fn check_metrics(page: &str, is_expected: impl Fn(&str) -> bool) {
    if is_there("promtool") {
        let mut promtool = Command::new("promtool");
        promtool.args(["check", "metrics"]).stdin(Stdio::piped());
        let mut promtool = promtool.spawn().expect("promtool");
        let input = promtool.stdin.as_mut().expect("a pipe");
        input.write_all(page.as_bytes()).expect("write the page");
        assert!(promtool.wait().expect("promtool").success(), "{page}");
    }
    let samples: Vec<_> = page.lines().filter(|line| !line.starts_with('#')).collect();
    let there = named(&samples.join("\n"));
    let tables = ["a publisher", "a consumer", "every process"];
    let tables = tables.map(|whose| Page::Metrics.section(&format!("Metrics of {whose}")));
    let manual: &str = &tables.concat();
    for (source, text) in [
        ("rules", RULES),
        ("dashboard", DASHBOARD),
        ("manual", manual),
    ] {
        for (name, labels) in named(&text.replace("\\\"", "\"")) {
            if AT_TIMES.contains(&name.as_str()) || !is_expected(&name) {
                continue;
            }
            let known = there
                .get(&name)
                .unwrap_or_else(|| panic!("{source}: {name} is not in /metrics"));
            let unknown: Vec<_> = labels.difference(known).collect();
            assert!(
                unknown.is_empty(),
                "{source}: {name} has no label {unknown:?}"
            );
        }
    }
    let manual = named(manual);
    for (name, labels) in there {
        let name = name.trim_end_matches("_sum").trim_end_matches("_count");
        assert_eq!(manual.get(name), Some(&labels), "{name} in the manual");
    }
}

#[test]
fn promtool_finds_each_alert_fired_by_what_it_is_for_and_by_nothing_else() {
    if !is_there("promtool") {
        return;
    }
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/docker/prometheus");
    for arguments in [
        ["check", "rules", "walpost.rules.yml"],
        ["test", "rules", "walpost.rules.test.yml"],
        ["test", "rules", "walpost.exclusions.test.yml"],
        ["test", "rules", "walpost.outages.test.yml"],
    ] {
        let output = Command::new("promtool")
            .args(arguments)
            .current_dir(folder)
            .output();
        let output = output.expect("promtool");
        let said = [output.stdout, output.stderr].concat();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&said)
        );
    }
    let tests = include_str!("../../../docker/prometheus/walpost.rules.test.yml");
    for alert in of_rules("alert") {
        assert!(
            tests.contains(&format!("alertname: {alert}\n")),
            "{alert} has no test"
        );
    }
}

/// One that looks each second, at one publisher.
struct Prometheus {
    port: u16,
    _process: Process,
}

impl Prometheus {
    /// With the rules as they are, but for the minutes that they wait and look back.
    fn start(walpost: &Walpost) -> Prometheus {
        let folder = new_folder("prometheus");
        let waits = Regex::new(r"for: \d+[mh]").expect("a pattern");
        let rules = waits.replace_all(RULES, "for: 0s").replace("[5m]", "[10s]");
        let rules = rules.replace("[2m]", "[10s]");
        let rules = rules.replace("offset 2m", "offset 10s");
        fs::write(folder.join("rules.yml"), rules).expect("write the rules");
        let config = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [rules.yml]\n\
             scrape_configs: [{{job_name: walpost, static_configs: [{{targets: ['{}']}}]}}]\n",
            walpost.address()
        );
        fs::write(folder.join("prometheus.yml"), config).expect("write the configuration");
        let port = free_port();
        let mut command = Command::new("prometheus");
        command
            .current_dir(&folder)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        let log = folder.join("log");
        let process = Process::start(&mut command, &log, &log, "KILL").expect("start Prometheus");
        Prometheus {
            port,
            _process: process,
        }
    }

    /// The series that an expression gives; `None` while nobody answers.
    fn query(&self, expr: &str) -> Option<Vec<Value>> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .ok()?;
        let query = utf8_percent_encode(expr, NON_ALPHANUMERIC);
        write!(stream, "GET /api/v1/query?query={query} HTTP/1.0\r\n\r\n").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let answer: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
        // Until it has read its data it says so with another status.
        assert_ne!(answer["status"], "error", "{expr}: {answer}");
        answer["data"]["result"].as_array().cloned()
    }

    fn firing(&self) -> Option<Vec<String>> {
        let alerts = self.query("ALERTS{alertstate=\"firing\"}")?;
        let name = |alert: &Value| alert["metric"]["alertname"].as_str().map(str::to_owned);
        alerts.iter().map(name).collect()
    }

    #[track_caller]
    fn wait_fires(&self, alert: &str) {
        until(format_args!("{alert} fires"), 60, || {
            self.firing()?
                .iter()
                .any(|name| name == alert)
                .then_some(())
        });
    }

    #[track_caller]
    fn wait_for_reason(&self, reason: &str) {
        let expr = format!("walpost_not_ready{{reason=\"{reason}\"}} == 1");
        until(&expr, 60, || self.query(&expr)?.pop());
    }

    #[track_caller]
    fn wait_silent(&self) {
        until("the publisher is seen, and no alert fires", 60, || {
            self.query("up == 1")?.pop()?;
            self.firing()?.is_empty().then_some(())
        });
    }
}

#[test]
fn a_real_prometheus_fires_for_incidents_and_for_nothing_else() {
    if !is_there("prometheus") {
        return;
    }
    let cluster =
        Cluster::start("max_slot_wal_keep_size = 64MB\nmin_wal_size = 32MB\nmax_wal_size = 32MB");
    let way = Breakable::take();
    let scene = Scene::on(cluster.server.clone(), way.kafka()).by(&way);
    let mut walpost = eventful(&scene);
    walpost.exits_on_stop = false;
    let mut run = scene.started(&walpost);
    let prometheus = Prometheus::start(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    prometheus.wait_silent();

    let publication = |verb: &str| {
        let tag = &scene.tag;
        scene.sql.run(&format!(
            "ALTER PUBLICATION {tag} {verb} TABLE public.outbox"
        ));
    };
    publication("DROP");
    prometheus.wait_fires("WalpostNoPublisher");
    prometheus.wait_for_reason("paused");
    publication("ADD");
    walpost
        .command(&["init", "--accept-publication"])
        .expect(0, &[]);
    prometheus.wait_silent();

    // With something to show everywhere, each panel shows it, by the labels of its legend.
    scene.insert_row(&[("aggregate_type", "'missing'")]);
    prometheus.wait_fires("WalpostTopicWaiting");
    let dashboard = dashboard();
    for panel in panels(&dashboard) {
        for (expr, legend) in targets(panel) {
            if AT_TIMES.iter().any(|name| expr.contains(name)) {
                continue;
            }
            let expr = expr
                .replace("$job", ".*")
                .replace("$instance", ".*")
                .replace("$__rate_interval", "10s");
            if expr.contains(OF_CONSUMERS) {
                assert!(prometheus.query(&expr).is_some(), "no answer to {expr}");
                continue;
            }
            let series = until(
                format_args!("{} shows something", panel["title"]),
                30,
                || prometheus.query(&expr)?.pop(),
            );
            for label in legend
                .split("{{")
                .skip(1)
                .filter_map(|text| text.split("}}").next())
            {
                assert!(
                    series["metric"][label].is_string(),
                    "{expr} has no label {label}"
                );
            }
        }
    }

    for expr in of_rules("expr") {
        assert!(prometheus.query(expr).is_some(), "no answer to {expr}");
    }

    way.proxy().refuse();
    scene.insert("a", 1);
    prometheus.wait_for_reason("kafka");
    prometheus.wait_fires("WalpostNotReady");
    until("the slot is in danger", 60, || {
        scene.noise(&scene.sql, 10);
        let status = scene
            .sql
            .value("SELECT wal_status FROM pg_replication_slots WHERE slot_name <> 'other'")?;
        ["unreserved", "lost"]
            .contains(&status.as_str())
            .then_some(())
    });
    prometheus.wait_fires("WalpostSlotLost");
    run.kill();
    prometheus.wait_fires("WalpostDown");
    let tiles = panels(&dashboard).iter();
    for tile in tiles.filter(|panel| panel["type"] == "stat") {
        // Grafana would show the last point of a range, however old it is.
        assert_eq!(tile["targets"][0]["instant"], true, "{tile}");
        let (expr, _) = targets(tile).next().expect("a query");
        let expr = expr.replace("$job", ".*").replace("$instance", ".*");
        let defaults = &tile["fieldConfig"]["defaults"];
        until(format_args!("{} is not green", tile["title"]), 30, || {
            let is_honest = match prometheus.query(&expr)?.pop() {
                Some(shown) => {
                    shown["value"][1] == "0" && defaults["thresholds"]["steps"][0]["color"] == "red"
                }
                None => defaults["mappings"][0]["options"]["match"] == "null",
            };
            is_honest.then_some(())
        });
    }
}
