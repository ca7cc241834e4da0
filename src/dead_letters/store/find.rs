//! Finds the content of an event that an operator resends: in an older dead letter of that event, or in
//! its outbox table.
//!
//! # Invariants
//!
//! - Nothing is guessed. If no table has the event, or several have its id, the resend fails with the reason.
//! - Once an event was resent from its table, no stored copy is used: it may have what a correction removed.

use std::collections::HashMap;

use tokio_postgres::{Client, Error, Row, error::SqlState, types::Type};

use super::{
    BytesMoved, StoreError, Values,
    read::{body, read},
    reason,
};
use crate::{
    base::{command_line::walpost, table_name::TableName},
    config::{Outbox, Shard},
    core::{
        dead_letter::{
            messages::{DeadLetter, DeadLetterBody},
            remap::{may_choose, remap},
        },
        record::{
            path::Path,
            relations::Relations,
            row::{Origin, Reread},
            stored::{KeptRow, SourceRow},
        },
    },
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::{OUR_ROLE, row_security_fix},
            quote::{ident, literal, table, value},
            script::sql_file,
        },
        outbox::read::{Patience, ReadError, TableAccess},
        slot::condition,
    },
};

/// An outbox table, where rows of an event may still be.
#[derive(Clone, Debug)]
pub struct OutboxSource {
    pub outbox: String,
    pub schema: String,
    pub table: String,
    /// The column with the event's id.
    pub event_id: Option<String>,
    pub order_by: String,
    /// Only rows that meet it are events.
    pub condition: Option<String>,
    /// The configuration lets the publisher read the table without a command, whoever owns it.
    pub is_read_unasked: bool,
}

impl From<&Outbox> for OutboxSource {
    fn from(outbox: &Outbox) -> Self {
        OutboxSource {
            outbox: outbox.table.to_string(),
            schema: outbox.table.schema.clone(),
            table: outbox.table.name.clone(),
            event_id: outbox.columns.event_id.clone(),
            order_by: outbox.order_by.clone(),
            condition: outbox.row_filter(),
            is_read_unasked: outbox.marks_rows(),
        }
    }
}

/// The publisher's outbox tables, and the way to a connection that watches a long search of one.
#[derive(Clone, Copy)]
pub struct OutboxTables<'a> {
    pub sources: &'a [OutboxSource],
    pub info: &'a ConnInfo,
}

/// An event's content, and the table that it belongs to.
struct FoundEvent {
    outbox: String,
    topic: String,
    key: Option<Vec<u8>>,
    body: DeadLetterBody,
    /// It could not be published before.
    failed: bool,
}

/// Gives a resend the content of its event.
pub async fn find_event(
    client: &Client,
    OutboxTables { sources, info }: OutboxTables<'_>,
    relations: &Relations,
    slot: &str,
    letter: &mut DeadLetter,
    moved: &BytesMoved,
) -> Result<(), StoreError> {
    let mut found = in_dead_letters(client, relations, slot, letter, moved).await?;
    let mut table_error = None;
    let mut replaces_copy = false;
    for source in sources {
        let Some(id_column) = &source.event_id else {
            continue;
        };
        let is_asked = letter.outbox.is_empty() || letter.outbox == source.outbox;
        // A row that no record could be made of may be better in the table by now. A record that cannot
        // follow the mapping needs its row too.
        let needs_row = |f: &FoundEvent| {
            matches!(
                f.body,
                DeadLetterBody::Row { .. } | DeadLetterBody::Stranded(_)
            ) || !may_choose(relations, &f.outbox, &f.topic)
        };
        let is_known = found
            .iter()
            .any(|f| f.outbox == source.outbox && !needs_row(f));
        if !is_asked || is_known {
            continue;
        }
        let event = letter.event_id.as_deref().unwrap_or_default();
        match in_table(client, info, source, id_column, event).await {
            Ok(None) => {}
            Ok(Some(body)) => {
                replaces_copy |= found.iter().any(|f| f.outbox == source.outbox);
                found.retain(|f| f.outbox != source.outbox);
                found.push(FoundEvent {
                    outbox: source.outbox.clone(),
                    topic: letter.topic.clone(),
                    key: None,
                    body,
                    failed: false,
                });
            }
            Err(error) if is_of_table(&error) => {
                table_error.get_or_insert_with(|| unreadable(source, id_column, &error));
            }
            Err(error) => return Err(error.into()),
        }
    }
    if found.len() > 1 {
        letter.body = DeadLetterBody::Broken(ambiguous(letter, &found));
    } else if let Some(mut found) = found.pop() {
        if replaces_copy {
            let text = sql_file!("dead_letters/mark_from_table");
            client
                .execute_typed(text, &[(&letter.id, Type::INT8)])
                .await?;
        }
        if let DeadLetterBody::Stranded(no_row) = found.body {
            found.body = DeadLetterBody::Broken(table_error.unwrap_or(no_row));
        }
        (letter.outbox, letter.topic) = (found.outbox, found.topic);
        (letter.key, letter.body, letter.failed) = (found.key, found.body, found.failed);
    } else {
        letter.body =
            DeadLetterBody::Broken(table_error.unwrap_or_else(|| nowhere(letter, sources, slot)));
    }
    Ok(())
}

/// Returns whether the table cannot be read, or its search takes too long. All other errors are transient.
pub(super) fn is_of_table(error: &Error) -> bool {
    let is_canceled = error.code() == Some(&SqlState::QUERY_CANCELED);
    is_canceled || is_of_class(error, "42") || is_of_class(error, "22")
}

fn is_of_class(error: &Error, class: &str) -> bool {
    error.code().is_some_and(|c| c.code().starts_with(class))
}

fn nowhere(letter: &DeadLetter, sources: &[OutboxSource], slot: &str) -> String {
    let event = letter.event_id.as_deref().unwrap_or_default();
    let is_divided = |source: &OutboxSource| source.condition.as_deref().is_some_and(Shard::is_in);
    if let Some(shard) = Shard::of_slot(slot).filter(|_| sources.iter().any(is_divided)) {
        return format!(
            "event {event:?} is neither a dead letter nor a row of shard {shard}; it may belong to another shard"
        );
    }
    match letter.outbox.as_str() {
        "" => format!("event {event:?} is neither a dead letter nor in an outbox table"),
        outbox => format!("event {event:?} of {outbox} is neither a dead letter nor in the table"),
    }
}

fn ambiguous(letter: &DeadLetter, found: &[FoundEvent]) -> String {
    let event = letter.event_id.as_deref().unwrap_or_default();
    let tables: Vec<&str> = found.iter().map(|found| found.outbox.as_str()).collect();
    let resend = walpost("dead-letters resend")
        .joined_option("--event-id", event)
        .option("--table", tables[0]);
    format!(
        "event {event} is in several tables: {}; name one: {}, or by SQL: SET \
         walpost.outbox = {}; SELECT walpost.resend({})",
        tables.join(", "),
        resend.inline(),
        literal(tables[0]),
        literal(event)
    )
}

fn unreadable(source: &OutboxSource, id_column: &str, error: &Error) -> String {
    let advice = match error.code() == Some(&SqlState::QUERY_CANCELED) {
        true if Path::parse(id_column).is_some() => {
            format!("; it needs an index on the value of {id_column}")
        }
        true => format!("; it needs an index on {}", ident(id_column)),
        false if is_of_class(error, "22") => {
            format!(
                "; PostgreSQL cannot read {id_column} in one of its rows: correct or delete that row"
            )
        }
        false => {
            row_security_fix(error, OUR_ROLE).map_or_else(String::new, |fix| format!("; {fix}"))
        }
    };
    let outbox = &source.outbox;
    format!("table {outbox} cannot be read: {}{advice}", reason(error))
}

/// Returns each table's newest dead letter with the event's content, as the present mapping makes it.
async fn in_dead_letters(
    client: &Client,
    relations: &Relations,
    slot: &str,
    resend: &DeadLetter,
    moved: &BytesMoved,
) -> Result<Vec<FoundEvent>, StoreError> {
    let values: Values = &[
        (&slot, Type::TEXT),
        (&resend.event_id, Type::TEXT),
        (&resend.outbox, Type::TEXT),
        (&resend.id, Type::INT8),
    ];
    let mut ids = Vec::new();
    // The copies that must not be used, with the end of the error if their row is gone.
    let mut unusable = HashMap::new();
    for row in client
        .query_typed(sql_file!("dead_letters/copies_of_event"), values)
        .await?
    {
        let id: i64 = row.try_get("id")?;
        ids.push(id);
        if row.try_get("is_corrected")? {
            unusable.insert(
                id,
                ", and a resend from that table has replaced its stored copy",
            );
        } else if row.try_get("wants_row")? {
            unusable.insert(id, "");
        }
    }
    let mut found = Vec::new();
    if ids.is_empty() {
        return Ok(found);
    }
    for stored in read(client, &ids, true).await? {
        let mut copy = DeadLetter {
            outbox: stored.outbox,
            topic: stored.topic,
            key: stored.key,
            committed_at: stored.committed_at.unwrap_or(resend.committed_at),
            ..resend.clone()
        };
        if let Some(why) = unusable.get(&stored.id) {
            copy.body =
                DeadLetterBody::Stranded(format!("its row is not in table {}{why}", copy.outbox));
        } else {
            let content = stored.content.complete(client, stored.id, moved).await?;
            copy.body = body(content, &stored.source, &copy);
            follow_mapping(relations, &mut copy, stored.source, stored.mapped_by);
        }
        found.push(FoundEvent {
            body: copy.body,
            outbox: copy.outbox,
            topic: copy.topic,
            key: copy.key,
            failed: true,
        });
    }
    Ok(found)
}

/// Maps a dead letter again, unless it has the present mapping. Closed ones are not mapped at a start.
fn follow_mapping(
    relations: &Relations,
    letter: &mut DeadLetter,
    mut source: SourceRow,
    mapped_by: Option<i64>,
) {
    if relations
        .mapping_of(&letter.outbox)
        .map(|it| it.fingerprint)
        == mapped_by
    {
        return;
    }
    remap(relations, letter, &mut source);
    if source.obstacle().is_some() && matches!(letter.body, DeadLetterBody::StoredRecord(_)) {
        letter.body = DeadLetterBody::Stranded(format!(
            "its dead letter cannot follow the present mapping, and its row is not in table {}: use the earlier mapping for it",
            letter.outbox
        ));
    }
}

/// Reads the event's row. A search that keeps giving way fails as one that takes too long does.
pub(super) async fn in_table(
    client: &Client,
    info: &ConnInfo,
    source: &OutboxSource,
    id_column: &str,
    event: &str,
) -> Result<Option<DeadLetterBody>, Error> {
    let name = TableName {
        schema: source.schema.clone(),
        name: source.table.clone(),
    };
    let access = TableAccess {
        client,
        info,
        table: &name,
        described_oid: None,
    };
    let mut patience = Patience::giving_up();
    loop {
        return match row_of(access, &patience, source, id_column, event).await {
            Ok(found) => Ok(found),
            Err(ReadError::GaveWay(_)) if patience.try_again(&name) => continue,
            // No id of this table looks like this one. A path is compared as text, so there the error is of a row.
            Err(ReadError::Sql(error))
                if is_of_class(&error, "22") && Path::parse(id_column).is_none() =>
            {
                Ok(None)
            }
            Err(ReadError::GaveWay(error) | ReadError::Sql(error)) => Err(error),
            Err(ReadError::Other(error)) => Ok(Some(DeadLetterBody::Broken(format!("{error:#}")))),
        };
    }
}

async fn row_of(
    access: TableAccess<'_>,
    patience: &Patience,
    source: &OutboxSource,
    id_column: &str,
    event: &str,
) -> Result<Option<DeadLetterBody>, ReadError> {
    // The table is then locked, so its columns are the same in both statements.
    let Some(transaction) = access.try_begin("", patience).await? else {
        return Ok(None);
    };
    let name = table(access.table);
    let columns = column_types(access).await?;
    let id = value("", id_column, |name| {
        let found = columns.iter().find(|(column, _)| column == name);
        found.map(|(_, type_oid)| *type_oid)
    });
    // The id is a constant without a type, so it takes the column's and an index serves.
    let has_id = format!("{id} = {}", literal(event));
    let is_event = condition::and(&has_id, source.condition.as_deref());
    let select = format!("SELECT * FROM {name} WHERE {is_event} LIMIT 1");
    let tuple = transaction.tuples(&select).await?.pop();
    Ok(tuple.map(|tuple| DeadLetterBody::Row {
        row: KeptRow::of_table(columns, tuple),
        origin: Origin::Table(Reread::Resend),
    }))
}

/// Returns the name and the type of each column.
pub(super) async fn column_types(access: TableAccess<'_>) -> Result<Vec<(String, u32)>, Error> {
    let text = "SELECT attname::text AS name, atttypid AS type FROM pg_catalog.pg_attribute
        WHERE attrelid = $1::text::pg_catalog.regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum";
    let rows = access.client.query(text, &[&table(access.table)]).await?;
    let column = |row: &Row| Ok((row.try_get("name")?, row.try_get("type")?));
    rows.iter().map(column).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::client::server_error::tests::error;

    #[tokio::test]
    async fn only_what_the_table_is_at_fault_for_ends_a_letter() {
        // No right, no such column, no index; a server that stops, is full, or gives up for another session.
        for (code, of_table) in [
            ("42501", true),
            ("42703", true),
            ("57014", true),
            ("57P01", false),
            ("53200", false),
            ("40P01", false),
        ] {
            assert_eq!(is_of_table(&error(code).await), of_table, "{code}");
        }
    }
}
