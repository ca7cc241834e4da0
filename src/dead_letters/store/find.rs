//! The bytes of an event that operators ask for, from older letters or the outbox tables.

use std::collections::HashMap;

use tokio_postgres::{Client, Error, SimpleQueryMessage, SimpleQueryRow, error::SqlState};

use super::{COLUMNS, Moved, Refused, fetch::body, reason};
use crate::{
    config::Outbox,
    core::{
        dead_letter::model::{Body, DeadLetter},
        record::row::{Origin, Reread},
    },
    postgres::{
        quote::{ident, literal},
        reading,
    },
    table_name::TableName,
};

/// An outbox table, where rows of an event may still be.
#[derive(Clone, Debug)]
pub struct Source {
    pub outbox: String,
    pub schema: String,
    pub table: String,
    /// The column with the event's id.
    pub event_id: Option<String>,
    pub order_by: String,
}

impl From<&Outbox> for Source {
    fn from(outbox: &Outbox) -> Self {
        Source {
            outbox: outbox.table.to_string(),
            schema: outbox.table.schema.clone(),
            table: outbox.table.name.clone(),
            event_id: outbox.columns.event_id.clone(),
            order_by: outbox.order_by.clone(),
        }
    }
}

/// A table that has an event, and the event's bytes.
struct Found {
    outbox: String,
    topic: String,
    key: Option<Vec<u8>>,
    body: Body,
    /// It could not be published before.
    failed: bool,
}

/// What a letter that an operator asked for sends: the bytes of an older letter of the event, or the event's row in an
/// outbox table. Where the letter names no table, only one may have the event: ids of several tables may be the same.
pub async fn find_event(
    client: &Client,
    sources: &[Source],
    slot: &str,
    letter: &mut DeadLetter,
    moved: &Moved,
) -> Result<(), Refused> {
    let mut found = in_letters(client, slot, letter, moved).await?;
    let mut trouble = None;
    for source in sources {
        let Some(id_column) = &source.event_id else {
            continue;
        };
        let is_asked = letter.outbox.is_empty() || letter.outbox == source.outbox;
        // A row that no record could be made of may be better in the table by now.
        let is_raw = |f: &Found| matches!(f.body, Body::Row { .. });
        let is_known = found
            .iter()
            .any(|f| f.outbox == source.outbox && !is_raw(f));
        if !is_asked || is_known {
            continue;
        }
        let event = letter.event_id.as_deref().unwrap_or_default();
        match in_table(client, source, id_column, event).await {
            Ok(None) => {}
            Ok(Some(body)) => {
                found.retain(|f| f.outbox != source.outbox);
                found.push(Found {
                    outbox: source.outbox.clone(),
                    topic: letter.topic.clone(),
                    key: None,
                    body,
                    failed: false,
                });
            }
            Err(error) if is_of_table(&error) => {
                trouble.get_or_insert_with(|| unreadable(source, id_column, &error));
            }
            Err(error) => return Err(error.into()),
        }
    }
    if found.len() > 1 {
        letter.body = Body::Broken(ambiguous(letter, &found));
    } else if let Some(found) = found.pop() {
        (letter.outbox, letter.topic) = (found.outbox, found.topic);
        (letter.key, letter.body, letter.failed) = (found.key, found.body, found.failed);
    } else {
        letter.body = Body::Broken(trouble.unwrap_or_else(|| nowhere(letter)));
    }
    Ok(())
}

/// The table cannot be read or is searched for too long. Everything else passes.
fn is_of_table(error: &Error) -> bool {
    let code = error.code();
    code == Some(&SqlState::QUERY_CANCELED) || code.is_some_and(|c| c.code().starts_with("42"))
}

fn nowhere(letter: &DeadLetter) -> String {
    let event = letter.event_id.as_deref().unwrap_or_default();
    match letter.outbox.as_str() {
        "" => format!("event {event} is neither a dead letter nor in an outbox table"),
        outbox => format!("event {event} of {outbox} is neither a dead letter nor in the table"),
    }
}

fn ambiguous(letter: &DeadLetter, found: &[Found]) -> String {
    let event = letter.event_id.as_deref().unwrap_or_default();
    let tables: Vec<&str> = found.iter().map(|found| found.outbox.as_str()).collect();
    format!(
        "event {event} is in several tables: {}; name one: walpost dead-letters resend --event-id ID --table {}, or by SQL: SET \
         walpost.outbox = {}; SELECT walpost.resend({})",
        tables.join(", "),
        tables[0],
        literal(tables[0]),
        literal(event)
    )
}

fn unreadable(source: &Source, id_column: &str, error: &Error) -> String {
    let advice = match error.code() == Some(&SqlState::QUERY_CANCELED) {
        true => format!("; it needs an index on {}", ident(id_column)),
        false => String::new(),
    };
    let outbox = &source.outbox;
    format!("table {outbox} cannot be read: {}{advice}", reason(error))
}

/// The newest letter with content of the event, in each table.
async fn in_letters(
    client: &Client,
    slot: &str,
    asked: &DeadLetter,
    moved: &Moved,
) -> Result<Vec<Found>, Refused> {
    // By the event's id whatever is known of the table: in the order of ids it could read all letters.
    let text = format!(
        "SELECT {COLUMNS} FROM (SELECT DISTINCT ON (e.outbox) * FROM (SELECT * FROM walpost.dead_letter WHERE event_id = $1 OFFSET 0) e
           WHERE e.slot = $4 AND e.id < $3 AND $2 IN ('', e.outbox) AND (e.headers IS NOT NULL OR e.raw IS NOT NULL)
           ORDER BY e.outbox, e.id DESC) d"
    );
    let values: &[&(dyn tokio_postgres::types::ToSql + Sync)] =
        &[&asked.event_id, &asked.outbox, &asked.id, &slot];
    let mut found = Vec::new();
    for row in client.query(&text, values).await? {
        let mut letter = asked.clone();
        (letter.outbox, letter.topic) = (row.try_get(1)?, row.try_get(2)?);
        letter.key = row.try_get(3)?;
        found.push(Found {
            body: body(client, &letter, &row, moved).await?,
            outbox: letter.outbox,
            topic: letter.topic,
            key: letter.key,
            failed: true,
        });
    }
    Ok(found)
}

/// The event's row.
async fn in_table(
    client: &Client,
    source: &Source,
    id_column: &str,
    event: &str,
) -> Result<Option<Body>, Error> {
    let name = TableName {
        schema: source.schema.clone(),
        name: source.table.clone(),
    };
    // All columns as text, as the stream has them: the simple protocol gives nothing else. The id is a constant
    // without a type, so it takes the column's and an index serves.
    let text = format!(
        "SELECT t.* FROM {}.{} t WHERE t.{} = {} LIMIT 1",
        ident(&source.schema),
        ident(&source.table),
        ident(id_column),
        literal(event)
    );
    let found = match reading::begin(client, &name).await {
        Ok(true) => client.simple_query(&text).await,
        Ok(false) => Ok(Vec::new()),
        Err(error) => Err(error),
    };
    client.batch_execute("ROLLBACK").await?;
    let messages = match found {
        // No id of this table looks like this one.
        Err(error)
            if error
                .code()
                .is_some_and(|code| code.code().starts_with("22")) =>
        {
            return Ok(None);
        }
        found => found?,
    };
    let row = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    let Some(row) = row else { return Ok(None) };
    Ok(Some(body_of(&types(client, source).await?, row)))
}

/// Column name → OID of its type.
async fn types(client: &Client, source: &Source) -> Result<HashMap<String, u32>, Error> {
    let text = "SELECT a.attname::text, a.atttypid FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_class c ON c.oid = a.attrelid
        JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE n.nspname = $1 AND c.relname = $2 AND a.attnum > 0";
    let rows = client.query(text, &[&source.schema, &source.table]).await?;
    rows.iter()
        .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
        .collect()
}

/// A row of the table in the tuple format of the stream.
fn body_of(types: &HashMap<String, u32>, row: &SimpleQueryRow) -> Body {
    let columns = row.columns().iter().map(|column| {
        let name = column.name().to_owned();
        let oid = types.get(&name).copied().unwrap_or(u32::MAX);
        (name, oid)
    });
    let columns: Vec<(String, u32)> = columns.collect();
    let count = u16::try_from(columns.len()).unwrap_or(u16::MAX);
    let mut tuple = count.to_be_bytes().to_vec();
    for index in 0..columns.len() {
        match row.get(index) {
            None => tuple.push(b'n'),
            Some(value) => {
                tuple.push(b't');
                tuple.extend((value.len() as u32).to_be_bytes());
                tuple.extend(value.as_bytes());
            }
        }
    }
    Body::Row {
        columns,
        tuple,
        origin: Origin::Table(Reread::Resend),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::server_error::tests::error;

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
