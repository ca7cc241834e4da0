//! The commands of Kafka's own tools that repair what is wrong with topics and rights.

use std::collections::BTreeSet;

use crate::{
    base::{
        command_line::shell_quoted,
        fix::{Fix, FixId},
    },
    config::{Config, Kafka, Outbox, kafka::CreateTopics},
    core::sink::ClosureKind,
};

/// For one cluster.
pub struct Tools {
    /// What each command needs to connect.
    connect: String,
    principal: String,
    names_user: bool,
    brokers: usize,
    /// The flags for a topic like those that walpost creates, if it does.
    new_topic: Option<String>,
}

impl Tools {
    pub fn new(kafka: &Kafka, brokers: usize) -> Tools {
        let protocol = kafka.properties.get("security.protocol");
        let is_plain = protocol.is_none_or(|protocol| protocol.eq_ignore_ascii_case("plaintext"));
        let login = if is_plain {
            ""
        } else {
            " --command-config admin.properties"
        };
        let user = kafka.properties.get("sasl.username");
        Tools {
            connect: format!("--bootstrap-server {}{login}", kafka.brokers),
            principal: format!("User:{}", user.map_or("NAME", String::as_str)),
            names_user: user.is_some(),
            brokers,
            new_topic: kafka.create_topics.as_ref().map(CreateTopics::as_flags),
        }
    }

    /// With three brokers a topic loses no record with one of them, and still accepts new ones.
    pub fn is_small(&self) -> bool {
        self.brokers < 3
    }

    /// Whether the commands for rights have the login, and no placeholder for it.
    pub fn names_user(&self) -> bool {
        self.names_user
    }

    pub fn create(&self, topic: &str) -> String {
        let copies = match self.is_small() {
            true => "",
            false => " --replication-factor 3 --config min.insync.replicas=2",
        };
        let usual = format!(" --partitions 6{copies}");
        self.create_with(topic, self.new_topic.as_ref().unwrap_or(&usual))
    }

    /// `flags`: each behind a blank.
    pub fn create_with(&self, topic: &str, flags: &str) -> String {
        format!(
            "kafka-topics.sh {} --create --topic {topic}{flags}",
            self.connect
        )
    }

    pub fn create_if_missing(&self, topic: &str) -> String {
        format!("{} --if-not-exists", self.create(topic))
    }

    pub fn partitions(&self, topic: &str, partitions: i64) -> String {
        format!(
            "kafka-topics.sh {} --alter --topic {topic} --partitions {partitions}",
            self.connect
        )
    }

    pub fn set(&self, topic: &str, setting: &str) -> String {
        format!(
            "kafka-configs.sh {} --alter --entity-type topics --entity-name {topic} --add-config {setting}",
            self.connect
        )
    }

    /// What makes a topic accept records, where a command does.
    pub fn open(&self, topic: &str, kind: ClosureKind) -> Option<String> {
        match kind {
            // Kafka may have refused just these settings. Its tool then says which one.
            ClosureKind::Missing if self.new_topic.is_some() => Some(format!(
                "remove the cause, and restart if it is in [kafka.create_topics]; or adapt and run: {}",
                self.create(topic)
            )),
            ClosureKind::Missing => Some(self.create(topic)),
            // Kafka doesn't say whether a topic exists that may not be described.
            ClosureKind::Denied => Some(format!(
                "{}; {}",
                self.create_if_missing(topic),
                self.allow(topic)
            )),
            ClosureKind::Unsupported | ClosureKind::Unbound => None,
        }
    }

    /// Lets the publisher write to a topic and read its settings, and lets `find` and `audit` read its records.
    pub fn allow(&self, topic: &str) -> String {
        let create = self
            .new_topic
            .as_ref()
            .map_or("", |_| " --operation Create");
        self.acl(&format!(
            "--operation Write --operation Read --operation DescribeConfigs{create} --topic {topic}"
        ))
    }

    /// Returns the commands that let the login write to every topic that the configuration can name.
    pub fn allow_all(&self, config: &Config) -> String {
        let mut resources: BTreeSet<_> = config.outbox.iter().map(topics_of).collect();
        let copies = &config.dead_letters.topic;
        resources.extend((!copies.is_empty()).then(|| copies.clone()));
        let commands: Vec<_> = resources.iter().map(|topics| self.allow(topics)).collect();
        commands.join("; ")
    }

    pub fn allow_topic_settings(&self, topic: &str) -> Fix {
        Fix::steps(FixId::AllowTopicSettings)
            .text("grant DescribeConfigs: ")
            .command(self.acl(&format!("--operation DescribeConfigs --topic {topic}")))
            .runnable_if(self.names_user)
    }

    /// What a consumer does with its topic.
    pub fn allow_reading(&self, topic: &str) -> String {
        self.acl(&format!("--operation Read --topic {topic}"))
    }

    /// Lets a consumer join its group, whose name may have any character.
    pub fn allow_group(&self, group: &str) -> String {
        let group = shell_quoted(group);
        self.acl(&format!("--operation Read --group {group}"))
    }

    /// What the publisher does with the topic of its receipts.
    pub fn allow_receipts(&self, topic: &str) -> String {
        self.acl(&format!(
            "--operation Create --operation Write --operation Read --operation DescribeConfigs --topic {topic}"
        ))
    }

    pub fn allow_transactions(&self, id: &str) -> String {
        self.acl(&format!("--operation Write --transactional-id {id}"))
    }

    /// Aborts the open transaction that begins at this offset.
    pub fn abort(&self, topic: &str, partition: i32, offset: i64) -> String {
        format!(
            "kafka-transactions.sh {} abort --topic {topic} --partition {partition} --start-offset {offset}",
            self.connect
        )
    }

    pub fn allow_idempotence(&self) -> String {
        self.acl("--operation IdempotentWrite --cluster")
    }

    fn acl(&self, what: &str) -> String {
        let Tools {
            connect, principal, ..
        } = self;
        format!("kafka-acls.sh {connect} --add --allow-principal '{principal}' {what}")
    }
}

/// Returns what follows `--topic`: the name, the prefix of the template, or a placeholder.
fn topics_of(outbox: &Outbox) -> String {
    let is_routed = !outbox.topic_column.is_empty() || !outbox.topic_regex.is_empty();
    match outbox.topic.split_once('{') {
        _ if is_routed => "TOPIC".into(),
        None => outbox.topic.clone(),
        Some(("", _)) => "TOPIC".into(),
        Some((prefix, _)) => format!("{prefix} --resource-pattern-type prefixed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_without_rights_is_allowed_all_configured_topics() {
        let text = "[[outbox]]\ntable = 'a'\n[[outbox]]\ntable = 'b'\ntopic = 'bills'\n\
                    [[outbox]]\ntable = 'c'\ntopic_column = 'to'\n[dead_letters]\ntopic = 'dlq'";
        let config: Config = toml::from_str(text).unwrap();
        let commands = Tools::new(&config.kafka, 3).allow_all(&config);
        let topics = commands.split("; ").map(|command| {
            assert!(command.contains("--operation Write"), "{command}");
            command.split_once("--topic ").unwrap().1
        });
        let prefixed = "outbox.event. --resource-pattern-type prefixed";
        assert_eq!(
            topics.collect::<Vec<_>>(),
            ["TOPIC", "bills", "dlq", prefixed]
        );
    }

    #[test]
    fn commands_are_for_this_cluster_and_this_login() {
        let mut kafka = Kafka {
            brokers: "k1:9092".into(),
            ..Kafka::default()
        };
        assert_eq!(
            Tools::new(&kafka, 1).create("a"),
            "kafka-topics.sh --bootstrap-server k1:9092 --create --topic a --partitions 6"
        );
        for (name, value) in [("security.protocol", "SASL_SSL"), ("sasl.username", "shop")] {
            kafka.properties.insert(name.into(), value.into());
        }
        let tools = Tools::new(&kafka, 3);
        let create = tools.create("a");
        assert!(
            create.contains("--command-config admin.properties --create"),
            "{create}"
        );
        assert!(
            create.ends_with("--replication-factor 3 --config min.insync.replicas=2"),
            "{create}"
        );
        let allow = tools.allow("a");
        assert!(
            allow.contains("--allow-principal 'User:shop' --operation Write"),
            "{allow}"
        );
        assert_eq!(tools.open("a", ClosureKind::Missing), Some(create.clone()));
        let both = format!("{create} --if-not-exists; {allow}");
        assert_eq!(tools.open("a", ClosureKind::Denied), Some(both));
        assert_eq!(tools.open("a", ClosureKind::Unsupported), None);
    }
}
