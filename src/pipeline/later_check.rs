//! The background task that makes the [later check](crate::postgres::outbox::unpublished::later_check) after an automatic recovery.
//! It reads one table at a time on one connection, and records its progress, so that any publisher can continue it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::source::time_limit::TimeLimit;
use crate::{
    base::backoff::Backoff,
    core::record::mapping::Mapping,
    observe::snapshot::{Role, State},
    postgres::{
        client::conninfo::ConnInfo,
        outbox::{reader::Reader, unpublished::later_check},
        slot::search::{LaterCheck, StoredCheck},
    },
};

/// The time between two looks at the publisher's state, which needs no query.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The stream gets this time for the events that have waited for the recovery.
const HEAD_START: Duration = Duration::from_secs(10);

const RECORD_EVERY: Duration = Duration::from_secs(5);

const LONGEST_PAUSE: Duration = Duration::from_secs(300);

pub(super) struct LaterChecks {
    pub info: ConnInfo,
    pub slot: String,
    pub mappings: Vec<Arc<Mapping>>,
    pub state: Arc<State>,
    pub limit: TimeLimit,
}

impl LaterChecks {
    /// Runs until the task is aborted.
    pub async fn work(self) {
        let mut pauses = Backoff::new(HEAD_START, LONGEST_PAUSE);
        let mut logged = BTreeMap::new();
        loop {
            sleep(LOOK_EVERY).await;
            let checks = self.recorded_checks();
            log_found_rows(&checks, &mut logged);
            if checks.values().all(LaterCheck::has_read_all) {
                pauses.reset();
                continue;
            }
            sleep(pauses.longest()).await;
            let mut has_failed = false;
            for mapping in &self.mappings {
                let table = mapping.table.to_string();
                let is_due = checks.get(&table).is_some_and(|it| !it.has_read_all());
                if is_due && let Err(error) = self.check(mapping, &table, &mut logged).await {
                    has_failed = true;
                    warn!(
                        table,
                        "the later check has failed, and goes on later: {error:#}. Clean-up waits for it"
                    );
                }
            }
            if !has_failed {
                pauses.reset();
            }
        }
    }

    fn is_streaming(&self) -> bool {
        let state = self.state.lock();
        let facts = state.slot.as_ref().map(|(facts, _)| facts);
        state.role == Role::Publisher
            && !state.is_paused
            && facts.is_some_and(|facts| facts.to_publish().is_none())
    }

    /// Returns the checks that the last look at the slot has shown, by their tables. Only the process that reads the slot has any.
    fn recorded_checks(&self) -> BTreeMap<String, LaterCheck> {
        if !self.is_streaming() {
            return BTreeMap::new();
        }
        let state = self.state.lock();
        let checks = state
            .slot
            .iter()
            .flat_map(|(facts, _)| facts.later_checks());
        BTreeMap::from_iter(checks.map(|(table, check)| (table.to_owned(), check)))
    }

    /// Reads until the end, until this process no longer streams, or until another session changes the record.
    async fn check(
        &self,
        mapping: &Arc<Mapping>,
        table: &str,
        logged: &mut BTreeMap<String, Vec<i64>>,
    ) -> anyhow::Result<()> {
        let limit = &self.limit;
        let application = "walpost:later-check";
        let reader = Reader::open_within(&self.info, mapping, application, limit.for_server());
        let reader = limit.bound(reader).await?;
        let stored = StoredCheck::read(reader.client(), &self.slot, table);
        let Some((mut stored, mut check)) = limit.bound(stored).await? else {
            return Ok(());
        };
        let mut walk = later_check::walk(&check, &reader)?;
        let mut recorded_at = Instant::now();
        while !check.has_read_all() && self.is_streaming() {
            limit
                .bound(later_check::step(&mut check, &reader, &mut walk))
                .await?;
            if check.has_read_all() || recorded_at.elapsed() >= RECORD_EVERY {
                if !limit.bound(stored.replace(&check)).await? {
                    return Ok(());
                }
                recorded_at = Instant::now();
                log_if_news(table, &check, logged);
                if check.is_settled() {
                    info!(
                        table,
                        "the later check has ended, and all older rows are published"
                    );
                }
            }
        }
        limit.reset();
        Ok(())
    }
}

fn log_found_rows(checks: &BTreeMap<String, LaterCheck>, logged: &mut BTreeMap<String, Vec<i64>>) {
    for (table, check) in checks {
        log_if_news(table, check, logged);
    }
}

/// `logged` has the rows that were last named for each table.
fn log_if_news(table: &str, check: &LaterCheck, logged: &mut BTreeMap<String, Vec<i64>>) {
    if check.found_rows > 0 && logged.get(table) != Some(&check.found) {
        logged.insert(table.to_owned(), check.found.clone());
        error!(
            table,
            "the later check {check}. Publishing goes on, but clean-up deletes nothing. Run `walpost recover`, which asks what to publish"
        );
    }
}
