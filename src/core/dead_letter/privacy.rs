//! Which part of an error's text may be logged, or served without the token.
//!
//! A handler, a server or a schema may quote the event, and such text counts as payload. It is
//! stored whole. Whoever writes it can append a summary that has nothing of the event, and
//! [`public_text`] returns only that. Without a summary, as in a dead letter of an earlier release,
//! the error's code decides.

use std::borrow::Cow;

use super::messages::Fault;
use crate::core::record::{row::Unmappable, schemas::MISMATCH};

/// The code of a record that a consumer cannot decode.
pub const UNDECODABLE: &str = "schema_undecodable";

const BEFORE_SUMMARY: &str = " | logged as: ";

/// Returns the text to store for an error that may quote the event.
pub fn with_summary(text: &str, summary: &str) -> String {
    format!("{text}{BEFORE_SUMMARY}{summary}")
}

/// Returns what may be shown of an error to anyone.
pub fn public_text<'a>(code: &str, text: &'a str) -> Cow<'a, str> {
    if let Some((_, summary)) = text.rsplit_once(BEFORE_SUMMARY) {
        return summary.into();
    }
    let is_plain = |byte: u8| byte.is_ascii_digit() || byte.is_ascii_uppercase();
    match code {
        _ if code.len() == 3 && code.bytes().all(|byte| byte.is_ascii_digit()) => {
            format!("HTTP error ({code})").into()
        }
        _ if code.len() == 5 && code.bytes().all(is_plain) => format!("SQLSTATE {code}").into(),
        MISMATCH => "the event does not fit its schema".into(),
        UNDECODABLE if text.contains(" does not fit ") => {
            "the record does not fit its schema".into()
        }
        "topic_invalid" if text.starts_with('"') => {
            "what the row gives is not a valid topic name".into()
        }
        "PRECONDITION_FAILED" => "RabbitMQ refuses the message".into(),
        // A route may be made of the key or a header.
        _ => text
            .split_once(": exchange \"")
            .map_or(text, |(before, _)| before)
            .into(),
    }
}

/// Returns what may be logged of a fault.
pub fn public(fault: &Fault) -> Cow<'_, str> {
    public_text(&fault.code, &fault.text)
}

/// The same with the fault's code, unless the text has it.
pub fn describe(fault: &Fault) -> String {
    let text = public(fault);
    if text.contains(&fault.code) {
        return text.into_owned();
    }
    format!("{text} ({})", fault.code)
}

impl From<Unmappable> for Fault {
    fn from(why: Unmappable) -> Fault {
        match why.summary {
            Some(summary) => Fault::event(why.code, with_summary(&why.text, &summary)),
            None => Fault::event(why.code, why.text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_without_a_summary_is_shown_only_if_its_code_never_quotes_the_event() {
        for (code, text, expected) in [
            ("23502", "Failing row contains (ann)", "SQLSTATE 23502"),
            ("P0001", "no user ann", "SQLSTATE P0001"),
            ("422", "no user ann", "HTTP error (422)"),
            (
                MISMATCH,
                "$.ann: found 1",
                "the event does not fit its schema",
            ),
            (
                UNDECODABLE,
                "the value does not fit the schema with id 1: $.ann",
                "the record does not fit its schema",
            ),
            (UNDECODABLE, "no schema 7", "no schema 7"),
            (
                "topic_invalid",
                "\"ann!\" is not",
                "what the row gives is not a valid topic name",
            ),
            (
                "NO_ROUTE",
                "no queue: exchange \"e\", routing key \"ann\"",
                "no queue",
            ),
            ("PRECONDITION_FAILED", "ann", "RabbitMQ refuses the message"),
            ("MSG_SIZE_TOO_LARGE", "has 9 bytes", "has 9 bytes"),
        ] {
            assert_eq!(public_text(code, text), expected);
        }
    }

    #[test]
    fn an_event_cannot_pose_as_the_summary() {
        let text = with_summary(&with_summary("row", "ann"), "table t");
        assert_eq!(public_text("23502", &text), "table t");
    }
}
