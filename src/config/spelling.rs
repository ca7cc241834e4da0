//! Values that serde refuses although their meaning is certain: `"RAW"`, `"True"`, `"500"`.
//! They are corrected by serde's own message, so the rule covers every key without code of its own.

use std::borrow::Cow;

use toml::de::{DeTable, DeValue};

use super::layers::candidates;

/// Replaces the text at `path` by the value that it stands for; `message` is why serde refused it.
/// Returns whether it replaced any.
///
/// It corrects that key in all entries of a list, because each refusal costs another reading of the whole file.
pub fn correct(table: &mut DeTable, path: &[String], message: &str) -> bool {
    let Some((key, rest)) = path.split_first() else {
        return false;
    };
    let value = table.get_mut(key.as_str());
    value.is_some_and(|value| correct_value(value.get_mut(), rest, message))
}

fn correct_value(value: &mut DeValue, path: &[String], message: &str) -> bool {
    match (value, path) {
        (value, []) => meant(value, message).map(|meant| *value = meant).is_some(),
        (DeValue::Table(table), _) => correct(table, path, message),
        (DeValue::Array(entries), [_index, rest @ ..]) => {
            let mut is_corrected = false;
            for entry in entries.iter_mut() {
                is_corrected |= correct_value(entry.get_mut(), rest, message);
            }
            is_corrected
        }
        _ => false,
    }
}

fn meant<'i>(value: &DeValue<'i>, message: &str) -> Option<DeValue<'i>> {
    let word = value.as_str()?.trim();
    if message.starts_with("unknown variant ") {
        let mut variants = candidates(message);
        let variant = variants.find(|name| name.eq_ignore_ascii_case(word))?;
        return Some(DeValue::String(variant.to_owned().into()));
    }
    let (_, expected) = message
        .strip_prefix("invalid type: string ")?
        .rsplit_once(", expected ")?;
    if expected == "a boolean" {
        return word.to_ascii_lowercase().parse().ok().map(DeValue::Boolean);
    }
    // TOML's numbers borrow their digits, so a text with escapes stays a text.
    let DeValue::String(Cow::Borrowed(text)) = value else {
        return None;
    };
    let number = DeValue::parse(text.trim()).ok()?.into_inner();
    (number.is_integer() && ["usize", "u64", "u32"].contains(&expected)).then_some(number)
}

/// Names a character of this line that looks like TOML's syntax and is not, as in text that was
/// pasted from a web page.
pub fn look_alike(line: &str) -> Option<&'static str> {
    line.chars().find_map(|c| match c {
        '“' | '”' | '„' | '‘' | '’' => {
            Some("the line has typographic quotes: replace them by \"")
        }
        c if c.is_whitespace() && !c.is_ascii() => {
            Some("the line has a non-breaking or other special space: replace it by a blank")
        }
        _ => None,
    })
}
