//! `scripts/torture --consume`: two consumers of one topic, with a database of their own on the same server. They come to server and
//! brokers by the publishers' wires, and are killed, stopped and paused. At the end each event has its effect once, in the topic's order.
//! With `--mix` the effects are compared with the committed rows instead. With Kafka, `walpost audit --consumer` must agree.

use std::{
    collections::{HashMap, HashSet},
    ops::RangeInclusive,
    path::PathBuf,
    thread::sleep,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{
    brokers::Brokers,
    consumers::{COUNT, Consumers, MOVES_WITHIN},
    effects::{self, Effect, Expected, Guard},
    evidence::shorten_sql,
    formats,
    history::History,
    mix::{Feature, Mix},
    receiver::Receiver,
    world::{WIDE, Wires},
};
use crate::harness::{Dice, Scene, Walpost, registry::Registry, sql::Sql};

/// Returns the SQL for all handlers. A trigger notes each change of the table as an effect, unless an equal version
/// only writes its event again. A deletion is never right, so it is an effect of no event.
fn handler(mix: Mix) -> String {
    let value = shorten_sql(formats::read_sql(mix.format()));
    let unique = if mix.keeps_states() { "key" } else { "id" };
    format!(
        "CREATE TABLE public.effect (n bigint GENERATED ALWAYS AS IDENTITY, event text, key text, value text, replay text);
         CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql AS $$
           INSERT INTO public.effect (event, key, value, replay) VALUES ((e).id, (e).key, {value}, (e).headers->>'walpost_replay') $$;
         CREATE TABLE public.model (id uuid, key text, version bigint, payload jsonb, replay text, PRIMARY KEY ({unique}));
         CREATE FUNCTION public.note() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE e public.model := NEW; BEGIN
           INSERT INTO public.effect (event, key, value, replay) SELECT coalesce(e.id::text, 'of a deletion'), e.key, {value}, e.replay
           WHERE (e.id, e.payload) IS DISTINCT FROM (OLD.id, OLD.payload); RETURN NULL; END $$;
         CREATE TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON public.model FOR EACH ROW EXECUTE FUNCTION public.note()"
    )
}

fn table_settings(mix: Mix) -> String {
    let version = if mix.keeps_states() {
        ", version = 'version'"
    } else {
        ""
    };
    format!(
        "handler = 'table'\ntable = 'public.model'\n\
         columns = {{ id = 'id', key = 'key', payload = 'payload', replay = 'header.walpost_replay'{version} }}"
    )
}

pub struct Members<'a> {
    history: &'a History,
    scene: &'a Scene,
    brokers: &'a dyn Brokers,
    mix: Mix,
    guard: Guard,
    receiver: Option<Receiver>,
    sql: Sql,
    consumers: Consumers<'a>,
}

impl<'a> Members<'a> {
    pub fn new(
        scene: &'a Scene,
        wires: &[Wires],
        brokers: &'a dyn Brokers,
        registry: Option<&Registry>,
        mix: Mix,
        history: &'a History,
    ) -> Members<'a> {
        let (database, role) = (
            format!("{}_effects", scene.tag),
            scene.server.publisher_name(),
        );
        let create = format!("CREATE DATABASE {database} OWNER {role}");
        scene.server.admin().run(&create);
        let receiver = mix.has(Feature::HttpHandler).then(|| Receiver::start(mix));
        let target = match &receiver {
            Some(receiver) => format!("handler = 'http'\nurl = {:?}", receiver.url),
            None if mix.has(Feature::TableHandler) => table_settings(mix),
            None => "function = 'public.on_event'".to_owned(),
        };
        let (guard, versions) = if mix.has(Feature::HeldGaps) {
            (
                Guard::HoldsGaps,
                "version = 'aggregate_version'\nversion_gaps = 'hold'\nfirst_version = 1",
            )
        } else if mix.keeps_states() {
            (Guard::NewestState, "version = 'aggregate_version'")
        } else if mix.has(Feature::VersionGuard) {
            (Guard::AllowsGaps, "version = 'aggregate_version'")
        } else {
            (Guard::Off, "")
        };
        let member = |n: usize| {
            let (mut walpost, wires) = (Walpost::new(), &wires[n % wires.len()]);
            let url = scene
                .server
                .url_at("127.0.0.1", wires.postgres.port, &database);
            brokers.connect(&mut walpost, &wires.broker);
            if let Some(registry) = registry {
                walpost.set("registry.url", registry.url.as_str());
            }
            let (name, source) = (&scene.tag, brokers.subscribe(scene, &mut walpost));
            walpost.set("postgres.url", url).outbox(format!(
                "[[consumer]]\nname = {name:?}\n{source}\n{target}\n{versions}\n"
            ));
            walpost
        };
        let walposts: Vec<_> = (0..COUNT).map(member).collect();
        walposts[0].command(&["init"]).expect(0, &[]);
        let sql = Sql::new(scene.server.superuser(&database));
        sql.run(&format!("SET ROLE {role}; {}; RESET ROLE", handler(mix)));
        Members {
            history,
            scene,
            brokers,
            mix,
            guard,
            receiver,
            sql,
            consumers: Consumers::start("consumer", walposts, history),
        }
    }

    /// Until the run is over.
    pub fn keep(&mut self, dice: Dice) {
        self.consumers.keep(dice);
    }

    /// With nothing more to come: all is applied, once. How many events that are.
    pub fn finish(&mut self, expected: Option<&[Expected]>) -> usize {
        let (mut last, mut moved_at) = (0, Instant::now());
        loop {
            self.consumers.look();
            let position = self.sql.number(
                "SELECT coalesce(sum(next_offset), 0)::int8 FROM walpost.consumer_position",
            );
            let mut missing = None;
            if self.brokers.is_consumed(self.scene, position) {
                // Events may still be in flight, or be stored to follow later.
                missing = expected
                    .and_then(|all| effects::judge(all, &self.effects(), self.guard).ok()?);
                if missing.is_none() {
                    break;
                }
            }
            if position != last {
                (last, moved_at) = (position, Instant::now());
            }
            if moved_at.elapsed() > MOVES_WITHIN {
                let text = format!(
                    "at {position} for {MOVES_WITHIN:?}, with event {missing:?} missing and dead letters {:?}; they said:\n{}",
                    self.letters(),
                    self.consumers.tails()
                );
                self.history.found("consumers stand still", None, text);
                return 0;
            }
            sleep(Duration::from_millis(500));
        }
        self.consumers.stop();
        let letters = self.letters();
        if !letters.is_empty() {
            self.history
                .found("a consumer's dead letters", None, letters.join("\n"));
        }
        let Some(expected) = expected else {
            let events = self.judge(&self.scene.topic(WIDE));
            self.audit(events..=events);
            return events;
        };
        let effects = self.effects();
        if let Err(text) = effects::judge(expected, &effects, self.guard) {
            self.history.found("a consumer's effect", None, text);
        }
        if self.mix.has(Feature::Kafka) {
            // A stale event has no effect, and compaction may have removed the record of one that had.
            let least = if self.mix.has(Feature::Compaction) {
                1
            } else {
                effects.len()
            };
            self.audit(least..=expected.len());
        }
        effects.len()
    }

    /// Their audit must call all events of the topic applied, and count as many as the verdict has.
    fn audit(&self, events: RangeInclusive<usize>) {
        let output =
            self.consumers
                .walpost()
                .command(&["audit", "--consumer", &self.scene.tag, "--json"]);
        let report: Value = serde_json::from_str(&output.out).unwrap_or_default();
        let (applied, code) = (&report["applied"], output.code);
        println!(
            "  audit of the consumers: {} records, {applied} events applied, exit code {code:?}",
            report["records"]
        );
        let has_all = applied
            .as_u64()
            .is_some_and(|it| events.contains(&(it as usize)));
        if code != Some(0) || !has_all || report["events"] != *applied {
            let text = format!(
                "it must find {events:?} applied events, and no others: {}{}",
                output.out, output.err
            );
            self.history.found("a consumer's audit", None, text);
        }
    }

    /// Returns a name and the path of each of their files.
    pub fn logs(&self) -> Vec<(String, PathBuf)> {
        self.consumers.logs()
    }

    /// Returns some dead letters, without those that only waited: for a version, or after a queue's fifth delivery.
    fn letters(&self) -> Vec<String> {
        let may_wait = self.mix.has(Feature::HeldGaps) || self.mix.has(Feature::RabbitMq);
        self.sql.column(&format!(            "SELECT concat_ws(' ', event_id, status, error_code, error_text) FROM walpost.consumer_dead_letter
             WHERE NOT {may_wait} OR status <> 'resolved' OR error_code <> 'version_gap' ORDER BY id LIMIT 5")
        )
    }

    fn effects(&self) -> Vec<Effect> {
        if let Some(receiver) = &self.receiver {
            return receiver.effects();
        }
        let effect = |row: Vec<Option<String>>| {
            let [id, key, value, replay] = <[_; 4]>::try_from(row).expect("four columns");
            Effect {
                id: id.expect("an event"),
                key: key.map(String::into_bytes),
                value: value.map(String::into_bytes),
                replay,
            }
        };
        let rows = self
            .sql
            .rows("SELECT event, key, value, replay FROM effect ORDER BY n");
        rows.into_iter().map(effect).collect()
    }

    fn judge(&self, topic: &str) -> usize {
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
