//! The keys that were read, each with its one finding. A message is never made of a value here: whoever
//! knows that a value is no secret puts it in.

use std::{collections::HashMap, sync::LazyLock};

use regex::Regex;

use crate::base::finding::{Finding, Level};

/// The prefix of a worker's keys.
pub const WORKER: &str = "worker:";

pub const FILL_IN: &str =
    "put its value into the file, for example with `envsubst`, and import again";

#[derive(Clone, Default)]
pub struct Keys {
    is_server: bool,
    entries: Vec<Entry>,
    /// The entry of each name.
    index: HashMap<String, usize>,
}

#[derive(Clone)]
struct Entry {
    /// As the file spells it.
    subject: String,
    /// `None`: the file lacks the key, and that is worth a finding.
    value: Option<String>,
    finding: Option<Finding>,
}

/// Whether a shell, a template or a config provider supplies the value, or a part of it.
pub fn is_variable(value: &str) -> bool {
    static VARIABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\$[{(A-Za-z_]|\{\{|^<.*>$").expect("a valid expression"));
    VARIABLE.is_match(value)
}

/// Returns the known name that `name` may be a misspelling of.
pub fn nearest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let name = name.to_ascii_lowercase();
    let likeness = |known| (strsim::normalized_damerau_levenshtein(&name, known), known);
    let best = known
        .into_iter()
        .map(likeness)
        .max_by(|a, b| a.0.total_cmp(&b.0))?;
    (best.0 > 0.65).then_some(best.1)
}

impl Keys {
    pub fn new(is_server: bool) -> Keys {
        Keys {
            is_server,
            ..Keys::default()
        }
    }

    /// Whether the keys are Debezium Server's, and not Kafka Connect's.
    pub fn is_server(&self) -> bool {
        self.is_server
    }

    /// Adds a key by Kafka Connect's `name`. As there, the last value counts.
    pub fn add(&mut self, name: &str, subject: &str, value: &str) {
        if self.has(name) && self.subject(name) != subject {
            self.not_needed(name, &format!("{subject} overrides it"));
            self.index.remove(name);
        }
        self.entry(name, subject).value = Some(value.trim().to_owned());
    }

    /// Adds a key that had no effect where it stood.
    pub fn add_ignored(&mut self, subject: &str, why: &str) {
        let name = format!("ignored:{subject}");
        let subject = if self.has(subject) { &name } else { subject };
        self.add(&name, subject, "");
        self.ignored(&name, why);
    }

    fn entry(&mut self, name: &str, subject: &str) -> &mut Entry {
        let at = *self.index.entry(name.into()).or_insert(self.entries.len());
        if at == self.entries.len() {
            self.entries.push(Entry {
                subject: subject.into(),
                value: None,
                finding: None,
            });
        }
        &mut self.entries[at]
    }

    fn find(&self, name: &str) -> Option<&Entry> {
        let entry = &self.entries[*self.index.get(name)?];
        entry.value.is_some().then_some(entry)
    }

    pub fn has(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    /// Returns the value unless it is empty.
    pub fn get(&self, name: &str) -> Option<String> {
        let value = self.find(name)?.value.clone();
        value.filter(|value| !value.is_empty())
    }

    /// Returns the value in lower case; empty if there is none.
    pub fn word(&self, name: &str) -> String {
        self.get(name).unwrap_or_default().to_ascii_lowercase()
    }

    /// Returns the items of a list with commas.
    pub fn list(&self, name: &str) -> Vec<String> {
        let value = self.get(name).unwrap_or_default();
        let items = value.split(',').map(str::trim);
        items
            .filter(|item| !item.is_empty())
            .map(String::from)
            .collect()
    }

    /// Returns a value that records depend on. A variable fails.
    pub fn literal(&mut self, name: &str) -> Option<String> {
        let value = self.get(name)?;
        if is_variable(&value) {
            self.fail(
                "import.variable",
                name,
                "is a variable, and the records depend on it",
                FILL_IN,
            );
            return None;
        }
        Some(value)
    }

    /// Returns a value that can be given later, as `fix` says. A variable is warned of.
    pub fn setting(&mut self, name: &str, fix: &str) -> Option<String> {
        let value = self.get(name)?;
        if is_variable(&value) {
            self.warn(
                "import.variable",
                name,
                "is a variable, so it is left out",
                fix,
            );
            return None;
        }
        Some(value)
    }

    /// Returns a boolean that records depend on.
    pub fn flag(&mut self, name: &str) -> Option<bool> {
        let flag = self.literal(name)?.to_ascii_lowercase().parse().ok();
        if flag.is_none() {
            self.fail(
                "import.value",
                name,
                "is neither true nor false",
                "write one of them, and import again",
            );
        }
        flag
    }

    fn subject(&self, name: &str) -> String {
        match self.find(name) {
            Some(entry) => entry.subject.clone(),
            None => name.to_owned(),
        }
    }

    /// Names the key for a comment beside what was made of it.
    pub fn source(&self, name: &str) -> String {
        match (self.has(name), name.strip_prefix(WORKER)) {
            (true, Some(key)) => format!("the worker's {key}"),
            (true, None) => self.subject(name),
            (false, _) => format!("the default of {name}"),
        }
    }

    /// Returns the rest of each name that has this prefix, in the order of the file.
    pub fn under(&self, prefix: &str) -> Vec<String> {
        let mut found: Vec<_> = self
            .index
            .iter()
            .filter(|(name, _)| self.has(name))
            .collect();
        found.sort_by_key(|(_, at)| **at);
        let rests = found
            .into_iter()
            .filter_map(|(name, _)| name.strip_prefix(prefix));
        rests.map(String::from).collect()
    }

    /// Returns the whole names with this prefix that have no finding yet.
    pub fn open(&self, prefix: &str) -> Vec<String> {
        let names = self
            .under(prefix)
            .into_iter()
            .map(|rest| format!("{prefix}{rest}"));
        names
            .filter(|name| self.find(name).is_some_and(|entry| entry.finding.is_none()))
            .collect()
    }

    /// The key's meaning is kept by `ours`, a key of walpost.toml.
    pub fn mapped(&mut self, name: &str, ours: &str) {
        self.pass("import.mapped", name, &format!("becomes {ours}"));
    }

    pub fn not_needed(&mut self, name: &str, why: &str) {
        self.pass("import.not_needed", name, &format!("not needed: {why}"));
    }

    /// Debezium did not act on the key, whatever its author meant.
    pub fn ignored(&mut self, name: &str, message: &str) {
        self.warn(
            "import.ignored",
            name,
            message,
            "nothing, if today's records are right",
        );
    }

    pub fn pass(&mut self, id: &'static str, name: &str, message: &str) {
        if self.has(name) {
            self.judge(id, Level::Pass, name, message, None);
        }
    }

    pub fn warn(&mut self, id: &'static str, name: &str, message: &str, fix: &str) {
        self.judge(id, Level::Warn, name, message, Some(fix));
    }

    pub fn fail(&mut self, id: &'static str, name: &str, message: &str, fix: &str) {
        self.judge(id, Level::Fail, name, message, Some(fix));
    }

    /// Keeps the worst finding of a key. Two equally bad ones are joined.
    fn judge(
        &mut self,
        id: &'static str,
        level: Level,
        name: &str,
        message: &str,
        fix: Option<&str>,
    ) {
        let label = match self.has(name) {
            true => self.source(name),
            false => name.to_owned(),
        };
        let entry = self.entry(name, name);
        match &mut entry.finding {
            Some(known) if known.level <= level => {
                if known.level == level && level != Level::Pass && !known.message.contains(message)
                {
                    known.message = format!("{}; {message}", known.message);
                    if let (Some(known), Some(fix)) = (&mut known.fix, fix)
                        && !known.contains(fix)
                    {
                        *known = format!("{known}\n{fix}");
                    }
                }
            }
            finding => {
                *finding = Some(Finding {
                    id,
                    level,
                    subject: entry.subject.clone(),
                    message: format!("{label}: {message}"),
                    fix: fix.map(String::from),
                    procedure: None,
                    run_as: None,
                });
            }
        }
    }

    pub fn into_findings(self) -> Vec<Finding> {
        let entries = self.entries.into_iter();
        entries
            .map(|entry| entry.finding.expect("each key was judged"))
            .collect()
    }
}
