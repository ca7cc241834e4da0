//! `[kafka.create_topics]`, from Kafka Connect's `topic.creation.*`.

use super::{
    document::Section,
    keys::{Keys, WORKER},
};
use crate::config::kafka::CreateTopics;

const DEFAULT: &str = "topic.creation.default.";

/// Returns the section and that of its `config`, or `None` if Kafka Connect created no topics.
pub fn translate(keys: &mut Keys) -> Option<[Section; 2]> {
    let switch = format!("{WORKER}topic.creation.enable");
    let is_off = keys.word(&switch) == "false";
    keys.not_needed(&switch, "`[kafka.create_topics]` alone decides");
    let defaults = keys.open(DEFAULT);
    // Connect refuses a connector that has rules without both of these.
    let has_rules = ["partitions", "replication.factor"]
        .iter()
        .any(|key| keys.has(&format!("{DEFAULT}{key}")));
    if is_off || !has_rules || keys.is_server() {
        for key in keys.open("topic.creation.") {
            keys.ignored(
                &key,
                "has no effect, as the connector does not create topics",
            );
        }
        return None;
    }
    let mut section = Section::new("[kafka.create_topics]");
    let mut config = Section::new("[kafka.create_topics.config]");
    for key in &defaults {
        match &key[DEFAULT.len()..] {
            "partitions" => {
                let ours = ("partitions", CreateTopics::MAX_PARTITIONS);
                count(keys, key, ours, &mut section);
            }
            "replication.factor" => {
                let ours = ("replicas", CreateTopics::MAX_REPLICAS);
                count(keys, key, ours, &mut section);
            }
            "include" | "exclude" => keys.ignored(key, "has no effect on the default group"),
            name => {
                keys.mapped(key, "a line of kafka.create_topics.config");
                if let Some(value) = keys.setting(key, "set it in `[kafka.create_topics.config]`") {
                    config.string(name, &value, &keys.source(key));
                }
            }
        }
    }
    let limit = CreateTopics::default().limit.to_string();
    section.value("limit", &limit, "the most topics that one process creates");
    for key in keys.open("topic.creation.") {
        let message = "walpost has no groups of topics: each new one gets the settings of `[kafka.create_topics]`";
        let fix = "create the topics of other groups before their first row";
        keys.warn("import.topics", &key, message, fix);
    }
    Some([section, config])
}

/// Translates a number of partitions or replicas, for which -1 stands for the broker's default.
fn count(keys: &mut Keys, key: &str, (ours, most): (&str, i32), section: &mut Section) {
    let path = format!("kafka.create_topics.{ours}");
    keys.mapped(key, &path);
    let fix = format!("set `{path}`");
    match keys.setting(key, &fix).map(|text| text.parse::<i32>()) {
        None | Some(Ok(-1)) => {}
        Some(Ok(count)) if (1..=most).contains(&count) => {
            section.value(ours, &count.to_string(), &keys.source(key));
        }
        Some(_) => {
            let message = format!("is neither -1 nor a number from 1 to {most}");
            keys.fail("import.value", key, &message, &fix);
        }
    }
}
