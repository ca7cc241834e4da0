//! The syntax of `java.util.Properties`.
//! <https://docs.oracle.com/en/java/javase/17/docs/api/java.base/java/util/Properties.html#load(java.io.Reader)>

const BLANK: [char; 3] = [' ', '\t', '\x0c'];

/// The next line, to an end that no backslash takes away. A comment is never continued.
pub fn logical_line(text: &str) -> (&str, &str) {
    let is_comment = text.trim_start_matches(BLANK).starts_with(['#', '!']);
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            '\n' | '\r' if is_comment || !escaped => return (&text[..at], &text[at + 1..]),
            '\\' => escaped = !escaped,
            // Of a line's end of two characters, both are escaped.
            '\r' => {}
            _ => escaped = false,
        }
    }
    (text, "")
}

/// The name ends at the first `=`, `:` or blank; whitespace around the separator is ignored.
pub fn split(line: &str) -> (&str, &str) {
    let mut escaped = false;
    let end = line.find(|c: char| {
        let ends = !escaped && (matches!(c, '=' | ':') || BLANK.contains(&c));
        escaped = c == '\\' && !escaped;
        ends
    });
    let Some(end) = end else {
        return (line, "");
    };
    let rest = line[end..].trim_start_matches(BLANK);
    let rest = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    (&line[..end], rest.trim_start_matches(BLANK))
}

/// A `\u` without four hexadecimal digits, as in `C:\users`. Java refuses a file that has one.
#[derive(Debug, PartialEq, Eq)]
pub struct MalformedEscape;

/// Appends the whole text to `to`, also if it fails: a malformed escape then stands there as it was written.
pub fn unescape(text: &str, to: &mut Vec<u8>) -> Result<(), MalformedEscape> {
    let mut result = Ok(());
    let mut chars = text.chars();
    let push = |to: &mut Vec<u8>, c: char| to.extend(c.encode_utf8(&mut [0; 4]).as_bytes());
    while let Some(c) = chars.next() {
        if c != '\\' {
            push(to, c);
            continue;
        }
        match chars.next() {
            Some('t') => to.push(b'\t'),
            Some('n') => to.push(b'\n'),
            Some('r') => to.push(b'\r'),
            Some('f') => to.push(12),
            Some('u') => match escaped_char(chars.as_str()) {
                Some(c) => {
                    let length = if c.len_utf16() == 2 { 10 } else { 4 };
                    chars.nth(length - 1);
                    push(to, c);
                }
                None => {
                    to.extend(b"\\u");
                    result = Err(MalformedEscape);
                }
            },
            // A line that goes on: its end and the blanks that follow are ignored.
            Some('\n' | '\r') => {
                let rest = chars.as_str().trim_start_matches(['\n', ' ', '\t', '\x0c']);
                chars = rest.chars();
            }
            Some(other) => push(to, other),
            None => {}
        }
    }
    result
}

/// Reads what follows `\u`. Java writes a character beyond U+FFFF as two such escapes. It accepts half of such
/// a pair, which UTF-8 cannot express.
fn escaped_char(text: &str) -> Option<char> {
    let unit = |text: &str| {
        // `from_str_radix` would accept a sign.
        let digits = text.get(..4).filter(|digits| !digits.starts_with('+'))?;
        u16::from_str_radix(digits, 16).ok()
    };
    let first = unit(text)?;
    let second = text[4..].strip_prefix("\\u").and_then(unit);
    let decoded = char::decode_utf16([first].into_iter().chain(second)).next()?;
    Some(decoded.unwrap_or(char::REPLACEMENT_CHARACTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_escape_is_reported_and_swallows_nothing() {
        for text in [r"C:\users\u", r"\u12", r"\u+041", r"\u00éé", r"\uu0041"] {
            let mut bytes = Vec::new();
            assert_eq!(unescape(text, &mut bytes), Err(MalformedEscape), "{text}");
            assert_eq!(bytes, text.as_bytes());
        }
        let mut bytes = Vec::new();
        assert_eq!(unescape(r"\ud83d\uDE00\ud83d\u0041\\u", &mut bytes), Ok(()));
        assert_eq!(bytes, "😀\u{fffd}A\\u".as_bytes());
    }
}
