//! Reads an event's id, type, time, scope and version out of a record, from the headers or fields
//! that the `[[consumer]]` names. Kafka's records, RabbitMQ's messages and stored dead letters all
//! pass through here, so a corrected configuration also repairs dead letters.
//!
//! A record that lacks its id or its version gets a `fault`, and becomes a dead letter. Without an
//! id it is stored under the *fallback id* `PARTITION/OFFSET`. Once `consumer.event_id` is corrected,
//! the partition's next take-over replaces that by the real id, which [`EventParser::read_id`] finds.
//!
//! A key or a value is *encoded* if it is in Confluent's wire format. The parse functions take it as it is, and
//! [`EventParser::decode`] later turns it into JSON. An [`Attribute`] names a header or a field of that JSON.

pub mod attribute;
pub mod decoder;
mod paths;
pub mod row;
mod types;
pub mod value;

use std::{
    borrow::Cow,
    mem,
    sync::{Arc, Once},
};

use jiff::Timestamp;
use tracing::warn;

use self::{attribute::Attribute, decoder::SchemaDecoder, types::TypeLists};
use super::core::{
    ConsumerRecord, RepeatGuard, TypeRole,
    identity::{is_uuid, scope_headers},
};
use crate::{
    config::{self, Config, columns::ColumnSource, consumer::Handler},
    core::{
        dead_letter::messages::Fault,
        record::{
            mapping::{OCCURRED_AT, WALPOST_REPLAY},
            schemas::cache::Failure as RegistryFailure,
        },
    },
};

/// In bytes. An id's longer name must fit into an index entry.
const LONGEST_ID: usize = 1000;

pub const NO_VERSION: &str = "no_version";

/// Later times are cut to this one: 9999-12-31, in milliseconds.
pub const LAST_TIME: i64 = 253_402_300_799_999;

#[derive(Clone)]
pub struct EventParser {
    pub event_id: Attribute,
    event_type: Attribute,
    /// `None`: no version guard.
    pub version: Option<Attribute>,
    handler: Handler,
    types: TypeLists,
    /// Only a table with versions recognises repeats without an id, and only if no column takes that.
    needs_id: bool,
    /// `None`: records pass as they are.
    pub decoder: Option<SchemaDecoder>,
    /// The name of the RabbitMQ queue, if that is the source.
    queue: Option<String>,
    /// Where a queue's messages have their key. `None`: in the header that the publisher uses.
    key: Option<Attribute>,
    /// Shared by the clones, so that the warning is logged once.
    no_key_warning: Arc<Once>,
}

impl EventParser {
    pub fn new(config: &Config, section: &config::Consumer, is_queue: bool) -> Self {
        // An empty name means that the setting is not used.
        let optional = |name: &str| (!name.is_empty()).then(|| Attribute::new(name));
        EventParser {
            event_id: Attribute::new(&section.event_id),
            event_type: Attribute::new(&section.event_type),
            version: optional(&section.version),
            handler: section.handler,
            types: TypeLists::new(section),
            needs_id: section.table.is_none()
                || section.version.is_empty()
                || section.columns.values().any(|it| it.has(&ColumnSource::Id)),
            decoder: SchemaDecoder::new(config, section),
            queue: is_queue.then(|| section.queue.clone()),
            key: optional(&section.key).filter(|_| is_queue),
            no_key_warning: Arc::new(Once::new()),
        }
    }

    /// Whether a key's last record makes its earlier ones needless, as in a table with versions that takes all types.
    pub fn needs_only_last_record(&self) -> bool {
        self.handler == Handler::Table && self.version.is_some() && self.types.takes_all()
    }

    pub fn needs_id(&self) -> bool {
        self.needs_id
    }

    pub fn parse_kafka_record(&self, record: ConsumerRecord) -> ConsumerRecord {
        self.read_scope_and_version(read_attributes(record, &self.event_id, &self.event_type))
    }

    /// `suffix` makes a fallback id unique, as another message can get the same offset after a restart.
    pub fn parse_queue_message(&self, mut record: ConsumerRecord, suffix: u64) -> ConsumerRecord {
        // A key in an encoded value is read after decoding.
        if self.key_in_payload().is_none() || !self.is_encoded(&record) {
            self.read_key(&mut record);
        }
        let mut record = read_attributes(record, &self.event_id, &self.event_type);
        // A fault here means that it has the fallback id.
        if record.fault.is_some() {
            record.event_id = format!("{}@{suffix:x}", record.event_id);
        }
        self.read_scope_and_version(record)
    }

    /// Whether the record must go through [`EventParser::decode`] before it is applied.
    pub fn is_encoded(&self, record: &ConsumerRecord) -> bool {
        (self.decoder.as_ref()).is_some_and(|decoder| decoder.is_encoded(record))
    }

    /// Decodes the record to JSON, and reads its attributes again. If the schema registry is down, or
    /// the future is dropped, the record is unchanged.
    pub async fn decode(&self, record: &mut ConsumerRecord) -> Result<(), RegistryFailure> {
        let Some(decoder) = &self.decoder else {
            return Ok(());
        };
        // A fault means that the key or the value cannot be decoded, so the record becomes a dead letter.
        let fault = decoder.decode(record).await?;
        if self.key_in_payload().is_some() {
            self.read_key(record);
        }
        let earlier_id = mem::take(&mut record.event_id);
        let mut decoded = read_attributes(mem::take(record), &self.event_id, &self.event_type);
        // It still has no id, and must keep the suffix of its fallback id.
        if decoded.fault.is_some() {
            decoded.event_id = earlier_id;
        }
        decoded.fault = fault.or(decoded.fault);
        *record = self.read_scope_and_version(decoded);
        Ok(())
    }

    /// Prepares a stored dead letter for a retry. Fails while the schema registry is down.
    pub async fn parse_dead_letter(
        &self,
        mut record: ConsumerRecord,
    ) -> Result<ConsumerRecord, RegistryFailure> {
        let mut fault = None;
        if let Some(decoder) = &self.decoder {
            // Unlike a record, it keeps its stored key, because other dead letters wait behind that key.
            fault = decoder.decode_dead_letter(&mut record).await?;
        }
        let mut record = reread(record, &self.event_id, &self.event_type);
        record.fault = fault.or(record.fault);
        Ok(self.read_scope_and_version(record))
    }

    /// Lets a tombstone without a version be carried out, because an operator has replayed it.
    pub fn accept_tombstone(&self, record: &mut ConsumerRecord) {
        if record.is_tombstone() && record.fault.take_if(|it| it.code == NO_VERSION).is_some() {
            // A table takes the version of the row itself.
            record.takes_present_version = self.handler != Handler::Table;
        }
    }

    /// Returns the id of a stored dead letter, given the text of its id header and its value. `None`: neither has a
    /// valid id, or the value cannot be decoded now.
    pub async fn read_id(&self, header: Option<&str>, value: Option<&[u8]>) -> Option<String> {
        let mut json = None;
        // If the registry is down or the value cannot be decoded, the value is read as it is stored. An
        // error here would keep the partition's other events from being applied.
        if let Some(decoder) = &self.decoder
            && let Ok(Some(decoded)) = decoder.value(value).await
        {
            json = decoded.ok();
        }
        let in_value = || self.event_id.in_payload(json.as_deref().or(value)?);
        let id = header.map(Cow::Borrowed).or_else(in_value)?;
        (1..=LONGEST_ID).contains(&id.len()).then(|| id.into())
    }

    fn key_in_payload(&self) -> Option<&Attribute> {
        self.key.as_ref().filter(|key| key.is_in_payload())
    }

    /// Replaces a queue message's key by the attribute that `consumer.key` names, if that is set.
    fn read_key(&self, record: &mut ConsumerRecord) {
        let (Some(queue), Some(key)) = (&self.queue, &self.key) else {
            return;
        };
        record.key = key.read(record).map(|text| text.as_bytes().to_vec());
        if record.key.is_none() {
            self.no_key_warning.call_once(|| {
                warn!(
                    "a message of queue {queue} has no {key}, which consumer.key names: such messages have no order \
                    and pass the version guard. This is logged once"
                );
            });
        }
    }

    fn read_scope_and_version(&self, mut record: ConsumerRecord) -> ConsumerRecord {
        // The scope is header `aggregate_type`. In a queue, `walpost_topic` stands in if that is missing.
        let mut scopes = scope_headers(self.queue.is_some()).iter();
        record.scope = scopes.find_map(|name| Some(record.header(name)?.to_owned()));
        // If the key is a field of the value, a dead letter that was stored undecoded has no key yet.
        // Without one it would bypass the version guard.
        if let (None, Some(key)) = (&record.key, self.key_in_payload()) {
            record.key = key.read(&record).map(|text| text.as_bytes().to_vec());
        }
        if let (Some(fault), Some(_)) = (&mut record.fault, &self.queue)
            && fault.code == "no_event_id"
            && self.event_id.name() == "event_id"
        {
            // The source has already copied that property to the header, if the message had it.
            fault.text += ", and property message_id counts if that header is missing";
        }
        match self.handler {
            Handler::Sql | Handler::Http => read_version(record, self.version.as_ref()),
            Handler::Table => self.read_table_guard(record),
        }
    }

    /// Fills in by what a table recognises a repeat of the record. One that has nothing of the kind is invalid.
    fn read_table_guard(&self, mut record: ConsumerRecord) -> ConsumerRecord {
        let role = self.types.role_of(&record);
        record.role = role.as_ref().copied().unwrap_or_default();
        let is_deletion = self.version.is_some() && record.is_tombstone();
        let has_id = record
            .fault
            .as_ref()
            .is_none_or(|it| it.code != "no_event_id");
        if record.role == TypeRole::Unlisted || !has_id && (!self.needs_id || is_deletion) {
            record.fault = None;
        }
        let refuse = |code, text: &str| Err(Fault::event(code, text.into()));
        let guard = match &self.version {
            _ if record.role == TypeRole::Unlisted => Ok(RepeatGuard::Inbox),
            None if record.fault.is_some() || role.is_err() => Ok(RepeatGuard::Inbox),
            None if is_uuid(&record.event_id) => Ok(RepeatGuard::RowId),
            None => refuse(
                "no_uuid",
                "the event's id is no uuid, so the table cannot recognise its repeats; consumer.event_id names it",
            ),
            Some(_) if record.key.is_none() => refuse(
                "no_key",
                "the event has no key, and the table has one row for each key",
            ),
            // The key may be the part that is still encoded.
            Some(_) if (self.decoder.as_ref()).is_some_and(|it| it.has_encoded_key(&record)) => {
                Ok(RepeatGuard::Inbox)
            }
            Some(version) => version_of(&record, version).map(RepeatGuard::RowVersion),
        };
        record.guard = guard.as_ref().copied().unwrap_or_default();
        record.fault = record.fault.or(role.err()).or(guard.err());
        record
    }
}

/// Fills in the event's id, type and time. The result has a `fault` only if it lacks a valid id.
fn read_attributes(
    record: ConsumerRecord,
    id: &Attribute,
    event_type: &Attribute,
) -> ConsumerRecord {
    let event_id = id.read(&record).filter(|id| id.len() <= LONGEST_ID);
    let fault = event_id.is_none().then(|| no_event_id(id));
    let fallback = || format!("{}/{}", record.partition, record.offset);
    let occurred_at = record.header(OCCURRED_AT);
    let occurred_at = occurred_at.and_then(|text| text.parse::<Timestamp>().ok());
    // `record.at` is the broker's timestamp, or else the time at which the record was read.
    let at = occurred_at.map_or(record.at, |at| at.as_millisecond());
    ConsumerRecord {
        event_id: event_id.map_or_else(fallback, Cow::into_owned),
        event_type: event_type.read(&record).map(Cow::into_owned),
        at: at.clamp(0, LAST_TIME),
        // The publisher sets these headers on an event that it sends again; the first says that it lacks the
        // original time. They matter if that event may be older than the inbox.
        is_undated: record.header("walpost_time") == Some("unknown"),
        is_replay: record.header(WALPOST_REPLAY).is_some(),
        fault,
        ..record
    }
}

/// Reads a dead letter's type by the current configuration, and keeps the stored one if that finds
/// none. Its id was already updated when the partition was taken over.
fn reread(record: ConsumerRecord, id: &Attribute, event_type: &Attribute) -> ConsumerRecord {
    // A dead letter that still has its fallback id fails again, unless that text is its real id. A tombstone
    // is exempt if ids are in the value: it can never have one, so a replay applies it under the fallback id.
    let lacks_id = has_fallback_id(&record)
        && !cannot_have(&record, id)
        && id.read(&record).as_deref() != Some(record.event_id.as_str());
    let event_type = event_type.read(&record).map(Cow::into_owned);
    ConsumerRecord {
        event_type: event_type.or(record.event_type),
        fault: lacks_id.then(|| no_event_id(id)),
        ..record
    }
}

/// Fills in the version of a record that has a key. Without one no handler may take the record: a
/// misspelled name would otherwise switch the guard off unnoticed.
fn read_version(mut record: ConsumerRecord, version: Option<&Attribute>) -> ConsumerRecord {
    let Some(version) = version.filter(|_| record.key.is_some() && record.fault.is_none()) else {
        return record;
    };
    match version_of(&record, version) {
        Ok(number) => record.version = Some(number),
        Err(fault) => record.fault = Some(fault),
    }
    record
}

fn version_of(record: &ConsumerRecord, version: &Attribute) -> Result<i64, Fault> {
    let number = version.read(record).and_then(|text| text.parse().ok());
    number.ok_or_else(|| {
        let lack = format!("{version} is missing, or no integer of 64 bits");
        let text = if record.is_tombstone() {
            format!(
                "the tombstone has no version, so it may be an old one: {lack}. If its key is deleted at the source, replay it by \
                 its id; else ignore it. Let the producer send the version in a header that consumer.version names"
            )
        } else {
            format!("{lack}; consumer.version names it")
        };
        Fault::event(NO_VERSION, text)
    })
}

/// Whether the attribute is in the value, and the record is a tombstone.
fn cannot_have(record: &ConsumerRecord, attribute: &Attribute) -> bool {
    attribute.is_in_payload() && record.value.is_none()
}

/// Whether the id is `PARTITION/OFFSET`. A queue or `--accept-gap` may have appended `@…`. The latter may also have
/// moved the dead letter to another partition, so only the offset is compared.
pub fn has_fallback_id(record: &ConsumerRecord) -> bool {
    // `split` always has a first part.
    let fallback = record.event_id.split('@').next().unwrap_or_default();
    fallback.split_once('/').is_some_and(|(partition, offset)| {
        partition.parse::<u32>().is_ok() && offset.parse() == Ok(record.offset)
    })
}

fn no_event_id(id: &Attribute) -> Fault {
    let kind = if id.is_in_payload() {
        "field"
    } else {
        "header"
    };
    Fault::event(
        "no_event_id",
        format!(
            "{id} is missing, or no text of 1 to {LONGEST_ID} bytes; consumer.event_id names the {kind}"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(headers: &[(&str, &str)]) -> ConsumerRecord {
        let header = |(name, value): &(&str, &str)| (name.to_string(), Some((*value).into()));
        ConsumerRecord {
            partition: 2,
            offset: 7,
            headers: headers.iter().map(header).collect(),
            ..ConsumerRecord::default()
        }
    }

    #[test]
    fn the_last_of_two_headers_counts() {
        let record = with(&[
            ("id", "cause"),
            ("type", "Placed"),
            ("occurred_at", "1970-01-01T00:00:01Z"),
            ("id", "own"),
            ("type", "Paid"),
            ("occurred_at", "1970-01-01T00:00:02Z"),
        ]);
        let record = read_attributes(record, &Attribute::new("id"), &Attribute::new("type"));
        let event = (&*record.event_id, record.event_type.as_deref(), record.at);
        assert_eq!(event, ("own", Some("Paid"), 2000));
    }

    #[test]
    fn a_dead_letter_is_never_applied_under_its_place() {
        for (event_id, is_refused) in [
            ("2/7", true),
            ("5/7@1f", true),
            ("2/8", false),
            ("a", false),
        ] {
            let letter = ConsumerRecord {
                event_id: event_id.into(),
                ..with(&[("kind", "Paid")])
            };
            let letter = reread(letter, &Attribute::new("id"), &Attribute::new("kind"));
            assert_eq!(letter.fault.is_some(), is_refused, "{event_id}");
            assert_eq!(letter.event_type.as_deref(), Some("Paid"));
        }
    }

    #[test]
    fn a_record_with_a_key_needs_an_integer_as_its_version() {
        for (key, text, expected) in [
            (Some("a"), "12", (Some(12), false)),
            (Some("a"), "1.5", (None, true)),
            (Some("a"), "", (None, true)),
            (None, "", (None, false)),
        ] {
            let record = ConsumerRecord {
                key: key.map(Into::into),
                ..with(&[("v", text)])
            };
            let record = read_version(record, Some(&Attribute::new("v")));
            assert_eq!((record.version, record.fault.is_some()), expected, "{text}");
        }
    }
}
