//! JSON that a driver has encoded twice, so that a `json` or `jsonb` column holds a string instead of an object.
//! Such a driver also decodes it twice, and so neither the application nor its relay notices.

use std::collections::BTreeMap;

use crate::{
    base::finding::Findings,
    consume::check::Wrapping,
    core::wal::pgoutput::{Tuple, Value},
    postgres::outbox::reader::Reader,
};

/// Counts the sampled values that are a JSON string with an object or an array inside, by the index of their column.
#[derive(Default)]
pub struct QuotedJson(BTreeMap<usize, u64>);

impl QuotedJson {
    pub fn add(&mut self, tuple: Tuple<'_>) {
        for (index, value) in tuple.values().enumerate() {
            if let Value::Text(text) = value
                && text.trim_ascii_start().starts_with(b"\"")
                && Wrapping::of(text) == Some(Wrapping::Quoted)
            {
                *self.0.entry(index).or_default() += 1;
            }
        }
    }

    pub fn judge(&self, reader: &Reader, sampled: u64, findings: &mut Findings) {
        let name = reader.table().quoted();
        for (&index, rows) in &self.0 {
            if !matches!(reader.table().base_types[index].as_str(), "json" | "jsonb") {
                continue;
            }
            let message = format!(
                "table {name}: the JSON in column {} is encoded twice in {rows} of {sampled} sampled rows. It is a string that \
                 contains an object or an array, and records get that string",
                reader.shape().columns[index]
            );
            let fix = "let the application insert the JSON text as `$1::text::jsonb`, or pass the driver an object instead of a text; \
                       if consumers expect the string, nothing is wrong";
            findings.warn("table.quoted_json", &name, message, fix);
        }
    }
}
