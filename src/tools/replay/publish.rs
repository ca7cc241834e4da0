//! Publishes the selected rows through the publisher's event loop.
//!
//! A replay runs the driver as for a backfill, but owns no slot and saves no progress.
//! A row that would become a dead letter is reported instead, and the other rows continue.

use std::{pin::Pin, sync::Arc, time::Instant};

use tokio::time::{Interval, interval};

use super::{
    deliveries::Deliveries,
    failures::{FailureLog, Failures},
    filter::{Filter, Filtered},
    pace::Pace,
};
use crate::{
    base::error::{Exit, Failure},
    config::Config,
    core::{
        Event, TICK,
        ledger::EntryBatch,
        record::{mapping::Mapping, shape::Shape},
        session::table::{Reached, TableRow},
    },
    observe::snapshot::State,
    os::shutdown::Shutdown,
    pipeline::{
        driver::Driver,
        source::{Input, RowSource},
    },
    postgres::outbox::ranges::Ranges,
    sink::{SinkIo, with_sink},
    stop,
};

/// Which rows to publish, and how fast.
pub struct RowsToPublish {
    pub rows: Ranges,
    pub shape: Arc<Shape>,
    pub filter: Filter,
    pub pace: Pace,
    pub deliveries: Deliveries,
}

/// The result of [`run`].
pub struct SentRows {
    /// The filter has counted all rows.
    pub filter: Filter,
    pub published: u64,
    pub failures: Failures,
}

/// Publishes the rows. Calls `on_progress` periodically with the number of rows that are done.
pub async fn run(
    config: Arc<Config>,
    mappings: Vec<Arc<Mapping>>,
    replay: RowsToPublish,
    shutdown: &Shutdown,
    mut on_progress: impl FnMut(u64),
) -> anyhow::Result<SentRows> {
    let (state, failures) = (Arc::new(State::default()), FailureLog::default());
    let (writer, settled) = (failures.writer(), state.clone());
    let on_tick = |left_out| on_progress(left_out + settled.lock().settled_rows);
    with_sink!(config, Io => {
        let mut driver = Driver::<Io>::new(config, state, Arc::default(), mappings, writer)?;
        let result = publish(&mut driver, replay, &failures, shutdown, on_tick).await;
        // Dropping a client waits for brokers that may be gone, and the process is about to end.
        std::mem::forget(driver);
        result
    })
}

async fn publish(
    driver: &mut Driver<impl SinkIo>,
    replay: RowsToPublish,
    failures: &FailureLog,
    shutdown: &Shutdown,
    on_tick: impl FnMut(u64),
) -> anyhow::Result<SentRows> {
    let shape = replay.shape.clone();
    let mut source = ReplaySource {
        replay,
        next: None,
        saving: None,
        ticks: interval(TICK),
        on_tick,
    };
    // A signal does not wait for records in flight: the next replay repeats them anyway.
    let run = driver.replay(&mut source, shape);
    let result = shutdown
        .until_requested(run)
        .await
        .unwrap_or_else(|| Err(stop!(Exit::Grace, "a signal came").into()));
    // A failed row counts as settled only after the reply to its write.
    driver.finish_write().await?;
    let failures = failures.take();
    let published = driver.settled_rows().saturating_sub(failures.rows);
    match result {
        Ok(()) => Ok(SentRows {
            filter: source.replay.filter,
            published,
            failures,
        }),
        Err(failure) => Err(anyhow::Error::from(failure)
            .context(format!("stopped after {published} rows were published"))),
    }
}

struct ReplaySource<F> {
    replay: RowsToPublish,
    /// A row that passed the filter and waits for the pace.
    next: Option<TableRow>,
    /// The engine has asked to save its progress. A replay never resumes, so it records only what it has delivered.
    saving: Option<Pin<Box<dyn Future<Output = Deliveries> + Send>>>,
    ticks: Interval,
    /// Receives the number of rows that the filter has left out.
    on_tick: F,
}

impl<F> ReplaySource<F> {
    fn keep_if_selected(&mut self, row: TableRow) {
        let filter = &mut self.replay.filter;
        let had_old_rows = filter.counts().older_than_keep > 0;
        let filtered = filter.apply(&self.replay.shape, &row.tuple);
        // This comes before the first of them is sent, and needs no further read of the table.
        if !had_old_rows && let Some(warning) = filter.describe_old_rows("about to publish rows") {
            tracing::warn!("{warning}");
        }
        self.next = (filtered == Filtered::Passes).then_some(row);
    }
}

impl<F: FnMut(u64)> RowSource for ReplaySource<F> {
    async fn next(&mut self, reading: bool) -> Result<Input, Failure> {
        let event = loop {
            if reading && let Some(input) = self.buffered() {
                return input;
            }
            let is_saving = self.saving.is_some();
            let saved = async { self.saving.as_mut().expect("a write is in flight").await };
            tokio::select! {
                biased;
                deliveries = saved, if is_saving => {
                    self.saving = None;
                    self.replay.deliveries = deliveries;
                    break Event::ProgressSaved;
                }
                _ = self.ticks.tick() => {
                    let counts = self.replay.filter.counts();
                    (self.on_tick)(counts.left_out() + counts.other_topics);
                    // No other process competes for these rows, so ownership is never in doubt.
                    break Event::LocksVerified(Instant::now());
                }
                row = self.replay.rows.next(), if reading && self.next.is_none() => {
                    match row.map_err(Failure::Transient)? {
                        Some(row) => self.keep_if_selected(row),
                        None => break Event::TableEnd,
                    }
                }
            }
        };
        Ok(Input::Event(event))
    }

    fn buffered(&mut self) -> Option<Result<Input, Failure>> {
        while self.next.is_none() {
            let row = self.replay.rows.buffered()?;
            self.keep_if_selected(row);
        }
        let pace = &mut self.replay.pace;
        let row = self.next.take_if(|_| pace.try_take(Instant::now()))?;
        Some(Ok(Input::Event(Event::Row(row))))
    }

    fn save_progress(&mut self, _: Reached, entries: Vec<Arc<EntryBatch>>) {
        let deliveries = std::mem::take(&mut self.replay.deliveries);
        self.saving = Some(Box::pin(deliveries.record(entries)));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        core::{
            dispatch::tests::{shape_of, tuple},
            record::mapping::OnPoison,
        },
        pipeline::driver::tests::{config, without_topics},
    };

    #[tokio::test]
    async fn rows_that_are_replayed_to_a_missing_topic_all_have_an_outcome() {
        let config = config(|config| {
            config.outbox[0].on_poison = OnPoison::Skip;
            config.delivery.setup_retry_for = Duration::ZERO;
            config.dead_letters.max_held_rows = 1;
        });
        let failures = FailureLog::default();
        let mut driver = without_topics(config, failures.writer());
        let replay = RowsToPublish {
            rows: Ranges::of(vec![tuple("order", Some("k"), "{}"); 5]),
            shape: shape_of("skip").0,
            filter: Filter::default(),
            pace: Pace::new(None, Instant::now()),
            deliveries: Deliveries::default(),
        };
        let shutdown = Shutdown::default();
        let done = publish(&mut driver, replay, &failures, &shutdown, |_| {});
        let done = tokio::time::timeout(Duration::from_secs(60), done).await;
        let sent = done.expect("rows wait for ever").unwrap();
        assert_eq!((sent.filter.counts().rows, sent.failures.rows), (5, 5));
    }
}
