//! Text for a terminal.

use std::{borrow::Cow, fmt::Write as _, io};

/// Output without control characters, except line ends and tabs. Applications write what events
/// hold, and a terminal would obey it. The notation `\u001b` is JSON's, so JSON keeps its meaning.
pub fn shown(text: &str) -> Cow<'_, str> {
    let is_order = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    if !text.contains(is_order) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        match is_order(c) {
            // Writing to a String does not fail.
            true => drop(write!(shown, "\\u{:04x}", u32::from(c))),
            false => shown.push(c),
        }
    }
    shown.into()
}

/// Writes what [`shown`] returns. It goes piece by piece, so that a giant text is not copied.
pub fn write_shown(out: &mut (impl io::Write + ?Sized), mut text: &str) -> io::Result<()> {
    const PIECE: usize = 64 << 10;
    while !text.is_empty() {
        let end = (PIECE..text.len()).find(|at| text.is_char_boundary(*at));
        let (piece, rest) = text.split_at(end.unwrap_or(text.len()));
        out.write_all(shown(piece).as_bytes())?;
        text = rest;
    }
    Ok(())
}

/// Escapes line breaks, so that an event's text cannot begin a line that looks like one of walpost.
pub fn one_line(text: &str) -> String {
    text.replace('\n', r"\n")
}

/// Formats a number with its noun, which takes a plain `s`: `1 row`, `2 rows`.
pub fn quantity(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_is_written_as_it_is_shown() {
        let (text, mut out) = ("é\x1b".repeat(100_000), Vec::new());
        write_shown(&mut out, &text).unwrap();
        assert!(out == shown(&text).as_bytes());
    }

    #[test]
    fn a_terminal_gets_no_orders_and_json_keeps_its_meaning() {
        assert_eq!(shown("Zoë\t1\n"), "Zoë\t1\n");
        let evil = "\x1b]0;owned\x07 \u{9b}2J \x7f\r";
        let text = r"\u001b]0;owned\u0007 \u009b2J \u007f\u000d";
        assert_eq!(shown(evil), text);
        let json = serde_json::to_string(evil).unwrap();
        assert!(json.contains('\u{9b}'));
        let json = shown(&json);
        assert!(!json.contains(char::is_control), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), evil);
    }
}
