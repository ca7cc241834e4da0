//! Why a record was not enqueued, and the row that can never be delivered: told with all that an
//! operator needs to find it.

use std::{fmt, time::Instant};

use crate::core::{
    dead_letter::{model::Fault, stored_row::event_id_of},
    ledger::{Row, Seq},
    record::{
        mapper::Record,
        row::{Origin, Unmappable},
    },
    send::lane::{Topic, TopicState, Topics},
    sink::kafka::{
        error_code::{Class, Code, over_client_limit},
        topic_settings::Limit,
    },
    wal::position::Position,
};

/// The code of a row that stops the publisher because too many others are held.
pub const MAX_HELD_ROWS: &str = "max_held_rows";

/// The topic's own limit takes the place of the broker's.
pub(super) const RAISE: &str = "raise the topic's max.message.bytes";

/// A row that can never be delivered: all that an operator needs to find it.
#[derive(Clone, Debug)]
pub struct Poison {
    pub seq: Seq,
    pub origin: Origin,
    pub position: Position,
    pub event_id: String,
    pub topic: Option<String>,
    pub code: String,
    pub text: String,
}

impl fmt::Display for Poison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "event {}", self.event_id)?;
        match self.origin {
            Origin::Stream | Origin::DeadLetter => write!(f, " at {}", self.position)?,
            Origin::TableDeadLetter | Origin::Table(_) => write!(f, " of the table")?,
        }
        self.topic
            .iter()
            .try_for_each(|topic| write!(f, " for topic {topic}"))?;
        write!(f, " cannot be delivered: {} ({})", self.text, self.code)
    }
}

/// Why a record was not enqueued.
pub(super) enum Refusal {
    Full,
    Fatal,
    /// In the lane of its topic.
    Waits,
    Closed(TopicState),
    /// The row's key is held.
    Held,
    /// A letter that belongs behind one that failed since.
    Behind,
    /// Like records that failed recently: to be tried alone first.
    Suspicious,
    Fault(Box<Fault>),
}

pub(super) fn unmappable(fault: &Unmappable) -> Refusal {
    Refusal::Fault(Box::new(event_fault(fault.code, fault.text.clone())))
}

pub(in crate::core) fn event_fault(code: impl Into<String>, text: String) -> Fault {
    let code = code.into();
    Fault {
        class: Class::Event.name(),
        code,
        text,
    }
}

/// Of the cluster: it spends no attempt.
pub(super) fn passing_fault(code: &str, text: String) -> Fault {
    Fault {
        class: Class::Passing.name(),
        code: code.into(),
        text,
    }
}

/// Of a topic that is closed.
pub(super) fn setup_fault(topic: &Topic) -> Fault {
    let code = match topic.state {
        TopicState::Denied => Code::TopicAuthorizationFailed,
        TopicState::Unsupported => Code::UnsupportedForMessageFormat,
        _ => Code::UnknownTopicOrPartition,
    };
    Fault {
        class: Class::Setup.name(),
        code: code.name(),
        text: topic.reason().to_owned(),
    }
}

/// `largest`: the largest message that the producer accepts, in bytes. `limit` is the topic's own.
pub(super) fn refusal(code: Code, record: &Record<'_>, largest: usize, limit: &Limit) -> Refusal {
    match (code, code.class()) {
        (Code::QueueFull, _) => Refusal::Full,
        (_, Class::Setup) => Refusal::Closed(closed_by(code)),
        (_, Class::Event) => {
            let text = match code {
                Code::MessageSizeTooLarge => over_client_limit(record.size(), largest, limit),
                code => broker_text(code),
            };
            Refusal::Fault(Box::new(event_fault(code.name(), text)))
        }
        (_, Class::Passing) => Refusal::Fatal,
    }
}

pub(in crate::core) fn is_size(code: Code) -> bool {
    matches!(
        code,
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge | Code::InvalidMessageSize
    )
}

/// What a record's failure says of its topic. Whether that exists, only a new answer of the brokers
/// tells.
pub(super) fn closed_by(code: Code) -> TopicState {
    match code {
        Code::TopicAuthorizationFailed => TopicState::Denied,
        Code::UnsupportedForMessageFormat | Code::UnsupportedCompressionType => {
            TopicState::Unsupported
        }
        _ => TopicState::Unasked,
    }
}

/// A partition that a row names has to be there. The brokers decide, not what a client knows.
pub(super) fn partition_exists(
    topics: &Topics,
    number: usize,
    named: Option<i32>,
    now: Instant,
) -> Result<(), Refusal> {
    let Some(named) = named else { return Ok(()) };
    match topics.has_partition(number, named, now) {
        Some(true) => Ok(()),
        Some(false) => {
            let text = format!(
                "its column gives partition {named}, but its topic has {} partitions, numbered from 0",
                topics.partitions(number)
            );
            let code = Code::UnknownPartition.name();
            Err(Refusal::Fault(Box::new(event_fault(code, text))))
        }
        None => Err(Refusal::Closed(TopicState::Unasked)),
    }
}

pub(super) fn broker_text(code: Code) -> String {
    match code {
        code if is_size(code) => {
            format!("too large for the topic's max.message.bytes or the broker's message.max.bytes: {RAISE}")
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

pub(in crate::core) fn poison(
    seq: Seq,
    row: &Row,
    topic: Option<String>,
    code: String,
    text: String,
) -> Poison {
    Poison {
        seq,
        origin: row.origin,
        position: row.position,
        event_id: event_id(row),
        topic,
        code,
        text,
    }
}

/// The event's id, as it is told.
pub(in crate::core) fn event_id(row: &Row) -> String {
    event_id_of(row).unwrap_or_else(|| "without an id".into())
}
