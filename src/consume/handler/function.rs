//! The call of a handler's function: what it gets of a record, and what its errors mean.

use std::borrow::Cow;

use futures_util::future::join3;
use serde_json::{Map, Value};
use tokio_postgres::{
    error::{Severity, SqlState},
    types::Type,
};

use crate::{
    consume::{
        consumer::{Consumer, Handler},
        core::{CallResult, ConsumerRecord},
        store::{
            client::{PipelinedClient, StoreError},
            deadlocks::DeadlockTracker,
            statement::Typed,
            statements,
        },
    },
    core::{
        codec::schema_id,
        dead_letter::{messages::Fault, privacy::public},
        record::stored::headers_to_json,
    },
    postgres::client::error::without_data,
};

/// Calls the function for these records, in order. Unless all is done, no effect is left.
pub async fn call(
    client: &PipelinedClient,
    consumer: &Consumer,
    deadlocks: &DeadlockTracker,
    records: &[&ConsumerRecord],
) -> Result<CallResult, StoreError> {
    let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
    let types: Vec<_> = records.iter().map(|record| &record.event_type).collect();
    let keys = records.iter().map(|record| record.key.as_deref());
    let keys: Vec<_> = keys.map(|bytes| bytes.map(key)).collect();
    let times: Vec<_> = records.iter().map(|record| record.at).collect();
    let headers: Vec<_> = records.iter().map(|record| headers(record)).collect();
    let payloads: Vec<_> = records.iter().map(|record| &record.value).collect();
    let partitions: Vec<_> = records.iter().map(|record| record.partition).collect();
    let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
    let values: [Typed<'_>; 8] = [
        (&ids, Type::TEXT_ARRAY),
        (&types, Type::TEXT_ARRAY),
        (&keys, Type::TEXT_ARRAY),
        (&times, Type::INT8_ARRAY),
        (&headers, Type::JSONB_ARRAY),
        (&payloads, Type::BYTEA_ARRAY),
        (&partitions, Type::INT4_ARRAY),
        (&offsets, Type::INT8_ARRAY),
    ];
    let Handler::Sql { call, .. } = &consumer.handler else {
        return Err(StoreError(anyhow::anyhow!(
            "the handler http calls by itself"
        )));
    };
    let asked = join3(
        client.client().batch_execute("SAVEPOINT walpost"),
        client.client().query_typed(call, &values),
        client.client().batch_execute(statements::CHECK_CONSTRAINTS),
    );
    let (saved, called, checked) = client.answer(2, asked).await?;
    saved?;
    // What fails first says why.
    let failed = called.map(drop).and(checked).err();
    let Some(error) = failed else {
        return Ok(CallResult::Applied);
    };
    let Ok(mut answer) = answer(&error) else {
        return Err(error.into());
    };
    if error.code() == Some(&SqlState::T_R_DEADLOCK_DETECTED) {
        deadlocks.record();
    }
    // A data exception or an exceeded limit may have come before the function was called.
    if let (CallResult::Permanent(fault), [record]) = (&mut answer, records)
        && matches!(&fault.code[..2], "22" | "54")
        && refuses_value(client, record).await?
    {
        let what = "the record's value cannot become the jsonb of (walpost.event).payload";
        let has_bom =
            (record.value.as_deref()).is_some_and(|value| value.starts_with(b"\xef\xbb\xbf"));
        let advice = if record.value.as_deref().and_then(schema_id).is_some() {
            "; it looks like Confluent's wire format: add `[registry]`, and do not set `decode = \"none\"`"
        } else if has_bom {
            "; it begins with a byte order mark (BOM), which its producer must leave out"
        } else {
            ""
        };
        fault.summary = format!("{what}: {}{advice}", public(fault));
        fault.text = format!("{what}: {}{advice}", fault.text);
    }
    client
        .run("ROLLBACK TO SAVEPOINT walpost; RELEASE SAVEPOINT walpost")
        .await?;
    Ok(answer)
}

/// Whether PostgreSQL refuses the record's value as `jsonb`. It leaves savepoint `walpost` to be rolled back to.
async fn refuses_value(
    client: &PipelinedClient,
    record: &ConsumerRecord,
) -> Result<bool, StoreError> {
    client.run("ROLLBACK TO SAVEPOINT walpost").await?;
    let values: [Typed<'_>; 1] = [(&record.value, Type::BYTEA)];
    let converted = client.client().query_typed(statements::PAYLOAD, &values);
    let error = client.answer(1, converted).await?.err();
    Ok(error.is_some_and(|error| matches!(answer(&error), Ok(CallResult::Permanent(_)))))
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

/// Names and values as the function of a handler has them.
fn headers(record: &ConsumerRecord) -> Value {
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

/// What a failed call means.
fn answer(error: &tokio_postgres::Error) -> Result<CallResult, ()> {
    // Without a SQLSTATE the connection is lost; so it is after an error that ends the session.
    let code = error.code().ok_or(())?;
    let db = error.as_db_error().ok_or(())?;
    // A function may raise the codes of a lost connection, too: of another server that it asks.
    if db.parsed_severity() != Some(Severity::Error) {
        return Err(());
    }
    let mut text = db.message().to_owned();
    if let Some(detail) = db.detail() {
        text = format!("{text}: {detail}");
    }
    let fault = Fault::quoting(code.code(), text, without_data(db));
    Ok(match is_passing(code) {
        true => CallResult::Transient(fault),
        false => CallResult::Permanent(fault),
    })
}

/// Whether the same call may succeed later.
fn is_passing(code: &SqlState) -> bool {
    let class = &code.code()[..2];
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
                assert_eq!(is_passing(&SqlState::from_code(code)), expected, "{code}");
            }
        }
    }
}
