//! Counts dead letters and runs the clean-up.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::sleep;
use tokio_postgres::Client;
use tracing::{info, warn};

use crate::{
    consume::{
        consumer::Consumer,
        status::ConsumerStatus,
        store::{cleanup, connect},
    },
    postgres::client::conninfo::ConnInfo,
};

/// Between two passes, and sooner where the inbox forgets sooner.
const EVERY: Duration = Duration::from_secs(600);

/// Dead letters are counted this often.
const COUNT_EVERY: Duration = Duration::from_secs(10);

/// An error that lasts is logged once.
#[derive(Default)]
struct LastError(String);

impl LastError {
    fn warn(&mut self, what: &str, error: &anyhow::Error) {
        let text = format!("{what}: {error:#}");
        if text != self.0 {
            warn!("{text}; trying again");
            self.0 = text;
        }
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

pub struct Cleanup {
    pub info: ConnInfo,
    pub consumer: Arc<Consumer>,
    pub status: Arc<ConsumerStatus>,
    /// How long resolved and ignored letters stay.
    pub keep_letters: Duration,
}

impl Cleanup {
    /// For as long as the process runs, for the partitions that it has.
    pub async fn work(self) {
        let every = EVERY.min(self.consumer.keep.min(self.consumer.keep_versions) / 4);
        let mut passed = Instant::now();
        let (mut counting, mut cleaning) = (LastError::default(), LastError::default());
        loop {
            let error = match connect(&self.info, &self.consumer).await {
                Err(failure) => failure.into(),
                Ok(client) => loop {
                    if let Err(error) = self.count(&client).await {
                        break error;
                    }
                    counting.clear();
                    if passed.elapsed() >= every {
                        passed = Instant::now();
                        match self.pass(&client).await {
                            Ok(rows) => {
                                cleaning.clear();
                                if rows > 0 {
                                    info!(rows, "the inbox has forgotten old events");
                                }
                            }
                            Err(error) => cleaning.warn("cannot clean up the inbox", &error),
                        }
                    }
                    sleep(COUNT_EVERY.min(every)).await;
                },
            };
            counting.warn("cannot count dead letters or clean up the inbox", &error);
            sleep(COUNT_EVERY).await;
        }
    }

    async fn count(&self, client: &Client) -> anyhow::Result<()> {
        let letters = cleanup::count_open(client, &self.consumer).await?;
        let has_held = self.status.lock().held > 0;
        let stuck = cleanup::count_held(client, &self.consumer, has_held).await?;
        let mut seen = self.status.lock();
        (seen.letters, seen.stuck) = (Some(letters), stuck);
        Ok(())
    }

    async fn pass(&self, client: &Client) -> anyhow::Result<i64> {
        let partitions: Vec<_> = self.status.lock().partitions.keys().copied().collect();
        cleanup::remove_expired(client, &self.consumer, partitions, self.keep_letters).await
    }
}
