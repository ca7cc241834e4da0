//! Paths that lead to a value in none of the sampled rows. A misspelt field reads as NULL, so nothing else would tell.
//! Also CAP's events that are strings, which a path unquotes.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

use crate::{
    base::finding::Findings,
    core::record::{
        column_types::Form,
        mapping::{Encoding, Format, Mapping, Role},
        path::Path,
        row::OutboxRow,
    },
};

#[derive(Default)]
pub struct Paths {
    found: HashSet<String>,
    /// Those that no row has had so far, each with a path that is like it in the first such row.
    missing: BTreeMap<String, Option<String>>,
    has_cap_string: bool,
}

impl Paths {
    pub fn add(&mut self, row: &OutboxRow) {
        self.has_cap_string |= is_cap_string(row);
        for (field, name) in row.shape.json_paths() {
            match row.text(field) {
                Ok(Some(_)) => {
                    self.missing.remove(name);
                    self.found.insert(name.to_owned());
                }
                Ok(None) if !self.found.contains(name) => {
                    let missing = self.missing.entry(name.to_owned());
                    missing.or_insert_with(|| meant(row, name));
                }
                // A row that is no JSON has a finding of its own.
                Ok(None) | Err(_) => {}
            }
        }
    }

    pub fn judge(&self, table: &str, mapping: &Mapping, findings: &mut Findings) {
        if self.has_cap_string {
            let message = format!(
                "table {table}: some sampled events are strings, which are sent without their quotes, so CAP's consumers \
                 cannot read them as JSON"
            );
            let fix = "let the application publish an object that contains the id or time";
            findings.warn("table.rows", table, message, fix);
        }
        for (path, meant) in &self.missing {
            let mut message = format!("table {table}: no sampled row has a value at {path}");
            let fix = match meant {
                Some(meant) => format!("write {meant} in its `[[outbox]]`, if that is meant"),
                // MassTransit stores it only for the few messages that have one.
                None if path.ends_with("->RMQ-RoutingKey") => continue,
                None => "correct the path in its `[[outbox]]`; names are case-sensitive".into(),
            };
            if mapping.column(Role::Payload) == Some(path) {
                message +=
                    ", so records have no payload, and delete their keys on a compacted topic";
                findings.fail("table.paths", table, message, &fix);
            } else {
                if mapping.key.as_ref() == Some(path) {
                    message += ", so records have no key and no order";
                }
                findings.warn("table.paths", table, message, &fix);
            }
        }
    }
}

/// Returns whether the record's value is the bare text of a string at the path of CAP's recipe.
fn is_cap_string(row: &OutboxRow) -> bool {
    let mapping = &row.shape.mapping;
    let path = mapping.column(Role::Payload).unwrap_or_default();
    path.eq_ignore_ascii_case("Content->Value")
        && mapping.format == Format::Raw
        && mapping.value_encoding == Encoding::Text
        && matches!(row.role(Role::Payload), Ok(Some(_)))
        && row
            .shape
            .role(Role::Payload)
            .is_some_and(|field| row.form(field) == Form::Text)
}

/// Follows the fields whose names are most like the path's.
fn meant(row: &OutboxRow, name: &str) -> Option<String> {
    let path = Path::parse(name)?;
    let mut columns = row.shape.json_columns();
    let column = columns.find(|it| row.shape.name(*it) == Some(path.column))?;
    let root: Value = serde_json::from_slice(row.text(column).ok()??).ok()?;
    let (mut at, mut meant) = (&root, path.column.to_owned());
    for step in &path.steps {
        let step = step.to_lowercase();
        let likeness = |field: &str| strsim::jaro_winkler(&step, &field.to_lowercase());
        let fields = at.as_object()?.iter();
        let (field, value) = fields.max_by(|(a, _), (b, _)| likeness(a).total_cmp(&likeness(b)))?;
        if likeness(field) < 0.85 || value.is_null() {
            return None;
        }
        meant = format!("{meant}->{}", field.escape_debug());
        at = value;
    }
    Some(meant)
}
