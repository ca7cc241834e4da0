//! When a partition becomes cold again, because its broker may have forgotten the producer.

use super::*;
use crate::core::sink::kafka::topic_settings::Window;

const SECOND: Duration = Duration::from_secs(1);
const HOUR_MS: i64 = 3_600_000;

impl Run {
    /// The partition has acknowledged record 1, whose timestamp was so many hours old.
    fn after_record_of_age(hours: i64) -> Self {
        let mut run = Run::open();
        let mut settings = TopicSettings::with_limit(1 << 20);
        settings.window = Window {
            past: 100 * HOUR_MS,
            future: 100 * HOUR_MS,
        };
        run.handle(KafkaEvent::Limits(vec![(A, settings)]));
        run.timestamp = -hours * HOUR_MS;
        assert_eq!(run.offer(1), Offer::Accepted);
        run.report(1, DeliveryOutcome::Delivered);
        run
    }

    /// Offers two fresh records, and returns whether the second one waits for the first.
    fn is_cold(&mut self) -> bool {
        self.taken();
        self.timestamp = self.now.time.as_millisecond();
        for seq in [8, 9] {
            assert_eq!(self.offer(seq), Offer::Accepted);
        }
        self.taken() == [(8, 0)]
    }
}

#[test]
fn an_idle_partition_is_cold_if_its_last_timestamp_is_old() {
    for (case, hours, pause, is_cold) in [
        ("an old event", 48, SECOND, true),
        ("a backfill", 48, SECOND / 2, false),
        ("a fresh event", 0, 3000 * SECOND, false),
        ("a quiet topic", 0, 4000 * SECOND, true),
        ("an event from the future", -48, 4000 * SECOND, true),
        ("an event that got the time of sending", 200, SECOND, false),
    ] {
        let mut run = Run::after_record_of_age(hours);
        run.pass(pause);
        assert_eq!(run.is_cold(), is_cold, "{case}");
    }
}

#[test]
fn a_partition_with_a_record_in_flight_stays_warm() {
    let mut run = Run::after_record_of_age(48);
    assert_eq!(run.offer(2), Offer::Accepted);
    run.pass(SECOND);
    assert!(!run.is_cold());
}

#[test]
fn the_timestamp_of_a_purged_record_does_not_count() {
    let mut run = Run::after_record_of_age(48);
    run.timestamp = 0;
    assert_eq!(run.offer(2), Offer::Accepted);
    run.sink.restart();
    run.report(2, DeliveryOutcome::Failed(Code::PurgeQueue));
    run.pass(SECOND);
    assert!(run.is_cold());
}
