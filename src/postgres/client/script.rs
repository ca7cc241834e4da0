//! How the statements of `sql/queries/` are read, and get their values.
//!
//! A value is a parameter, `$1`, where that is possible. Otherwise the file has a *hole*, a name in braces such as `{table}`,
//! and `format!` fills it: `format!(sql_file!("floor/find"), is_valid = …)`. So a hole without a value fails the build, as does
//! a value without a hole. A value is never searched for holes. A file with holes doubles its other braces.
//!
//! The caller quotes each name and value. [`script!`] does that itself.

use tokio_postgres::{Client, Error, SimpleQueryMessage, SimpleQueryRow};

use super::quote::literal;
use crate::core::wal::position::Lsn;

/// Returns the text of a file in `sql/queries/`. `sql/build.rs` has added its parts, and removed its comments.
macro_rules! sql_file {
    ($name:expr) => {
        include_str!(concat!(env!("OUT_DIR"), "/queries/", $name, ".sql"))
    };
}

/// Fills a file's holes from the values after the list, and from the listed fields of `$holes`. The file need not use those fields.
macro_rules! sql_for_table {
    ($file:expr, $holes:expr, [$($field:ident)*] $(, $hole:ident = $sql:expr)*) => {{
        let holes = &$holes;
        format!(
            // A precision of 0 prints nothing, but counts as a use.
            concat!($crate::postgres::client::script::sql_file!($file), $("{", stringify!($field), ":.0}"),*),
            $($hole = $sql,)*
            $($field = holes.$field,)*
        )
    }};
}

/// Makes a [`Script`] of a file, and fills each hole with a quoted literal or NULL: `script!("slot/lift_halt", slot = name)`.
macro_rules! script {
    ($file:literal $(, $hole:ident = $value:expr)* $(,)?) => {
        $crate::postgres::client::script::Script::new(format!(
            $crate::postgres::client::script::sql_file!($file),
            $($hole = $crate::postgres::client::script::ToLiteral::to_literal(&$value)),*
        ))
    };
}
pub(crate) use {script, sql_file, sql_for_table};

/// Statements that run as one transaction, in one round trip.
///
/// The server runs all statements of one simple query in one transaction, and never waits for the client in between. So no lock
/// outlasts a connection that falls silent, as it would after a `BEGIN`. But a simple query has no parameters.
#[derive(Default)]
pub struct Script(String);

impl Script {
    pub fn new(text: String) -> Script {
        Script(text + ";\n")
    }

    /// Appends statements to the same transaction. They see the effects of the earlier ones.
    pub fn then(self, next: Script) -> Script {
        Script(self.0 + &next.0)
    }

    pub fn text(&self) -> &str {
        &self.0
    }

    /// Runs the statements, and returns the last row that has a column.
    pub async fn run(self, client: &Client) -> Result<Option<SimpleQueryRow>, Error> {
        let messages = client.simple_query(&self.0).await?;
        Ok(messages
            .into_iter()
            .rev()
            .find_map(|message| match message {
                SimpleQueryMessage::Row(row) if !row.is_empty() => Some(row),
                _ => None,
            }))
    }
}

/// A value of a [`Script`]. Its literal has no type, and takes that of its place in the statement.
pub trait ToLiteral {
    fn to_literal(&self) -> String;
}

macro_rules! as_displayed {
    ($($type:ty),*) => {$(
        impl ToLiteral for $type {
            fn to_literal(&self) -> String {
                literal(&self.to_string())
            }
        }
    )*};
}
as_displayed!(str, String, bool, i64, u32, u64, Lsn, serde_json::Value);

impl<T: ToLiteral + ?Sized> ToLiteral for &T {
    fn to_literal(&self) -> String {
        T::to_literal(self)
    }
}

impl<T: ToLiteral> ToLiteral for Option<T> {
    fn to_literal(&self) -> String {
        self.as_ref().map_or("NULL".into(), T::to_literal)
    }
}

/// The statement must cast it, because the array may be empty.
impl<T: ToLiteral> ToLiteral for [T] {
    fn to_literal(&self) -> String {
        let elements = Vec::from_iter(self.iter().map(T::to_literal));
        format!("ARRAY[{}]", elements.join(", "))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_value_stays_text_whatever_it_contains() {
        let script = script!(
            "slot/halt",
            slot = "';\n-- {epoch}",
            epoch = None::<i64>,
            reason = ["x", "y"][..]
        );
        let end = "ARRAY['x', 'y']::text)\nWHERE slot = ''';\n-- {epoch}' AND epoch = NULL AND halted IS NULL;\n";
        assert!(script.text().ends_with(end), "{}", script.text());
    }

    #[test]
    fn a_hole_in_a_comment_is_not_filled_and_unused_fields_add_nothing() {
        struct Holes {
            table: &'static str,
            oid: &'static str,
        }
        let holes = Holes {
            table: "t",
            oid: "7",
        };
        let text =
            sql_for_table!("cleanup/coverage/has_rows", holes, [table oid], rows = "{table}");
        assert_eq!(text, "SELECT FROM t WHERE {table} LIMIT 1");
    }
}
