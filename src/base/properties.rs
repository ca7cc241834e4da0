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

pub fn unescape(text: &str, to: &mut Vec<u8>) {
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
            Some('u') => {
                let c = escaped_char(chars.as_str()).unwrap_or(char::REPLACEMENT_CHARACTER);
                let length = if c.len_utf16() == 2 { 10 } else { 4 };
                chars.nth(length - 1);
                push(to, c);
            }
            // A line that goes on: its end and the blanks that follow are ignored.
            Some('\n' | '\r') => {
                let rest = chars.as_str().trim_start_matches(['\n', ' ', '\t', '\x0c']);
                chars = rest.chars();
            }
            Some(other) => push(to, other),
            None => {}
        }
    }
}

/// Reads what follows `\u`. Java writes a character beyond U+FFFF as two such escapes.
fn escaped_char(text: &str) -> Option<char> {
    let unit = |text: &str| u16::from_str_radix(text.get(..4)?, 16).ok();
    let first = unit(text)?;
    let second = text[4..].strip_prefix("\\u").and_then(unit);
    char::decode_utf16([first].into_iter().chain(second))
        .next()?
        .ok()
}
