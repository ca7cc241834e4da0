//! A Kafka record or a RabbitMQ message, with the attributes of its event. The source fills in what the
//! broker delivered, and `consume/event.rs` adds id, type, version and scope.

use super::identity::Aggregate;
use crate::core::{dead_letter::messages::Fault, record::stored::Header};

#[derive(Clone, Debug, Default)]
pub struct ConsumerRecord {
    pub partition: i32,
    pub offset: i64,
    /// Unique in the topic and the scope.
    pub event_id: String,
    /// Its name in the inbox, such as `7@@payment`, if that differs from its id because ids can repeat
    /// across scopes. Set only for a call.
    pub stored_as: Option<String>,
    pub event_type: Option<String>,
    /// Events of a key are applied in order; those without one in any.
    pub key: Option<Vec<u8>>,
    /// The version of the key's aggregate, if the consumer guards versions. A tombstone may lack it.
    pub version: Option<i64>,
    /// The namespace of its key and its id, usually the aggregate type.
    pub scope: Option<String>,
    /// When the event occurred, in milliseconds since 1970.
    pub at: i64,
    /// `at` is only when it was sent again: the event may be of any age.
    pub is_undated: bool,
    /// The publisher sends it from the table or from a dead letter, so it is expected to be old.
    pub is_replay: bool,
    /// RabbitMQ has redelivered it, and may drop it at the queue's delivery limit. So it becomes a dead
    /// letter that is due at once.
    pub must_be_stored: bool,
    /// It is a publisher's receipt or copy of a dead letter, whose events have topics of their own.
    pub is_copy: bool,
    pub headers: Vec<Header>,
    pub value: Option<Vec<u8>>,
    /// Why it is invalid. It then becomes a dead letter without a call.
    pub fault: Option<Fault>,
}

impl ConsumerRecord {
    /// Estimates its bytes in memory, with the overhead of its structs.
    pub fn size(&self) -> usize {
        let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter();
        let headers = headers.map(|(name, value)| name.len() + length(value) + 48);
        length(&self.key) + length(&self.value) + headers.sum::<usize>() + 200
    }

    /// Returns both if the version guard applies to this record.
    pub fn aggregate_and_version(&self) -> Option<(Aggregate, i64)> {
        let version = self.version?;
        Some((self.aggregate()?, version))
    }

    pub fn aggregate(&self) -> Option<Aggregate> {
        let (key, scope) = (self.key.clone()?, self.scope.clone());
        Some(Aggregate { key, scope })
    }

    /// Returns the text of a header. Of several with one name the last counts, as in Kafka's Java
    /// client: a service may copy the headers of an event's cause and append its own.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().rfind(|(found, _)| found == name)?;
        let text = std::str::from_utf8(value.as_deref()?).ok()?;
        (!text.is_empty() && !text.contains('\0')).then_some(text)
    }
}
