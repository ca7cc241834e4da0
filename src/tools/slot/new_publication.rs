//! Tries whether the slot can be decoded with the publication that is to be accepted.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::timeout;
use tracing::warn;

use super::{
    plan::{
        Decoding, SlotTrial,
        changed_publication::{is_recorded_publication, may_have_streamed_partitions},
    },
    setup::Setup,
};
use crate::{
    config::Config,
    postgres::{
        admin::activity::older_than_publication,
        client::sql,
        slot::{facts::SlotFacts, position::lost_position},
    },
    tools::slot_copy::{Row, SlotCopy, is_before_publication},
};

const APPLICATION: &str = "walpost:init";

/// If the command goes on without an answer, it does not wait longer for one.
const OPTIONAL_TRIAL: Duration = Duration::from_secs(60);

/// Decodes a copy of the slot. Without an answer it logs why.
pub(super) async fn try_decoding(setup: &Setup, config: &Config, facts: &SlotFacts) -> SlotTrial {
    let needs_answer = may_have_streamed_partitions(facts)
        || is_recorded_publication(facts, setup.names()) == Some(false);
    let limit = if needs_answer {
        Duration::MAX
    } else {
        OPTIONAL_TRIAL
    };
    let mut found = SlotTrial::default();
    match timeout(limit, decode(setup, config, facts, &mut found)).await {
        Ok(Ok(())) => found.decoding = Decoding::Complete,
        Ok(Err(error)) if is_before_publication(&error) => {
            found.decoding = Decoding::LacksPublication
        }
        Ok(Err(error)) => warn!("cannot decode the slot to its end: {error:#}"),
        Err(_) => warn!("the slot was not decoded to its end within {limit:?}"),
    }
    found
}

/// Reads to the end, because a transaction that is older than the publication can commit after newer ones.
async fn decode(
    setup: &Setup,
    config: &Config,
    facts: &SlotFacts,
    found: &mut SlotTrial,
) -> anyhow::Result<()> {
    let (info, names) = (setup.conninfo(), setup.names());
    let client = sql::connect(info, APPLICATION).await?;
    let open = older_than_publication(&client, &names.publication).await?;
    let mut copy = SlotCopy::open(config, (info, &client), (names, facts), APPLICATION).await?;
    copy.include_partitions(names, facts).await?;
    let end = copy.end_of_wal().await?;
    let published_to = lost_position(facts);
    let count = |row: Row<'_>| {
        if !row.is_of_partition {
            found.events += 1;
        } else if row.position.commit >= published_to {
            found.events_of_partitions += 1;
        }
        true
    };
    copy.read_to(end, count).await?;
    ensure!(
        open.is_empty(),
        "transactions that are older than the publication are open: {}",
        open.join("; ")
    );
    Ok(())
}
