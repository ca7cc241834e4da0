//! Fits a page of Markdown into a terminal. Code blocks stay as they are, so that they can be copied.

use std::sync::LazyLock;

use comfy_table::{Table, presets};
use regex::{Captures, Regex};

/// A link: its text, its file, and its anchor with the `#`.
static LINK: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\[((?:`[^`]*`|[^\[\]`])+)\]\(([^)#]*)([^)]*)\)").expect("a pattern")
});

/// Returns `page` with paragraphs, list items and tables wrapped at `width` columns. No word is cut.
/// `name` is the page's name, for the links within it.
pub fn wrap(page: &str, name: &str, width: u16) -> String {
    let mut out = Vec::new();
    let mut lines = visible_lines(page).peekable();
    while let Some(line) = lines.next() {
        let text = line.trim_start();
        if text.starts_with("```") {
            out.push(line.to_owned());
            for line in lines.by_ref() {
                out.push(line.to_owned());
                if line.trim_start().starts_with("```") {
                    break;
                }
            }
        } else if text.starts_with('|') {
            let mut rows = vec![text];
            while let Some(row) = lines.next_if(|line| line.trim_start().starts_with('|')) {
                rows.push(row.trim_start());
            }
            table(&rows, name, width.into(), &mut out);
        } else if text.is_empty() || text.starts_with('#') {
            out.push(line.to_owned());
        } else {
            let mut joined = line.to_owned();
            while let Some(more) = lines.next_if(|line| continues(line)) {
                joined.push(' ');
                joined.push_str(more.trim());
            }
            paragraph(&plain_links(&joined, name), width.into(), &mut out);
        }
    }
    out.join("\n")
}

/// Leaves out the comments around generated text.
fn visible_lines(page: &str) -> impl Iterator<Item = &str> {
    page.lines().filter(|line| !line.starts_with("<!-- "))
}

/// A terminal cannot follow a link, so its target is named as `walpost docs` takes it.
fn plain_links(text: &str, this_page: &str) -> String {
    let plain = |link: &Captures| match (target_name(&link[2]), &link[3]) {
        (page, "") if page == &link[1] => link[1].to_owned(),
        ("", anchor) => format!("{} (see {this_page}{anchor})", &link[1]),
        (page, anchor) => format!("{} (see {page}{anchor})", &link[1]),
    };
    LINK.replace_all(text, plain).into_owned()
}

/// Returns the name of the page that a link leads to. Any other target is unchanged.
fn target_name(target: &str) -> &str {
    let page = target
        .strip_suffix(".md")
        .filter(|_| !target.contains("://"));
    page.and_then(|page| page.rsplit('/').next())
        .unwrap_or(target)
}

/// Whether a line belongs to the paragraph or list item above it.
fn continues(line: &str) -> bool {
    let text = line.trim_start();
    !text.is_empty()
        && !text.starts_with(['#', '|'])
        && !text.starts_with("```")
        && marker(text) == 0
}

/// The length of the `- ` or `1. ` that begins a list item; 0 for other text.
fn marker(text: &str) -> usize {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let mark = if digits > 0 { ". " } else { "- " };
    if text[digits..].starts_with(mark) {
        digits + 2
    } else {
        0
    }
}

fn paragraph(text: &str, width: usize, out: &mut Vec<String>) {
    let body = text.trim_start();
    let bar = if body.starts_with("| ") { 2 } else { 0 };
    let indent = text.len() - body.len() + marker(body) + bar;
    let (mut line, body) = (text[..indent].to_owned(), &text[indent..]);
    let length = |text: &str| text.chars().count();
    // A command in backticks stays on one line if it fits on one.
    let mut in_code = false;
    let pieces = body.split(|c| {
        in_code ^= c == '`';
        c == ' ' && !in_code
    });
    let words = pieces.flat_map(|piece| {
        let is_long = indent + length(piece) > width;
        piece.split(move |c| is_long && c == ' ')
    });
    for word in words.filter(|word| !word.is_empty()) {
        if line.len() > indent {
            if length(&line) + 1 + length(word) > width {
                out.push(std::mem::replace(&mut line, " ".repeat(indent)));
            } else {
                line.push(' ');
            }
        }
        line.push_str(word);
    }
    out.push(line);
}

/// `rows` are the header, the line below it, and the body.
fn table(rows: &[&str], this_page: &str, width: usize, out: &mut Vec<String>) {
    let cells = |row: &&str| -> Vec<String> {
        let row = plain_links(row.trim_end(), this_page).replace("\\|", "\0");
        let cells = row[1..].split_terminator('|');
        cells.map(|cell| cell.trim().replace('\0', "|")).collect()
    };
    let rows: Vec<_> = rows.iter().map(cells).collect();
    let (header, body) = (&rows[0], rows.iter().skip(2));
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(header).add_rows(body.clone());
    if table.lines().all(|line| line.chars().count() <= width) {
        return out.extend(table.lines());
    }
    // Cells that are wrapped side by side cannot be copied or searched, so each row becomes a list.
    if let Some(name) = header.first().filter(|name| !name.is_empty()) {
        paragraph(&format!("{name}:"), width, out);
    }
    for (n, row) in body.enumerate() {
        out.extend((n > 0).then(String::new));
        let mut cells = header.iter().zip(row);
        if let Some((_, first)) = cells.next() {
            paragraph(&format!("| {first}"), width, out);
        }
        for (name, cell) in cells.filter(|(_, cell)| !cell.is_empty()) {
            let colon = if name.is_empty() { "" } else { ": " };
            paragraph(&format!("  - {name}{colon}{cell}"), width, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;
    use crate::cli::docs::Page;

    #[test]
    fn prose_is_wrapped_and_code_is_kept() {
        let page = "# A title\n\nFirst run\nthe `walpost init` command.\n\n- one two three four five\n- six\n\n```sh\nwalpost run --config   walpost.toml\n```";
        let wrapped = "# A title\n\nFirst run the\n`walpost init`\ncommand.\n\n- one two three four\n  five\n- six\n\n```sh\nwalpost run --config   walpost.toml\n```";
        assert_eq!(wrap(page, "this", 22), wrapped);
    }

    #[test]
    fn a_table_that_does_not_fit_becomes_lists() {
        let page = "| key | use |\n|---|---|\n| `a` | one two three four |";
        assert!(wrap(page, "this", 30).ends_with("| `a` | one two three four |"));
        assert_eq!(
            wrap(page, "this", 21),
            "key:\n| `a`\n  - use: one two\n    three four"
        );
    }

    #[test]
    fn a_link_names_its_page_and_section() {
        let page = "Set [`[kafka]`](../reference/configuration.md#kafka), then [go\non](#next).";
        let plain = "Set `[kafka]` (see configuration#kafka), then go on (see this#next).";
        assert_eq!(wrap(page, "this", 80), plain);
    }

    #[test]
    fn every_page_keeps_its_words_and_fits_but_for_code_and_long_words() {
        for page in Page::value_variants() {
            let wrapped = wrap(page.text(), page.name(), 80);
            let plain = plain_links(page.text(), page.name());
            let words = visible_lines(&plain).flat_map(str::split_whitespace);
            for word in words.filter(|word| !word.contains('|')) {
                assert!(wrapped.contains(word), "{page:?}: {word}");
            }
            for line in wrapped.split("```").step_by(2).flat_map(str::lines) {
                assert!(
                    line.chars().count() <= 80
                        || line.split_whitespace().count() <= 2
                        || line.starts_with('#'),
                    "{page:?}: {line}"
                );
            }
        }
    }
}
