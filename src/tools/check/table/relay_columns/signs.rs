//! The columns that show whether a relay has sent a row, and the SQL that tests them.

use super::names;
use crate::{
    core::record::column_types::Form,
    postgres::{
        admin::catalogue::Described,
        client::quote::{ident, literal},
        outbox::{
            reader::Reader,
            relay_values::{self, Group, Grouping},
        },
    },
    tools::check::within,
};

/// At least one of the first three exists.
#[derive(Default)]
pub struct Signs<'a> {
    pub status: Option<&'a Described>,
    pub flag: Option<&'a Described>,
    /// The time of sending.
    pub time: Option<&'a Described>,
    /// Only without a status, which tells a failed row by itself.
    pub error: Option<&'a Described>,
    pub withdrawal: Option<&'a Described>,
}

impl<'a> Signs<'a> {
    /// Returns `None` if no column looks like a relay's. Without `rows` it judges by the names alone.
    pub async fn find(unmapped: &[&'a Described], rows: Option<&Reader>) -> Option<Signs<'a>> {
        let values = async |column: &Described| match rows {
            Some(reader) => {
                let values = within(relay_values::sample(reader, &column.name)).await;
                values.unwrap_or_default()
            }
            None => Vec::new(),
        };
        let is_bit = |value: &String| ["false", "true", "0", "1"].contains(&value.as_str());
        let mut signs = Signs::default();
        for &column in unmapped {
            let sign =
                if names::is_status(column) && names::are_relay_statuses(&values(column).await) {
                    &mut signs.status
                } else if names::is_flag(column) && values(column).await.iter().all(is_bit) {
                    &mut signs.flag
                } else if names::is_time_of_sending(column) {
                    &mut signs.time
                } else if names::is_error(column) {
                    &mut signs.error
                } else if names::is_withdrawal(column) {
                    &mut signs.withdrawal
                } else {
                    continue;
                };
            sign.get_or_insert(column);
        }
        signs.error = signs.error.filter(|_| signs.status.is_none());
        signs.marked().next()?;
        Some(signs)
    }

    /// Returns the columns that the relay sets when it has sent a row.
    pub fn marked(&self) -> impl Iterator<Item = &'a Described> + use<'a> {
        [self.status, self.flag, self.time].into_iter().flatten()
    }

    pub fn grouping(&self) -> Grouping<'a> {
        Grouping {
            status: self.status.map(|column| column.name.as_str()),
            is_flagged: self.flag.map(is_set),
            has_time: self.time.map(is_set),
            has_zero_time: self.time.map(is_zero),
            has_error: self.error.map(has_error),
            is_withdrawn: self.withdrawal.map(is_set),
            has_zero_withdrawal: self
                .withdrawal
                .filter(|it| it.form != Form::Boolean)
                .map(is_zero),
            ..Grouping::default()
        }
    }

    /// Returns whether these rows have the flag and the time of sending, as far as the table has those columns.
    pub fn marks_of(&self, group: &Group) -> Vec<bool> {
        let flag = self.flag.map(|_| group.is_flagged);
        let time = self.time.map(|_| group.has_time);
        flag.into_iter().chain(time).collect()
    }

    /// Says what the rows of a group have in common, as in "status SENT, with sent_at".
    pub fn describe(&self, group: &Group) -> String {
        let name = |column: &Described| column.name.escape_debug().to_string();
        let with = |column, is_set| {
            let preposition = if is_set { "with" } else { "without" };
            format!("{preposition} {}", name(column))
        };
        let status = group.status.as_deref().unwrap_or("NULL").escape_debug();
        let parts = [
            self.status.map(|it| format!("with {} {status}", name(it))),
            self.flag.map(|it| with(it, group.is_flagged)),
            self.time.map(|it| with(it, group.has_time)),
            self.error
                .filter(|_| group.has_error)
                .map(|it| with(it, true)),
            self.withdrawal
                .filter(|_| group.is_withdrawn)
                .map(|it| with(it, true)),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(", ")
    }
}

/// Returns the greatest value that stands for none in a flag or a time. Some programs write zero in the place of NULL.
fn zero(column: &Described) -> &'static str {
    match column.form {
        Form::Boolean => "false",
        Form::Time | Form::LocalTime => "'1970-01-02'",
        _ => "0",
    }
}

/// Returns the SQL condition for the rows in which a flag or a time is set.
pub fn is_set(column: &Described) -> String {
    format!("{} > {}", ident(&column.name), zero(column))
}

fn is_zero(column: &Described) -> String {
    format!("{} <= {}", ident(&column.name), zero(column))
}

/// Returns the SQL condition for the rows in which a flag is not set.
pub fn lacks_flag(column: &Described) -> String {
    let name = ident(&column.name);
    match (column.form, column.is_nullable) {
        (Form::Boolean, false) => format!("NOT {name}"),
        (Form::Boolean, true) => format!("{name} IS NOT TRUE"),
        _ => differs_from(column, &["1".into()]),
    }
}

/// Returns the SQL condition for the rows in which a time is not set.
pub fn lacks_time(column: &Described, has_zeros: bool) -> String {
    let name = ident(&column.name);
    if has_zeros {
        format!("({name} IS NULL OR {})", is_zero(column))
    } else {
        format!("{name} IS NULL")
    }
}

/// Returns the SQL condition for the rows that a flag or a time does not withdraw.
pub fn is_not_withdrawn(column: &Described, has_zeros: bool) -> String {
    match column.form {
        Form::Boolean => lacks_flag(column),
        // A flag that is a number gets its zero with the insert.
        _ => lacks_time(
            column,
            has_zeros || column.has_default || !column.is_nullable,
        ),
    }
}

/// Returns an SQL condition that is never NULL.
pub fn has_error(column: &Described) -> String {
    format!("coalesce({}::text, '') <> ''", ident(&column.name))
}

/// Returns the SQL condition for the rows that have none of these SQL values, including those with NULL.
pub fn differs_from(column: &Described, values: &[String]) -> String {
    let (name, list) = (ident(&column.name), values.join(", "));
    match (values.len(), column.is_nullable) {
        (1, false) => format!("{name} <> {list}"),
        (1, true) => format!("{name} IS DISTINCT FROM {list}"),
        (_, false) => format!("{name} NOT IN ({list})"),
        (_, true) => format!("({name} IS NULL OR {name} NOT IN ({list}))"),
    }
}

/// Returns a value of a status as SQL.
pub fn value_of(column: &Described, status: &str) -> String {
    if column.form == Form::Integer {
        status.to_owned()
    } else {
        literal(status)
    }
}
