//! The `order_by` of a guessed mapping.

use super::{GUESSED, Table, plain, refute::Refuted};
use crate::{base::toml_string::toml_string, postgres::admin::catalogue::Described};

/// The column of `init --create-table`, and the default of `order_by`.
const USUAL_NAME: &str = "seq";

/// The columns of the roles that can order the rows.
pub struct Candidates<'a> {
    pub event_id: Option<&'a str>,
    pub occurred_at: Option<&'a str>,
}

/// Returns the lines of key `order_by`. `written` is the user's own choice, or empty.
///
/// A counter is exact. Uuids of version 7 follow a clock, but are unique and have an index, which a
/// time seldom has. The time is still nearer to the order of writing than numbers from pools are.
pub fn lines(written: &str, table: &Table, candidates: &Candidates) -> String {
    if table.has_column(written) {
        return format!("order_by = {}\n", toml_string(written));
    }
    let first = |is_fit: &dyn Fn(&Described) -> bool| {
        let column = table.columns.iter().find(|column| is_fit(column))?;
        Some(column.name.as_str())
    };
    // Without a sequence of its own, a column of the usual name may count within each key.
    let rising = first(&|column| column.name == USUAL_NAME && column.rises)
        .or_else(|| first(&|column| column.rises && !column.is_pooled))
        .or_else(|| first(&|column| column.name == USUAL_NAME))
        .or_else(|| first(&|column| is_version_7_id(column, table, candidates.event_id)));
    if let Some(column) = rising {
        return format!("order_by = {}{GUESSED}\n", toml_string(column));
    }
    let mut lines = match candidates.occurred_at.filter(|name| table.has_column(name)) {
        Some(column) => format!("order_by = {}{GUESSED}\n", toml_string(column)),
        None => format!("order_by = \"\"{GUESSED}: no column seems to rise with each row\n"),
    };
    if let Some(column) = first(&|column| column.is_pooled) {
        let name = column.escape_debug();
        lines +=
            &format!("# {name} can be order_by if its sequence has CACHE 1 and INCREMENT BY 1\n");
    }
    lines
}

/// Returns whether each row gets a new uuid of version 7 in this column. The rows decide that, and
/// the column's default does only if none was read.
fn is_version_7_id(column: &Described, table: &Table, event_id: Option<&str>) -> bool {
    // The id of an order or a request can be unique too, but may be older than its row.
    let is_made_with_row = column.has_version_7_default
        || event_id == Some(&column.name)
        || plain(&column.name) == "id";
    let has_version_7 = match table.contents.get(&column.name) {
        Some(contents) => contents.is_version_7,
        None => column.has_version_7_default,
    };
    column.is_unique
        && is_made_with_row
        && has_version_7
        && !table.is_refuted(&Refuted::Version7(column.name.clone()))
        && !table.is_refuted(&Refuted::Monotonic(column.name.clone()))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{line_of, table_of};
    use crate::postgres::outbox::contents::Contents;

    #[test]
    fn uuids_of_version_7_come_after_a_counter_and_before_a_time() {
        // The second field says whether all sampled values of the first column have version 7.
        for (columns, sampled, order_by) in [
            ("id uuid unique v7", None, "id"),
            ("id uuid unique v7", Some(false), "created_at"),
            ("id uuid unique", Some(true), "id"),
            ("message_id text unique", Some(true), "message_id"),
            ("id uuid unique default", None, "created_at"),
            ("id uuid v7", Some(true), "created_at"),
            ("order_id uuid unique, id uuid", Some(true), "created_at"),
            ("id uuid unique v7, n int serial", Some(true), "n"),
            ("id uuid unique v7, n int serial pooled", None, "id"),
            ("seq int, id int serial", None, "id"),
        ] {
            let mut table = table_of(
                &format!("{columns}, body text, created_at timestamptz"),
                &[],
            );
            if let Some(is_version_7) = sampled {
                let contents = Contents {
                    values: 9,
                    is_version_7,
                    ..Contents::default()
                };
                let name = table.columns[0].name.clone();
                table.contents.insert(name, contents);
            }
            let expected = format!("order_by = \"{order_by}\"  # guessed");
            assert_eq!(
                line_of("order_by", "table = 'e'", &table),
                expected,
                "{columns}"
            );
        }
    }

    #[test]
    fn only_a_written_column_is_not_marked() {
        let table = table_of("seq int, body text", &[]);
        let line = "order_by = \"seq\"";
        assert_eq!(
            line_of("order_by", &format!("table = 'e'\n{line}"), &table),
            line
        );
        assert_eq!(
            line_of("order_by", "table = 'e'", &table),
            format!("{line}  # guessed")
        );
    }
}
