//! Kafka's part of `walpost check`: the brokers, and the topics that records go to.

mod headers;
mod keys;
mod new_copies;
mod new_topics;
mod receipts;
mod topic;

use std::{collections::BTreeMap, time::Duration};

use anyhow::{anyhow, bail};
use futures_util::future::join_all;
use jiff::Timestamp;
use tokio::{net::TcpStream, runtime::Handle, task::spawn_blocking, time::timeout};

use self::{keys::Compared, topic::Topic};
use crate::{
    base::{
        finding::{Findings, Then},
        fix::{Fix, FixId},
    },
    config::{
        Config,
        kafka::{PARTITIONER, quiet_settings, read_property_files, uses_oidc},
    },
    core::sink::kafka::{TopicState, partitioner::Partitioner},
    kafka::{
        Broker, Cluster, Configs, Factory, Found, Listing, Settings, SettingsUnknown, Tools,
        log_line::{is_missing_token, is_refused_login, with_login_hint},
        settings::{main_producer, reader},
        warn_of_sole_address,
    },
    sink::{
        ClosedDestination,
        kafka::newest::newest,
        sample::{Sample, Unknown},
    },
};

/// How long the brokers may take to answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// One topic is not waited for any longer.
const TOPIC_PATIENCE: Duration = Duration::from_secs(5);

/// The records of at most this many topics are read.
const MAX_COMPARED: usize = 10;

pub async fn check(config: &Config, sample: &Sample, findings: &mut Findings) {
    let mut topics = sample.topics().clone();
    let letters = &config.dead_letters.topic;
    if !letters.is_empty() {
        topics.entry(letters.clone()).or_default();
    }
    mechanism(config, findings);
    let settings = match settings(config) {
        Ok(settings) => settings,
        Err(error) => {
            let message = format!("{error:#}");
            let fix = "correct `kafka.properties`, `kafka.property_files` or `kafka.brokers`, as the message says";
            findings.fail("kafka.client", "kafka.properties", message, fix);
            return;
        }
    };
    let factory = settings.clone();
    if let Ok(Err(error)) = spawn_blocking(move || factory.wait_for_token()).await {
        let fix = "repair that source of tokens, or correct `[kafka.token]`";
        findings.fail("kafka.token", "kafka.token", format!("{error:#}"), fix);
        return;
    }
    let names: Vec<String> = topics.keys().cloned().collect();
    let factory = settings.clone();
    let brokers = &config.kafka.brokers;
    let queried = match spawn_blocking(move || query(&settings, &names)).await {
        Ok(Ok(queried)) => queried,
        Ok(Err(error)) => {
            let message = format!("brokers {brokers}: no producer: {error:#}");
            let fix = "correct `kafka.properties`";
            findings.fail("kafka.client", brokers, message, fix);
            return;
        }
        Err(error) => {
            findings.fail(
                "kafka.client",
                brokers,
                format!("internal error: {error}"),
                "report this as a bug",
            );
            return;
        }
    };
    for warning in &queried.warnings {
        let message = format!("kafka.properties: {warning}");
        findings.warn(
            "kafka.properties",
            brokers,
            message,
            "correct `kafka.properties`",
        );
    }
    let tools = match &queried.brokers {
        Ok(listing) => {
            let count = listing.up.len();
            for (address, error) in &queried.unreachable {
                let message = format!("brokers {brokers}: they answer, but {error}");
                let fix = "correct `advertised.listeners` of that broker, or open the network to that address: records go there, not to `kafka.brokers`";
                findings.fail("kafka.connect", address, message, fix);
            }
            if queried.unreachable.len() >= count {
                return;
            }
            let message = format!("brokers {brokers}: connected, {count} in the cluster");
            findings.pass("kafka.connect", brokers, message);
            warn_of_sole_address(brokers, &listing.up, findings);
            let tools = Tools::new(&config.kafka, listing.brokers_for_replicas());
            check_copies(config, listing, &tools, findings).await;
            tools
        }
        Err(error) if is_refused_login(error) => {
            let error = with_login_hint(error.clone(), &config.kafka);
            let message = format!("brokers {brokers}: the login was refused: {error}");
            let fix = match config.kafka.token.source() {
                Some(_) => {
                    "correct `[kafka.token]`, or let the brokers accept the token's issuer, audience and identity"
                }
                None if uses_oidc(&config.kafka) => {
                    "let the brokers accept the token's issuer, audience and identity, or correct sasl.oauthbearer.scope"
                }
                None => {
                    "correct sasl.username, sasl.password and sasl.mechanism in `kafka.properties` or `kafka.property_files`"
                }
            };
            findings.fail("kafka.connect", brokers, message, fix);
            return;
        }
        Err(error) if is_missing_token(error) && uses_oidc(&config.kafka) => {
            let message = format!("the issuer of OIDC gave no usable token: {error}");
            let fix = "correct sasl.oauthbearer.token.endpoint.url, .client.id and .client.secret; for an issuer with a private \
                certificate authority set https.ca.location";
            findings.fail("kafka.connect", brokers, message, fix);
            return;
        }
        Err(error) => {
            let message = format!("brokers {brokers}: no answer: {error}");
            let fix = "correct `kafka.brokers` and the security settings of `kafka.properties`, or open the network to them";
            findings.fail("kafka.connect", brokers, message, fix);
            return;
        }
    };
    // From Kafka 2.8 on the right to write to a topic is enough, which is missing then.
    let is_denied = |found: &Result<Found, _>| found.as_ref().is_ok_and(Found::is_write_denied);
    let error = queried.fatal.as_ref();
    if let Some(error) = error.filter(|_| !queried.topics.values().any(is_denied)) {
        let message = format!("brokers {brokers}: they reject an idempotent producer: {error}");
        let fix = format!(
            "`{}`; brokers before Kafka 2.8 also need `{}`",
            tools.allow_all(config),
            tools.allow_idempotence()
        );
        findings.fail("kafka.idempotence", brokers, message, &fix);
    }
    if sample.has_more() {
        let message = format!(
            "brokers {brokers}: only the first {} topics of the sampled rows were checked",
            topics.len()
        );
        findings.warn(
            "kafka.topics",
            brokers,
            message,
            "run `walpost preview` to see all topics",
        );
    }
    // Later on an empty table is one whose rows are deleted once they are published.
    let is_new = precedes_init(findings) && config.kafka.create_topics.is_none();
    for Unknown { table, topic, rows } in sample.unknown().iter().filter(|_| is_new) {
        let message = format!(
            "the topics of table {table} are not known yet: rows with {rows} go to topic {topic}, and wait until it exists"
        );
        let fix = format!("`{}`; repeat this for each value", tools.create(topic));
        findings.warn("kafka.topics", table, message, &fix);
    }
    warn_of_letter_case(sample, &queried, findings);
    let judged = new_topics::check(config, sample, &queried, &tools, findings).await;
    for (name, seen) in topics.iter().filter(|(name, _)| !judged.contains(*name)) {
        match queried.topics.get(name) {
            Some(Ok(found)) => {
                let settings = queried.settings_of(name);
                let topic = Topic {
                    name,
                    seen,
                    found,
                    settings,
                    is_letters: name == letters,
                    tools: &tools,
                };
                topic.judge(Timestamp::now(), findings);
            }
            Some(Err(error)) => {
                let message = format!(
                    "topic {name}: no answer, so it and the topics after it were not checked: {error}"
                );
                let fix = "run `walpost check` again";
                findings.warn("kafka.topic", name, message, fix);
            }
            None => {}
        }
    }
    receipts::check(config, sample, factory, findings).await;
    compare_records(config, sample, &queried, &tools, findings).await;
}

/// Warns of each missing topic whose name an existing one has in another letter case. Creating it would succeed,
/// but the consumers probably read the other one.
fn warn_of_letter_case(sample: &Sample, queried: &Queried, findings: &mut Findings) {
    let Ok(listing) = &queried.brokers else {
        return;
    };
    for name in sample.topics().keys() {
        if !listing.topics.contains(name)
            && let Some(other) = listing
                .topics
                .iter()
                .find(|it| it.eq_ignore_ascii_case(name))
        {
            let message = format!(
                "topic {name} does not exist, but {other} does, which differs only in letter case"
            );
            let fix = format!(
                "if that one is meant, create no topic: correct `topic` in the `[[outbox]]`, or name {other} in its `topics` \
                 (`walpost docs any-table`)"
            );
            findings.warn("kafka.topic_case", name, message, &fix);
        }
    }
}

/// Judges whether the cluster, and the topics that walpost creates, survive the loss of a broker.
async fn check_copies(config: &Config, listing: &Listing, tools: &Tools, findings: &mut Findings) {
    if listing.hides_replicas {
        return;
    }
    let brokers = &config.kafka.brokers;
    for id in &listing.down {
        let message = format!("brokers {brokers}: broker {id} has replicas, and is down");
        let fix = "start that broker, or move its replicas (`kafka-reassign-partitions.sh`)";
        findings.warn("kafka.copies", brokers, message, fix);
    }
    if tools.is_small() {
        let message = format!(
            "brokers {brokers}: the cluster has {} of the 3 brokers that keep records safe, and topics writable, when one fails",
            listing.broker_count()
        );
        let fix =
            "for production, use 3 brokers, and topics with 3 replicas and min.insync.replicas = 2";
        findings.warn("kafka.copies", brokers, message, fix);
    } else {
        new_copies::check(config, findings).await;
    }
}

fn precedes_init(findings: &Findings) -> bool {
    matches!(
        findings.then(),
        Then::Init | Then::TakeOver | Then::InitOrTakeOver
    )
}

/// Compares the newest records of the topics with what walpost would send.
async fn compare_records(
    config: &Config,
    sample: &Sample,
    queried: &Queried,
    tools: &Tools,
    findings: &mut Findings,
) {
    let partitions = |topic: &str| {
        let found = queried.topics.get(topic)?.as_ref().ok()?;
        (found.state == TopicState::Open).then_some(found.partitions)
    };
    let topics = sample.expected().keys();
    let topics = topics.filter_map(|topic| Some((topic.clone(), partitions(topic)?)));
    let topics: Vec<_> = topics.take(MAX_COMPARED).collect();
    let (Ok(properties), false) = (properties(config), topics.is_empty()) else {
        return;
    };
    let partitioner = properties.iter().find(|(name, _)| name == "partitioner");
    let partitioner = Partitioner::named(partitioner.map_or(PARTITIONER, |(_, name)| name));
    let settings = reader(&config.kafka.brokers, &properties, "walpost-check");
    let newest = newest(Factory::new(settings, &config.kafka), topics).await;
    // Before the first start, the records are those of the producer that walpost replaces.
    if precedes_init(findings) {
        for topic in &newest.denied {
            let message = format!(
                "topic {topic}: this login may not read it, so its keys, partitions and headers were not compared with walpost's"
            );
            let fix = Fix::steps(FixId::AllowReading)
                .command(tools.allow_reading(topic))
                .runnable_if(tools.names_user());
            findings.warn("kafka.keys", topic, message, fix);
        }
    }
    for (topic, records) in &newest.records {
        if let (Some(expected), Some(partitions)) =
            (sample.expected().get(topic), partitions(topic))
        {
            let compared = Compared {
                topic,
                partitions,
                records,
                expected,
                precedes_first_run: sample.precedes_first_run(),
            };
            compared.judge(partitioner, findings);
        }
    }
    if sample.precedes_first_run() {
        headers::check(config, sample, &newest, findings);
    }
}

/// Returns those of the topics that do not exist, or that the login may not write to.
pub async fn closed_topics(
    config: &Config,
    names: Vec<String>,
) -> anyhow::Result<BTreeMap<String, ClosedDestination>> {
    let settings = settings(config)?;
    let queried = spawn_blocking(move || query(&settings, &names)).await??;
    let brokers = &config.kafka.brokers;
    let listing = queried
        .brokers
        .map_err(|error| anyhow!("brokers {brokers}: {error}"))?;
    let count = listing.up.len();
    if let Some((_, error)) = queried
        .unreachable
        .first()
        .filter(|_| queried.unreachable.len() >= count)
    {
        bail!("brokers {brokers}: {error} (advertised.listeners)");
    }
    let tools = Tools::new(&config.kafka, listing.brokers_for_replicas());
    let mut closed = BTreeMap::new();
    for (name, found) in queried.topics {
        let found = found.map_err(|error| anyhow!("topic {name}: {error}"))?;
        let why = match found.state {
            TopicState::Missing => ClosedDestination::Missing(tools.create(&name).to_string()),
            // Kafka does not say whether a topic exists that may not be described.
            TopicState::Denied => {
                let (create, allow) = (tools.create_if_missing(&name), tools.allow(&name));
                ClosedDestination::Denied(format!("{create}; {allow}"))
            }
            _ if found.is_write_denied() => {
                ClosedDestination::Denied(tools.allow(&name).to_string())
            }
            _ => continue,
        };
        closed.insert(name, why);
    }
    Ok(closed)
}

/// SASL without a mechanism would be Kerberos, whose error message is misleading.
fn mechanism(config: &Config, findings: &mut Findings) {
    let kafka = &config.kafka;
    let is_set =
        |name: &str| kafka.properties.contains_key(name) || kafka.property_files.contains_key(name);
    let protocol = kafka.properties.get("security.protocol");
    let asks = protocol.is_some_and(|protocol| protocol.to_lowercase().starts_with("sasl"));
    let has_token = kafka.token.source().is_some();
    if asks && !has_token && !is_set("sasl.mechanism") && !is_set("sasl.mechanisms") {
        let message =
            "brokers: security.protocol selects SASL without sasl.mechanism, which means Kerberos";
        let fix =
            "set `kafka.properties.\"sasl.mechanism\"`, such as \"SCRAM-SHA-512\" or \"PLAIN\"";
        findings.warn("kafka.mechanism", "kafka.properties", message, fix);
    }
}

fn properties(config: &Config) -> anyhow::Result<Vec<(String, String)>> {
    let mut properties = quiet_settings(&config.kafka)?;
    properties.extend(read_property_files(&config.kafka)?);
    Ok(properties)
}

fn settings(config: &Config) -> anyhow::Result<Factory> {
    let properties = properties(config)?;
    let client_id = format!("walpost-{}", config.postgres.slot);
    let brokers = &config.kafka.brokers;
    let settings = main_producer(brokers, &properties, &config.delivery, &client_id);
    Ok(Factory::new(settings, &config.kafka))
}

/// What the brokers said.
struct Queried {
    /// About the configuration.
    warnings: Vec<String>,
    brokers: Result<Listing, String>,
    /// Advertised addresses that cannot be used, and why.
    unreachable: Vec<(String, String)>,
    fatal: Option<String>,
    topics: BTreeMap<String, Result<Found, String>>,
    /// Of the topics whose settings may be asked for; `None` if no broker answered.
    settings: Option<BTreeMap<String, Configs>>,
}

impl Queried {
    fn settings_of(&self, topic: &str) -> Result<&Settings, SettingsUnknown> {
        let all = self.settings.as_ref().ok_or(SettingsUnknown::NoAnswer)?;
        Ok(&all.get(topic).ok_or(SettingsUnknown::Refused)?.values)
    }
}

fn query(settings: &Factory, names: &[String]) -> anyhow::Result<Queried> {
    let cluster = Cluster::open(settings)?;
    let mut brokers = cluster.brokers(PATIENCE);
    let up = brokers.as_ref().map_or(&[][..], |listing| &listing.up);
    let unreachable = Handle::current().block_on(unreachable(up));
    let mut is_reached = unreachable.len() < up.len();
    // An advertised address may take connections and still fail, such as for the name in its certificate.
    if is_reached && let Err(error) = cluster.reach(PATIENCE) {
        (brokers, is_reached) = (Err(error.to_string()), false);
    }
    let mut queried = Queried {
        brokers,
        unreachable,
        warnings: cluster.warnings(),
        fatal: None,
        topics: BTreeMap::new(),
        settings: None,
    };
    if is_reached {
        let asked: Vec<_> = names.iter().map(String::as_str).collect();
        // Without any answer, only the first topic reports that.
        let found = cluster.topics(&asked, TOPIC_PATIENCE);
        let found = found.unwrap_or_else(|error| vec![Err(error)]).into_iter();
        let found = found.map(|topic| topic.map_err(|error| error.to_string()));
        queried.topics = names.iter().cloned().zip(found).collect();
        let open = queried.topics.iter().filter(|(_, found)| {
            found
                .as_ref()
                .is_ok_and(|found| found.state == TopicState::Open)
        });
        let open: Vec<&str> = open.map(|(name, _)| name.as_str()).collect();
        queried.settings = cluster.settings(&open, TOPIC_PATIENCE).ok();
        queried.fatal = cluster.fatal();
    }
    Ok(queried)
}

/// The client library connects only to the brokers that it needs, so each address is tried here.
async fn unreachable(brokers: &[Broker]) -> Vec<(String, String)> {
    let attempts = brokers.iter().map(|Broker { id, host, port }| async move {
        let connected = timeout(TOPIC_PATIENCE, TcpStream::connect((host.as_str(), *port)));
        let error = match connected.await {
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no connection within {} s", TOPIC_PATIENCE.as_secs()),
        };
        let address = format!("{host}:{port}");
        let text = format!(
            "broker {id} cannot be reached at {address}, the address that it advertises: {error}"
        );
        Some((address, text))
    });
    join_all(attempts).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn one_broker_is_too_few_only_if_the_metadata_lists_replicas() {
        for (hides_replicas, warnings) in [(false, 1), (true, 0)] {
            let listing = Listing {
                up: vec![Broker {
                    id: 1,
                    host: "k".into(),
                    port: 9092,
                }],
                down: [].into(),
                hides_replicas,
                topics: Vec::new(),
            };
            let (config, mut findings) = (Config::default(), Findings::default());
            let tools = Tools::new(&config.kafka, listing.brokers_for_replicas());
            check_copies(&config, &listing, &tools, &mut findings).await;
            assert_eq!(findings.found().len(), warnings);
        }
    }

    #[tokio::test]
    async fn an_advertised_address_that_takes_no_connection_is_named() {
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let (open, closed) = (open.local_addr().unwrap(), closed.local_addr().unwrap());
        let brokers = [(1, open), (2, closed)].map(|(id, address)| Broker {
            id,
            host: address.ip().to_string(),
            port: address.port(),
        });
        let [(address, text)] = unreachable(&brokers).await.try_into().unwrap();
        assert_eq!(address, closed.to_string());
        assert!(text.starts_with("broker 2 cannot be reached at"), "{text}");
    }
}
