//! `walpost dead-letters show`.

use std::{
    fmt::Write as _,
    io::{self, IsTerminal as _},
};

use bytesize::ByteSize;
use serde::Serialize;
use serde_json::Value;

use super::list::{position, seconds};
use crate::{
    base::error::Exit,
    cli::dead_letters::Show,
    commands::output::print,
    consume::handler::function,
    dead_letters::operator::{
        AuditEntry, DeadLetterContent, DeadLetterOwner, Listed, Operator, Outcome, audit_log, one,
    },
    os::terminal::one_line,
    stop,
};

/// Longest value that is shown to people, in characters.
const LONGEST: usize = 2000;

/// The letter's columns, and what was done to it.
#[derive(Serialize)]
struct Shown {
    letter: Listed,
    audit_log: Vec<AuditEntry>,
}

pub(super) async fn show(operator: Operator<'_>, options: &Show) -> anyhow::Result<Exit> {
    let owner = operator.owner;
    let Some(letter) = one(operator, options.id, true).await? else {
        return Err(stop!(Exit::Error, "{owner} has no dead letter {}", options.id).into());
    };
    let mut audit_log = audit_log(operator, Some(options.id), i64::MAX).await?;
    audit_log.reverse();
    let found = Shown { letter, audit_log };
    if options.json {
        print(&serde_json::to_string(&found)?)?;
    } else {
        print(&human(owner, &found, io::stdout().is_terminal()))?;
    }
    Ok(Exit::Done)
}

/// `is_short`: only the start of long values, which would fill the terminal.
fn human(owner: &DeadLetterOwner, shown: &Shown, is_short: bool) -> String {
    let text_of = |bytes: &[u8]| text_of(bytes, is_short);
    let Listed {
        letter,
        content,
        explanation,
    } = &shown.letter;
    let mut text = String::new();
    let mut row = |name: &str, value: Option<String>| {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            // A value's next lines stay in its column: none of them looks like another row.
            let value = value.replace('\n', "\n               ");
            // Writing to a String does not fail.
            let _ = writeln!(text, "{name:<14} {value}");
        }
    };
    let key = content.as_ref().and_then(|content| content.key.as_deref());
    let key = key.map(|key| one_line(&text_of(function::key(key).as_bytes())));
    row("key", key);
    let words = [&letter.error_class, &letter.error_code];
    let words: Vec<&str> = words.iter().filter_map(|word| word.as_deref()).collect();
    row("error", Some(words.join(" ")));
    row(
        "",
        letter.error_text.as_ref().map(|it| text_of(it.as_bytes())),
    );
    row("dead letter", Some(letter.id.to_string()));
    row("owner", Some(owner.to_string()));
    row("status", Some(letter.status.name().into()));
    row("", Some(explanation.meaning.clone()));
    row(
        "waits behind",
        letter
            .held_behind
            .filter(|_| letter.outcome() == Outcome::Held)
            .map(|id| id.to_string()),
    );
    row("next retry", seconds(letter.next_retry_at));
    row("event", letter.event_id.as_deref().map(one_line));
    row("outbox", Some(letter.outbox.clone()));
    row("position", position(letter));
    row("committed", seconds(letter.committed_at));
    row("topic", Some(one_line(&letter.topic)));
    row(
        "partition",
        letter.partition.map(|partition| partition.to_string()),
    );
    row("retries", letter.retries());
    row("first failed", seconds(letter.first_failed_at));
    row("last failed", seconds(letter.last_failed_at));
    // A resend closes its original without an entry in that one's audit log.
    if shown.audit_log.is_empty() {
        row("changed by", letter.acted_by.clone());
    }
    for deed in &shown.audit_log {
        let detail = deed.detail.as_ref().and_then(|detail| detail.get("reason"));
        let reason = detail.and_then(Value::as_str).map(|why| format!(": {why}"));
        let at = seconds(Some(deed.at)).unwrap_or_default();
        let (verb, who) = (&deed.verb, &deed.who);
        row(
            "done",
            Some(format!(
                "{verb} by {who} at {at}{}",
                reason.unwrap_or_default()
            )),
        );
    }
    for offer in &explanation.actions {
        let flag = if offer.from_table {
            " --from-table"
        } else {
            ""
        };
        row(
            "action",
            Some(format!("{}{flag}: {}", offer.verb, offer.consequence)),
        );
    }
    if let Some(DeadLetterContent {
        headers,
        payload,
        raw,
        ..
    }) = content
    {
        for header in headers.as_array().into_iter().flatten() {
            row("header", Some(text_of(header.to_string().as_bytes())));
        }
        row("payload", payload.as_deref().map(text_of));
        for (column, value) in raw.as_object().into_iter().flatten() {
            let value = text_of(value.to_string().as_bytes());
            row("column", Some(format!("{column} = {value}")));
        }
    }
    text.truncate(text.trim_end().len());
    text
}

/// Bytes that aren't text by their number.
fn text_of(bytes: &[u8], is_short: bool) -> String {
    let size = ByteSize(bytes.len() as u64);
    match std::str::from_utf8(bytes) {
        Err(_) => format!("{size} that are not UTF-8; --json shows all"),
        Ok(text) => match text.char_indices().nth(LONGEST) {
            Some((end, _)) if is_short => format!("{} … ({size}; --json shows all)", &text[..end]),
            _ => text.into(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_are_cut_for_a_terminal_alone() {
        let payload = "é".repeat(LONGEST + 1);
        assert_eq!(text_of(payload.as_bytes(), false), payload);
        let short = text_of(payload.as_bytes(), true);
        assert!(short.ends_with("--json shows all)"), "{short}");
        assert!(short.contains("4.0 kB") || short.contains("KiB"), "{short}");
    }
}
