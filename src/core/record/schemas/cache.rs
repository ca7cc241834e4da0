//! The schemas that rows have named, when to look each one up, and whether a row that failed is at
//! fault. This module performs no I/O: [`Cache::lookups`] gives out the work, and
//! [`Cache::on_answer`] takes the results.
//!
//! | the row's schema | a row | a redelivered dead letter |
//! |---|---|---|
//! | has no answer yet | waits | waits |
//! | is missing, unusable or out of reach | waits, and is stored once the dispatcher gives up | is deferred |
//! | does not fit, or has no file | waits for a lookup that began after the row was read, then fails | the same |
//! | does not fit, and the registry is down | waits for [`PATIENCE`], then fails if that holds its key | is deferred |
//!
//! # Invariants
//!
//! - An entry has at most one lookup running, and is not removed meanwhile.
//! - Only an answer that the subject or the file is gone, or that events must be encrypted, takes a
//!   schema from its entry.
//!
//! # Example
//!
//! Version 1 is cached. A team registers version 2, and writes rows 7 and 8 with a new field. Row 7
//! does not fit. The last lookup covers only the rows before 5, so row 7 waits, and 8 behind it.
//! The next lookup covers all rows before 9 and brings version 2, with which both are sent.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{MISMATCH, PENDING, rule::Rule};
use crate::{
    base::problem::{Problem, ToProblem},
    codec::{Encoder, Schema},
    core::{
        clock::{Now, TICK},
        record::row::Unmappable,
    },
};

/// With more entries the one that was used longest ago is dropped.
pub const MAX_ENTRIES: usize = 1000;

/// The most lookups that run at a time.
pub const MAX_RUNNING: usize = 8;

/// The shortest pause between two lookups of a schema, however many rows do not fit it.
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);

/// After a failure, the pause is a quarter of the time that it has lasted, within these limits.
const FAILURE_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// How long a row that does not fit waits for a registry that is down. It holds up its topic.
pub const PATIENCE: Duration = Duration::from_secs(15);

/// An entry without a schema is dropped once no row has named it for this long.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// A schema that is ready for use.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// For messages, such as `version 2 of subject orders-value (id 7)`.
    pub title: String,
    pub schema: Schema,
    /// `None` for a file.
    pub encoder: Option<Encoder>,
    /// The names of the rules of its data contract. None of them is applied.
    pub rules: Vec<String>,
    /// The numbers of the subject's earlier versions that were tried for `earlier`.
    pub earlier_numbers: Vec<u32>,
    /// The usable ones of those, the newest first.
    pub earlier: Vec<Loaded>,
    pub is_first_version: bool,
}

impl Loaded {
    pub fn new(title: String, schema: Schema, encoder: Option<Encoder>) -> Loaded {
        Loaded {
            title,
            schema,
            encoder,
            rules: Vec::new(),
            earlier_numbers: Vec::new(),
            earlier: Vec::new(),
            is_first_version: true,
        }
    }

    /// Iterates over this version and the earlier ones that a payload may get instead.
    pub fn versions(&self) -> impl Iterator<Item = &Loaded> + Clone {
        [self].into_iter().chain(&self.earlier)
    }

    pub(super) fn encoder(&self) -> &Encoder {
        let encoder = self.encoder.as_ref();
        encoder.expect("a registry's schema has an encoder")
    }
}

/// A request for one schema.
#[derive(Clone, Debug)]
pub struct Lookup {
    pub rule: Arc<Rule>,
    pub subject: String,
    /// Empty for the latest.
    pub version: String,
    /// The cached schema, which need not be compiled again if it is still the right one.
    pub known: Option<Arc<Loaded>>,
}

#[derive(Debug)]
pub struct Answer {
    pub lookup: Lookup,
    pub result: Result<Arc<Loaded>, Failure>,
}

/// Why a lookup gave no schema. The text ends with the fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    pub kind: Kind,
    pub text: String,
    /// The same as cause and fix.
    pub problem: Box<Problem>,
}

impl ToProblem for Failure {
    fn to_problem(&self) -> Problem {
        (*self.problem).clone()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The registry or the folder cannot be read.
    Unavailable,
    /// The registry lacks the subject or the version.
    Missing,
    Invalid,
    /// A rule of the data contract encrypts events, so no cached version may be used either.
    Encrypted,
    /// The event's own fault: the folder lists all types that may be published.
    NoFile,
}

impl Kind {
    /// Stored with dead letters, and a label of metrics.
    pub fn code(self) -> &'static str {
        match self {
            Kind::Unavailable => "schema_unavailable",
            Kind::Missing => "schema_missing",
            Kind::Invalid | Kind::Encrypted => "schema_invalid",
            Kind::NoFile => "schema_file_missing",
        }
    }

    pub fn because(self, problem: Problem) -> Failure {
        Failure {
            kind: self,
            text: problem.to_string(),
            problem: Box::new(problem),
        }
    }
}

/// Returns whether this is the code of an event that lacks its schema by no fault of its own.
pub fn is_of_setup(code: &str) -> bool {
    let kinds = [Kind::Unavailable, Kind::Missing, Kind::Invalid];
    kinds.iter().any(|kind| kind.code() == code)
}

/// Returns whether [`Cache::judge`] decides about a row that failed with this code.
pub fn is_of_schema(code: &str) -> bool {
    [PENDING, MISMATCH, Kind::NoFile.code()].contains(&code) || is_of_setup(code)
}

/// What becomes of a row that failed for its schema.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A lookup is on its way.
    Wait,
    /// The lookups fail: [`Cache::trouble`] says why.
    Blocked,
    /// The row is at fault.
    Refuse,
    /// The row does not fit the cached schema, and the outage has lasted for [`PATIENCE`].
    Doubt,
    /// The row is stored until its schema can be had.
    Store,
    /// The dead letter does not fit the cached schema, which may be outdated.
    Defer,
}

/// What an answer has changed.
#[derive(Debug, PartialEq, Eq)]
pub enum News {
    Found { title: String, ends_failure: bool },
    Failed(String),
}

struct Entry {
    /// Its field `known` has the schema.
    lookup: Lookup,
    /// The last lookup's failure, and since when lookups have failed.
    failure: Option<(Failure, Now)>,
    /// Rows no longer wait for the schema.
    is_given_up: bool,
    /// The last answered lookup began after the rows with lower numbers were read.
    covers: u64,
    /// The same of the lookup that is running.
    running: Option<u64>,
    answered_at: Option<Instant>,
    /// A row waits for the next lookup.
    is_wanted: bool,
    used_at: Option<Instant>,
}

impl Entry {
    /// Returns a failure that an operator must repair.
    fn trouble(&self) -> Option<&(Failure, Now)> {
        let failure = self.failure.as_ref();
        failure.filter(|(failure, _)| failure.kind != Kind::NoFile)
    }

    fn is_due(&self, now: Now, refresh: Duration) -> bool {
        let pause = match self.trouble() {
            _ if self.is_wanted => SHORTEST_PAUSE,
            Some((_, since)) => {
                (now.since(since.instant) / 4).clamp(FAILURE_PAUSE.0, FAILURE_PAUSE.1)
            }
            None => refresh,
        };
        self.running.is_none() && self.answered_at.is_none_or(|at| now.since(at) >= pause)
    }

    fn is_forgotten(&self, now: Now) -> bool {
        let is_unused = self.used_at.is_some_and(|at| now.since(at) >= FORGET_AFTER);
        is_unused && self.running.is_none() && self.lookup.known.is_none()
    }
}

#[derive(Default)]
pub struct Cache {
    entries: BTreeMap<String, Entry>,
    /// The name of the entry that the last row asked for.
    last: String,
    /// The time of the last call of [`Cache::lookups`].
    now: Option<Instant>,
    /// `None`: a lookup may be due at once.
    scanned_at: Option<Instant>,
}

impl Cache {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the schema, or why there is none now. Allocates only for a new name or a failure.
    pub fn get(
        &mut self,
        rule: &Arc<Rule>,
        subject: &str,
        version: &str,
    ) -> Result<&Loaded, Unmappable> {
        write_name(&mut self.last, rule, subject, version);
        if !self.entries.contains_key(&self.last) {
            self.add(rule, subject, version);
        }
        let pending = || Unmappable::new(PENDING, "its schema has not been fetched yet");
        let entry = self.entries.get_mut(&self.last).ok_or_else(pending)?;
        entry.used_at = self.now;
        match (&entry.lookup.known, &entry.failure) {
            (Some(schema), _) => Ok(schema),
            (None, Some((why, _))) => Err(Unmappable::new(why.kind.code(), &why.text)),
            (None, None) => Err(pending()),
        }
    }

    /// Adds the entry `self.last` if room can be made. An entry keeps its place until the rows
    /// have seen its answer, so that they get on however many schemas they name.
    #[cold]
    fn add(&mut self, rule: &Arc<Rule>, subject: &str, version: &str) {
        if self.entries.len() >= MAX_ENTRIES {
            let idle = self.entries.iter().filter(|(_, entry)| {
                entry.answered_at.is_some() && entry.running.is_none() && entry.used_at < self.now
            });
            let oldest = idle.min_by_key(|(_, entry)| entry.used_at);
            let Some(oldest) = oldest.map(|(name, _)| name.clone()) else {
                return;
            };
            self.entries.remove(&oldest);
        }
        let entry = Entry {
            lookup: Lookup {
                rule: rule.clone(),
                subject: subject.into(),
                version: version.into(),
                known: None,
            },
            failure: None,
            is_given_up: false,
            covers: 0,
            running: None,
            answered_at: None,
            is_wanted: false,
            used_at: None,
        };
        self.entries.insert(self.last.clone(), entry);
        self.scanned_at = None;
    }

    /// Decides about the row that was mapped last, which has number `row` and failed with a code
    /// that [`is_of_schema`].
    pub fn judge(&mut self, now: Now, row: u64, is_redelivery: bool) -> Verdict {
        let Some(entry) = self.entries.get_mut(&self.last) else {
            return Verdict::Wait;
        };
        let Lookup { rule, version, .. } = &entry.lookup;
        let is_immutable = !rule.is_of_files() && !version.is_empty();
        let trouble = entry.trouble();
        let trouble = trouble.map(|(failure, since)| (failure.kind, now.since(since.instant)));
        let once_covered = match (entry.lookup.known.is_some(), trouble) {
            _ if entry.answered_at.is_none() => return Verdict::Wait,
            (true, _) if is_immutable => return Verdict::Refuse,
            (true, Some((Kind::Unavailable, _))) if is_redelivery => return Verdict::Defer,
            (true, Some((Kind::Unavailable, lasted))) if lasted >= PATIENCE => {
                return Verdict::Doubt;
            }
            (true, Some((Kind::Unavailable, _))) => return Verdict::Blocked,
            (true, _) | (false, None) => Verdict::Refuse,
            (false, Some((Kind::Unavailable, _))) if is_redelivery => return Verdict::Store,
            (false, Some(_)) if is_redelivery => Verdict::Store,
            (false, Some(_)) if entry.is_given_up => return Verdict::Store,
            (false, Some(_)) => return Verdict::Blocked,
        };
        if row < entry.covers {
            return once_covered;
        }
        if entry.running.is_none() && !std::mem::replace(&mut entry.is_wanted, true) {
            self.scanned_at = None;
        }
        Verdict::Wait
    }

    /// Returns why the schema of the row that was mapped last cannot be looked up, and since when.
    pub fn trouble(&self) -> Option<(&str, Now)> {
        let (failure, since) = self.entries.get(&self.last)?.trouble()?;
        Some((&failure.text, *since))
    }

    /// Returns the text of each failure that an operator must repair, some perhaps twice.
    pub fn troubles(&self) -> impl Iterator<Item = &str> {
        let troubles = self.entries.values().filter_map(Entry::trouble);
        troubles.map(|(failure, _)| failure.text.as_str())
    }

    /// Ends the wait for each schema whose lookups have failed for the `limit` of that failure.
    pub fn give_up(&mut self, now: Now, limit: impl Fn(Kind) -> Duration) {
        let is_overdue =
            |(why, since): &(Failure, Now)| now.since(since.instant) >= limit(why.kind);
        for entry in self.entries.values_mut() {
            entry.is_given_up |= entry.trouble().is_some_and(is_overdue);
        }
    }

    /// Starts the lookups that are due. `next_row`: the number that the next row will get.
    /// `refresh`: the interval at which a cached schema is looked up again.
    pub fn lookups(&mut self, now: Now, next_row: u64, refresh: Duration) -> Vec<Lookup> {
        self.now = Some(now.instant);
        if self.scanned_at.is_some_and(|at| now.since(at) < TICK) {
            return Vec::new();
        }
        self.scanned_at = self.now;
        self.entries.retain(|_, entry| !entry.is_forgotten(now));
        let running = self.entries.values().filter(|it| it.running.is_some());
        let room = MAX_RUNNING.saturating_sub(running.count());
        let due = self.entries.values_mut();
        let mut due: Vec<_> = due.filter(|entry| entry.is_due(now, refresh)).collect();
        // Those that rows wait for go first.
        due.sort_by_key(|it| (it.answered_at.is_some() && !it.is_wanted, it.answered_at));
        let start = |entry: &mut Entry| {
            (entry.running, entry.is_wanted) = (Some(next_row), false);
            entry.lookup.clone()
        };
        due.into_iter().take(room).map(start).collect()
    }

    /// Applies a lookup's result.
    pub fn on_answer(&mut self, now: Now, Answer { lookup, result }: Answer) -> Option<News> {
        let mut name = String::new();
        write_name(&mut name, &lookup.rule, &lookup.subject, &lookup.version);
        let entry = self.entries.get_mut(&name)?;
        if entry.answered_at.replace(now.instant).is_none() {
            entry.used_at = self.now;
        }
        entry.covers = entry.running.take().unwrap_or(entry.covers);
        self.scanned_at = None;
        let before = entry.trouble().cloned();
        let news = match result {
            Ok(schema) => {
                let (title, ends_failure) = (schema.title.clone(), before.is_some());
                let known = entry.lookup.known.replace(schema);
                entry.failure = None;
                let is_new = ends_failure || known.is_none_or(|known| known.title != title);
                is_new.then_some(News::Found {
                    title,
                    ends_failure,
                })
            }
            Err(failure) => {
                if matches!(failure.kind, Kind::Missing | Kind::Encrypted | Kind::NoFile) {
                    entry.lookup.known = None;
                }
                let is_new = before
                    .as_ref()
                    .is_none_or(|(it, _)| it.kind != failure.kind);
                let is_news = is_new && failure.kind != Kind::NoFile;
                let news = is_news.then(|| News::Failed(failure.text.clone()));
                // After an outage, a missing subject gets its whole time.
                let since = before.filter(|_| !is_new).map_or(now, |(_, since)| since);
                entry.failure = Some((failure, since));
                news
            }
        };
        entry.is_given_up &= entry.trouble().is_some();
        news
    }
}

/// No part has a control character.
fn write_name(to: &mut String, rule: &Rule, subject: &str, version: &str) {
    to.clear();
    to.extend([subject, "\0", version, "\0", &rule.key]);
}

#[cfg(all(test, feature = "schemas"))]
mod tests;
