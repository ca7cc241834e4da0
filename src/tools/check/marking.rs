//! Whether the rows of a table with keys `unsent` and `mark_sent` can be marked, and which unsent rows need an operator.

use std::time::Duration;

use super::within;
use crate::{
    base::{finding::Findings, fix::FixId},
    os::terminal::quantity,
    postgres::outbox::{
        order_by::fixes::create_index_where,
        reader::Reader,
        sent::{
            Marker,
            backlog::{Backlog, describe_undecided},
            coverage::BEFORE_SLOT_FIX,
        },
        table::Order,
    },
};

/// The server cancels the count of a relay's rows after this, which is before `check` stops waiting for it.
const COUNT_WITHIN: Duration = Duration::from_secs(9);

const UNDECIDED_FIX: &str =
    "write `unsent` so that it is true or false, as with IS DISTINCT FROM or IS NOT TRUE";

/// Does nothing without the two keys. `is_new`: the slot has never published the table. `has_slot`: the slot exists.
pub async fn check(
    reader: &Reader,
    role: &str,
    is_new: bool,
    has_slot: bool,
    findings: &mut Findings,
) {
    let table = reader.table();
    let (Some(marker), Some(unsent)) = (Marker::of(reader), &reader.shape().mapping.unsent) else {
        return;
    };
    let name = &table.quoted();
    if reader.order() == Order::None {
        let message = format!("table {name}: marking rows as sent needs the column of `order_by`");
        let fix =
            "set `order_by` in its `[[outbox]]` to an indexed column that increases with each row";
        return findings.fail("marking.statements", name, message, fix);
    }
    let has_index = match within(marker.try_statements(role)).await {
        Ok(has_index) => has_index,
        Err(error) => return findings.error("marking.statements", name, &error),
    };
    let message = format!("table {name}: published rows where ({unsent}) are marked as sent");
    findings.pass("marking.statements", name, message);
    if !has_index {
        let message = format!(
            "table {name}: no index finds the unsent rows, so marking reads the whole table again and again"
        );
        let column = table.order_by.quoted();
        let fix = create_index_where(FixId::IndexUnsent, table, &column, Some(unsent));
        findings.warn("marking.index", name, message, fix);
    }
    let counted = if is_new {
        check_backlog(marker, name, has_slot, findings).await
    } else {
        check_rows_before_slot(marker, name, findings).await
    };
    if let Err(error) = counted {
        let what = format!("the unsent rows of table {name}");
        findings.unread("marking.unsent", name, &what, &error);
    }
}

/// Warns of the rows for which `init` would refuse. Only for a new slot does it request the unsent rows.
async fn check_backlog(
    marker: Marker<'_>,
    name: &str,
    has_slot: bool,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let backlog = within(Backlog::count(marker, COUNT_WITHIN)).await?;
    let message = format!(
        "table {name} has {}",
        quantity(backlog.unsent, "unsent row")
    );
    findings.pass("marking.unsent", name, message);
    if let Some(message) = backlog.describe_undecided() {
        findings.warn("marking.rows", name, message, UNDECIDED_FIX);
    }
    if has_slot && backlog.unsent > 0 {
        let message =
            format!("table {name} is new to the slot, so `init` does not request its unsent rows");
        let fix = "once the publication has the table, run `walpost recover`, which publishes all rows from the first unsent one on, \
            including sent ones";
        findings.warn("marking.rows", name, message, fix);
    } else if let Some(message) = backlog.describe_overtaken() {
        let fix =
            "move such rows to another table, or accept their order with `walpost init --force`";
        findings.warn("marking.rows", name, message, fix);
    }
    Ok(())
}

async fn check_rows_before_slot(
    marker: Marker<'_>,
    name: &str,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let unmarkable = within(marker.coverage().count_unmarkable(COUNT_WITHIN)).await?;
    if let Some(message) = describe_undecided(unmarkable.undecided, name) {
        findings.warn("marking.rows", name, message, UNDECIDED_FIX);
    }
    let rows = unmarkable.before_slot;
    if rows > 0 {
        let message = format!(
            "table {name} has {} from before the slot or from a gap, and walpost marks such a row only if it has published it",
            quantity(rows, "unsent row")
        );
        findings.warn("marking.rows", name, message, BEFORE_SLOT_FIX);
    }
    Ok(())
}
