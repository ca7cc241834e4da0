//! The window of an audit: which rows of a table it compares, by time or by number.

use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use tracing::warn;

use crate::{
    base::error::Exit,
    postgres::{
        client::predicate::Predicate,
        outbox::{
            audited::is_numbered,
            backdated::{self, BackdatedRows},
            reader::Reader,
            selection::Selection,
        },
    },
    stop,
};

const DEFAULT_LENGTH: Duration = Duration::from_secs(24 * 3600);

/// A time in `to` is excluded, and a number included. Without bounds, it has all rows.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(untagged)]
pub enum Window {
    Times {
        from: Option<Timestamp>,
        to: Option<Timestamp>,
    },
    Numbers {
        from: Option<i64>,
        to: Option<i64>,
    },
}

impl Window {
    const ALL_ROWS: Window = Window::Times {
        from: None,
        to: None,
    };

    pub fn has_end(self) -> bool {
        matches!(
            self,
            Window::Times { to: Some(_), .. } | Window::Numbers { to: Some(_), .. }
        )
    }

    pub fn start_ms(self) -> Option<i64> {
        match self {
            Window::Times { from, .. } => from.map(Timestamp::as_millisecond),
            Window::Numbers { .. } => None,
        }
    }

    pub fn end_ms(self) -> Option<i64> {
        match self {
            Window::Times { to, .. } => to.map(Timestamp::as_millisecond),
            Window::Numbers { .. } => None,
        }
    }

    /// Returns the column that the bounds apply to.
    pub fn column(self, selection: &Selection) -> Option<String> {
        let table = selection.reader().table();
        match self {
            Window::Times { from, to } => from.or(to).and(table.time_column.clone()),
            Window::Numbers { .. } => Some(table.order_by.name.clone()),
        }
    }
}

/// Returns the start of the window for which no flag asks.
pub fn default_start() -> Option<Timestamp> {
    Timestamp::from_second((Timestamp::now() - DEFAULT_LENGTH).as_second()).ok()
}

/// Narrows the selection to the window that was `asked` for. The default is the last day, or all rows
/// if they have no time. A window of time also has the rows that were written in it with an earlier time.
pub async fn restrict(
    selection: &mut Selection,
    asked: Option<Window>,
    has_other_tables: bool,
) -> anyhow::Result<Window> {
    let table = selection.reader().table();
    let name = table.quoted();
    let time_column = table.time_column.clone();
    let has_times = time_column.iter().any(|column| table.time(column).is_ok());
    let has_numbers = is_numbered(selection.reader());
    let refuse = |how: &str, alternative: Option<&str>| {
        let advice = alternative.unwrap_or("leave the window out to audit all its rows");
        let mut text = format!("rows of {name} cannot be selected {how}: {advice}");
        if has_other_tables {
            text += "; --table chooses one of the tables";
        }
        Err(stop!(Exit::Usage, "{text}").into())
    };
    let window = asked.unwrap_or_else(|| Window::Times {
        from: default_start(),
        to: None,
    });
    match window {
        Window::Numbers { from, to } if has_numbers => {
            selection.only_numbers(from, to);
            Ok(window)
        }
        Window::Numbers { .. } => refuse(
            "by number, as `outbox.order_by` names no column of whole numbers",
            has_times.then_some("use --from and --to"),
        ),
        Window::Times { from, to } => {
            let backdated = match time_column.as_ref().zip(from).filter(|_| has_times) {
                Some((column, from)) => {
                    backdated_rows(selection.reader(), column, from, to).await?
                }
                None => Predicate::None,
            };
            let column = time_column.ok_or("no column has role occurred_at".to_owned());
            match column.and_then(|column| selection.only_times_or(&column, from, to, backdated)) {
                Ok(()) => Ok(window),
                Err(_) if asked.is_none() => Ok(Window::ALL_ROWS),
                Err(why) => refuse(
                    &format!("by time, {why}"),
                    has_numbers.then_some("use --from-seq and --to-seq, or no window for all rows"),
                ),
            }
        }
    }
}

/// Selects the rows that were written in the window with an earlier time, or warns that they are left out.
async fn backdated_rows(
    reader: &Reader,
    column: &str,
    from: Timestamp,
    to: Option<Timestamp>,
) -> anyhow::Result<Predicate> {
    match backdated::find(reader, column, from, to).await? {
        BackdatedRows::Where(condition) => return Ok(condition),
        BackdatedRows::None => {}
        BackdatedRows::NotSearched => warn!(
            "rows of {} that were written in this period with an earlier {column} are left out, because only an indexed `order_by` that \
             is no time finds them. If the application backdates events, choose an earlier --from",
            reader.table().quoted()
        ),
    }
    Ok(Predicate::None)
}
