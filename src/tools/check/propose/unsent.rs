//! The columns that a proposed mapping leaves out of the records, as TOML comments.

use super::Table;
use crate::{base::toml_string::toml_string, config::Outbox, core::record::mapping::Mapping};

/// Adds the comments to the lines below `[[outbox]]`, where key `additional` belongs.
pub fn annotate(block: &str, mapping: &Mapping, outbox: &Outbox, table: &Table) -> String {
    // The user keeps these keys beside the proposal.
    let own = outbox.additional.iter().map(|one| one.column.as_str());
    let own = own.chain([&*outbox.tracing_column, &*outbox.timestamp_column]);
    let used = mapping.all_columns().chain([&*mapping.order_by]).chain(own);
    let used: Vec<_> = used.map(|name| table.column_of(name)).collect();
    let names = table.columns.iter().map(|column| column.name.as_str());
    let unsent: Vec<_> = names.filter(|name| !used.contains(name)).collect();
    if unsent.is_empty() {
        return block.to_owned();
    }
    // A line break would end the comment.
    let list = |write: &dyn Fn(&str) -> String| {
        let items: Vec<_> = unsent.iter().map(|name| write(name)).collect();
        items.join(", ").replace(char::is_control, " ")
    };
    let names = list(&|name| name.escape_debug().to_string());
    let headers = list(&|name| {
        let is_reserved = mapping.is_built_in(name.as_bytes());
        let alias = is_reserved.then(|| format!(", as = {}", toml_string(&format!("row_{name}"))));
        format!(
            "{{ column = {}, placement = \"header\"{} }}",
            toml_string(name),
            alias.unwrap_or_default()
        )
    });
    let line = if mapping.additional.is_empty() && outbox.additional.is_empty() {
        format!("additional = [{headers}]")
    } else {
        format!("for `additional`: {headers}")
    };
    let at = block.find("\n[outbox.columns]\n").map(|at| at + 1);
    let (keys, roles) = block.split_at(at.unwrap_or(block.len()));
    format!(
        "{keys}# columns without a role are not sent: {names}. The next line would send them as headers\n# {line}\n{roles}"
    )
}
