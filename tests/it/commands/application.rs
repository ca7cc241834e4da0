//! The application's inserts go on while walpost reads its table, also when DDL queues between the two.

pub mod giving_way;
mod replaced;

use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use regex::Regex;

use crate::harness::{
    Scene, Walpost, kafka::Kafka, pass, postgres::Cluster, proxy::Proxy, sql::Sql,
};

/// Each has a key of 1 kB, so a whole read takes over 16 s.
const ROWS: u32 = 16_000;
const BYTES_PER_SECOND: u64 = 1_000_000;
const FIRST_ID: &str = "00000000-0000-0000-0000-000000000001";

/// An insert fails after this, which leaves room for a busy machine.
const LONGEST_WAIT: &str = "12s";

/// The commands of each stage run side by side. `ID` stands for the first event.
const SETUP: &[&str] = &["init --include-existing"];
const WITH_PUBLISHER: &[&str] = &[
    "audit",
    "check",
    "dead-letters resend --event-id ID",
    "drain",
    "find ID --timeout 2m",
    "preview --from-table --limit 100",
    "replay --dry-run --force --from-seq 1",
    "replay --from-seq 1 --to-seq 10",
    "status",
];
const CLEANUP: &[&str] = &["cleanup --dry-run", "cleanup"];
const RECOVERY: &[&str] = &["recover"];
const END: &[&str] = &["uninstall --yes"];

const READ_NO_OUTBOX: &[&str] = &[
    "completions",
    "consume",
    "docs",
    "import-debezium",
    "man",
    "resume",
    "rewind",
    "shadow",
    "skip",
];

/// Both routes for a resend read the table through the same guard, so one request stands for both.
const ROUTES: &[&str] = &[
    "/api/dead-letters/resend",
    "/api/dead-letters/{id}/{verb}",
    "/api/find",
];
const ROUTES_WITHOUT_OUTBOX: &[&str] = &[
    "/",
    "/api/access",
    "/api/audit-log",
    "/api/dead-letters",
    "/api/dead-letters/browse",
    "/api/dead-letters/held",
    "/api/dead-letters/ignore",
    "/api/dead-letters/replay",
    "/api/history",
    "/api/overview",
    "/api/status",
    "/live",
    "/metrics",
    "/page/{name}",
    "/ready",
];

#[test]
fn each_command_and_route_is_watched_or_reads_no_outbox() {
    let captured = |pattern: &str, text: &str| {
        let pattern = Regex::new(pattern).unwrap();
        BTreeSet::from_iter(pattern.captures_iter(text).map(|found| found[1].to_owned()))
    };
    let first_words = |lists: &[&[&str]]| {
        BTreeSet::from_iter(
            lists
                .concat()
                .iter()
                .map(|line| line.split(' ').next().unwrap().to_owned()),
        )
    };
    let help = Walpost::new().command(&["--help"]).out;
    assert_eq!(
        captured(r"(?m)^  ([a-z][a-z-]+)  +[A-Z]", &help),
        first_words(&[
            SETUP,
            &["run"],
            WITH_PUBLISHER,
            CLEANUP,
            RECOVERY,
            END,
            READ_NO_OUTBOX
        ])
    );
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/service/http")).unwrap();
    let source = String::from_iter(files.flat_map(|file| fs::read_to_string(file.unwrap().path())));
    assert_eq!(
        captured(r#"\.route\(\s*"(.*?)""#, &source),
        first_words(&[ROUTES, ROUTES_WITHOUT_OUTBOX])
    );
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Table {
    Default,
    Partitioned,
    WithoutIndex,
}

/// Fills a table, and returns a walpost that reaches it over a slow link.
fn fill(scene: &Scene, table: Table) -> (Walpost, Proxy) {
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[("cleanup.policy", "compact")]);
    let change = match table {
        Table::Default => "",
        Table::Partitioned => {
            "ALTER TABLE outbox RENAME TO model;
             CREATE TABLE outbox (LIKE model INCLUDING DEFAULTS INCLUDING IDENTITY, PRIMARY KEY (seq)) PARTITION BY RANGE (seq);
             CREATE TABLE part_0 PARTITION OF outbox FOR VALUES FROM (0) TO (1000000)"
        }
        Table::WithoutIndex => "ALTER TABLE outbox DROP CONSTRAINT outbox_pkey",
    };
    scene.sql.run(&format!(
        "SET ROLE {}; {change}; RESET ROLE;
         INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type, payload)
         SELECT lpad(to_hex(n), 32, '0')::uuid, 'order', lpad(n::text, 1000), 'T', '{{}}' FROM generate_series(1, {ROWS}) n;
         ANALYZE outbox",
        scene.server.publisher_name()
    ));
    let link = Proxy::new(scene.server.socket_address());
    link.throttle(BYTES_PER_SECOND);
    let mut walpost = scene.walpost();
    walpost.set(
        "postgres.url",
        scene.server.url_at("127.0.0.1", link.port, &scene.tag),
    );
    (walpost, link)
}

#[test]
fn no_insert_waits_for_a_whole_read() {
    thread::scope(|threads| {
        for table in [Table::Default, Table::Partitioned, Table::WithoutIndex] {
            threads.spawn(move || run_everything(table));
        }
    });
}

fn run_everything(table: Table) {
    // On a shared server, the waiting DDL would delay the creation of other tests' slots.
    let cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let (mut walpost, _link) = fill(&scene, table);
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.lock_timeout", "1m")
        .allow_changes();
    let stage = |lines: &[&str]| {
        beside_the_application(&scene, table, lines, || {
            run_behind_a_pager(&walpost, table, lines)
        });
    };
    stage(SETUP);
    let mut run = walpost.start();
    beside_the_application(&scene, table, &["run"], || scene.wait_confirmed(300));
    stage(WITH_PUBLISHER);
    beside_the_application(&scene, table, ROUTES, || {
        // A request may time out before its read has ended.
        let found = walpost.get(&format!("/api/find?event_id={FIRST_ID}"));
        assert!(matches!(found, None | Some((200, _))), "{found:?}");
        scene
            .sql
            .run(&format!("SELECT walpost.resend('{FIRST_ID}')"));
        let resent = walpost.request("POST", "/api/dead-letters/1/resend", &[], "");
        assert!(
            matches!(resent, None | Some((200 | 202 | 409 | 503 | 504, _))),
            "{resent:?}"
        );
    });
    stage(CLEANUP);
    run.stop(0);
    scene.drop_slot();
    stage(RECOVERY);
    stage(END);
}

/// The pipe of stdout is full for longer than an insert may wait.
fn run_behind_a_pager(walpost: &Walpost, table: Table, lines: &[&str]) {
    let runs = Vec::from_iter(lines.iter().map(|line| {
        walpost.spawn_in_shell(&format!(
            "PATH=$PATH:/usr/bin:/bin; {{ head -c 65536 /dev/zero; walpost {}; echo \"exit $?\" >&2; }} | {{ sleep 15; tr -d '\\0'; }}",
            line.replace("ID", FIRST_ID)
        ))
    }));
    for (line, mut run) in lines.iter().zip(runs) {
        run.wait(300);
        let said = format!("{}{}", run.out(), run.log());
        let gave_up = table == Table::WithoutIndex && said.contains("gave way three times");
        assert!(
            said.contains("exit 0") || gave_up,
            "{table:?}: {line}: {said}"
        );
    }
}

fn beside_the_application(scene: &Scene, table: Table, what: &[&str], work: impl FnOnce() + Send) {
    let is_over = AtomicBool::new(false);
    let session = || Sql::new(scene.server.superuser(&scene.tag));
    thread::scope(|threads| {
        let work = threads.spawn(work);
        threads.spawn(|| {
            let migration = session();
            migration.run(&format!("SET ROLE {}", scene.server.publisher_name()));
            while !is_over.load(Relaxed) {
                let n = migration.number("SELECT count(*) FROM pg_partition_tree('outbox') WHERE isleaf");
                migration.run(&if table == Table::Partitioned {
                    format!("CREATE TABLE part_{n} PARTITION OF outbox FOR VALUES FROM ({n}000000) TO ({n}999999)")
                } else {
                    "ALTER TABLE outbox ALTER schema_version SET DEFAULT 1".into()
                });
                pass(1500);
            }
        });
        let application = session();
        application.run(&format!("SET lock_timeout = '{LONGEST_WAIT}'"));
        let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'new', 'T', '{}')";
        let mut inserted = Ok(Vec::new());
        while !work.is_finished() && inserted.is_ok() {
            inserted = application.try_rows(insert);
            pass(200);
        }
        is_over.store(true, Relaxed);
        let holders = "SELECT application_name || ': ' || left(query, 60) FROM pg_locks JOIN pg_stat_activity USING (pid)
            WHERE relation = 'outbox'::regclass AND granted AND datname = current_database()";
        assert!(
            inserted.is_ok(),
            "{table:?}: an insert waited for {:#?} beside {what:?}",
            application.column(holders)
        );
    });
}
