//! `walpost dead-letters`: what operators see and do. The SQL functions decide; this selects letters
//! and tells what came of it.

mod act;
mod choose;
mod fates;
mod list;
mod report;
mod resend;
mod show;

use tokio_postgres::Client;

use crate::{
    base::error::Exit,
    cli::dead_letters::{DeadLetters, Selectors, Verb},
    commands::output::Out,
    config::Config,
    consume::source::topic_set::TopicSet,
    dead_letters::operator::{DeadLetterOwner, LOCK_TIMEOUT, Selection, prepare, trouble},
    os::env::Env,
    postgres::client::{conninfo::ConnInfo, sql},
    stop,
};

pub async fn dead_letters(
    config: &Config,
    env: &Env,
    options: &DeadLetters,
) -> anyhow::Result<Exit> {
    if let Some(selectors) = options.verb.selectors() {
        Out::new(options.verb.prints_json()).print_time_range(selectors.since, selectors.until)?;
    }
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let client = sql::connect(&info, "walpost:dead-letters").await?;
    // Without an outbox there is no publisher, and its empty list would hide the consumers' dead letters.
    let is_for_consumers = config.outbox.is_empty()
        && !config.consumer.is_empty()
        && !matches!(options.verb, Verb::Resend(_));
    let owner = match &options.consumer {
        Some(name) => DeadLetterOwner::Consumer(TopicSet::one_topic(config, Some(name))?.name),
        None if is_for_consumers => match config.consumer.as_slice() {
            [only] if only.has_several_topics() => {
                DeadLetterOwner::Consumer(TopicSet::one_topic(config, None)?.name)
            }
            [only] => DeadLetterOwner::Consumer(only.name.clone()),
            several => {
                let names: Vec<_> = several.iter().map(|one| one.name.as_str()).collect();
                let names = names.join(", ");
                let why = format!("name the consumer with --consumer: {names}");
                return Err(stop!(Exit::Usage, "{why}").into());
            }
        },
        None => DeadLetterOwner::Slot(config.postgres.slot.clone()),
    };
    if owner.consumer().is_some() && matches!(options.verb, Verb::Resend(_)) {
        let why = "a consumer has no resend: use replay. The publisher's dead letters have numbers of their own";
        return Err(stop!(Exit::Usage, "{why}").into());
    }
    prepare(&client, &info, &config.postgres.slot).await?;
    if let Some(name) = owner.consumer()
        && let Ok(consumer) = TopicSet::one_topic(config, Some(name))
    {
        // A change waits for the partition's transaction, in which several calls can reach the timeout.
        sql::set_lock_timeout(&client, LOCK_TIMEOUT + 3 * consumer.timeout).await?;
    }
    let operator = Operator {
        client,
        info,
        owner,
    };
    match &options.verb {
        Verb::List(options) => list::list(&operator, options).await,
        Verb::Show(options) => show::show(&operator, options).await,
        Verb::Replay(options) => act::replay(&operator, options).await,
        Verb::Ignore(options) => act::ignore(&operator, config, options).await,
        Verb::Resend(options) => resend::resend(&operator, config, options).await,
    }
}

/// The connection of one command, and the publisher or consumer whose dead letters it concerns.
struct Operator {
    client: Client,
    info: ConnInfo,
    owner: DeadLetterOwner,
}

impl Operator {
    fn selection(&self, selectors: &Selectors) -> Selection {
        let some = |list: &Vec<_>| (!list.is_empty()).then(|| list.clone());
        Selection {
            owner: self.owner.clone(),
            ids: (!selectors.ids.is_empty()).then(|| selectors.ids.clone()),
            event_id: selectors.event_id.clone(),
            key: selectors.key.clone(),
            topic: selectors.topic.clone(),
            code: selectors.code.clone(),
            statuses: some(&selectors.status),
            since: selectors.since,
            until: selectors.until,
            limit: selectors.limit,
        }
    }

    fn trouble(&self, error: tokio_postgres::Error) -> anyhow::Error {
        trouble(error, &self.info)
    }
}
