//! Looks into a slot that no process reads, before a command gives it up. The slot stays where it is.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tokio_postgres::{
    Client, Row,
    error::SqlState,
    types::{ToSql, Type},
};
use tracing::debug;

use crate::{
    config::Config,
    core::wal::{
        pgoutput::{Change, Value},
        position::Lsn,
    },
    postgres::{
        client::{error::explain, quote::ident},
        slot::facts::{Names, SlotFacts},
    },
};

/// The server stores the changes before it counts them, and its disk may be nearly full.
const MOST_CHANGES: i32 = 200_000;

/// The oldest changes whose rows are looked up in the table.
const SAMPLE_CHANGES: i32 = 2_000;

/// Larger rows are left out of that sample.
const SAMPLE_ROW_BYTES: usize = 32 << 10;

const TIME_LIMIT: Duration = Duration::from_secs(20);

/// `$1` slot, `$2` publication, `$3` the last position, `$4` the number of changes.
const PEEK: &str =
    "pg_catalog.pg_logical_slot_peek_binary_changes($1, $3::text::pg_catalog.pg_lsn, $4,
    'proto_version', '1', 'publication_names', $2, 'messages', 'true')";

/// The events that a slot holds.
#[derive(Clone, Debug, Default)]
pub struct SlotContents {
    /// Inserts, by the OID of their table.
    pub rows: BTreeMap<u32, u64>,
    /// Events without a row that the configuration publishes, or that the last publisher did.
    pub messages: u64,
    /// There was too much to count it all.
    pub is_partial: bool,
    /// Only so many changes can be decoded, because the publication was missing then.
    pub fails_after: Option<i32>,
}

impl SlotContents {
    pub fn rows_of(&self, tables: impl IntoIterator<Item = u32>) -> u64 {
        let tables = tables.into_iter();
        tables.filter_map(|oid| self.rows.get(&oid)).sum()
    }
}

/// Counts the events that committed before `until`, or all. `None`: the slot cannot be decoded.
pub async fn count(
    client: &Client,
    config: &Config,
    (names, facts): (&Names, &SlotFacts),
    until: Option<Lsn>,
) -> anyhow::Result<Option<SlotContents>> {
    let prefixes = prefixes(config, facts);
    let count = |changes| count_first(client, names, &prefixes, (until, changes));
    match count(MOST_CHANGES).await? {
        Ok(contents) => return Ok(Some(contents)),
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_OBJECT) => {}
        Err(error) => {
            debug!("cannot count the events in the slot: {:#}", explain(error));
            return Ok(None);
        }
    }
    // The events from before the publication was dropped can still be saved. A peek that fails
    // returns none of them, so the longest one that succeeds is found by bisection.
    let (mut good, mut bad, mut found, began) = (0, MOST_CHANGES, None, Instant::now());
    while good + 1 < bad && (began.elapsed() < TIME_LIMIT || found.is_none()) {
        let changes = i32::midpoint(good, bad);
        match count(changes).await? {
            Ok(contents) => (good, found) = (changes, Some(contents)),
            Err(_) => bad = changes,
        }
    }
    let fails_after = Some(good);
    Ok(found.map(|found| SlotContents {
        fails_after,
        ..found
    }))
}

/// Counts the events among the first changes. The inner error is that of the decoding.
async fn count_first(
    client: &Client,
    names: &Names,
    prefixes: &[Vec<u8>],
    limits: (Option<Lsn>, i32),
) -> anyhow::Result<Result<SlotContents, tokio_postgres::Error>> {
    // Of pgoutput's changes: an Insert begins with its table, and a transactional Message has its prefix behind its position.
    let text = format!(
        "SELECT CASE WHEN pg_catalog.get_byte(data, 0) = 73 THEN pg_catalog.substr(data, 2, 4) END,
           pg_catalog.get_byte(data, 0) = 77 AND pg_catalog.get_byte(data, 1) = 1
             AND EXISTS (SELECT FROM pg_catalog.unnest($5) p WHERE pg_catalog.substr(data, 11, pg_catalog.length(p)) = p),
           pg_catalog.count(*) FROM {PEEK} GROUP BY 1, 2"
    );
    let extra = [(&prefixes as _, Type::BYTEA_ARRAY)];
    let mut contents = SlotContents::default();
    let rows = match peek(client, names, &text, limits, &extra).await? {
        Ok(rows) => rows,
        Err(error) if error.code() == Some(&SqlState::QUERY_CANCELED) => {
            contents.is_partial = true;
            Vec::new()
        }
        Err(error) if error.code() == Some(&SqlState::OBJECT_IN_USE) => return Err(explain(error)),
        Err(error) => return Ok(Err(error)),
    };
    let mut changes = 0;
    for row in rows {
        let count = row.try_get::<_, i64>(2)?.cast_unsigned();
        changes += count;
        if let Some(table) = row.try_get::<_, Option<&[u8]>>(0)? {
            let table = u32::from_be_bytes(table.try_into()?);
            contents.rows.insert(table, count);
        } else if row.try_get(1)? {
            contents.messages += count;
        }
    }
    contents.is_partial |= changes >= MOST_CHANGES as u64;
    Ok(Ok(contents))
}

/// Returns how the prefixes of the slot's messages begin. A whole one ends with a zero byte.
fn prefixes(config: &Config, facts: &SlotFacts) -> Vec<Vec<u8>> {
    let emits = facts.took_messages() || config.outbox.iter().any(|outbox| outbox.messages);
    let mut prefixes = Vec::from_iter(emits.then(|| "walpost\0".to_owned()));
    for outbox in &config.outbox {
        prefixes.extend(outbox.message_prefixes.iter().map(|prefix| {
            let start = prefix.strip_suffix('*');
            start.map_or_else(|| format!("{prefix}\0"), str::to_owned)
        }));
    }
    prefixes.into_iter().map(String::into_bytes).collect()
}

/// Returns the values of a column in the slot's oldest rows of a table.
pub async fn oldest_values(
    client: &Client,
    names: &Names,
    contents: &SlotContents,
    (table, column): (u32, &str),
) -> anyhow::Result<Vec<String>> {
    let text = format!(
        "SELECT data FROM {PEEK} WHERE pg_catalog.get_byte(data, 0) = 82
           OR pg_catalog.get_byte(data, 0) = 73 AND pg_catalog.length(data) <= {SAMPLE_ROW_BYTES} LIMIT {SAMPLE_CHANGES}"
    );
    let changes = SAMPLE_CHANGES.min(contents.fails_after.unwrap_or(i32::MAX));
    let rows = peek(client, names, &text, (None, changes), &[]).await?;
    let (mut index, mut values) = (None, Vec::new());
    for row in &rows.map_err(explain)? {
        match Change::parse(row.try_get(0)?)? {
            Change::Relation(relation) if relation.id == table => {
                index = relation.columns.iter().position(|one| one.name == column);
            }
            Change::Insert { relation, tuple } if relation == table => {
                if let Some(Value::Text(text)) = index.and_then(|n| tuple.values().nth(n)) {
                    values.push(String::from_utf8_lossy(text).into_owned());
                }
            }
            _ => {}
        }
    }
    Ok(values)
}

/// Runs a query of [`PEEK`] within the time limit. The inner error is that of the query.
async fn peek(
    client: &Client,
    names: &Names,
    text: &str,
    (until, changes): (Option<Lsn>, i32),
    extra: &[(&(dyn ToSql + Sync), Type)],
) -> anyhow::Result<Result<Vec<Row>, tokio_postgres::Error>> {
    let (publication, until) = (ident(&names.publication), until.map(|at| at.to_string()));
    let mut values = vec![
        (&names.slot as &(dyn ToSql + Sync), Type::NAME),
        (&publication, Type::TEXT),
        (&until, Type::TEXT),
        (&changes, Type::INT4),
    ];
    values.extend_from_slice(extra);
    let limit = TIME_LIMIT.as_millis();
    let begin = format!("BEGIN; SET LOCAL statement_timeout = {limit}");
    client.batch_execute(&begin).await.map_err(explain)?;
    let rows = client.query_typed(text, &values).await;
    client.batch_execute("ROLLBACK").await.map_err(explain)?;
    Ok(rows)
}
