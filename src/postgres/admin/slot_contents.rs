//! Looks into a slot that no process reads, before a command gives it up. The slot stays where it is.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures_util::TryStreamExt as _;
use tokio_postgres::{
    Client,
    error::SqlState,
    types::{ToSql, Type},
};
use tracing::debug;

use crate::{
    config::Config,
    core::{
        quiet::Quiet,
        record::emitted,
        wal::{
            pgoutput::{Change, Relation, Tuple},
            position::Lsn,
        },
    },
    postgres::{
        client::{error::explain, quote::ident},
        slot::{
            facts::{Names, SlotFacts},
            position::lost_position,
        },
    },
};

/// The server stores the changes before it returns them, and its disk may be nearly full.
const MOST_CHANGES: i32 = 200_000;

const TIME_LIMIT: Duration = Duration::from_secs(20);

const PEEK: &str = "SELECT data FROM pg_catalog.pg_logical_slot_peek_binary_changes($1, $3::text::pg_catalog.pg_lsn, $4,
    'proto_version', '1', 'publication_names', $2, 'messages', 'true')";

/// The unpublished events that a slot holds.
#[derive(Clone, Debug, Default)]
pub struct SlotContents {
    /// Inserts, by the OID of their table.
    pub rows: BTreeMap<u32, u64>,
    /// Events without a row that the configuration publishes, or that the last publisher did.
    pub messages: u64,
    /// There was too much to count it all.
    pub is_partial: bool,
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
    slot: (&Names, &SlotFacts),
    until: Option<Lsn>,
) -> anyhow::Result<Option<SlotContents>> {
    read(client, config, slot, until, &mut |_, _| {}).await
}

/// Like [`count`], and passes each counted row to `visit`.
pub async fn read(
    client: &Client,
    config: &Config,
    (names, facts): (&Names, &SlotFacts),
    until: Option<Lsn>,
    visit: &mut (dyn FnMut(&Relation, Tuple<'_>) + Send),
) -> anyhow::Result<Option<SlotContents>> {
    let (publication, until) = (ident(&names.publication), until.map(|at| at.to_string()));
    let values = [
        (&names.slot as &(dyn ToSql + Sync), Type::NAME),
        (&publication, Type::TEXT),
        (&until, Type::TEXT),
        (&MOST_CHANGES, Type::INT4),
    ];
    let record = facts.state.record();
    // A restart of the server can set the slot back to events that are published.
    let published = record.map(|_| lost_position(facts));
    let mut quiet = Quiet::new(record.and_then(|record| record.quiet_key.clone()));
    let mut contents = SlotContents::default();
    let peek = async {
        let mut changes = pin!(client.query_typed_raw(PEEK, values).await?);
        let (mut relations, mut is_new, mut seen) = (BTreeMap::new(), true, 0_u64);
        while let Some(change) = changes.try_next().await? {
            seen += 1;
            match Change::parse(change.try_get(0)?)? {
                Change::Begin { commit_lsn, .. } => is_new = Some(commit_lsn) >= published,
                Change::Commit { .. } => _ = quiet.commit(),
                Change::Relation(relation) => _ = relations.insert(relation.id, relation),
                _ if !is_new || quiet.leaves_out() => {}
                Change::Insert { relation, tuple } => {
                    *contents.rows.entry(relation).or_default() += 1;
                    if let Some(relation) = relations.get(&relation) {
                        visit(relation, tuple);
                    }
                }
                Change::Message {
                    transactional: true,
                    prefix,
                    content,
                    ..
                } => {
                    quiet.hear(prefix, content);
                    contents.messages += u64::from(is_event(config, facts, prefix));
                }
                _ => {}
            }
        }
        anyhow::Ok(seen >= MOST_CHANGES as u64)
    };
    let limit = TIME_LIMIT.as_millis();
    let begin = format!("BEGIN; SET LOCAL statement_timeout = {limit}");
    client.batch_execute(&begin).await.map_err(explain)?;
    let peeked = peek.await;
    client.batch_execute("ROLLBACK").await.map_err(explain)?;
    contents.is_partial = match peeked {
        Ok(is_partial) => is_partial,
        Err(error) => {
            let error: tokio_postgres::Error = error.downcast()?;
            match error.code() {
                Some(&SqlState::QUERY_CANCELED) => true,
                Some(&SqlState::OBJECT_IN_USE) => return Err(explain(error)),
                _ => {
                    debug!("cannot count the events in the slot: {:#}", explain(error));
                    return Ok(None);
                }
            }
        }
    };
    Ok(Some(contents))
}

/// Like [`read`], for a slot that a process may be reading. It then looks into a temporary copy.
pub async fn read_beside_reader(
    client: &Client,
    config: &Config,
    (names, facts): (&Names, &SlotFacts),
    visit: &mut (dyn FnMut(&Relation, Tuple<'_>) + Send),
) -> anyhow::Result<Option<SlotContents>> {
    if facts.holder.is_none() {
        return read(client, config, (names, facts), None, visit).await;
    }
    let text = "SELECT slot_name::text
        FROM pg_catalog.pg_copy_logical_replication_slot($1, ('walpost_copy_' || pg_catalog.pg_backend_pid())::name, true)";
    let copy = match client
        .query_typed_one(text, &[(&names.slot, Type::NAME)])
        .await
    {
        Ok(row) => Names {
            slot: row.try_get("slot_name")?,
            ..names.clone()
        },
        Err(error) => {
            debug!("cannot copy the slot: {:#}", explain(error));
            return Ok(None);
        }
    };
    let contents = read(client, config, (&copy, facts), None, visit).await?;
    // After an error the server has dropped the copy itself.
    let text = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots WHERE slot_name = $1";
    let dropped = client.query_typed(text, &[(&copy.slot, Type::NAME)]).await;
    dropped.map_err(explain)?;
    Ok(contents)
}

/// Whether a message with this prefix is an event of the slot.
fn is_event(config: &Config, facts: &SlotFacts, prefix: &[u8]) -> bool {
    let outboxes = || config.outbox.iter();
    if prefix == emitted::PREFIX {
        return facts.took_messages() || outboxes().any(|outbox| outbox.messages);
    }
    let mut patterns = outboxes().flat_map(|outbox| &outbox.message_prefixes);
    patterns.any(|pattern| match pattern.strip_suffix('*') {
        Some(start) => prefix.starts_with(start.as_bytes()),
        None => prefix == pattern.as_bytes(),
    })
}
