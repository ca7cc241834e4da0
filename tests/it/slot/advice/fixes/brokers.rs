//! Kafka's topics and rights.

use super::publications::running;
use crate::{
    harness::{until, uuid},
    slot::advice::{
        Site,
        troubles::{alter, backlog},
    },
};

/// Waits until the broker knows what the controller has told a tool. It applies changes in order.
pub fn wait_for_metadata(site: &Site) {
    let marker = uuid();
    site.scene.kafka.create(&marker, 1, &[]);
    site.scene.kafka.delete(&[marker]);
}

/// Appends lines to the section of the outbox.
fn configure(site: &mut Site, lines: &str) {
    let topic = site.scene.topic("order");
    site.walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{topic}'\n{lines}\n"
    ));
}

pub fn add_consumer(site: &mut Site) {
    alter(
        site,
        "CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql AS ''",
    );
    let lines = format!(
        "[[consumer]]\nname = '{}'\ntopic = '{}'\nfrom = 'earliest'\nfunction = \
         'public.on_event'",
        site.scene.tag,
        site.scene.topic("order")
    );
    configure(site, &lines);
}

fn start_and_write(site: &mut Site) {
    site.walpost.init();
    site.run = Some(site.scene.started(&site.walpost));
    site.write();
}

pub fn no_topic(site: &mut Site) {
    site.scene.kafka.delete(&site.scene.topics());
    until("the topic is deleted", 60, || {
        (!site.scene.kafka.exists(&site.scene.topic("order"))).then_some(())
    });
    start_and_write(site);
}

pub fn topic_denied(site: &mut Site) {
    backlog(site);
    site.walpost.log_in_as_alice();
}

pub fn settings_denied(site: &mut Site) {
    backlog(site);
    site.scene.kafka.allow("alice", &site.scene.topic("order"));
    site.walpost.log_in_as_alice();
}

pub fn too_few_partitions(site: &mut Site) {
    alter(site, "ALTER TABLE outbox ADD part int DEFAULT 1");
    configure(
        site,
        "additional = [{ column = 'part', placement = 'partition' }]",
    );
    site.walpost.init();
    site.write();
}

pub fn compacted(site: &mut Site) {
    site.scene
        .kafka
        .configure(&site.scene.topic("order"), &[("cleanup.policy", "compact")]);
    running(site);
}

pub fn append_times(site: &mut Site) {
    site.scene.kafka.configure(
        &site.scene.topic("order"),
        &[("message.timestamp.type", "LogAppendTime")],
    );
    running(site);
}

fn deliver_exactly_once(site: &mut Site) -> String {
    let topic = format!("walpost.receipts.{}", site.scene.tag);
    site.walpost.set("delivery.guarantee", "exactly-once");
    site.walpost.set("delivery.receipts_topic", topic.as_str());
    site.walpost.init();
    site.write();
    topic
}

pub fn receipts_denied(site: &mut Site) {
    deliver_exactly_once(site);
    site.scene.kafka.allow("alice", &site.scene.topic("order"));
    site.walpost.log_in_as_alice();
    let system = site
        .scene
        .sql
        .value("SELECT system_identifier FROM pg_control_system()");
    let (system, tag) = (system.expect("an identifier"), &site.scene.tag);
    site.scene
        .kafka
        .allow_transactions("alice", &format!("walpost.{system}.{tag}.{tag}"));
}

pub fn transactions_denied(site: &mut Site) {
    let topic = deliver_exactly_once(site);
    site.scene.kafka.allow("alice", &site.scene.topic("order"));
    site.scene.kafka.allow_receipts("alice", &topic);
    site.walpost.log_in_as_alice();
}

pub fn receipts_compacted(site: &mut Site) {
    let topic = deliver_exactly_once(site);
    site.scene
        .kafka
        .create(&topic, 1, &[("cleanup.policy", "compact")]);
}

pub fn receipts_too_small_and_short_lived(site: &mut Site) {
    let topic = deliver_exactly_once(site);
    let settings = [("max.message.bytes", "9000"), ("retention.ms", "3600000")];
    site.scene.kafka.create(&topic, 1, &settings);
}

fn consume_as_alice(site: &mut Site) {
    running(site);
    site.scene.wait_confirmed(60);
    add_consumer(site);
    site.scene.kafka.allow("alice", &site.scene.topic("order"));
    site.walpost.log_in_as_alice();
}

pub fn group_denied(site: &mut Site) {
    consume_as_alice(site);
    site.scene
        .kafka
        .allow_to_read("alice", &site.scene.topic("order"));
}

pub fn reading_denied(site: &mut Site) {
    consume_as_alice(site);
    site.scene.kafka.allow_to_join("alice", &site.scene.tag);
}
