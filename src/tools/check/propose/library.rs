//! The tables of known libraries. Their recipes are a file of the manual, read here, so that `check`
//! prints what `walpost docs libraries` shows.
//!
//! A recipe begins with two comments, which name the library and the columns that identify its table.
//! Its `[[outbox]]` has one setting on each line, and ends at an empty line. Comments below that line
//! can have the settings that mark rows as the library does.

use std::ops::Range;

use super::{GUESSED, Table, kept, plain, topic_of};
use crate::{
    base::toml_string::toml_string, config::Outbox, core::record::mapping::Role,
    postgres::client::quote,
};

const RECIPES: &str = include_str!("../../../../docs/examples/libraries.toml");

/// Keys, other than roles, whose first string names a column.
const COLUMN_KEYS: [&str; 4] = ["topic_column", "key", "order_by", "additional"];

pub struct Recipe {
    pub library: &'static str,
    /// Columns and paths that identify the table.
    columns: Vec<&'static str>,
    /// The lines below `[[outbox]]`.
    block: &'static str,
    /// The comments after that block.
    rest: &'static str,
}

/// The values of keys `unsent` and `mark_sent` for a library's table.
pub struct MarkingKeys {
    pub library: &'static str,
    pub unsent: String,
    pub mark_sent: String,
}

fn recipes() -> impl Iterator<Item = Recipe> {
    RECIPES.split("\n# Library: ").skip(1).filter_map(|text| {
        let (library, rest) = text.split_once("\n# Columns: ")?;
        let (columns, rest) = rest.split_once("\n[[outbox]]\n")?;
        let (block, rest) = rest.split_once("\n\n").unwrap_or((rest, ""));
        Some(Recipe {
            library,
            columns: columns.split(", ").collect(),
            block,
            rest,
        })
    })
}

/// Finds the recipe whose columns the table has. Of two, the one that also looks inside a column
/// is the more specific.
pub fn recognise(table: &Table) -> Option<Recipe> {
    let has = |name: &&str| {
        let name = spelled(table, name);
        name.is_some_and(|name| !name.contains("->") || table.holds(&name))
    };
    let paths = |recipe: &Recipe| recipe.columns.iter().filter(|c| c.contains("->")).count();
    recipes()
        .filter(|recipe| recipe.columns.iter().all(has))
        .max_by_key(paths)
}

/// Returns a column or path with the column spelled as the table has it. Object mappers let the
/// application choose between `MessageId` and `message_id`.
pub fn spelled(table: &Table, name: &str) -> Option<String> {
    let (column, steps) = name.split_at(name.find("->").unwrap_or(name.len()));
    let names = || table.columns.iter().map(|column| column.name.as_str());
    let found = names().find(|name| *name == column);
    let found = found.or_else(|| names().find(|name| plain(name) == plain(column)))?;
    Some(format!("{found}{steps}"))
}

fn key_of(line: &str) -> &str {
    line.split_once(" = ").map_or("", |(key, _)| key)
}

/// Where the first string in double quotes is, without them.
fn first_string(line: &str) -> Option<Range<usize>> {
    let start = line.find('"')? + 1;
    Some(start..start + line[start..].find('"')?)
}

/// Replaces the line's first string.
fn with_string(line: &str, at: Range<usize>, value: &str) -> String {
    let (before, after) = (&line[..at.start - 1], &line[at.end + 1..]);
    format!("{before}{}{after}", toml_string(value))
}

impl Recipe {
    fn value(&self, key: &str) -> Option<&'static str> {
        let optional = self.rest.lines().filter_map(|line| line.strip_prefix("# "));
        let mut lines = self.block.lines().chain(optional);
        let line = lines.find(|line| key_of(line) == key)?;
        Some(&line[first_string(line)?])
    }

    /// Returns the recipe's keys for this table. The condition and each assignment begin with a column, and an
    /// assignment is left out if the table lacks that column.
    pub fn marking_keys(&self, table: &Table) -> Option<MarkingKeys> {
        let adapt = |sql: &str| {
            let (column, rest) = sql.split_once(' ')?;
            Some(format!("{} {rest}", quote::ident(&spelled(table, column)?)))
        };
        let assignments = self.value("mark_sent")?.split(", ").filter_map(adapt);
        Some(MarkingKeys {
            library: self.library,
            unsent: adapt(self.value("unsent")?)?,
            mark_sent: Vec::from_iter(assignments).join(", "),
        })
    }

    /// The recipe's `where`.
    pub fn condition(&self) -> Option<&'static str> {
        self.value("where")
    }

    /// Writes the recipe for this table. Without `use_condition` its `where` becomes a comment.
    pub fn block(&self, outbox: &Outbox, table: &Table, use_condition: bool) -> String {
        let kept = kept(outbox, table);
        let is_kept = |key: &str| {
            let key = if key.starts_with("topic") {
                "topic"
            } else {
                key
            };
            kept.lines().any(|line| key_of(line) == key)
        };
        let mut block = String::new();
        for line in self.block.lines() {
            let line = match key_of(line) {
                key if is_kept(key) => continue,
                "table" => {
                    let name = toml_string(&quote::table(&outbox.table));
                    format!("table = {name}\n{kept}")
                }
                "topic" => self.topic(line, outbox),
                "where" if !use_condition => format!("# {line}"),
                _ => with_columns(line, table),
            };
            block.push_str(line.trim_end());
            block.push('\n');
        }
        block
    }

    /// Where the recipe's table is named after its topic, so is this one.
    fn topic(&self, line: &str, outbox: &Outbox) -> String {
        let prefix = || {
            let (_, name) = self.value("table")?.split_once('.')?;
            name.strip_suffix(self.value("topic")?)
        };
        let (Some(prefix), Some(at)) = (prefix(), first_string(line)) else {
            return line.to_owned();
        };
        let whole = topic_of(&outbox.table);
        let topic = whole.split_once(&format!(".{prefix}"));
        with_string(line, at, topic.map_or(&whole, |(_, topic)| topic))
    }
}

/// Adapts a line that names a column. Older versions of a library lack some columns.
fn with_columns(line: &str, table: &Table) -> String {
    let key = key_of(line);
    let is_role = Role::ALL.iter().any(|role| role.name() == key);
    let Some(at) = first_string(line).filter(|_| is_role || COLUMN_KEYS.contains(&key)) else {
        return line.to_owned();
    };
    let Some(mut name) = spelled(table, &line[at.clone()]) else {
        return format!("{key} = {}", if is_role { "false" } else { "\"\"" });
    };
    if line.ends_with(GUESSED)
        && !table.holds(&name)
        && let Some((object, _)) = name.rsplit_once("->")
        && let Some(found) = table.key_inside(object)
    {
        name = found;
    }
    with_string(line, at, &name)
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{table_of, written},
        *,
    };

    const WATERMILL: &str =
        "offset int, uuid text, created_at timestamptz, payload jsonb, metadata jsonb";

    fn printed(outbox: &str, table: &Table) -> (&'static str, String) {
        let recipe = recognise(table).expect("a library");
        let outbox = written(outbox);
        (recipe.library, recipe.block(&outbox, table, false))
    }

    #[track_caller]
    fn assert_lines(block: &str, lines: &[&str]) {
        for line in lines {
            assert!(block.lines().any(|one| one == *line), "{line} in\n{block}");
        }
    }

    #[test]
    fn the_page_has_a_section_for_each_recipe() {
        let page = include_str!("../../../../docs/how-to/libraries.md");
        let headings = page.lines().filter_map(|line| line.strip_prefix("## "));
        let libraries = Vec::from_iter(recipes().map(|recipe| recipe.library));
        assert_eq!(libraries, Vec::from_iter(headings));
        assert_eq!(libraries.len(), RECIPES.matches("\n[[outbox]]\n").count());
    }

    #[test]
    fn a_row_distinguishes_the_forwarder_and_names_the_key() {
        let outbox = "table = \"public.watermill_bills\"";
        let row = [("metadata", r#"{"partition": "7", "user_id": "3"}"#)];
        let (library, block) = printed(outbox, &table_of(WATERMILL, &row));
        assert_eq!(library, "Watermill");
        let lines = [
            "topic = \"bills\"  # guessed",
            "key = \"metadata->partition\"  # guessed",
        ];
        assert_lines(&block, &lines);
        let row = [("payload", r#"{"destination_topic": "t", "metadata": {}}"#)];
        let (library, _) = printed(outbox, &table_of(WATERMILL, &row));
        assert_eq!(library, "Watermill's forwarder");
    }

    #[test]
    fn columns_are_spelled_as_in_the_table_and_missing_ones_are_switched_off() {
        let columns = "sequence_number int, message_id uuid, content_type text, body text, sent_time timestamptz, destination_address text";
        let (library, block) = printed("table = \"app.sent\"", &table_of(columns, &[]));
        assert_eq!(library, "MassTransit");
        let lines = [
            "table = \"app.sent\"",
            "order_by = \"sequence_number\"",
            "additional = [{ column = \"content_type\", placement = \"header\", as = \"Content-Type\" }]",
            "key = \"\"",
            "event_type = false",
        ];
        assert_lines(&block, &lines);
    }

    #[test]
    fn the_users_topic_key_and_condition_replace_the_recipes() {
        let columns = "id uuid, global_position int, position int, stream_name text, type text, data jsonb, time timestamptz";
        let table = table_of(columns, &[]);
        let (_, block) = printed("table = \"m\"", &table);
        assert!(block.contains("\n# where = "), "{block}");
        let outbox =
            "table = \"m\"\ntopic = \"t.{type}\"\nkey = \"data->n\"\nwhere = \"position > 0\"";
        let (_, block) = printed(outbox, &table);
        let lines = [
            "topic = \"t.{type}\"",
            "key = \"data->n\"",
            "where = \"position > 0\"",
        ];
        assert_lines(&block, &lines);
        assert!(
            !block.contains("topic_") && !block.contains("# where"),
            "{block}"
        );
    }
}
