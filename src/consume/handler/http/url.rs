//! Parses `consumer.url`, and fills its placeholders from a record: `/orders/{key}` becomes `/orders/7`.
//! Only path and query can have placeholders. Values are percent-encoded, so none adds a segment or a parameter.

use std::borrow::Cow;

use anyhow::bail;
use axum::http::Uri;
use percent_encoding::percent_encode;

use crate::{
    base::uri::RESERVED,
    consume::{core::ConsumerRecord, event::attribute::Attribute},
};

/// In bytes, with the values. Common servers refuse a longer request line.
const LONGEST: usize = 8000;

pub struct UrlTemplate {
    /// Each placeholder with the text before it.
    placeholders: Vec<(String, Placeholder)>,
    /// The text after the last one.
    end: String,
    /// Names in braces that are no placeholders, and may be misspelled ones.
    unknown_names: Vec<String>,
}

struct Placeholder {
    name: String,
    value: PlaceholderValue,
    /// `false`: it is in the query.
    is_in_path: bool,
}

enum PlaceholderValue {
    Id,
    Type,
    Key,
    /// A header, as in `{header.NAME}`, or a field of the JSON value, as in `{payload->FIELD}`. A header that is
    /// named like the path takes precedence over the field.
    Attribute(Attribute),
}

impl UrlTemplate {
    /// Braces around anything but a placeholder, such as JSON in a query, are plain text.
    pub fn parse(template: &str) -> Self {
        let (mut placeholders, mut unknown_names, mut done) = (Vec::new(), Vec::new(), 0);
        for (start, _) in template.match_indices('{') {
            let inner = template[start + 1..].split_once('}');
            let Some((name, _)) = inner.filter(|(name, _)| is_name(name)) else {
                continue;
            };
            let Some(value) = PlaceholderValue::named(name) else {
                unknown_names.push(name.to_owned());
                continue;
            };
            let placeholder = Placeholder {
                name: name.to_owned(),
                value,
                is_in_path: !template[..start].contains('?'),
            };
            placeholders.push((template[done..start].to_owned(), placeholder));
            done = start + name.len() + 2;
        }
        UrlTemplate {
            placeholders,
            end: template[done..].to_owned(),
            unknown_names,
        }
    }

    pub fn unknown_names(&self) -> &[String] {
        &self.unknown_names
    }

    /// Returns the path and query with `*` for each placeholder.
    pub fn outline(&self) -> String {
        let parts = self
            .placeholders
            .iter()
            .flat_map(|(before, _)| [before.as_str(), "*"]);
        parts.chain([self.end.as_str()]).collect()
    }

    /// Returns the path and query for this record, or why it has none.
    pub fn expand(&self, record: &ConsumerRecord) -> Result<Cow<'_, str>, String> {
        if self.placeholders.is_empty() {
            return Ok(Cow::Borrowed(&self.end));
        }
        let mut target = String::new();
        for (before, placeholder) in &self.placeholders {
            let name = &placeholder.name;
            let Some(value) = placeholder
                .value
                .read(record)
                .filter(|value| !value.is_empty())
            else {
                return Err(format!(
                    "the record has no value for {{{name}}} in consumer.url"
                ));
            };
            // Servers resolve these segments even if they are percent-encoded.
            if placeholder.is_in_path && matches!(&*value, b"." | b"..") {
                return Err(format!(
                    "the value for {{{name}}} is `.` or `..`, which would change the path of consumer.url"
                ));
            }
            target.push_str(before);
            target.extend(percent_encode(&value, RESERVED));
        }
        target.push_str(&self.end);
        if target.len() > LONGEST {
            return Err(format!(
                "with the record's values consumer.url is longer than {LONGEST} bytes"
            ));
        }
        Ok(Cow::Owned(target))
    }
}

impl PlaceholderValue {
    fn named(name: &str) -> Option<Self> {
        let header = name.strip_prefix("header.").filter(|name| !name.is_empty());
        // `Attribute` takes a name such as `payload->shop` as a path into the value, and any other as a header. It
        // does not see the prefix, so `{header.payload->shop}` means the same as `{payload->shop}`.
        let attribute = Attribute::new(header.unwrap_or(name));
        Some(match name {
            "id" => PlaceholderValue::Id,
            "type" => PlaceholderValue::Type,
            "key" => PlaceholderValue::Key,
            _ if header.is_some() || attribute.is_in_payload() => {
                PlaceholderValue::Attribute(attribute)
            }
            _ => return None,
        })
    }

    fn read<'a>(&self, record: &'a ConsumerRecord) -> Option<Cow<'a, [u8]>> {
        Some(match self {
            PlaceholderValue::Id => Cow::Borrowed(record.event_id.as_bytes()),
            PlaceholderValue::Type => Cow::Borrowed(record.event_type.as_ref()?.as_bytes()),
            PlaceholderValue::Key => Cow::Borrowed(record.key.as_deref()?),
            PlaceholderValue::Attribute(attribute) => {
                Cow::Owned(attribute.read(record)?.as_bytes().to_vec())
            }
        })
    }
}

/// Whether the text in braces can be a placeholder's name. `-`, `>` and `'` occur in paths into the value.
fn is_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || "_-.>'".contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}

/// Returns the URL with `*` for each placeholder, and the template of its path and query.
pub fn parse_url(text: &str) -> anyhow::Result<(Uri, UrlTemplate)> {
    let after_scheme = text.split_once("://").map_or(text, |(_, rest)| rest);
    let authority = after_scheme
        .split(['/', '?', '#'])
        .next()
        .unwrap_or_default();
    if authority.contains('{') {
        bail!("the host and the port cannot have a placeholder: move it to the path or the query");
    }
    let (origin, rest) = text.split_at(text.len() - after_scheme.len() + authority.len());
    let template = rest.split('#').next().unwrap_or_default();
    let slash = if template.starts_with('/') { "" } else { "/" };
    let target = UrlTemplate::parse(&format!("{slash}{template}"));
    let url: Uri = format!("{origin}{}", target.outline()).parse()?;
    if !matches!(url.scheme_str(), Some("http" | "https")) || url.host().is_none() {
        bail!("write it as \"http://localhost:8080/events\"");
    }
    if url
        .authority()
        .is_some_and(|all| all.as_str().contains('@'))
    {
        bail!(
            "a user or password in the URL is not sent: leave them out, and set the header authorization with consumer.header_files"
        );
    }
    Ok((url, target))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(template: &str, key: &[u8]) -> Result<String, String> {
        let record = ConsumerRecord {
            event_id: "e 1".into(),
            key: Some(key.to_vec()),
            headers: vec![("v".into(), Some("7".into()))],
            value: Some(r#"{"shop": "a&b=c"}"#.into()),
            ..ConsumerRecord::default()
        };
        UrlTemplate::parse(template)
            .expand(&record)
            .map(Cow::into_owned)
    }

    #[test]
    fn braces_that_are_no_placeholder_are_sent_as_they_are() {
        let template = "/{tenant}/{key}/%7Bkey%7D?a={header.}&b={payload}";
        let sent = "/{tenant}/k/%7Bkey%7D?a={header.}&b={payload}";
        assert_eq!(target(template, b"k").as_deref(), Ok(sent));
        let target = UrlTemplate::parse(template);
        assert_eq!(target.unknown_names(), ["tenant", "header.", "payload"]);
    }

    #[test]
    fn a_value_stays_within_its_segment_or_parameter() {
        for (template, key, expected) in [
            ("/a/{key}/b", &b"../x?y#z"[..], "/a/..%2Fx%3Fy%23z/b"),
            ("/{key}", b"/%2e\\;\r\n\xff", "/%2F%252e%5C%3B%0D%0A%FF"),
            ("/{key}", b"{id}", "/%7Bid%7D"),
            (
                "/{id}?v={header.v}&s={payload->shop}",
                b"",
                "/e%201?v=7&s=a%26b%3Dc",
            ),
            ("/a?k={key}", b"..", "/a?k=.."),
            ("/a?q={%22k%22:{key}}&e={}", b"1", "/a?q={%22k%22:1}&e={}"),
        ] {
            assert_eq!(target(template, key).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_value_that_would_name_another_resource_is_refused() {
        for (template, key, expected) in [
            ("/a/{key}", &b""[..], "no value for {key}"),
            ("/a/{type}", b"k", "no value for {type}"),
            ("/a?v={header.w}", b"k", "no value for {header.w}"),
            ("/a/{key}", b".", "would change the path"),
            ("/a/{key}?b", b"..", "would change the path"),
            ("/a/{key}", &[b' '; 3000], "longer than 8000 bytes"),
        ] {
            let error = target(template, key).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_path_and_query_have_placeholders() {
        let outline = |text| {
            parse_url(text)
                .map(|(url, _)| url.to_string())
                .map_err(|e| e.to_string())
        };
        for (text, expected) in [
            ("http://localhost", "http://localhost/"),
            ("http://localhost?a={key}#b", "http://localhost/?a=*"),
            ("https://[::1]:8/{payload->a}/b", "https://[::1]:8/*/b"),
        ] {
            assert_eq!(outline(text).as_deref(), Ok(expected));
        }
        for text in [
            "http://{key}.localhost/",
            "http://localhost{key}",
            "http://localhost:{key}/",
        ] {
            assert!(
                outline(text)
                    .unwrap_err()
                    .contains("cannot have a placeholder"),
                "{text}"
            );
        }
    }
}
