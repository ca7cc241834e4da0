//! Reads ranges of a consumer's topics as the consumer parses them, for `walpost audit` and `walpost rewind`.

use anyhow::Context as _;
use tokio::{runtime::Handle, task::block_in_place};
use tokio_util::sync::CancellationToken;

use super::{copy_record_over, parse_record};
use crate::{
    consume::{consumer::Consumer, core::ConsumerRecord},
    kafka::{Next, Ranges, Read, Scan, reader::Record},
    os::shutdown::until,
};

/// The most records in one lookup of `store/history.rs`, and the bytes after which it takes no more.
pub const BATCH_RECORDS: usize = 5000;
pub const BATCH_BYTES: usize = 8 << 20;

pub struct EventReader<'a> {
    scan: &'a mut Scan,
    stop: CancellationToken,
}

impl<'a> EventReader<'a> {
    pub fn new(scan: &'a mut Scan, stop: CancellationToken) -> Self {
        EventReader { scan, stop }
    }

    /// Reads the `ranges` of the consumers' topics side by side. `wants` chooses among the records, and `on_event` gets its
    /// result with the parsed and decoded record. Returns how the read of each topic has ended. Blocks.
    pub fn read<T>(
        &mut self,
        consumers: &[&Consumer],
        ranges: Vec<Ranges>,
        mut wants: impl FnMut(usize, &Record<'_>) -> Option<T>,
        mut on_event: impl FnMut(usize, T, &ConsumerRecord) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<anyhow::Result<Read>>> {
        let names = consumers.iter().map(|it| it.topic.as_str());
        let parts = Vec::from_iter(names.zip(ranges));
        let mut event = ConsumerRecord::default();
        let mut add = |index: usize, record: &Record<'_>| {
            let Some(wanted) = wants(index, record) else {
                return Ok(());
            };
            let consumer = consumers[index];
            let copy = copy_record_over(record, std::mem::take(&mut event));
            event = parse_record(consumer, copy);
            if event.is_copy {
                return Ok(());
            }
            if consumer.parser.is_encoded(&event) {
                wait(&self.stop, consumer.parser.decode(&mut event))?.context("decode a record")?;
            }
            on_event(index, wanted, &event)
        };
        let mut outcome = Ok(());
        let results = block_in_place(|| {
            self.scan.read_all(&parts, None, |index, record| {
                outcome = add(index, record);
                if outcome.is_ok() {
                    Next::Record
                } else {
                    Next::Nothing
                }
            })
        });
        outcome?;
        results
    }
}

/// Waits for `work` within [`EventReader::read`].
pub fn wait<T>(stop: &CancellationToken, work: impl Future<Output = T>) -> anyhow::Result<T> {
    Handle::current()
        .block_on(until(stop, work))
        .context("interrupted")
}
