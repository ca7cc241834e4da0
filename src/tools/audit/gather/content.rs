//! Digests a record's value and headers for `audit --values`, without the parts that its row does not decide.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use crate::{
    core::record::mapping::{Format, OCCURRED_AT, WAL_POSITION, WAL_TIMELINE, WALPOST_REPLAY},
    tools::audit::judge::{
        content::CONNECTOR_HEADERS,
        event::{ContentDigests, digest},
    },
};

/// These say when and why a record was sent. An event's time may be that of its commit, which no row has.
const IGNORED_HEADERS: [&str; 6] = [
    WAL_POSITION,
    WAL_TIMELINE,
    WALPOST_REPLAY,
    OCCURRED_AT,
    "walpost_time",
    "ce_time",
];

pub fn content_digests<'a>(
    format: Format,
    value: Option<&[u8]>,
    headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
) -> ContentDigests {
    let mut hasher = DefaultHasher::new();
    for (name, value) in headers {
        let is_ignored = IGNORED_HEADERS.iter().any(|it| it.as_bytes() == name);
        if !is_ignored && !name.starts_with(CONNECTOR_HEADERS) {
            (name, value).hash(&mut hasher);
        }
    }
    let parts = value.map(|value| around_time(format, value).unwrap_or([value, &[]]));
    ContentDigests {
        value: digest(parts).get() as u32,
        headers: hasher.finish() as u32,
    }
}

/// Returns the parts before and after the event's time, if the format puts that into the value.
fn around_time(format: Format, value: &[u8]) -> Option<[&[u8]; 2]> {
    let field: &[u8] = match format {
        Format::Envelope => b"\"occurred_at\":\"",
        Format::CloudeventsStructured => b"\"time\":\"",
        _ => return None,
    };
    let start = value.windows(field.len()).position(|it| it == field)? + field.len();
    let length = value[start..].iter().position(|byte| *byte == b'"')?;
    Some([&value[..start], &value[start + length..]])
}
