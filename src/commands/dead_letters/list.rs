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
    dead_letters::operator::{DeadLetter, Operator, Outcome, Pages, Selection},
    os::terminal::{one_line, shown},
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
        let letters = read_open_first(operator, selection, is_short).await?;
        unseen.retain(|id| !letters.contains_key(id));
        print(&table(letters.into_values().collect()))?;
    }
    // With a limit the rest was not looked for.
    if unseen.is_empty() || options.selectors.limit.is_some() {
        return Ok(Exit::Done);
    }
    let ids = Vec::from_iter(unseen.iter().map(i64::to_string)).join(", ");
    Err(stop!(Exit::Error, "{} has no dead letter {ids}", operator.owner).into())
}

fn table(mut letters: Vec<DeadLetter>) -> String {
    if letters.is_empty() {
        return "no dead letters".into();
    }
    letters.sort_by_key(|it| !it.status.is_open());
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
