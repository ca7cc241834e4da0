//! What a run needs of its brokers, whichever kind they are.

mod kafka;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;

use std::{path::PathBuf, sync::Arc};

use super::{
    history::History,
    lasting::Lasting,
    mix::{Feature, Mix},
};
use crate::harness::{
    Dice, Scene, Walpost, postgres::Server, proxy::Proxy, records::Record, terms::Terms,
};

pub trait Brokers: Sync {
    fn sizes(&self) -> Sizes;

    /// The fewest rows in flight with which publishers keep up with the load.
    fn least_room(&self) -> u64;

    /// Points a publisher to the brokers behind this wire.
    fn connect(&self, walpost: &mut Walpost, wire: &Proxy);

    /// Throws the client's settings, and describes them.
    fn configure(&self, walpost: &mut Walpost, dice: &mut Dice) -> String;

    fn create_topic(&self, scene: &Scene, kind: &str);

    /// Prepares a consumer of topic `WIDE`, and returns the lines of `[[consumer]]` that name its source.
    fn subscribe(&self, scene: &Scene, walpost: &mut Walpost) -> String;

    /// Whether consumers with this sum of positions have been given all records.
    fn is_consumed(&self, scene: &Scene, position: i64) -> bool;

    /// Causes faults until the run is over.
    fn harm(&self, scene: &Scene, history: &History, dice: Dice);

    /// The lasting faults that keep topic `REMOTE` from taking records.
    fn hindrances(&self) -> [Lasting; 2];

    /// Begins or ends one of them.
    fn hinder(&self, scene: &Scene, fault: Lasting, on: bool);

    /// From now on texts that are too long are taken, or are not any more. `false`: a broker is away.
    fn widen(&self, scene: &Scene, wide: bool) -> bool;

    /// A number that rises with each record for these topics. `None`: a broker is away.
    fn count(&self, scene: &Scene, topics: &[String]) -> Option<i64>;

    /// Each call of the result returns the ids of events that have come since.
    fn follow<'a>(&'a self, scene: &'a Scene, topic: String) -> Follower<'a>;

    /// All records of a topic, each with the time of its arrival.
    fn read(&self, scene: &Scene, topic: &str, each: &mut dyn FnMut(Record));

    /// Who published when, as far as the topics have been read.
    fn terms(&self, scene: &Scene, walposts: &[&Walpost]) -> Terms;

    /// Each broker's name and log.
    fn logs(&self) -> Vec<(String, PathBuf)>;
}

pub type Follower<'a> = Box<dyn FnMut() -> Vec<String> + 'a>;

/// Lengths of the texts in payloads.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// Aggregate types with the longest text that they take.
    pub types: &'static [(&'static str, u64)],
    /// The brokers refuse it for type `TIGHT`.
    pub too_long: u64,
    /// The client library refuses it for type `WIDE`, if that has a limit.
    pub too_long_for_client: Option<u64>,
}

impl Sizes {
    /// The type of a key's rows.
    pub fn kind_of(&self, key: u64) -> &'static str {
        self.types[(key % self.types.len() as u64) as usize].0
    }
}

/// Brokers with the topics `WIDE`, `TIGHT` and `REMOTE`.
pub struct Started {
    pub scene: Scene,
    /// One for each publisher.
    pub wires: Vec<Proxy>,
    pub brokers: Box<dyn Brokers>,
    /// For people.
    pub described: String,
}

/// RabbitMQ, if `TORTURE_RABBITMQ` names the folder in which `scripts/services` runs it. Otherwise, or if the mix says so, Kafka.
pub fn start(server: Arc<Server>, publishers: usize, mix: Mix, dice: &mut Dice) -> Started {
    let folder = std::env::var_os("TORTURE_RABBITMQ");
    assert!(
        folder.is_some() || !mix.has(Feature::RabbitMq),
        "this seed needs RabbitMQ"
    );
    match folder.filter(|_| !mix.has(Feature::Kafka)) {
        None => kafka::start(server, publishers, mix, dice),
        #[cfg(feature = "rabbitmq")]
        Some(folder) => rabbitmq::start(folder.into(), server, publishers, mix),
        #[cfg(not(feature = "rabbitmq"))]
        Some(_) => panic!("this build lacks the feature rabbitmq"),
    }
}
