//! The text of walpost.toml: each value with a comment that names where it came from.

use std::fmt::Write as _;

use crate::base::toml_string::toml_string;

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
        self.value(key, &toml_string(value), source);
    }

    /// `value` is TOML.
    pub fn value(&mut self, key: &str, value: &str, source: &str) {
        let key = if key.contains('.') {
            toml_string(key)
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
