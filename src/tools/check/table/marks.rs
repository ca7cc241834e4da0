//! What key `mark_sent` would do to the table's rows. `check::marking` tries the statements, and counts the rows.

use crate::{
    base::finding::Findings,
    core::record::{column_types::Form, mapping::Role},
    postgres::{
        admin::{catalogue::Described, server_settings::default_time_zone},
        client::{
            conninfo::ConnInfo,
            quote::{ident, literal},
        },
        outbox::{
            harmful_marks::{self, Assignments, Scope},
            reader::Reader,
            table::Order,
        },
    },
    tools::check::{APPLICATION, within},
};

/// The names of UTC in PostgreSQL's list of time zones, after any `Etc/`.
const UTC: [&str; 9] = [
    "UTC",
    "UCT",
    "GMT",
    "GMT0",
    "GMT+0",
    "GMT-0",
    "Greenwich",
    "Universal",
    "Zulu",
];

pub fn is_utc(zone: &str) -> bool {
    UTC.contains(&zone.trim_start_matches("Etc/"))
}

/// Does nothing without that key.
pub async fn check(
    reader: &Reader,
    info: &ConnInfo,
    columns: &[Described],
    findings: &mut Findings,
) {
    let Some(mark_sent) = &reader.shape().mapping.mark_sent else {
        return;
    };
    let (id, name) = ("marking.columns", &reader.table().quoted());
    match within(harmful_marks::find(reader, Scope::Application)).await {
        Ok(refusals) => {
            for refusal in &refusals {
                findings.error(id, name, refusal);
            }
        }
        Err(error) => {
            let what = format!("which columns of table {name} `mark_sent` sets");
            return findings.unread(id, name, &what, &error);
        }
    }
    warn_of_equal_rows(reader, findings);
    let times = warn_of_local_times(reader, info, mark_sent, columns, findings);
    if let Err(error) = within(times).await {
        let what = format!("the time zone of the marks in table {name}");
        findings.unread("marking.time_zone", name, &what, &error);
    }
}

/// Marking identifies a delivered row by its `order_by` and its event id.
fn warn_of_equal_rows(reader: &Reader, findings: &mut Findings) {
    let has_event_id = reader.shape().mapping.column(Role::EventId).is_some();
    if has_event_id || reader.order() == Order::None || reader.order_by().is_unique {
        return;
    }
    let (name, order_by) = (reader.table().quoted(), reader.order_by().quoted());
    let message = format!(
        "table {name} has no event id, and its `order_by`, {order_by}, is not unique. So a row that was not delivered is marked as \
         sent together with another one that has the same {order_by}"
    );
    let fix = "set `event_id` in `[outbox.columns]` to a unique column, or set `order_by` to one";
    findings.warn("marking.identity", &name, message, fix);
}

/// `mark_sent` runs in UTC, while the relay and the delete job usually have the database's zone.
async fn warn_of_local_times(
    reader: &Reader,
    info: &ConnInfo,
    mark_sent: &str,
    columns: &[Described],
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let text = mark_sent.to_lowercase().replace([' ', '"'], "");
    let is_cleared =
        |column: &Described| text.contains(&format!("{}=null", column.name.to_lowercase()));
    let local = columns.iter().filter(|it| it.form == Form::LocalTime);
    let local = Vec::from_iter(local.filter(|it| !is_cleared(it)));
    if local.is_empty() || text.contains("attimezone") || text.contains("timezone(") {
        return Ok(());
    }
    let zone = default_time_zone(info, APPLICATION).await?;
    let Some(assignments) = Assignments::parse(reader).await?.filter(|_| !is_utc(&zone)) else {
        return Ok(());
    };
    let name = reader.table().quoted();
    for column in local {
        if assignments.sets(&column.name).await? {
            let column = ident(&column.name);
            let message = format!(
                "table {name}: column {column} has no time zone, and `mark_sent` sets it in UTC, but the database's time zone is \
                 {zone}. A job that deletes rows by that column can be wrong by hours"
            );
            let fix = format!(
                "write `{column} = now() AT TIME ZONE {}` in `mark_sent`, or AT TIME ZONE 'UTC' if the relay wrote UTC",
                literal(&zone)
            );
            findings.warn("marking.time_zone", &name, message, &fix);
        }
    }
    Ok(())
}
