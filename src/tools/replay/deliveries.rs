//! Records which unsent rows a replay has delivered, so that the publisher marks them as sent.

use std::{sync::Arc, time::Duration};

use anyhow::anyhow;
use tokio::time::timeout;
use tracing::warn;

use super::APPLICATION;
use crate::{
    core::{ledger::EntryBatch, record::mapping::Mapping},
    postgres::{
        client::conninfo::ConnInfo,
        outbox::{reader::Reader, sent::Marker},
    },
};

/// The limit for recording the rows of one save.
const RECORD_WITHIN: Duration = Duration::from_secs(60);

/// The default records nothing.
#[derive(Default)]
pub struct Deliveries {
    /// `None`: the table has no setting `unsent`, or a write has failed.
    reader: Option<Reader>,
}

impl Deliveries {
    /// Opens a connection of its own, because that of the replay is busy reading.
    pub async fn open(info: &ConnInfo, mapping: &Arc<Mapping>) -> anyhow::Result<Self> {
        if mapping.unsent.is_none() {
            return Ok(Deliveries::default());
        }
        let reader = Reader::open(info, mapping, APPLICATION).await?;
        reader.limit_time(RECORD_WITHIN).await?;
        Ok(Deliveries {
            reader: Some(reader),
        })
    }

    /// Stores the entries of acknowledged rows. A failure only ends the recording: a replay that stops halfway can leave an old
    /// event the last of its key, while a row without an entry is reported as a stray.
    pub async fn record(self, batches: Vec<Arc<EntryBatch>>) -> Self {
        let Some(reader) = &self.reader else {
            return self;
        };
        let stored = timeout(RECORD_WITHIN, store(reader, &batches)).await;
        match stored.unwrap_or_else(|_| Err(anyhow!("no answer within {RECORD_WITHIN:?}"))) {
            Ok(()) => self,
            Err(error) => {
                warn!(
                    "cannot record the delivered rows, so the unsent ones from here on will not be marked: {error:#}"
                );
                Deliveries::default()
            }
        }
    }
}

async fn store(reader: &Reader, batches: &[Arc<EntryBatch>]) -> anyhow::Result<()> {
    let Some(marker) = Marker::of(reader) else {
        return Ok(());
    };
    for batch in batches {
        marker.coverage().store_replayed(batch).await?;
    }
    Ok(())
}
