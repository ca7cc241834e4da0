//! Key `where` as it is put into statements and messages. Only the server knows what the condition means;
//! this makes sure that it ends where its parentheses do.

use std::{iter::Peekable, str::Chars};

/// Returns the condition on one line, without comments. The error says why the text is not one expression.
pub fn one_line(text: &str) -> Result<String, String> {
    normalised(text).map_err(|why| {
        format!(
            "`where` {why}: write one SQL condition, such as `where = \"listener_id = 'kafka'\"`"
        )
    })
}

/// Like [`one_line`], for the SQL of any key. The error is the rest of a sentence that begins with the key.
pub fn normalised(text: &str) -> Result<String, String> {
    let refuse = |why: &str| Err(why.to_owned());
    let (mut line, mut depth) = (String::new(), 0_usize);
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\'' | '"' => {
                let has_escapes = c == '\'' && line.ends_with(['E', 'e']) && !ends_in_name(&line);
                if copy_quoted(c, has_escapes, &mut chars, &mut line).is_none() {
                    return refuse(&format!("has a {c} that is not closed"));
                }
            }
            '-' if chars.peek() == Some(&'-') => {
                chars.find(|c| matches!(c, '\n' | '\r'));
                push_blank(&mut line);
            }
            '/' if chars.peek() == Some(&'*') => return refuse("has a comment with /*, not --"),
            ';' | '$' | '\\' => return refuse(&format!("has a {c} outside of quotes")),
            ')' if depth == 0 => return refuse("has a ) without its ("),
            c if c.is_ascii_whitespace() => push_blank(&mut line),
            c => {
                depth = depth + usize::from(c == '(') - usize::from(c == ')');
                line.push(c);
            }
        }
    }
    if depth > 0 {
        return refuse("has a ( that is not closed");
    }
    Ok(line.trim().to_owned())
}

/// PostgreSQL's own functions and special values that give the current time.
const CLOCKS: &str = "now today tomorrow yesterday current_date current_time current_timestamp localtime localtimestamp \
    clock_timestamp statement_timestamp transaction_timestamp timeofday";

/// Returns whether a condition names the current time. It cannot see into a function of the user.
pub(super) fn reads_clock(condition: &str) -> bool {
    let text = condition.to_ascii_lowercase().replace(" (", "(");
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    text.split_inclusive(is_separator).any(|part| {
        let word = part.trim_end_matches(is_separator);
        part == "age(" || CLOCKS.split(' ').any(|clock| clock == word)
    })
}

fn push_blank(line: &mut String) {
    if !line.ends_with(' ') {
        line.push(' ');
    }
}

/// Whether the last character continues a name, as in `date'…'`, and so is no prefix of a string.
fn ends_in_name(line: &str) -> bool {
    let before = line.chars().rev().nth(1);
    before.is_some_and(|c| c.is_alphanumeric() || c == '_')
}

/// Copies a string or a quoted name whose opening quote was read. `None`: it has no end.
fn copy_quoted(
    quote: char,
    has_escapes: bool,
    chars: &mut Peekable<Chars<'_>>,
    line: &mut String,
) -> Option<()> {
    line.push(quote);
    loop {
        let c = chars.next()?;
        line.push(c);
        if (c == '\\' && has_escapes) || (c == quote && chars.peek() == Some(&quote)) {
            line.push(chars.next()?);
        } else if c == quote {
            return Some(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comments_and_line_breaks_are_taken_out() {
        let text = "\r\n a = 1 -- it's (one\r\n\tOR  b ";
        assert_eq!(one_line(text).unwrap(), "a = 1 OR b");
        for same in [
            "",
            "a IN ('x;  --)', 'it''s') AND \"b$)\"\"\" - -1 > 0",
            r"a = E'\');' OR b LIKE'\'",
        ] {
            assert_eq!(one_line(same).unwrap(), same);
        }
    }

    #[test]
    fn what_is_not_one_expression_is_refused() {
        for (text, why) in [
            ("a = 1;", "has a ; outside"),
            ("a) OR (b", "a ) without"),
            ("(a -- )", "a ( that is not closed"),
            ("a = 'x", "a ' that is not closed"),
            (r"a = E'x''\'", "a ' that is not closed"),
            ("a = $1", "has a $ outside"),
            ("a /* b */", "comment"),
        ] {
            let error = one_line(text).expect_err(text);
            assert!(error.contains(why), "{error}");
        }
    }
}
