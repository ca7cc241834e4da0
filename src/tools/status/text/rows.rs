//! Lines of a label and a text, whose texts begin in the same column.

use crate::base::command_line::complete;

/// A narrower terminal breaks the lines itself.
const NARROWEST_TEXT: usize = 30;

#[derive(Clone, Copy, Debug, Default)]
pub struct Layout {
    pub is_verbose: bool,
    /// The terminal's width. Without a terminal no line is wrapped.
    pub columns: Option<usize>,
}

struct Row {
    label: &'static str,
    text: String,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Always,
    OnlyVerbose,
    /// It is never wrapped, so that it can be pasted.
    Command,
}

pub(super) struct Rows {
    rows: Vec<Row>,
    /// The column at which the texts begin. `None` puts them after the longest label.
    indent: Option<usize>,
}

impl Rows {
    pub fn new() -> Rows {
        Rows {
            rows: Vec::new(),
            indent: None,
        }
    }

    pub fn with_indent(indent: usize) -> Rows {
        Rows {
            rows: Vec::new(),
            indent: Some(indent),
        }
    }

    pub fn add(&mut self, label: &'static str, text: impl Into<String>) {
        self.push(label, text.into(), Kind::Always);
    }

    /// Adds a row that only `--verbose` shows.
    pub fn add_detail(&mut self, label: &'static str, text: impl Into<String>) {
        self.push(label, text.into(), Kind::OnlyVerbose);
    }

    /// Adds a row that only `--verbose` shows, unless it is notable.
    pub fn add_detail_unless(
        &mut self,
        is_notable: bool,
        label: &'static str,
        text: impl Into<String>,
    ) {
        if is_notable {
            self.add(label, text);
        } else {
            self.add_detail(label, text);
        }
    }

    pub fn add_command(&mut self, label: &'static str, command: impl Into<String>) {
        self.push(label, command.into(), Kind::Command);
    }

    fn push(&mut self, label: &'static str, text: String, kind: Kind) {
        self.rows.push(Row { label, text, kind });
    }

    /// Returns the lines, without a final line break.
    pub fn render(&self, layout: Layout) -> String {
        let is_shown = |row: &&Row| layout.is_verbose || row.kind != Kind::OnlyVerbose;
        let shown = || self.rows.iter().filter(is_shown);
        let longest = shown().map(|row| row.label.len()).max().unwrap_or(0);
        let indent = self.indent.unwrap_or(longest + 3);
        let width = layout.columns.map(|columns| columns.saturating_sub(indent));
        let mut lines = Vec::new();
        for row in shown() {
            let width = width.filter(|width| *width >= NARROWEST_TEXT && row.kind != Kind::Command);
            let text = complete(&row.text);
            let mut label = row.label;
            for line in text.lines().flat_map(|line| wrap(line, width)) {
                lines.push(format!("{:indent$}{line}", std::mem::take(&mut label)));
            }
        }
        lines.join("\n")
    }
}

/// Breaks a line at spaces, but never between backticks, where commands are.
fn wrap(line: &str, width: Option<usize>) -> Vec<String> {
    let Some(width) = width else {
        return vec![line.to_owned()];
    };
    let mut is_quoted = false;
    let words = line.split(|character| {
        is_quoted ^= character == '`';
        character == ' ' && !is_quoted
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(last) if last.chars().count() + word.chars().count() < width => {
                last.push(' ');
                last.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}
