//! Statements from `sql/queries/` that must run as one transaction, in one round trip.
//!
//! The server runs all statements of one simple query in one transaction, and never waits for the
//! client in between. So no lock outlasts a connection that falls silent, as it would after a `BEGIN`.
//!
//! A simple query has no parameters. A file therefore names its values as psql does, `:'slot'`, and
//! each is replaced by a quoted literal or NULL. Text that was put in is never searched again, so a
//! value cannot become SQL.

use tokio_postgres::{Client, Error, SimpleQueryMessage, SimpleQueryRow};

use super::quote::literal;
use crate::core::wal::position::Lsn;

/// Returns the text of a file in `sql/queries/`.
macro_rules! sql_file {
    ($name:expr) => {
        include_str!(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/sql/queries/",
            $name,
            ".sql"
        ))
    };
}

/// Makes a [`Script`] of a file in `sql/queries/` and its values: `script!("slot/halt", epoch = 7)`.
macro_rules! script {
    ($file:literal $(, $name:ident = $value:expr)* $(,)?) => {{
        use $crate::postgres::client::script::{Script, sql_file};
        Script::new(
            sql_file!($file),
            &[$((stringify!($name), $crate::postgres::client::script::ToLiteral::to_literal(&$value))),*],
        )
    }};
}
pub(crate) use {script, sql_file};

#[derive(Default)]
pub struct Script(String);

impl Script {
    /// `values`: names and literals. Comment lines are left out.
    pub fn new(file: &str, values: &[(&str, String)]) -> Script {
        let lines = file.lines().map(str::trim_start);
        let code = Vec::from_iter(lines.filter(|line| !line.starts_with("--"))).join("\n");
        let mut parts = code.trim().split(":'");
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, rest) = part.split_once('\'').expect("a name ends with a quote");
            let value = values.iter().find(|(known, _)| *known == name);
            text += &value.unwrap_or_else(|| panic!("{name} has no value")).1;
            text += rest;
        }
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
    use super::*;

    #[test]
    fn a_value_stays_text_whatever_it_contains() {
        let file = "-- Reads :'a'.\nSELECT :'a'::text,\n  :'b', :'c'::text[]\n";
        let values = [
            ("a", "';\n-- :'b'".to_literal()),
            ("b", None::<i64>.to_literal()),
            ("c", ["x", "y"].to_literal()),
        ];
        assert_eq!(
            Script::new(file, &values).text(),
            "SELECT ''';\n-- :''b'''::text,\nNULL, ARRAY['x', 'y']::text[];\n"
        );
    }
}
