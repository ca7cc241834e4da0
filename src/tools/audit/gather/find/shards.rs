//! Finds an event's shard, so that `find` works with the configuration of any shard.

use std::time::Duration;

use super::open_table;
use crate::{
    config::{Config, Shard, mappings},
    dead_letters::of_event::of_event,
    postgres::outbox::audited,
    tools::audit::gather::Database,
};

/// Returns the shard that has the event's row, or else a dead letter of it.
pub async fn shard_of_event(
    database: Database<'_>,
    spellings: &[String],
    limit: Duration,
) -> anyhow::Result<Option<Shard>> {
    let config = database.config;
    let Some(own) = config.postgres.shard else {
        return Ok(None);
    };
    for (outbox, mapping) in config.outbox.iter().zip(mappings(config)?) {
        let conditions = Vec::from_iter(own.all().map(|shard| shard.condition(&outbox.key)));
        let reader = open_table(database.info, &mapping, limit).await?;
        if let Some(index) = audited::first_met(&reader, spellings, &conditions).await? {
            return Ok(own.all().nth(index));
        }
    }
    for shard in own.all() {
        let slot = slot_of_shard(config, shard);
        let dead_letter = of_event(database.client, &slot, None, spellings).await?;
        if dead_letter.is_some() {
            return Ok(Some(shard));
        }
    }
    Ok(None)
}

/// Returns the configuration as it would be with `--shard`.
pub fn config_of_shard(config: &Config, shard: Shard) -> Config {
    let mut changed = config.clone();
    changed.postgres.shard = Some(shard);
    changed.postgres.slot = slot_of_shard(config, shard);
    changed.postgres.publication = name_of_shard(config, &config.postgres.publication, shard);
    for outbox in &mut changed.outbox {
        outbox.shard = Some(shard);
    }
    changed
}

pub fn slot_of_shard(config: &Config, shard: Shard) -> String {
    name_of_shard(config, &config.postgres.slot, shard)
}

/// The names of slot and publication end with the shard.
fn name_of_shard(config: &Config, own_name: &str, shard: Shard) -> String {
    let own_suffix = config.postgres.shard.unwrap_or(shard).suffix();
    let stem = own_name.strip_suffix(&own_suffix).unwrap_or(own_name);
    format!("{stem}{}", shard.suffix())
}
