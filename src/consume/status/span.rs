//! The OpenTelemetry span of one event in one call of a handler. Its parent is the record's header
//! `traceparent`, so the call appears in the trace of the transaction that produced the event.

use std::time::Instant;

use jiff::Timestamp;

use crate::{
    consume::core::ConsumerRecord,
    core::record::span::{Operation, Parent, Span, TracedEvent},
    observe::spans,
};

pub struct HandlerSpan {
    event: TracedEvent,
    operation: Operation,
    /// The id of this span, as in `operation`.
    id: u64,
    began: Instant,
}

impl HandlerSpan {
    /// Returns `None` unless tracing is on and the record is sampled. `source`: its topic or queue.
    pub fn begin(consumer: &str, source: &str, record: &ConsumerRecord) -> Option<HandlerSpan> {
        if !spans::is_on() {
            return None;
        }
        let parent = Parent::if_sampled(record.header("traceparent")?.as_bytes())?;
        let state = record.header("tracestate").map(str::as_bytes);
        // W3C Trace Context forbids a span id of 0.
        let id = rand::random_range(1..=u64::MAX);
        Some(HandlerSpan {
            event: TracedEvent::new(parent, state, source, &record.event_id),
            operation: Operation::Process {
                span_id: id,
                consumer: consumer.to_owned(),
                partition: record.partition,
                offset: record.offset,
            },
            id,
            began: Instant::now(),
        })
    }

    /// Returns the header that puts the spans of an HTTP handler under this one.
    pub fn traceparent(&self) -> String {
        self.event.parent.header_for(self.id)
    }

    /// Exports the span. `error_code` is `None` if the call succeeded.
    pub fn end(self, error_code: Option<&str>) {
        spans::export(Span {
            event: self.event,
            operation: self.operation,
            end: Timestamp::now(),
            duration: self.began.elapsed(),
            error_code: error_code.map(str::to_owned),
        });
    }
}
