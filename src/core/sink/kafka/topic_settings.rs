//! What a topic's settings ask of its records: the largest batch, and the times that brokers accept
//! and keep. They are asked for before the first record of a topic.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicSettings {
    pub limit: Limit,
    pub window: Window,
    /// `min.insync.replicas`.
    pub min_in_sync: Option<usize>,
}

impl TopicSettings {
    /// They cannot be read.
    pub fn unknown() -> Self {
        TopicSettings {
            limit: Limit::Unknown,
            window: Window::default(),
            min_in_sync: None,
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
        /// As it bounds a batch.
        bytes: u32,
        /// As a person is told.
        text: String,
    },
    /// The setting cannot be read.
    Unknown,
}

impl Limit {
    /// It is known, and less than `size` bytes.
    pub fn is_below(&self, size: usize) -> bool {
        matches!(self, Limit::Known { bytes, .. } if size > *bytes as usize)
    }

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

/// Kafka's default of `retention.ms`.
const RETENTION: i64 = 7 * 24 * HOUR;

impl Default for Window {
    /// Of a topic with Kafka's defaults.
    fn default() -> Self {
        Window::of(|_| None)
    }
}

impl Window {
    /// From the topic's settings by their names.
    pub fn of<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> Window {
        let number = |name: &str, default: i64| {
            let number = setting(name).and_then(|text| text.parse().ok());
            // -1 means no limit.
            number.map_or(default, |ms: i64| if ms < 0 { i64::MAX } else { ms })
        };
        // A topic that is only compacted deletes no record for its age.
        let deletes = setting("cleanup.policy").is_none_or(|policy| policy.contains("delete"));
        let retention = match deletes {
            true => number("retention.ms", RETENTION),
            false => i64::MAX,
        };
        // Both directions, until Kafka 4.0.
        let difference = number("message.timestamp.difference.max.ms", i64::MAX);
        let before = number("message.timestamp.before.max.ms", i64::MAX);
        let after = number("message.timestamp.after.max.ms", HOUR);
        Window {
            past: retention.min(before).min(difference) / 2,
            future: after.min(difference) / 2,
        }
    }

    /// A record of this time, sent `now`, is accepted and stays for its consumers.
    pub fn holds(self, time: i64, now: i64) -> bool {
        let age = now.saturating_sub(time);
        age <= self.past && age >= -self.future
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_half_of_its_topics_retention_left_when_it_is_sent() {
        let window = |settings: &[(&str, &'static str)]| {
            Window::of(|name| Some(settings.iter().find(|(known, _)| *known == name)?.1))
        };
        for (settings, past, future) in [
            (&[][..], RETENTION / 2, HOUR / 2),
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
