//! One topic: whether it is there, and whether it keeps what its records are.

use jiff::{SignedDuration, Timestamp};

use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId},
    },
    core::sink::kafka::{TopicState, topic_settings::Window},
    kafka::{Found, Settings, SettingsUnknown, Tools},
    sink::sample::Use,
};

/// One topic, what it is like, and what its records ask.
pub struct Topic<'a> {
    pub name: &'a str,
    pub seen: &'a Use,
    pub found: &'a Found,
    pub settings: Result<&'a Settings, SettingsUnknown>,
    /// It takes copies of dead letters.
    pub is_letters: bool,
    pub tools: &'a Tools,
}

impl Topic<'_> {
    pub fn judge(&self, now: Timestamp, findings: &mut Findings) {
        let (name, found) = (self.name, self.found);
        match found.state {
            TopicState::Open if found.is_write_denied() => {
                let message = format!("topic {name}: exists, but this login may not write to it");
                let fix = Fix::steps(FixId::AllowTopic)
                    .line(self.tools.allow(name))
                    .runnable_if(self.tools.names_user());
                findings.fail("kafka.topic", name, message, fix);
            }
            TopicState::Open => {
                let partitions = found.partitions;
                let message = format!("topic {name}: exists, with {partitions} partitions");
                findings.pass("kafka.topic", name, message);
            }
            TopicState::Denied => {
                // Kafka doesn't say whether a topic exists that may not be described.
                let message = format!("topic {name}: access denied, or it does not exist");
                let fix = Fix::steps(FixId::AllowTopic)
                    .line(self.tools.create_if_missing(name))
                    .text("\n")
                    .line(self.tools.allow(name))
                    .runnable_if(self.tools.names_user());
                findings.fail("kafka.topic", name, message, fix);
                return;
            }
            TopicState::Missing | TopicState::Unasked | TopicState::Unsupported => {
                self.missing(findings);
                return;
            }
        }
        self.partition(findings);
        self.availability(findings);
        if self.settings == Err(SettingsUnknown::NoAnswer) {
            let message =
                format!("topic {name}: no answer about its settings, so they were not checked");
            return findings.warn("kafka.settings", name, message, "run `walpost check` again");
        }
        let Ok(settings) = self.settings else {
            let message = format!(
                "topic {name}: its settings cannot be read, so its retention, compaction and min.insync.replicas were not checked. \
                 Without the right DescribeConfigs, events older than 5 minutes get the time of sending, and `replay` and `resend` of a \
                 key's older event need --force"
            );
            let fix = self.tools.allow_topic_settings(name);
            return findings.warn("kafka.settings", name, message, fix);
        };
        self.copies(settings, findings);
        self.keys(settings, findings);
        self.times(settings, now, findings);
    }

    fn missing(&self, findings: &mut Findings) {
        let (name, Use { waiting, .. }) = (self.name, self.seen);
        let fix = Fix::steps(FixId::CreateTopic).command(self.tools.create(name));
        let does_not_exist = format!("topic {name} does not exist");
        if self.seen.is_guessed {
            let message = format!("{does_not_exist}, and rows that probably go there would wait");
            findings.warn("kafka.topic", name, message, fix);
            return;
        }
        let message = match waiting {
            0 => format!("{does_not_exist}, so its rows would wait"),
            1 => format!("{does_not_exist}: a row waits for it"),
            rows => format!("{does_not_exist}: {rows} rows wait for it"),
        };
        findings.fail("kafka.topic", name, message, fix);
    }

    fn partition(&self, findings: &mut Findings) {
        let (name, partitions) = (self.name, self.found.partitions);
        let Some((largest, event)) = &self.seen.partition else {
            return;
        };
        let id = "kafka.partition";
        if usize::try_from(*largest).is_ok_and(|largest| largest < partitions) {
            let message = format!("topic {name}: all partitions that sampled rows name exist");
            findings.pass(id, name, message);
            return;
        }
        let message = format!(
            "topic {name}: event {event} names partition {largest}, but the topic only has 0 to {}",
            partitions.saturating_sub(1)
        );
        let more = self.tools.partitions(name, i64::from(*largest) + 1);
        let fix = Fix::steps(FixId::AddPartitions)
            .command(more)
            .text("; or write smaller partition numbers");
        findings.fail(id, name, message, fix);
    }

    /// The publisher waits for a partition that accepts no records.
    pub fn availability(&self, findings: &mut Findings) {
        let name = self.name;
        let needed = self
            .settings
            .ok()
            .and_then(|settings| number(settings, "min.insync.replicas"));
        let needed = needed.and_then(|needed| usize::try_from(needed).ok());
        let partitions = self.found.health.iter().enumerate();
        let mut unavailable =
            partitions.filter_map(|(number, health)| Some((number, health.obstacle(needed)?)));
        let Some((first, reason)) = unavailable.next() else {
            return;
        };
        let others = match unavailable.count() {
            0 => String::new(),
            count => format!("; {count} more of its partitions accept none"),
        };
        let message =
            format!("topic {name}: partition {first} accepts no records: {reason}{others}");
        let fix = "start the brokers that are down, or wait until their replicas have caught up; its rows wait until then";
        findings.fail("kafka.partition", name, message, fix);
    }

    /// A record that one broker alone has is lost with it.
    pub fn copies(&self, settings: &Settings, findings: &mut Findings) {
        let (name, replicas) = (self.name, self.found.replicas());
        // A service that lists no replicas keeps its copies in a way of its own.
        if replicas == 0 {
            return;
        }
        // Redpanda has no such setting: a majority of the replicas acknowledges each record.
        let Some(least) = number(settings, "min.insync.replicas") else {
            return;
        };
        let message =
            format!("topic {name}: replication factor {replicas}, min.insync.replicas {least}");
        // What a small cluster cannot do is said of the cluster.
        if replicas > 1 && least > 1 || self.tools.is_small() {
            findings.pass("kafka.copies", name, message);
            return;
        }
        let message = format!("{message}: a confirmed record may be lost with its broker");
        let fix = match replicas {
            1 => "give it 3 replicas (`kafka-reassign-partitions.sh`) and min.insync.replicas = 2, to survive the loss of a broker".into(),
            _ => Fix::steps(FixId::RequireTwoReplicas).command(self.tools.set(name, "min.insync.replicas=2")),
        };
        findings.warn("kafka.copies", name, message, fix);
    }

    fn keys(&self, settings: &Settings, findings: &mut Findings) {
        let name = self.name;
        let policy = settings.get("cleanup.policy").map_or("", String::as_str);
        if !policy.contains("compact") {
            return;
        }
        match &self.seen.keyless {
            Some(event) => {
                let message = format!(
                    "topic {name}: it is compacted and rejects records without key, such as event {event}"
                );
                let delete = self.tools.set(name, "cleanup.policy=delete");
                let fix = Fix::steps(FixId::StopCompaction)
                    .command(delete)
                    .text("; or give each row a key");
                findings.fail("kafka.compaction", name, message, fix);
            }
            None => {
                let message = format!(
                    "topic {name}: it is compacted (cleanup.policy), so Kafka keeps only the last event of each key"
                );
                let delete = self.tools.set(name, "cleanup.policy=delete");
                let fix = Fix::steps(FixId::StopCompaction)
                    .command(delete)
                    .text("; not needed if the last event of each key is enough");
                findings.warn("kafka.compaction", name, message, fix);
            }
        }
    }

    fn times(&self, settings: &Settings, now: Timestamp, findings: &mut Findings) {
        let name = self.name;
        if self.is_letters {
            return;
        }
        if settings.get("message.timestamp.type").map(String::as_str) == Some("LogAppendTime") {
            let message = format!(
                "topic {name}: the broker replaces the records' timestamps with their arrival time (message.timestamp.type)"
            );
            let create_time = self.tools.set(name, "message.timestamp.type=CreateTime");
            let fix = Fix::steps(FixId::KeepTimestamps)
                .command(create_time)
                .text("; this keeps the rows' times");
            findings.warn("kafka.timestamps", name, message, fix);
            return;
        }
        let Some(oldest) = self.seen.oldest else {
            return;
        };
        if !settings.contains_key("retention.ms") {
            let message = format!(
                "topic {name}: the brokers do not report its retention.ms, so events older than 5 minutes get the time of sending"
            );
            let fix = "let consumers that need an event's own time read header occurred_at";
            return findings.warn("kafka.retention", name, message, fix);
        }
        let (now, window) = (
            now.as_millisecond(),
            Window::of(|name| Some(settings.get(name)?)),
        );
        let message = match window.holds(oldest, now) {
            true => {
                format!("topic {name}: its retention covers the oldest sampled row")
            }
            false => format!(
                "topic {name}: the oldest sampled row is {} old. The topic deletes records by their timestamp, so rows older than {} get the time \
                 of sending; their own time is in header occurred_at",
                length(now.saturating_sub(oldest)),
                length(window.past)
            ),
        };
        findings.pass("kafka.retention", name, message);
    }
}

pub fn number(settings: &Settings, name: &str) -> Option<i64> {
    settings.get(name)?.parse().ok()
}

/// Milliseconds, for people.
pub fn length(millis: i64) -> String {
    const DAY: i64 = 24 * 3600;
    match millis / 1000 {
        seconds if seconds >= 2 * DAY => format!("{} days", seconds / DAY),
        seconds => format!("{:#}", SignedDuration::from_secs(seconds)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        base::finding::Level,
        config::Kafka,
        core::sink::kafka::partition_health::{Health, tests::health},
    };

    /// Warnings and failures of a topic with two replicas, of which so many are in sync in each partition.
    fn complaints(in_sync: &[usize], needed: Option<&str>) -> Vec<String> {
        complaints_of(in_sync.iter().copied().map(health).collect(), needed)
    }

    fn complaints_of(health: Vec<Health>, needed: Option<&str>) -> Vec<String> {
        let found = Found {
            state: TopicState::Open,
            partitions: health.len(),
            health,
            may_write: None,
        };
        let needed = needed.map(|needed| ("min.insync.replicas".to_owned(), needed.to_owned()));
        let topic = Topic {
            name: "t",
            seen: &Use::default(),
            found: &found,
            settings: Ok(&needed.into_iter().collect()),
            is_letters: false,
            tools: &Tools::new(&Kafka::default(), 3),
        };
        let mut findings = Findings::default();
        topic.judge(Timestamp::UNIX_EPOCH, &mut findings);
        let wrong = findings
            .found()
            .iter()
            .filter(|found| found.level != Level::Pass);
        wrong.map(|found| found.message.clone()).collect()
    }

    #[test]
    fn a_partition_that_accepts_no_records_is_named_with_its_reason() {
        assert_eq!(complaints(&[2, 2], Some("2")), [""; 0]);
        assert_eq!(
            complaints(&[2, 1, 0], Some("2")),
            [
                "topic t: partition 1 accepts no records: 1 of 2 replicas in sync, and the topic needs 2 (min.insync.replicas); broker 1 is out of sync; 1 more of \
              its partitions accept none"
            ]
        );
    }

    #[test]
    fn a_topic_that_lists_no_replicas_gets_no_warning_of_its_copies() {
        let unlisted = Health {
            replicas: 0,
            in_sync: 0,
            ..health(2)
        };
        assert_eq!(complaints_of(vec![unlisted], Some("1")), [""; 0]);
    }

    #[test]
    fn brokers_without_min_insync_replicas_get_no_warning_of_it() {
        assert_eq!(complaints(&[2], None), [""; 0]);
        assert_eq!(complaints(&[2], Some("1")).len(), 1);
    }
}
