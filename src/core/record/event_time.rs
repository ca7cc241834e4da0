//! When an event happened, by a column of its row.

use std::sync::Arc;

use jiff::Timestamp;

use super::{
    mapping::{Mapping, Role},
    row::{OutboxRow, Unmappable},
    shape::Field,
};
use crate::core::record::column_types::Form;
use crate::core::wal::position::PgTime;

/// Clocks of applications and of the server may differ by less, in milliseconds.
const CLOCKS_DIFFER: i64 = 60_000;

/// Reads times. It remembers the last one: the rows of a transaction mostly have the same, its `now()`.
#[derive(Default)]
pub struct EventTimes {
    text: Vec<u8>,
    event_time: Option<Timestamp>,
    /// Rows whose time lay ahead of their commit, and the table of the last one.
    ahead: u64,
    table: Option<Arc<Mapping>>,
}

impl EventTimes {
    /// The column's time; `None` where it is NULL or no time at which an event can have happened:
    /// infinity, BC, beyond the year 9999. A number is milliseconds since 1970.
    /// `name` is the column's role or key, for messages.
    pub fn of(
        &mut self,
        row: &OutboxRow<'_>,
        field: Option<Field>,
        name: &str,
        committed_at: PgTime,
    ) -> Result<Option<Timestamp>, Unmappable> {
        let event_time = event_time(row, field, name, |text| self.parse(text))?;
        let ahead = event_time.map_or(0, |at| at.as_millisecond() - committed_at.unix_millis());
        if ahead > CLOCKS_DIFFER {
            self.ahead += 1;
            self.table = Some(row.shape.mapping.clone());
        }
        Ok(event_time)
    }

    /// How many times lay ahead of their rows' commits since the last call, and in which table.
    pub fn take_ahead(&mut self) -> Option<(u64, Arc<Mapping>)> {
        let table = self.table.take()?;
        Some((std::mem::take(&mut self.ahead), table))
    }

    fn parse(&mut self, text: &[u8]) -> Option<Timestamp> {
        if self.text != text {
            self.text.clear();
            self.text.extend_from_slice(text);
            self.event_time = parse_bytes(text);
        }
        self.event_time
    }
}

fn event_time(
    row: &OutboxRow<'_>,
    field: Option<Field>,
    name: &str,
    mut parse: impl FnMut(&[u8]) -> Option<Timestamp>,
) -> Result<Option<Timestamp>, Unmappable> {
    let Some(text) = row.optional_text(field)? else {
        return Ok(None);
    };
    let number = || std::str::from_utf8(text).ok()?.parse::<i64>().ok();
    let from_millis = || Timestamp::from_millisecond(number()?).ok();
    match field.map(Field::form) {
        Some(Form::Time | Form::LocalTime) => Ok(parse(text)),
        Some(Form::Integer) => Ok(from_millis()),
        Some(Form::Path) if number().is_some() => Ok(from_millis()),
        // A text may be a time.
        _ => parse(text).map(Some).ok_or_else(|| {
            let text = format!(
                "the value of {name} is not a time: use timestamptz, or bigint with milliseconds since 1970"
            );
            Unmappable::new("timestamp_invalid", text)
        }),
    }
}

fn parse_bytes(text: &[u8]) -> Option<Timestamp> {
    parse(std::str::from_utf8(text).ok()?)
}

pub(super) fn parse(text: &str) -> Option<Timestamp> {
    if text.ends_with("BC") {
        return None;
    }
    // A column without a time zone is read as UTC.
    text.parse().ok().or_else(|| {
        let civil: jiff::civil::DateTime = text.parse().ok()?;
        jiff::tz::TimeZone::UTC.to_timestamp(civil).ok()
    })
}

/// The time in milliseconds that a record of the row has if it was committed then; `None`: the row has no time of its own.
pub fn own_time(row: &OutboxRow<'_>, committed_at: PgTime) -> Option<i64> {
    let (_, ms) = configured_time(row)?;
    let commit = committed_at.unix_millis();
    Some(if (1..=commit).contains(&ms) {
        ms
    } else {
        commit
    })
}

/// The row's time says that it was written after this commit. One without a time zone says nothing.
pub fn is_later(row: &OutboxRow<'_>, committed_at: PgTime) -> bool {
    configured_time(row).is_some_and(|(form, ms)| {
        form != Form::LocalTime && ms > committed_at.unix_millis() + CLOCKS_DIFFER
    })
}

fn configured_time(row: &OutboxRow<'_>) -> Option<(Form, i64)> {
    let field = time_field(row)?;
    let event_time = event_time(row, Some(field), "the timestamp", parse_bytes).ok()??;
    Some((field.form(), event_time.as_millisecond()))
}

/// The column that gives the record's timestamp.
fn time_field(row: &OutboxRow<'_>) -> Option<Field> {
    match row.shape.mapping.timestamp {
        Some(_) => row.shape.timestamp,
        None => row.shape.role(Role::OccurredAt),
    }
}

/// Milliseconds of 20 years.
const NEAR: u64 = 20 * 365 * 86_400_000;

/// The unit in which the row's time is counted, where that seems to be another one than milliseconds, and the column.
pub fn other_unit<'a>(row: &OutboxRow<'a>, now: PgTime) -> Option<(&'static str, &'a str)> {
    let field =
        time_field(row).filter(|field| matches!(field.form(), Form::Integer | Form::Path))?;
    let text = std::str::from_utf8(row.text(field).ok()??).ok()?;
    let number: i64 = text.parse().ok()?;
    let is_near = |ms: i64| ms.abs_diff(now.unix_millis()) < NEAR;
    let units = [
        ("seconds", number.saturating_mul(1000)),
        ("microseconds", number / 1000),
        ("nanoseconds", number / 1_000_000),
    ];
    let unit = units.iter().find(|(_, ms)| is_near(*ms));
    let column = row.shape.name(field)?;
    unit.filter(|_| !is_near(number))
        .map(|(unit, _)| (*unit, column))
}

/// The record's timestamp in milliseconds: the row's time, or that of its commit where there is none
/// that a record can have. 0 and less are none: the client library takes 0 for "now".
pub fn millis(event_time: Option<Timestamp>, committed_at: PgTime) -> i64 {
    event_time
        .map(Timestamp::as_millisecond)
        .filter(|ms| *ms > 0)
        .unwrap_or_else(|| committed_at.unix_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_that_no_record_can_have_become_the_commit_time() {
        let committed = PgTime::new(1_500);
        let commit = committed.unix_millis();
        let mut event_times = EventTimes::default();
        for (text, expected) in [
            ("1970-01-01 00:00:00.001+00", 1),
            ("2024-01-01 00:00:00.0006+00", 1_704_067_200_000),
            ("2262-04-12 00:00:00+00", 9_223_372_800_000),
            ("2024-02-29 12:34:56.789", 1_709_210_096_789),
            ("2024-02-29", 1_709_164_800_000),
            ("infinity", commit),
            ("-infinity", commit),
            ("0044-03-15 12:00:00+00 BC", commit),
            ("1970-01-01 00:00:00+00", commit),
            ("1969-07-20 20:17:40+00", commit),
            ("10000-01-01 00:00:00+00", commit),
        ] {
            for _ in 0..2 {
                assert_eq!(
                    millis(event_times.parse(text.as_bytes()), committed),
                    expected,
                    "{text}"
                );
            }
        }
        assert_eq!(millis(None, committed), commit);
    }
}
