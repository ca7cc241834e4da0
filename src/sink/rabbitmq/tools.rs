//! The commands of `rabbitmqadmin` (version 2) and `rabbitmqctl` that repair a destination.

use crate::{
    base::command_line::shell_word,
    config::RabbitMq,
    core::sink::{ClosureKind, rabbitmq::Routing},
};

#[derive(Clone)]
pub struct Tools {
    vhost: String,
    user: String,
    routing: Routing,
}

impl Tools {
    pub fn new(config: &RabbitMq, routing: Routing) -> Self {
        Tools {
            vhost: shell_word(config.vhost()),
            user: user(config),
            routing,
        }
    }

    /// Returns the command that opens the lane of a topic.
    pub fn open(&self, topic: &str, kind: ClosureKind) -> Option<String> {
        let exchange = self.routing.exchange.show(topic);
        // In a topic exchange `#` matches whatever a placeholder becomes.
        let routing_key = self.routing.routing_key.show_with(topic, |_| "#".into());
        match kind {
            ClosureKind::Missing => Some(self.declare_exchange(&exchange)),
            ClosureKind::Denied => Some(format!(
                "{}. If the reason is a topic permission, use set_topic_permissions instead",
                self.permit(&exchange)
            )),
            ClosureKind::Unbound if exchange.is_empty() => Some(self.declare_queue(&routing_key)),
            // A command that made up a queue would send the events where no consumer reads.
            ClosureKind::Unbound => Some(format!(
                "{} binding --source {} --routing-key {} --destination-type queue --destination QUEUE",
                self.declare(),
                shell_word(&exchange),
                shell_word(&routing_key),
            )),
            ClosureKind::Unsupported => None,
        }
    }

    fn declare(&self) -> String {
        format!("rabbitmqadmin --vhost {} declare", self.vhost)
    }

    fn declare_exchange(&self, name: &str) -> String {
        let (declare, name) = (self.declare(), shell_word(name));
        format!("{declare} exchange --name {name} --type topic --durable true")
    }

    pub fn declare_queue(&self, name: &str) -> String {
        let (declare, name) = (self.declare(), shell_word(name));
        format!("{declare} queue --name {name} --type quorum --durable true")
    }

    /// Returns the command that lets the user write any routing key to the exchange of a topic.
    pub fn permit_routing_keys(&self, topic: &str) -> String {
        let exchange = shell_word(&self.routing.exchange.show(topic));
        format!(
            "rabbitmqctl set_topic_permissions -p {} {} {exchange} '.*' '^$'  # or a pattern that \
             matches all its routing keys",
            self.vhost, self.user
        )
    }

    pub fn permit(&self, exchange: &str) -> String {
        let name = match exchange {
            "" => "amq.default",
            name => name,
        };
        // The log would double a backslash.
        let escaped = regex::escape(name).replace(r"\.", "[.]");
        let pattern = shell_word(&format!("^{}$", escaped.replace(r"\-", "-")));
        format!(
            "rabbitmqctl set_permissions -p {} {} '^$' {pattern} '^$'  # replaces the user's \
             permissions: keep the patterns that it needs",
            self.vhost, self.user
        )
    }
}

/// Returns the command for a user without any permission on the vhost.
pub fn admit(config: &RabbitMq) -> String {
    let (vhost, user) = (shell_word(config.vhost()), user(config));
    format!("rabbitmqctl set_permissions -p {vhost} {user} '^$' '^EXCHANGE$' '^QUEUE$'")
}

fn user(config: &RabbitMq) -> String {
    let unnamed = if config.cert_file.is_some() {
        "USER"
    } else {
        "guest"
    };
    shell_word(config.url.user.as_deref().unwrap_or(unnamed))
}
