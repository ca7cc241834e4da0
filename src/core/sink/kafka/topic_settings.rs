//! What a topic's settings ask of its records: the largest batch, and the times that brokers accept
//! and keep. The sink fetches the settings before a topic's first record, and caches them.

use std::time::{Duration, Instant};

use crate::core::record::mapper::{self, Record};

/// The shortest time between two requests that failures cause.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The greatest age of a limit that an error names: an operator may just have raised it.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// The window in which every record gets the time of sending.
const TIME_OF_SENDING: Window = Window { past: 0, future: 0 };

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicSettings {
    pub limit: Limit,
    /// The timestamps that records may keep.
    pub window: Window,
    /// `min.insync.replicas`.
    pub min_in_sync: Option<usize>,
    /// `cleanup.policy` is known, and has `compact`.
    pub is_compacted: bool,
}

impl TopicSettings {
    /// Returns what is assumed of a topic whose settings cannot be read.
    pub fn unknown() -> Self {
        TopicSettings {
            limit: Limit::Unknown,
            window: Window::default(),
            min_in_sync: None,
            is_compacted: false,
        }
    }

    #[cfg(test)]
    pub fn with_limit(bytes: u32) -> Self {
        let text = format!("the topic's max.message.bytes of {bytes}");
        TopicSettings {
            limit: Limit::Known { bytes, text },
            ..TopicSettings::unknown()
        }
    }
}

/// The largest batch that a topic takes, and whose setting that is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Limit {
    Unasked,
    Known {
        /// The size of the largest batch.
        bytes: u32,
        /// Names the setting and its value in messages.
        text: String,
    },
    /// The setting cannot be read.
    Unknown,
}

impl Limit {
    /// Returns whether the limit is known, and is less than `size` bytes.
    pub fn is_below(&self, size: usize) -> bool {
        matches!(self, Limit::Known { bytes, .. } if size > *bytes as usize)
    }

    pub fn bytes(&self) -> Option<u32> {
        match self {
            Limit::Known { bytes, .. } => Some(*bytes),
            _ => None,
        }
    }

    /// Returns the limit's text for messages, if it is known.
    pub fn known(&self) -> Option<&str> {
        match self {
            Limit::Known { text, .. } => Some(text),
            _ => None,
        }
    }
}

/// How far a record's time may lie from the time at which it is sent, in milliseconds. This is half of
/// what the topic's settings allow: brokers delete records by their time, and consumers need the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub past: i64,
    pub future: i64,
}

const HOUR: i64 = 3_600_000;

/// Stands for a `retention.ms` that cannot be read, and may be short. Fresh events still keep their times.
const UNKNOWN_RETENTION: i64 = HOUR / 6;

impl Default for Window {
    /// Returns the window of a topic whose settings cannot be read.
    fn default() -> Self {
        Window::of(|_| None)
    }
}

impl Window {
    /// Computes the window. `setting` returns the value of the topic's setting with this name.
    pub fn of<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> Window {
        let number = |name: &str, default: i64| {
            let number = setting(name).and_then(|text| text.parse().ok());
            // -1 means no limit.
            number.map_or(default, |ms: i64| if ms < 0 { i64::MAX } else { ms })
        };
        // A topic that is only compacted deletes no record for its age.
        let deletes = setting("cleanup.policy").is_none_or(|policy| policy.contains("delete"));
        let retention = if deletes {
            number("retention.ms", UNKNOWN_RETENTION)
        } else {
            i64::MAX
        };
        // Before Kafka 4.0, this setting limits both directions.
        let difference = number("message.timestamp.difference.max.ms", i64::MAX);
        let before = number("message.timestamp.before.max.ms", i64::MAX);
        let after = number("message.timestamp.after.max.ms", HOUR);
        Window {
            past: retention.min(before).min(difference) / 2,
            future: after.min(difference) / 2,
        }
    }

    /// Returns whether a record of this time, sent `now`, is accepted and stays for its consumers.
    pub fn holds(self, time: i64, now: i64) -> bool {
        let age = now.saturating_sub(time);
        age <= self.past && age >= -self.future
    }
}

/// How far the next request for a topic's settings has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    None,
    Wanted,
    InFlight,
}

/// One topic's settings as last fetched, and when to fetch them again.
#[derive(Debug)]
pub(super) struct SettingsCache {
    settings: TopicSettings,
    request: Request,
    /// When a failure last caused a request.
    wanted_at: Option<Instant>,
    answered_at: Option<Instant>,
    /// The topic's records wait for the next answer.
    is_awaited: bool,
}

impl Default for SettingsCache {
    fn default() -> Self {
        SettingsCache {
            settings: TopicSettings {
                limit: Limit::Unasked,
                ..TopicSettings::unknown()
            },
            request: Request::Wanted,
            wanted_at: None,
            answered_at: None,
            is_awaited: true,
        }
    }
}

impl SettingsCache {
    pub fn limit(&self) -> &Limit {
        &self.settings.limit
    }

    pub fn min_in_sync(&self) -> Option<usize> {
        self.settings.min_in_sync
    }

    pub fn is_compacted(&self) -> bool {
        self.settings.is_compacted
    }

    /// Returns whether the topic's records wait for the next answer.
    pub fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Gives a record the time of sending if the topic would refuse its own, or would delete it
    /// before its consumers have read it. Returns whether it did.
    #[inline]
    pub fn restamp_if_out_of_range(&self, record: &mut Record<'_>, now: jiff::Timestamp) -> bool {
        let window = self.settings.window;
        let fits = window.holds(record.timestamp, now.as_millisecond());
        if !fits {
            mapper::stamp(record, now);
        }
        !fits
    }

    /// Restamps all later records, because the topic refused a time that its settings allow.
    pub fn distrust_times(&mut self) {
        self.settings.window = TIME_OF_SENDING;
    }

    /// Has the settings fetched again. Records go on meanwhile.
    pub fn want(&mut self) {
        if self.request == Request::None {
            self.request = Request::Wanted;
        }
    }

    /// Has the settings fetched again after a failure that they may explain, at most once a minute.
    pub fn want_if_old(&mut self, now: Instant) {
        let is_old = |at| now.duration_since(at) >= ASK_AGAIN_AFTER;
        if self.request == Request::None && self.wanted_at.is_none_or(is_old) {
            self.request = Request::Wanted;
            self.wanted_at = Some(now);
        }
    }

    /// The same if the settings could not be read. An answer may let later records keep their times.
    pub fn want_if_unknown(&mut self, now: Instant) {
        if self.settings.limit == Limit::Unknown {
            self.want_if_old(now);
        }
    }

    /// Makes the topic's records wait for new settings, unless the known ones are fresh. Returns whether
    /// they wait. The sink calls this before it refuses a record, because an operator may just have
    /// changed the settings.
    pub fn await_if_old(&mut self, now: Instant) -> bool {
        let is_old = |at| now.duration_since(at) > FRESH_FOR;
        if self.limit().known().is_some() && self.answered_at.is_some_and(is_old) {
            self.is_awaited = true;
            self.want();
        }
        self.is_awaited
    }

    /// Returns whether a request is wanted, and marks it as in flight.
    #[inline]
    pub fn begin_request(&mut self) -> bool {
        let is_wanted = self.request == Request::Wanted;
        if is_wanted {
            self.request = Request::InFlight;
        }
        is_wanted
    }

    pub fn on_answer(&mut self, now: Instant, mut settings: TopicSettings) {
        self.request = Request::None;
        self.answered_at = Some(now);
        self.is_awaited = false;
        // A request without an answer takes back nothing that is known, except a reason to refuse records.
        if settings.limit == Limit::Unknown && self.settings.limit != Limit::Unasked {
            self.settings.is_compacted = false;
            return;
        }
        // A topic that refused a record for its time would do so again.
        if self.settings.window == TIME_OF_SENDING {
            settings.window = TIME_OF_SENDING;
        }
        self.settings = settings;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_settings_are_fetched_again_for_old_records_and_once_a_minute() {
        let now = Instant::now();
        for (settings, expected) in [
            (TopicSettings::unknown(), [true, false, true]),
            (TopicSettings::with_limit(1), [false; 3]),
        ] {
            let mut cache = SettingsCache::default();
            let asks = [0, 59, 60].map(|second| {
                cache.on_answer(now, settings.clone());
                cache.want_if_unknown(now + Duration::from_secs(second));
                cache.begin_request()
            });
            assert_eq!(asks, expected);
        }
    }

    #[test]
    fn fetching_settings_again_takes_back_nothing_that_is_known() {
        let (mut cache, now) = (SettingsCache::default(), Instant::now());
        let window = Window { past: 1, future: 1 };
        let known = |bytes| TopicSettings {
            window,
            ..TopicSettings::with_limit(bytes)
        };
        cache.on_answer(now, known(1));
        cache.on_answer(now, TopicSettings::unknown());
        assert_eq!(cache.settings, known(1));
        cache.distrust_times();
        cache.on_answer(now, known(2));
        assert_eq!(cache.settings.window, TIME_OF_SENDING);
        assert_eq!(cache.limit().bytes(), Some(2));
    }

    #[test]
    fn a_record_has_half_of_its_topics_retention_left_when_it_is_sent() {
        let window = |settings: &[(&str, &'static str)]| {
            Window::of(|name| Some(settings.iter().find(|(known, _)| *known == name)?.1))
        };
        for (settings, past, future) in [
            (&[][..], 5 * 60_000, HOUR / 2),
            (&[("retention.ms", "3600000")], HOUR / 2, HOUR / 2),
            (&[("retention.ms", "-1")], i64::MAX / 2, HOUR / 2),
            (
                &[("retention.ms", "1000"), ("cleanup.policy", "compact")],
                i64::MAX / 2,
                HOUR / 2,
            ),
            (
                &[
                    ("retention.ms", "1000"),
                    ("cleanup.policy", "compact,delete"),
                ],
                500,
                HOUR / 2,
            ),
            (
                &[
                    ("message.timestamp.before.max.ms", "2000"),
                    ("message.timestamp.after.max.ms", "9223372036854775807"),
                ],
                1000,
                i64::MAX / 2,
            ),
            (&[("message.timestamp.difference.max.ms", "600")], 300, 300),
        ] {
            assert_eq!(window(settings), Window { past, future }, "{settings:?}");
        }
        let window = Window {
            past: 10,
            future: 5,
        };
        let held: Vec<i64> = (80..120).filter(|time| window.holds(*time, 100)).collect();
        assert_eq!((held[0], held[held.len() - 1]), (90, 105));
        assert!(!Window::default().holds(i64::MIN, 100));
    }
}
