//! What exactly-once delivery needs: the receipts' topic, and the right to the transactional id.

use anyhow::anyhow;
use tokio::task::spawn_blocking;

use super::{
    PATIENCE, TOPIC_PATIENCE,
    new_topics::validate,
    topic::{Topic, length, number},
};
use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId},
    },
    config::{Config, kafka::CreateTopics},
    core::{
        receipt::MAX_BYTES,
        sink::kafka::{TopicState, creation::Creation},
    },
    kafka::{Cluster, Factory, Found, Settings, SettingsUnknown, Tools},
    sink::{
        kafka::{
            create_topics::NO_RIGHT,
            transactions::{FENCE_WITHIN, NO_COORDINATOR},
        },
        sample::{Receipts, Sample, Use},
    },
};

const ID: &str = "kafka.receipts";

/// In milliseconds: receipts should outlast a weekend's outage.
const SHORT_RETENTION: i64 = 3 * 24 * 3600 * 1000;

/// What the brokers said. `None`: they do not tell this login.
struct Queried {
    brokers: usize,
    found: Found,
    settings: Option<Settings>,
    has_rights: Option<bool>,
}

pub(super) async fn check(
    config: &Config,
    sample: &Sample,
    factory: Factory,
    findings: &mut Findings,
) {
    let Some(receipts) = sample.receipts() else {
        return;
    };
    let (name, owned) = (&receipts.topic, receipts.topic.clone());
    if sample.topics().contains_key(name) || *name == config.dead_letters.topic {
        let message = format!("topic {name}: it would get both events and receipts");
        return findings.fail(ID, name, message, "change `delivery.receipts_topic`");
    }
    let for_id = factory.clone();
    let queried = spawn_blocking(move || query(&factory, &owned)).await;
    let queried = match queried.unwrap_or_else(|error| Err(error.into())) {
        Ok(queried) => queried,
        Err(error) => {
            let message = format!("topic {name}: no answer: {error:#}");
            return findings.warn(ID, name, message, "run `walpost check` again");
        }
    };
    let tools = Tools::new(&config.kafka, queried.brokers);
    let rules = CreateTopics::for_receipts(&config.kafka, queried.brokers);
    let topic = Topic {
        name,
        seen: &Use::default(),
        found: &queried.found,
        settings: queried.settings.as_ref().ok_or(SettingsUnknown::Refused),
        is_letters: false,
        tools: &tools,
    };
    match queried.found.state {
        TopicState::Open => {
            judge_rights(&topic, queried.has_rights, findings);
            topic.availability(findings);
            if queried.found.health.len() > 1 {
                let message =
                    format!("topic {name}: it has several partitions, and receipts use one");
                let fix = "if it serves anything else, change `delivery.receipts_topic`";
                findings.warn(ID, name, message, fix);
            }
            judge_settings(&topic, &rules, findings);
        }
        TopicState::Denied => judge_rights(&topic, Some(false), findings),
        _ => judge_creation(config, &topic, rules, findings).await,
    }
    judge_id(receipts, for_id, &tools, findings).await;
}

fn query(factory: &Factory, name: &str) -> anyhow::Result<Queried> {
    let cluster = Cluster::open(factory)?;
    let listing = cluster.brokers(PATIENCE).map_err(|error| anyhow!(error))?;
    let found = cluster.topic(name, TOPIC_PATIENCE)?;
    let settings = cluster.settings(&[name], TOPIC_PATIENCE)?.remove(name);
    Ok(Queried {
        brokers: listing.brokers_for_replicas(),
        found,
        settings: settings.map(|configs| configs.values),
        has_rights: cluster.may_write_and_read(name, TOPIC_PATIENCE)?,
    })
}

fn allow(topic: &Topic<'_>) -> Fix {
    Fix::steps(FixId::AllowReceipts)
        .command(topic.tools.allow_receipts(topic.name))
        .runnable_if(topic.tools.names_user())
}

fn judge_rights(topic: &Topic<'_>, has_rights: Option<bool>, findings: &mut Findings) {
    let name = topic.name;
    let message = |may| format!("topic {name}: {may} write and read receipts");
    match has_rights {
        Some(true) => findings.pass(ID, name, message("this login may")),
        Some(false) => findings.fail(ID, name, message("this login may not both"), allow(topic)),
        None => {
            let message = message("the brokers do not say whether this login may");
            findings.warn(ID, name, message, allow(topic).runnable_if(false));
        }
    }
}

async fn judge_creation(
    config: &Config,
    topic: &Topic<'_>,
    rules: CreateTopics,
    findings: &mut Findings,
) {
    let name = topic.name;
    let create = topic.tools.create_with(name, &rules);
    match validate(config, rules, [name.to_owned()].into())
        .await
        .pop()
    {
        Some((_, Creation::Refused(why) | Creation::Unanswered(why))) => {
            let fix = if *why == NO_RIGHT {
                allow(topic)
            } else {
                Fix::from(&format!("remove the cause, or adapt and run `{create}`"))
            };
            findings.fail(ID, name, format!("topic {name}: {}", why.text), fix);
        }
        None => {
            let message = format!("topic {name} does not exist, and its creation was not tried");
            findings.warn(ID, name, message, "run `walpost check` again");
        }
        Some(_) => {
            let message = format!(
                "topic {name} does not exist yet: the publisher creates it for its receipts. \
                 The rights Write and Read can be checked only then"
            );
            findings.pass(ID, name, message);
        }
    }
}

fn judge_settings(topic: &Topic<'_>, rules: &CreateTopics, findings: &mut Findings) {
    let name = topic.name;
    let Ok(settings) = topic.settings else {
        let message = format!("topic {name}: its settings cannot be read, and were not checked");
        return findings.warn(ID, name, message, allow(topic));
    };
    topic.copies(settings, findings);
    let reset = |key: &str| {
        let setting = format!("{key}={}", rules.config[key]);
        Fix::steps(FixId::ConfigureReceipts).command(topic.tools.set(name, &setting))
    };
    if settings
        .get("cleanup.policy")
        .is_some_and(|it| it.contains("compact"))
    {
        let message = format!("topic {name}: it is compacted, and would refuse receipts");
        findings.fail(ID, name, message, reset("cleanup.policy"));
    }
    if let Some(bytes) = number(settings, "max.message.bytes").filter(|it| *it < MAX_BYTES as i64) {
        let message = format!(
            "topic {name}: max.message.bytes is {bytes}, and a receipt can have {MAX_BYTES}"
        );
        findings.fail(ID, name, message, reset("max.message.bytes"));
    }
    if let Some(millis @ 0..SHORT_RETENTION) = number(settings, "retention.ms") {
        let message = format!(
            "topic {name}: its retention is {}, so events may arrive twice after a longer outage",
            length(millis)
        );
        findings.warn(ID, name, message, reset("retention.ms"));
    }
}

async fn judge_id(receipts: &Receipts, factory: Factory, tools: &Tools, findings: &mut Findings) {
    const ID: &str = "kafka.transactional_id";
    let Some(id) = &receipts.transactional_id else {
        return;
    };
    let message = |text: &str| format!("transactional id {id}: {text}");
    if receipts.is_in_use {
        return findings.pass(ID, id, message("the running publisher uses it"));
    }
    let owned = id.clone();
    let tried = spawn_blocking(move || Cluster::may_use_id(&factory, &owned, FENCE_WITHIN)).await;
    match tried.unwrap_or_else(|error| Err(error.into())) {
        Ok(true) => findings.pass(ID, id, message("this login may use it")),
        Ok(false) => {
            let fix = Fix::steps(FixId::AllowTransactions)
                .command(tools.allow_transactions(id))
                .runnable_if(tools.names_user());
            findings.fail(ID, id, message("this login may not use it"), fix);
        }
        Err(error) => {
            let text = format!("no coordinator accepts it: {error:#}");
            findings.fail(ID, id, message(&text), NO_COORDINATOR);
        }
    }
}
