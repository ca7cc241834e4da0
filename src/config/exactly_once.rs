//! What cannot be combined with `guarantee = "exactly-once"`.

use super::{Config, Problem, kafka, mapping};
use crate::{
    core::record::topic_template::{TOPIC_NAMES, is_valid_topic},
    os::env::Setting,
};

/// How the default `receipts_topic` of every publisher begins.
pub const RECEIPTS_PREFIX: &str = "walpost.receipts.";

const MODE: &str = "`delivery.guarantee = \"exactly-once\"`";

/// PostgreSQL's limit. The database's name may come from outside the configuration.
const LONGEST_DATABASE: usize = 63;

/// `config` has its shard's slot, and `settings` are the keys that were set.
pub(super) fn check(config: &Config, settings: &[Setting]) -> Result<(), Problem> {
    if !config.delivery.is_exactly_once() {
        return Ok(());
    }
    if config.rabbitmq.is_some() {
        let why = "\"exactly-once\" needs Kafka's transactions; with [rabbitmq], leave it out";
        return Err(Problem::new("delivery.guarantee", why));
    }
    let key = "kafka.max_producers";
    if config.kafka.max_producers > 1 && settings.iter().any(|one| one.key == key) {
        let why = format!("must be 1 with {MODE}: a transaction has one producer; leave it out");
        return Err(Problem::new(key, why));
    }
    let values = config.kafka.properties.keys().map(|it| ("properties", it));
    let files = config.kafka.property_files.keys();
    let mut properties = values.chain(files.map(|it| ("property_files", it)));
    if let Some((table, name)) = properties.find(|(_, name)| kafka::is_retry_backoff(name)) {
        let why = format!(
            "cannot be set with {MODE}, which detects a repeated commit by this pause; leave it out"
        );
        return Err(Problem::new(format!("kafka.{table}.{name}"), why));
    }
    let id = &config.delivery.transactional_id;
    if !id.is_empty() {
        check_name(config, "delivery.transactional_id", id, "id")?;
    }
    check_topic(config)
}

/// Checks the template of a name that each slot needs for itself. `kind` says what it names.
fn check_name(config: &Config, key: &str, template: &str, kind: &str) -> Result<String, Problem> {
    let refuse = |why: &str| Err(Problem::new(key, why));
    let name = config.fill_in(template, &"d".repeat(LONGEST_DATABASE));
    if name.contains(['{', '}']) {
        return refuse("the only placeholders are {database} and {slot}");
    }
    if !is_valid_topic(&name) {
        return refuse(&format!(
            "{template:?} is no valid {kind}: a name has {TOPIC_NAMES}; {{database}} counts as {LONGEST_DATABASE}"
        ));
    }
    let has_others = config.postgres.shard.is_some() || !config.postgres.group.is_empty();
    if has_others && !template.contains("{slot}") {
        return refuse(&format!(
            "must contain {{slot}}, because each shard and group needs its own {kind}"
        ));
    }
    Ok(name)
}

fn check_topic(config: &Config) -> Result<(), Problem> {
    const KEY: &str = "delivery.receipts_topic";
    let refuse = |why: &str| Err(Problem::new(KEY, why));
    let topic = check_name(config, KEY, &config.delivery.receipts_topic, "topic")?;
    if topic == config.dead_letters.topic {
        return refuse("is also dead_letters.topic; give the receipts a topic of their own");
    }
    for (index, outbox) in config.outbox.iter().enumerate() {
        let is_listed = outbox.topics.values().any(|listed| *listed == topic);
        if is_listed || mapping(outbox, index)?.route.only().as_ref() == Some(&topic) {
            return refuse(&format!(
                "is also the topic of table {}; give the receipts a topic of their own",
                outbox.table
            ));
        }
    }
    Ok(())
}
