//! Values that serde refuses although their meaning is certain: `"RAW"`, `"True"`, `"500"`.
//! They are corrected by serde's own message, so the rule covers every key without code of its own.

use std::borrow::Cow;

use toml::de::{DeTable, DeValue};

use super::layers::candidates;

/// Replaces the text at `path` by the value that it stands for; `message` is why serde refused it.
/// Returns whether it did.
pub fn correct(root: &mut DeTable, path: &[String], message: &str) -> bool {
    let Some(value) = find(root, path) else {
        return false;
    };
    let Some(meant) = meant(value, message) else {
        return false;
    };
    *value = meant;
    true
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

fn find<'t, 'i>(root: &'t mut DeTable<'i>, path: &[String]) -> Option<&'t mut DeValue<'i>> {
    let (first, rest) = path.split_first()?;
    let mut value = root.get_mut(first.as_str())?.get_mut();
    for part in rest {
        let inner = match value {
            DeValue::Table(table) => table.get_mut(part.as_str()),
            DeValue::Array(items) => items.get_mut(part.parse::<usize>().ok()?),
            _ => None,
        };
        value = inner?.get_mut();
    }
    Some(value)
}
