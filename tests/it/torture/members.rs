//! `scripts/torture --consume`: two consumers of one topic, with a database of their own on the same server. They come to server and
//! brokers by the publishers' wires, and are killed, stopped and paused. At the end each event has its effect once, in the topic's order.

use std::{
    collections::{HashMap, HashSet},
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    history::History,
    keeper::tail,
    world::{WIDE, Wires},
};
use crate::harness::{Dice, Run, Scene, Walpost, sql::Sql};

const COUNT: usize = 2;

/// With everything well some event is applied within this: a member that was killed is missed for the session's timeout.
const MOVES_WITHIN: Duration = Duration::from_secs(75);

const HANDLER: &str =
    "CREATE TABLE public.effect (n bigint GENERATED ALWAYS AS IDENTITY, event text, key text);
    CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql AS $$
      INSERT INTO public.effect (event, key) VALUES ((e).id, (e).key) $$";

pub struct Members<'a> {
    history: &'a History,
    scene: &'a Scene,
    sql: Sql,
    walposts: Vec<Walpost>,
    runs: Vec<Run>,
}

impl<'a> Members<'a> {
    pub fn new(scene: &'a Scene, wires: &[Wires], history: &'a History) -> Members<'a> {
        let (database, role) = (
            format!("{}_effects", scene.tag),
            scene.server.publisher_name(),
        );
        let create = format!("CREATE DATABASE {database} OWNER {role}");
        scene.server.admin().run(&create);
        let member = |n: usize| {
            let (mut walpost, wires) = (Walpost::new(), &wires[n % wires.len()]);
            let url = scene
                .server
                .url_at("127.0.0.1", wires.postgres.port, &database);
            walpost
                .set("postgres.url", url)
                .set("kafka.brokers", wires.broker.address())
                .set("kafka.properties.session.timeout.ms", "6000")
                .set("kafka.properties.socket.timeout.ms", "10000")
                .outbox(format!(
                    "[[consumer]]\nname = \"{}\"\ntopic = \"{}\"\nfrom = \"earliest\"\nfunction = \"public.on_event\"\n",
                    scene.tag,
                    scene.topic(WIDE)
                ));
            walpost
        };
        let walposts: Vec<_> = (0..COUNT).map(member).collect();
        walposts[0].command(&["init"]).expect(0, &[]);
        let sql = Sql::new(scene.server.superuser(&database));
        sql.run(&format!("SET ROLE {role}; {HANDLER}; RESET ROLE"));
        let runs = walposts.iter().map(start).collect();
        Members {
            history,
            scene,
            sql,
            walposts,
            runs,
        }
    }

    /// Until the run is over.
    pub fn keep(&mut self, mut dice: Dice) {
        loop {
            for _ in 0..dice.between(5, 40) {
                if !self.history.pass(200) {
                    return;
                }
                self.look();
            }
            let n = dice.between(0, COUNT as u64) as usize;
            let name = format!("consumer {}", n + 1);
            match dice.between(0, 6) {
                0..3 => {
                    self.history.fault(&name, "killed", "");
                    self.runs[n].kill();
                    self.runs[n] = start(&self.walposts[n]);
                }
                3 => {
                    self.history.fault(&name, "stopped", "");
                    self.runs[n].signal(Signal::TERM);
                    let ended = self.runs[n].ended_within(60);
                    if !matches!(ended.and_then(|status| status.code()), Some(0 | 6)) {
                        let text =
                            format!("SIGTERM ended it with {ended:?}: {}", tail(&self.runs[n]));
                        self.history.found("consumer's exit code", None, text);
                    }
                    self.runs[n] = start(&self.walposts[n]);
                }
                // Beyond the session's timeout too: the others have its partitions then.
                _ => {
                    let hold = dice.between(100, 15_000);
                    self.history
                        .fault(&name, "frozen", &format!(" for {hold} ms"));
                    self.runs[n].signal(Signal::STOP);
                    self.history.pass(hold);
                    self.runs[n].signal(Signal::CONT);
                }
            }
        }
    }

    /// They run, or how one ended is a finding.
    fn look(&mut self) {
        for (run, walpost) in self.runs.iter_mut().zip(&self.walposts) {
            if let Some(status) = run.ended_within(0) {
                let text = format!("it ended by itself ({status}) and said:\n{}", tail(run));
                self.history.found("a consumer ended", None, text);
                *run = start(walpost);
            }
        }
    }

    /// With nothing more to come: all is applied, once. How many events that are.
    pub fn finish(&mut self) -> usize {
        let topic = self.scene.topic(WIDE);
        let (mut last, mut moved_at) = (0, Instant::now());
        loop {
            self.look();
            let position = self.sql.number(
                "SELECT coalesce(sum(next_offset), 0)::int8 FROM walpost.consumer_position",
            );
            if Some(position) == self.scene.kafka.count(&topic) {
                break;
            }
            if position != last {
                (last, moved_at) = (position, Instant::now());
            }
            if moved_at.elapsed() > MOVES_WITHIN {
                let said: Vec<_> = self.runs.iter().map(tail).collect();
                let text = format!(
                    "at {position} for {MOVES_WITHIN:?}; they said:\n{}",
                    said.join("\n")
                );
                self.history.found("consumers stand still", None, text);
                return 0;
            }
            sleep(Duration::from_millis(100));
        }
        for run in &mut self.runs {
            run.signal(Signal::TERM);
            let ended = run.ended_within(60);
            if ended.and_then(|status| status.code()) != Some(0) {
                let text = format!(
                    "SIGTERM with nothing open ended it with {ended:?}: {}",
                    tail(run)
                );
                self.history.found("consumer's exit code", None, text);
            }
        }
        self.judge(&topic)
    }

    fn judge(&self, topic: &str) -> usize {
        let letters = "SELECT concat_ws(' ', event_id, status, error_code, error_text) FROM walpost.consumer_dead_letter ORDER BY id LIMIT 5";
        let letters = self.sql.column(letters);
        if !letters.is_empty() {
            self.history
                .found("a consumer's dead letters", None, letters.join("\n"));
        }
        // Event to its place in the topic, by its first record.
        let mut places = HashMap::new();
        for (place, record) in self.scene.kafka.read(topic).iter().enumerate() {
            places
                .entry(record.event_id().to_owned())
                .or_insert((record.partition, place));
        }
        let (mut seen, mut last) = (HashSet::new(), HashMap::new());
        for row in self.sql.rows("SELECT event, key FROM effect ORDER BY n") {
            let [event, key] = <[_; 2]>::try_from(row).expect("two columns");
            let event = event.expect("an event");
            let place = places.get(&event).copied();
            let wrong = match place {
                None => Some("not in the topic"),
                Some(_) if !seen.insert(event.clone()) => Some("applied twice"),
                Some(_) => match key.map(|key| last.insert(key, place)) {
                    Some(Some(before)) if before > place => {
                        Some("applied after a later one of its key")
                    }
                    _ => None,
                },
            };
            if let Some(wrong) = wrong {
                let text = format!("event {event}, {wrong}");
                self.history.found("a consumer's effect", None, text);
                return seen.len();
            }
        }
        if let Some(event) = places.keys().find(|event| !seen.contains(*event)) {
            let text = format!("event {event} of {} was never applied", places.len());
            self.history.found("a consumer's effect", None, text);
        }
        seen.len()
    }
}

fn start(walpost: &Walpost) -> Run {
    walpost.spawn(&["consume"])
}
