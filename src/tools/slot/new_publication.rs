//! Tries whether the slot can be decoded with another publication than the recorded one.

use anyhow::ensure;
use tokio::time::timeout;
use tracing::warn;

use super::{plan::recover::Decoded, setup::Setup};
use crate::{
    config::Config,
    postgres::{admin::activity::older_than_publication, client::sql, slot::facts::SlotFacts},
    tools::slot_copy::{SlotCopy, is_before_publication},
};

const APPLICATION: &str = "walpost:init";

/// Decodes a copy of the slot, for at most `--timeout`. Without an answer it logs why.
pub(super) async fn try_decoding(setup: &Setup, config: &Config, facts: &SlotFacts) -> Decoded {
    let limit = setup.within().timeout;
    match timeout(limit, decode(setup, config, facts)).await {
        Ok(Ok(())) => return Decoded::Whole,
        Ok(Err(error)) if is_before_publication(&error) => return Decoded::LacksPublication,
        Ok(Err(error)) => warn!("cannot decode the slot to its end: {error:#}"),
        Err(_) => warn!("the slot was not decoded to its end within {limit:?} (--timeout)"),
    }
    Decoded::Unknown
}

/// Reads to the end, because a transaction that is older than the publication can commit after newer ones.
async fn decode(setup: &Setup, config: &Config, facts: &SlotFacts) -> anyhow::Result<()> {
    let (info, names) = (setup.conninfo(), setup.names());
    let client = sql::connect(info, APPLICATION).await?;
    let open = older_than_publication(&client, &names.publication).await?;
    let mut copy = SlotCopy::open(config, (info, &client), (names, facts), APPLICATION).await?;
    let end = copy.end_of_wal().await?;
    copy.read_to(end, |_| true).await?;
    ensure!(
        open.is_empty(),
        "transactions that are older than the publication are open: {}",
        open.join("; ")
    );
    Ok(())
}
