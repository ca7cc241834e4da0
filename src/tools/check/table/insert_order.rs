//! Events that a transaction has inserted in another order than their rows state, as an object mapper does that
//! groups or sorts its inserts. A relay that sorts the rows hides that, but the stream has the order of insertion.

use crate::{
    base::finding::Findings,
    core::record::{column_types::Form, mapping::Role},
    os::terminal::quantity,
    postgres::{
        admin::catalogue::Described,
        client::quote::ident,
        outbox::{insert_order::count_late_inserts, reader::Reader},
    },
    tools::check::within,
};

/// `unsent` is the SQL condition for the rows that are not marked as sent, if the table has such a mark.
pub async fn check(
    reader: &Reader,
    columns: &[Described],
    unsent: Option<&str>,
    findings: &mut Findings,
) {
    let mapping = &reader.shape().mapping;
    let Some(key) = mapping.key.as_deref() else {
        return;
    };
    let mut key = Vec::from_iter(mapping.route.template.columns().chain([key]));
    let is_serial = |it: &&Described| it.name == mapping.order_by && it.rises && !it.is_pooled;
    let serial = columns.iter().find(is_serial).map(|it| it.name.as_str());
    let version = mapping.column(Role::AggregateVersion);
    for stated in version.into_iter().chain([mapping.order_by.as_str()]) {
        // Uuids and texts may be random within a millisecond, so they prove nothing.
        let is_ordered =
            |it: &Described| matches!(it.form, Form::Integer | Form::Time | Form::LocalTime);
        if !columns.iter().any(|it| it.name == stated && is_ordered(it)) {
            continue;
        }
        let shared = key.len();
        if Some(stated) == version {
            // Several aggregates can share a key, and each has versions of its own.
            let roles = [Role::AggregateType, Role::AggregateId].into_iter();
            key.extend(roles.filter_map(|role| mapping.column(role)));
        }
        // Only a hint, so a failure to read the rows is not reported.
        let late = within(count_late_inserts(reader, stated, &key, serial, unsent)).await;
        key.truncate(shared);
        if let Ok(late @ 1..) = late {
            return warn(&reader.table().quoted(), &ident(stated), late, findings);
        }
    }
}

fn warn(table: &str, column: &str, late: u64, findings: &mut Findings) {
    let message = format!(
        "table {table}: in {}, a transaction has inserted an event after one of the same key with a higher {column}. Events are \
         published in the order of their INSERTs, not by that column",
        quantity(late, "sampled row")
    );
    let fix = format!(
        "insert the events of a key in their order: with an ORM, flush after each event (`walpost docs produce`); if {column} does not \
         give their order, or a relay has updated these rows, nothing is wrong"
    );
    findings.warn("table.insert_order", table, message, &fix);
}
