//! The *later check* reads the rows that a backfill has not searched, because they lie at or below its [floor](super::floor). It runs
//! beside the stream, and *finds* each row there that the gap's first transaction or a later one has written.
//!
//! # Invariants
//!
//! - A found row is never published unasked, because it may only have been updated. An operator's `recover` decides.
//! - Clean-up deletes nothing while the record exists. It ends when all rows are read, and none is found or an operator has accepted
//!   those that are. A request that searches the whole table from the same transaction on ends it too.
//!
//! A second recovery adds its floor, and the check starts again. Each floor keeps its own transaction, because the rows between two
//! floors were written after the first gap.

use anyhow::ensure;

use super::wanted::wanted_rows;
use crate::{
    core::record::row::Reread,
    postgres::{
        client::predicate::{Predicate, predicate},
        outbox::{
            read::{Scope, Walk},
            reader::Reader,
        },
        slot::{
            backfill::{BackfillStart, Wanted},
            search::LaterCheck,
        },
    },
};

/// At most this many found rows are named.
const NAMED_ROWS: usize = 10;

/// Returns a walk over the rows that are left. It selects those that are to be found.
pub fn walk<'a>(check: &LaterCheck, reader: &'a Reader) -> anyhow::Result<Walk<'a>> {
    ensure!(
        reader.order_by().name == check.order_by,
        "the floor is a number of column {}: set `order_by` back to that until the check has ended, or run `walpost recover --all`",
        check.order_by
    );
    let n = reader.order_by().quoted();
    let mut is_found = Predicate::None;
    for (&xid, floor) in &check.floors {
        let wanted = Wanted {
            since: BackfillStart::transaction(xid),
            reason: Reread::Recover,
            // They are no events. A recovery with such a row in its gap has asked, and has no floor.
            skips_quiet_since: Some(xid),
        };
        is_found = is_found.or(predicate!("{n} <= {floor}").and(wanted_rows(reader, wanted)?));
    }
    let after = check.checked_to.map(|number| predicate!("{n} > {number}"));
    let values = predicate!("{n} <= {}", check.highest_floor());
    let mut scope = Scope::events(reader, values.and(after.unwrap_or(Predicate::All)));
    scope.filter.narrow(is_found);
    Ok(Walk::to_the_end(reader, scope))
}

/// Reads the next range of that walk.
pub async fn step(
    check: &mut LaterCheck,
    reader: &Reader,
    walk: &mut Walk<'_>,
) -> anyhow::Result<()> {
    let column = format!("{}::int8 AS n", reader.order_by().quoted());
    let select = format!(
        "SELECT count(*) AS rows, array(SELECT n FROM range_rows ORDER BY 1 LIMIT {NAMED_ROWS}) AS numbers FROM range_rows"
    );
    let mut edge = None;
    if let Some(row) = walk.aggregate(&column, &select).await? {
        check.found_rows += row.try_get::<_, i64>("rows")?.unsigned_abs();
        check.found.extend(row.try_get::<_, Vec<i64>>("numbers")?);
        check.found.truncate(NAMED_ROWS);
        edge = row.try_get::<_, Option<&str>>("edge")?.map(str::parse);
    }
    check.checked_to = Some(edge.transpose()?.unwrap_or(check.highest_floor()));
    Ok(())
}
