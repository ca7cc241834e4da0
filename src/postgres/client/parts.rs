//! Joins a statement with the long parts that it shares with others, at compile time.
//!
//! A line `{selection}` in a file of `sql/queries/` stands for `sql/queries/parts/selection.sql`. A
//! part contains no other part. Views cannot serve, because the connections of commands refuse them.

use super::script::sql_file;

/// Returns the text of a file in `sql/queries/`, with each placeholder replaced by its part.
macro_rules! sql_with_parts {
    ($name:expr) => {{
        use $crate::postgres::client::parts::{as_text, join};
        const FILE: &str = $crate::postgres::client::script::sql_file!($name);
        const LENGTH: usize = join(FILE, &mut []);
        const BYTES: [u8; LENGTH] = {
            let mut bytes = [0; LENGTH];
            join(FILE, &mut bytes);
            bytes
        };
        const TEXT: &str = as_text(&BYTES);
        TEXT
    }};
}
pub(crate) use sql_with_parts;

/// The placeholders and their texts.
#[rustfmt::skip]
pub const PARTS: [(&str, &str); 5] = [
    ("{awaited}", sql_file!("parts/awaited")),
    ("{consumer_dead_letters}", sql_file!("parts/consumer_dead_letters")),
    ("{details}", sql_file!("parts/details")),
    ("{due_dead_letters}", sql_file!("parts/due_dead_letters")),
    ("{selection}", sql_file!("parts/selection")),
];

/// Writes the statement with its parts to `out`, and returns its length. With an empty `out` it only measures.
pub const fn join(statement: &str, out: &mut [u8]) -> usize {
    let mut rest = statement.as_bytes();
    let mut length = 0;
    while let [byte, after @ ..] = rest {
        if *byte == b'{'
            && let Some((placeholder, part)) = part_at(rest)
        {
            if !out.is_empty() {
                let (_, free) = out.split_at_mut(length);
                let (place, _) = free.split_at_mut(part.len());
                place.copy_from_slice(part.as_bytes());
            }
            length += part.len();
            rest = rest.split_at(placeholder.len()).1;
        } else {
            if !out.is_empty() {
                out[length] = *byte;
            }
            length += 1;
            rest = after;
        }
    }
    length
}

/// Returns the entry of [`PARTS`] whose placeholder the text begins with.
const fn part_at(text: &[u8]) -> Option<(&'static str, &'static str)> {
    let mut index = 0;
    while index < PARTS.len() {
        let placeholder = PARTS[index].0.as_bytes();
        let mut at = 0;
        while at < placeholder.len() && at < text.len() && placeholder[at] == text[at] {
            at += 1;
        }
        if at == placeholder.len() {
            return Some(PARTS[index]);
        }
        index += 1;
    }
    None
}

pub const fn as_text(bytes: &[u8]) -> &str {
    match str::from_utf8(bytes) {
        Ok(text) => text,
        Err(_) => panic!("the files of SQL are UTF-8"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This statement has two parts, and braces that are no placeholder.
    #[test]
    fn each_placeholder_is_replaced_and_nothing_else() {
        let file = sql_file!("dead_letters/operator/consumer_window");
        let expected = file
            .replace(
                "{consumer_dead_letters}",
                sql_file!("parts/consumer_dead_letters"),
            )
            .replace("{selection}", sql_file!("parts/selection"));
        assert!(expected.len() > file.len() && expected.contains("'{}'"));
        assert_eq!(
            sql_with_parts!("dead_letters/operator/consumer_window"),
            expected
        );
    }
}
