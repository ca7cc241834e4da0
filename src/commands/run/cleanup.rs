//! Passes of clean-up beside the publisher, which goes first.

use std::{sync::Arc, time::Duration};

use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::{debug, info, warn};

use crate::{
    commands::cleanup::limits,
    config::{Config, Mode, Outbox},
    core::record::relation::Mapping,
    observe::{
        metrics::Metrics,
        snapshot::{Role, Snapshot, State},
    },
    postgres::{
        cleanup::{Cleaner, Go, Which},
        conninfo::ConnInfo,
        table::Reader,
    },
};

/// Sizes of the tables are looked at this often, whoever removes their rows.
const POLL_EVERY: Duration = Duration::from_secs(600);

/// Between two looks of a standby whether it is the publisher.
const STANDBY: Duration = Duration::from_secs(1);

/// More unconfirmed WAL, or an older event that is not published: the publisher is behind.
const LAG_BYTES: u64 = 64 << 20;
const LAG: Duration = Duration::from_secs(5);

pub struct Cleanup {
    pub config: Arc<Config>,
    pub info: ConnInfo,
    pub mappings: Vec<Arc<Mapping>>,
    pub state: Arc<State>,
    pub metrics: Arc<Metrics>,
}

impl Cleanup {
    /// Until the task is dropped. What fails is tried again by the next pass.
    pub async fn work(self) {
        let every = self
            .config
            .cleanup
            .every
            .filter(|_| self.config.cleanup.mode == Mode::Delete);
        let mut ticks = interval(every.unwrap_or(POLL_EVERY).min(POLL_EVERY));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut logged = None;
        loop {
            ticks.tick().await;
            // A standby leaves it to the publisher.
            while self.state.lock().role != Role::Publisher {
                self.metrics.forget_tables();
                sleep(STANDBY).await;
            }
            for (outbox, mapping) in self.config.outbox.iter().zip(&self.mappings) {
                match self.clean(outbox, mapping, every.is_some()).await {
                    Ok(()) => {}
                    Err(error) => {
                        let error = format!("{error:#}");
                        match logged.as_ref() == Some(&error) {
                            true => debug!("cleanup: {error}"),
                            false => warn!("cleanup: {error}"),
                        }
                        logged = Some(error);
                    }
                }
            }
        }
    }

    async fn clean(
        &self,
        outbox: &Outbox,
        mapping: &Arc<Mapping>,
        removes: bool,
    ) -> anyhow::Result<()> {
        let name = outbox.table.to_string();
        if removes {
            self.metrics.cleans(&name);
        }
        let reader = Reader::describe(&self.info, mapping, "walpost:cleanup").await?;
        let cleaner = Cleaner::new(
            reader,
            outbox.columns.event_id.as_deref(),
            limits(&self.config, outbox),
        )
        .await?;
        if removes {
            cleaner.check().await?;
            if !cleaner.lock().await? {
                debug!("{name} is being cleaned up by another walpost");
                return Ok(());
            }
            let pass = cleaner.pass(Which::Published, &|| self.may_go()).await?;
            self.metrics.cleaned(&name, pass.removed);
            if pass.removed > 0 {
                info!(
                    rows = pass.removed,
                    locked = pass.locked,
                    "cleaned up {name}"
                );
            }
        }
        self.metrics.table_size(&name, cleaner.size().await?);
        Ok(())
    }

    fn may_go(&self) -> Go {
        let state = self.state.lock();
        match state.role {
            Role::Publisher if is_behind(&state, &self.config) => Go::Later,
            Role::Publisher => Go::Now,
            _ => Go::Never,
        }
    }
}

/// Publishing goes first.
fn is_behind(state: &Snapshot, config: &Config) -> bool {
    let Some(stream) = &state.stream else {
        return true;
    };
    let end = state
        .slot
        .as_ref()
        .and_then(|(facts, _)| facts.server.wal_lsn);
    let lag = end.zip(stream.confirmed).map_or(0, |(end, confirmed)| {
        end.bytes().saturating_sub(confirmed.bytes())
    });
    lag > LAG_BYTES
        || stream.in_flight_rows >= config.delivery.in_flight_rows
        || state
            .oldest_unpublished()
            .is_none_or(|age| age > LAG.as_secs_f64())
}
