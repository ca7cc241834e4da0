//! What a verb prints about each dead letter, and its exit code.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use anyhow::Context as _;
use serde::Serialize;

use crate::{
    base::error::Exit,
    commands::output::{Out, TO_STDOUT},
    dead_letters::operator::replay_risk,
    os::terminal::{quantity, shown},
};

/// What came of each letter.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    done: Vec<Done>,
    refused: Vec<Refused>,
    /// How many dead letters of each code a replay has left out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    needs_code: BTreeMap<String, u64>,
    /// How many of the ignored events only waited for another.
    #[serde(skip_serializing_if = "Option::is_none")]
    never_failed: Option<usize>,
    /// What the operator asked to resend, by the id of the dead letter that stores the request.
    #[serde(skip)]
    resends: BTreeMap<i64, String>,
    #[serde(skip)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Done {
    id: i64,
    status: String,
    /// It is resolved, but was not applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stale: bool,
}

#[derive(Debug, Serialize)]
struct Refused {
    /// `null`: an event without a letter.
    id: Option<i64>,
    error: String,
}

impl Report {
    pub fn new(json: bool) -> Report {
        Report {
            json,
            ..Report::default()
        }
    }

    pub fn done(&mut self, id: i64, status: String) -> anyhow::Result<()> {
        let text = status.clone();
        self.add(id, status, &text)
    }

    pub fn add(&mut self, id: i64, status: String, text: &str) -> anyhow::Result<()> {
        let stale = false;
        self.push(Done { id, status, stale }, text)
    }

    pub fn add_stale(&mut self, id: i64, status: String) -> anyhow::Result<()> {
        let stale = true;
        let text = "stale; it was skipped, because its key already has a higher version";
        self.push(Done { id, status, stale }, text)
    }

    /// Records that dead letter `id` resends `original`, so that its line names both.
    pub fn name_resend(&mut self, id: i64, original: String) {
        self.resends.insert(id, original);
    }

    fn push(&mut self, done: Done, text: &str) -> anyhow::Result<()> {
        if !self.json {
            let id = done.id;
            let subject = match self.resends.get(&id) {
                Some(original) => format!("resend of {original} (stored as dead letter {id})"),
                None => format!("dead letter {id}"),
            };
            writeln!(io::stdout(), "{}: {text}", shown(&subject)).context(TO_STDOUT)?;
        }
        self.done.push(done);
        Ok(())
    }

    pub fn refused(&mut self, id: Option<i64>, error: String) {
        match id.and_then(|id| self.resends.get(&id)) {
            Some(original) => tracing::error!("{original}: {error}"),
            None => tracing::error!("{error}"),
        }
        self.refused.push(Refused { id, error });
    }

    pub fn is_json(&self) -> bool {
        self.json
    }

    pub fn set_never_failed(&mut self, count: usize) {
        self.never_failed = Some(count);
    }

    /// Warns that a replay has left out so many dead letters of each code.
    pub fn leave_out(&mut self, counts: BTreeMap<String, u64>) {
        for (code, count) in &counts {
            tracing::warn!(
                "left out {} with code {code}, because their replay {}. To accept that, give their ids or --code {code}",
                quantity(*count, "dead letter"),
                replay_risk(code).unwrap_or_default()
            );
        }
        self.needs_code = counts;
    }

    /// Prints the totals, if there are several dead letters. `resolved`: the word for that status.
    pub fn summarize(&self, resolved: &str, addition: &str) -> anyhow::Result<()> {
        let total = self.done.len() + self.refused.len();
        if total < 2 {
            return Ok(());
        }
        let mut counts = BTreeMap::<&str, usize>::new();
        for Done { status, stale, .. } in &self.done {
            let word = if *stale {
                "stale"
            } else if status == "resolved" {
                resolved
            } else {
                status
            };
            *counts.entry(word).or_default() += 1;
        }
        let mut parts: Vec<_> = counts
            .iter()
            .map(|(word, count)| format!("{count} {word}"))
            .collect();
        if !self.refused.is_empty() {
            parts.push(format!("{} failed or refused", self.refused.len()));
        }
        Out::new(self.json).print_line(&format!(
            "{total} dead letters: {}{addition}",
            parts.join(", ")
        ))
    }

    pub fn end(self) -> anyhow::Result<Exit> {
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
