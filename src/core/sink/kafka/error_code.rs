//! Sorts error codes by what is at fault. An unknown code is transient, because waiting loses nothing.

use super::topic_settings::Limit;
use crate::core::sink::Class;

/// The topic's own limit takes the place of the broker's.
const RAISE: &str = "raise the topic's max.message.bytes";

/// With which code a record failed, as far as that makes a difference. Names are the client library's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The producer has no room.
    QueueFull,
    /// It was never sent.
    PurgeQueue,
    /// Ours: a success for which no broker gave an offset, or one behind a failed record of its partition.
    Unconfirmed,
    UnknownPartition,
    UnknownTopic,
    UnknownTopicOrPartition,
    TopicAuthorizationFailed,
    UnsupportedForMessageFormat,
    UnsupportedCompressionType,
    MessageSizeTooLarge,
    InvalidMessageSize,
    MessageBatchTooLarge,
    InvalidTimestamp,
    InvalidRecord,
    InvalidTopic,
    /// By number: <https://kafka.apache.org/protocol#protocol_error_codes>; negative ones are the client
    /// library's own.
    Other(i32),
}

impl Code {
    /// The producer can't go on.
    pub const FATAL: Code = Code::Other(-150);

    /// A code is the event's fault only if another record of the same topic can pass, and only if a
    /// broker said it: what librdkafka says by itself is what it believes of the cluster.
    pub fn class(self) -> Class {
        match self {
            // librdkafka reports the first two for all queued records of a topic that its metadata has
            // no more, be it deleted or forgotten by one broker for a moment.
            Code::UnknownPartition
            | Code::UnknownTopic
            | Code::UnknownTopicOrPartition
            | Code::TopicAuthorizationFailed
            | Code::UnsupportedForMessageFormat
            | Code::UnsupportedCompressionType => Class::Setup,
            // The client itself refuses only what is larger than its own limit.
            Code::MessageSizeTooLarge
            | Code::InvalidMessageSize
            | Code::MessageBatchTooLarge
            | Code::InvalidTimestamp
            | Code::InvalidRecord
            // Events name their topics: this one can never exist.
            | Code::InvalidTopic => Class::Event,
            // Among them POLICY_VIOLATION, with which Azure Event Hubs throttles.
            Code::QueueFull | Code::PurgeQueue | Code::Unconfirmed | Code::Other(_) => Class::Transient,
        }
    }

    /// The record may have arrived all the same: a refusal is certain, and so is what was never sent.
    pub fn is_uncertain(self) -> bool {
        self.class() == Class::Transient && self != Code::PurgeQueue
    }

    /// Returns whether the record or its batch is too large.
    pub fn is_size(self) -> bool {
        matches!(
            self,
            Code::MessageSizeTooLarge | Code::MessageBatchTooLarge | Code::InvalidMessageSize
        )
    }

    /// Explains why a broker refuses a record. `limit` names the topic's size limit, if it is known.
    pub fn explain(self, limit: Option<&str>) -> String {
        match self {
            // Kafka's RECORD_LIST_TOO_LARGE: a batch must fit into one segment of the log.
            Code::MessageBatchTooLarge => {
                "too large for one segment of the topic: raise the topic's segment.bytes".into()
            }
            code if code.is_size() => {
                let limit = limit
                    .unwrap_or("the topic's max.message.bytes or the broker's message.max.bytes");
                format!("too large for {limit}: {RAISE}")
            }
            Code::InvalidTimestamp => {
                "the broker refuses its timestamp (message.timestamp.before.max.ms, after.max.ms)"
                    .into()
            }
            Code::InvalidRecord => {
                "the broker refuses it as invalid; a compacted topic (cleanup.policy) takes no record without a key"
                    .into()
            }
            Code::InvalidTopic => "no topic can have this name".into(),
            code => format!("the broker refuses it ({})", code.name()),
        }
    }

    /// As in metrics and dead letters.
    pub fn name(self) -> String {
        let is_own = match self {
            Code::Other(number) => return format!("CODE_{number}"),
            Code::QueueFull
            | Code::PurgeQueue
            | Code::Unconfirmed
            | Code::UnknownPartition
            | Code::UnknownTopic => true,
            _ => false,
        };
        spelled(&format!("{self:?}"), is_own)
    }
}

/// A code's name as Kafka's documentation writes it: `MESSAGE_TOO_LARGE` for broker codes, a leading
/// underscore for the client library's own.
pub fn spelled(code: &str, is_own: bool) -> String {
    let mut name = String::new();
    if is_own {
        name.push('_');
    }
    for (index, letter) in code.char_indices() {
        if letter.is_ascii_uppercase() && index > 0 {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// Why the client library refuses a record of `size` bytes. The topic's limit is named with the client's: after
/// raising only one of them, the other refuses the record.
pub fn over_client_limit(size: usize, client: usize, topic: &Limit) -> String {
    let client = format!("kafka.properties \"message.max.bytes\" of {client}");
    let enough = size.next_multiple_of(1000);
    match topic {
        Limit::Known { text, .. } if topic.is_below(size) => format!(
            "its record has {size} bytes, more than {client} and {text}: set the topic's max.message.bytes and that property to {enough}, \
             then restart each process of walpost"
        ),
        _ => format!(
            "its record has {size} bytes, more than {client}: set that to {enough}, then restart each process of walpost"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_record_of_a_topic_passes_is_no_fault_of_an_event() {
        for code in [
            Code::UnknownPartition,
            Code::UnknownTopic,
            Code::UnknownTopicOrPartition,
            Code::TopicAuthorizationFailed,
            Code::UnsupportedForMessageFormat,
            Code::UnsupportedCompressionType,
        ] {
            assert_eq!(code.class(), Class::Setup, "{code:?}");
        }
    }

    #[test]
    fn each_refusal_of_a_size_names_its_own_setting() {
        let explain = |code: Code| code.explain(None);
        assert!(explain(Code::MessageBatchTooLarge).ends_with("the topic's segment.bytes"));
        assert!(explain(Code::MessageSizeTooLarge).ends_with("the topic's max.message.bytes"));
    }

    #[test]
    fn a_large_record_names_each_limit_that_it_exceeds() {
        let topic = Limit::Known {
            bytes: 1_048_588,
            text: "the topic's max.message.bytes of 1048588".into(),
        };
        let text = |size| over_client_limit(size, 1_000_000, &topic);
        assert_eq!(
            text(1_920_311),
            "its record has 1920311 bytes, more than kafka.properties \"message.max.bytes\" of 1000000 and the topic's max.message.bytes of \
             1048588: set the topic's max.message.bytes and that property to 1921000, then restart each process of walpost"
        );
        assert!(
            text(1_000_100)
                .ends_with("of 1000000: set that to 1001000, then restart each process of walpost")
        );
    }
}
