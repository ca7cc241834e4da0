//! The topics of one `[[consumer]]`.
//!
//! Each topic is read by a [`Consumer`] of its own, named `NAME:TOPIC`, with its own group,
//! positions, inbox, versions and dead letters. So ids and keys of two topics never collide, and
//! nothing below this module deals with more than one topic. The topic in key `topic` keeps the
//! plain name. All share the handler, and with it the rate limit.

use anyhow::ensure;
use regex::Regex;
use tokio::task::spawn_blocking;

use super::kafka::topics::list_topics;
use crate::{
    base::error::{Exit, Stop},
    config::{
        self, Config, RECEIPTS_PREFIX,
        consumer::{BEFORE_TOPIC, MOST_TOPICS},
    },
    consume::{consumer::Consumer, handler::Handler, status::call_stats::CallStats},
    kafka::TopicClient,
    stop,
};

pub struct TopicSet {
    /// The consumer of key `topic` or `queue`, of which the others are copies. Without either, its topic is empty.
    template: Consumer,
    /// The names in `topic` and `topics`, or the name of the queue.
    listed: Vec<String>,
    pattern: Option<Regex>,
    handler: Handler,
}

impl TopicSet {
    pub fn new(config: &Config, one: &config::Consumer) -> Result<Self, Stop> {
        // `source` is the value of `topic` or `queue`, and empty if neither is set.
        let topics = [one.source()].into_iter().chain(&one.topics);
        // The HTTP handlers of a process divide its connections. `share_connections` replaces this handler once
        // their real number is known.
        let http_handlers = 1;
        Ok(TopicSet {
            template: Consumer::new(config, one)?,
            handler: Handler::new(one, http_handlers)?,
            listed: topics.filter(|topic| !topic.is_empty()).cloned().collect(),
            pattern: one.pattern().expect("it was checked"),
        })
    }

    /// Finds all topics of `NAME`, the one of `NAME:TOPIC`, or all of the only `[[consumer]]`.
    pub fn named(config: &Config, name: Option<&str>) -> Result<Self, Stop> {
        let find = |name: &str| config.consumer.iter().find(|one| one.name == name);
        let names = config.consumer.iter().map(|one| one.name.as_str());
        let names = names.collect::<Vec<_>>().join(", ");
        let name = match (name, config.consumer.as_slice()) {
            (_, []) => {
                return Err(stop!(
                    Exit::Usage,
                    "the configuration has no `[[consumer]]`"
                ));
            }
            (None, [only]) => return Self::new(config, only),
            (None, _) => {
                return Err(stop!(
                    Exit::Usage,
                    "name the consumer: {names}; `walpost consume --all` runs all of them"
                ));
            }
            (Some(name), _) => name,
        };
        if let Some(one) = find(name) {
            return Self::new(config, one);
        }
        if let Some((consumer, topic)) = name.rsplit_once(BEFORE_TOPIC)
            && let Some(one) = find(consumer)
        {
            let all = Self::new(config, one)?;
            if one.topics.iter().any(|listed| listed == topic) || all.matches(topic) {
                return Ok(TopicSet {
                    template: Consumer {
                        // The new set has no pattern, so `consumer_of` could not find this out.
                        skips_copies: all.matches(topic),
                        ..all.template
                    },
                    listed: vec![topic.to_owned()],
                    pattern: None,
                    handler: all.handler,
                });
            }
        }
        Err(stop!(
            Exit::Usage,
            "there is no consumer {name}; configured: {names}"
        ))
    }

    /// Divides the connections of the process between the HTTP handlers of these sets.
    pub fn share_connections(sets: &mut [TopicSet], config: &Config) -> Result<(), Stop> {
        let is_http = |set: &&TopicSet| matches!(set.handler, Handler::Http(_));
        let http_handlers = sets.iter().filter(is_http).count();
        for set in sets {
            let name = &set.template.configured_name;
            let section = config.consumer.iter().find(|it| it.name == *name);
            set.handler = Handler::new(section.expect("the set is made of it"), http_handlers)?;
        }
        Ok(())
    }

    /// Finds the consumer for a command that works on one topic. Fails if the name stands for several.
    pub fn one_topic(config: &Config, name: Option<&str>) -> Result<Consumer, Stop> {
        let all = Self::named(config, name)?;
        let mut listed = all.listed();
        let is_alone = listed.len() == 1 && !all.has_pattern();
        if let Some(at) = listed
            .iter()
            .position(|one| is_alone || name == Some(&one.name))
        {
            return Ok(listed.swap_remove(at));
        }
        let mut names: Vec<_> = listed.into_iter().map(|one| one.name).collect();
        names.extend(all.has_pattern().then(|| all.template.name_with("TOPIC")));
        let (name, names) = (&all.template.name, names.join(", "));
        Err(stop!(
            Exit::Usage,
            "consumer {name} has several topics; name one of them: {names}"
        ))
    }

    /// Returns a consumer with the configured name, and the settings that all topics share.
    pub fn template(&self) -> &Consumer {
        &self.template
    }

    /// Pairs each consumer with the handler that all topics share.
    pub fn with_handler(&self, consumers: Vec<Consumer>) -> Vec<(Consumer, Handler)> {
        Vec::from_iter(consumers.into_iter().map(|it| (it, self.handler.clone())))
    }

    pub fn has_pattern(&self) -> bool {
        self.pattern.is_some()
    }

    /// Returns the consumers of the topics in `topic` and `topics`.
    pub fn listed(&self) -> Vec<Consumer> {
        Vec::from_iter(self.listed.iter().map(|topic| self.consumer_of(topic)))
    }

    /// Returns the consumers of those of `topics` that the pattern adds to the listed ones.
    pub fn matching(&self, topics: &[String]) -> Vec<Consumer> {
        let topics = topics.iter().filter(|topic| self.matches(topic));
        topics.map(|topic| self.consumer_of(topic)).collect()
    }

    /// Asks Kafka for the topics that the pattern adds.
    pub async fn discover(&self, kafka: &TopicClient) -> anyhow::Result<Vec<Consumer>> {
        let kafka = kafka.clone();
        let found = self.matching(&spawn_blocking(move || list_topics(&kafka)).await??);
        let (name, count) = (&self.template.name, self.listed.len() + found.len());
        ensure!(
            count > 0,
            "no topic that this login may describe matches the topic_pattern of consumer {name}: create one, or correct the pattern, which must match the whole name"
        );
        ensure!(
            count <= MOST_TOPICS,
            "consumer {name} would have {count} topics, more than {MOST_TOPICS}: narrow its topic_pattern"
        );
        Ok(found)
    }

    /// Whether the pattern adds this topic. It never adds a listed one, so that no topic is read twice.
    fn matches(&self, topic: &str) -> bool {
        // Kafka's own topics begin with two underscores.
        self.pattern
            .as_ref()
            .is_some_and(|pattern| pattern.is_match(topic))
            && !topic.starts_with("__")
            && !topic.starts_with(RECEIPTS_PREFIX)
            && !self.listed.iter().any(|listed| listed == topic)
    }

    fn consumer_of(&self, topic: &str) -> Consumer {
        let mut consumer = self.template.clone();
        // Each topic has its own metrics.
        consumer.calls = CallStats::default();
        if consumer.topic != topic {
            consumer.name = consumer.name_with(topic);
            consumer.settings.consumer.clone_from(&consumer.name);
            consumer.topic = topic.to_owned();
            // A pattern may also match a topic with a publisher's receipts or copies of dead letters.
            consumer.skips_copies |= self.matches(topic);
        }
        // The decoder derives the registry's subjects from a Kafka topic's name.
        if let (Some(decoder), None) = (&mut consumer.parser.decoder, &consumer.queue) {
            decoder.set_topic(topic);
        }
        consumer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(topics: &str) -> Config {
        let text = format!("[[consumer]]\nname = 'c'\nfrom = 'earliest'\nfunction = 'f'\n{topics}");
        toml::from_str(&text).unwrap()
    }

    #[test]
    fn each_topic_has_one_name_and_the_first_keeps_the_plain_one() {
        let config = config("topic = 'a'\ntopics = ['b']\ntopic_pattern = '[a-d_]+|x|w.*'");
        let all = TopicSet::named(&config, None).unwrap();
        let topics = ["a", "b", "d", "d1", "x", "__a", "walpost.receipts.a.b"].map(String::from);
        let consumers = all.listed().into_iter().chain(all.matching(&topics));
        let names: Vec<_> = consumers.map(|one| one.name).collect();
        assert_eq!(names, ["c", "c:b", "c:d", "c:x"]);
        for (name, skips_copies) in [("c", false), ("c:b", false), ("c:d", true)] {
            let one = TopicSet::one_topic(&config, Some(name)).unwrap();
            assert_eq!(one.skips_copies, skips_copies, "{name}");
        }
        for (name, expected) in [
            (Some("c"), Ok("a")),
            (Some("c:b"), Ok("b")),
            (Some("c:d"), Ok("d")),
            (Some("c:a"), Err("there is no consumer c:a; configured: c")),
            (Some("c:z"), Err("there is no consumer c:z; configured: c")),
            (
                None,
                Err("consumer c has several topics; name one of them: c, c:b, c:TOPIC"),
            ),
        ] {
            let found = TopicSet::one_topic(&config, name);
            let found = found.map(|one| one.topic).map_err(|stop| stop.to_string());
            assert_eq!(found.as_deref().map_err(String::as_str), expected);
        }
    }

    #[test]
    fn topics_that_cannot_be_read_safely_are_refused() {
        let other = "topics = ['a']\n[[consumer]]\nname = 'c:a'\ntopic = 'z'\nfrom = 'earliest'\nfunction = 'f'";
        for (topics, expected) in [
            ("", "name what to read"),
            ("topics = ['a.*']", "use `topic_pattern`"),
            ("topic = 'a'\ntopics = ['a']", "named twice"),
            ("topic_pattern = 'a)|(b'", "not a regular expression"),
            (other, "rename one of the two"),
        ] {
            let problem = config(topics).check().unwrap_err().to_string();
            assert!(problem.contains(expected), "{problem}");
        }
        let mut latest = config("topic_pattern = 'a'");
        latest.consumer[0].from = Some(config::consumer::From::Latest);
        assert!(
            latest
                .check()
                .unwrap_err()
                .to_string()
                .contains("would lose its first events")
        );
    }
}
