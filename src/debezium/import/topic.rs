//! A record's topic on its way through the transforms, for all rows at once.

use std::sync::LazyLock;

use regex::Regex;

use super::{
    document::{CHANGE_ME, Section},
    keys::{FILL_IN, Keys, nearest},
    patterns::{self, leading_atoms},
};
use crate::core::record::routing::Rewrite;

/// Stands for the text of the column that routes. It is a character for private use, which no topic has.
const VALUE: char = '\u{e000}';

const BY_HAND: &str = "set `topic`, or `topic_regex` and `topic_replacement`, by hand";

#[derive(Clone, Default, PartialEq)]
pub struct Topic {
    /// Empty: it is not known.
    text: String,
    /// An expression and its replacement that follow, where a template cannot say the same.
    rewrite: Option<(String, String)>,
    /// The keys that made it.
    sources: Vec<String>,
}

impl Topic {
    pub fn named(name: &str) -> Topic {
        Topic {
            text: name.into(),
            ..Topic::default()
        }
    }

    /// The text of the column that `source` names.
    pub fn routed(source: String) -> Topic {
        Topic {
            text: VALUE.into(),
            rewrite: None,
            sources: vec![source],
        }
    }

    pub fn depends_on_row(&self) -> bool {
        self.text.contains(VALUE)
    }

    pub fn constant(&self) -> Option<&str> {
        (!self.text.is_empty() && !self.depends_on_row()).then_some(&self.text)
    }

    /// Whether the topics of all rows match, or of none. `None`: that depends on the row.
    pub fn matches(&self, java: &str) -> Option<bool> {
        static ANYTHING: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new(r"^(?:\((?:\?<\w+>)?\.[*+]\)|\.[*+])").expect("a valid expression")
        });
        if self.text.is_empty() {
            return None;
        }
        let is_match = patterns::whole(java).ok()?.is_match(&self.text);
        if !self.depends_on_row() {
            return Some(is_match);
        }
        // The text before and after the column's, as far as it is the same for all rows.
        let fixed = if self.rewrite.is_none() {
            self.text.as_str()
        } else {
            ""
        };
        let start = fixed.split(VALUE).next().unwrap_or_default();
        let end = fixed.rsplit(VALUE).next().unwrap_or_default();
        let regex = patterns::unquoted(java);
        let (before, rest) = leading_atoms(regex.trim_start_matches('^'));
        let differs = |(atom, c): (&Option<char>, char)| atom.is_some_and(|atom| atom != c);
        if !regex.contains('|') && before.iter().zip(start.chars()).any(differs) {
            return Some(false);
        }
        let (after, rest) = leading_atoms(&rest[ANYTHING.find(rest)?.end()..]);
        let is_decided =
            matches!(rest, "" | "$") && before.len() <= start.len() && after.len() <= end.len();
        is_decided.then_some(is_match)
    }

    /// Replaces a topic that matches, as the router and `RegexRouter` do. Each argument is a key's name and value.
    pub fn replace(&mut self, regex: (&str, &str), replacement: (&str, &str), keys: &mut Keys) {
        for (name, _) in [regex, replacement] {
            keys.mapped(name, "the topic of [[outbox]]");
        }
        if self.try_replace(regex, replacement, keys).is_none() {
            self.text.clear();
            self.rewrite = None;
        }
        self.sources.push(keys.source(replacement.0));
    }

    fn try_replace(
        &mut self,
        (regex_key, regex): (&str, &str),
        (key, java): (&str, &str),
        keys: &mut Keys,
    ) -> Option<()> {
        let compiled = patterns::whole(regex)
            .map_err(|why| keys.fail("import.topic", regex_key, &why, BY_HAND));
        let compiled = compiled.ok()?;
        if java.contains("{{") {
            keys.fail(
                "import.variable",
                key,
                "has a variable, and the topic depends on it",
                FILL_IN,
            );
            return None;
        }
        let replacement = patterns::replacement(java, &compiled).map_err(|name| {
            let fix = match nearest(&name, compiled.capture_names().flatten()) {
                Some(group) => format!("write ${{{group}}}, and import again"),
                None => format!("if it is a variable, {FILL_IN}"),
            };
            let message = format!("`{name}` is no group of the regular expression; unless it is filled in before, Debezium stops at the first row");
            keys.fail("import.topic", key, &message, &fix);
        });
        let replacement = replacement.ok()?;
        let regex = patterns::unquoted(regex);
        match (self.matches(&regex), &self.rewrite) {
            _ if self.text.is_empty() => {}
            (Some(false), _) => keys.ignored(
                regex_key,
                "matches no topic of the outbox, so it changes none",
            ),
            (Some(true), rewrite) if rewrite.is_none() || !replacement.contains('$') => {
                let mut text = String::new();
                Rewrite::new(&regex, &replacement)
                    .ok()?
                    .append(&self.text, &mut text);
                (self.text, self.rewrite) = (text, None);
            }
            (_, None) => self.rewrite = Some((regex, replacement)),
            (_, Some(_)) => {
                let message = "is a second regular expression for the topic, and walpost has one";
                keys.fail("import.topic", regex_key, message, BY_HAND);
                return None;
            }
        }
        Some(())
    }

    /// Writes its keys. `column` is the one that routes.
    pub fn write(&self, column: &str, section: &mut Section) {
        let source = self.sources.join(", ");
        let template = match self.text.is_empty() {
            true => format!("{{{CHANGE_ME}}}"),
            false => literal(&self.text).replace(VALUE, &format!("{{{column}}}")),
        };
        section.string("topic", &template, &source);
        if let Some((regex, replacement)) = &self.rewrite {
            section.string("topic_regex", regex, &source);
            section.string("topic_replacement", replacement, &source);
        }
    }
}

/// Returns the template that gives exactly this text.
pub fn literal(text: &str) -> String {
    text.replace('{', "{{").replace('}', "}}")
}
