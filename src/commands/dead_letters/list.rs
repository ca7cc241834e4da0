//! `walpost dead-letters list`.

use std::{
    collections::BTreeSet,
    io::{self, Write},
};

use anyhow::Context as _;
use comfy_table::{Table, presets};
use jiff::Timestamp;

use crate::{
    base::error::Exit,
    cli::dead_letters::List,
    commands::output::{TO_STDOUT, print},
    core::dead_letter::state::Status,
    dead_letters::{
        cause::{Cause, CauseCount},
        operator::{DeadLetter, DeadLetterOwner, Operator, Outcome, Pages, Selection},
    },
    observe::wal::duration,
    os::terminal::{one_line, quantity, shown},
    stop,
    tools::dead_letters::list::read_open_first,
};

pub(super) async fn list(
    operator: Operator<'_>,
    selection: Selection,
    options: &List,
) -> anyhow::Result<Exit> {
    let mut unseen = BTreeSet::from_iter(options.selectors.ids.iter().copied());
    if options.json {
        let mut pages = Pages::new(selection, options.payload);
        let mut before = "[";
        while let Some(page) = pages.next(operator).await? {
            for listed in page {
                unseen.remove(&listed.letter.id);
                let json = serde_json::to_string(&listed)?;
                write!(io::stdout(), "{before}\n{}", shown(&json)).context(TO_STDOUT)?;
                before = ",";
            }
        }
        print(if before == "[" { "[]" } else { "\n]" })?;
    } else {
        let is_short = !options.selectors.all && unseen.is_empty() && selection.limit.is_none();
        let causes = selection.count_by_cause(operator).await?;
        let letters = read_open_first(operator, selection, is_short).await?;
        unseen.retain(|id| !letters.contains_key(id));
        let mut letters = Vec::from_iter(letters.into_values());
        letters.sort_by_key(|it| !it.status.is_open());
        if letters.is_empty() {
            print("no dead letters")?;
        } else {
            let table = if options.verbose {
                full_table(&letters)
            } else {
                short_table(operator.owner, &letters, &causes)
            };
            print(&format!("{}\n{table}", summary(operator.owner, &causes)))?;
        }
    }
    // With a limit the rest was not looked for.
    if unseen.is_empty() || options.selectors.limit.is_some() {
        return Ok(Exit::Done);
    }
    let ids = Vec::from_iter(unseen.iter().map(i64::to_string)).join(", ");
    Err(stop!(Exit::Error, "{} has no dead letter {ids}", operator.owner).into())
}

/// Returns the lines that count the dead letters by cause, and name the next command.
fn summary(owner: &DeadLetterOwner, causes: &[CauseCount]) -> String {
    let (mut failed, mut waiting, mut closed) = (Vec::new(), Vec::new(), 0);
    for one in causes {
        match &one.cause {
            Cause::Error {
                code,
                summary,
                has_other_summaries,
            } => {
                let joint = if *has_other_summaries {
                    ", such as"
                } else {
                    ":"
                };
                let text = match summary {
                    Some(summary) if summary.contains(code) && !*has_other_summaries => {
                        summary.clone()
                    }
                    Some(summary) => format!("{code}{joint} {summary}"),
                    None => code.clone(),
                };
                failed.push((one, one_line(&text)));
            }
            Cause::Status(Status::Held) => {
                waiting.push((one, "held behind an earlier event of the same key".into()));
            }
            Cause::Status(status) if status.is_open() => {
                waiting.push((one, format!("{}, without an error", status.name())));
            }
            Cause::Status(_) => closed += one.count,
        }
    }
    let lines = || failed.iter().chain(&waiting);
    let open: u64 = lines().map(|(one, _)| one.count).sum();
    let mut text = quantity(open, "open dead letter");
    if closed > 0 {
        text += &format!(", and {closed} closed");
    }
    text.push('\n');
    let width = open.to_string().len();
    for (one, cause) in lines() {
        text += &format!("  {:>width$}  {cause}\n", one.count);
    }
    if let Some((one, _)) = failed.first() {
        text += &format!("next: `{}`\n", owner.command("show").value(one.first_id));
    }
    text
}

/// Returns a table for a narrow terminal. It leaves out a topic that all rows share, and an error that the summary has alone.
fn short_table(owner: &DeadLetterOwner, letters: &[DeadLetter], causes: &[CauseCount]) -> String {
    let counted = Vec::from_iter(causes.iter().filter_map(|one| match &one.cause {
        Cause::Error { code, .. } => Some(code),
        Cause::Status(_) => None,
    }));
    let mut codes = letters.iter().filter_map(|it| it.error_code.as_ref());
    let shows_error = codes.any(|code| counted != [code]);
    let shows_topic = letters.iter().any(|it| it.topic != letters[0].topic);
    let is_shown = [true, true, true, shows_topic, shows_error, true];
    let select = |cells: [String; 6]| {
        let cells = cells.into_iter().zip(is_shown);
        cells.filter_map(|(cell, is_shown)| is_shown.then_some(cell))
    };
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    let header = ["ID", "STATUS", "EVENT", "TOPIC", "ERROR", "NEXT"];
    table.set_header(select(header.map(String::from)));
    let now = Timestamp::now();
    for letter in letters {
        let [id, status, _, topic, _, error, .., next] = row(letter);
        let next = letter.next_retry_at.map_or(next, |at| retry_from(now, at));
        table.add_row(select([
            id,
            status,
            event(owner, letter),
            topic,
            error,
            next,
        ]));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// Returns the event's own id. A consumer may store it with a suffix, which keeps events with equal ids apart.
fn event(owner: &DeadLetterOwner, letter: &DeadLetter) -> String {
    let stored = letter.event_id.as_deref().unwrap_or("-");
    let suffixed = owner.consumer().and(stored.split_once("@@"));
    let id = suffixed.map_or(stored, |(id, _)| id);
    let resend = if letter.is_resend() { " (resend)" } else { "" };
    format!("{}{resend}", one_line(id))
}

fn retry_from(now: Timestamp, at: Timestamp) -> String {
    match at.duration_since(now).as_secs_f64() {
        ..1.0 => "retry is due".into(),
        seconds => format!("retry in {}", duration(seconds)),
    }
}

fn full_table(letters: &[DeadLetter]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header([
        "ID", "STATUS", "EVENT", "TOPIC", "POSITION", "ERROR", "RETRIES", "FAILED", "NEXT",
    ]);
    table.add_rows(letters.iter().map(row));
    table.trim_fmt()
}

fn row(letter: &DeadLetter) -> [String; 9] {
    let text = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".into());
    // A resend has no position, and its class marks it as a resend instead of naming an error.
    let is_resend = letter.is_resend();
    let no_position = if is_resend { "(resend)" } else { "-" };
    let class = letter.error_class.clone().filter(|_| !is_resend);
    [
        letter.id.to_string(),
        letter.status.name().into(),
        one_line(&text(&letter.event_id)),
        one_line(&letter.topic),
        position(letter).unwrap_or_else(|| no_position.into()),
        text(&letter.error_code.clone().or(class)),
        text(&letter.retries()),
        seconds(letter.first_failed_at).unwrap_or_else(|| "-".into()),
        next(letter),
    ]
}

/// Commit LSN and ordinal, as header `wal_position` has them; of a consumer's, partition and offset.
pub(super) fn position(letter: &DeadLetter) -> Option<String> {
    if let (Some(partition), Some(offset)) = (letter.partition, letter.offset) {
        return Some(format!("{partition}/{offset}"));
    }
    Some(format!(
        "{}:{}",
        letter.position_lsn?, letter.position_ordinal?
    ))
}

pub(super) fn seconds(at: Option<Timestamp>) -> Option<String> {
    at.map(|at| format!("{at:.0}"))
}

/// Says what happens to the dead letter next.
fn next(letter: &DeadLetter) -> String {
    if let Some(at) = seconds(letter.next_retry_at) {
        return format!("retry at {at}");
    }
    match letter.outcome() {
        Outcome::Held => letter
            .held_behind
            .map_or("-".into(), |id| format!("behind {id}")),
        Outcome::AwaitsVersion => "waits for a version".into(),
        Outcome::Failed | Outcome::Deferred => "replay or ignore".into(),
        Outcome::Queued => "queued".into(),
        Outcome::Delivered | Outcome::Stale | Outcome::Ignored => match letter.resends.published {
            Some(id) => format!("nothing (closed; published as dead letter {id})"),
            None => "nothing (closed)".into(),
        },
    }
}
