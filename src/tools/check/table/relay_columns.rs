//! Recognises the column in which a polling relay marks rows as sent, and proposes `unsent` and `mark_sent`.
//!
//! The first unmapped column that fits decides which rows are unsent:
//!
//! | column | example | `unsent` |
//! |---|---|---|
//! | A status | `status` with READY, SENT and DEAD | `status <> 'SENT'` |
//! | A flag | `published` | `NOT published` |
//! | A nullable time without a default | `processed_at` | `processed_at IS NULL` |
//!
//! `unsent` must be true of each row that the broker lacks. So it names the one value that means sent, and not
//! the others. Some relays also set their flag or time when they give a row up, so a row with an error is unsent too.

use crate::{
    base::{finding::Findings, toml_string::toml_string},
    core::record::{column_types::Form, mapping::Mapping, path::column_of},
    os::terminal::quantity,
    postgres::{
        admin::catalogue::Described,
        client::quote::{ident, literal},
        outbox::{
            reader::Reader,
            relay_values::{self, ValueCount},
        },
    },
    tools::check::{propose::plain, within},
};

/// The words for a row that the broker has. All lists are spelled as [`plain`] writes them.
const SENT: &str = "sent published processed delivered dispatched relayed forwarded produced completed complete completion \
    done succeeded success successful";

/// The other usual values of a status.
const UNSENT: &str = "ready pending new created scheduled queued waiting unsent unpublished unprocessed processing sending \
    publishing inprogress claimed locked retry retrying failed error dead deadletter";

/// What may stand before `status` or `state`, before a flag's word, and after a time's word.
const STATUS_PREFIXES: &str =
    " outbox event message publish publication send delivery dispatch processing process relay";
const FLAG_PREFIXES: &str = " is was";
const TIME_SUFFIXES: &str = " at on time date timestamp utc atutc onutc dateutc";

/// The names of a column that says why the relay has failed.
const ERRORS: &str = "error errormessage errortext lasterror exception failurereason";

/// Stands in the proposal where the rows do not show which status means sent.
const PLACEHOLDER: &str = "SENT_VALUE";

/// The keys that would mark rows as the relay does.
pub struct RelayColumns {
    /// The column that decides whether a row is sent.
    column: String,
    is_status: bool,
    /// The two keys have [`PLACEHOLDER`].
    lacks_sent_value: bool,
    unsent: String,
    mark_sent: String,
}

/// An unmapped column, with its sampled values if it is named like a status or a flag.
struct Candidate<'a> {
    column: &'a Described,
    values: Vec<String>,
}

fn is_in(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

fn is_named_like_status(column: &Described) -> bool {
    let name = plain(&column.name);
    let mut prefixes = ["status", "state", "statusname"]
        .into_iter()
        .filter_map(|end| name.strip_suffix(end));
    matches!(column.form, Form::Text | Form::Integer)
        && prefixes.any(|prefix| is_in(STATUS_PREFIXES, prefix))
}

fn is_named_like_flag(column: &Described) -> bool {
    let name = plain(&column.name);
    let mut words = FLAG_PREFIXES
        .split(' ')
        .filter_map(|prefix| name.strip_prefix(prefix));
    matches!(column.form, Form::Boolean | Form::Integer) && words.any(|word| is_in(SENT, word))
}

impl Candidate<'_> {
    /// An order's status has mostly other values than a relay's. A digit or a letter can stand for anything.
    fn is_status(&self) -> bool {
        let is_usual = |value: &&String| {
            let word = plain(value);
            word.len() <= 2 || is_in(SENT, &word) || is_in(UNSENT, &word)
        };
        is_named_like_status(self.column)
            && 2 * self.values.iter().filter(is_usual).count() >= self.values.len()
    }

    fn is_flag(&self) -> bool {
        let is_bit = |value: &String| is_in("false true 0 1", value);
        is_named_like_flag(self.column) && self.values.iter().all(is_bit)
    }

    /// A time with a default is that of the insert.
    fn is_time(&self) -> bool {
        let name = plain(&self.column.name);
        let mut words = TIME_SUFFIXES
            .split(' ')
            .filter_map(|suffix| name.strip_suffix(suffix));
        matches!(self.column.form, Form::Time | Form::LocalTime)
            && self.column.is_nullable
            && !self.column.has_default
            && words.any(|word| is_in(SENT, word))
    }

    fn is_error(&self) -> bool {
        self.column.is_nullable && is_in(ERRORS, &plain(&self.column.name))
    }

    /// Returns the status that means sent. Of two, one may only mean that the relay has tried.
    fn sent_value(&self) -> Option<&str> {
        let mut sent = self
            .values
            .iter()
            .filter(|value| is_in(SENT, &plain(value)));
        sent.next()
            .filter(|_| sent.next().is_none())
            .map(String::as_str)
    }

    fn quoted(&self) -> String {
        ident(&self.column.name)
    }

    /// Returns the SQL condition for the rows that lack this value, including those with NULL.
    fn differs_from(&self, value: &str) -> String {
        let name = self.quoted();
        match (self.column.form, self.column.is_nullable) {
            (Form::Boolean, false) => format!("NOT {name}"),
            (Form::Boolean, true) => format!("{name} IS NOT TRUE"),
            (_, false) => format!("{name} <> {value}"),
            (_, true) => format!("{name} IS DISTINCT FROM {value}"),
        }
    }
}

impl RelayColumns {
    /// Returns `None` if no column looks like a relay's. This is only a hint, so it judges by the names alone if
    /// the rows cannot be read.
    pub async fn find(
        reader: &Reader,
        mapping: &Mapping,
        columns: &[Described],
        may_read: bool,
    ) -> Option<RelayColumns> {
        let exists = |name: &str| columns.iter().any(|column| column.name == name);
        let mapped = mapping.all_columns().chain([mapping.order_by.as_str()]);
        let mapped = Vec::from_iter(mapped.map(|name| column_of(name, exists)));
        let mut candidates = Vec::new();
        for column in columns
            .iter()
            .filter(|it| !mapped.contains(&it.name.as_str()))
        {
            let mut values = Vec::new();
            if may_read && (is_named_like_status(column) || is_named_like_flag(column)) {
                values = within(relay_values::sample(reader, &column.name))
                    .await
                    .unwrap_or_default();
            }
            candidates.push(Candidate { column, values });
        }
        RelayColumns::choose(&candidates)
    }

    fn choose(candidates: &[Candidate<'_>]) -> Option<RelayColumns> {
        let status = candidates.iter().find(|it| it.is_status());
        let flag = candidates.iter().find(|it| it.is_flag());
        let time = candidates.iter().find(|it| it.is_time());
        let deciding = status.or(flag).or(time)?;
        // Each of the relay's columns gives a condition and an assignment.
        let mut conditions = Vec::new();
        let mut assignments = Vec::new();
        if let Some(status) = status {
            let value = status.sent_value().map_or(PLACEHOLDER.into(), literal);
            conditions.push(status.differs_from(&value));
            assignments.push(format!("{} = {value}", status.quoted()));
        }
        if let Some(flag) = flag {
            let value = if flag.column.form == Form::Boolean {
                "true"
            } else {
                "1"
            };
            conditions.push(flag.differs_from(value));
            assignments.push(format!("{} = {value}", flag.quoted()));
        }
        if let Some(time) = time {
            conditions.push(format!("{} IS NULL", time.quoted()));
            assignments.push(format!("{} = now()", time.quoted()));
        }
        // A column that was added later is unset in older rows, although they were sent.
        conditions.truncate(1);
        if let Some(error) = candidates
            .iter()
            .find(|it| status.is_none() && it.is_error())
        {
            conditions.push(format!("{} IS NOT NULL", error.quoted()));
            assignments.push(format!("{} = NULL", error.quoted()));
        }
        Some(RelayColumns {
            column: deciding.column.name.clone(),
            is_status: status.is_some(),
            lacks_sent_value: status.is_some_and(|it| it.sent_value().is_none()),
            unsent: conditions.join(" OR "),
            mark_sent: assignments.join(", "),
        })
    }

    /// Returns the SQL condition for the rows that the relay has not sent, if it is known.
    pub fn unsent(&self) -> Option<&str> {
        (!self.lacks_sent_value).then_some(self.unsent.as_str())
    }

    pub async fn warn(&self, reader: &Reader, may_read: bool, findings: &mut Findings) {
        let name = reader.table().quoted();
        let rows = if may_read {
            self.describe_rows(reader).await
        } else {
            String::new()
        };
        let message = format!(
            "table {name}: a relay seems to mark its rows as sent in column {}{rows}. walpost would not mark new rows, and would not \
             publish those that the relay has left unsent",
            ident(&self.column)
        );
        let placeholder = if self.lacks_sent_value {
            format!(" Replace {PLACEHOLDER} by the value of a sent row.")
        } else {
            String::new()
        };
        let fix = format!(
            "if walpost replaces that relay, follow `walpost docs relay`, and add these keys to its `[[outbox]]` before `walpost init`.\
             {placeholder} Make sure that `unsent` is true of every row that the broker lacks, also of a failed one:\n\
             unsent = {}  # guessed\nmark_sent = {}  # guessed",
            toml_string(&self.unsent),
            toml_string(&self.mark_sent)
        );
        findings.warn("table.relay", &name, message, &fix);
    }

    /// Returns the end of a sentence that counts the unsent rows, or all rows if the status of a sent one is not known.
    async fn describe_rows(&self, reader: &Reader) -> String {
        let condition = self.unsent().unwrap_or("true");
        let by = self.is_status.then_some(self.column.as_str());
        let Ok((total, counts)) = within(relay_values::count(reader, condition, by)).await else {
            return ", and the unsent ones could not be counted in time".into();
        };
        let describe = |count: &ValueCount| {
            let value = count.value.as_deref().unwrap_or("NULL");
            format!("{} with {}", count.rows, value.escape_debug())
        };
        let noun = if self.lacks_sent_value {
            "row"
        } else {
            "unsent row"
        };
        let mut words = format!(", and it has {}", quantity(total, noun));
        if self.is_status && total > 0 {
            words += &format!(
                " ({})",
                Vec::from_iter(counts.iter().map(describe)).join(", ")
            );
        }
        words
    }
}
