//! A partition forgets a producer whose last batch has an old timestamp, however recently it was written.
//!
//! A publisher must expect that after a pause. Only amid a stream is a batch excused for overtaking a refused one.

use jiff::SignedDuration;

use super::*;
use crate::process::wall;

const HOUR_MS: i64 = 3_600_000;

/// The age of a backdated event, which a topic with the default retention keeps as its timestamp.
const BACKDATED_MS: i64 = 48 * HOUR_MS;

/// `producer.id.expiration.ms`. It exceeds the day by which a publisher's clock can be wrong.
const EXPIRATION_MS: i64 = 36 * HOUR_MS;

/// The manual's second, and a margin for the nanoseconds by which a publisher's clock runs ahead.
const PAUSE: Duration = Duration::from_millis(1001);

/// When one partition forgets one producer, and whether its publisher had to expect that.
#[derive(Default)]
pub(super) struct Expiry {
    /// The newest timestamp in the last batch, until the producer's state expires.
    last_timestamp: Option<i64>,
    has_expired: bool,
    /// Since when the publisher has had the reports of all records.
    idle_since: Option<Duration>,
    /// The sink accepted a record after a pause, and no batch was appended since.
    is_after_pause: bool,
}

impl Expiry {
    pub fn on_idle(&mut self, clock: Duration) {
        self.idle_since.get_or_insert(clock);
    }

    pub fn on_enqueued(&mut self, offered_at: Option<Duration>) {
        let times = self.idle_since.take().zip(offered_at);
        self.is_after_pause |= times.is_some_and(|(since, offered_at)| offered_at >= since + PAUSE);
    }

    /// Notes an appended batch. Returns whether the producer's state had expired amid a stream.
    pub fn on_appended(&mut self, batch: &[Sent]) -> bool {
        self.last_timestamp = batch.iter().map(|sent| sent.timestamp).max();
        let is_after_pause = std::mem::take(&mut self.is_after_pause);
        std::mem::take(&mut self.has_expired) && !is_after_pause
    }
}

impl Kafka {
    /// A record is offered to a publisher's sink. Some events have an old time, as from a `timestamp_column`.
    pub fn on_offer(&mut self, process: usize, record: &mut Record<'_>, seq: Seq) {
        if self.backdates_one_in == 0 {
            return;
        }
        if number_in(record.payload.unwrap_or_default()).is_multiple_of(self.backdates_one_in) {
            record.timestamp -= BACKDATED_MS;
        }
        self.offered_at.insert((process, seq), self.clock);
    }

    /// The brokers do their regular check for expired producers.
    pub(super) fn expire_producers(&mut self) {
        let oldest = wall(self.clock, SignedDuration::ZERO).as_millisecond() - EXPIRATION_MS;
        let producers = self.producers.iter_mut().flatten();
        for lane in producers.flat_map(|producer| &mut producer.lanes) {
            if lane
                .expiry
                .last_timestamp
                .take_if(|last| *last < oldest)
                .is_some()
            {
                lane.expiry.has_expired = true;
                lane.is_known = false;
            }
        }
        self.tell(|| "forgets the producers whose last timestamps are old".into());
    }
}
