//! Handler `sql`: calls the user's function with one `walpost.event` for each record, inside the
//! partition's transaction. The SQLSTATE decides whether a failure is transient or permanent.
//!
//! The call and its check of constraints run with the role's planner settings, and walpost's statements with their own.

use std::{
    borrow::Cow,
    time::{Instant, SystemTime},
};

use futures_util::future::join4;
use serde_json::{Map, Value};
use tokio_postgres::{
    Row,
    error::{Severity, SqlState},
};

use crate::{
    consume::{
        consumer::Target,
        core::{CallResult, ConsumerRecord, EventTimes, FunctionStore},
        store::{
            client::{PipelinedClient, StoreError},
            connection::StoreConnection,
            statement::{parameter, statement},
        },
    },
    core::{
        codec::schema_id,
        dead_letter::{messages::Fault, privacy::public},
        record::stored::headers_to_json,
    },
    postgres::client::{error::without_data, quote::table, script::sql_file},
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

    fn needs_new_session(&self) -> bool {
        self.is_outdated()
    }
}

#[derive(Clone, Copy, PartialEq)]
enum OnFailure {
    /// A savepoint surrounds the call, so the transaction can go on. That costs a transaction id.
    UndoCall,
    AbortTransaction,
}

/// Calls the function, and records metrics and spans.
async fn call_and_record(
    store: &mut StoreConnection,
    records: &[&ConsumerRecord],
    on_failure: OnFailure,
) -> Result<CallResult, StoreError> {
    let consumer = store.client().consumer();
    let began = Instant::now();
    let spans = Vec::from_iter(records.iter().filter_map(|it| consumer.begin_span(it)));
    let result = call_function(store, records, on_failure).await;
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

async fn call_function(
    store: &mut StoreConnection,
    records: &[&ConsumerRecord],
    on_failure: OnFailure,
) -> Result<CallResult, StoreError> {
    let client = store.client();
    let Target::Function(function) = &client.consumer().target else {
        unreachable!("only handler sql has a function");
    };
    let text = format!(
        sql_file!("consumer/function/call"),
        function = table(function)
    );
    let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
    let types: Vec<_> = records.iter().map(|record| &record.event_type).collect();
    let keys = Vec::from_iter(records.iter().map(|record| record.key.as_deref().map(key)));
    let times: Vec<_> = records.iter().map(|record| record.at).collect();
    let headers: Vec<_> = records.iter().map(|record| headers(record)).collect();
    let values: Vec<_> = records.iter().map(|record| &record.value).collect();
    let partitions: Vec<_> = records.iter().map(|record| record.partition).collect();
    let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
    let parameters = [
        parameter(&ids),
        parameter(&types),
        parameter(&keys),
        parameter(&times),
        parameter(&headers),
        parameter(&values),
        parameter(&partitions),
        parameter(&offsets),
    ];
    let raw = client.raw();
    let save = async {
        match on_failure {
            OnFailure::UndoCall => raw.client().batch_execute("SAVEPOINT walpost").await,
            OnFailure::AbortTransaction => Ok(()),
        }
    };
    // Deferred constraints are checked now, because at the commit their error would not show which call caused it.
    let check = match on_failure {
        OnFailure::UndoCall => sql_file!("consumer/function/check_constraints"),
        OnFailure::AbortTransaction => "SET CONSTRAINTS ALL IMMEDIATE",
    };
    let is_local = true;
    let planner = statement!("set_planner", is_local);
    // The statements share a round trip.
    let pipeline = join4(
        save,
        raw.send(&text, &parameters),
        raw.client().batch_execute(check),
        raw.send(planner.text, planner.parameters),
    );
    // Both the function and its deferred constraints may take up to `consumer.timeout`.
    let slow_statements = 2;
    let (saved, called, checked, set) = client.with_deadline(slow_statements, pipeline).await?;
    saved?;
    let error = match called.and_then(|rows| checked.map(|()| rows)) {
        Ok(rows) => {
            set?;
            store.record_call(read_times(&rows)?);
            return Ok(CallResult::Applied);
        }
        Err(error) => error,
    };
    let Some(mut result) = result_of(&error) else {
        return Err(error.into());
    };
    if error.code() == Some(&SqlState::T_R_DEADLOCK_DETECTED) {
        // This makes the partitions take turns for a while.
        store.record_deadlock();
    }
    if on_failure == OnFailure::AbortTransaction {
        return Ok(result);
    }
    // A data exception (class 22) or an exceeded limit (54) may come from converting the value to `jsonb`,
    // before the function was called.
    if let (CallResult::Permanent(fault), [record]) = (&mut result, records)
        && matches!(&fault.code[..2], "22" | "54")
        && is_no_jsonb(client, record.value.as_deref()).await?
    {
        // PostgreSQL accepts NULL as `jsonb`, so the record has a value.
        explain_value(fault, record.value.as_deref().unwrap_or_default());
    }
    let undo = "ROLLBACK TO SAVEPOINT walpost; RELEASE SAVEPOINT walpost";
    client.run(undo).await?;
    Ok(result)
}

fn read_times(rows: &[Row]) -> Result<EventTimes, StoreError> {
    let mut times = EventTimes::default();
    for row in rows {
        let ended: SystemTime = row.try_get("ended")?;
        // The server's clock may step back.
        times.record(
            ended
                .duration_since(row.try_get("began")?)
                .unwrap_or_default(),
        );
    }
    Ok(times)
}

/// Whether PostgreSQL rejects the value as `jsonb`. The caller must then roll back to the savepoint.
async fn is_no_jsonb(client: &PipelinedClient, value: Option<&[u8]>) -> Result<bool, StoreError> {
    // The failed call has aborted the transaction, which accepts no query before this.
    client.run("ROLLBACK TO SAVEPOINT walpost").await?;
    let convert = statement!("function/convert_value", value);
    let converted = client.raw().send(convert.text, convert.parameters);
    let slow_statements = 1;
    let error = client
        .with_deadline(slow_statements, converted)
        .await?
        .err();
    Ok(error.is_some_and(|error| matches!(result_of(&error), Some(CallResult::Permanent(_)))))
}

/// Rewrites the fault to say that the value is the cause. `text` goes into the dead letter, and may quote the
/// event. `summary`, which `public` returns, goes into the log, and must not.
fn explain_value(fault: &mut Fault, value: &[u8]) {
    let what = "the record's value cannot become the jsonb of (walpost.event).payload";
    let advice = if schema_id(value).is_some() {
        "; it looks like Confluent's wire format: add `[registry]`, and do not set `decode = \"none\"`"
    } else if value.starts_with(b"\xef\xbb\xbf") {
        "; it begins with a byte order mark (BOM), which its producer must leave out"
    } else {
        ""
    };
    fault.summary = format!("{what}: {}{advice}", public(fault));
    fault.text = format!("{what}: {}{advice}", fault.text);
}

/// Returns a key as text. One that PostgreSQL's `text` cannot hold is written as `bytea` is.
pub fn key(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes)
        && !text.contains('\0')
    {
        return text.into();
    }
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let digits = digits.filter_map(|digit| char::from_digit(digit.into(), 16));
    "\\x".chars().chain(digits).collect()
}

/// Returns the headers as a JSON object. Of several with one name the last counts.
fn headers(record: &ConsumerRecord) -> Value {
    // This is always an array of `[name, value]`. A value is text, null, or `{"base64": …}` for other bytes.
    let Value::Array(entries) = headers_to_json(&record.headers) else {
        return Value::Null;
    };
    let entry = |entry: Value| match entry {
        Value::Array(pair) => match <[Value; 2]>::try_from(pair) {
            Ok([Value::String(name), value]) => Some((name, value)),
            _ => None,
        },
        _ => None,
    };
    Value::Object(entries.into_iter().filter_map(entry).collect::<Map<_, _>>())
}

/// Classifies the error of a call. `None`: the connection is lost. The severity shows that, because a
/// function that queries another server can raise the SQLSTATEs of a lost connection too.
fn result_of(error: &tokio_postgres::Error) -> Option<CallResult> {
    let db = (error.as_db_error()).filter(|it| it.parsed_severity() == Some(Severity::Error))?;
    let mut text = db.message().to_owned();
    if let Some(detail) = db.detail() {
        text = format!("{text}: {detail}");
    }
    // The text may quote the event, and goes into the dead letter. The log gets the summary without data.
    let fault = Fault::quoting(db.code().code(), text, without_data(db));
    if is_transient(db.code()) {
        return Some(CallResult::Transient(fault));
    }
    Some(CallResult::Permanent(fault))
}

/// Whether the same call may succeed later.
fn is_transient(code: &SqlState) -> bool {
    let class = &code.code()[..2];
    // Connections, missing objects or privileges, resources, and an operator's intervention.
    matches!(class, "08" | "42" | "53" | "57")
        || [
            SqlState::T_R_SERIALIZATION_FAILURE,
            SqlState::T_R_DEADLOCK_DETECTED,
            SqlState::LOCK_NOT_AVAILABLE,
            SqlState::QUERY_CANCELED,
            SqlState::READ_ONLY_SQL_TRANSACTION,
        ]
        .contains(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_is_no_text_is_written_as_bytea() {
        assert_eq!(key("größe".as_bytes()), "größe");
        assert_eq!(key(&42_i64.to_be_bytes()), "\\x000000000000002a");
        assert_eq!(key(b"caf\xe9"), "\\x636166e9");
    }

    #[test]
    fn locks_resources_and_missing_migrations_pass_and_other_errors_are_the_events() {
        let passing =
            "40001 40P01 55P03 57014 53100 53200 53300 25006 42P01 42703 42501 08006 57P03";
        let permanent = "P0001 23505 23514 22P02 22P05 22012 40002 55000 25001 54000 XX000 AB123";
        for (codes, expected) in [(passing, true), (permanent, false)] {
            for code in codes.split(' ') {
                assert_eq!(is_transient(&SqlState::from_code(code)), expected, "{code}");
            }
        }
    }
}
