//! A record of the topic as its effect needs it.

use crate::core::{dead_letter::messages::Fault, record::stored::Header};

#[derive(Clone, Debug, Default)]
pub struct Record {
    pub partition: i32,
    pub offset: i64,
    /// Unique in the topic.
    pub event_id: String,
    pub event_type: Option<String>,
    /// Events of a key are applied in order; those without one in any.
    pub key: Option<Vec<u8>>,
    /// The version of the key's aggregate, if the consumer guards versions.
    pub version: Option<i64>,
    /// What the version belongs to, if not to the key alone: a queue can carry several topics.
    pub scoped_key: Option<Box<[u8]>>,
    /// When the event occurred, in milliseconds since 1970.
    pub at: i64,
    /// `at` is only when it was sent again: the event may be of any age.
    pub is_undated: bool,
    /// The publisher sends it from the table or from a dead letter, so it is expected to be old.
    pub is_replay: bool,
    /// The broker may drop it soon, so it becomes a dead letter that is due at once.
    pub must_be_stored: bool,
    pub headers: Vec<Header>,
    pub value: Option<Vec<u8>>,
    /// Why no handler can take it.
    pub fault: Option<Fault>,
}

impl Record {
    /// Returns both if the version guard applies to this record.
    pub fn key_and_version(&self) -> Option<(&[u8], i64)> {
        let version = self.version?;
        let key = self.scoped_key.as_deref().or(self.key.as_deref())?;
        Some((key, version))
    }

    /// Returns the text of a header. Of several with one name the last counts, as in Kafka's Java
    /// client: a service may copy the headers of an event's cause and append its own.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().rfind(|(found, _)| found == name)?;
        let text = std::str::from_utf8(value.as_deref()?).ok()?;
        (!text.is_empty() && !text.contains('\0')).then_some(text)
    }
}
