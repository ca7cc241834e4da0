//! Transform `InsertHeader`, as key `constant_headers`.

use super::{
    document::Section,
    fields::Field,
    keys::{Keys, is_variable},
    outbox::Outbox,
};
use crate::{
    base::toml_string::toml_string,
    core::record::mapping::{OCCURRED_AT, Placement, RESERVED_HEADERS},
};

#[derive(Clone, PartialEq)]
pub struct ConstantHeader {
    pub name: String,
    value: String,
    /// The connector's key that names it.
    key: String,
}

impl ConstantHeader {
    /// The error says why walpost cannot add the same header to the records of `outbox`.
    pub fn new(name: &str, value: &str, key: &str, outbox: &Outbox) -> Result<Self, String> {
        let (name, value) = (name.trim(), value.trim());
        if is_variable(name) || is_variable(value) {
            return Err("has a variable, and the records depend on it".into());
        }
        if name == "id" || name == OCCURRED_AT || name.starts_with(RESERVED_HEADERS) {
            return Err(format!("adds header {name}, which walpost reserves"));
        }
        let is_it = |field: &Field| field.placement == Placement::Header && field.alias == name;
        if outbox.fields.iter().any(is_it) || outbox.constants.iter().any(|it| it.name == name) {
            return Err(format!("adds a second header {name}, which walpost cannot"));
        }
        if !is_sent_unchanged(value) {
            return Err(
                "has a value that Kafka Connect parses, and may write in another way".into(),
            );
        }
        Ok(ConstantHeader {
            name: name.into(),
            value: value.into(),
            key: key.into(),
        })
    }
}

/// Kafka Connect reads the literal as a number, a time, a list or a map if it can, and sends its
/// own text of that: `1.0` and `01` become `1`.
fn is_sent_unchanged(value: &str) -> bool {
    let is_integer = value.parse::<i64>().is_ok_and(|n| n.to_string() == value);
    let is_text = value.starts_with(char::is_alphabetic) && !value.contains(['"', '\\']);
    is_integer || (is_text && value != "null")
}

pub fn write(headers: &[ConstantHeader], section: &mut Section, keys: &mut Keys) {
    let Some(first) = headers.first() else {
        return;
    };
    let pair =
        |it: &ConstantHeader| format!("{} = {}", toml_string(&it.name), toml_string(&it.value));
    let pairs = Vec::from_iter(headers.iter().map(pair)).join(", ");
    let source = keys.source(&first.key);
    section.value("constant_headers", &format!("{{ {pairs} }}"), &source);
    if !headers.is_sorted_by_key(|it| &it.name) {
        keys.warn(
            "import.transform",
            &first.key,
            "walpost sends the same constant headers, but in the order of their names",
            "nothing, unless a consumer reads headers by their position",
        );
    }
}
