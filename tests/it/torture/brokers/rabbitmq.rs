//! One or three nodes of RabbitMQ. Each topic is an exchange with a quorum queue.

mod faults;
mod nodes;
mod relay;

use std::{
    collections::{HashMap, HashSet},
    path::PathBuf,
    sync::{Arc, Mutex},
};

use self::{
    nodes::Nodes,
    relay::{Relay, Stamp},
};
use super::{Brokers, Follower, Sizes, Started};
use crate::{
    harness::{
        Dice, Scene, Walpost,
        postgres::Server,
        proxy::Proxy,
        rabbitmq::{Broker, Vhost},
        records::Record,
        terms::Terms,
    },
    torture::{
        history::History,
        lasting::Lasting,
        mix::{self, Mix},
        world::{REMOTE, TIGHT, WIDE},
    },
};

/// `max_message_size` as `scripts/torture` configures it, and while it is raised.
const LIMIT: u64 = 300_000;
const RAISED_LIMIT: u64 = 1_000_000;

/// The consumers' own queue for topic `WIDE`.
const CONSUMED: &str = "consumed";

struct Cluster {
    mix: Mix,
    nodes: Nodes,
    /// One for each publisher.
    relays: Vec<Relay>,
    /// The administrator's URL with `ADDRESS` for the address.
    url: String,
    /// By topic. Reading empties a queue, so this is the only copy.
    queues: Mutex<HashMap<String, Queue>>,
}

#[derive(Default)]
struct Queue {
    records: Vec<(Record, Stamp)>,
    seen: HashSet<Stamp>,
}

pub fn start(folder: PathBuf, server: Arc<Server>, publishers: usize, mix: Mix) -> Started {
    let nodes = Nodes::in_folder(folder);
    let broker = Broker::at(
        nodes.setting("RABBITMQ_URL"),
        nodes.setting("WALPOST_TEST_RABBITMQ_API"),
    );
    let scene = Scene::with_rabbitmq(server, Vhost::on(Arc::new(broker)));
    let relays: Vec<Relay> = (0..publishers)
        .map(|wire| Relay::new(wire, nodes.addresses()))
        .collect();
    let wires = relays.iter().map(|relay| Proxy::new(relay.address));
    let wires = wires.collect();
    let described = format!("RabbitMQ on {} nodes", nodes.count());
    let cluster = Cluster {
        mix,
        nodes,
        relays,
        url: scene.vhost().url_at("ADDRESS"),
        queues: Mutex::default(),
    };
    for kind in [WIDE, TIGHT, REMOTE] {
        cluster.create_topic(&scene, kind);
    }
    assert!(cluster.widen(&scene, false), "the nodes take no calls");
    Started {
        scene,
        wires,
        brokers: Box::new(cluster),
        described,
    }
}

impl Cluster {
    /// Empties the topic's queue, and shows all that it ever had.
    fn look<T>(&self, scene: &Scene, topic: &str, see: impl FnOnce(&[(Record, Stamp)]) -> T) -> T {
        let messages = scene.vhost().take(topic).expect("read a queue");
        let mut queues = self.queues.lock().expect("no panic under this lock");
        let queue = queues.entry(topic.to_owned()).or_default();
        for message in messages {
            let mut record = message.record(topic, queue.records.len());
            let stamp = Stamp::of(&record);
            record.timestamp = Some(stamp.at / 1_000);
            // A node that is killed may forget that we have acknowledged it.
            if queue.seen.insert(stamp) {
                queue.records.push((record, stamp));
            }
        }
        see(&queue.records)
    }
}

impl Brokers for Cluster {
    /// One limit holds for all topics. Bodies over 128 KiB take several frames.
    fn sizes(&self) -> Sizes {
        Sizes {
            types: &[(WIDE, LIMIT - 5_000), (WIDE, 20_000), (TIGHT, 55_000)],
            too_long: LIMIT + 5_000,
            too_long_for_client: None,
        }
    }

    /// A key has one message unconfirmed, and a bulk of one key must not fill the room: the last drain would not end in time.
    fn least_room(&self) -> u64 {
        5_000
    }

    fn connect(&self, walpost: &mut Walpost, wire: &Proxy) {
        walpost.set("rabbitmq.url", self.url.replace("ADDRESS", &wire.address()));
    }

    fn configure(&self, walpost: &mut Walpost, dice: &mut Dice) -> String {
        let heartbeat = *dice.pick(&["10s", "2s"]);
        walpost
            .set("rabbitmq.exchange", "{topic}")
            .set("rabbitmq.heartbeat", heartbeat)
            .environment("WALPOST_LOG_LEVEL", "debug");
        format!("heartbeat {heartbeat}")
    }

    fn create_topic(&self, scene: &Scene, kind: &str) {
        scene.create_topic(kind, 1, &[]);
        faults::declare_exchange(scene.vhost(), &scene.topic(kind));
    }

    fn subscribe(&self, scene: &Scene, _: &mut Walpost) -> String {
        let (vhost, topic) = (scene.vhost(), scene.topic(WIDE));
        let arguments =
            serde_json::json!({"x-single-active-consumer": true, "x-delivery-limit": -1});
        vhost.queue_with(CONSUMED, arguments);
        vhost.bind(&topic, CONSUMED, &topic);
        format!("queue = {CONSUMED:?}")
    }

    fn is_consumed(&self, scene: &Scene, _: i64) -> bool {
        scene.vhost().ready(CONSUMED) == 0
    }

    fn harm(&self, scene: &Scene, history: &History, dice: Dice) {
        let kinds: &[&str] = if self.mix.leaves_out(mix::CONSUMED_ROUTE_FAULTS) {
            &[TIGHT]
        } else {
            &[WIDE, TIGHT]
        };
        faults::harm(&self.nodes, scene, kinds, history, dice);
    }

    fn hindrances(&self) -> [Lasting; 2] {
        [Lasting::NoBinding, Lasting::NoExchange]
    }

    fn hinder(&self, scene: &Scene, fault: Lasting, on: bool) {
        let (vhost, topic) = (scene.vhost(), scene.topic(REMOTE));
        match (on, fault) {
            (true, Lasting::NoBinding) => vhost.unbind(&topic, &topic, &topic),
            (true, _) => vhost.delete_exchange(&topic),
            (false, _) => faults::declare_exchange(vhost, &topic),
        }
    }

    fn widen(&self, _: &Scene, wide: bool) -> bool {
        self.nodes
            .limit_size(if wide { RAISED_LIMIT } else { LIMIT })
    }

    /// Messages that were sent, to any topic: asking the queues takes a connection each time.
    fn count(&self, _: &Scene, _: &[String]) -> Option<i64> {
        Some(self.relays.iter().map(Relay::count).sum())
    }

    fn follow<'a>(&'a self, scene: &'a Scene, topic: String) -> Follower<'a> {
        let mut from = self.look(scene, &topic, <[_]>::len);
        Box::new(move || {
            crate::harness::pass(100);
            self.look(scene, &topic, |records| {
                let new = &records[std::mem::replace(&mut from, records.len())..];
                new.iter().map(|(r, _)| r.event_id().to_owned()).collect()
            })
        })
    }

    fn read(&self, scene: &Scene, topic: &str, each: &mut dyn FnMut(Record)) {
        self.look(scene, topic, |records| {
            records.iter().for_each(|(record, _)| each(record.clone()));
        });
    }

    fn terms(&self, _: &Scene, publishers: &[&Walpost]) -> Terms {
        let mut terms = Terms::read(publishers, HashMap::new());
        let queues = self.queues.lock().expect("no panic under this lock");
        for Queue { records, .. } in queues.values() {
            let mut newest: HashMap<Option<&[u8]>, Stamp> = HashMap::new();
            for (record, stamp) in records.iter().filter(|(r, _)| !r.is_asked_for()) {
                let newest = newest.entry(record.key.as_deref()).or_insert(*stamp);
                let is_overtaken = stamp.is_overtaken_by(newest);
                if !is_overtaken {
                    *newest = *stamp;
                }
                let on_wire = publishers[stamp.wire..].iter().step_by(self.relays.len());
                let on_wire: Vec<_> = on_wire.copied().collect();
                terms.learn_sender(record, &on_wire, stamp.at, is_overtaken);
            }
        }
        terms
    }

    fn logs(&self) -> Vec<(String, PathBuf)> {
        let log = |node| (format!("rabbitmq-{node}"), self.nodes.log(node));
        (1..=self.nodes.count()).map(log).collect()
    }
}
