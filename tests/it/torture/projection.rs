//! `scripts/torture --consume`: a consumer keeps a copy of an application's table, and the verdict compares the two.
//!
//! The application has a database, a slot, a publisher and a topic of its own on the run's servers, so the verdict on the
//! run's outbox meets neither its tombstones nor its replays. The copy is in the same database as its source.

mod application;
mod operator;
mod verdict;

use std::{
    path::PathBuf,
    thread::{self, sleep},
    time::{Duration, Instant},
};

use self::operator::{IGNORABLE, Operator};
use super::{
    brokers::Brokers,
    consumers::{COUNT, Consumers, MOVES_WITHIN},
    history::History,
    world::{WIDE, Wires},
};
use crate::harness::{Dice, Scene, Walpost};

const COPY: &str = "
    CREATE TABLE public.copy (key text PRIMARY KEY, version bigint NOT NULL, total numeric(12, 2), note text);
    CREATE FUNCTION public.copy_state(e walpost.event) RETURNS void LANGUAGE sql AS $$
      DELETE FROM public.copy WHERE key = (e).key;
      INSERT INTO public.copy
      SELECT (e).key, ((e).headers->>'aggregate_version')::bigint, ((e).payload->>'total')::numeric, (e).payload->>'note'
      WHERE (e).payload IS NOT NULL $$";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Handler {
    Table,
    Function,
}

impl Handler {
    pub fn of(seed: u64) -> Handler {
        if seed.is_multiple_of(3) {
            Handler::Function
        } else {
            Handler::Table
        }
    }

    fn settings(self) -> &'static str {
        match self {
            Handler::Table => {
                "handler = 'table'\ntable = 'public.copy'\n\
                 columns = { key = 'key', version = 'version', total = 'payload->total', note = 'payload->note' }"
            }
            Handler::Function => "function = 'public.copy_state'",
        }
    }
}

pub struct Projection<'a> {
    history: &'a History,
    brokers: &'a dyn Brokers,
    handler: Handler,
    // The processes end before their database is dropped.
    consumers: Consumers<'a>,
    operator: Operator<'a>,
    scene: Scene,
}

impl<'a> Projection<'a> {
    /// Uses the servers of `beside`.
    pub fn new(
        beside: &Scene,
        wires: &[Wires],
        brokers: &'a dyn Brokers,
        handler: Handler,
        history: &'a History,
    ) -> Projection<'a> {
        println!("  handler of the projection: {handler:?}");
        let scene = Scene::on(beside.server.clone(), beside.kafka.clone());
        scene.create_topic_at(WIDE, &[&[1], &[1], &[1]], &[]);
        let mut publisher = scene.walpost();
        publisher.set("postgres.status_interval", "1s").init();
        application::create(&scene);
        let role = scene.server.publisher_name();
        scene
            .sql
            .run(&format!("SET ROLE {role}; {COPY}; RESET ROLE"));
        let consumer = |n: usize| {
            let mut walpost = Walpost::new();
            let wires = &wires[n % wires.len()];
            let url = scene
                .server
                .url_at("127.0.0.1", wires.postgres.port, &scene.tag);
            brokers.connect(&mut walpost, &wires.broker);
            let source = brokers.subscribe(&scene, &mut walpost);
            walpost
                .set("postgres.url", url)
                .set(
                    "dead_letters.retry_after",
                    ["1s", "4s"].map(str::to_owned).to_vec(),
                )
                .environment("WALPOST_DEAD_LETTERS__GUARD__COUNT", "1000000")
                .outbox(format!(
                    "[[consumer]]\nname = {:?}\n{source}\nversion = 'aggregate_version'\n{}\n",
                    scene.tag,
                    handler.settings()
                ));
            walpost
        };
        let walposts = (0..COUNT).map(consumer).collect();
        Projection {
            history,
            brokers,
            handler,
            consumers: Consumers::start("projection", walposts, history),
            operator: Operator::start(&scene, publisher, handler, history),
            scene,
        }
    }

    /// Writes, replays and harms the consumers until the run is over.
    pub fn act(&mut self, mut dice: Dice) {
        let for_application = dice.fork();
        let for_operator = dice.fork();
        thread::scope(|threads| {
            threads.spawn(|| application::write(&self.scene.sql, self.history, for_application));
            threads.spawn(|| self.operator.act(for_operator));
            self.consumers.keep(dice);
        });
    }

    /// Judges the copy before and after a last replay, because a replay can repair a row as well as damage it.
    pub fn finish(&mut self, dice: &mut Dice) {
        self.operator.await_publisher();
        if self.is_right_at_rest() {
            self.operator.replay_in_calm(dice);
            if self.is_right_at_rest() {
                self.consumers.stop();
            }
        }
        println!("  projection: {}", verdict::figures(&self.scene.sql));
    }

    /// Returns a name and the path of each file of its processes.
    pub fn logs(&self) -> Vec<(String, PathBuf)> {
        [self.consumers.logs(), self.operator.logs()].concat()
    }

    fn is_right_at_rest(&mut self) -> bool {
        if !self.comes_to_rest() {
            return false;
        }
        let violations = verdict::judge(&self.scene.sql);
        let is_right = violations.is_empty();
        for (kind, text) in violations {
            self.history.found(&kind, None, text);
        }
        is_right
    }

    /// Waits until all records are read, and no dead letter awaits a retry or the operator.
    fn comes_to_rest(&mut self) -> bool {
        let has_operator = self.handler == Handler::Function;
        let busy_letters = format!(
            "SELECT count(*) FROM walpost.consumer_dead_letter d
             WHERE status IN ('pending', 'replaying') OR {has_operator} AND {IGNORABLE}"
        );
        let mut last = None;
        let mut moved_at = Instant::now();
        loop {
            self.consumers.look();
            self.operator.ignore_bad_events();
            let sql = &self.scene.sql;
            let position = sql.number(
                "SELECT coalesce(sum(next_offset), 0)::int8 FROM walpost.consumer_position",
            );
            let busy = sql.number(&busy_letters);
            if busy == 0 && self.brokers.is_consumed(&self.scene, position) {
                return true;
            }
            let ignored = sql.number(
                "SELECT count(*) FROM walpost.consumer_dead_letter WHERE status = 'ignored'",
            );
            if last.replace((position, ignored)) != Some((position, ignored)) {
                moved_at = Instant::now();
            }
            if moved_at.elapsed() > MOVES_WITHIN {
                let text = format!(
                    "at {position} for {MOVES_WITHIN:?}, with {busy} dead letters that are not at rest; they said:\n{}",
                    self.consumers.tails()
                );
                self.history
                    .found("the projection stands still", None, text);
                return false;
            }
            sleep(Duration::from_millis(300));
        }
    }
}
