//! Tests for a row by a condition whose values come from walpost's records.

use tokio_postgres::error::SqlState;

use super::{ReadError, Scope, Walk};
use crate::postgres::{client::predicate::Predicate, outbox::reader::Reader};

/// The class of SQLSTATE codes for a value that does not fit its type.
const DATA_EXCEPTION: &str = "22";

/// Returns whether a row meets `condition`. A record may be older than a migration, so a column that no longer exists,
/// or a value of another type, matches no row.
pub async fn has_row(reader: &Reader, condition: Predicate) -> anyhow::Result<bool> {
    let is_outdated = |code: &SqlState| {
        *code == SqlState::UNDEFINED_COLUMN || code.code().starts_with(DATA_EXCEPTION)
    };
    match Walk::to_the_end(reader, Scope::quick(condition))
        .any()
        .await
    {
        Err(ReadError::Sql(error)) if error.code().is_some_and(is_outdated) => Ok(false),
        found => Ok(found?),
    }
}
