//! Counts all rows of an outbox table by their verdict, for the report of `walpost cleanup`.

use std::time::{Duration, Instant};

use super::{
    Cleaner, STATEMENT_TIMEOUT, number,
    statement::{cleanup_sql, identifying_texts},
};
use crate::postgres::{
    client::{error::explain, predicate::Predicate, script::sql_file, settings},
    outbox::{
        long_read::LongRead,
        read::{Scope, Walk},
    },
};

/// The number of rows with each verdict. `sql/queries/cleanup/README.md` defines those.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowCounts {
    pub removable: u64,
    pub with_letter: u64,
    pub not_old_enough: u64,
    pub before_slot: u64,
    /// The part of `before_slot` that every slot has passed, so that an operator may delete it.
    pub before_slot_passed: u64,
    /// These rows do not meet the table's `where`, and stay for good.
    pub no_event: u64,
    /// These rows meet `where`, but may do so only since an UPDATE.
    pub where_not_constant: u64,
    /// These rows stay until they are marked as sent. They count neither as `removable` nor as `not_old_enough`.
    pub unsent: u64,
}

/// Reads the whole table, and judges its rows by `proof`, or else by the present one. Returns `None` if that takes longer than `within`.
pub async fn count(
    cleaner: &Cleaner,
    proof: Option<&str>,
    within: Option<Duration>,
) -> anyhow::Result<Option<RowCounts>> {
    let client = cleaner.client();
    // The read has no lock timeout: DDL may come between two of its ranges, and the next one then waits for it.
    let counting = settings::cleanup(Duration::ZERO, within.unwrap_or_default());
    client.batch_execute(&counting).await.map_err(explain)?;
    let counts = count_until(cleaner, proof, within.map(|within| Instant::now() + within)).await;
    let usual = settings::cleanup(cleaner.limits.lock_timeout, STATEMENT_TIMEOUT);
    client.batch_execute(&usual).await.map_err(explain)?;
    counts
}

async fn count_until(
    cleaner: &Cleaner,
    proof: Option<&str>,
    deadline: Option<Instant>,
) -> anyhow::Result<Option<RowCounts>> {
    let reader = &cleaner.reader;
    if deadline.is_none() {
        // This logs that the read may take a while, if the table is large.
        LongRead::of_whole_table(reader).await;
    }
    let mapping = &reader.shape().mapping;
    let [order_text, id_text] = identifying_texts(reader, "", cleaner.event_id.as_deref());
    let columns = format!(
        sql_file!("cleanup/report/count_columns"),
        meets_where = Predicate::optional(mapping.table_condition.as_deref()),
        meets_unsent = mapping
            .maybe_unsent()
            .map_or(Predicate::None, Predicate::sql),
        order_text = order_text,
        id_text = id_text
    );
    let present = cleanup_sql!(cleaner, "report/proof");
    let proof = proof.unwrap_or(&present);
    let select = cleanup_sql!(cleaner, "report/count_verdicts", proof = proof);
    let mut walk = Walk::to_the_end(reader, Scope::all(Predicate::All));
    let mut counts = RowCounts::default();
    loop {
        let row = match walk.aggregate(&columns, &select).await {
            Ok(None) => return Ok(Some(counts)),
            // This includes the error of a statement that the server has cancelled at the deadline.
            _ if deadline.is_some_and(|deadline| Instant::now() >= deadline) => return Ok(None),
            Ok(Some(row)) => row,
            Err(error) => return Err(cleaner.explain_read(error)),
        };
        counts.removable += number(&row, "removable")?;
        counts.with_letter += number(&row, "with_letter")?;
        counts.not_old_enough += number(&row, "not_old_enough")?;
        counts.before_slot += number(&row, "before_slot")?;
        counts.before_slot_passed += number(&row, "before_slot_passed")?;
        counts.no_event += number(&row, "no_event")?;
        counts.where_not_constant += number(&row, "where_not_constant")?;
        counts.unsent += number(&row, "unsent")?;
    }
}
