//! A scene with RabbitMQ: each topic is a quorum queue, bound to one exchange by the topic's name.

#![allow(dead_code)]

use std::sync::Arc;

use super::Scene;
use crate::harness::{
    kafka::Kafka,
    postgres::Server,
    rabbitmq::{EXCHANGE, Vhost},
};

impl Scene {
    /// On the shared servers.
    pub fn rabbitmq() -> Scene {
        Scene::with_rabbitmq(Server::shared(), Vhost::new())
    }

    pub fn with_rabbitmq(server: Arc<Server>, vhost: Vhost) -> Scene {
        vhost.exchange(EXCHANGE, "topic");
        // A client without brokers connects to nothing.
        let mut scene = Scene::on(server, Arc::new(Kafka::at("")));
        scene.vhost = Some(vhost);
        scene
    }

    #[track_caller]
    pub fn vhost(&self) -> &Vhost {
        self.vhost.as_ref().expect("a scene with RabbitMQ")
    }

    pub(super) fn create_queue(&self, topic: &str) {
        self.vhost().queue(topic);
        self.vhost().bind(EXCHANGE, topic, topic);
    }
}
