//! Counts the open dead letters that stay, and finds those that go with the slot because a relay sends their rows.

use tokio_postgres::Client;
use tracing::warn;

use crate::{
    config::{Config, mappings},
    dead_letters::operator,
    postgres::{
        client::{conninfo::ConnInfo, error::explain},
        outbox::{
            reader::Reader,
            unpublished::left_to_relay::{self, RelayedDeadLetter},
        },
    },
};

pub struct DeadLetters {
    /// How many open ones of each slot stay. `None`: the role may not read them.
    staying: Option<Vec<(String, i64)>>,
    /// The ids of those that are deleted.
    pub relayed: Vec<i64>,
}

impl DeadLetters {
    /// `slot` is the one whose records are removed, if any are.
    pub async fn survey(
        client: &Client,
        config: &Config,
        info: &ConnInfo,
        slot: Option<&str>,
    ) -> anyhow::Result<DeadLetters> {
        let mut staying = operator::open(client).await.map_err(explain)?;
        let mut relayed = Vec::new();
        if let (Some(open), Some(slot)) = (staying.as_mut().filter(|it| !it.is_empty()), slot) {
            relayed = find_relayed(config, info, slot).await?;
            for (slot, count) in open.iter_mut() {
                *count -= relayed.iter().filter(|it| it.slot == *slot).count() as i64;
            }
            open.retain(|(_, count)| *count > 0);
        }
        let relayed = relayed.into_iter().map(|it| it.id).collect();
        Ok(DeadLetters { staying, relayed })
    }

    /// For a database without schema `walpost`.
    pub fn none() -> DeadLetters {
        DeadLetters {
            staying: Some(Vec::new()),
            relayed: Vec::new(),
        }
    }

    /// Returns each slot of which open dead letters stay, and their number.
    pub fn staying(&self) -> &[(String, i64)] {
        self.staying.as_deref().unwrap_or_default()
    }

    /// `None`: the role may not read them.
    pub fn staying_of(&self, slot: &str) -> Option<i64> {
        let found = self.staying.as_ref()?.iter().find(|(of, _)| of == slot);
        Some(found.map_or(0, |(_, count)| *count))
    }
}

async fn find_relayed(
    config: &Config,
    info: &ConnInfo,
    slot: &str,
) -> anyhow::Result<Vec<RelayedDeadLetter>> {
    let mut relayed = Vec::new();
    for mapping in mappings(config)?.iter().filter(|it| it.unsent.is_some()) {
        let reader = Reader::describe(info, mapping, "walpost:uninstall").await?;
        // A table that cannot be read must not keep a slot that fills the disk.
        match left_to_relay::dead_letters(&reader, slot).await {
            Ok(found) => relayed.extend(found),
            Err(error) => warn!(
                "the dead letters of {} stay, because their rows cannot be looked up: {error:#}",
                mapping.table
            ),
        }
    }
    // A resend that names no table may fit the rows of several.
    relayed.sort_by_key(|it| it.id);
    relayed.dedup_by_key(|it| it.id);
    Ok(relayed)
}
