//! `walpost dead-letters`: what the command needs beyond [`crate::dead_letters::operator`], which it
//! shares with the HTTP routes. It finds the owner of the dead letters, connects, and waits for the
//! outcome of a change.

pub mod act;
pub mod list;
mod wait;

use tokio_postgres::Client;

use crate::{
    base::error::Exit,
    config::Config,
    consume::source::topic_set::TopicSet,
    dead_letters::operator::{DeadLetterOwner, LOCK_TIMEOUT, Operator, prepare},
    os::env::Env,
    postgres::{
        client::{conninfo::ConnInfo, sql},
        slot::{facts::Names, health::only_as_shards, shards::slots_of_shards},
    },
    stop,
};

/// Whose dead letters a command concerns.
pub struct OwnerOptions<'a> {
    /// The consumer that the operator has named.
    pub consumer: Option<&'a str>,
    /// The command is `resend`, which only a publisher has.
    pub is_resend: bool,
}

/// A connection that is prepared for the dead letters of one owner.
pub struct OwnerConnection<'a> {
    config: &'a Config,
    info: ConnInfo,
    client: Client,
    owner: DeadLetterOwner,
}

impl<'a> OwnerConnection<'a> {
    pub async fn open(
        config: &'a Config,
        env: &Env,
        options: OwnerOptions<'_>,
    ) -> anyhow::Result<Self> {
        let info = ConnInfo::resolve(&config.postgres, env)?;
        let client = sql::connect(&info, "walpost:dead-letters").await?;
        let owner = find_owner(config, &options)?;
        if owner.consumer().is_some() && options.is_resend {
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
        Ok(OwnerConnection {
            config,
            info,
            client,
            owner,
        })
    }

    pub fn operator(&self) -> Operator<'_> {
        Operator {
            client: &self.client,
            info: &self.info,
            config: self.config,
            owner: &self.owner,
        }
    }
}

fn find_owner(config: &Config, options: &OwnerOptions<'_>) -> anyhow::Result<DeadLetterOwner> {
    // Without an outbox there is no publisher, and its empty list would hide the consumers' dead letters.
    let is_for_consumers =
        config.outbox.is_empty() && !config.consumer.is_empty() && !options.is_resend;
    let consumer = match (options.consumer, config.consumer.as_slice()) {
        (Some(name), _) => TopicSet::one_topic(config, Some(name))?.name,
        _ if !is_for_consumers => return Ok(DeadLetterOwner::Slot(config.postgres.slot.clone())),
        (None, [only]) if only.has_several_topics() => TopicSet::one_topic(config, None)?.name,
        (None, [only]) => only.name.clone(),
        (None, several) => {
            let names: Vec<_> = several.iter().map(|one| one.name.as_str()).collect();
            let names = names.join(", ");
            let why = format!("name the consumer with --consumer: {names}");
            return Err(stop!(Exit::Usage, "{why}").into());
        }
    };
    Ok(DeadLetterOwner::Consumer(consumer))
}

/// Refuses a command without a shard if its slot exists only as shards. It needs no right in schema
/// `walpost`.
pub async fn refuse_forgotten_shard(config: &Config, env: &Env) -> anyhow::Result<()> {
    let Ok(names) = Names::of(config) else {
        return Ok(());
    };
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let client = sql::connect(&info, "walpost:shards").await?;
    let shards = slots_of_shards(&client, &names.slot).await?;
    match only_as_shards(&names.slot, shards.iter().map(String::as_str)) {
        Some((what, fix)) => Err(stop!(Exit::Slot, "{what}: {fix}").into()),
        None => Ok(()),
    }
}
