//! What is doubtful about events that are published all the same. Each doubt is reported once for
//! a version of a schema, and names no value of an event.

use std::collections::BTreeMap;

use super::cache::{Loaded, MAX_ENTRIES};
use crate::codec::Doubt;

/// Further warnings are dropped until these are taken. Some commands never take them.
const MAX_PENDING: usize = 100;

#[derive(Debug, PartialEq, Eq)]
pub struct Warning {
    pub text: String,
    pub fix: &'static str,
}

impl Warning {
    /// Returns the warning about the rules of a data contract, if it has any.
    pub fn of_rules(schema: &Loaded) -> Option<Warning> {
        (!schema.rules.is_empty()).then(|| Warning {
            text: format!(
                "{} has rules that walpost does not apply: {}",
                schema.title,
                schema.rules.join(", ")
            ),
            fix: "let the application check or transform each payload before it writes the row",
        })
    }
}

#[derive(Default)]
pub struct Warnings {
    /// By the title of each schema that was warned of.
    reported: BTreeMap<String, Vec<Doubt>>,
    pending: Vec<Warning>,
}

impl Warnings {
    /// Notes that an event was encoded with this schema. Allocates only for a new warning.
    #[inline]
    pub fn note(&mut self, schema: &Loaded, doubts: &[Doubt]) {
        if !(doubts.is_empty() && schema.rules.is_empty()) {
            self.add(schema, doubts);
        }
    }

    fn add(&mut self, schema: &Loaded, doubts: &[Doubt]) {
        if !self.reported.contains_key(&schema.title) {
            if self.reported.len() >= MAX_ENTRIES {
                self.reported.pop_first();
            }
            self.reported.insert(schema.title.clone(), Vec::new());
            self.pending.extend(Warning::of_rules(schema));
        }
        let Some(reported) = self.reported.get_mut(&schema.title) else {
            return;
        };
        for doubt in doubts {
            if !reported.contains(doubt)
                && let Some((text, fix)) = schema.encoder().describe(*doubt)
            {
                reported.push(*doubt);
                let text = format!("{}: {text}", schema.title);
                self.pending.push(Warning { text, fix });
            }
        }
        self.pending.truncate(MAX_PENDING);
    }

    pub fn take(&mut self) -> Vec<Warning> {
        std::mem::take(&mut self.pending)
    }
}
