//! Shows the progress of the backfill that `init` or `recover` has just requested.

use std::time::Duration;

use tracing::warn;

use super::setup::Setup;
use crate::{
    postgres::{
        admin::activity::has_publisher,
        lock,
        slot::{diagnosis::fit_to_run, query::query_facts},
    },
    tools::progress::ShowsProgress,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls the backfill for as long as a publisher works on it. It returns at once if no person watches.
/// The publisher continues if this is interrupted.
pub async fn follow_backfill(
    setup: &Setup,
    progress: &mut dyn ShowsProgress,
) -> anyhow::Result<()> {
    if !progress.is_watched() {
        return Ok(());
    }
    let client = setup.client();
    let names = setup.names();
    lock::release_for_setup(client).await?;
    let mut shown_total = None;
    let stop = loop {
        let facts = query_facts(client, names, &setup.conninfo().user).await?;
        let Some(backfill) = facts.to_publish().filter(|_| !facts.state.is_absent()) else {
            break None;
        };
        if !has_publisher(client, &names.slot).await? {
            break None;
        }
        if let Err(stop) = fit_to_run(&facts, names) {
            break Some(stop.to_string());
        }
        if let Some(halt) = facts.state.halt() {
            break Some(halt.reason.clone());
        }
        // The publisher counts the rows of each table when it begins that table.
        if let Some(left) = backfill.rows_left {
            let total = backfill.rows_sent + left;
            if shown_total.replace(total) != Some(total) {
                progress.begin(total, "rows", "publishing rows of the table")?;
            }
            progress.set_done(backfill.rows_sent);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    progress.end();
    if let Some(why) = stop {
        warn!("the request is written, but the publisher has stopped: {why}");
    }
    Ok(())
}
