//! Harm to RabbitMQ's nodes, and to what is declared on them. One fault lasts at a time.

use rustix::process::Signal;
use serde_json::json;

use super::nodes::Nodes;
use crate::{
    harness::{Dice, Scene, rabbitmq::Vhost},
    torture::{faults::calm, history::History},
};

const ME: &str = "broker";

/// `kinds`: the aggregate types whose routes are harmed.
pub fn harm(nodes: &Nodes, scene: &Scene, kinds: &[&str], history: &History, mut dice: Dice) {
    let (vhost, mut acts) = (scene.vhost(), false);
    // The first fault is a kill, so that the shortest run has one.
    let mut first = Some(0);
    while calm(history, &mut dice, &mut acts) {
        let node = dice.between(1, nodes.count() as u64 + 1) as usize;
        let topic = scene.topic(dice.pick::<&str>(kinds));
        let hold = dice.between(100, 8_000);
        let of_node = format!(": node {node}, for {hold} ms");
        let of_topic = format!(": {topic}, for {hold} ms");
        match first.take().unwrap_or_else(|| dice.between(0, 12)) {
            0..2 => {
                history.fault(ME, "killed", &of_node);
                nodes.kill(node);
                history.pass(hold);
                nodes.start(node);
            }
            2 => {
                history.fault(ME, "stopped", &of_node);
                nodes.stop(node);
                history.pass(hold);
                nodes.start(node);
            }
            3 => {
                history.fault(ME, "frozen", &of_node);
                nodes.signal(node, Signal::STOP);
                history.pass(hold);
                nodes.signal(node, Signal::CONT);
            }
            4..6 => {
                history.fault(ME, "alarm", &of_node);
                nodes.set_alarm(node, true);
                history.pass(hold);
                nodes.set_alarm(node, false);
            }
            6 => {
                history.fault(ME, "closes connections", "");
                vhost.close_listed_connections();
            }
            7 => {
                history.fault(ME, "lacks a binding", &of_topic);
                vhost.unbind(&topic, &topic, &topic);
                history.pass(hold);
                vhost.bind(&topic, &topic, &topic);
            }
            8..10 => {
                history.fault(ME, "lacks an exchange", &of_topic);
                vhost.delete_exchange(&topic);
                history.pass(hold);
                declare_exchange(vhost, &topic);
            }
            _ => {
                history.fault(ME, "has a full queue", &of_topic);
                let limit = json!({"max-length": 1, "overflow": "reject-publish"});
                vhost.policy("full", &format!("^{topic}$"), limit);
                history.pass(hold);
                vhost.delete_policy("full");
            }
        }
        history.note(ME, "well again");
    }
}

/// With the binding of the topic's queue.
pub fn declare_exchange(vhost: &Vhost, topic: &str) {
    vhost.exchange(topic, "direct");
    vhost.bind(topic, topic, topic);
}
