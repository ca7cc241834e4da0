//! The text of walpost.toml: each value with a comment that names where it came from.

use std::fmt::Write as _;

/// Stands for a name that the files don't give. No table or column has it, so `check` and `run` refuse it.
pub const CHANGE_ME: &str = "CHANGE_ME";

/// One table of TOML. Without lines it is left out.
pub struct Section {
    header: &'static str,
    lines: String,
}

impl Section {
    pub fn new(header: &'static str) -> Section {
        Section {
            header,
            lines: String::new(),
        }
    }

    pub fn string(&mut self, key: &str, value: &str, source: &str) {
        self.value(key, &quoted(value), source);
    }

    /// `value` is TOML.
    pub fn value(&mut self, key: &str, value: &str, source: &str) {
        let key = if key.contains('.') {
            quoted(key)
        } else {
            key.into()
        };
        self.line(&format!("{key} = {value}"), source);
    }

    pub fn line(&mut self, line: &str, comment: &str) {
        // Comments have names from the user's file, which must not end the line.
        let comment = comment.replace(char::is_control, " ");
        let _ = match comment.is_empty() {
            true => writeln!(self.lines, "{line}"),
            false => writeln!(self.lines, "{line:<47} # {comment}"),
        };
    }

    pub fn text(&self) -> String {
        match self.lines.is_empty() {
            true => String::new(),
            false => format!("\n{}\n{}", self.header, self.lines),
        }
    }
}

/// <https://toml.io/en/v1.0.0#string>
pub fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            c if c.is_control() => quoted.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => quoted.push(c),
        }
    }
    quoted + "\""
}
