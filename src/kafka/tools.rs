//! The commands of Kafka's own tools that repair what is wrong with topics and rights.

use std::collections::BTreeSet;

use crate::{
    base::{
        command_line::CommandLine,
        fix::{Fix, FixId},
    },
    config::{Config, Kafka, Outbox, kafka::CreateTopics},
    core::sink::ClosureKind,
};

/// For one cluster.
pub struct Tools {
    bootstrap: String,
    needs_login: bool,
    user: Option<String>,
    brokers: usize,
    /// The rules for the topics that walpost creates, if it does.
    new_topic: Option<CreateTopics>,
}

impl Tools {
    pub fn new(kafka: &Kafka, brokers: usize) -> Tools {
        let protocol = kafka.properties.get("security.protocol");
        Tools {
            bootstrap: kafka.brokers.to_string(),
            needs_login: protocol.is_some_and(|it| !it.eq_ignore_ascii_case("plaintext")),
            user: kafka.properties.get("sasl.username").cloned(),
            brokers,
            new_topic: kafka.create_topics.clone().map(|rules| {
                let replicas = rules.replicas_on(brokers, None);
                CreateTopics { replicas, ..rules }
            }),
        }
    }

    /// With three brokers a topic loses no record with one of them, and still accepts new ones.
    pub fn is_small(&self) -> bool {
        self.brokers < 3
    }

    /// Whether the commands for rights have the login, and no placeholder for it.
    pub fn names_user(&self) -> bool {
        self.user.is_some()
    }

    pub fn create(&self, topic: &str) -> CommandLine {
        if let Some(rules) = &self.new_topic {
            return self.create_with(topic, rules);
        }
        let copies = "--replication-factor 3 --config min.insync.replicas=2";
        self.topics("--create", topic)
            .words("--partitions 6")
            .words_if(!self.is_small(), copies)
    }

    pub fn create_with(&self, topic: &str, rules: &CreateTopics) -> CommandLine {
        rules.add_flags(self.topics("--create", topic))
    }

    pub fn create_if_missing(&self, topic: &str) -> CommandLine {
        self.create(topic).words("--if-not-exists")
    }

    pub fn partitions(&self, topic: &str, partitions: i64) -> CommandLine {
        self.topics("--alter", topic)
            .option("--partitions", partitions)
    }

    pub fn set(&self, topic: &str, setting: &str) -> CommandLine {
        self.tool("kafka-configs.sh")
            .words("--alter --entity-type topics")
            .option("--entity-name", topic)
            .option("--add-config", setting)
    }

    /// What makes a topic accept records, where a command does.
    pub fn open(&self, topic: &str, kind: ClosureKind) -> Option<String> {
        match kind {
            // Kafka may have refused just these settings. Its tool then says which one.
            ClosureKind::Missing if self.new_topic.is_some() => Some(format!(
                "remove the cause, and restart if it is in [kafka.create_topics]; or adapt and run: {}",
                self.create(topic)
            )),
            ClosureKind::Missing => Some(self.create(topic).to_string()),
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
    pub fn allow(&self, topic: &str) -> CommandLine {
        self.acl("--operation Write --operation Read --operation DescribeConfigs")
            .words_if(self.new_topic.is_some(), "--operation Create")
            .option("--topic", topic)
    }

    /// Returns the commands that let the login write to every topic that the configuration can name.
    pub fn allow_all(&self, config: &Config) -> String {
        let mut resources: BTreeSet<_> = config.outbox.iter().map(Topics::of).collect();
        let listed = config.outbox.iter().flat_map(|it| it.topics.values());
        resources.extend(listed.map(|topic| Topics::named(topic)));
        let copies = &config.dead_letters.topic;
        resources.extend((!copies.is_empty()).then(|| Topics::named(copies)));
        let allow = |topics: &Topics<'_>| {
            self.allow(topics.name)
                .words_if(topics.is_prefix, "--resource-pattern-type prefixed")
                .to_string()
        };
        resources.iter().map(allow).collect::<Vec<_>>().join("; ")
    }

    pub fn allow_topic_settings(&self, topic: &str) -> Fix {
        Fix::steps(FixId::AllowTopicSettings)
            .text("grant DescribeConfigs: ")
            .command(
                self.acl("--operation DescribeConfigs")
                    .option("--topic", topic),
            )
            .runnable_if(self.names_user())
    }

    /// What a consumer does with its topic.
    pub fn allow_reading(&self, topic: &str) -> CommandLine {
        self.acl("--operation Read").option("--topic", topic)
    }

    /// Lets a consumer join its group.
    pub fn allow_group(&self, group: &str) -> CommandLine {
        self.acl("--operation Read --group").quoted(group)
    }

    /// What the publisher does with the topic of its receipts.
    pub fn allow_receipts(&self, topic: &str) -> CommandLine {
        self.acl(
            "--operation Create --operation Write --operation Read --operation DescribeConfigs",
        )
        .option("--topic", topic)
    }

    pub fn allow_transactions(&self, id: &str) -> CommandLine {
        self.acl("--operation Write")
            .option("--transactional-id", id)
    }

    /// Aborts the open transaction that begins at this offset.
    pub fn abort(&self, topic: &str, partition: i32, offset: i64) -> CommandLine {
        self.tool("kafka-transactions.sh")
            .words("abort")
            .option("--topic", topic)
            .option("--partition", partition)
            .option("--start-offset", offset)
    }

    pub fn allow_idempotence(&self) -> CommandLine {
        self.acl("--operation IdempotentWrite --cluster")
    }

    fn acl(&self, operations: &'static str) -> CommandLine {
        self.tool("kafka-acls.sh")
            .words("--add --allow-principal")
            .quoted(format!("User:{}", self.user.as_deref().unwrap_or("NAME")))
            .words(operations)
    }

    fn topics(&self, action: &'static str, topic: &str) -> CommandLine {
        self.tool("kafka-topics.sh")
            .words(action)
            .option("--topic", topic)
    }

    /// Begins a command with what it needs to connect.
    fn tool(&self, program: &'static str) -> CommandLine {
        CommandLine::new(program)
            .option("--bootstrap-server", &self.bootstrap)
            .words_if(self.needs_login, "--command-config admin.properties")
    }
}

/// The topics that an ACL covers.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Topics<'a> {
    name: &'a str,
    is_prefix: bool,
}

impl<'a> Topics<'a> {
    fn named(name: &'a str) -> Self {
        let is_prefix = false;
        Topics { name, is_prefix }
    }

    /// Returns the outbox's topic, the prefix of its template, or a placeholder.
    fn of(outbox: &'a Outbox) -> Self {
        let is_routed = !outbox.topic_column.is_empty() || !outbox.topic_regex.is_empty();
        match outbox.topic.split_once('{') {
            _ if is_routed => Topics::named("TOPIC"),
            None => Topics::named(&outbox.topic),
            Some(("", _)) => Topics::named("TOPIC"),
            Some((name, _)) => Topics {
                name,
                is_prefix: true,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_without_rights_is_allowed_all_configured_topics() {
        let text = "[[outbox]]\ntable = 'a'\n[[outbox]]\ntable = 'b'\ntopic = 'bills'\n\
                    [[outbox]]\ntable = 'c'\ntopic_column = 'to'\ntopics.A = 'a'\n[dead_letters]\ntopic = 'dlq'";
        let config: Config = toml::from_str(text).unwrap();
        let commands = Tools::new(&config.kafka, 3).allow_all(&config);
        let topics = commands.split("; ").map(|command| {
            assert!(command.contains("--operation Write"), "{command}");
            command.split_once("--topic ").unwrap().1
        });
        let prefixed = "outbox.event. --resource-pattern-type prefixed";
        assert_eq!(
            topics.collect::<Vec<_>>(),
            ["TOPIC", "a", "bills", "dlq", prefixed]
        );
    }

    #[test]
    fn commands_are_for_this_cluster_and_this_login() {
        let mut kafka = Kafka {
            brokers: "k1:9092".into(),
            ..Kafka::default()
        };
        assert_eq!(
            Tools::new(&kafka, 1).create("a").to_string(),
            "kafka-topics.sh --bootstrap-server k1:9092 --create --topic a --partitions 6"
        );
        for (name, value) in [("security.protocol", "SASL_SSL"), ("sasl.username", "shop")] {
            kafka.properties.insert(name.into(), value.into());
        }
        let tools = Tools::new(&kafka, 3);
        let create = tools.create("a").to_string();
        assert!(
            create.contains("--command-config admin.properties --create"),
            "{create}"
        );
        assert!(
            create.ends_with("--replication-factor 3 --config min.insync.replicas=2"),
            "{create}"
        );
        let allow = tools.allow("a").to_string();
        assert!(
            allow.contains("--allow-principal 'User:shop' --operation Write"),
            "{allow}"
        );
        assert_eq!(tools.open("a", ClosureKind::Missing), Some(create.clone()));
        let both = format!("{create} --if-not-exists; {allow}");
        assert_eq!(tools.open("a", ClosureKind::Denied), Some(both));
        assert_eq!(tools.open("a", ClosureKind::Unsupported), None);

        kafka
            .properties
            .insert("sasl.username".into(), "o'brien".into());
        let allow = Tools::new(&kafka, 3).allow_transactions("a b").to_string();
        let quoted = r"'User:o'\''brien' --operation Write --transactional-id 'a b'";
        assert!(allow.ends_with(quoted), "{allow}");
    }
}
