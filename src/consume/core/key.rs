//! The identity of a key in a table with versions. Two spellings that are one value of the key's column must be one key,
//! or the tombstone of one would not stop an old event of the other.

use std::borrow::Cow;

use crate::{base::uuid_text, codec::number};

/// The types that the key's column may have. Equal values of any other can differ in ways that walpost does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// Text with a deterministic collation, bytes, or an enum.
    Exact,
    /// `char(n)`, which ignores trailing spaces.
    Padded,
    Uuid,
    /// An integer type or `numeric`.
    Whole,
}

impl KeyKind {
    /// Returns the key as its column prints it, or what the key is not.
    pub fn identity(self, key: &[u8]) -> Result<Cow<'_, [u8]>, &'static str> {
        let text = || str::from_utf8(key.trim_ascii()).ok();
        let respelled = |printed: &str| {
            if printed.as_bytes() == key {
                Cow::Borrowed(key)
            } else {
                Cow::Owned(printed.into())
            }
        };
        match self {
            KeyKind::Exact => Ok(Cow::Borrowed(key)),
            KeyKind::Padded => {
                let spaces = key.iter().rev().take_while(|it| **it == b' ').count();
                Ok(Cow::Borrowed(&key[..key.len() - spaces]))
            }
            KeyKind::Uuid => {
                let uuid = text().and_then(|it| uuid_text::parse_digits(it, b"-{}"));
                let uuid = uuid.ok_or("the key is no uuid")?;
                Ok(respelled(uuid.hyphenated().encode_lower(&mut [0; 36])))
            }
            KeyKind::Whole => {
                let parse = |text: &str| text.parse().ok().or_else(|| number::integer(text));
                let whole: i128 = text().and_then(parse).ok_or("the key is no whole number")?;
                Ok(respelled(itoa::Buffer::new().format(whole)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::KeyKind::*;

    #[test]
    fn each_spelling_has_the_identity_that_the_column_prints() {
        for (kind, key, expected) in [
            (Exact, "A ", Some("A ")),
            (Padded, " A  ", Some(" A")),
            (Whole, " +007", Some("7")),
            (Whole, "7.0", Some("7")),
            (Whole, "0x7", None),
            (
                Uuid,
                "{AAAAAAAA000040008000000000000000}",
                Some("aaaaaaaa-0000-4000-8000-000000000000"),
            ),
            (Uuid, "a", None),
        ] {
            let found = kind.identity(key.as_bytes()).ok();
            assert_eq!(found.as_deref(), expected.map(str::as_bytes), "{key}");
        }
    }
}
