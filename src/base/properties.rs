//! The syntax of `java.util.Properties`.
//! <https://docs.oracle.com/en/java/javase/17/docs/api/java.base/java/util/Properties.html#load(java.io.Reader)>

/// The next line, to an end that no backslash takes away.
pub fn logical_line(text: &str) -> (&str, &str) {
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            '\n' | '\r' if !escaped => return (&text[..at], &text[at + 1..]),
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
    let blank = [' ', '\t', '\x0c'];
    let mut escaped = false;
    let end = line.find(|c: char| {
        let ends = !escaped && (matches!(c, '=' | ':') || blank.contains(&c));
        escaped = c == '\\' && !escaped;
        ends
    });
    let Some(end) = end else {
        return (line, "");
    };
    let rest = line[end..].trim_start_matches(blank);
    let rest = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    (&line[..end], rest.trim_start_matches(blank))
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
                let digits: String = chars.by_ref().take(4).collect();
                let code = u32::from_str_radix(&digits, 16).ok();
                push(to, code.and_then(char::from_u32).unwrap_or('\u{fffd}'));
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
