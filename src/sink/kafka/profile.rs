//! Kafka's [`Profile`].

use crate::{
    base::finding::Findings,
    config::{Config, is_local, kafka},
    core::sink::{
        Fault,
        kafka::{
            error_code::{Code, over_client_limit},
            topic_settings::Limit,
        },
    },
    sink::profile::Profile,
};

pub const PROFILE: Profile = Profile {
    administrator_findings: &[
        "kafka.idempotence",
        "kafka.topic",
        "kafka.partition",
        "kafka.copies",
        "kafka.compaction",
        "kafka.timestamps",
        "kafka.topics",
    ],
    check_settings,
    size_limit: |config| kafka::largest_record(&config.kafka) as usize,
    too_large,
};

fn check_settings(config: &Config, findings: &mut Findings) {
    for (name, warning) in kafka::unwise(&config.kafka) {
        let key = format!("kafka.properties.{name}");
        let fix = format!("remove `{name}`");
        findings.warn("config.kafka", &key, warning, &fix);
    }
    check_tls(config, findings);
}

/// Warns of brokers on other machines whose identity is not verified.
fn check_tls(config: &Config, findings: &mut Findings) {
    let brokers = &config.kafka.brokers;
    let host = |broker: &str| {
        broker
            .rsplit_once(':')
            .map_or(broker.to_owned(), |(host, _)| host.to_owned())
    };
    if brokers
        .split(',')
        .all(|broker| is_local(&host(broker.trim())))
    {
        return;
    }
    let is = |name: &str, values: &[&str]| {
        let value = config.kafka.properties.get(name);
        value.is_some_and(|value| values.iter().any(|one| value.eq_ignore_ascii_case(one)))
    };
    let why = if !is("security.protocol", &["ssl", "sasl_ssl"]) {
        "the connection isn't encrypted, so who controls the network can read and change events"
    } else if is("enable.ssl.certificate.verification", &["false", "f", "0"])
        || is("ssl.endpoint.identification.algorithm", &["none"])
    {
        "its certificate isn't checked, so who controls the network can take its place"
    } else {
        return;
    };
    let fix = "set `security.protocol` to ssl or sasl_ssl in `[kafka.properties]`, and leave verification on";
    findings.warn(
        "kafka.tls",
        brokers,
        format!("brokers {brokers}: {why}"),
        fix,
    );
}

fn too_large(size: usize, limit: usize) -> Fault {
    let text = over_client_limit(size, limit, &Limit::Unasked);
    Fault::event(Code::MessageSizeTooLarge.name(), text)
}
