//! Statements for an application's migrations. They name no database, end no transaction, and can run
//! again. Each is one `DO` block, so a tool may split a file at its semicolons or prepare it.

use crate::{
    base::table_name::TableName,
    postgres::{
        client::quote::{literal, table},
        schema_version::{MIGRATIONS, VERSION, upgrade},
        slot::{
            condition::with_filter,
            facts::{Names, SlotFacts},
            publication::create_publication,
        },
    },
};

/// Lets `role` connect, and runs `more`. A server for tests may lack the role.
pub fn grants(role: &str, more: &str) -> String {
    let body = format!(
        include_str!("../../../sql/templates/grants.sql"),
        role_text = literal(role),
        more = more
    );
    block("grants", &body)
}

/// Runs the statements that create a table, unless it exists. An existing one gets no index, whose build would block its writers.
pub fn new_table(name: &TableName, statements: &str) -> String {
    let name = literal(&table(name));
    let body = format!(
        "BEGIN\nIF pg_catalog.to_regclass({name}) IS NOT NULL THEN\n  RETURN;\nEND IF;\n{statements}END"
    );
    block("table", &body)
}

/// Creates the publication, or adds the tables that it lacks. It touches no other table, because
/// a publisher takes each change for a possible gap.
pub fn publication(names: &Names, facts: Option<&SlotFacts>) -> String {
    let rows = names.tables.iter().map(|outbox| {
        let (table, definition) = (&outbox.table, with_filter(outbox));
        let values = [&table.schema, &table.name, &definition].map(|text| literal(text));
        format!("({})", values.join(", "))
    });
    let body = format!(
        include_str!("../../../sql/templates/publication.sql"),
        name = literal(&names.publication),
        create = create_publication(names, facts),
        tables = rows.collect::<Vec<_>>().join(",\n      ")
    );
    block("publication", &body)
}

/// Creates schema `walpost` for `role`, or upgrades it, as `init` would.
pub fn schema(role: &str) -> String {
    let versions: Vec<_> = MIGRATIONS.iter().map(|one| quoted("sql", one)).collect();
    let body = format!(
        include_str!("../../../sql/templates/schema.sql"),
        upgrade = quoted("sql", &upgrade(MIGRATIONS.len(), "{statements}")),
        version = VERSION,
        versions = versions.join(", "),
        role_text = literal(role)
    );
    format!(
        "-- Creates schema walpost, or upgrades it to version {VERSION}. Afterwards, walpost init creates the slot.\n{}",
        block("schema", &body)
    )
}

fn block(tag: &str, body: &str) -> String {
    format!("DO {};", quoted(tag, body))
}

/// Quotes lines of text with dollars, and with a tag that they do not contain.
fn quoted(tag: &str, text: &str) -> String {
    let mut tag = tag.to_owned();
    while text.contains(&format!("${tag}$")) {
        tag.push('_');
    }
    format!("${tag}$\n{}\n${tag}$", text.trim_end())
}

#[cfg(test)]
mod tests {
    use regex::Regex;

    use super::*;

    #[test]
    fn no_migration_tool_finds_a_placeholder() {
        // SQLAlchemy's `:name`, and Flyway's and Liquibase's `${name}`.
        let placeholder = Regex::new(r"[^:\w]:\w|\$\{").expect("a pattern");
        let template = include_str!("../../../sql/templates/publication.sql");
        for text in [&schema("app"), &grants("app", ""), template] {
            assert_eq!(placeholder.find(text), None);
        }
    }

    #[test]
    fn a_name_cannot_end_its_block() {
        let text = grants("$grants$", "");
        assert!(text.starts_with("DO $grants_$") && text.ends_with("$grants_$;"));
    }
}
