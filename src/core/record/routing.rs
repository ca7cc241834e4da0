//! Where a row goes: the topic's name from a template or a column, and what a table of names or a
//! regular expression makes of it.

use std::{collections::BTreeMap, sync::Mutex};

use regex::{CaptureLocations, Regex};

use crate::core::record::topic_template::{
    Part, TOPIC_NAMES, Template, is_of_topic, is_valid_topic,
};

/// From a row's columns to its topic.
#[derive(Debug)]
pub struct Route {
    pub template: Template,
    /// Key `topics`: the topics of some results of the template. `rewrite` applies to the others.
    pub listed: BTreeMap<String, String>,
    pub rewrite: Option<Rewrite>,
}

impl Route {
    /// Returns whether a topic's name can differ from the template's result.
    pub fn renames(&self) -> bool {
        self.rewrite.is_some() || !self.listed.is_empty()
    }

    /// Turns the template's result into the topic's name, and returns whether that is a listed one.
    /// It allocates nothing once `name` and `spare` have grown.
    #[inline]
    pub fn rename(&self, name: &mut String, spare: &mut String) -> bool {
        if let Some(topic) = self.listed.get(name.as_str()) {
            name.clone_from(topic);
            return true;
        }
        if let Some(rewrite) = &self.rewrite {
            std::mem::swap(name, spare);
            name.clear();
            rewrite.append(spare, name);
        }
        false
    }

    /// Returns whether some values of its columns let the template give this text.
    pub fn may_fill_to(&self, text: &str) -> bool {
        let parts = self.template.parts().iter().map(|part| match part {
            Part::Literal(text) => Some(text.as_str()),
            Part::Column(_) => None,
        });
        has_form(text, parts)
    }

    /// Why no row can have a topic's name, whatever its columns hold.
    pub fn flaw(&self) -> Option<String> {
        if let Some(topic) = self.only() {
            let text = format!("{topic:?} is not a valid topic name: use {TOPIC_NAMES}");
            return (!is_valid_topic(&topic)).then_some(text);
        }
        // What the template's text is renamed to depends on the row.
        let own = (!self.renames()).then(|| self.template.parts());
        own.into_iter().flatten().find_map(|part| match part {
            Part::Literal(text) if !text.bytes().all(is_of_topic) => Some(format!(
                "{text:?} in its template cannot be part of a topic name: use {TOPIC_NAMES}"
            )),
            _ => None,
        })
    }

    /// The topic of every row; `None` where it depends on the row.
    pub fn only(&self) -> Option<String> {
        self.of(|_| None)
    }

    /// Returns whether the topic has the form of this route's topics, with any text for a column or group.
    pub fn may_choose(&self, topic: &str) -> bool {
        if let Some(only) = self.only() {
            return only == topic;
        }
        if self.listed.values().any(|listed| listed == topic) {
            return true;
        }
        if !is_valid_topic(topic) {
            return false;
        }
        let is_unlisted_result = self.may_fill_to(topic) && !self.listed.contains_key(topic);
        let Some(rewrite) = &self.rewrite else {
            return is_unlisted_result;
        };
        let replacement = rewrite.replacement.iter().map(|piece| match piece {
            Piece::Literal(text) => Some(text.as_str()),
            Piece::Group(_) => None,
        });
        has_form(topic, replacement) || (is_unlisted_result && !rewrite.regex.is_match(topic))
    }

    /// The topic of rows whose columns have these values; `None` if one of them has none.
    pub fn of<'a>(&self, value: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
        let mut name = String::new();
        for part in self.template.parts() {
            match part {
                Part::Literal(text) => name.push_str(text),
                Part::Column(column) => name.push_str(value(column)?),
            }
        }
        self.rename(&mut name, &mut String::new());
        Some(name)
    }
}

/// Returns whether a name consists of these parts. `None` stands for any text.
fn has_form<'a>(topic: &str, parts: impl Iterator<Item = Option<&'a str>>) -> bool {
    let (mut rest, mut may_skip) = (topic, false);
    let mut parts = parts.peekable();
    while let Some(part) = parts.next() {
        let after = match part {
            None => Some(rest),
            Some(text) if !may_skip => rest.strip_prefix(text),
            Some(text) if parts.peek().is_none() => rest.ends_with(text).then_some(""),
            Some(text) => rest.split_once(text).map(|(_, after)| after),
        };
        let Some(after) = after else { return false };
        (rest, may_skip) = (after, part.is_none());
    }
    may_skip || rest.is_empty()
}

/// A regular expression that the whole text must match, and what it becomes then.
#[derive(Debug)]
pub struct Rewrite {
    regex: Regex,
    replacement: Vec<Piece>,
    /// Kept, so that a match allocates nothing. One thread maps rows, so the lock is never contended.
    locations: Mutex<CaptureLocations>,
}

#[derive(Debug, PartialEq, Eq)]
enum Piece {
    Literal(String),
    Group(usize),
}

impl Rewrite {
    /// An error is that of `topic_regex` or of `topic_replacement`.
    pub fn new(regex: &str, replacement: &str) -> Result<Rewrite, (&'static str, String)> {
        let regex = Regex::new(&format!("^(?:{regex})$")).map_err(|error| {
            // The library's text is of several lines; the last one says why.
            let text = error.to_string();
            let why = text.lines().last().unwrap_or_default();
            let why = why.trim_start_matches("error: ").to_owned();
            (
                "topic_regex",
                format!("is not a valid regular expression (of the Rust crate regex): {why}"),
            )
        })?;
        let replacement = pieces(replacement, &regex).map_err(|why| ("topic_replacement", why))?;
        let locations = Mutex::new(regex.capture_locations());
        Ok(Rewrite {
            regex,
            replacement,
            locations,
        })
    }

    /// Appends what `text` becomes. Where it does not match, that is `text` itself.
    pub fn append(&self, text: &str, to: &mut String) {
        let mut locations = self.locations.lock().unwrap_or_else(|e| e.into_inner());
        if self.regex.captures_read(&mut locations, text).is_none() {
            to.push_str(text);
            return;
        }
        for piece in &self.replacement {
            match piece {
                Piece::Literal(literal) => to.push_str(literal),
                // A group that took no part in the match is empty.
                Piece::Group(group) => {
                    if let Some((start, end)) = locations.get(*group) {
                        to.push_str(&text[start..end]);
                    }
                }
            }
        }
    }
}

/// `$1`, `${1}`, `${name}`; `$$` is a dollar.
fn pieces(replacement: &str, regex: &Regex) -> Result<Vec<Piece>, String> {
    let group = |name: &str| {
        let by_name = || regex.capture_names().position(|known| known == Some(name));
        let number = name.parse().ok().or_else(by_name);
        number
            .filter(|number| *number < regex.captures_len())
            .map(Piece::Group)
            .ok_or_else(|| format!("`topic_regex` has no group `{name}`"))
    };
    let mut pieces = Vec::new();
    let mut literal = String::new();
    let mut rest = replacement;
    while let Some(at) = rest.find('$') {
        literal.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            literal.push('$');
            rest = after;
            continue;
        }
        let (name, after) = match rest.strip_prefix('{') {
            Some(braced) => braced
                .split_once('}')
                .ok_or("`${` is not closed by a brace")?,
            None => rest.split_at(
                rest.find(|c: char| !c.is_ascii_digit())
                    .unwrap_or(rest.len()),
            ),
        };
        if name.is_empty() {
            return Err(
                "`$` must be followed by a group: write $1, ${name}, or $$ for a dollar".into(),
            );
        }
        if !literal.is_empty() {
            pieces.push(Piece::Literal(std::mem::take(&mut literal)));
        }
        pieces.push(group(name)?);
        rest = after;
    }
    literal.push_str(rest);
    if !literal.is_empty() {
        pieces.push(Piece::Literal(literal));
    }
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::tests::mapping;

    fn rewrite(regex: &str, replacement: &str, text: &str) -> Result<String, String> {
        let rewrite =
            Rewrite::new(regex, replacement).map_err(|(key, why)| format!("{key}: {why}"))?;
        let mut to = String::from("> ");
        rewrite.append(text, &mut to);
        Ok(to.split_off(2))
    }

    #[test]
    fn a_match_of_the_whole_text_is_replaced_and_all_else_stays() {
        for (regex, replacement, text, topic) in [
            (
                "(?<routedByValue>.*)",
                "outbox.event.${routedByValue}",
                "order",
                "outbox.event.order",
            ),
            ("(.*)_v([0-9]+)", "$1.v$2", "order_v12", "order.v12"),
            ("(.*)_v([0-9]+)", "${1}0", "a_v1", "a0"),
            ("order", "orders", "order2", "order2"),
            ("a|ab", "x", "ab", "x"),
            ("(a)|(b)", "t.$1$2", "b", "t.b"),
            (".*", "all", "", "all"),
            ("x", "$$1", "x", "$1"),
            ("(?i)ORDER", "o", "order", "o"),
        ] {
            assert_eq!(
                rewrite(regex, replacement, text),
                Ok(topic.into()),
                "{regex} {text}"
            );
        }
    }

    #[test]
    fn a_topic_that_no_row_can_have_is_known_before_the_first_row() {
        for (topic, is_flawed) in [
            ("topic = \"orders\"", false),
            ("topic = \"{a}.{b}\"", false),
            ("topic = \"..\"", true),
            ("topic = \"no topic\"", true),
            ("topic = \"{{x}}.{a}\"", true),
            ("topic_column = \"a\"", false),
            ("topic = '{a}/{b}'\ntopics = { 'a/b' = 'c' }", false),
            (
                "topic = \"{{x}}.{a}\"\ntopic_regex = \".x.(.*)\"\ntopic_replacement = \"x$1\"",
                false,
            ),
            (
                "topic = \"a\"\ntopic_regex = \"a\"\ntopic_replacement = \"b/c\"",
                true,
            ),
        ] {
            let mapping = mapping(&format!("table = \"outbox\"\n{topic}"));
            assert_eq!(mapping.route.flaw().is_some(), is_flawed, "{topic}");
        }
    }

    #[test]
    fn what_cannot_be_replaced_with_is_named() {
        for (regex, replacement, words) in [
            ("(", "x", "topic_regex: is not a valid regular expression"),
            (
                "a",
                "$1",
                "topic_replacement: `topic_regex` has no group `1`",
            ),
            ("(?<a>.)", "${b}", "no group `b`"),
            ("(a)", "${1", "not closed"),
            ("(a)", "x$", "must be followed by a group"),
        ] {
            let error = rewrite(regex, replacement, "").unwrap_err();
            assert!(error.contains(words), "{regex} {replacement}: {error}");
        }
    }
}
