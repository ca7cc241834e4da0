//! Whether delayed events can move into their outbox, and times in an outbox that delay nothing.

use tokio_postgres::Client;

use super::{table::relay_columns::is_claim, within};
use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId, RunAs},
    },
    config::{Delayed, Outbox},
    core::record::column_types::Form,
    postgres::{
        admin::catalogue::Described,
        client::quote::{ident, table},
        outbox::{
            contents,
            delayed::{self, layout::Layout, mover::rehearse},
            reader::Reader,
        },
    },
};

/// Two readings of the clock for one row differ by fewer seconds.
const CLOCK_SLACK: f64 = 1.0;

/// Checks the delayed table of an outbox, if it has one.
pub async fn check(client: &Client, outbox: &Outbox, role: &str, findings: &mut Findings) {
    let Some(delayed) = Delayed::of(outbox) else {
        return;
    };
    let name = &table(&delayed.table);
    let layout = within(Layout::query(client, &delayed)).await;
    let layout = layout.and_then(|layout| Ok(layout?));

    let fits = |_: &Layout| format!("delayed table {name}: its columns fit the outbox");
    let Some(layout) = findings.judge("delayed.columns", name, layout, fits) else {
        return;
    };
    if !layout.has_index {
        let message = format!(
            "delayed table {name}: no index begins with due_at, so the whole table is read each second"
        );
        let fix = Fix::steps(FixId::IndexDelayed).sql(
            RunAs::TableOwner,
            format!("CREATE INDEX CONCURRENTLY ON {name} (due_at, no)"),
        );
        findings.warn("delayed.index", name, message, fix);
    }
    if layout.lacks_row_security {
        let (message, fix) = delayed::without_row_security(&delayed);
        findings.warn("delayed.rights", name, message, &fix);
    }
    let user = ident(role);
    for sequence in &layout.denied_sequences {
        let message = format!(
            "delayed table {name}: role {user} may not use sequence {sequence}, so no row can move"
        );
        let fix = Fix::steps(FixId::GrantDelayedSequence).sql(
            RunAs::TableOwner,
            format!("GRANT USAGE ON SEQUENCE {sequence} TO {user}"),
        );
        findings.fail("delayed.rights", name, message, fix);
    }
    let rehearsed = within(async {
        let rehearsed = rehearse(client, &delayed, &layout).await;
        rehearsed.map_err(|error| delayed::explain_failure(error, &delayed, role))
    });
    let rehearsed = rehearsed.await;
    let may_move = |(): &()| format!("delayed table {name}: role {user} may move its rows");
    let judged = findings.judge("delayed.rights", name, rehearsed, may_move);
    if judged.is_some() {
        check_rows(client, &delayed, &outbox.condition, findings).await;
    }
}

async fn check_rows(client: &Client, delayed: &Delayed, condition: &str, findings: &mut Findings) {
    let name = &table(&delayed.table);
    let backlog = within(delayed::backlog(client, delayed)).await;
    if let Err(error) = &backlog {
        let what = format!("the rows of delayed table {name}");
        findings.unread("delayed.rows", name, &what, error);
    }
    if let Ok(backlog) = backlog
        && backlog.failed_rows > 0
    {
        let rows = backlog.failed_rows;
        let message = format!("delayed table {name}: the outbox has refused {rows} of its rows");
        let fix = format!(
            "correct or delete them; `SELECT no, error FROM {name} WHERE failed_at IS NOT NULL` lists them"
        );
        findings.warn("delayed.rows", name, message, &fix);
    }
    // A condition on a column that only the outbox has cannot be tried before the move.
    if !condition.is_empty()
        && let Ok(true) = within(delayed::has_excluded_rows(client, delayed, condition)).await
    {
        let message = format!(
            "delayed table {name}: some rows do not meet ({condition}), so they will move into the outbox without being published"
        );
        let fix = "correct these rows, or `where`, if they are meant to be events";
        findings.warn("delayed.rows", name, message, fix);
    }
}

/// Warns of each column with a time in the future, for which a polling relay may have waited.
pub async fn check_future_times(reader: &Reader, columns: &[Described], findings: &mut Findings) {
    let outbox = reader.table();
    // A relay's claim ends in the future too.
    let columns = columns.iter().filter(|column| !is_claim(column));
    let columns = columns.map(|column| (&*column.name, column.form));
    let times = columns.filter(|(_, form)| matches!(form, Form::Time | Form::LocalTime));
    // Only a hint, so a failure to read the rows is not reported.
    let times = within(contents::sample(reader, times)).await;
    let times = times.unwrap_or_default();
    // The event's own time is ahead too if the application's clock or time zone is.
    let own = outbox.time_column.as_ref().and_then(|name| times.get(name));
    let now = own.map_or(0.0, |own| own.seconds_ahead) + CLOCK_SLACK;
    for (column, _) in times.iter().filter(|(_, time)| time.seconds_ahead > now) {
        let (name, column) = (outbox.quoted(), ident(column));
        let message = format!(
            "table {name}: {column} of some rows lies in the future, but they are published at once"
        );
        let fix = "if these events must wait until then, insert them into a delayed table: `walpost docs delayed`";
        findings.warn("table.delay", &name, message, fix);
    }
}
