//! What the handler `http` calls: one POST for each event, over connections that are kept.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, bail};
use axum::http::{
    HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri,
    header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, RETRY_AFTER},
};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{
    body::Bytes,
    client::conn::http1::{SendRequest, handshake},
};
use hyper_util::rt::TokioIo;
use jiff::{Timestamp, fmt::rfc2822};
use openssl::ssl::{SslConnector, SslMethod};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use tokio::{net::TcpStream, time::timeout};
use tokio_openssl::SslStream;

use super::core::{Answer, Record};
use crate::{config, core::dead_letter::model::Fault};

/// Of an answer's body, in bytes: an error's text. A longer one ends the connection.
const LONGEST_ANSWER: usize = 64 << 10;

/// The library for HTTP panics at some more.
const MOST_HEADERS: usize = 10_000;

/// Of that text, in characters, in a dead letter.
const LONGEST_TEXT: usize = 1000;

/// What a header's value or name cannot have, and the sign itself.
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

type Connection = SendRequest<Full<Bytes>>;

pub struct Receiver {
    url: Uri,
    timeout: Duration,
    headers: HeaderMap,
    /// Headers whose values are in files, read for each call.
    header_files: BTreeMap<String, PathBuf>,
    idle: Mutex<Vec<Connection>>,
}

/// An answer, and how long the receiver wants to be left alone.
pub type Answered = (Answer, Option<Duration>);

impl Receiver {
    pub fn new(one: &config::Consumer) -> anyhow::Result<Receiver> {
        let mut headers = HeaderMap::new();
        for (name, value) in &one.headers {
            let what = || format!("consumer.headers.{name}");
            let value = HeaderValue::from_str(value).with_context(what)?;
            headers.insert(
                HeaderName::from_bytes(name.as_bytes()).with_context(what)?,
                value,
            );
        }
        for name in one.header_files.keys() {
            let name = HeaderName::from_bytes(name.as_bytes());
            name.context("consumer.header_files")?;
        }
        Ok(Receiver {
            // The error leaves the URL out: it may contain a secret.
            url: url(&one.url).context("consumer.url")?,
            timeout: one.timeout,
            headers,
            header_files: one.header_files.clone(),
            idle: Mutex::default(),
        })
    }

    /// Without what may be a secret.
    pub fn shown(&self) -> String {
        let host = self.url.host().unwrap_or_default();
        let port = self
            .url
            .port()
            .map_or_else(String::new, |port| format!(":{port}"));
        format!("receiver {host}{port}{}", self.url.path())
    }

    /// Whether something listens there.
    pub async fn reach(&self) -> anyhow::Result<()> {
        let reached = timeout(self.timeout, self.connect()).await;
        let error = match reached {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => "no answer".into(),
        };
        bail!(
            "{}: {error}; start it, or correct `consumer.url`",
            self.shown()
        )
    }

    /// Never fails: no answer is an answer, too.
    pub async fn call(&self, record: &Record) -> Answered {
        let passing = |code: &str, text: String| {
            let fault = Fault {
                class: "event",
                code: code.into(),
                text,
            };
            (Answer::Passing(fault), None)
        };
        if record.headers.len() > MOST_HEADERS {
            let fault = Fault {
                class: "event",
                code: "too_many_headers".into(),
                text: format!(
                    "{} headers, more than a request can have",
                    record.headers.len()
                ),
            };
            return (Answer::Refused(fault), None);
        }
        match timeout(self.timeout, self.ask(record)).await {
            Ok(Ok(answered)) => answered,
            Ok(Err(error)) => passing("no_answer", format!("{error:#}")),
            Err(_) => {
                let seconds = self.timeout.as_secs_f64();
                passing("timeout", format!("no answer within {seconds} s"))
            }
        }
    }

    async fn ask(&self, record: &Record) -> anyhow::Result<Answered> {
        let kept = || {
            self.idle
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .pop()
        };
        while let Some(mut connection) = kept() {
            // The receiver may have closed it meanwhile. Then the request was not sent, or is repeated with the same key.
            if connection.ready().await.is_ok()
                && let Ok(answered) = self.ask_over(connection, record).await
            {
                return Ok(answered);
            }
        }
        let connection = self.connect().await?;
        self.ask_over(connection, record).await
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let host = self.url.host().context("no host in the URL")?;
        let is_tls = self.url.scheme_str() == Some("https");
        let port = self.url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let name = host.trim_matches(['[', ']']);
        let stream = TcpStream::connect((name, port)).await;
        let stream = stream.with_context(|| format!("connect to {host}:{port}"))?;
        stream.set_nodelay(true)?;
        if !is_tls {
            return open(stream).await;
        }
        let settings = SslConnector::builder(SslMethod::tls_client())?.build();
        let ssl = settings.configure()?.into_ssl(name)?;
        let mut stream = SslStream::new(ssl, stream)?;
        let shaken = std::pin::Pin::new(&mut stream).connect().await;
        shaken.with_context(|| format!("TLS with {host}:{port}"))?;
        open(stream).await
    }

    async fn ask_over(&self, mut to: Connection, record: &Record) -> anyhow::Result<Answered> {
        let response = to.send_request(self.request(record)?).await?;
        let status = response.status();
        let pause = response.headers().get(RETRY_AFTER).and_then(pause);
        let body = Limited::new(response.into_body(), LONGEST_ANSWER)
            .collect()
            .await;
        // What is left of a longer one would be taken for the next answer.
        let text = match body {
            Ok(body) => {
                self.idle
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push(to);
                String::from_utf8_lossy(&body.to_bytes()).into_owned()
            }
            Err(_) => String::new(),
        };
        Ok((answer(status, &text), pause))
    }

    fn request(&self, record: &Record) -> anyhow::Result<Request<Full<Bytes>>> {
        let path = self.url.path_and_query().map_or("/", |path| path.as_str());
        let mut request = Request::post(path).body(Full::new(Bytes::new()))?;
        let headers = request.headers_mut();
        for (name, value) in &record.headers {
            let value = safe(value.as_deref().unwrap_or_default())?;
            match name.to_ascii_lowercase().as_str() {
                "content-type" => headers.insert(CONTENT_TYPE, value),
                "traceparent" => headers.insert("traceparent", value),
                "tracestate" => headers.insert("tracestate", value),
                // None of them poses as one that the receiver trusts.
                other => {
                    let other = percent_encode(other.as_bytes(), NOT_IN_NAME);
                    let name = format!("walpost-header-{other}");
                    headers.insert(HeaderName::from_bytes(name.as_bytes())?, value)
                }
            };
        }
        headers
            .entry(CONTENT_TYPE)
            .or_insert(HeaderValue::from_static("application/json"));
        headers.insert("idempotency-key", safe(record.event_id.as_bytes())?);
        if let Some(key) = &record.key {
            headers.insert("walpost-key", safe(key)?);
        }
        if let Some(event_type) = &record.event_type {
            headers.insert("walpost-event-type", safe(event_type.as_bytes())?);
        }
        let position = format!("{}/{}", record.partition, record.offset);
        headers.insert("walpost-position", position.parse()?);
        let host = self.url.authority().context("no host in the URL")?;
        headers.insert(HOST, host.as_str().parse()?);
        headers.extend(self.headers.clone());
        for (name, file) in &self.header_files {
            let text = std::fs::read_to_string(file).with_context(|| {
                format!("read consumer.header_files.{name} from {}", file.display())
            })?;
            let mut value = HeaderValue::from_str(text.trim_end_matches(['\r', '\n']))?;
            value.set_sensitive(true);
            headers.insert(HeaderName::from_bytes(name.as_bytes())?, value);
        }
        match &record.value {
            Some(value) => *request.body_mut() = Full::new(Bytes::from(value.clone())),
            None => {
                headers.insert("walpost-tombstone", HeaderValue::from_static("true"));
                headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
            }
        }
        Ok(request)
    }
}

async fn open<S>(stream: S) -> anyhow::Result<Connection>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    // It ends with the last request, or when the receiver closes it.
    tokio::spawn(connection);
    Ok(sender)
}

fn safe(bytes: &[u8]) -> anyhow::Result<HeaderValue> {
    Ok(percent_encode(bytes, UNSAFE).to_string().parse()?)
}

/// What a status says of the event.
fn answer(status: StatusCode, text: &str) -> Answer {
    if status.is_success() {
        return Answer::Done;
    }
    let text: String = text
        .chars()
        .filter(|c| *c != '\0')
        .take(LONGEST_TEXT)
        .collect();
    let fault = Fault {
        class: "event",
        code: status.as_u16().to_string(),
        text: match text.trim() {
            "" => status.canonical_reason().unwrap_or("no text").to_owned(),
            text => text.to_owned(),
        },
    };
    // Credentials, a path or a deployment may be wrong for a while: that is no event's fault.
    match status.as_u16() {
        401 | 403 | 404 | 408 | 425 | 429 | 500.. => Answer::Passing(fault),
        _ => Answer::Refused(fault),
    }
}

/// `Retry-After`: seconds, or a date.
fn pause(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds).min(LONGEST_PAUSE));
    }
    let at = rfc2822::parse(text).ok()?.timestamp();
    let pause = at.duration_since(Timestamp::now()).unsigned_abs();
    (at > Timestamp::now()).then(|| pause.min(LONGEST_PAUSE))
}

/// A receiver that asks for more is asked again after this.
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

/// A URL that can be called.
pub fn url(text: &str) -> anyhow::Result<Uri> {
    let url: Uri = text.parse()?;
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
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_means_applied_try_again_or_dead_letter() {
        let class = |status| match answer(StatusCode::from_u16(status).unwrap(), "") {
            Answer::Done => "done",
            Answer::Passing(_) => "passing",
            Answer::Refused(_) => "refused",
        };
        for (expected, statuses) in [
            ("done", &[200, 202, 204, 299][..]),
            ("passing", &[401, 403, 404, 408, 425, 429, 500, 503, 599]),
            ("refused", &[301, 304, 307, 400, 405, 409, 410, 422, 499]),
        ] {
            for status in statuses {
                assert_eq!(class(*status), expected, "{status}");
            }
        }
    }

    #[test]
    fn a_request_has_the_records_headers_encoded_and_none_poses_as_another() {
        let receiver = Receiver {
            url: url("http://localhost:8080/events").unwrap(),
            timeout: Duration::ZERO,
            headers: HeaderMap::new(),
            header_files: BTreeMap::new(),
            idle: Mutex::default(),
        };
        let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let headers = [
            ("Content-Type", "application/avro"),
            ("traceparent", trace),
            ("Authorization", "Bearer forged"),
            ("a b:", "one\r\ntwo"),
        ];
        let record = Record {
            event_id: "é".into(),
            key: Some(b"50% \xff\0".to_vec()),
            headers: headers
                .map(|(name, value)| (name.into(), Some(value.into())))
                .into(),
            ..Record::default()
        };
        let request = receiver.request(&record).unwrap();
        for (name, value) in [
            ("host", "localhost:8080"),
            ("content-type", "application/avro"),
            ("traceparent", trace),
            ("idempotency-key", "%C3%A9"),
            ("walpost-key", "50%25 %FF%00"),
            ("walpost-header-authorization", "Bearer forged"),
            ("walpost-header-a%20b%3a", "one%0D%0Atwo"),
        ] {
            assert_eq!(request.headers()[name], value, "{name}");
        }
        assert!(!request.headers().contains_key("authorization"));
    }
}
