//! Spans in OpenTelemetry's conventions for messaging, sent as OTLP over our HTTP client.
//! <https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/>

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response};
use opentelemetry::{
    InstrumentationScope, KeyValue,
    trace::{SpanContext, SpanKind, Status, TraceFlags},
};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_sdk::{
    Resource,
    resource::TelemetryResourceDetector,
    trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks},
};
use prost::Message as _;
use tokio::time::timeout;
use tracing::{info, warn};

use super::{Collector, variables::Settings};
use crate::{
    core::record::span::{Operation, Span},
    net::{
        http_client::{Client, ClientSettings},
        tls::TlsFiles,
    },
};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// In bytes. An answer has at most a number and a message.
const LONGEST_ANSWER: usize = 64 << 10;

pub(super) struct Otlp {
    exporter: opentelemetry_otlp::SpanExporter,
    transport: Arc<Transport>,
    scope: InstrumentationScope,
    is_rabbitmq: bool,
    address: String,
    timeout: Duration,
    /// The last batch lost spans, and the log has said so.
    is_failing: bool,
}

impl Otlp {
    pub fn new(settings: &Settings, is_rabbitmq: bool) -> anyhow::Result<Otlp> {
        let transport = Arc::new(Transport {
            client: Client::new(ClientSettings {
                tls: TlsFiles {
                    ca_file: settings.ca_file.clone(),
                    ..TlsFiles::default()
                },
                ..ClientSettings::default()
            }),
            last: Mutex::default(),
        });
        let mut exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_shared_http_client(transport.clone())
            .with_endpoint(settings.endpoint.to_string())
            .with_timeout(settings.timeout)
            .with_protocol(opentelemetry_otlp::Protocol::HttpBinary)
            .with_headers(settings.headers.clone())
            .build()?;
        let attributes = settings.attributes.iter().cloned();
        let mut resource = Resource::builder_empty()
            .with_service_name("walpost")
            .with_attribute(KeyValue::new("service.version", VERSION))
            .with_detector(Box::new(TelemetryResourceDetector))
            .with_attributes(attributes.map(|(key, value)| KeyValue::new(key, value)));
        if let Some(name) = &settings.service_name {
            resource = resource.with_service_name(name.clone());
        }
        exporter.set_resource(&resource.build());
        let scope = InstrumentationScope::builder("walpost").with_version(VERSION);
        Ok(Otlp {
            exporter,
            transport,
            scope: scope.build(),
            is_rabbitmq,
            address: settings.address().to_owned(),
            timeout: settings.timeout,
            is_failing: false,
        })
    }

    fn convert(&self, span: Span) -> SpanData {
        let event = span.event;
        let mut attributes = Vec::with_capacity(9);
        let (operation, span_kind, span_id) = match span.operation {
            Operation::Send => ("send", SpanKind::Producer, rand::random_range(1..=u64::MAX)),
            Operation::Process {
                span_id,
                consumer,
                partition,
                offset,
            } => {
                attributes.push(KeyValue::new("messaging.consumer.group.name", consumer));
                if !self.is_rabbitmq {
                    attributes.extend([
                        KeyValue::new("messaging.destination.partition.id", partition.to_string()),
                        KeyValue::new("messaging.kafka.offset", offset),
                    ]);
                }
                ("process", SpanKind::Consumer, span_id)
            }
        };
        let name = format!("{operation} {}", event.destination);
        let system = if self.is_rabbitmq {
            "rabbitmq"
        } else {
            "kafka"
        };
        attributes.extend([
            KeyValue::new("messaging.system", system),
            KeyValue::new("messaging.operation.name", operation),
            KeyValue::new("messaging.operation.type", operation),
        ]);
        let status = span.error_code.clone().map_or(Status::Unset, Status::error);
        let texts = [
            ("messaging.destination.name", event.destination),
            ("messaging.message.id", event.id),
            ("error.type", span.error_code.unwrap_or_default()),
        ];
        let known = texts.into_iter().filter(|(_, text)| !text.is_empty());
        attributes.extend(known.map(|(key, text)| KeyValue::new(key, text)));
        let parent = event.parent;
        let end_time = SystemTime::UNIX_EPOCH + span.end.as_duration().unsigned_abs();
        let (trace_id, flags) = (parent.trace_id.into(), TraceFlags::new(parent.flags));
        let state = event.state.parse().unwrap_or_default();
        SpanData {
            span_context: SpanContext::new(trace_id, span_id.into(), flags, false, state),
            parent_span_id: parent.span_id.into(),
            parent_span_is_remote: true,
            span_kind,
            name: name.trim_end().to_owned().into(),
            start_time: end_time.checked_sub(span.duration).unwrap_or(end_time),
            end_time,
            attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status,
            instrumentation_scope: self.scope.clone(),
        }
    }
}

impl Collector for Otlp {
    async fn send(&mut self, spans: Vec<Span>) -> u64 {
        let count = spans.len() as u64;
        let batch = spans.into_iter().map(|span| self.convert(span)).collect();
        let result = timeout(self.timeout, self.exporter.export(batch)).await;
        let (lost, cause) = match (result, self.transport.replace_last(None)) {
            (Ok(Ok(())), Some(Reply::Rejected(rejected))) => {
                let cause = format!("it rejected {rejected} of {count}; see its log");
                (rejected.min(count), cause)
            }
            (Ok(Ok(())), _) => (0, String::new()),
            (_, Some(Reply::Failed(cause))) => (count, cause),
            (Ok(Err(error)), _) => (count, error.to_string()),
            (Err(_), _) => (count, format!("no answer within {:?}", self.timeout)),
        };
        let address = &self.address;
        match (std::mem::replace(&mut self.is_failing, lost > 0), lost > 0) {
            (false, true) => warn!("spans for the collector at {address} are lost: {cause}"),
            (true, false) => info!("the collector at {address} accepts spans again"),
            _ => {}
        }
        count - lost
    }
}

/// What the exporter does not pass on: the cause of a failure, and a partial success. An answer's
/// text is never kept, because it may repeat a credential.
enum Reply {
    /// The number of spans.
    Rejected(u64),
    Failed(String),
}

struct Transport {
    client: Client,
    last: Mutex<Option<Reply>>,
}

impl Transport {
    fn replace_last(&self, reply: Option<Reply>) -> Option<Reply> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut last, reply)
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}

#[async_trait::async_trait]
impl HttpClient for Transport {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let sent = self.client.send(request.map(Full::new), LONGEST_ANSWER);
        let answer = sent.await.inspect_err(|error| {
            self.replace_last(Some(Reply::Failed(format!("{error:#}"))));
        })?;
        self.replace_last(if answer.status.is_success() {
            let body = ExportTraceServiceResponse::decode(answer.body.unwrap_or_default());
            let partial = body.ok().and_then(|body| body.partial_success);
            partial.map(|it| Reply::Rejected(it.rejected_spans.try_into().unwrap_or(0)))
        } else {
            Some(Reply::Failed(format!("it answered {}", answer.status)))
        });
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = answer.status;
        *response.headers_mut() = answer.headers;
        Ok(response)
    }
}
