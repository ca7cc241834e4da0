//! Whether the topics that `[kafka.create_topics]` creates survive the loss of a broker.

use rdkafka::client::DefaultClientContext;
use tokio::task::spawn_blocking;

use super::{TOPIC_PATIENCE, properties};
use crate::{
    base::finding::Findings,
    config::{Config, kafka::CreateTopics},
    kafka::{Factory, Settings, broker_settings, settings::reader},
    sink::kafka::create_topics::Admin,
};

const MIN_IN_SYNC: &str = "min.insync.replicas";

/// Judges the rules even if no topic is missing, because one may be created months later.
pub(super) async fn check(config: &Config, findings: &mut Findings) {
    let Some(rules) = &config.kafka.create_topics else {
        return;
    };
    // Reading the defaults needs a right on the cluster.
    let defaults = read_defaults(config).await;
    if let Some(weakness) = weakness(rules, defaults.as_ref().unwrap_or(&Settings::new())) {
        if let Err(error) = defaults {
            let message = format!(
                "kafka.create_topics: no answer about the brokers' defaults, so the copies of new topics were not checked: {error:#}"
            );
            return findings.warn(
                "kafka.copies",
                "kafka.create_topics",
                message,
                "run `walpost check` again",
            );
        }
        let message = format!(
            "kafka.create_topics: new topics get {weakness}: a confirmed record may be lost with its broker"
        );
        let fix = "in `[kafka.create_topics]`, set `replicas = 3` and `config.\"min.insync.replicas\" = 2`; \
            reading the brokers' defaults needs DescribeConfigs on the cluster";
        findings.warn("kafka.copies", "kafka.create_topics", message, fix);
    }
}

/// Returns the setting that lets one broker alone acknowledge a record. The cluster has three brokers, so only
/// the rules can leave a topic with one replica.
fn weakness(rules: &CreateTopics, defaults: &Settings) -> Option<&'static str> {
    let number = |settings: &Settings, name| settings.get(name)?.parse::<i32>().ok();
    let min_in_sync = number(&rules.config, MIN_IN_SYNC).or(number(defaults, MIN_IN_SYNC));
    match (rules.replicas, min_in_sync) {
        (Some(1), _) => Some("one replica"),
        (_, Some(1)) => Some("min.insync.replicas 1"),
        // Redpanda has no such setting, so it is unknown only where no default could be read.
        (_, None) if defaults.is_empty() => {
            Some("the brokers' default of min.insync.replicas, which cannot be read and may be 1")
        }
        _ => None,
    }
}

async fn read_defaults(config: &Config) -> anyhow::Result<Settings> {
    let settings = reader(&config.kafka.brokers, &properties(config)?, "walpost-check");
    let factory = Factory::new(settings, &config.kafka);
    let describe = move || {
        let admin: Admin = factory.create(DefaultClientContext)?;
        Ok(broker_settings(admin.inner(), TOPIC_PATIENCE)?)
    };
    spawn_blocking(describe).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_brokers_defaults_count_for_what_the_rules_omit() {
        let defaults = |replicas: &str, min_in_sync: &str| {
            let pairs = [
                ("default.replication.factor", replicas),
                (MIN_IN_SYNC, min_in_sync),
            ];
            Settings::from(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())))
        };
        let advised = "replicas = 3\nconfig.\"min.insync.replicas\" = 2";
        for (rules, defaults, expected) in [
            ("", defaults("1", "1"), MIN_IN_SYNC),
            ("", defaults("1", "2"), "safe"),
            ("", defaults("3", "2"), "safe"),
            ("", Settings::new(), "cannot be read"),
            ("replicas = 1", defaults("3", "2"), "one replica"),
            ("replicas = 3", defaults("1", "1"), MIN_IN_SYNC),
            (advised, defaults("1", "1"), "safe"),
        ] {
            let found = weakness(&toml::from_str(rules).unwrap(), &defaults).unwrap_or("safe");
            assert!(found.contains(expected), "{rules}: {found}");
        }
    }
}
