//! Advice is tested by following it. Each case causes a trouble while events wait, runs the printed
//! commands as they stand, in a shell that knows neither file nor shard, and compares what was
//! committed with the topic.

mod fixes;
mod matrix;
mod troubles;

use std::{collections::HashMap, thread};

use self::{Do::*, troubles::*};
use crate::harness::{Run, Scene, Walpost, kafka::Kafka, postgres::Cluster, until};

enum Do {
    /// Runs this command of the troubled publisher, and reads what it says.
    Ask(&'static str),
    /// Runs the newest printed command that begins so. It has to succeed.
    Follow(&'static str),
    /// The same, and it has to be refused.
    Refused(&'static str),
    /// Starts the troubled publisher.
    Start,
    /// Runs it until it ends at its slot.
    Halts,
    /// Stops it.
    Stop,
    /// Waits for these words in the log of another publisher.
    Read(&'static str),
}

struct Case {
    /// The heading in `incidents.md` or `failover.md` that gives the same commands, if one does.
    heading: &'static str,
    cause: fn(&mut Site),
    steps: &'static [Do],
    /// The rows that the stream lacked arrive after later ones, which then repeat.
    is_late: bool,
}

const RECOVER: &[Do] = &[Ask("status"), Follow("walpost recover")];
const ALTER: &[Do] = &[Ask("status"), Follow("ALTER"), Follow("walpost recover")];

const fn case(heading: &'static str, cause: fn(&mut Site), steps: &'static [Do]) -> Case {
    Case {
        heading,
        cause,
        steps,
        is_late: false,
    }
}

const UNCOVERED: &str = "The publication doesn't cover the table";
const CHANGED: &str = "The publication was changed, even if it was changed back";
const MOVED: &str = "Somebody moved the slot, or created it again";

#[rustfmt::skip]
const CASES: &[Case] = &[
    case("The slot is missing", dropped, RECOVER),
    case("The slot is lost", invalidated, RECOVER),
    case("Failover", promoted, RECOVER),
    case("A restored backup, or a copy of the database", restored, RECOVER),
    case(MOVED, advanced, RECOVER),
    case("Patroni", created_again, RECOVER),
    case("The slot streams prepared transactions", with_two_phase, RECOVER),
    case(UNCOVERED, publication_dropped, &[Ask("status"), Follow("CREATE"), Follow("walpost recover")]),
    case(UNCOVERED, table_left_out, ALTER),
    case(UNCOVERED, inserts_left_out, ALTER),
    case(UNCOVERED, filtered, &[Ask("status"), Follow("BEGIN"), Ask("status"), Follow("walpost recover")]),
    case(CHANGED, changed_back, RECOVER),
    Case { is_late: true, ..case(CHANGED, changed_with_deleted_rows, RECOVER) },
    Case { is_late: true, ..case("The table changes", table_replaced, ALTER) },
    Case { is_late: true, ..case("", where_narrowed, RECOVER) },
    case("", dropped_with_deleted_rows, &[
        Ask("status"), Follow("CREATE"), Refused("walpost recover"), Follow("walpost init"), Halts, Follow("walpost recover"),
    ]),
    case("", dropped, &[Ask("uninstall --yes"), Follow("walpost init --include-existing")]),
    case("", changed_back, &[Ask("uninstall --yes"), Follow("walpost init --include-existing")]),
    Case { is_late: true, ..case("", changed_with_deleted_rows, &[Ask("uninstall --yes"), Follow("walpost recover")]) },
    case("", shard_never_initialised, &[Ask("status"), Follow("walpost init"), Follow("walpost recover --since")]),
    case("", shard_dropped, &[Ask("check"), Refused("walpost status"), Follow("walpost recover")]),
    case("", dropped_in_a_change_of_shards, &[
        Read("is lost, so run"), Follow("walpost recover"), Start, Follow("walpost drain"), Stop,
    ]),
];

/// The servers and publishers of one case.
struct Site {
    /// The troubled publisher, and its process.
    walpost: Walpost,
    run: Option<Run>,
    /// Those that publish in the end, if they are others.
    successors: Vec<Walpost>,
    other_runs: Vec<Run>,
    /// Key and id of each committed event, in their order.
    committed: Vec<(String, String)>,
    /// All that was printed.
    advice: String,
    scene: Scene,
    clusters: Vec<Cluster>,
}

impl Site {
    fn on(cluster: Option<Cluster>) -> Site {
        let on = |own: &Cluster| Scene::on(own.server.clone(), Kafka::shared());
        let scene = cluster.as_ref().map_or_else(Scene::new, on);
        scene.create_table("jsonb");
        scene.create_topic("order", 1, &[]);
        Site {
            walpost: scene.walpost(),
            run: None,
            successors: Vec::new(),
            other_runs: Vec::new(),
            committed: Vec::new(),
            advice: String::new(),
            scene,
            clusters: Vec::from_iter(cluster),
        }
    }

    /// Commits an event of each of six keys.
    fn write(&mut self) {
        for key in ["a", "b", "c", "d", "e", "f"] {
            let id = self.scene.insert(key, 1).remove(0);
            self.committed.push((key.into(), id));
        }
    }

    fn shard(&self, shard: &str) -> Walpost {
        let mut walpost = self.walpost.twin();
        walpost.environment("WALPOST_POSTGRES__SHARD", shard);
        walpost
    }

    #[track_caller]
    fn follow(&mut self, start: &str, code: i32) {
        let quoted = self.advice.split('`').skip(1).step_by(2);
        let is_meant = |one: &&str| one.starts_with(start) && !one.contains("--dry-run");
        let command = quoted.filter(is_meant).last();
        let command = command.unwrap_or_else(|| panic!("no `{start}` in: {}", self.advice));
        if !command.starts_with("walpost ") {
            let role = self.scene.server.publisher_name();
            return self
                .scene
                .sql
                .run(&format!("SET ROLE {role}; {command}; RESET ROLE"));
        }
        let said = Walpost::new().in_shell(command).expect(code, &[]);
        self.advice += &(said.out + &said.err);
    }

    fn take(&mut self, step: &Do) {
        match step {
            Ask(line) => {
                let said = self.walpost.command(&Vec::from_iter(line.split(' ')));
                // `check` prints a fix that is one command without backticks.
                for line in (said.out + &said.err).lines() {
                    self.advice += &match line.split_once("→ walpost ") {
                        Some((_, command)) => format!("`walpost {command}`\n"),
                        None => format!("{line}\n"),
                    };
                }
            }
            Follow(start) => self.follow(start, 0),
            Refused(start) => self.follow(start, 4),
            Start => {
                self.run = Some(self.walpost.start());
                self.walpost.wait_ready();
            }
            Halts => drop(self.walpost.run_to_end().expect(4, &[])),
            Stop => self.run.take().expect("a publisher").stop(0),
            Read(words) => {
                self.other_runs[0].wait_says(words, 60);
                self.advice += &self.other_runs[0].log();
            }
        }
    }

    /// Every event arrives, and each key ends with its newest one.
    fn judge(&mut self, is_late: bool) {
        if self.successors.is_empty() && self.run.is_none() {
            self.take(&Start);
        }
        let idle = self.successors.iter().skip(self.other_runs.len());
        self.other_runs
            .extend(idle.map(Walpost::start).collect::<Vec<_>>());
        self.write();
        let publishers = self.successors.iter();
        for walpost in publishers.chain(self.run.as_ref().map(|_| &self.walpost)) {
            walpost.wait_ready();
            walpost.command(&["drain"]).expect(0, &[]);
        }
        let records = self.scene.records();
        let arrived: Vec<_> = records.iter().map(|record| record.event_id()).collect();
        let mut before = HashMap::new();
        for (key, id) in &self.committed {
            let first = arrived.iter().position(|one| one == id);
            let last = arrived.iter().rposition(|one| one == id);
            assert!(
                first.is_some(),
                "an event of {key} is lost: {}",
                self.advice
            );
            let (earlier_first, earlier_last) =
                before.insert(key, (first, last)).unwrap_or_default();
            let is_in_order = earlier_last < last && (is_late || earlier_first < first);
            assert!(is_in_order, "{key} is out of order: {}", self.advice);
        }
    }
}

/// The section has each of walpost's commands that the case follows.
fn is_in_manual(case: &Case) {
    let pages = concat!(
        include_str!("../../../docs/incidents.md"),
        include_str!("../../../docs/failover.md")
    );
    let section = pages
        .split("\n## ")
        .find(|one| one.starts_with(case.heading));
    let section = section.expect(case.heading);
    for step in case.steps {
        if let Follow(start @ "walpost recover") | Refused(start) = step {
            assert!(section.contains(start), "{}: no {start}", case.heading);
        }
    }
}

#[test]
fn each_printed_repair_publishes_every_event() {
    let follow = |case: &Case| {
        if !case.heading.is_empty() {
            is_in_manual(case);
        }
        let mut site = Site::on(None);
        (case.cause)(&mut site);
        case.steps.iter().for_each(|step| site.take(step));
        site.judge(case.is_late);
    };
    // A thread for each, so that one failure hides no other.
    let fails = |number: usize| {
        let named = thread::Builder::new().name(format!("case {number}"));
        let running = named.spawn(move || follow(&CASES[number]));
        running.expect("a thread").join().is_err()
    };
    let failed: Vec<_> = (0..CASES.len()).filter(|number| fails(*number)).collect();
    assert!(failed.is_empty(), "cases {failed:?}");
}

#[test]
fn a_slot_that_is_created_again_is_refused_after_each_kind_of_restart() {
    let mut site = Site::on(Some(Cluster::start("")));
    site.walpost.exits_on_stop = false;
    site.walpost.init();
    let role = site.scene.server.publisher_name().to_owned();
    let note = "SELECT pg_sequence_last_value(noted_in::regclass) FROM walpost.slot";
    // Only the sequence, only the process's memory, and only the record of a missing slot can tell.
    for (is_killed, is_crash) in [(true, false), (false, true), (true, true)] {
        site.take(&Start);
        site.write();
        site.scene.wait_confirmed(60);
        site.scene
            .sql
            .run(&format!("ALTER ROLE {role} NOLOGIN; CHECKPOINT"));
        if is_killed {
            site.run.take().expect("a publisher").kill();
        }
        let cluster = &mut site.clusters[0];
        if is_crash {
            cluster.crash();
        } else {
            cluster.stop();
        }
        cluster.restart();
        assert_eq!(site.scene.sql.value(note).is_none(), is_crash);
        site.scene.drop_slot();
        let login = format!("ALTER ROLE {role} LOGIN");
        if is_killed && is_crash {
            site.scene.sql.run(&login);
            site.walpost.start().wait_says("is missing", 60);
        }
        site.write();
        create_slot(&site, "");
        site.scene.sql.run(&login);
        let mut run = site.run.take().unwrap_or_else(|| site.walpost.start());
        run.wait_says("was moved, or dropped", 60);
        run.kill();
        RECOVER.iter().for_each(|step| site.take(step));
    }
    site.judge(false);
}

#[test]
fn a_read_only_database_is_freed_of_its_wal_and_keeps_its_rows() {
    let mut site = Site::on(None);
    let cleanup = [("mode", "delete"), ("keep", "0s"), ("every", "")];
    for (key, value) in cleanup {
        site.walpost.set(&format!("cleanup.{key}"), value);
    }
    backlog(&mut site);
    let broken = [("aggregate_type", "'no topic'")];
    site.scene.insert_row(&broken);
    site.scene
        .publisher_setting("default_transaction_read_only", "on");
    site.judge(false);
    site.walpost.command(&["cleanup"]).expect(1, &["read-only"]);
    site.take(&Stop);
    site.walpost.command(&["uninstall", "--yes"]).expect(0, &[]);
}

#[test]
fn a_second_service_cannot_take_the_slot_of_the_first() {
    let mut site = Site::on(None);
    site.walpost.init();
    let (role, tag) = (site.scene.server.publisher_name(), &site.scene.tag);
    site.scene.sql.run(&format!(
        "SET ROLE {role}; CREATE TABLE public.invoices (LIKE outbox); ALTER PUBLICATION {tag} ADD TABLE public.invoices; RESET ROLE"
    ));
    let mut second = site.walpost.twin();
    second.set("outbox.table", "public.invoices");
    for line in ["init", "run", "init --accept-publication", "recover"] {
        let said = second.command(&Vec::from_iter(line.split(' ')));
        said.expect(4, &["public.outbox", "`postgres.slot` of its own"]);
    }
    let said = second.command(&["uninstall"]);
    said.expect(2, &["would no longer publish public.outbox"]);
    site.judge(false);
}

#[test]
fn recover_says_first_that_an_empty_table_may_have_lost_events() {
    let mut site = Site::on(None);
    site.walpost.set("outbox.order_by", "occurred_at");
    dropped(&mut site);
    site.scene.sql.run("DELETE FROM outbox");
    let said = site.walpost.command(&["recover"]).expect(0, &[]).out;
    assert!(said.starts_with("Events may be lost"), "{said}");
    assert_eq!(said.matches("Cannot check").count(), 1, "{said}");
}

#[test]
fn an_event_of_emit_that_no_publisher_takes_is_reported() {
    let mut site = Site::on(None);
    site.walpost.init();
    site.take(&Start);
    site.scene
        .sql
        .run("SELECT walpost.emit('order', 'k', 'T', '{}')");
    site.run
        .as_mut()
        .expect("a publisher")
        .wait_says("events of walpost.emit", 60);
    until("it is counted", 60, || {
        let count = site.walpost.metric("walpost_untaken_messages_total", "");
        (count == Some(1.0)).then_some(())
    });
}

#[test]
fn uninstall_counts_events_of_emit_that_the_last_publisher_took() {
    let mut site = Site::on(None);
    site.walpost.set("outbox.messages", true);
    site.walpost.init();
    site.take(&Start);
    site.take(&Stop);
    site.scene
        .sql
        .run("SELECT walpost.emit('order', 'k', 'T', '{}')");
    site.walpost.set("outbox.messages", false);
    let said = site.walpost.command(&["uninstall", "--yes"]);
    said.expect(4, &["1 events", "`messages = true`"]);
}
