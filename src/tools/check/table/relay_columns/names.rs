//! What the name of a column, or the word of a status, says about a relay's use of it.

use crate::{
    core::record::column_types::Form, postgres::admin::catalogue::Described,
    tools::check::propose::plain,
};

/// The words for a row that the broker has. All lists are spelled as [`plain`] writes them.
const SENT: &str = "sent published processed delivered dispatched relayed forwarded produced completed complete completion \
    done succeeded success successful";

/// The words for a row that the relay will still send.
const WAITING: &str = "ready pending new created scheduled queued wait waiting unsent unpublished unprocessed processing \
    sending publishing delivering dispatching relaying inprogress inflight claimed locked retry retrying";

/// The words for a row that the relay could not send.
const FAILED: &str = "failed error dead deadletter deadlettered dlq parked";

/// The words for a row that the application does not want sent.
const WITHDRAWN: &str = "cancelled canceled withdrawn revoked superseded deleted";

/// What may stand before `status` or `state`, before a flag's word, and after a time's word.
const STATUS_PREFIXES: &str =
    " outbox event message publish publication send delivery dispatch processing process relay";
const FLAG_PREFIXES: &str = " is was";
const TIME_SUFFIXES: &str =
    " at on time date timestamp ts utc atutc onutc dateutc ms atms millis atmillis";

/// The names of a column that says why the relay has failed.
const ERRORS: &str = "error errormessage errortext lasterror exception failurereason";

/// The words of a time that each UPDATE sets.
const UPDATED: &str = "updated update modified lastupdated lastmodified";

/// How the names of the columns begin with which a relay claims a row.
const CLAIMS: [&str; 3] = ["lock", "lease", "claim"];

/// What the word of a status means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Meaning {
    Sent,
    Waiting,
    Failed,
    Withdrawn,
    Unknown,
}

pub fn meaning(status: &str) -> Meaning {
    let lists = [
        (SENT, Meaning::Sent),
        (WAITING, Meaning::Waiting),
        (FAILED, Meaning::Failed),
        (WITHDRAWN, Meaning::Withdrawn),
    ];
    let word = plain(status);
    let found = lists.into_iter().find(|(list, _)| is_in(list, &word));
    found.map_or(Meaning::Unknown, |(_, meaning)| meaning)
}

fn is_in(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

pub fn is_status(column: &Described) -> bool {
    let name = plain(&column.name);
    let mut prefixes = ["status", "state", "statusname"]
        .into_iter()
        .filter_map(|end| name.strip_suffix(end));
    matches!(column.form, Form::Text | Form::Integer)
        && prefixes.any(|prefix| is_in(STATUS_PREFIXES, prefix))
}

/// Returns whether these can be the values of a relay's status. An order's status has mostly others, and a digit
/// or a letter can stand for anything.
pub fn are_relay_statuses(values: &[String]) -> bool {
    let is_usual = |value: &&String| value.len() <= 2 || meaning(value) != Meaning::Unknown;
    let is_telling = |value: &&String| meaning(value) != Meaning::Withdrawn;
    let telling = || values.iter().filter(is_telling);
    2 * telling().filter(is_usual).count() >= telling().count()
}

fn is_flag_of(words: &str, column: &Described) -> bool {
    let name = plain(&column.name);
    let mut stems = FLAG_PREFIXES
        .split(' ')
        .filter_map(|prefix| name.strip_prefix(prefix));
    matches!(column.form, Form::Boolean | Form::Integer) && stems.any(|stem| is_in(words, stem))
}

/// A number is a time only if its name has a suffix that says so.
fn is_time_of(words: &str, column: &Described) -> bool {
    let name = plain(&column.name);
    let mut stems = TIME_SUFFIXES
        .split(' ')
        .filter_map(|suffix| name.strip_suffix(suffix));
    match column.form {
        Form::Time | Form::LocalTime => stems.any(|stem| is_in(words, stem)),
        Form::Integer | Form::Number => stems.any(|stem| stem != name && is_in(words, stem)),
        _ => false,
    }
}

/// A time with a default is that of the insert.
fn begins_unset(column: &Described) -> bool {
    column.is_nullable && !column.has_default
}

pub fn is_flag(column: &Described) -> bool {
    is_flag_of(SENT, column)
}

pub fn is_time_of_sending(column: &Described) -> bool {
    begins_unset(column) && is_time_of(SENT, column)
}

pub fn is_time_of_update(column: &Described) -> bool {
    is_time_of(UPDATED, column)
}

/// Returns whether a value in this column says that the relay has failed.
pub fn is_error(column: &Described) -> bool {
    column.is_nullable && is_in(ERRORS, &plain(&column.name))
        || begins_unset(column) && is_time_of(FAILED, column)
}

/// Returns whether this is the flag or the time with which the application withdraws a row.
pub fn is_withdrawal(column: &Described) -> bool {
    is_flag_of(WITHDRAWN, column) || begins_unset(column) && is_time_of(WITHDRAWN, column)
}

/// Returns whether a relay uses this column to claim a row, as with `locked_by` or `lease_until`.
pub fn is_claim(column: &Described) -> bool {
    let name = plain(&column.name);
    CLAIMS.iter().any(|word| name.starts_with(word))
}
