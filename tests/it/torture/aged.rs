//! `scripts/torture --aged`: switchovers beside an outbox with many old rows, with `auto_recover` and without an operator.
//!
//! Nobody drops a former primary's slot, so from the second switchover on the promoted server has a stale one. Migrations and
//! VACUUM remove the rows of the catalogue that this slot needs. The seed decides the load, the migrations and the pauses.

mod application;
mod old_rows;

use std::{
    collections::HashSet,
    fs,
    time::{Duration, Instant},
};

use walpost::config::Shard;

use self::application::{Application, LONG_TRANSACTION};
use super::{
    history::now,
    marking, report, setting,
    shards::{Share, foreign_events},
    world,
};
use crate::{
    checker::judge,
    harness::{
        Dice, Run, Scene, Walpost,
        kafka_server::KafkaServer,
        pass,
        postgres::{Cluster, Pair},
        records::{Record, Tail},
        services,
        sql::Sql,
        until,
    },
};

/// Without a long transaction, events flow this soon after a promotion.
const FLOWS_WITHIN: Duration = Duration::from_secs(15);

/// A new slot waits twice for the open transactions, and its backfill once more.
const WAITS_FOR_WRITERS: u32 = 3;

/// So many keys get an event after each promotion, so that each shard has some.
const PROBES: u64 = 24;

/// With these words the log or a command asks for an operator.
const ORDERS: [&str; 3] = ["walpost recover", "walpost init", "to an operator"];

#[test]
#[ignore = "minutes of switchovers; scripts/torture --aged runs it"]
fn aged() {
    let seed = setting("TORTURE_SEED", 1);
    let mut dice = Dice::from_seed(seed);
    let options = Options::from_environment();
    println!("seed {seed}, {options:?}");
    let mut trial = Trial::prepare(options);
    let application = Application::start(&trial.scene, options.has_workers, &mut dice);
    let has_resumed = (1..=options.switchovers).all(|number| trial.switch_over(number, &mut dice));
    application.stop();
    if has_resumed {
        trial.judge_events();
        trial.judge_commands();
    }
    trial.judge_logs();
    if !trial.violations.is_empty() || std::env::var_os("TORTURE_KEEP").is_some() {
        trial.keep_logs(seed);
    }
    let count = trial.violations.len();
    assert!(count == 0, "{count} violations");
    println!("seed {seed}: clean");
}

#[derive(Clone, Copy, Debug)]
struct Options {
    old_rows: u64,
    switchovers: u64,
    shards: u64,
    has_marking: bool,
    has_workers: bool,
}

impl Options {
    fn from_environment() -> Options {
        let without = std::env::var("TORTURE_WITHOUT").unwrap_or_default();
        Options {
            old_rows: setting("TORTURE_ROWS", 1_000_000),
            switchovers: setting("TORTURE_SWITCHOVERS", 4),
            shards: setting("TORTURE_SHARDS", 1),
            has_marking: setting("TORTURE_MARKING", 0) > 0,
            has_workers: !without.contains("workers"),
        }
    }

    fn longest_outage(self) -> Duration {
        FLOWS_WITHIN + LONG_TRANSACTION * WAITS_FOR_WRITERS * u32::from(self.has_workers)
    }
}

/// The fields are dropped in this order.
struct Trial {
    runs: Vec<Run>,
    /// One for each shard.
    walposts: Vec<Walpost>,
    slots: Vec<String>,
    tail: Tail,
    scene: Scene,
    pair: Pair,
    _broker: KafkaServer,
    options: Options,
    violations: Vec<String>,
}

impl Trial {
    fn prepare(options: Options) -> Trial {
        let began = Instant::now();
        let broker = KafkaServer::start();
        let mut cluster = Cluster::start("");
        let mut scene = Scene::on(cluster.server.clone(), broker.kafka.clone());
        old_rows::create_table(&mut cluster, &scene, options.old_rows, options.has_marking);
        let pair = Pair::new(cluster);
        scene.server = pair.server.clone();
        scene.sql = Sql::new(pair.server.superuser(&scene.tag));
        scene.create_topic(world::WIDE, 3, &world::topic_settings(world::WIDE));
        println!("  the servers are ready after {:.0?}", began.elapsed());

        let count = options.shards.try_into().expect("a small number");
        let shares = Vec::from_iter((1..=count).map(|n| Share::First(Shard::new(n, count))));
        let configure = |share: &Share| {
            let mut walpost = scene.walpost();
            walpost.exits_on_stop = false;
            walpost
                .unset("postgres.status_interval")
                .set("postgres.url", pair.url(&scene.tag))
                .set("postgres.auto_recover", true)
                .set("cleanup.mode", "delete")
                .set("cleanup.keep", "0s")
                .set("cleanup.every", "10s");
            share.assign(&scene, &mut walpost);
            walpost.init();
            walpost
        };
        let mut walposts = Vec::from_iter(shares.iter().map(configure));
        if options.has_marking {
            marking::configure(&scene, &mut walposts);
        }
        scene.archive();
        let mut trial = Trial {
            runs: Vec::new(),
            walposts,
            slots: shares.iter().map(|share| share.slot(&scene)).collect(),
            tail: scene.kafka.tail(&scene.topic(world::WIDE)),
            scene,
            pair,
            _broker: broker,
            options,
            violations: Vec::new(),
        };
        trial.publish_until_clean_up_has_removed_a_row();
        println!("  clean-up has removed a row after {:.0?}", began.elapsed());
        trial
    }

    /// Each start of the publishers stands for a minute, because it records a horizon and the slot's position.
    fn publish_until_clean_up_has_removed_a_row(&mut self) {
        for _ in 0..4 {
            for run in &mut self.runs {
                run.stop(0);
            }
            self.runs = self.walposts.iter().map(Walpost::start).collect();
            self.scene.insert("first", 1);
            self.wait_until_published();
            pass(2_000);
        }
        // The first pass reads all old rows, and a restart would make it begin again.
        let seconds = 100 + self.options.old_rows / 100_000;
        until("clean-up has removed a row", seconds, || {
            self.scene.sql.value("SELECT 1 FROM public.removed")
        });
    }

    /// Waits until each publisher streams, and has confirmed all that is committed by now.
    fn wait_until_published(&self) {
        let end = self.scene.current_lsn();
        for (walpost, name) in self.walposts.iter().zip(&self.slots) {
            until(format_args!("slot {name} has passed {end}"), 60, || {
                let slot = self.scene.slot_named(name)?;
                (slot.confirmed >= end && walpost.ready() == Some(200)).then_some(())
            });
        }
    }

    /// Switches over, and lets the application run for a while. Returns whether publishing has resumed.
    fn switch_over(&mut self, number: u64, dice: &mut Dice) -> bool {
        for _ in 0..dice.between(3, 10) {
            pass(1_000);
            // A checkpoint lets the present slots release old rows of the catalogue.
            self.scene.sql.run("CHECKPOINT");
        }
        application::vacuum(&self.scene);
        let scene = &self.scene;
        let (promoted_at, probes) = self.pair.switch_over(|| {
            let promoted_at = now();
            let probes = (0..PROBES).flat_map(|key| scene.insert(&format!("probe-{key}"), 1));
            (promoted_at, HashSet::from_iter(probes))
        });
        application::migrate(scene, number, dice);

        let limit = self.options.longest_outage();
        let Some(arrived_at) = self.wait_for_arrival(probes, limit * 2) else {
            let answers = self.walposts.iter().filter_map(|it| it.get("/ready"));
            let answers = Vec::from_iter(answers.map(|(_, body)| body));
            self.found(format!(
                "{:?} after promotion {number}, no new event has arrived. /ready says {}",
                limit * 2,
                answers.join(" and ")
            ));
            return false;
        };
        let outage = Duration::from_millis((arrived_at - promoted_at).unsigned_abs());
        println!("  promotion {number}: the next event arrived after {outage:.1?}");
        if outage > limit {
            self.found(format!("promotion {number} took over {limit:?}"));
        }
        self.wait_until_published();
        true
    }

    /// Returns the broker's time, in ms, at which the last of these events first arrived.
    fn wait_for_arrival(&mut self, mut events: HashSet<String>, limit: Duration) -> Option<i64> {
        let began = Instant::now();
        let mut latest = None;
        while !events.is_empty() {
            if began.elapsed() > limit {
                return None;
            }
            self.tail.poll(Duration::from_millis(200));
            for record in self.tail.records.drain(..) {
                if events.remove(record.event_id()) {
                    latest = latest.max(record.timestamp);
                }
            }
        }
        latest
    }

    /// An old row in Kafka counts as invented.
    fn judge_events(&mut self) {
        self.wait_until_published();
        let (scene, options) = (&self.scene, self.options);
        let committed = scene.committed_where(&format!("seq > {}", options.old_rows));
        let arrived = Vec::from_iter(scene.records().iter().map(Record::arrived));
        // A position is unique only within its shard.
        let verdicts = Vec::from_iter(self.slots.iter().map(|slot| {
            let foreign = foreign_events(scene, slot);
            let (mut committed, mut arrived) = (committed.clone(), arrived.clone());
            committed.retain(|event| !foreign.contains(&event.id));
            arrived.retain(|record| record.id.as_ref().is_none_or(|id| !foreign.contains(id)));
            judge(&committed, &arrived)
        }));
        let count = |rows: &str| scene.sql.number(&format!("SELECT count(*) FROM {rows}"));
        let recoveries = count("walpost.audit_log WHERE verb = 'auto-recover'").unsigned_abs();
        println!("  {} rows were removed", count("public.removed"));
        if options.has_marking {
            println!("  {} rows were marked as sent", count("public.marked"));
        }
        for verdict in verdicts {
            println!("  {verdict}");
            if !verdict.is_clean() {
                self.found(verdict.to_string());
            }
        }
        if recoveries != options.switchovers * options.shards {
            self.found(format!(
                "there were {recoveries} recoveries, and not one for each slot and promotion"
            ));
        }
    }

    fn judge_commands(&mut self) {
        let commands = self
            .walposts
            .iter()
            .flat_map(|walpost| ["status", "audit"].map(|name| walpost.command(&[name])));
        for output in Vec::from_iter(commands) {
            let text = output.out + &output.err;
            if output.code != Some(0) || has_order(&text) {
                self.found(format!("`walpost {}` says:\n{text}", output.line));
            }
        }
    }

    fn judge_logs(&mut self) {
        for log in Vec::from_iter(self.runs.iter().map(Run::log)) {
            if let Some(line) = log.lines().find(|line| has_order(line)) {
                self.found(format!("the log asks for an operator: {line}"));
            }
        }
        // A shutdown aborts the open transactions, whose numbers then have no rows. So this is no violation.
        let alarms = report::told(&self.walposts, "Events may be lost");
        println!("  the logs name missing numbers {alarms} times");
    }

    fn found(&mut self, violation: String) {
        println!("VIOLATION: {violation}");
        self.violations.push(violation);
    }

    fn keep_logs(&self, seed: u64) {
        let folder = services::root().join(format!("target/torture/aged-seed-{seed}"));
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("create a folder for the logs");
        let publishers = self.slots.iter().zip(&self.runs);
        let publishers = publishers.map(|(slot, run)| (slot.as_str(), &run.log));
        let servers = [
            ("primary", &self.pair.primary.log),
            ("standby", &self.pair.standby.log),
        ];
        for (name, log) in publishers.chain(servers) {
            fs::copy(log, folder.join(format!("{name}.log"))).expect("keep a log");
        }
        println!("the logs are in {}", folder.display());
    }
}

fn has_order(text: &str) -> bool {
    ORDERS.iter().any(|order| text.contains(order))
}
