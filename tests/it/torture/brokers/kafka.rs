//! Two brokers of Kafka.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use super::{Brokers, Follower, Sizes, Started};
use crate::torture::{is_distant, is_exactly_once};
use crate::{
    harness::{
        Dice, Scene, Walpost, kafka_server::KafkaServer, postgres::Server, proxy::Proxy,
        records::Record, terms::Terms,
    },
    torture::{
        faults,
        history::History,
        lasting::Lasting,
        mix::{Feature, Mix},
        world::{REMOTE, TIGHT, WIDE, compacted_after, limited_to, topic_settings},
    },
};

struct Pair {
    // In the order in which they go.
    /// Has topic `REMOTE` alone, and no part in the cluster's life.
    second: Mutex<KafkaServer>,
    first: Mutex<KafkaServer>,
}

pub fn start(server: Arc<Server>, publishers: usize, mix: Mix, dice: &mut Dice) -> Started {
    let (first, wires) = KafkaServer::proxied(publishers);
    if is_distant() {
        wires.iter().for_each(|wire| wire.keep_distance(5));
    }
    let second = first.second(publishers);
    if is_exactly_once() {
        // The broker that is harmed, behind the wires that are.
        first.coordinate_at(&[1]);
    }
    let scene = Scene::on(server, first.kafka.clone());
    let partitions = dice.between(1, 7);
    for kind in [WIDE, TIGHT] {
        let leaders = vec![&[1][..]; usize::try_from(partitions).expect("a small number")];
        let settings = match kind {
            // The verdict needs every record, so Kafka removes none before the audit.
            WIDE if mix.has(Feature::Compaction) => compacted_after("86400000"),
            _ => topic_settings(kind),
        };
        scene.create_topic_at(kind, &leaders, &settings);
    }
    scene.create_topic_at(REMOTE, &[&[2]], &topic_settings(REMOTE));
    Started {
        scene,
        wires,
        brokers: Box::new(Pair {
            second: Mutex::new(second),
            first: Mutex::new(first),
        }),
        described: format!("{partitions} partitions"),
    }
}

/// A thread that panics is a finding, and the verdict still needs the broker.
fn lock(broker: &Mutex<KafkaServer>) -> MutexGuard<'_, KafkaServer> {
    broker.lock().unwrap_or_else(|error| error.into_inner())
}

impl Brokers for Pair {
    /// `WIDE` goes up to just below the client's limit of 1,000,000 bytes a message. `TIGHT` goes up to just below its
    /// topic's limit, so its batches are over it.
    fn sizes(&self) -> Sizes {
        Sizes {
            types: &[(WIDE, 995_000), (WIDE, 20_000), (TIGHT, 55_000)],
            too_long: 90_000,
            too_long_for_client: Some(1_200_000),
        }
    }

    fn least_room(&self) -> u64 {
        if is_distant() { 1_000 } else { 1 }
    }

    fn connect(&self, walpost: &mut Walpost, wire: &Proxy) {
        walpost.set("kafka.brokers", wire.address());
    }

    fn configure(&self, walpost: &mut Walpost, dice: &mut Dice) -> String {
        let codec = *dice.pick(&["lz4", "none", "zstd"]);
        let linger = *dice.pick(&["5", "0", "50"]);
        walpost
            .set("kafka.properties.compression.type", codec)
            .set("kafka.properties.linger.ms", linger)
            .set("kafka.properties.socket.timeout.ms", "10000");
        if is_exactly_once() {
            walpost.set("delivery.guarantee", "exactly-once");
        }
        crate::harness::terms::reveal(walpost);
        format!("compression {codec}, linger {linger} ms")
    }

    fn create_topic(&self, scene: &Scene, kind: &str) {
        scene.create_topic_at(kind, &[&[1]], &topic_settings(REMOTE));
    }

    fn subscribe(&self, scene: &Scene, walpost: &mut Walpost) -> String {
        walpost
            .set("kafka.properties.session.timeout.ms", "6000")
            .set("kafka.properties.socket.timeout.ms", "10000");
        format!("topic = {:?}\nfrom = 'earliest'", scene.topic(WIDE))
    }

    fn is_consumed(&self, scene: &Scene, position: i64) -> bool {
        scene.kafka.count(&scene.topic(WIDE)) == Some(position)
    }

    fn harm(&self, _: &Scene, history: &History, dice: Dice) {
        faults::broker(&mut lock(&self.first), history, dice);
    }

    fn hindrances(&self) -> [Lasting; 2] {
        [Lasting::FrozenBroker, Lasting::NoLeader]
    }

    fn hinder(&self, _: &Scene, fault: Lasting, on: bool) {
        let mut second = lock(&self.second);
        match (fault == Lasting::FrozenBroker, on) {
            (true, true) => second.freeze(),
            (true, false) => second.thaw(),
            (false, true) => second.kill(),
            (false, false) => second.restart(),
        }
    }

    fn widen(&self, scene: &Scene, wide: bool) -> bool {
        let settings = match wide {
            true => limited_to("200000"),
            false => topic_settings(TIGHT),
        };
        let topic = scene.topic(TIGHT);
        scene.kafka.try_configure(&topic, &settings).is_ok()
    }

    fn count(&self, scene: &Scene, topics: &[String]) -> Option<i64> {
        topics.iter().map(|topic| scene.kafka.count(topic)).sum()
    }

    fn follow<'a>(&'a self, scene: &'a Scene, topic: String) -> Follower<'a> {
        let mut tail = scene.kafka.tail_of_new(&topic);
        Box::new(move || {
            let polled = Instant::now();
            while tail.poll(Duration::from_millis(20)) && polled.elapsed().as_secs() < 1 {}
            let records = tail.records.drain(..);
            records.map(|record| record.event_id().to_owned()).collect()
        })
    }

    fn read(&self, scene: &Scene, topic: &str, each: &mut dyn FnMut(Record)) {
        let mut tail = scene.kafka.tail(topic);
        while !tail.is_at_end() {
            tail.poll(Duration::from_millis(200));
            tail.records.drain(..).for_each(&mut *each);
        }
    }

    fn terms(&self, scene: &Scene, walposts: &[&Walpost]) -> Terms {
        let (first, second) = (lock(&self.first), lock(&self.second));
        let batches = |topic: String| {
            let batches = first.batches(&topic).and(second.batches(&topic));
            (topic, batches)
        };
        let batches = scene.topics().into_iter().map(batches);
        Terms::read(walposts, batches.collect())
    }

    fn logs(&self) -> Vec<(String, PathBuf)> {
        vec![
            ("kafka-1".into(), lock(&self.first).log()),
            ("kafka-2".into(), lock(&self.second).log()),
        ]
    }
}
