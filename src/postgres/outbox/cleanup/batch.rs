//! Counts and deletes the rows of one batch. Each statement is a transaction of its own.

use tokio::time::Instant;
use tokio_postgres::{Error, Row, error::SqlState};
use tracing::debug;

use super::{Cleaner, CleanupTarget, number, query_about, statement::cleanup_sql};
use crate::{
    base::error::Exit,
    core::cleanup_cursor::BatchCounts,
    postgres::{
        client::{error::explain, predicate::Predicate, script::sql_file},
        outbox::read::TableReplaced,
    },
    stop,
};

/// The errors of a DELETE that has waited for a lock, or has run out of time.
const TRANSIENT: [SqlState; 3] = [
    SqlState::LOCK_NOT_AVAILABLE,
    SqlState::QUERY_CANCELED,
    SqlState::T_R_DEADLOCK_DETECTED,
];

pub enum Deletion {
    Committed {
        rows: u64,
    },
    /// A transient error has rolled it back, so a later pass can try again.
    RolledBack(Error),
}

/// Counts all rows of a batch.
pub async fn inspect(
    cleaner: &Cleaner,
    target: CleanupTarget<'_>,
    batch: &Predicate,
) -> anyhow::Result<BatchCounts> {
    let inspect = cleanup_sql!(
        cleaner,
        "pass/inspect_batch",
        batch = batch,
        sort_value = 0,
        first_rows = ""
    );
    parse_counts(cleaner, target, &cleaner.query_one(inspect).await?)
}

/// Counts the first `most` of the `unread` rows, in the order of `column`. Also returns their last value of it,
/// unless there is no row.
pub async fn inspect_first(
    cleaner: &Cleaner,
    target: CleanupTarget<'_>,
    unread: &Predicate,
    column: &str,
    most: u64,
) -> anyhow::Result<(BatchCounts, Option<String>)> {
    let inspect = cleanup_sql!(
        cleaner,
        "pass/inspect_batch",
        batch = unread,
        sort_value = column,
        first_rows = format!("ORDER BY {column} LIMIT {most}")
    );
    let row = cleaner.query_one(inspect).await?;
    Ok((
        parse_counts(cleaner, target, &row)?,
        row.try_get("last_value")?,
    ))
}

fn parse_counts(
    cleaner: &Cleaner,
    target: CleanupTarget<'_>,
    row: &Row,
) -> anyhow::Result<BatchCounts> {
    ensure_same_table(cleaner, row)?;
    let young = number(row, "not_old_enough")?;
    let (removable, waiting) = match target {
        CleanupTarget::Published => (
            number(row, "removable")?,
            young + number(row, "with_letter")? + number(row, "unsent")?,
        ),
        CleanupTarget::BeforeSlot(_) => (number(row, "before_slot")?, 0),
    };
    Ok(BatchCounts {
        candidates: removable + waiting,
        young,
        removable,
    })
}

/// Deletes those rows of a batch that the statement's proof allows.
pub async fn delete(
    cleaner: &Cleaner,
    target: CleanupTarget<'_>,
    batch: &Predicate,
) -> anyhow::Result<Deletion> {
    let text = match target {
        CleanupTarget::Published => cleanup_sql!(cleaner, "delete_published", batch = batch),
        CleanupTarget::BeforeSlot(shown) => cleanup_sql!(
            cleaner,
            "delete_before_slot",
            batch = batch,
            shown_proof = shown.proof
        ),
    };
    let began = Instant::now();
    match cleaner.client().query_typed_one(&text, &[]).await {
        Ok(row) => {
            ensure_same_table(cleaner, &row)?;
            let rows = number(&row, "deleted_rows")?;
            let seconds = began.elapsed().as_secs_f64();
            debug!(rows, seconds, "batch removed");
            Ok(Deletion::Committed { rows })
        }
        Err(error) if error.code().is_some_and(|code| TRANSIENT.contains(code)) => {
            Ok(Deletion::RolledBack(error))
        }
        Err(error) => Err(explain_refusal(cleaner, error).await?),
    }
}

/// Fails if another table has taken the name. The statement has tested that under its lock on the table.
fn ensure_same_table(cleaner: &Cleaner, row: &Row) -> anyhow::Result<()> {
    if row.try_get("is_same_table")? {
        return Ok(());
    }
    Err(TableReplaced(cleaner.reader.table().name.clone()).into())
}

/// Adds the fix to the error of a DELETE. A table without a replica identity has a fix of its own.
async fn explain_refusal(cleaner: &Cleaner, error: Error) -> anyhow::Result<anyhow::Error> {
    if error.code() != Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE) {
        return Ok(cleaner.explain(error));
    }
    let name = cleaner.name();
    let suggest = sql_file!("cleanup/pass/suggest_publication_fix");
    let Some(row) = query_about(cleaner.client(), suggest, &name).await?.pop() else {
        return Ok(cleaner.explain(error));
    };
    let fix: &str = row.try_get("fix")?;
    let stop = stop!(
        Exit::Error,
        "cannot remove rows of {name}: {:#}. Add a primary key, or let the publication leave deletes out: `{fix}`",
        explain(error)
    );
    Ok(stop.into())
}
