//! The copy of a dead letter for `dead_letters.topic`: the original record, with headers that
//! describe its failure. A copy is no event, so a consumer skips it.

use bytes::Bytes;
use serde_json::Value;

use super::{
    messages::{Write, WrittenDeadLetter},
    row::StoredRow,
};
use crate::core::{
    ledger::OpenRow,
    record::{
        headers::{Headers, trace_id},
        mapper::Mapper,
        stored::{Header, LogPosition, StoredRecord},
    },
    sink::Fault,
};

/// A record for the topic of copies.
#[derive(Debug, PartialEq, Eq)]
pub struct DeadLetterCopy {
    pub key: Option<Vec<u8>>,
    /// The original's, then those that tell of the letter.
    pub headers: Vec<Header>,
    pub value: Option<Bytes>,
}

/// What is known of a letter.
pub struct CopyDetails<'a> {
    pub outbox: &'a str,
    pub event_id: Option<&'a str>,
    /// `None`: an operator sends an event once more.
    pub place: Option<LogPosition>,
    /// Empty where no topic could be made of the row.
    pub topic: &'a str,
    pub partition: Option<i32>,
    pub key: Option<&'a [u8]>,
    /// `None`: no record could be made of the row.
    pub stored: Option<&'a StoredRecord>,
    pub raw: Option<&'a Value>,
    pub fault: &'a Fault,
    pub noted: &'a WrittenDeadLetter,
}

impl DeadLetterCopy {
    /// Returns the copy that a durable write causes: one at a dead letter's first failure, and one
    /// when it becomes `dead`.
    pub(super) fn of_write(
        mapper: &mut Mapper,
        write: &Write,
        row: &OpenRow,
        noted: &WrittenDeadLetter,
    ) -> Option<DeadLetterCopy> {
        match write {
            Write::NewDeadLetter(letter) if noted.is_new() => {
                Some(DeadLetterCopy::of(&CopyDetails {
                    outbox: &letter.outbox,
                    event_id: letter.event_id.as_deref(),
                    place: Some(letter.place),
                    topic: &letter.topic,
                    partition: letter.partition,
                    key: letter.key.as_deref(),
                    stored: letter.stored.as_ref(),
                    raw: letter.raw.as_ref().map(|raw| &raw.columns),
                    fault: letter.fault.as_ref()?,
                    noted,
                }))
            }
            Write::Fail(failure) if noted.is_new() || failure.is_dead() => {
                let letter = row.letter.as_ref()?;
                let stored = StoredRow::of(mapper, row);
                Some(DeadLetterCopy::of(&CopyDetails {
                    outbox: &letter.outbox,
                    event_id: letter.event_id.as_deref(),
                    place: letter.place,
                    topic: &stored.topic,
                    partition: None,
                    key: stored.key.as_deref(),
                    stored: stored.record.as_ref(),
                    raw: stored.raw.as_ref().map(|raw| &raw.columns),
                    fault: &failure.fault,
                    noted,
                }))
            }
            _ => None,
        }
    }

    /// Without a record the value is the row: a JSON object of its columns' texts.
    pub fn of(details: &CopyDetails<'_>) -> DeadLetterCopy {
        let mut headers = details
            .stored
            .map_or_else(Vec::new, |stored| stored.headers.clone());
        let trace = trace(&headers);
        let (noted, fault) = (details.noted, details.fault);
        let mut add_header = |name: &str, text: Option<String>| {
            let text = text.map(String::into_bytes);
            headers.extend(text.map(|text| (format!("dead_letter_{name}"), Some(text))));
        };
        add_header("id", Some(noted.id.to_string()));
        add_header("event_id", details.event_id.map(str::to_owned));
        add_header("outbox", Some(details.outbox.to_owned()));
        add_header(
            "topic",
            Some(details.topic.to_owned()).filter(|topic| !topic.is_empty()),
        );
        add_header(
            "partition",
            details.partition.map(|number| number.to_string()),
        );
        add_header(
            "position",
            details.place.map(|place| place.position.to_string()),
        );
        add_header("class", Some(fault.class.name().to_owned()));
        add_header("code", Some(fault.code.clone()));
        add_header("text", Some(fault.text.clone()));
        add_header("attempts", Some(noted.attempts.to_string()));
        add_header(
            "first_failed_at",
            noted.first_failed_at.map(|at| at.to_string()),
        );
        add_header(
            "last_failed_at",
            noted.last_failed_at.map(|at| at.to_string()),
        );
        add_header("trace_id", trace);
        DeadLetterCopy {
            key: details.key.map(<[u8]>::to_vec),
            headers,
            value: match details.stored {
                Some(stored) => stored.payload.clone(),
                None => details.raw.map(|raw| raw.to_string().into()),
            },
        }
    }

    /// What it weighs in memory, in bytes.
    pub fn weight(&self) -> usize {
        let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter();
        let headers = headers.map(|(name, value)| name.len() + length(value) + 48);
        length(&self.key) + self.value.as_ref().map_or(0, Bytes::len) + headers.sum::<usize>()
    }
}

fn trace(of: &[Header]) -> Option<String> {
    let mut headers = Headers::default();
    for (name, value) in of {
        headers.push_entry(name, value.as_deref());
    }
    trace_id(&headers).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::core::wal::position::{Lsn, Position};

    fn fault() -> Fault {
        Fault::event(
            "MESSAGE_SIZE_TOO_LARGE",
            "too large for the topic's max.message.bytes of 20000".into(),
        )
    }

    fn noted() -> WrittenDeadLetter {
        WrittenDeadLetter {
            id: 17,
            attempts: 2,
            first_failed_at: Some("2026-01-02T03:04:05.5Z".parse().unwrap()),
            last_failed_at: Some("2026-01-02T04:04:05Z".parse().unwrap()),
        }
    }

    fn text(headers: &[Header]) -> Vec<String> {
        let value = |value: &Option<Vec<u8>>| {
            value
                .as_deref()
                .map_or("-".into(), |v| String::from_utf8_lossy(v).into_owned())
        };
        headers
            .iter()
            .map(|(name, v)| format!("{name}={}", value(v)))
            .collect()
    }

    #[test]
    fn a_copy_is_the_record_with_what_is_known_of_its_letter() {
        let stored = StoredRecord {
            topic: "orders".into(),
            key: Some(b"K".to_vec()),
            headers: vec![
                ("event_id".into(), Some(b"e".to_vec())),
                ("nothing".into(), None),
                (
                    "traceparent".into(),
                    Some(b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_vec()),
                ),
            ],
            timestamp: 1,
            partition: None,
            payload: Some("{}".into()),
        };
        let position = Position {
            commit: Lsn::new(0x16B_3748),
            ordinal: 3,
        };
        let copy = DeadLetterCopy::of(&CopyDetails {
            outbox: "public.outbox",
            event_id: Some("e"),
            place: Some(LogPosition {
                generation: 1,
                position,
            }),
            topic: "orders",
            partition: Some(4),
            key: stored.key.as_deref(),
            stored: Some(&stored),
            raw: None,
            fault: &fault(),
            noted: &noted(),
        });
        assert_eq!(
            (copy.key.as_deref(), copy.value.as_deref()),
            (Some(&b"K"[..]), Some(&b"{}"[..]))
        );
        assert_eq!(
            text(&copy.headers),
            [
                "event_id=e",
                "nothing=-",
                "traceparent=00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
                "dead_letter_id=17",
                "dead_letter_event_id=e",
                "dead_letter_outbox=public.outbox",
                "dead_letter_topic=orders",
                "dead_letter_partition=4",
                "dead_letter_position=0/16B3748:3",
                "dead_letter_class=event",
                "dead_letter_code=MESSAGE_SIZE_TOO_LARGE",
                "dead_letter_text=too large for the topic's max.message.bytes of 20000",
                "dead_letter_attempts=2",
                "dead_letter_first_failed_at=2026-01-02T03:04:05.5Z",
                "dead_letter_last_failed_at=2026-01-02T04:04:05Z",
                "dead_letter_trace_id=0af7651916cd43dd8448eb211c80319c",
            ]
        );
    }

    #[test]
    fn without_a_record_it_is_the_row_and_what_is_unknown_is_left_out() {
        let raw = json!({"headers": "[1]", "payload": null});
        let copy = DeadLetterCopy::of(&CopyDetails {
            outbox: "public.outbox",
            event_id: None,
            place: None,
            topic: "",
            partition: None,
            key: None,
            stored: None,
            raw: Some(&raw),
            fault: &fault(),
            noted: &noted(),
        });
        assert_eq!(copy.key, None);
        assert_eq!(
            copy.value.as_deref(),
            Some(&br#"{"headers":"[1]","payload":null}"#[..])
        );
        let headers = text(&copy.headers).join(" ");
        for absent in ["event_id", "topic", "partition", "position", "trace_id"] {
            assert!(!headers.contains(&format!("_{absent}=")), "{headers}");
        }
    }

    #[test]
    fn the_manual_has_every_header() {
        let manual = crate::cli::docs::Page::Administration.text();
        for name in [
            "id",
            "event_id",
            "outbox",
            "topic",
            "partition",
            "position",
            "class",
            "code",
            "text",
            "attempts",
            "first_failed_at",
            "last_failed_at",
            "trace_id",
        ] {
            assert!(manual.contains(&format!("`dead_letter_{name}`")), "{name}");
        }
    }
}
