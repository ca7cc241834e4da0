//! RabbitMQ's [`Profile`].

use crate::{
    base::finding::Findings,
    config::{Config, RabbitMq, is_local},
    core::sink::rabbitmq::message::too_large,
    sink::profile::Profile,
};

pub const PROFILE: Profile = Profile {
    administrator_findings: &[
        "rabbitmq.alarm",
        "rabbitmq.exchange",
        "rabbitmq.binding",
        "rabbitmq.queue",
    ],
    check_settings,
    size_limit: |config| section(config).max_message_size as usize,
    too_large,
};

pub fn section(config: &Config) -> &RabbitMq {
    let section = config.rabbitmq.as_ref();
    section.expect("`with_sink!` selects RabbitMQ by this section")
}

fn check_settings(config: &Config, findings: &mut Findings) {
    let url = &section(config).url;
    if url.is_tls || url.hosts.iter().all(|host| is_local(&host.name)) {
        return;
    }
    let message = format!(
        "brokers {}: the connection isn't encrypted, so whoever controls the network can read the \
         password, and read and change events",
        url.address
    );
    let fix = "set `rabbitmq.url` to amqps:// and the brokers' TLS port";
    findings.warn("rabbitmq.tls", &url.address, message, fix);
}
