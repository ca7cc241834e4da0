//! A trace context that the table stores, and that records would not carry.

use crate::{
    base::{finding::Findings, toml_string::toml_string},
    core::record::{headers::Headers, mapping::Mapping, row::OutboxRow, tracing_context},
    postgres::{admin::catalogue, outbox::reader::Reader},
    tools::check::within,
};

const ID: &str = "table.tracing";

/// Warns of a column that is named like a trace context, and is not mapped.
pub async fn check_unmapped(reader: &Reader, findings: &mut Findings) {
    let mapping = &reader.shape().mapping;
    let is_passed_on = mapping
        .additional
        .iter()
        .any(|it| it.name() == "traceparent");
    if is_passed_on || mapping.tracing.is_some() {
        return;
    }
    let table = reader.table().quoted();
    // Only a hint, so a failure to read the columns is not reported.
    let columns = within(catalogue::columns(reader.client(), &mapping.table)).await;
    for name in columns.iter().flatten().map(|column| column.name.as_str()) {
        let line = match name.to_lowercase().replace('_', "").as_str() {
            _ if mapping.all_columns().any(|mapped| mapped == name) => continue,
            "tracingspancontext" => format!("tracing_column = {}", toml_string(name)),
            "traceparent" => as_header(name),
            _ => continue,
        };
        let message = format!(
            "table {table}: column {name} is not mapped, so its trace context is not passed on"
        );
        findings.warn(
            ID,
            &table,
            message,
            &format!("add `{line}` to its `[[outbox]]`"),
        );
    }
}

/// Counts the sampled rows whose `tracing_column` does not hold properties.
#[derive(Default)]
pub struct BadContexts {
    rows: u64,
    has_json: bool,
}

impl BadContexts {
    pub fn add(&mut self, row: &OutboxRow) {
        let Ok(Some(context)) = row.optional_text(row.shape.tracing) else {
            return;
        };
        let context = String::from_utf8_lossy(context);
        let mut headers = Headers::default();
        tracing_context::spread(&context, &mut headers, |_| false);
        // Any text parses as properties. JSON gives names with quotes, and a bare value gives only a name.
        let is_property = |(name, value): (&[u8], Option<&[u8]>)| {
            name.first().is_some_and(u8::is_ascii_alphabetic)
                && value.is_some_and(|it| !it.is_empty())
        };
        if !headers.is_empty() && !headers.iter().any(is_property) {
            self.rows += 1;
            self.has_json |= context.trim_start().starts_with('{');
        }
    }

    pub fn judge(&self, table: &str, mapping: &Mapping, findings: &mut Findings) {
        let Some(column) = mapping.tracing.as_ref().filter(|_| self.rows > 0) else {
            return;
        };
        let message = format!(
            "table {table}: in {} of the sampled rows, tracing_column {column} has no line such as traceparent=00-…, \
             so their trace context is not passed on",
            self.rows
        );
        let field = if self.has_json { "->traceparent" } else { "" };
        let line = as_header(&format!("{column}{field}"));
        findings.warn(
            ID,
            table,
            message,
            &format!("replace tracing_column with `{line}`"),
        );
    }
}

/// Returns the TOML that sends a column as header `traceparent`.
fn as_header(column: &str) -> String {
    let column = toml_string(column);
    format!("additional = [{{ column = {column}, placement = \"header\", as = \"traceparent\" }}]")
}
