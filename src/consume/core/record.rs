//! A Kafka record or a RabbitMQ message, with the attributes of its event. The source fills in what the
//! broker delivered, and `consume/event.rs` adds id, type, version and scope.

use super::{identity::Aggregate, trace::RecordPosition};
use crate::core::{dead_letter::messages::Fault, record::stored::Header};

#[derive(Clone, Debug, Default)]
pub struct ConsumerRecord {
    pub partition: i32,
    pub offset: i64,
    /// Unique in the topic and the scope. A record without a valid id gets one that begins with `PARTITION/OFFSET`.
    pub event_id: String,
    /// Its longer name in the inbox, such as `7@@payment`, if it has one. Handler `http` sends that instead of the
    /// id as `Idempotency-Key`. It is set only in a request's record and in a dead letter that is read for a retry.
    pub stored_as: Option<String>,
    pub event_type: Option<String>,
    /// Events of a key are applied in order; those without one in any.
    pub key: Option<Vec<u8>>,
    /// The version of the key's aggregate, if walpost's version guard judges it.
    pub version: Option<i64>,
    /// It is a tombstone without a version that an operator has replayed, so the version guard gives it its key's.
    pub takes_present_version: bool,
    pub role: TypeRole,
    pub guard: RepeatGuard,
    /// The namespace of its key and its id, usually the aggregate type.
    pub scope: Option<String>,
    /// When the event occurred, in milliseconds since 1970: header `occurred_at`, or else the broker's timestamp,
    /// or else the time at which the record was read.
    pub at: i64,
    /// The publisher has sent it again without knowing its original time, so the event may be much older than `at`.
    pub is_undated: bool,
    /// The publisher sends it from the table or from a dead letter, so it is expected to be old.
    pub is_replay: bool,
    /// RabbitMQ has redelivered it, and may drop it at the queue's delivery limit. So it becomes a dead
    /// letter that is due at once.
    pub must_be_stored: bool,
    /// It is no event, but a publisher's receipt, or the copy of a dead letter that a publisher sends to
    /// `dead_letters.topic`. It is set only in a topic that a pattern has matched, and the record is skipped.
    pub is_copy: bool,
    pub headers: Vec<Header>,
    /// `None`: it is a tombstone.
    pub value: Option<Vec<u8>>,
    /// Why it is invalid. It then becomes a dead letter, unless its version shows a table that it is stale.
    pub fault: Option<Fault>,
}

/// What keeps a repeat of an event from being applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RepeatGuard {
    #[default]
    Inbox,
    /// Handler `table` compares this version with that of the key's row.
    RowVersion(i64),
    /// Handler `table` has a unique column for the event's id.
    RowId,
}

/// What `consumer.types` and `consumer.delete_types` make of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TypeRole {
    #[default]
    Applied,
    /// It acts as a tombstone.
    Deleting,
    /// It is skipped.
    Unlisted,
}

impl ConsumerRecord {
    pub fn is_tombstone(&self) -> bool {
        self.value.is_none() || self.role == TypeRole::Deleting
    }

    /// Whether a claim inserts its id. A table recognises most repeats without that.
    pub fn enters_inbox(&self) -> bool {
        self.guard == RepeatGuard::Inbox && (self.role != TypeRole::Unlisted || self.is_copy)
    }

    /// Returns the fault for which it gets no call. A table first compares the version of an invalid record, because a
    /// stale one needs no dead letter.
    pub fn fault_before_call(&self) -> Option<&Fault> {
        self.fault.as_ref().filter(|_| self.row_version().is_none())
    }

    pub fn position(&self) -> RecordPosition {
        let (partition, offset) = (self.partition, self.offset);
        RecordPosition { partition, offset }
    }

    pub fn row_version(&self) -> Option<i64> {
        match self.guard {
            RepeatGuard::RowVersion(version) => Some(version),
            RepeatGuard::Inbox | RepeatGuard::RowId => None,
        }
    }

    /// Estimates its bytes in memory, with the overhead of its structs.
    pub fn size(&self) -> usize {
        let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter();
        // 48 bytes are a header's `String` and `Vec`. 200 is a rough allowance for the other fields.
        let headers = headers.map(|(name, value)| name.len() + length(value) + 48);
        length(&self.key) + length(&self.value) + headers.sum::<usize>() + 200
    }

    /// Returns `None` if the record lacks a key or a version.
    pub fn aggregate_and_version(&self) -> Option<(Aggregate, i64)> {
        let version = self.version?;
        Some((self.aggregate()?, version))
    }

    /// Returns `None` if the record has no key.
    pub fn aggregate(&self) -> Option<Aggregate> {
        let (key, scope) = (self.key.clone()?, self.scope.clone());
        Some(Aggregate { key, scope })
    }

    /// Returns the text of a header. Of several with one name the last counts, as in Kafka's Java
    /// client: a service may copy the headers of an event's cause and append its own.
    /// A value that is empty, is not UTF-8, or has a zero byte, which PostgreSQL cannot store, counts as missing.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().rfind(|(found, _)| found == name)?;
        let text = std::str::from_utf8(value.as_deref()?).ok()?;
        (!text.is_empty() && !text.contains('\0')).then_some(text)
    }
}
