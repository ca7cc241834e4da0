//! Why a schema or a payload is refused.

use std::{fmt, ops::Range};

use super::limits::{MAX_DEPTH, MAX_PAYLOAD_BYTES, MAX_VALUES};

/// Characters of a field's name in a path. The keys of a map are data of any length.
const NAME_CHARS: usize = 64;

/// A schema cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaError(String);

impl SchemaError {
    pub(super) fn new(text: impl fmt::Display) -> Self {
        SchemaError(shorten(&text.to_string(), 500))
    }

    pub(super) fn no_feature() -> Self {
        SchemaError::new("this walpost was built without the Cargo feature `schemas`")
    }
}

impl fmt::Display for SchemaError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SchemaError {}

/// A payload or a record does not fit its schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The path as text, from the value outwards: each caller adds its step.
    steps: Vec<Step>,
    problem: String,
    /// Where `problem` quotes the event.
    quote: Range<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Step {
    text: String,
    /// The event chose this name, and the schema does not have it.
    is_data: bool,
}

impl Mismatch {
    pub(super) fn new(problem: impl fmt::Display) -> Self {
        Mismatch {
            steps: Vec::new(),
            problem: problem.to_string(),
            quote: 0..0,
        }
    }

    /// Makes one without text and path, which costs no allocation.
    pub(super) fn unexplained() -> Self {
        Mismatch {
            steps: Vec::new(),
            problem: String::new(),
            quote: 0..0,
        }
    }

    pub(super) fn expected(what: impl fmt::Display, found: impl fmt::Display) -> Self {
        Mismatch::quoting(&format!("expected {what}, found "), found, "")
    }

    /// Makes one whose text has something of the event between `before` and `after`.
    pub(super) fn quoting(before: &str, quote: impl fmt::Display, after: &str) -> Self {
        let (before, quote) = (shorten(before, 2000), shorten(&quote.to_string(), 2000));
        Mismatch {
            quote: before.len() as u16..(before.len() + quote.len()) as u16,
            ..Mismatch::new(format_args!("{before}{quote}{after}"))
        }
    }

    pub(super) fn too_large() -> Self {
        let limit = MAX_PAYLOAD_BYTES >> 20;
        Mismatch::new(format_args!("larger than the limit of {limit} MiB"))
    }

    pub(super) fn too_deep() -> Self {
        Mismatch::new(format_args!(
            "nested deeper than the limit of {MAX_DEPTH} levels"
        ))
    }

    pub(super) fn too_many_values() -> Self {
        Mismatch::new(format_args!("more than the limit of {MAX_VALUES} values"))
    }

    pub(super) fn damaged(what: &str) -> Self {
        Mismatch::new(format_args!(
            "the record is damaged or of another schema: {what}"
        ))
    }

    pub(super) fn is_explained(&self) -> bool {
        !self.problem.is_empty()
    }

    pub(super) fn problem(&self) -> &str {
        &self.problem
    }

    pub(super) fn depth(&self) -> usize {
        self.steps.len()
    }

    /// Adds the name of one of the schema's fields to the path.
    #[cold]
    pub(super) fn in_field(self, name: &str) -> Self {
        self.in_member(name, false)
    }

    /// Adds a name that the event chose: the key of a map, or an unknown field.
    #[cold]
    pub(super) fn in_key(self, name: &str) -> Self {
        self.in_member(name, true)
    }

    fn in_member(mut self, name: &str, is_data: bool) -> Self {
        if self.is_explained() {
            let is_plain = |c: char| c.is_alphanumeric() || c == '_';
            let short = shorten(name, NAME_CHARS);
            let text = if !name.is_empty() && short.chars().all(is_plain) {
                format!(".{short}")
            } else {
                format!("[{short:?}]")
            };
            self.steps.push(Step { text, is_data });
        }
        self
    }

    #[cold]
    pub(super) fn in_item(mut self, index: usize) -> Self {
        if self.is_explained() {
            let (text, is_data) = (format!("[{index}]"), false);
            self.steps.push(Step { text, is_data });
        }
        self
    }

    /// Returns the path of the value, such as `$.lines[2].price`.
    pub fn path(&self) -> String {
        let steps = self.steps.iter().rev().map(|step| step.text.as_str());
        ["$"].into_iter().chain(steps).collect()
    }

    /// Returns the text with `*` for each key and value of the event.
    pub fn summary(&self) -> String {
        let steps = self.steps.iter().rev();
        let path: String = steps
            .map(|step| if step.is_data { ".*" } else { &step.text })
            .collect();
        let mut problem = self.problem.clone();
        if !self.quote.is_empty() {
            problem.replace_range(usize::from(self.quote.start)..self.quote.end.into(), "*");
        }
        format!("${path}: {}", one_line(&problem))
    }
}

/// PostgreSQL cannot store a NUL in a dead letter, and a log line has no line break.
fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path(), one_line(&self.problem))
    }
}

impl std::error::Error for Mismatch {}

pub const UNKNOWN_FIELD: &str = "the schema has no such field";
pub const MISSING_FIELD: &str = "the field is missing, and the schema requires it";
pub const CAST_TO_TEXT: &str = "; cast it to text where the payload is written";
pub const REPEATED_FIELD: &str = "the field occurs twice";

/// Cuts a text after `chars` characters.
pub fn shorten(text: &str, chars: usize) -> String {
    match text.char_indices().nth(chars) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Joins names for a message; a long list is cut.
pub fn list<T: AsRef<str>>(names: impl Iterator<Item = T>) -> String {
    let names: Vec<_> = names.take(100).collect();
    let names: Vec<_> = names.iter().map(AsRef::as_ref).collect();
    shorten(&names.join(", "), 200)
}
