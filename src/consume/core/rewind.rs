//! What a partition's owner must know after `walpost rewind`. That command has removed from the inbox the ids of the
//! events that are to be applied again, so most of them need no rule of their own.

use super::record::ConsumerRecord;

/// Columns `rewound_from` and `rewound_to` of a partition's row. The default is a partition that was never rewound.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rewound {
    pub former_position: i64,
    /// The time that the rewind went back to, in milliseconds since 1970. `None`: the topic's beginning.
    pub to: Option<i64>,
}

impl Rewound {
    pub fn is_read_again(&self, record: &ConsumerRecord) -> bool {
        record.offset < self.former_position
    }

    /// Whether the record is applied although it is older than the inbox.
    ///
    /// A replay of an event from before the rewind's time is not. Its original may lie before the range, and the event
    /// would then follow newer ones of its key.
    pub fn admits_old(&self, record: &ConsumerRecord) -> bool {
        let is_from_before = self
            .to
            .is_some_and(|to| record.is_undated || record.at < to);
        self.is_read_again(record) && !(record.is_replay && is_from_before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_event_is_admitted_below_the_former_position_unless_it_replays_an_earlier_one() {
        for (offset, at, is_replay, to, expected) in [
            (9, 1, false, Some(5), true),
            (10, 5, false, Some(5), false),
            (9, 5, true, Some(5), true),
            (9, 4, true, Some(5), false),
            (9, 4, true, None, true),
        ] {
            let record = ConsumerRecord {
                offset,
                at,
                is_replay,
                ..ConsumerRecord::default()
            };
            let former_position = 10;
            let rewound = Rewound {
                former_position,
                to,
            };
            assert_eq!(rewound.admits_old(&record), expected, "{record:?} {to:?}");
        }
    }
}
