//! Builds the HTTP request for a record. The value becomes the body, and the event id `Idempotency-Key`.
//! The record's headers get the prefix `walpost-header-`, so that none can pose as `Authorization`.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::Context as _;
use axum::http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Uri,
    header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST},
};
use http_body_util::Full;
use hyper::body::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::{config, consume::core::ConsumerRecord, core::record::stored::Header, os::text_file};

/// The most headers that a record may have. `HeaderMap` panics if it grows much larger.
pub const MOST_HEADERS: usize = 10_000;

/// Only so many headers get aliases, which take room in the same map.
const MOST_ALIASED: usize = 1000;

/// The bytes that are percent-encoded in a header's value, and in its name.
const UNSAFE: &AsciiSet = &CONTROLS.add(b'%');
const NOT_IN_NAME: &AsciiSet = &UNSAFE
    .add(b' ')
    .add(b'"')
    .add(b'(')
    .add(b')')
    .add(b',')
    .add(b'/')
    .add(b':')
    .add(b';')
    .add(b'<')
    .add(b'=')
    .add(b'>')
    .add(b'?')
    .add(b'@')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'{')
    .add(b'}');

/// What the HTTP binding of CloudEvents encodes in an attribute.
const NOT_IN_ATTRIBUTE: &AsciiSet = &UNSAFE.add(b' ').add(b'"');

/// What all requests to a receiver have in common.
pub struct RequestBuilder {
    url: Uri,
    method: Method,
    /// The method for a record without a value.
    tombstone_method: Method,
    headers: HeaderMap,
    /// Headers whose values are in files, read for each call.
    header_files: BTreeMap<String, PathBuf>,
}

impl RequestBuilder {
    pub fn new(url: Uri, section: &config::Consumer) -> anyhow::Result<RequestBuilder> {
        let mut headers = HeaderMap::new();
        for (name, value) in &section.headers {
            let what = || format!("consumer.headers.{name}");
            let value = HeaderValue::from_str(value).with_context(what)?;
            headers.insert(
                HeaderName::from_bytes(name.as_bytes()).with_context(what)?,
                value,
            );
        }
        for name in section.header_files.keys() {
            let name = HeaderName::from_bytes(name.as_bytes());
            name.context("consumer.header_files")?;
        }
        Ok(RequestBuilder {
            url,
            method: method(section.method),
            tombstone_method: method(section.tombstone_method.or(section.method)),
            headers,
            header_files: section.header_files.clone(),
        })
    }

    /// Returns whether the record is a tombstone, or is sent with method DELETE.
    pub fn is_deletion(&self, record: &ConsumerRecord) -> bool {
        record.value.is_none() || self.method == Method::DELETE
    }

    /// `target`: the path and the query.
    pub fn build<'a>(
        &self,
        record: &'a ConsumerRecord,
        target: &str,
    ) -> anyhow::Result<Request<Full<Bytes>>> {
        let method = match record.value {
            Some(_) => &self.method,
            None => &self.tombstone_method,
        };
        let body = Bytes::from(record.value.clone().unwrap_or_default());
        let length = body.len();
        let mut request = Request::builder()
            .method(method)
            .uri(target)
            .body(Full::new(body))?;
        let headers = request.headers_mut();
        let lower = |(name, value): &'a Header| (name.to_ascii_lowercase(), value.as_deref());
        let of_record: Vec<_> = record.headers.iter().map(lower).collect();
        // Aliases first: where the record has a header of that very name, its value counts.
        for (name, value) in of_record.iter().take(MOST_ALIASED) {
            add_aliases(name, *value, headers)?;
        }
        for (name, value) in &of_record {
            add(name, *value, headers)?;
        }
        headers
            .entry(CONTENT_TYPE)
            .or_insert(HeaderValue::from_static("application/json"));
        // If another event has the same id, `stored_as` has a longer, unique name. With the id alone, the
        // receiver would drop this event as a duplicate.
        let name = record.stored_as.as_ref().unwrap_or(&record.event_id);
        headers.insert("idempotency-key", encoded(name.as_bytes(), UNSAFE)?);
        if let Some(key) = &record.key {
            headers.insert("walpost-key", encoded(key, UNSAFE)?);
        }
        if let Some(event_type) = &record.event_type {
            headers.insert(
                "walpost-event-type",
                encoded(event_type.as_bytes(), UNSAFE)?,
            );
        }
        let position = format!("{}/{}", record.partition, record.offset);
        headers.insert("walpost-position", position.parse()?);
        let host = self.url.authority().context("no host in the URL")?;
        headers.insert(HOST, host.as_str().parse()?);
        // Configured headers replace those of the same name above.
        headers.extend(self.headers.clone());
        for (name, file) in &self.header_files {
            let text = text_file::read(file).with_context(|| {
                format!("read consumer.header_files.{name} from {}", file.display())
            })?;
            let mut value = HeaderValue::from_str(text.trim_end_matches(['\r', '\n']))?;
            value.set_sensitive(true);
            headers.insert(HeaderName::from_bytes(name.as_bytes())?, value);
        }
        if record.value.is_none() {
            headers.insert("walpost-tombstone", HeaderValue::from_static("true"));
        }
        // hyper would leave this header out for an empty body.
        headers.insert(CONTENT_LENGTH, length.into());
        Ok(request)
    }
}

fn method(configured: Option<config::consumer::Method>) -> Method {
    use config::consumer::Method::{Delete, Patch, Post, Put};
    match configured {
        None | Some(Post) => Method::POST,
        Some(Put) => Method::PUT,
        Some(Patch) => Method::PATCH,
        Some(Delete) => Method::DELETE,
    }
}

/// Adds a header of the record, whose name is in lower case. The last one of a name counts.
fn add(name: &str, value: Option<&[u8]>, headers: &mut HeaderMap) -> anyhow::Result<()> {
    let value = value.unwrap_or_default();
    if !["content-type", "traceparent", "tracestate"].contains(&name) {
        // With the prefix none poses as a header that the receiver trusts.
        let name = percent_encode(name.as_bytes(), NOT_IN_NAME);
        let name: HeaderName = format!("walpost-header-{name}").parse()?;
        headers.insert(name, encoded(value, UNSAFE)?);
    } else if value.is_empty() {
        headers.remove(name);
    } else {
        // These are HTTP's own, and no receiver decodes them.
        headers.insert(name.parse::<HeaderName>()?, encoded(value, CONTROLS)?);
    }
    Ok(())
}

/// Adds the other names of a header of the record: nginx and gunicorn drop a header with `_` or `.`
/// in its name, and CloudEvents' `ce_id` of Kafka is `ce-id` over HTTP. OpenTelemetry reads `baggage`.
fn add_aliases(name: &str, value: Option<&[u8]>, headers: &mut HeaderMap) -> anyhow::Result<()> {
    let plain = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    if plain != name {
        let alias: HeaderName = format!("walpost-header-{plain}").parse()?;
        headers.insert(alias, encoded(value.unwrap_or_default(), UNSAFE)?);
    }
    // Baggage is percent-encoded already, so its `%` stays. Handlers may also read `walpost-header-baggage`.
    if name == "baggage" {
        match value.filter(|value| !value.is_empty()) {
            Some(value) => headers.insert("baggage", encoded(value, CONTROLS)?),
            None => headers.remove("baggage"),
        };
    }
    // A RabbitMQ message has its property `content_encoding` in this header.
    if name == "amqp_content_encoding"
        && let Some(coding) = value.and_then(content_coding)
    {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding));
    }
    // CloudEvents' HTTP binding forbids a header for the content type: `Content-Type` has it.
    if name.starts_with("ce_")
        && name != "ce_datacontenttype"
        && let Some(value) = value
    {
        headers.insert(
            plain.parse::<HeaderName>()?,
            encoded(value, NOT_IN_ATTRIBUTE)?,
        );
    }
    Ok(())
}

/// Returns the compression that AMQP's `content_encoding` names. Many clients write a charset there,
/// which a server would refuse, and Spring writes `gzip:UTF-8`.
fn content_coding(value: &[u8]) -> Option<&'static str> {
    let first = value.split(|byte| *byte == b':').next()?;
    let mut codings = ["gzip", "deflate", "br", "zstd"].into_iter();
    codings.find(|coding| first.eq_ignore_ascii_case(coding.as_bytes()))
}

fn encoded(bytes: &[u8], set: &'static AsciiSet) -> anyhow::Result<HeaderValue> {
    Ok(percent_encode(bytes, set).to_string().parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(headers: &[(&str, Option<&str>)], record: ConsumerRecord) -> HeaderMap {
        let requests = RequestBuilder {
            url: "http://localhost:8080/events".parse().unwrap(),
            method: Method::POST,
            tombstone_method: Method::POST,
            headers: HeaderMap::new(),
            header_files: BTreeMap::new(),
        };
        let header = |(name, value): &(&str, Option<&str>)| ((*name).into(), value.map(Into::into));
        let headers = headers.iter().map(header).collect();
        let request = requests.build(&ConsumerRecord { headers, ..record }, "/events");
        request.unwrap().into_parts().0.headers
    }

    #[test]
    fn a_request_has_the_records_headers_encoded_and_none_poses_as_another() {
        let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let headers = [
            ("Content-Type", Some("application/avro")),
            ("traceparent", Some(trace)),
            ("tracestate", Some("a=b%20c")),
            ("baggage", Some("tenant=a%20b")),
            ("Authorization", Some("Bearer forged")),
            ("a b:", Some("one\r\ntwo")),
        ];
        let record = ConsumerRecord {
            event_id: "é".into(),
            key: Some(b"50% \xff\0".to_vec()),
            ..ConsumerRecord::default()
        };
        let headers = request(&headers, record);
        for (name, value) in [
            ("host", "localhost:8080"),
            ("content-type", "application/avro"),
            ("traceparent", trace),
            ("tracestate", "a=b%20c"),
            ("baggage", "tenant=a%20b"),
            ("walpost-header-baggage", "tenant=a%2520b"),
            ("idempotency-key", "%C3%A9"),
            ("walpost-key", "50%25 %FF%00"),
            ("walpost-header-authorization", "Bearer forged"),
            ("walpost-header-a%20b%3a", "one%0D%0Atwo"),
        ] {
            assert_eq!(headers[name], value, "{name}");
        }
        assert!(!headers.contains_key("authorization"));
    }

    #[test]
    fn names_are_also_sent_as_proxies_and_cloudevents_need_them() {
        let headers = [
            ("aggregate_version", Some("7")),
            ("tenant.id", Some("north")),
            ("a-b", Some("its own")),
            ("a_b", Some("other")),
            ("ce_subject", Some("an order")),
            ("ce_time", None),
            ("ce_datacontenttype", Some("text/plain")),
        ];
        let headers = request(&headers, ConsumerRecord::default());
        for (name, value) in [
            ("walpost-header-aggregate_version", "7"),
            ("walpost-header-aggregate-version", "7"),
            ("walpost-header-tenant-id", "north"),
            ("walpost-header-a-b", "its own"),
            ("walpost-header-ce_subject", "an order"),
            ("ce-subject", "an%20order"),
        ] {
            assert_eq!(headers[name], value, "{name}");
        }
        assert!(!headers.contains_key("ce-time") && !headers.contains_key("ce-datacontenttype"));
    }

    #[test]
    fn a_compression_is_passed_on_and_a_charset_is_not() {
        let of = |value| {
            request(
                &[("amqp_content_encoding", Some(value))],
                ConsumerRecord::default(),
            )
        };
        assert_eq!(of("gzip")["content-encoding"], "gzip");
        assert_eq!(of("GZIP:UTF-8")["content-encoding"], "gzip");
        assert!(!of("utf-8").contains_key("content-encoding"));
    }

    #[test]
    fn an_empty_value_has_a_length_and_a_null_header_of_http_is_left_out() {
        let record = ConsumerRecord {
            value: Some(Vec::new()),
            ..ConsumerRecord::default()
        };
        let headers = request(&[("content-type", None), ("traceparent", None)], record);
        assert_eq!(headers["content-length"], "0");
        assert_eq!(headers["content-type"], "application/json");
        assert!(!headers.contains_key("traceparent") && !headers.contains_key("walpost-tombstone"));
    }
}
