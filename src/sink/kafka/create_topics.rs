//! Creates missing topics, off the loop. The sink's own lookups show which are missing, and find them once they exist.

use std::{
    collections::{HashMap, HashSet},
    thread,
    time::{Duration, Instant},
};

use rdkafka::{
    admin::{AdminClient, AdminOptions, NewTopic, TopicReplication, TopicResult},
    client::DefaultClientContext,
    error::KafkaError,
    metadata::Metadata,
    types::RDKafkaErrorCode as Code,
};
use tokio::{runtime::Handle, task::JoinSet};
use tracing::{debug, info, warn};

use super::clients::Clients;
use crate::{
    base::command_line::walpost,
    config::kafka::CreateTopics,
    core::sink::{
        Closure, LaneId,
        kafka::{
            TopicMetadata, TopicQuestion, TopicState,
            creation::{Creation, Creations, Verdict, missing},
        },
    },
    kafka::{
        Client, absent_brokers, broker_settings, code_name, from_advertised,
        settings::LONGEST_REQUEST,
    },
    os::shutdown::Vital,
};

pub type Admin = Client<AdminClient<DefaultClientContext>>;

/// How long the controller may take, and how long `check` awaits its answer.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(8);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the log waits for the metadata of a new topic, and how often that is fetched.
const DESCRIBE_WITHIN: Duration = Duration::from_secs(3);
const DESCRIBE_INTERVAL: Duration = Duration::from_millis(200);

const DELETED: &str = "the topic was deleted, and creating it again restores neither its records nor its own settings: \
    review its settings, find the missing events with `walpost audit`, and publish them with";

/// Asks for the controller's default number of partitions or replicas.
const CONTROLLERS_DEFAULT: i32 = -1;

macro_rules! refused {
    ($cause:literal) => {
        missing(concat!(
            "the topic does not exist, and Kafka refuses to create it: ",
            $cause
        ))
    };
}

pub const NO_RIGHT: Closure = refused!("the login lacks the right Create");
const REPLICAS: Closure = refused!(
    "kafka.create_topics.replicas, or its default, does not suit the number of brokers that are up"
);
const PARTITIONS: Closure = refused!("kafka.create_topics.partitions is not accepted");
const CONFIG: Closure = refused!(
    "kafka.create_topics.config has an invalid name or value, which kafka-topics.sh names"
);
const POLICY: Closure = refused!("the cluster's policy forbids a topic with these settings");
const NAME: Closure =
    refused!("the name is reserved, or differs from another topic's only in '.' and '_'");
const TOO_OLD: Closure =
    refused!("brokers before 2.4 need kafka.create_topics.partitions and replicas");
const OTHER: Closure = refused!("the log has its error code");
const UNANSWERED: Closure = missing(
    "the topic does not exist, and Kafka's controller has not answered the request to create it",
);

/// Returns whether Kafka would refuse a topic of any name for this reason.
pub fn refuses_all(why: &Closure) -> bool {
    [REPLICAS, PARTITIONS, CONFIG, TOO_OLD].contains(why)
}

pub struct TopicCreator {
    rules: CreateTopics,
    creations: Creations,
    /// The topics in question that events wait for, by the index of their lane.
    awaited: HashMap<usize, Box<str>>,
    /// The indexes of the lanes whose topics were seen to exist, until their deletion is logged.
    existing: HashSet<usize>,
    attempts: JoinSet<Vec<(String, Creation)>>,
}

impl TopicCreator {
    pub fn new(rules: CreateTopics) -> Self {
        TopicCreator {
            creations: Creations::new(rules.limit),
            rules,
            awaited: HashMap::new(),
            existing: HashSet::new(),
            attempts: JoinSet::new(),
        }
    }

    /// Notes which topics events wait for. One that an operator has deleted stays so until its next event.
    pub fn on_questions(&mut self, questions: &[TopicQuestion]) {
        for question in questions {
            let lane = question.lane.index();
            if question.is_awaited {
                self.awaited.insert(lane, question.name.clone());
            } else {
                self.awaited.remove(&lane);
            }
        }
    }

    /// Starts to create the missing topics. Removes the answers about those that are expected to appear, so the sink asks again.
    pub fn on_answers(
        &mut self,
        answers: &mut [(LaneId, Option<TopicMetadata>)],
        clients: &Clients,
    ) {
        let now = Instant::now();
        while let Some(attempted) = self.attempts.try_join_next() {
            for (topic, creation) in attempted.unwrap_or_default() {
                self.creations.on_attempted(now, topic, creation);
            }
        }
        let mut topics = Vec::new();
        for (lane, metadata) in answers {
            if metadata
                .as_ref()
                .is_some_and(|answer| answer.partitions > 0)
            {
                self.existing.insert(lane.index());
            }
            if let Some(topic) = self.awaited.remove(&lane.index())
                && let Some(answer) = metadata
                && answer.state == TopicState::Missing
            {
                if self.existing.remove(&lane.index()) {
                    let replay = walpost("replay").option("--topic", &topic);
                    warn!(%topic, "{DELETED} {}", replay.inline());
                }
                match self.creations.on_missing(now, &topic, &mut topics) {
                    Verdict::Withheld => *metadata = None,
                    Verdict::Missing(why) => answer.not_created = why,
                }
            }
        }
        if !topics.is_empty() {
            let (admin, rules) = (clients.admin(), self.rules.clone());
            self.attempts.spawn_blocking(move || {
                let _vital = Vital;
                request(admin(), &rules, topics, Mode::Create)
            });
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Create,
    /// Kafka answers as it would, and creates nothing.
    Validate,
}

impl Mode {
    /// Each attempt to create reconnects, so on a slow link a short timeout would fail them all.
    fn timeout(self) -> Duration {
        match self {
            Mode::Create => LONGEST_REQUEST,
            Mode::Validate => REQUEST_TIMEOUT,
        }
    }
}

/// Sends one request for all the topics, and returns the result for each. Blocks.
pub fn request(
    admin: anyhow::Result<Admin>,
    rules: &CreateTopics,
    topics: Vec<String>,
    mode: Mode,
) -> Vec<(String, Creation)> {
    let sent = admin.and_then(|admin| {
        let first = topics.first().map(String::as_str);
        let broker = from_advertised(admin.inner(), first, mode.timeout())?.orig_broker_id();
        let rules = &CreateTopics {
            replicas: choose_replicas(&admin, rules, mode)?,
            ..rules.clone()
        };
        let mut codes = send(&admin, Some(broker), rules, &topics, mode)?;
        // Any broker of a KRaft cluster forwards the request. Under ZooKeeper only the controller takes it.
        if codes.values().all(|code| *code == Code::NotController) {
            codes = send(&admin, None, rules, &topics, mode)?;
        }
        if mode == Mode::Create {
            let created = codes.iter().filter(|(_, code)| **code == Code::NoError);
            log_created(&admin, created.map(|(topic, _)| topic.as_str()).collect());
        }
        Ok(codes)
    });
    let codes = sent.inspect_err(|error| debug!("no answer to CreateTopics: {error:#}"));
    let (codes, mut unexplained) = (codes.unwrap_or_default(), None);
    let judge = |topic: String| {
        let code = codes.get(&topic).copied().unwrap_or(Code::RequestTimedOut);
        let creation = creation(code);
        if creation == Creation::Refused(&OTHER) {
            unexplained = Some((topic.clone(), code_name(code)));
        }
        (topic, creation)
    };
    let creations = topics.into_iter().map(judge).collect();
    if let Some((topic, code)) = unexplained {
        warn!(%topic, code, "Kafka refuses to create the topic");
    }
    creations
}

/// Returns the replicas to request, or `None` for the controller's default. Blocks.
fn choose_replicas(admin: &Admin, rules: &CreateTopics, mode: Mode) -> anyhow::Result<Option<i32>> {
    if rules.replicas.is_some() {
        return Ok(rules.replicas);
    }
    let brokers = count_brokers(&from_advertised(admin.inner(), None, mode.timeout())?);
    // Reading the default needs a right on the cluster, and hosted brokers may not answer.
    let defaults = broker_settings(admin.inner(), REQUEST_TIMEOUT).unwrap_or_default();
    let default = defaults.get("default.replication.factor");
    Ok(rules.replicas_on(brokers, default.and_then(|text| text.parse().ok())))
}

/// Includes the stopped brokers that have replicas, so that a restart leaves no topic with one replica for good.
fn count_brokers(all_topics: &Metadata) -> usize {
    all_topics.brokers().len() + absent_brokers(all_topics).len()
}

/// Logs new topics as the metadata describes them, because the cluster decides what the rules omit. Blocks.
fn log_created(admin: &Admin, mut topics: Vec<&str>) {
    let began = Instant::now();
    while !topics.is_empty() && began.elapsed() < DESCRIBE_WITHIN {
        thread::sleep(DESCRIBE_INTERVAL);
        if let Ok(metadata) = admin.inner().fetch_metadata(None, DESCRIBE_WITHIN) {
            topics.retain(|topic| log_described(&metadata, topic).is_none());
        }
    }
    for topic in topics {
        info!(%topic, "topic created");
    }
}

/// Returns `None` if the metadata does not have the topic yet.
fn log_described(metadata: &Metadata, topic: &str) -> Option<()> {
    let found = metadata.topics().iter().find(|it| it.name() == topic)?;
    let partitions = found.partitions().len();
    let replicas = found.partitions().first()?.replicas().len();
    info!(%topic, partitions, replicas, "topic created");
    if replicas == 1 && count_brokers(metadata) > 1 {
        warn!(
            %topic,
            "the new topic has one replica, so a confirmed record may be lost with its broker: \
             add replicas with kafka-reassign-partitions.sh, and set kafka.create_topics.replicas"
        );
    }
    Some(())
}

/// Sends the request to this broker, or else to the controller.
fn send(
    admin: &Admin,
    broker: Option<i32>,
    rules: &CreateTopics,
    topics: &[String],
    mode: Mode,
) -> anyhow::Result<HashMap<String, Code>> {
    let config = rules.config.iter();
    let config: Vec<_> = config.map(|(name, value)| (&**name, &**value)).collect();
    let new_topics = topics.iter().map(|name| NewTopic {
        name,
        num_partitions: rules.partitions.unwrap_or(CONTROLLERS_DEFAULT),
        replication: TopicReplication::Fixed(rules.replicas.unwrap_or(CONTROLLERS_DEFAULT)),
        config: config.clone(),
    });
    let new_topics: Vec<_> = new_topics.collect();
    let options = AdminOptions::new()
        .operation_timeout(Some(OPERATION_TIMEOUT))
        .request_timeout(Some(mode.timeout()))
        .broker_id(broker)
        .validate_only(mode == Mode::Validate);
    let results = match Handle::current().block_on(admin.create_topics(&new_topics, &options)) {
        Err(KafkaError::AdminOp(code @ Code::UnsupportedFeature)) => {
            let refused = |topic: &String| Err((topic.clone(), code));
            topics.iter().map(refused).collect()
        }
        results => results?,
    };
    let code =
        |result: TopicResult| result.map_or_else(|refusal| refusal, |it| (it, Code::NoError));
    Ok(results.into_iter().map(code).collect())
}

fn creation(code: Code) -> Creation {
    Creation::Refused(match code {
        Code::NoError => return Creation::Created,
        Code::TopicAlreadyExists => return Creation::Exists,
        Code::RequestTimedOut | Code::NotController => return Creation::Unanswered(&UNANSWERED),
        Code::TopicAuthorizationFailed | Code::ClusterAuthorizationFailed => &NO_RIGHT,
        Code::InvalidReplicationFactor => &REPLICAS,
        Code::InvalidPartitions => &PARTITIONS,
        Code::InvalidConfig => &CONFIG,
        Code::PolicyViolation => &POLICY,
        Code::InvalidTopic => &NAME,
        Code::UnsupportedFeature => &TOO_OLD,
        _ => &OTHER,
    })
}
