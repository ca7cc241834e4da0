//! The router's additional fields: columns that become headers, fields of the envelope, or the partition.

use super::{document::Section, keys::Keys};
use crate::{
    base::toml_string::toml_string,
    core::record::mapping::{Placement, WALPOST_REPLAY},
};

/// An additional column.
#[derive(Clone, PartialEq)]
pub struct Field {
    pub column: String,
    pub placement: Placement,
    pub alias: String,
    /// The key that asks for it.
    pub key: String,
}

/// Reads `column:placement[:alias],…`.
pub fn read(key: &str, keys: &mut Keys) -> Vec<Field> {
    keys.mapped(key, "additional");
    let mut fields = Vec::new();
    // A dollar alone is no variable here: some frameworks name their headers `$type`.
    if keys.word(key).contains('{') && keys.literal(key).is_none() {
        return fields;
    }
    for item in keys.list(key) {
        let parts: Vec<_> = item.split(':').map(str::trim).collect();
        let placement = match parts
            .get(1)
            .map(|word| word.to_ascii_lowercase())
            .as_deref()
        {
            Some("header") => Some(Placement::Header),
            Some("envelope") => Some(Placement::Envelope),
            Some("partition") => Some(Placement::Partition),
            _ => None,
        };
        let Some(placement) = placement.filter(|_| !parts[0].is_empty()) else {
            let message = format!(
                "`{item}` is not column:header, column:envelope or column:partition, which Debezium refuses too"
            );
            keys.fail(
                "import.fields",
                key,
                &message,
                "correct it, and import again",
            );
            continue;
        };
        // The router takes an alias only from exactly three parts.
        let alias = if parts.len() == 3 && !parts[2].is_empty() {
            parts[2]
        } else {
            parts[0]
        };
        fields.push(Field {
            column: parts[0].into(),
            placement,
            alias: alias.into(),
            key: key.into(),
        });
    }
    fields
}

/// Writes `additional`. `id_column` is the column of header `id`.
pub fn write(
    fields: &[Field],
    id_column: &str,
    may_be_missing: bool,
    section: &mut Section,
    keys: &mut Keys,
) {
    let mut written: Vec<&Field> = Vec::new();
    for field in fields {
        if !is_possible(field, id_column, &written, keys) {
            continue;
        }
        if written.is_empty() {
            section.line("additional = [", "");
        }
        written.push(field);
        let placement = match field.placement {
            Placement::Header => "header",
            Placement::Envelope => "envelope",
            Placement::Partition => "partition",
        };
        let mut line = format!(
            "  {{ column = {}, placement = \"{placement}\"",
            toml_string(&field.column)
        );
        if field.alias != field.column && field.placement != Placement::Partition {
            line += &format!(", as = {}", toml_string(&field.alias));
        }
        if may_be_missing {
            line += ", missing = \"ignore\"";
        }
        section.line(&format!("{line} }},"), &keys.source(&field.key));
    }
    if !written.is_empty() {
        section.line("]", "");
    }
}

/// Judges a field whose name or place is taken.
fn is_possible(field: &Field, id_column: &str, earlier: &[&Field], keys: &mut Keys) -> bool {
    let alias = field.alias.as_str();
    let is_same = |other: &&&Field| {
        other.placement == field.placement
            && (other.alias == alias || field.placement == Placement::Partition)
    };
    let taken_by = match (field.placement, alias) {
        (Placement::Header, "id") => Some(id_column),
        (Placement::Header, WALPOST_REPLAY) | (Placement::Envelope, "payload") => Some(""),
        _ => earlier
            .iter()
            .find(is_same)
            .map(|other| other.column.as_str()),
    };
    match taken_by {
        None => return true,
        Some(column) if column == field.column => {
            let message =
                format!("Debezium sends `{alias}` twice with one value, and walpost once");
            keys.warn(
                "import.fields",
                &field.key,
                &message,
                "nothing, unless a consumer counts headers",
            );
        }
        Some(_) => {
            let message = format!("`{alias}` is taken, so column {} is left out", field.column);
            keys.fail(
                "import.fields",
                &field.key,
                &message,
                "add it to `additional` under another name",
            );
        }
    }
    false
}
