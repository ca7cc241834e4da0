//! `walpost dead-letters show`.

use std::{
    borrow::Cow,
    io::{self, BufWriter, IsTerminal as _, Write},
};

use anyhow::Context as _;
use bytesize::ByteSize;
use serde::Serialize;
use serde_json::{Serializer, Value, ser::Formatter};

use super::list::{position, seconds};
use crate::{
    base::error::Exit,
    cli::dead_letters::Show,
    commands::output::TO_STDOUT,
    consume::handler::function,
    dead_letters::operator::{
        AuditEntry, DeadLetterContent, DeadLetterOwner, Listed, Operator, Outcome, audit_log, one,
    },
    os::terminal::{one_line, write_shown},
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
    // A payload can have a gigabyte, so it goes to the output without a copy.
    let mut out = BufWriter::new(io::stdout().lock());
    let written = if options.json {
        let mut json = Serializer::with_formatter(&mut out, TerminalJson);
        found.serialize(&mut json).map_err(io::Error::from)
    } else {
        write_rows(&mut out, &rows(owner, &found, io::stdout().is_terminal()))
    };
    let written = written.and_then(|()| writeln!(out));
    written.and_then(|()| out.flush()).context(TO_STDOUT)?;
    Ok(Exit::Done)
}

/// Also escapes the control characters that JSON allows, which a terminal would obey.
struct TerminalJson;

impl Formatter for TerminalJson {
    fn write_string_fragment<W: Write + ?Sized>(
        &mut self,
        out: &mut W,
        text: &str,
    ) -> io::Result<()> {
        write_shown(out, text)
    }
}

/// A name and its value.
type Row<'a> = (&'static str, Cow<'a, str>);

/// Writes no line break after the last row.
fn write_rows(out: &mut impl Write, rows: &[Row<'_>]) -> io::Result<()> {
    for (index, (name, value)) in rows.iter().enumerate() {
        let is_last = index + 1 == rows.len();
        let value = if is_last { value.trim_end() } else { value };
        write!(out, "{name:<14} ")?;
        for (number, line) in value.split('\n').enumerate() {
            // A value's next lines stay in its column: none of them looks like another row.
            if number > 0 {
                write!(out, "\n{:15}", "")?;
            }
            write_shown(out, line)?;
        }
        if !is_last {
            writeln!(out)?;
        }
    }
    Ok(())
}

/// `is_short`: only the start of long values, which would fill the terminal.
fn rows<'a>(owner: &DeadLetterOwner, shown: &'a Shown, is_short: bool) -> Vec<Row<'a>> {
    let copy_of = |bytes: &[u8]| text_of(bytes, is_short).into_owned();
    let Listed {
        letter,
        content,
        explanation,
    } = &shown.letter;
    let mut rows: Vec<Row<'a>> = Vec::new();
    let mut row = |name: &'static str, value: Option<String>| {
        rows.extend(value.map(|value| (name, value.into())));
    };
    let key = content.as_ref().and_then(|content| content.key.as_deref());
    let key = key.map(|key| one_line(&copy_of(function::key(key).as_bytes())));
    row("key", key);
    let words = [&letter.error_class, &letter.error_code];
    let words: Vec<&str> = words.iter().filter_map(|word| word.as_deref()).collect();
    row("error", Some(words.join(" ")));
    row(
        "",
        letter.error_text.as_ref().map(|it| copy_of(it.as_bytes())),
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
            row("header", Some(copy_of(header.to_string().as_bytes())));
        }
        let payload = payload.as_deref();
        rows.extend(payload.map(|bytes| ("payload", text_of(bytes, is_short))));
        for (column, value) in raw.as_object().into_iter().flatten() {
            let value = copy_of(value.to_string().as_bytes());
            rows.push(("column", format!("{column} = {value}").into()));
        }
    }
    rows.retain(|(_, value)| !value.is_empty());
    rows
}

/// Bytes that aren't text by their number.
fn text_of(bytes: &[u8], is_short: bool) -> Cow<'_, str> {
    let size = ByteSize(bytes.len() as u64);
    match std::str::from_utf8(bytes) {
        Err(_) => format!("{size} that are not UTF-8; --json shows all").into(),
        Ok(text) => match text.char_indices().nth(LONGEST) {
            Some((end, _)) if is_short => {
                format!("{} … ({size}; --json shows all)", &text[..end]).into()
            }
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
