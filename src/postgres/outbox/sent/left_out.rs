//! The rows that stay unsent although the slots have passed them, because nothing proves that they were published.
//!
//! A backfill of the unsent rows makes a table's coverage whole, so `walpost.verdict` takes every row for published. But it has
//! *left out* the rows that were not unsent then. One of them can become unsent later, by an UPDATE or by another `unsent`.
//! So a row from before the slot is marked only if neither it nor that key has changed since the backfill began.

use std::time::Duration;

use tokio_postgres::types::Type;

use super::Marker;
use crate::{
    base::error::Exit,
    os::terminal::quantity,
    postgres::{
        client::{
            quote::{ident, literal},
            script::sql_file,
        },
        outbox::cleanup::{Cleaner, CoverageSource},
        slot::{condition, horizon::full_xid},
    },
    stop,
};

/// What to do about the rows of [`Unmarkable::before_slot`].
pub const BEFORE_SLOT_FIX: &str = "publish the ones that the broker lacks, or move them to another table, and mark the rest yourself; \
    see `walpost docs relay`";

/// What to do about [`obstacle`].
pub const ORDER_FIX: &str = "set `order_by` to a column with a rising number or time, so that the rows after that change are marked";

/// `cleanup --before-slot` waits so long for its count, which reads the whole table.
const COUNT_WITHIN: Duration = Duration::from_secs(600);

/// Counts of the events of all shards that no round marks.
pub struct Unmarkable {
    /// The unsent ones that are older than the slot, or of an accepted gap.
    pub before_slot: u64,
    /// Those for which `unsent` is NULL.
    pub undecided: u64,
}

/// Returns the SQL condition for the rows that a backfill may have left out. It is never NULL.
pub(super) async fn left_out(marker: &Marker<'_>) -> anyhow::Result<String> {
    let table = marker.reader.table();
    let (text, name) = (sql_file!("outbox/rows_left_out"), table.name.to_string());
    let values = [(&name as _, Type::TEXT)];
    let slots = marker.reader.client().query_typed(text, &values).await;
    let writer = full_xid("xmin");
    let mut cases = vec!["false".to_owned()];
    for slot in slots.map_err(|error| marker.explain(error))? {
        let column: Option<&str> = slot.try_get("order_by")?;
        let column = column.filter(|it| table.base_type(it).is_some());
        // Without this bound, an old row that was updated looks like a new one.
        let is_old = match (column, slot.try_get::<_, Option<&str>>("above")?) {
            (Some(column), Some(above)) => format!("{} <= {}", ident(column), literal(above)),
            _ => "false".into(),
        };
        let has_same_key = slot.try_get::<_, Option<&str>>("unsent")? == Some(marker.unsent);
        cases.push(match slot.try_get::<_, Option<i64>>("below")? {
            Some(below) if has_same_key => format!("{is_old} AND {writer} >= {below}"),
            Some(below) => format!("{is_old} OR {writer} < {below}"),
            None => is_old,
        });
        // `recover` has published all rows from the first unsent one on, if there was one.
        if let Some(below) = slot.try_get::<_, Option<i64>>("recovered_below")? {
            let first: Option<&str> = slot.try_get("first")?;
            let precedes = first.map(|it| format!("{} < {}", marker.order_by(), literal(it)));
            cases.push(condition::and(
                &format!("{writer} < {below}"),
                precedes.as_deref(),
            ));
        }
    }
    Ok(format!("({}) IS TRUE", cases.join(" OR ")))
}

/// Counts in one read of the table. The server cancels that after `limit`.
pub async fn count_unmarkable(marker: &Marker<'_>, limit: Duration) -> anyhow::Result<Unmarkable> {
    let (unsent, mapping) = (marker.unsent, &marker.reader.shape().mapping);
    let filter = format!("({unsent}) IS NOT FALSE");
    let filter = condition::and(&filter, mapping.table_condition.as_deref());
    let left_out = left_out(marker).await?;
    let columns = format!(", {left_out} AS is_left_out, ({unsent}) IS NULL AS is_undecided");
    let text = format!(
        "SELECT count(*) FILTER (WHERE o.is_left_out OR {verdict} = 'before_slot') AS before_slot,
           count(*) FILTER (WHERE o.is_undecided) AS undecided FROM {rows}",
        verdict = super::VERDICT,
        rows = marker.with_proof(&columns, &filter, ""),
    );
    let settings = format!("SET LOCAL statement_timeout = {}", limit.as_millis());
    let rows = marker.reader.query(&settings, &text).await;
    let row = &rows.map_err(|error| marker.explain_read(error))?[0];
    let count = |name| row.try_get(name).map(i64::unsigned_abs);
    Ok(Unmarkable {
        before_slot: count("before_slot")?,
        undecided: count("undecided")?,
    })
}

/// Says why no row of the table can be marked, not even a new one, if that is so.
pub async fn obstacle(marker: &Marker<'_>) -> anyhow::Result<Option<String>> {
    let test = "bool_and(p.above IS NOT DISTINCT FROM 'Infinity' AND p.order_type IS NULL)";
    Ok(is_true_of_proof(marker, test).await?.then(|| {
        format!(
            "no row of table {} is marked as sent: it had rows that the slot lacks, and column {} cannot tell new rows from those",
            marker.reader.table().quoted(),
            marker.reader.order_by().quoted()
        )
    }))
}

/// Returns whether a partition was attached whose coverage is not recorded. Until it is, its new rows count as old ones.
pub async fn lacks_coverage(marker: &Marker<'_>) -> anyhow::Result<bool> {
    let test = "bool_or(p.above = 'Infinity')";
    Ok(marker.reader.table().is_partitioned() && is_true_of_proof(marker, test).await?)
}

async fn is_true_of_proof(marker: &Marker<'_>, aggregate: &str) -> anyhow::Result<bool> {
    let text = format!("SELECT {aggregate} IS TRUE FROM {} AS p", marker.proof());
    let row = marker.reader.client().query_typed_one(&text, &[]).await;
    Ok(row.map_err(|error| marker.explain(error))?.try_get(0)?)
}

/// Refuses `cleanup --before-slot` while a row from before the slot is unsent. Keeping only those rows would not do: once the
/// others are gone, all rows count as published.
pub async fn refuse_unsent_before_slot(cleaner: &Cleaner) -> anyhow::Result<()> {
    let Some(marker) = Marker::of(cleaner.reader()) else {
        return Ok(());
    };
    cleaner.record_coverage(CoverageSource::Rows).await?;
    let rows = count_unmarkable(&marker, COUNT_WITHIN).await?.before_slot;
    if rows == 0 {
        return Ok(());
    }
    let stop = stop!(
        Exit::Error,
        "{} has {} from before the slot, so nothing was removed",
        cleaner.reader().table().quoted(),
        quantity(rows, "unsent row")
    );
    Err(stop.with_fix(": ", BEFORE_SLOT_FIX).into())
}
