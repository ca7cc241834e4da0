//! The guide's own blocks take an existing database to production, through three incidents, and back.

use std::{
    collections::{BTreeSet, VecDeque},
    fs,
    path::PathBuf,
    process::Command,
    sync::Arc,
    time::Duration,
};

use rustix::process::Signal;
use walpost::cli::docs::Page;

use super::alerts::RULES;
use crate::harness::{
    free_port,
    kafka::Kafka,
    postgres::{Cluster, bin},
    process::{Process, new_folder},
    services,
    sql::Sql,
    until, uuid,
    walpost::BINARY,
};

/// The password of each role but the superuser.
const PASSWORD: &str = "guide-secret";

/// Returns the guide's example texts that do not fit the test's servers, each with its replacement.
fn substitutions(cluster: &Cluster, tag: &str) -> Vec<(&'static str, String)> {
    let (host, port) = cluster.server.address();
    let brokers = services::setting("KAFKA_SASL_BROKERS");
    vec![
        // One server without TLS stands in for both.
        ("db1.example.com", format!("{host}:{port}")),
        ("db2.example.com", format!("{host}:{port}")),
        ("&sslmode=verify-full&sslrootcert=ca.pem", String::new()),
        // The command asks at the terminal.
        (
            "\\password walpost",
            format!("ALTER ROLE walpost PASSWORD '{PASSWORD}';"),
        ),
        ("127.0.0.1:9464", format!("127.0.0.1:{}", free_port())),
        // The shared Kafka has one broker, no TLS, and one user.
        (
            ",kafka2.example.com:9093,kafka3.example.com:9093",
            String::new(),
        ),
        ("kafka1.example.com:9093", brokers.into()),
        (
            " --replication-factor 3 --config min.insync.replicas=2",
            String::new(),
        ),
        ("\"ssl.ca.location\" = \"ca.pem\"", String::new()),
        ("SASL_SSL", "SASL_PLAINTEXT".into()),
        ("SCRAM-SHA-512", "PLAIN".into()),
        ("username\" = \"walpost\"", "username\" = \"alice\"".into()),
        ("User:walpost", "User:alice".into()),
        // Its topics and ACLs are shared with other tests.
        (
            "--topic outbox.event. ",
            format!("--topic outbox.event.{tag} "),
        ),
        ("outbox.event.order", format!("outbox.event.{tag}.order")),
        ("'order'", format!("'{tag}.order'")),
    ]
}

/// A team's servers, and the blocks of the guide that it has yet to use.
struct Site {
    cluster: Cluster,
    kafka: Arc<Kafka>,
    /// The superuser in database `app`.
    sql: Sql,
    aggregate_type: String,
    /// Stands in for `/etc/walpost`.
    folder: PathBuf,
    blocks: VecDeque<String>,
    /// The unit's `ExecStart`.
    service: String,
    publisher: Option<Process>,
}

impl Site {
    /// Starts a server that has an application, and nothing of walpost.
    fn new() -> Site {
        let cluster = Cluster::start("wal_level = replica");
        let admin = cluster.server.admin();
        admin.run(&format!(
            "DROP ROLE walpost;
             CREATE ROLE app_owner LOGIN PASSWORD '{PASSWORD}';
             CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"
        ));
        admin.run("CREATE DATABASE app OWNER app_owner");
        let sql = Sql::new(cluster.server.superuser("app"));
        sql.run(
            "SET ROLE app_owner;
             CREATE TABLE orders AS SELECT 42 AS id, 'new' AS state;
             GRANT SELECT, UPDATE ON orders TO app;
             RESET ROLE",
        );

        let tag = format!("it{}", &uuid()[..8]);
        let mut page = Page::Guide.text().to_owned();
        for (example, ours) in substitutions(&cluster, &tag) {
            assert!(page.contains(example), "the guide lacks {example}");
            page = page.replace(example, &ours);
        }
        let blocks = page.split("```").skip(1).step_by(2);
        let blocks = blocks.map(|block| block.split_once('\n').expect("a language").1);
        Site {
            cluster,
            kafka: Kafka::shared(),
            sql,
            aggregate_type: format!("{tag}.order"),
            folder: new_folder("guide"),
            blocks: blocks.map(str::to_owned).collect(),
            service: String::new(),
            publisher: None,
        }
    }

    /// Takes the guide's next block, which must contain `expected`.
    #[track_caller]
    fn next_block(&mut self, expected: &str) -> String {
        let block = self.blocks.pop_front().expect("another block");
        assert!(block.contains(expected), "{expected} is not in {block}");
        block
    }

    /// Runs the next block of SQL as the role that its first line names.
    #[track_caller]
    fn run_sql(&mut self, expected: &str) {
        let block = self.next_block(expected);
        let comment = block.strip_prefix("-- As ").expect("a role");
        let role = comment.split([':', ',']).next().expect("a role");
        self.psql(role, &block);
    }

    /// Runs the next block of commands, and returns what they print.
    #[track_caller]
    fn run_commands(&mut self, expected: &str) -> String {
        let mut printed = String::new();
        for line in self.next_block(expected).lines() {
            match line {
                "sudo systemctl enable --now walpost" => self.start_publisher(),
                "sudo systemctl disable --now walpost" => self.stop_publisher(),
                "sudo systemctl restart walpost" => {
                    self.stop_publisher();
                    self.start_publisher();
                }
                // Without a terminal, the command cannot ask for a confirmation.
                "walpost uninstall" => printed += &self.shell("walpost uninstall --yes"),
                command => printed += &self.shell(command),
            }
        }
        printed
    }

    /// Runs a command that the guide has in a sentence.
    #[track_caller]
    fn run_inline(&self, command: &str, more: &str) -> String {
        assert!(Page::Guide.text().contains(&format!("`{command}`")));
        self.shell(&format!("{command} {more}"))
    }

    #[track_caller]
    fn psql(&self, role: &str, statements: &str) -> String {
        fs::write(self.folder.join("block.sql"), statements).expect("write the SQL");
        self.shell(&format!(
            "psql -XqAt -v ON_ERROR_STOP=1 -U {role} -f block.sql app"
        ))
    }

    #[track_caller]
    fn shell(&self, line: &str) -> String {
        self.try_shell(line)
            .unwrap_or_else(|| panic!("{line} has failed"))
    }

    /// Returns what the command prints if it succeeds.
    fn try_shell(&self, line: &str) -> Option<String> {
        let (host, port) = self.cluster.server.address();
        let mut command = self.command(&format!("timeout 120 {line} 2>&1"));
        if !line.starts_with("walpost") {
            command.env("PGHOST", host).env("PGPORT", port.to_string());
            command.env("PGPASSWORD", PASSWORD);
        }
        let output = command.output().expect("a shell");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        // One command prints a payload of 1.5 MB.
        println!("$ {line}\n{printed:.5000}");
        output.status.success().then_some(printed)
    }

    fn command(&self, line: &str) -> Command {
        let (walpost, postgres) = (BINARY.with_file_name(""), bin(""));
        let path = format!("{}:{}:/usr/bin:/bin", walpost.display(), postgres.display());
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("exec {line}")]);
        command.env_clear().env("PATH", path);
        command.current_dir(&self.folder);
        command
    }

    fn write_secret(&self, name: &str, secret: &str) {
        assert!(Page::Guide.text().contains(name), "{name}");
        fs::write(self.folder.join(name), secret).expect("write a secret");
        self.shell(&format!("chmod 600 {name}"));
    }

    fn install_service(&mut self) {
        let unit = self.next_block("[Service]");
        let command = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart="));
        self.service = command
            .expect("a command")
            .replace("/usr/local/bin/", "")
            .replace("/etc/walpost", &self.folder.display().to_string());
    }

    fn start_publisher(&mut self) {
        let log = self.folder.join("log");
        let mut command = self.command(&self.service);
        let process = Process::start(command.current_dir("/"), &log, &log, "KILL");
        self.publisher = Some(process.expect("start the publisher"));
    }

    fn stop_publisher(&mut self) {
        let mut publisher = self.publisher.take().expect("a publisher");
        publisher.signal(Signal::TERM);
        let status = publisher.wait(Duration::from_secs(60));
        assert!(status.is_some_and(|status| status.success()), "{status:?}");
        until("the slot is free", 60, || {
            let is_free = "SELECT NOT active FROM pg_replication_slots";
            self.sql.value(is_free).filter(|is_free| is_free == "t")
        });
    }

    #[track_caller]
    fn wait_ready(&self) {
        until("the publisher is ready", 60, || {
            self.try_shell("walpost status")
                .filter(|printed| printed.starts_with("ready"))
        });
    }

    fn topic(&self) -> String {
        format!("outbox.event.{}", self.aggregate_type)
    }

    fn insert(&self, payload: &str) {
        self.sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             VALUES ('{}', '42', 'OrderChanged', {payload})",
            self.aggregate_type
        ));
    }

    /// Waits until the table's rows, and no others, have first arrived in their order. They all have one key.
    #[track_caller]
    fn wait_published(&self) {
        let expected = self.sql.column("SELECT event_id FROM outbox ORDER BY seq");
        until(format_args!("the topic has {expected:?}"), 60, || {
            let records = self.kafka.read(&self.topic());
            let mut seen = BTreeSet::new();
            let ids = records.iter().map(|record| record.event_id());
            ids.filter(|id| seen.insert(*id))
                .eq(&expected)
                .then_some(())
        });
    }

    /// Leaves an event in the slot, behind more WAL than the limit allows. The next checkpoint would remove that WAL.
    fn overfill_slot(&mut self) {
        self.stop_publisher();
        self.insert("'{}'");
        self.cluster.set("max_slot_wal_keep_size", "'16MB'");
        self.wait_for_slot("unreserved", || {
            self.sql.run("UPDATE orders SET state = state");
            self.sql.run("SELECT pg_switch_wal()");
        });
    }

    /// Repeats `step` until the slot has this `wal_status`.
    #[track_caller]
    fn wait_for_slot(&self, status: &str, step: impl Fn()) {
        until(format_args!("the slot is {status}"), 60, || {
            step();
            let found = self
                .sql
                .value("SELECT wal_status FROM pg_replication_slots");
            found.filter(|found| found == status)
        });
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let log = fs::read_to_string(self.folder.join("log"));
        println!("{}", log.unwrap_or_default());
        self.kafka.delete(&[self.topic()]);
    }
}

fn prepare_servers(site: &mut Site) {
    // The test has its binary already.
    site.next_block("cargo install");

    site.run_sql("wal_level");
    site.cluster.stop();
    site.cluster.restart();
    site.run_sql("CREATE TABLE");
    // An earlier relay has published this row.
    site.insert("'{}'");
    site.run_sql("CREATE PUBLICATION");

    let commands = site.next_block("kafka-acls.sh");
    site.kafka
        .run_tool(&site.folder, &format!("set -e\n{commands}"));
}

fn start_for_the_first_time(site: &mut Site) {
    let configuration = site.next_block("mode = \"delete\"");
    fs::write(site.folder.join("walpost.toml"), configuration).expect("write walpost.toml");
    site.write_secret("postgres-password", PASSWORD);
    site.write_secret("kafka-password", "alice-secret");
    site.write_secret("admin-token", &uuid());

    let check = site.next_block("walpost check");
    let report = until("Kafka applies the ACLs", 30, || {
        let report = site.try_shell(check.trim_end())?;
        (!report.contains("kafka-acls.sh")).then_some(report)
    });
    assert!(!report.contains("GRANT SELECT"), "a grant is missing");
    site.run_commands("walpost init");

    let dump = "pg_dump -U app_owner -f dump.sql app";
    assert_eq!(site.try_shell(dump), None);
    site.run_sql("ON ALL TABLES IN SCHEMA walpost");
    site.shell(dump);

    site.install_service();
    site.run_commands("systemctl enable");
    site.wait_ready();
    until("the earlier relay's row is deleted", 120, || {
        site.run_inline("walpost cleanup --before-slot", "--yes");
        (site.sql.number("SELECT count(*) FROM outbox") == 0).then_some(())
    });
}

fn write_and_consume(site: &mut Site) {
    site.run_sql("INSERT INTO outbox");
    site.wait_published();
    let id = site
        .sql
        .value("SELECT event_id FROM outbox")
        .expect("an id");
    assert_eq!(&id[14..15], "7", "{id} is no uuid of version 7");
    site.shell("walpost drain");
    let found = site.shell(&format!("walpost find {id}"));
    assert!(found.contains(&format!("published: topic {}", site.topic())));
    let audit = site.run_commands("walpost audit");
    assert!(audit.contains("1 found in their topics"));

    let inbox = site.next_block("ON CONFLICT");
    let insert = inbox.lines().last().expect("an insert");
    assert_eq!(site.psql("app_owner", &inbox), "the header\n");
    assert_eq!(site.psql("app_owner", insert), "");
}

fn prepare_for_production(site: &mut Site) {
    site.run_sql("max_slot_wal_keep_size");
    site.run_commands("walpost.rules.yml");
    let saved = fs::read_to_string(site.folder.join("walpost.rules.yml"));
    assert!(saved.expect("the rules").contains("- alert: WalpostDown"));
    until("the limit applies", 30, || {
        let report = site.try_shell("walpost check")?;
        (!report.contains("max_slot_wal_keep_size")).then_some(())
    });
}

fn repair_a_full_slot(site: &mut Site) {
    site.overfill_slot();
    let status = site.run_commands("walpost status");
    assert!(status.contains("nothing reads slot walpost"));
    site.run_sql("max_slot_wal_keep_size");
    site.wait_for_slot("reserved", || ());
    site.start_publisher();
    site.wait_published();
}

fn recover_from_a_lost_slot_and_a_failover(site: &mut Site) {
    site.overfill_slot();
    site.wait_for_slot("lost", || site.sql.run("CHECKPOINT"));
    site.cluster.set("max_slot_wal_keep_size", "'100GB'");
    site.start_publisher();
    site.wait_published();
    site.wait_ready();

    site.cluster.fail_over(Some("walpost"));
    site.insert("'{}'");
    site.wait_published();
    site.wait_ready();

    site.stop_publisher();
    site.sql.run("SELECT pg_drop_replication_slot('walpost')");
    site.insert("'{}'");
    site.start_publisher();
    site.run_commands("walpost recover");
    site.wait_published();
    site.wait_ready();
}

fn correct_a_refused_event(site: &mut Site) {
    site.insert("to_jsonb(repeat('x', 1500000))");
    site.insert("'{}'");
    until("the second event is held", 60, || {
        site.sql
            .value("SELECT id FROM walpost.dead_letter WHERE status = 'held'")
    });
    let shown = site.run_commands("dead-letters show");
    assert!(shown.contains("MESSAGE_SIZE_TOO_LARGE"));
    site.psql("app_owner", "UPDATE outbox SET payload = '{}'");
    site.run_commands("--from-table");
    site.wait_published();
}

fn upgrade_and_uninstall(site: &mut Site) {
    site.run_commands("systemctl restart");
    site.wait_ready();
    site.insert("'{}'");
    site.run_commands("walpost uninstall");
    site.wait_published();
    assert_eq!(
        site.sql.number("SELECT count(*) FROM pg_replication_slots"),
        0
    );
}

#[test]
fn its_blocks_lead_to_production_and_repair_each_incident() {
    let mut site = Site::new();
    prepare_servers(&mut site);
    start_for_the_first_time(&mut site);
    write_and_consume(&mut site);
    prepare_for_production(&mut site);
    repair_a_full_slot(&mut site);
    recover_from_a_lost_slot_and_a_failover(&mut site);
    correct_a_refused_event(&mut site);
    upgrade_and_uninstall(&mut site);
    assert!(site.blocks.is_empty(), "not run: {:?}", site.blocks);
}

#[test]
fn it_has_at_most_2000_words_with_its_blocks() {
    let words = Page::Guide.text().split_whitespace().count();
    assert!(words <= 2000, "{words} words");
}

#[test]
fn its_alerts_are_among_the_shipped_rules() {
    let quotes = Page::Guide.section("Set three alerts").split('`');
    let names = Vec::from_iter(quotes.filter(|quote| quote.starts_with("Walpost")));
    assert!(names.len() >= 3, "{names:?}");
    for name in names {
        assert!(RULES.contains(&format!("- alert: {name}\n")), "{name}");
    }
}
