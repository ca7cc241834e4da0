//! A record's headers, in order, in two buffers that are used again for every row; and the JSON
//! column's entries, spread into them.

use std::{fmt, ops::Range};

use serde::{
    Deserialize,
    de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor},
};
use serde_json::value::RawValue;

use super::row::Unmappable;

/// Names and values in the order in which they are sent.
#[derive(Default)]
pub struct Headers {
    text: Vec<u8>,
    entries: Vec<(Range<usize>, Option<Range<usize>>)>,
    /// How many of them, the first ones, are walpost's own.
    built_in: usize,
}

impl Headers {
    pub fn clear(&mut self) {
        self.text.clear();
        self.entries.clear();
        self.built_in = 0;
    }

    /// Those that follow are the event's.
    pub fn end_built_in(&mut self) {
        self.built_in = self.entries.len();
    }

    /// One more of walpost's own, before the event's.
    pub fn insert_built_in(&mut self, name: &str, value: impl FnOnce(&mut Vec<u8>)) {
        self.push_with(|to| to.extend(name.as_bytes()), value);
        self.entries[self.built_in..].rotate_right(1);
        self.built_in += 1;
    }

    pub fn push(&mut self, name: &str, value: &[u8]) {
        self.push_entry(name, Some(value));
    }

    /// A header whose name and value are written by the caller.
    pub fn push_with(&mut self, name: impl FnOnce(&mut Vec<u8>), value: impl FnOnce(&mut Vec<u8>)) {
        let start = self.text.len();
        name(&mut self.text);
        let middle = self.text.len();
        value(&mut self.text);
        let end = self.text.len();
        self.entries.push((start..middle, Some(middle..end)));
    }

    /// Takes the last header away if its name is one of these; `true`: it was.
    pub fn pop_if(&mut self, is_one: impl Fn(&[u8]) -> bool) -> bool {
        let is_last = |(name, _): &mut (Range<usize>, _)| is_one(&self.text[name.clone()]);
        let popped = self.entries.pop_if(is_last);
        if let Some((name, _)) = &popped {
            self.text.truncate(name.start);
        }
        popped.is_some()
    }

    /// The value of the first header of this name that has one.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.iter()
            .find_map(|(known, value)| value.filter(|_| known == name.as_bytes()))
    }

    /// `None` is a null header.
    #[inline]
    pub fn push_entry(&mut self, name: &str, value: Option<&[u8]>) {
        let name = self.append(name.as_bytes());
        let value = value.map(|value| self.append(value));
        self.entries.push((name, value));
    }

    fn append(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.text.len();
        self.text.extend_from_slice(bytes);
        start..self.text.len()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Name and value; a null header has no value, an empty one has an empty value.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let bytes = |range: &Range<usize>| &self.text[range.clone()];
        self.entries
            .iter()
            .map(move |(name, value)| (bytes(name), value.as_ref().map(bytes)))
    }

    /// One header per entry of a JSON object, or per object with `key` and `value` in a list, in
    /// stored order: a string as its text, null as a null header, all else as its JSON text.
    /// Returns how many were dropped for a name that is built in.
    pub fn spread(
        &mut self,
        json: &[u8],
        is_built_in: impl Fn(&[u8]) -> bool,
    ) -> Result<u64, Unmappable> {
        let (text, entries) = (self.text.len(), self.entries.len());
        if let Some(dropped) = self.spread_plain(json, &is_built_in) {
            return Ok(dropped);
        }
        self.text.truncate(text);
        self.entries.truncate(entries);
        self.spread_any(json, is_built_in)
    }

    /// Spreads the usual column in a fifth of the parser's instructions: an object of strings in
    /// ASCII without escapes. The headers are ranges in one copy of it. `None`: it is something else.
    fn spread_plain(&mut self, json: &[u8], is_built_in: impl Fn(&[u8]) -> bool) -> Option<u64> {
        let base = self.append(json).start;
        let shifted = |range: Range<usize>| base + range.start..base + range.end;
        let (mut at, mut before, mut dropped) = (0, b'{', 0);
        while json.get(at) != Some(&b'}') || at == 0 {
            let name = plain_string(json, at, before)?;
            let value = plain_string(json, name.end + 1, b':')?;
            (at, before) = (value.end + 1, b',');
            match is_built_in(&json[name.clone()]) {
                true => dropped += 1,
                false => self.entries.push((shifted(name), Some(shifted(value)))),
            }
        }
        (at + 1 == json.len()).then_some(dropped)
    }

    fn spread_any(
        &mut self,
        json: &[u8],
        is_built_in: impl Fn(&[u8]) -> bool,
    ) -> Result<u64, Unmappable> {
        let mut parser = serde_json::Deserializer::from_slice(json);
        let spread = parser
            .deserialize_any(Entries(self, is_built_in))
            .and_then(|n| parser.end().map(|()| n));
        // The parser's message may quote the value; its place in the text says enough.
        spread.or_else(|error| {
            // What libraries write for an event without headers.
            if matches!(json.trim_ascii(), b"" | b"null") {
                return Ok(0);
            }
            let object = json.trim_ascii_start().first() == Some(&b'{');
            let text = if object {
                format!("headers is not valid JSON at byte {}", error.column())
            } else {
                "headers is not a JSON object, nor a list of objects with `key` and `value`"
                    .to_owned()
            };
            Err(Unmappable::new("headers_not_an_object", text))
        })
    }
}

/// Finds the text of the string that follows `before` at `at` and at most one blank, if no byte of
/// it needs decoding or checking.
#[inline]
fn plain_string(json: &[u8], at: usize, before: u8) -> Option<Range<usize>> {
    let start = match *json.get(at..)? {
        [first, b'"', ..] if first == before => at + 2,
        [first, b' ', b'"', ..] if first == before => at + 3,
        _ => return None,
    };
    let is_special = |b: &u8| matches!(b, b'"' | b'\\' | ..b' ' | 0x80..);
    let end = start + json[start..].iter().position(is_special)?;
    (json[end] == b'"').then_some(start..end)
}

/// The trace's id in header `traceparent`: 32 hexadecimal digits.
/// <https://www.w3.org/TR/trace-context/#traceparent-header-field-values>
pub fn trace_id(headers: &Headers) -> Option<&str> {
    let parent = std::str::from_utf8(headers.get("traceparent")?).ok()?;
    let mut parts = parent.split('-');
    let digits = |text: &str, count: usize| {
        let legal = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        text.len() == count && text.bytes().all(legal)
    };
    let (version, id, span) = (parts.next()?, parts.next()?, parts.next()?);
    (digits(version, 2) && digits(id, 32) && digits(span, 16)).then_some(id)
}

struct Entries<'h, F>(&'h mut Headers, F);

impl<F> Entries<'_, F>
where
    F: Fn(&[u8]) -> bool,
{
    /// Adds the header whose name was appended last. Returns 1 if it is dropped instead.
    fn add<E: Error>(&mut self, name: Range<usize>, value: &RawValue) -> Result<u64, E> {
        if (self.1)(&self.0.text[name.clone()]) {
            self.0.text.truncate(name.start);
            return Ok(1);
        }
        let value = match value.get().as_bytes() {
            [b'n', ..] => None,
            [b'"', ..] => Some(Append(self.0).string(value)?),
            other => Some(self.0.append(other)),
        };
        self.0.entries.push((name, value));
        Ok(0)
    }
}

/// An element of a list of headers. Any other field would be lost, so it is refused.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Pair<'a> {
    #[serde(borrow)]
    key: &'a RawValue,
    #[serde(borrow)]
    value: &'a RawValue,
}

impl<'de, F: Fn(&[u8]) -> bool> Visitor<'de> for Entries<'_, F> {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object, or a list of objects with `key` and `value`")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<u64, A::Error> {
        let mut dropped = 0;
        while let Some(name) = map.next_key_seed(Append(self.0))? {
            dropped += self.add::<A::Error>(name, map.next_value()?)?;
        }
        Ok(dropped)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<u64, A::Error> {
        let mut dropped = 0;
        while let Some(element) = list.next_element::<&RawValue>()? {
            // The derived parser would also take a list of two elements.
            let object = Some(element.get()).filter(|text| text.starts_with('{'));
            let pair = serde_json::from_str(object.unwrap_or_default());
            let Pair { key, value } = pair.map_err(A::Error::custom)?;
            let name = Append(self.0).string::<A::Error>(key)?;
            dropped += self.add::<A::Error>(name, value)?;
        }
        Ok(dropped)
    }
}

/// Appends a JSON string's text to the buffer, without a string of its own. Type json may hold half of a surrogate pair, which is
/// no character: its bytes are appended.
struct Append<'h>(&'h mut Headers);

impl Append<'_> {
    fn string<E: Error>(self, json: &RawValue) -> Result<Range<usize>, E> {
        let mut parser = serde_json::Deserializer::from_str(json.get());
        self.deserialize(&mut parser).map_err(E::custom)
    }
}

impl<'de> DeserializeSeed<'de> for Append<'_> {
    type Value = Range<usize>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_bytes(self)
    }
}

impl Visitor<'_> for Append<'_> {
    type Value = Range<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(self.0.append(text.as_bytes()))
    }

    fn visit_bytes<E>(self, text: &[u8]) -> Result<Self::Value, E> {
        Ok(self.0.append(text))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_list_of_pairs_gives_headers_in_its_order() {
        let spread = |json: &str| {
            let mut headers = Headers::default();
            let dropped = headers.spread(json.as_bytes(), |name| name == b"id").ok()?;
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let pairs = headers
                .iter()
                .map(|(name, value)| (text(name), value.map(text)));
            Some(format!("{:?} {dropped}", Vec::from_iter(pairs)))
        };
        let list = r#" [{"key": "z", "value": "\u00e9"}, {"value": 1, "key": "z"}, {"key": "id", "value": "x"}, {"key": "a", "value": null}]"#;
        let expected = r#"[("z", Some("é")), ("z", Some("1")), ("a", None)] 1"#;
        assert_eq!(spread(list).as_deref(), Some(expected));
        for other in [
            "[] x",
            "[1]",
            r#"[["a", "b"]]"#,
            r#"[{"key": "a"}]"#,
            r#"[{"key": 1, "value": "b"}]"#,
            r#"[{"key": "a", "value": "b", "more": 1}]"#,
        ] {
            assert_eq!(spread(other), None, "{other}");
        }
    }

    use super::*;

    type Spread = (Vec<(String, Option<String>)>, u64);

    fn spread(json: &str) -> Result<Spread, Unmappable> {
        let mut headers = Headers::default();
        let built_in = ["event_id", "wal_position"];
        let dropped = headers.spread(json.as_bytes(), |name| {
            built_in.iter().any(|known| known.as_bytes() == name)
        })?;
        let text = |b: &[u8]| String::from_utf8(b.to_vec()).unwrap();
        Ok((
            headers
                .iter()
                .map(|(n, v)| (text(n), v.map(text)))
                .collect(),
            dropped,
        ))
    }

    #[test]
    fn entries_keep_their_order_and_their_text() {
        let json = r#"{"z": "a b", "nil": null, "": "", "n": 12.50, "t": true,
            "o": {"z": [1, 2.0],  "a": null}, "é": "漢", "q": "a\"\u00e9", "z": "again"}"#;
        let expected = [
            ("z", Some("a b")),
            ("nil", None),
            ("", Some("")),
            ("n", Some("12.50")),
            ("t", Some("true")),
            ("o", Some(r#"{"z": [1, 2.0],  "a": null}"#)),
            ("é", Some("漢")),
            ("q", Some("a\"é")),
            ("z", Some("again")),
        ];
        let expected: Vec<_> = expected
            .iter()
            .map(|(n, v)| ((*n).to_owned(), v.map(str::to_owned)))
            .collect();
        assert_eq!(spread(json), Ok((expected, 0)));
    }

    #[test]
    fn the_short_way_gives_what_the_parser_gives() {
        let is_built_in = |name: &[u8]| name == b"id";
        let compare = |json: &[u8]| {
            let (mut short, mut parsed) = (Headers::default(), Headers::default());
            let result = short.spread(json, is_built_in);
            assert_eq!(result, parsed.spread_any(json, is_built_in), "{json:?}");
            assert!(short.iter().eq(parsed.iter()), "{json:?}");
        };
        let plain = br#"{"a": "b c", "id": "7","":""}"#;
        assert_eq!(Headers::default().spread_plain(plain, is_built_in), Some(1));
        for at in 0..plain.len() {
            compare(&plain[..at]);
            compare(&[&plain[..at], &plain[at + 1..]].concat());
            for byte in 0..=u8::MAX {
                compare(&[&plain[..at], &[byte], &plain[at + 1..]].concat());
                compare(&[&plain[..=at], &[byte], &plain[at + 1..]].concat());
            }
        }
    }

    #[test]
    fn half_of_a_surrogate_pair_is_no_reason_to_keep_an_event_back() {
        let mut headers = Headers::default();
        let spread = headers.spread(br#"{"a": "x\ud800", "b": "y"}"#, |_| false);
        assert_eq!(spread, Ok(0));
        assert!(
            headers
                .get("a")
                .is_some_and(|value| value.starts_with(b"x"))
        );
        assert_eq!(headers.get("b"), Some(&b"y"[..]));
    }

    #[test]
    fn built_in_names_are_dropped_and_counted() {
        let json = r#"{"event_id": "x", "mine": "y", "wal\u005fposition": null}"#;
        assert_eq!(
            spread(json),
            Ok((vec![("mine".into(), Some("y".into()))], 2))
        );
    }

    #[test]
    fn the_trace_id_is_that_of_a_well_formed_traceparent() {
        let id = "0af7651916cd43dd8448eb211c80319c";
        for (parent, expected) in [
            (Some(format!("00-{id}-b7ad6b7169203331-01")), Some(id)),
            (Some(format!("00-{id}-b7ad6b71-01")), None),
            (
                Some(format!("00-{}-b7ad6b7169203331-01", id.to_uppercase())),
                None,
            ),
            (Some("x".into()), None),
            (None, None),
        ] {
            let mut headers = Headers::default();
            headers.push_entry("traceparent", None);
            if let Some(parent) = &parent {
                headers.push("traceparent", parent.as_bytes());
            }
            assert_eq!(trace_id(&headers), expected, "{parent:?}");
        }
    }

    #[test]
    fn a_blank_text_null_or_an_empty_list_has_no_entries() {
        for json in ["", " \n", "null", "[]", " [ ] "] {
            assert_eq!(spread(json), Ok((Vec::new(), 0)));
        }
    }

    #[test]
    fn what_is_no_object_is_told_without_showing_it() {
        for bad in ["[1, 2]", "\"secret\"", "7", "{\"secret\": ", "{\"a\": 1} x"] {
            let error = spread(bad).unwrap_err();
            assert_eq!(error.code, "headers_not_an_object");
            assert!(!error.text.contains("secret"), "{error}");
        }
    }
}
