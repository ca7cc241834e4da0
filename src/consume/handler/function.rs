//! Handler `sql`: calls the user's function with one `walpost.event` for each record, inside the
//! partition's transaction. The SQLSTATE decides whether a failure is transient or permanent.
//!
//! The call and its check of constraints run with the role's planner settings, and walpost's statements with their own.

use std::{borrow::Cow, time::SystemTime};

use futures_util::future::join4;
use tokio_postgres::{Row, error::SqlState};

use super::failure::{OnFailure, result_of};
use crate::{
    base::table_name::TableName,
    codec::schema_id,
    consume::{
        core::{CallResult, ConsumerRecord, EventTimes, SkippedInCall},
        store::{
            client::{PipelinedClient, StoreError},
            connection::StoreConnection,
            statement::{JsonText, parameter, statement},
        },
    },
    core::{
        dead_letter::{messages::Fault, privacy::public},
        record::stored::write_headers_object,
    },
    postgres::client::{quote::table, script::sql_file},
};

pub(super) async fn call_function(
    store: &mut StoreConnection,
    function: &TableName,
    records: &[&ConsumerRecord],
    on_failure: OnFailure,
) -> Result<CallResult, StoreError> {
    let client = store.client();
    let text = format!(
        sql_file!("consumer/function/call"),
        function = table(function)
    );
    let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
    let types: Vec<_> = records.iter().map(|record| &record.event_type).collect();
    let keys = Vec::from_iter(records.iter().map(|record| record.key.as_deref().map(key)));
    let times: Vec<_> = records.iter().map(|record| record.at).collect();
    let objects = HeaderObjects::of(records);
    let headers = objects.each();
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
            OnFailure::UndoCall => raw.client().batch_execute(OnFailure::SAVE).await,
            OnFailure::AbortTransaction => Ok(()),
        }
    };
    let is_local = true;
    let planner = statement!("set_planner", is_local);
    // The statements share a round trip.
    let pipeline = join4(
        save,
        raw.send(&text, &parameters),
        raw.client().batch_execute(on_failure.check_constraints()),
        raw.send(planner.text, planner.parameters),
    );
    // Both the function and its deferred constraints may take up to `consumer.timeout`.
    let slow_statements = 2;
    let (saved, called, checked, set) = client.with_deadline(slow_statements, pipeline).await?;
    saved?;
    let error = match called.and_then(|rows| checked.map(|()| rows)) {
        Ok(rows) => {
            set?;
            store.record_call(read_times(&rows)?, SkippedInCall::default());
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
    client.run(OnFailure::UNDO).await?;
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

/// The headers of each record as a JSON object, in one buffer.
struct HeaderObjects {
    text: Vec<u8>,
    /// Where each record's object ends.
    ends: Vec<usize>,
}

impl HeaderObjects {
    fn of(records: &[&ConsumerRecord]) -> Self {
        let mut text = Vec::new();
        let write = |record: &&ConsumerRecord| {
            write_headers_object(&mut text, &record.headers);
            text.len()
        };
        let ends = records.iter().map(write).collect();
        HeaderObjects { text, ends }
    }

    fn each(&self) -> Vec<JsonText<'_>> {
        let starts = [&0].into_iter().chain(&self.ends);
        let object = |(start, end): (&usize, &usize)| JsonText(&self.text[*start..*end]);
        starts.zip(&self.ends).map(object).collect()
    }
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
}
