//! Mapped columns that hold the numbers of large objects. PostgreSQL does not stream the objects' bytes.

use std::collections::BTreeMap;

use crate::{
    base::finding::Findings,
    core::{
        record::{mapping::Role, path::column_of, shape::Shape},
        wal::pgoutput::{Tuple, Value},
    },
    postgres::{admin::catalogue, outbox::reader::Reader},
    tools::check::within,
};

const ID: &str = "table.large_objects";

const CONSEQUENCE: &str =
    "PostgreSQL does not stream large objects, so records get only that number";

const FIX: &str = "let the application write the bytes into a bytea or text column (with Hibernate: no @Lob), and map that column";

/// Warns of each mapped column of type `oid`. Returns whether there is one.
pub fn check_types(reader: &Reader, findings: &mut Findings) -> bool {
    let name = reader.table().quoted();
    let columns = reader.shape().columns.iter();
    let columns = columns.zip(&reader.table().base_types);
    let mut is_found = false;
    for (column, _) in columns.filter(|(_, base)| *base == "oid") {
        let message = format!(
            "table {name}: column {column} of type oid holds the number of a large object, not its bytes. {CONSEQUENCE}"
        );
        findings.warn("table.types", &name, message, FIX);
        is_found = true;
    }
    is_found
}

/// The sampled values that could be OIDs, by the index of their column. Hibernate's `@Lob` writes
/// such numbers into a text column too.
#[derive(Default)]
pub struct SampledNumbers(BTreeMap<usize, Vec<u32>>);

impl SampledNumbers {
    pub fn add(&mut self, tuple: Tuple<'_>) {
        for (index, value) in tuple.values().enumerate() {
            if let Value::Text(text) = value
                && let Some(number) = parse_oid(text)
            {
                self.0.entry(index).or_default().push(number);
            }
        }
    }

    /// Warns if the payload or the headers are a text column whose numbers are mostly those of existing large objects.
    ///
    /// Digits alone prove nothing, because a payload can be an order's number. A few such numbers can
    /// equal an object's by chance, and a few objects may have been removed.
    pub async fn judge(&self, reader: &Reader, findings: &mut Findings) {
        let (name, shape) = (reader.table().quoted(), reader.shape());
        for (&index, numbers) in &self.0 {
            let (column, base) = (&shape.columns[index], &reader.table().base_types[index]);
            let is_text = base == "text" || base.starts_with("character varying");
            if !is_text || !is_content(shape, column) {
                continue;
            }
            match within(catalogue::count_large_objects(reader.client(), numbers)).await {
                Ok(objects) if objects * 2 > numbers.len() => {
                    let message = format!(
                        "table {name}: column {column} seems to hold the number of a large object, not its bytes: {objects} of its \
                         {} sampled numbers are those of existing large objects. {CONSEQUENCE}",
                        numbers.len()
                    );
                    findings.warn(ID, &name, message, FIX);
                }
                Ok(_) => {}
                Err(error) => {
                    let what = format!("whether column {column} of {name} refers to large objects");
                    findings.unread(ID, &name, &what, &error);
                }
            }
        }
    }
}

/// Returns whether the column has the payload or the headers. Keys and ids are often numbers in
/// sequence, as OIDs are, so they can all equal those of unrelated objects.
fn is_content(shape: &Shape, column: &str) -> bool {
    let exists = |name: &str| shape.columns.iter().any(|known| known == name);
    let roles = [Role::Payload, Role::Headers].into_iter();
    let mut mapped = roles.filter_map(|role| shape.mapping.column(role));
    mapped.any(|name| column_of(name, exists) == column)
}

/// Accepts only the text that PostgreSQL writes for an OID: no sign and no leading zero.
fn parse_oid(text: &[u8]) -> Option<u32> {
    if !matches!(text.first(), Some(b'1'..=b'9')) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}
