//! The commands of `rabbitmqadmin` (version 2) and `rabbitmqctl` that repair a destination.

use crate::{
    base::command_line::CommandLine,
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
            vhost: config.vhost().into(),
            user: user(config).into(),
            routing,
        }
    }

    /// Says how to open the lane of a topic.
    pub fn open(&self, topic: &str, kind: ClosureKind) -> Option<String> {
        let otherwise = match kind {
            ClosureKind::Denied => {
                ". If the reason is a topic permission, use set_topic_permissions instead"
            }
            _ => "",
        };
        Some(format!("{}{otherwise}", self.command(topic, kind)?))
    }

    /// Returns the command that opens the lane of a topic.
    pub fn command(&self, topic: &str, kind: ClosureKind) -> Option<CommandLine> {
        let exchange = self.routing.exchange.show(topic);
        // In a topic exchange `#` matches whatever a placeholder becomes.
        let routing_key = self.routing.routing_key.show_with(topic, |_| "#".into());
        match kind {
            ClosureKind::Missing => Some(self.declare_exchange(&exchange)),
            ClosureKind::Denied => Some(self.permit(&exchange)),
            ClosureKind::Unbound if exchange.is_empty() => Some(self.declare_queue(&routing_key)),
            // A command that made up a queue would send the events where no consumer reads.
            ClosureKind::Unbound => Some(
                self.declare("binding")
                    .option("--source", exchange)
                    .option("--routing-key", routing_key)
                    .words("--destination-type queue --destination QUEUE"),
            ),
            ClosureKind::Unsupported => None,
        }
    }

    fn declare(&self, object: &'static str) -> CommandLine {
        CommandLine::new("rabbitmqadmin")
            .option("--vhost", &self.vhost)
            .words("declare")
            .words(object)
    }

    fn declare_exchange(&self, name: &str) -> CommandLine {
        self.declare("exchange")
            .option("--name", name)
            .words("--type topic --durable true")
    }

    pub fn declare_queue(&self, name: &str) -> CommandLine {
        self.declare("queue")
            .option("--name", name)
            .words("--type quorum --durable true")
    }

    /// Returns the command that lets the user write any routing key to the exchange of a topic.
    pub fn permit_routing_keys(&self, topic: &str) -> CommandLine {
        control("set_topic_permissions", &self.vhost, &self.user)
            .value(self.routing.exchange.show(topic))
            .words("'.*' '^$'  # or a pattern that matches all its routing keys")
    }

    pub fn permit(&self, exchange: &str) -> CommandLine {
        let name = match exchange {
            "" => "amq.default",
            name => name,
        };
        // The log would double a backslash.
        let escaped = regex::escape(name).replace(r"\.", "[.]");
        control("set_permissions", &self.vhost, &self.user)
            .words("'^$'")
            .value(format!("^{}$", escaped.replace(r"\-", "-")))
            .words("'^$'  # replaces the user's permissions: keep the patterns that it needs")
    }
}

/// Returns the command for a user without any permission on the vhost.
pub fn admit(config: &RabbitMq) -> CommandLine {
    control("set_permissions", config.vhost(), user(config)).words("'^$' '^EXCHANGE$' '^QUEUE$'")
}

fn control(verb: &'static str, vhost: &str, user: &str) -> CommandLine {
    CommandLine::new("rabbitmqctl")
        .words(verb)
        .words("-p")
        .value(vhost)
        .value(user)
}

fn user(config: &RabbitMq) -> &str {
    let unnamed = if config.cert_file.is_some() {
        "USER"
    } else {
        "guest"
    };
    config.url.user.as_deref().unwrap_or(unnamed)
}
