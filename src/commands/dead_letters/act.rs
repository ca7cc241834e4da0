//! `walpost dead-letters replay`, `ignore` and `resend`.

use std::{
    collections::HashMap,
    io::{self, Write},
    time::Duration,
};

use anyhow::Context as _;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::Operator;
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
    },
    cli::dead_letters::{Ignore, Replay, Resend, Selectors},
    commands::output::TO_STDOUT,
    config::Config,
    core::dead_letter::state::Change,
    dead_letters::operator::{
        Book, Fared, Outcome, Selection, Verb, act, fared, held_behind, ids, is_read, one,
    },
    os::terminal::shown,
    stop,
    tools::audit::resend_refusal,
};

/// How long `replay` and `resend` wait for the publisher.
const FARED_WITHIN: Duration = Duration::from_secs(10);

/// Between two looks at what became of the letters.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// What came of each letter.
#[derive(Debug, Default, Serialize)]
struct Report {
    done: Vec<Done>,
    refused: Vec<Refused>,
    #[serde(skip)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Done {
    id: i64,
    status: String,
}

#[derive(Debug, Serialize)]
struct Refused {
    /// `null`: an event without a letter.
    id: Option<i64>,
    error: String,
}

impl Report {
    fn new(json: bool) -> Report {
        Report {
            json,
            ..Report::default()
        }
    }

    fn done(&mut self, id: i64, status: String) -> anyhow::Result<()> {
        let text = status.clone();
        self.add(id, status, &text)
    }

    fn add(&mut self, id: i64, status: String, text: &str) -> anyhow::Result<()> {
        if !self.json {
            writeln!(io::stdout(), "dead letter {id}: {text}").context(TO_STDOUT)?;
        }
        self.done.push(Done { id, status });
        Ok(())
    }

    fn refused(&mut self, id: Option<i64>, error: String) {
        tracing::error!("{error}");
        self.refused.push(Refused { id, error });
    }

    fn outcome(&mut self, id: Option<i64>, outcome: Outcome) -> anyhow::Result<()> {
        match outcome {
            Outcome::Done { id, status } => self.done(id, status),
            Outcome::Refused(refusal) => {
                self.refused(id, refusal.text);
                Ok(())
            }
        }
    }

    fn end(self) -> anyhow::Result<Exit> {
        if self.json {
            let object = serde_json::to_string(&self)?;
            writeln!(io::stdout(), "{}", shown(&object)).context(TO_STDOUT)?;
        }
        match self.refused.len() {
            0 => Ok(Exit::Done),
            _ => Ok(Exit::Error),
        }
    }
}

pub(super) async fn replay(operator: &Operator, options: &Replay) -> anyhow::Result<Exit> {
    let mut report = Report::new(options.json);
    let letters = choose_letters(operator, &options.selectors, Change::Replay, &mut report).await?;
    let behind = held_behind(&operator.client, &operator.book, &letters).await;
    let behind = behind.map_err(|error| operator.trouble(error))?;
    let mut replayed = Vec::new();
    for id in letters {
        replayed.extend(request(operator, Verb::Replay(id), Some(id), &mut report).await?);
    }
    report_fates(operator, replayed, &behind, &mut report).await?;
    report.end()
}

/// Waits for a while for what becomes of the letters. Without a publisher nothing does.
async fn report_fates(
    operator: &Operator,
    mut ids: Vec<i64>,
    behind: &HashMap<i64, i64>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let until = Instant::now() + FARED_WITHIN;
    let is_read = is_read(&operator.client, &operator.book).await;
    let is_read = is_read.map_err(|error| operator.trouble(error))?;
    while is_read && !ids.is_empty() && Instant::now() < until {
        sleep(POLL_EVERY).await;
        let fared = fared(&operator.client, &operator.book, &ids).await;
        for letter in fared.map_err(|error| operator.trouble(error))? {
            let id = letter.id;
            ids.retain(|waiting| *waiting != id);
            match (letter.status.as_str(), &letter.error_text) {
                ("resolved", _) => {
                    let follow = match behind.get(&id) {
                        None => String::new(),
                        Some(1) => "; the event that waited for it follows".into(),
                        Some(rows) => format!("; {rows} events that waited for it follow"),
                    };
                    report.add(
                        id,
                        letter.status,
                        &format!("{}{follow}", operator.book.done()),
                    )?;
                }
                ("pending", Some(text)) if letter.is_outage => {
                    let text = format!("pending; {text}. It is published as soon as that is over");
                    report.add(id, letter.status, &text)?;
                }
                ("pending" | "dead", _) => report.refused(Some(id), failure(&letter)),
                _ => report.done(id, letter.status)?,
            }
        }
    }
    for id in ids {
        let text = match (is_read, &operator.book) {
            (true, Book::Slot(_)) => format!(
                "replaying; it is not published yet, see `{}`",
                walpost("status")
            ),
            (true, Book::Consumer(_)) => "replaying; its function has not returned yet".into(),
            (false, Book::Slot(_)) => {
                format!("replaying, as soon as `{}` is started", walpost("run"))
            }
            (false, Book::Consumer(_)) => {
                format!("replaying, as soon as `{}` is started", walpost("consume"))
            }
        };
        report.add(id, "replaying".into(), &text)?;
    }
    Ok(())
}

/// Says why a dead letter was not published, and what to do next.
fn failure(letter: &Fared) -> String {
    let id = letter.id;
    let text = letter.error_text.as_deref();
    let text = text.unwrap_or("for an unknown reason");
    let [replay, resend, ignore] =
        ["replay", "resend", "ignore"].map(|verb| walpost(&format!("dead-letters {verb} {id}")));
    if letter.is_resend {
        format!(
            "the event was not resent: {text}. The request is now dead letter {id}: after a repair run `{replay}`, or \
             withdraw it with `{ignore} --reason mistake`"
        )
    } else if letter.is_mismatch {
        format!(
            "dead letter {id} failed again: {text}. Register a version of the schema that it fits, or correct the schema's file, and replay it again. \
             Or correct the row in its table, run `{resend}`, then `{ignore} --reason resent`"
        )
    } else if letter.is_unmapped {
        format!(
            "dead letter {id} failed again: {text}. A replay uses the stored copy of the row. If you have corrected the row in its table, run \
             `{resend}`, then `{ignore} --reason resent`. Otherwise see `walpost docs dead-letters`"
        )
    } else {
        format!(
            "dead letter {id} failed again: {text}. Repair the cause first: `walpost docs dead-letters`"
        )
    }
}

pub(super) async fn ignore(operator: &Operator, options: &Ignore) -> anyhow::Result<Exit> {
    let mut report = Report::new(options.json);
    let letters = choose_letters(operator, &options.selectors, Change::Ignore, &mut report).await?;
    // The newest first: once the first letter of a key is ignored, those behind it are published.
    for id in letters.into_iter().rev() {
        let verb = Verb::Ignore(id, &options.reason);
        let outcome = act(&operator.client, &operator.book, verb, None).await;
        report.outcome(Some(id), outcome.map_err(|error| operator.trouble(error))?)?;
    }
    report.done.reverse();
    report.end()
}

pub(super) async fn resend(
    operator: &Operator,
    config: &Config,
    options: &Resend,
) -> anyhow::Result<Exit> {
    let mut report = Report::new(options.json);
    let mut created = Vec::new();
    let resend = async |event_id: &str, outbox: &str, id, report: &mut Report| {
        if !options.force
            && let Some(why) = resend_refusal(config, &operator.info, event_id, outbox).await
        {
            report.refused(id, why);
            return Ok(None);
        }
        request(operator, Verb::Resend { event_id, outbox }, id, report).await
    };
    for &id in &options.ids {
        let found = one(&operator.client, &operator.book, id, false).await;
        let Some(found) = found.map_err(|error| operator.trouble(error))? else {
            report.refused(Some(id), no_letter(operator, id));
            continue;
        };
        let Some(event_id) = &found.letter.event_id else {
            let error = format!("dead letter {id} cannot be resent: its event has no id");
            report.refused(Some(id), error);
            continue;
        };
        let (outbox, status) = (&found.letter.outbox, found.letter.status.as_str());
        let copy = resend(event_id, outbox, Some(id), &mut report).await?;
        if copy.is_some() && matches!(status, "pending" | "dead") {
            tracing::warn!(
                "dead letter {id} stays {status}, because resend publishes a copy. Once that is published, close it with `{}`. To retry \
                 the dead letter itself, use `{}`",
                walpost(&format!("dead-letters ignore {id} --reason resent")),
                walpost(&format!("dead-letters replay {id}"))
            );
        }
        created.extend(copy);
    }
    if let Some(event_id) = &options.event_id {
        let outbox = options.table.as_deref().unwrap_or_default();
        created.extend(resend(event_id, outbox, None, &mut report).await?);
    }
    report_fates(operator, created, &HashMap::new(), &mut report).await?;
    report.end()
}

/// Returns the dead letter that the publisher is to send, or reports the refusal under `id`.
async fn request(
    operator: &Operator,
    verb: Verb<'_>,
    id: Option<i64>,
    report: &mut Report,
) -> anyhow::Result<Option<i64>> {
    let outcome = act(&operator.client, &operator.book, verb, None).await;
    match outcome.map_err(|error| operator.trouble(error))? {
        Outcome::Done { id, .. } => Ok(Some(id)),
        refused @ Outcome::Refused(_) => report.outcome(id, refused).map(|()| None),
    }
}

fn no_letter(operator: &Operator, id: i64) -> String {
    format!("{} has no dead letter {id}", operator.book)
}

/// The letters to try: those named by id or status whatever they are, otherwise those that the
/// verb can act on. When the selectors name only others, that is one error. For a single event, and
/// in JSON, these are tried, so that each refusal names a status.
async fn choose_letters(
    operator: &Operator,
    selectors: &Selectors,
    change: Change,
    report: &mut Report,
) -> anyhow::Result<Vec<i64>> {
    let mut selection = operator.selection(selectors);
    let named = !selectors.ids.is_empty() || !selectors.status.is_empty();
    if !named {
        selection.statuses = Some(change.sources().collect());
    }
    let mut found = select(operator, &selection).await?;
    if selectors.all {
        if found.is_empty() {
            tracing::warn!(
                "{} has no matching dead letter, so nothing was done",
                operator.book
            );
        }
        return Ok(found);
    }
    if found.is_empty() && !named {
        selection.statuses = None;
        found = select(operator, &selection).await?;
        if !found.is_empty() && selectors.event_id.is_none() && !report.json {
            return Err(none_fits(&operator.book, change, found.len()).into());
        }
    }
    // With a limit the rest was not looked for.
    let unseen = |id: &&i64| selection.limit.is_none() && !found.contains(*id);
    for id in selectors.ids.iter().filter(unseen) {
        report.refused(Some(*id), no_letter(operator, *id));
    }
    if found.is_empty() && selectors.ids.is_empty() {
        let book = &operator.book;
        return Err(stop!(Exit::Error, "{book} has no matching dead letter").into());
    }
    Ok(found)
}

fn none_fits(book: &Book, change: Change, matches: usize) -> Stop {
    let statuses: Vec<_> = change.sources().map(|status| status.name()).collect();
    let instead = match (book, change) {
        (Book::Slot(_), Change::Replay) => {
            ". To publish rows of the table again, use `walpost replay`"
        }
        _ => "",
    };
    stop!(
        Exit::Error,
        "no matching dead letter of {book} is {} ({matches} with another status){instead}",
        statuses.join(" or ")
    )
}

async fn select(operator: &Operator, selection: &Selection) -> anyhow::Result<Vec<i64>> {
    ids(&operator.client, selection)
        .await
        .map_err(|error| operator.trouble(error))
}
