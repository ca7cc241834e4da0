//! A serialized trace context: `java.util.Properties` text, as tracers for Debezium write it into a
//! column, to headers.

use super::headers::Headers;
use crate::base::properties::{logical_line, split, unescape};

/// <https://www.w3.org/TR/trace-context/>
pub const NAMES: [&[u8]; 2] = [b"traceparent", b"tracestate"];

/// One header for each property. Returns how many were dropped for a name that is built in.
pub fn spread(properties: &str, headers: &mut Headers, is_built_in: impl Fn(&[u8]) -> bool) -> u64 {
    let mut dropped = 0;
    let mut rest = properties;
    while !rest.is_empty() {
        let (line, after) = logical_line(rest);
        rest = after;
        let line = line.trim_start_matches([' ', '\t', '\x0c']);
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        let (name, value) = split(line);
        // A damaged trace context must not hold its event back, so a malformed escape stays as it is.
        headers.push_with(|to| _ = unescape(name, to), |to| _ = unescape(value, to));
        dropped += u64::from(headers.pop_if(&is_built_in));
    }
    dropped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_become_headers() {
        let text = "#Fri Feb 29 12:34:56 UTC 2024\n! note\n\ntraceparent=00-aa-bb-01\r\n tracestate : a\\=b\\:c\n\
                    event\\u005fid=x\nuber-trace-id 5%3A1\nempty=\nlone\nlong=a\\\n    b\nuni=\\u00e9\\t\\\\";
        let mut headers = Headers::default();
        let dropped = spread(text, &mut headers, |name| name == b"event_id");
        assert_eq!(dropped, 1);
        let found: Vec<_> = headers
            .iter()
            .map(|(n, v)| {
                let text = |b: &[u8]| String::from_utf8(b.to_vec()).unwrap();
                (text(n), text(v.unwrap()))
            })
            .collect();
        let expected = [
            ("traceparent", "00-aa-bb-01"),
            ("tracestate", "a=b:c"),
            ("uber-trace-id", "5%3A1"),
            ("empty", ""),
            ("lone", ""),
            ("long", "ab"),
            ("uni", "é\t\\"),
        ];
        let expected: Vec<_> = expected
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect();
        assert_eq!(found, expected);
    }

    /// Any text is read without a panic, and survives as a name and a value that Java has escaped.
    #[test]
    fn fuzz_trace_properties() {
        let seeds = [
            "a = b\\\r\n  c\n!d\ne\\:f\\u00e9",
            "baggage=😀",
            r"a=\ud83d\u0041\ude00\u12",
        ];
        crate::base::fuzz_tests::fuzz_text(&seeds, |text| {
            spread(text, &mut Headers::default(), |_| false);
            let escape = |unit| match u8::try_from(unit).map(char::from) {
                Ok(c @ (' ' | '\\' | '=' | ':' | '#' | '!')) => format!("\\{c}"),
                Ok(c @ '"'..='~') => c.to_string(),
                _ => format!("\\u{unit:04X}"),
            };
            let escaped: String = text.encode_utf16().map(escape).collect();
            let mut headers = Headers::default();
            spread(
                &format!("# C:\\\n{escaped}={escaped}\n"),
                &mut headers,
                |_| false,
            );
            let text = text.as_bytes();
            assert_eq!(headers.iter().collect::<Vec<_>>(), [(text, Some(text))]);
        });
    }
}
