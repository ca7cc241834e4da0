//! A call of a handler whose effects are part of the partition's transaction: a function, or a table.

use std::time::Instant;

use super::{failure::OnFailure, function::call_function, table};
use crate::consume::{
    consumer::Target,
    core::{CallResult, ConsumerRecord, EventTimes, FunctionStore, SkippedInCall},
    store::{client::StoreError, connection::StoreConnection},
};

impl FunctionStore for StoreConnection {
    async fn call(&mut self, records: &[&ConsumerRecord]) -> Result<CallResult, StoreError> {
        call_and_record(self, records, OnFailure::UndoCall).await
    }

    async fn call_or_abort(
        &mut self,
        records: &[&ConsumerRecord],
    ) -> Result<CallResult, StoreError> {
        call_and_record(self, records, OnFailure::AbortTransaction).await
    }

    fn event_times(&self) -> EventTimes {
        self.last_call()
    }

    fn skipped(&self) -> &SkippedInCall {
        self.last_skipped()
    }

    fn halves_batches(&self) -> bool {
        matches!(self.client().consumer().target, Target::Table(_))
    }

    fn needs_new_session(&self) -> bool {
        self.is_outdated()
    }
}

/// Calls the handler, and records metrics and spans.
async fn call_and_record(
    store: &mut StoreConnection,
    records: &[&ConsumerRecord],
    on_failure: OnFailure,
) -> Result<CallResult, StoreError> {
    let consumer = store.client().consumer();
    let began = Instant::now();
    let spans = Vec::from_iter(records.iter().filter_map(|it| consumer.begin_span(it)));
    let result = match &consumer.target.clone() {
        Target::Function(name) => call_function(store, name, records, on_failure).await,
        Target::Table(target) => table::call(store, target, records, on_failure).await,
        Target::Service => unreachable!("handler http has another applier"),
    };
    // The metrics record each call's duration, and count those that must be made again.
    let needs_retry = matches!(result, Ok(CallResult::Transient(_)) | Err(_));
    store.client().consumer().calls.record(began, needs_retry);
    // Any event of a rejected batch may be the cause, so its spans are dropped. The applier repeats the
    // events in smaller calls, which get spans of their own.
    if records.len() == 1 || !matches!(result, Ok(CallResult::Permanent(_))) {
        let code = (result.as_ref()).map_or(Some("no_answer"), CallResult::error_code);
        spans.into_iter().for_each(|span| span.end(code));
    }
    result
}
