//! What the function of a handler gets of a record, and what its errors mean.

use std::borrow::Cow;

use serde_json::{Map, Value};
use tokio_postgres::error::{Severity, SqlState};

use crate::{
    consume::core::{Answer, Record},
    core::{
        dead_letter::messages::{Class, Fault},
        record::stored::headers_to_json,
    },
};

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
pub(super) fn headers(record: &Record) -> Value {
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
pub(super) fn answer(error: &tokio_postgres::Error) -> Result<Answer, ()> {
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
    let fault = Fault {
        class: Class::Event,
        code: code.code().to_owned(),
        text,
    };
    Ok(match is_passing(code) {
        true => Answer::Passing(fault),
        false => Answer::Refused(fault),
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
