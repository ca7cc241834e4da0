//! What a dead letter holds: a record as it is to be sent and the row that it was made of, or only
//! the row if no record could be made.

mod kept_row;
mod source_row;

use std::ops::Range;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde_json::{Map, Value, json};

pub use self::{
    kept_row::{KeptRow, RESEND},
    source_row::SourceRow,
};
use crate::core::{
    record::{
        headers::Headers,
        json,
        mapper::Record,
        mapping::{WAL_POSITION, WAL_TIMELINE, WALPOST_REPLAY, WALPOST_TIME},
        row::Reread,
    },
    wal::{
        pgoutput::{Tuple, Value as Column},
        position::Position,
    },
};

/// Where an event stands. Positions of another generation of the slot may repeat: those of an earlier one
/// come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    pub generation: i32,
    pub position: Position,
}

/// A header's name and value; `None` is a null header.
pub type Header = (String, Option<Vec<u8>>);

/// A record's bytes. Header names and values as they are sent, without what tells of a replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    pub topic: String,
    pub key: Option<Vec<u8>>,
    pub headers: Vec<Header>,
    /// Milliseconds since 1970.
    pub timestamp: i64,
    /// Where a column gives it, as one of the table's may.
    pub partition: Option<i32>,
    pub payload: Option<Bytes>,
}

impl StoredRecord {
    pub fn of(record: &Record<'_>) -> Self {
        let headers = record.headers.iter().map(|(name, value)| {
            let name = String::from_utf8_lossy(name).into_owned();
            (name, value.map(<[u8]>::to_vec))
        });
        StoredRecord {
            topic: record.topic.to_owned(),
            key: record.key.map(<[u8]>::to_vec),
            headers: headers.collect(),
            timestamp: record.timestamp,
            partition: record.partition,
            payload: record.payload.map(Bytes::copy_from_slice),
        }
    }

    /// Takes header `wal_position` and its timeline from an earlier record of the event, if both have a position.
    #[must_use]
    pub fn with_position_of(mut self, earlier: &StoredRecord) -> Self {
        let own = position_headers(&self.headers);
        if let Some((own, earliers)) = own.zip(position_headers(&earlier.headers)) {
            self.headers
                .splice(own, earlier.headers[earliers].iter().cloned());
        }
        self
    }

    /// What it weighs in memory, in bytes.
    pub fn weight(&self) -> usize {
        let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter();
        length(&self.key)
            + self.payload.as_ref().map_or(0, Bytes::len)
            + self.topic.len()
            + headers
                .map(|(name, value)| name.len() + length(value) + 48)
                .sum::<usize>()
    }
}

/// Finds header `wal_position`, together with `wal_timeline` if that follows it.
fn position_headers(headers: &[Header]) -> Option<Range<usize>> {
    let start = headers.iter().position(|(name, _)| name == WAL_POSITION)?;
    let next = headers.get(start + 1);
    let has_timeline = next.is_some_and(|(name, _)| name == WAL_TIMELINE);
    Some(start..start + 1 + usize::from(has_timeline))
}

/// Headers as column `headers` keeps them: `[name, text | null | {"base64": …}]` each.
pub fn headers_to_json(headers: &[Header]) -> Value {
    let entry = |(name, value): &Header| {
        let value = value.as_deref().map_or(Value::Null, text_to_json);
        json!([text_to_json(name.as_bytes()), value])
    };
    headers.iter().map(entry).collect()
}

/// Writes headers as one JSON object, with the values of [`headers_to_json`]. It leaves out a name that is no text.
/// Of several with one name, `jsonb` keeps the last.
pub fn write_headers_object(to: &mut Vec<u8>, headers: &[Header]) {
    to.push(b'{');
    let named = headers.iter().filter(|(name, _)| !name.contains('\0'));
    for (index, (name, value)) in named.enumerate() {
        if index > 0 {
            to.push(b',');
        }
        json::text(to, name);
        to.push(b':');
        match value.as_deref().map(|bytes| as_text(bytes).ok_or(bytes)) {
            None => to.extend(b"null"),
            Some(Ok(text)) => json::text(to, text),
            Some(Err(bytes)) => to.extend(text_to_json(bytes).to_string().bytes()),
        }
    }
    to.push(b'}');
}

/// The same as [`headers_to_json`] for a database whose encoding may have no character for what it says: texts that are not
/// ASCII in base64, a header's name too.
pub fn as_ascii(json: Value) -> Value {
    match json {
        Value::String(text) if !text.is_ascii() => json!({ "base64": STANDARD.encode(text) }),
        Value::Array(entries) => entries.into_iter().map(as_ascii).collect(),
        // Column names are the database's own.
        Value::Object(columns) => {
            let columns = columns.into_iter();
            let columns: Map<_, _> = columns.map(|(name, v)| (name, as_ascii(v))).collect();
            columns.into()
        }
        other => other,
    }
}

/// Nothing is lost on the way back; an entry that isn't one is named.
pub fn headers_from_json(json: &Value) -> Result<Vec<Header>, String> {
    let wrong = || format!("column headers holds {json}, which is not [[name, value], …]");
    let entries = json.as_array().ok_or_else(wrong)?;
    let entry = |entry: &Value| {
        let pair = entry.as_array().filter(|pair| pair.len() == 2)?;
        let name = String::from_utf8(text_from_json(&pair[0])??).ok()?;
        Some((name, text_from_json(&pair[1])?))
    };
    entries.iter().map(|e| entry(e).ok_or_else(wrong)).collect()
}

/// jsonb takes neither other bytes than UTF-8 nor a zero byte.
fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|_| !bytes.contains(&0))
}

fn text_to_json(bytes: &[u8]) -> Value {
    as_text(bytes).map_or_else(|| json!({ "base64": STANDARD.encode(bytes) }), Value::from)
}

fn text_from_json(value: &Value) -> Option<Option<Vec<u8>>> {
    match value {
        Value::Null => Some(None),
        Value::String(text) => Some(Some(text.clone().into_bytes())),
        other => {
            let coded = other.get("base64")?.as_str()?;
            STANDARD.decode(coded).ok().map(Some)
        }
    }
}

/// In bytes: a longer value is kept apart. JSON would take several times as much memory, and jsonb has a limit.
const LONG: usize = 1 << 20;

/// What stands in `raw` for a value that is in column `payload`.
const IN_PAYLOAD: &str = "in_payload";

/// Beside it: the offset of that value, and the length of column `payload` when it was written, in bytes.
const AT: &str = "at";
const OF: &str = "of";

const MISMATCH: &str = "column payload does not match column raw";

/// A row that no record could be made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Raw {
    /// Column name → text.
    pub columns: Value,
    /// The part of the tuple from the first long value to the last.
    pub long: Option<Bytes>,
}

impl Raw {
    pub fn of(names: &[String], tuple: &Bytes) -> Raw {
        let mut long = None;
        let text = |value: Column<'_>| match value {
            Column::Text(text) if text.len() > LONG => {
                let start = text.as_ptr().addr() - tuple.as_ptr().addr();
                let long = long.get_or_insert(start..start);
                long.end = start + text.len();
                json!({ IN_PAYLOAD: text.len(), AT: start - long.start })
            }
            Column::Text(text) => text_to_json(text),
            Column::Null | Column::Unchanged => Value::Null,
            Column::Binary(bytes) => json!({ "base64": STANDARD.encode(bytes) }),
        };
        let columns = names.iter().cloned();
        let values = Tuple::from_bytes(tuple).values();
        let mut columns: Map<_, _> = columns.zip(values.map(text)).collect();
        for value in columns.values_mut().filter(|value| value.get(AT).is_some()) {
            value[OF] = long.as_ref().map(Range::len).into();
        }
        Raw {
            columns: columns.into(),
            long: long.map(|long| tuple.slice(long)),
        }
    }

    /// About how many bytes it has.
    pub fn weight(&self) -> usize {
        let columns = self.columns.as_object().into_iter();
        let texts = columns
            .flat_map(|columns| columns.values())
            .filter_map(Value::as_str);
        texts.map(str::len).sum::<usize>() + self.long.as_ref().map_or(0, Bytes::len)
    }

    /// Its columns in the tuple format of the stream, written before the long values in their buffer.
    pub fn into_tuple(self) -> Result<(Vec<String>, Vec<u8>), String> {
        let wrong = || "column raw is not a JSON object of strings".to_owned();
        let columns = self.columns.as_object().ok_or_else(wrong)?;
        let mut tuple = u16::try_from(columns.len())
            .map_err(|_| wrong())?
            .to_be_bytes()
            .to_vec();
        let (mut names, mut apart) = (Vec::new(), Vec::new());
        for (name, value) in columns {
            let number = |key: &str| usize::try_from(value.get(key)?.as_u64()?).ok();
            if let Some(length) = number(IN_PAYLOAD) {
                let stored = self.long.as_ref().map_or(0, Bytes::len);
                let length = match number(OF).unwrap_or(length) {
                    // An operator may have replaced a value that has the column to itself.
                    of if of == length => stored,
                    of if of == stored => length,
                    _ => return Err(MISMATCH.into()),
                };
                apart.push((number(AT).unwrap_or(0), length, name.clone()));
                continue;
            }
            names.push(name.clone());
            let Some(text) = text_from_json(value).ok_or_else(wrong)? else {
                tuple.push(b'n');
                continue;
            };
            tuple.push(b't');
            let length = u32::try_from(text.len()).map_err(|_| wrong())?;
            tuple.extend(length.to_be_bytes());
            tuple.extend_from_slice(&text);
        }
        if !apart.is_empty() {
            apart.sort();
            let mut long = Vec::from(self.long.ok_or_else(wrong)?);
            join(&mut tuple, &mut long, &apart).ok_or(MISMATCH)?;
            long.try_reserve_exact(tuple.len())
                .map_err(|error| error.to_string())?;
            long.splice(..0, tuple);
            tuple = long;
            names.extend(apart.into_iter().map(|(.., name)| name));
        }
        Ok((names, tuple))
    }
}

/// Returns the headers that are stored with a [`Raw`] row that was read from its table.
pub fn headers_of_reread(reread: Reread) -> Vec<Header> {
    let mut headers = vec![(WALPOST_REPLAY.into(), Some(reread.name().into()))];
    // Both kinds of recovery have one name, and differ only in this header.
    if reread == Reread::RecoverChosen {
        headers.push((WALPOST_TIME.into(), Some("unknown".into())));
    }
    headers
}

/// Returns why a dead letter's row was read from its table, or `None` if it came from the stream.
pub fn reread_of(headers: &[Header]) -> Option<Reread> {
    let find = |wanted: &str| headers.iter().find(|(name, _)| name == wanted);
    let is_recovery = find(WALPOST_REPLAY)?.1.as_deref()? == Reread::Recover.name().as_bytes();
    Some(match (is_recovery, find(WALPOST_TIME)) {
        (true, None) => Reread::Recover,
        (true, Some(_)) => Reread::RecoverChosen,
        // Replays and resends store no rows.
        (false, _) => Reread::Backfill,
    })
}

/// Makes `long` the continuation of `tuple`, with the values at these offsets and of these lengths.
fn join(tuple: &mut Vec<u8>, long: &mut Vec<u8>, values: &[(usize, usize, String)]) -> Option<()> {
    let head =
        |length: usize| Some([&b"t"[..], &u32::try_from(length).ok()?.to_be_bytes()].concat());
    let (&(at, mut end, _), others) = values.split_first()?;
    long.get(at..)?.get(..end)?;
    if at > 0 {
        long.copy_within(at..at + end, 0);
    }
    tuple.extend(head(end)?);
    for &(at, length, _) in others {
        let head = head(length)?;
        long.get(at..)?.get(..length)?;
        let gap = long.get_mut(end..at)?;
        gap.get_mut(..head.len())?.copy_from_slice(&head);
        long.copy_within(at..at + length, end + head.len());
        end += head.len() + length;
    }
    long.truncate(end);
    Some(())
}

/// Header `walpost_replay` of a letter that is sent.
pub const DEAD_LETTER: &str = "dead-letter";

/// Puts a letter's headers, with the reason of its replay at its place among the built-in ones.
///
/// The `timeline` on which the dead letter was read replaces the stored one. A server that has the dead
/// letter also has its event's commit, and the dead letters of earlier releases have no timeline.
pub fn put_headers(
    stored: &[Header],
    reason: &str,
    with_position: bool,
    timeline: Option<&str>,
    to: &mut Headers,
) {
    let has_position = position_headers(stored).is_some();
    let mut is_added = false;
    let mut add_once = |to: &mut Headers| {
        if !std::mem::replace(&mut is_added, true) {
            to.push(WALPOST_REPLAY, reason.as_bytes());
            to.end_built_in();
        }
    };
    for (name, value) in stored {
        match name.as_str() {
            WAL_POSITION => {
                if with_position {
                    to.push_entry(name, value.as_deref());
                    if let Some(timeline) = timeline {
                        to.push(WAL_TIMELINE, timeline.as_bytes());
                    }
                }
                add_once(to);
            }
            WAL_TIMELINE if has_position => {}
            WALPOST_REPLAY => add_once(to),
            _ => to.push_entry(name, value.as_deref()),
        }
    }
    add_once(to);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, value: Option<&[u8]>) -> Header {
        (name.into(), value.map(<[u8]>::to_vec))
    }

    #[test]
    fn long_values_are_kept_apart_and_come_back_under_their_names() {
        let (shape, _) = crate::core::dispatch::tests::shape_of("stop");
        let [a, b, c] = ["a", "bb", "cd"].map(|text| text.repeat(LONG + 1));
        for (topic, key) in [("a", None), (&*a, Some("k")), (&*a, Some(&*b))] {
            let tuple = crate::core::dispatch::tests::tuple(topic, key, &c);
            let raw = Raw::of(&shape.columns, &tuple.clone().into());
            assert!(raw.columns.to_string().len() < 1000);
            let edited = Raw {
                long: Some("short".into()),
                ..raw.clone()
            };
            assert_eq!(edited.into_tuple().is_ok(), key.is_none());
            let (names, back) = raw.into_tuple().unwrap();
            assert_eq!(back.len(), tuple.len());
            for (name, value) in shape.columns.iter().zip(Tuple::from_bytes(&tuple).values()) {
                let index = names.iter().position(|other| other == name).unwrap();
                assert!(Tuple::from_bytes(&back).values().nth(index) == Some(value));
            }
        }
    }

    #[test]
    fn headers_survive_the_table_byte_for_byte_and_in_order() {
        let headers = vec![
            entry("b", Some(b"text")),
            entry("€", Some("€é".as_bytes())),
            entry("a", None),
            entry("a", Some(b"")),
            entry("c", Some(&[0xff, 0, 1])),
            entry("d", Some(b"nul \0 inside")),
            entry("nul \0 in the name", None),
            entry("e", Some(br#"{"base64": "eA=="}"#)),
        ];
        let json = headers_to_json(&headers);
        assert!(
            !json.to_string().contains("\\u0000"),
            "jsonb refuses {json}"
        );
        assert_eq!(headers_from_json(&json).unwrap(), headers);
        let ascii = as_ascii(json);
        assert!(ascii.to_string().is_ascii());
        assert_eq!(headers_from_json(&ascii).unwrap(), headers);
        for wrong in [
            json!({}),
            json!([["a"]]),
            json!([[1, "x"]]),
            json!([["a", {"base64": "?"}]]),
        ] {
            assert!(headers_from_json(&wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_reason_of_a_replay_stands_behind_the_position_once() {
        let names = |stored: &[Header], with_position| {
            let mut headers = Headers::default();
            put_headers(stored, "dead-letter", with_position, None, &mut headers);
            let text = |(name, value): (&[u8], Option<&[u8]>)| {
                let value = String::from_utf8_lossy(value.unwrap_or(b"-"));
                format!("{}={value}", String::from_utf8_lossy(name))
            };
            headers.iter().map(text).collect::<Vec<_>>().join(" ")
        };
        let stored = [
            entry("event_id", Some(b"e")),
            entry("wal_position", Some(b"0/1:1")),
            entry("x", None),
        ];
        assert_eq!(
            names(&stored, true),
            "event_id=e wal_position=0/1:1 walpost_replay=dead-letter x=-"
        );
        assert_eq!(
            names(&stored, false),
            "event_id=e walpost_replay=dead-letter x=-"
        );
        let of_the_table = [entry("walpost_replay", Some(b"recover")), entry("x", None)];
        assert_eq!(names(&of_the_table, true), "walpost_replay=dead-letter x=-");
        assert_eq!(names(&[], true), "walpost_replay=dead-letter");
    }

    #[test]
    fn a_raw_row_that_an_operator_edited_has_the_right_bytes_or_is_refused() {
        let tuple = |marker: Value, long: &'static str| {
            let (columns, long) = (json!({ "a": null, "b": marker }), Some(long.into()));
            Raw { columns, long }.into_tuple().map(|(_, tuple)| tuple)
        };
        let expected = Ok(b"\0\x02nt\0\0\0\x02bb".to_vec());
        let second = json!({ IN_PAYLOAD: 2, AT: 8, OF: 10 });
        assert_eq!(tuple(second.clone(), "aaa.....bb"), expected);
        assert_eq!(tuple(second, "a longer payload"), Err(MISMATCH.into()));
        assert_eq!(
            tuple(json!({ IN_PAYLOAD: 9, AT: 0, OF: 9 }), "bb"),
            expected
        );
    }
}
