//! Counts the events that wait in a slot, so that a command can say what giving up the slot, or one of
//! its tables, would lose. It peeks by SQL, so the slot stays where it is.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::TryStreamExt as _;
use tokio_postgres::{
    Client,
    error::{DbError, SqlState},
    types::{ToSql, Type},
};
use tracing::{debug, warn};

use crate::{
    config::{Config, mappings},
    core::{
        decode::{Content, DecodeError, Decoded, Decoder, Event, NoEvent},
        wal::{
            pgoutput::{Relation, Tuple},
            position::Lsn,
        },
    },
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote::ident, sql},
        slot::{
            facts::{Names, SlotFacts},
            position::lost_position,
            publication::WARNS_OF_MISSING,
        },
    },
};

/// The count ends after this many changes. The server stores them before it returns them, and its disk
/// may be nearly full.
const MOST_CHANGES: i32 = 200_000;

const TIME_LIMIT: Duration = Duration::from_secs(20);

const PEEK: &str = "SELECT data FROM pg_catalog.pg_logical_slot_peek_binary_changes($1, $3::text::pg_catalog.pg_lsn, $4,
    'proto_version', '1', 'publication_names', $2, 'messages', 'true')";

/// An SQL session that can peek into a slot, because it notices if the server skips rows.
pub struct PeekSession {
    client: Client,
    has_skipped_rows: Arc<AtomicBool>,
}

impl PeekSession {
    pub async fn connect(info: &ConnInfo, application: &str) -> anyhow::Result<PeekSession> {
        let has_skipped_rows = Arc::new(AtomicBool::new(false));
        let flag = has_skipped_rows.clone();
        let on_notice = move |notice: DbError| {
            flag.fetch_or(notice.routine() == Some(WARNS_OF_MISSING), Relaxed);
        };
        Ok(PeekSession {
            client: sql::connect_with_notices(info, application, on_notice).await?,
            has_skipped_rows,
        })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }
}

/// The unpublished events that a slot holds.
#[derive(Clone, Debug, Default)]
pub struct SlotContents {
    /// The number of inserts for each table, by its OID. Tables that are not configured count too.
    pub rows: BTreeMap<u32, u64>,
    /// The number of logical messages that the configuration takes, or that the last publisher took.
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

/// Counts the events that committed before `until`, or all of them, in a slot that no process reads.
/// Returns `None` if the slot cannot be decoded.
pub async fn count(
    session: &PeekSession,
    config: &Config,
    slot: (&Names, &SlotFacts),
    until: Option<Lsn>,
) -> anyhow::Result<Option<SlotContents>> {
    read(session, config, slot, until, &mut |_, _| {}).await
}

/// Counts as [`count`] does, and passes each counted row to `visit`.
pub async fn read(
    session: &PeekSession,
    config: &Config,
    (names, facts): (&Names, &SlotFacts),
    until: Option<Lsn>,
    visit: &mut (dyn FnMut(&Relation, Tuple<'_>) + Send),
) -> anyhow::Result<Option<SlotContents>> {
    let client = session.client();
    let publication = ident(&names.publication);
    let until = until.map(|lsn| lsn.to_string());
    let values = [
        (&names.slot as &(dyn ToSql + Sync), Type::NAME),
        (&publication, Type::TEXT),
        (&until, Type::TEXT),
        (&MOST_CHANGES, Type::INT4),
    ];
    let record = facts.state.record();
    let quiet_key = record.and_then(|record| record.quiet_key.clone());
    let mut counter = EventCounter::new(
        Decoder::new(mappings(config)?, quiet_key),
        record.map(|_| lost_position(facts)),
        facts.took_messages(),
    );
    let peek = async {
        let mut changes = pin!(client.query_typed_raw(PEEK, values).await?);
        let mut changes_read = 0_u64;
        while let Some(change) = changes.try_next().await? {
            changes_read += 1;
            counter.on_change(change.try_get(0)?, visit)?;
        }
        anyhow::Ok(changes_read >= MOST_CHANGES as u64)
    };
    let limit = TIME_LIMIT.as_millis();
    let begin = format!("BEGIN; SET LOCAL statement_timeout = {limit}");
    client.batch_execute(&begin).await.map_err(explain)?;
    let peeked = peek.await;
    client.batch_execute("ROLLBACK").await.map_err(explain)?;
    if session.has_skipped_rows.swap(false, Relaxed) {
        warn!("cannot count the events in the slot: it is older than the publication");
        return Ok(None);
    }
    let mut contents = counter.contents;
    contents.is_partial = match peeked {
        Ok(is_partial) => is_partial,
        Err(error) => {
            let error: tokio_postgres::Error = error.downcast()?;
            match error.code() {
                Some(&SqlState::QUERY_CANCELED) => true,
                Some(&SqlState::OBJECT_IN_USE) => return Err(explain(error)),
                _ => {
                    warn!("cannot count the events in the slot: {:#}", explain(error));
                    return Ok(None);
                }
            }
        }
    };
    Ok(Some(contents))
}

/// Counts as [`read`] does. If a process is reading the slot, it counts in a temporary copy.
pub async fn read_beside_reader(
    session: &PeekSession,
    config: &Config,
    (names, facts): (&Names, &SlotFacts),
    visit: &mut (dyn FnMut(&Relation, Tuple<'_>) + Send),
) -> anyhow::Result<Option<SlotContents>> {
    if facts.holder.is_none() {
        return read(session, config, (names, facts), None, visit).await;
    }
    let client = session.client();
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
    let contents = read(session, config, (&copy, facts), None, visit).await?;
    // After an error the server has dropped the copy itself.
    let text = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots WHERE slot_name = $1";
    let dropped = client.query_typed(text, &[(&copy.slot, Type::NAME)]).await;
    dropped.map_err(explain)?;
    Ok(contents)
}

/// Adds up the changes of one peek.
struct EventCounter {
    decoder: Decoder,
    /// Transactions that committed before this LSN are published. A restart of the server can set the
    /// slot back to them.
    published_lsn: Option<Lsn>,
    /// The last publisher took the events of `walpost.emit`, whatever is configured now.
    took_messages: bool,
    /// The server's description of each table, by its OID.
    relations: BTreeMap<u32, Relation>,
    contents: SlotContents,
}

impl EventCounter {
    fn new(decoder: Decoder, published_lsn: Option<Lsn>, took_messages: bool) -> Self {
        EventCounter {
            decoder,
            published_lsn,
            took_messages,
            relations: BTreeMap::new(),
            contents: SlotContents::default(),
        }
    }

    /// Counts one message of `pgoutput`, and passes it to `visit` if it is an unpublished row.
    fn on_change(
        &mut self,
        change: &[u8],
        visit: &mut (dyn FnMut(&Relation, Tuple<'_>) + Send),
    ) -> Result<(), DecodeError> {
        let is_published = self.decoder.open_commit() < self.published_lsn;
        let contents = &mut self.contents;
        match self.decoder.decode_change(change)? {
            Decoded::Relation { relation, .. } => _ = self.relations.insert(relation.id, relation),
            _ if is_published => {}
            // A table that has left the configuration may still have events in the slot.
            Decoded::Event(Event {
                content: Content::Row {
                    table_oid, tuple, ..
                },
                ..
            })
            | Decoded::NoEvent {
                reason: NoEvent::OtherTable { table_oid, tuple },
                ..
            } => {
                *contents.rows.entry(table_oid).or_default() += 1;
                if let Some(relation) = self.relations.get(&table_oid) {
                    visit(relation, tuple);
                }
            }
            Decoded::Event(_) => contents.messages += 1,
            Decoded::NoEvent { reason, .. } => match reason {
                NoEvent::UntakenEmit { is_quiet: false } if self.took_messages => {
                    contents.messages += 1;
                }
                NoEvent::UndescribedTable { table_oid } => {
                    *contents.rows.entry(table_oid).or_default() += 1;
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::decode::tests::{
        OTHER, OUTBOX, begin, commit, decoder, insert, message, relation,
    };

    /// Returns the counts, and the table of each row that was visited.
    fn count_all(mut counter: EventCounter, changes: &[Vec<u8>]) -> (SlotContents, Vec<u32>) {
        let mut visited = Vec::new();
        for change in changes {
            let mut visit = |relation: &Relation, _: Tuple<'_>| visited.push(relation.id);
            counter.on_change(change, &mut visit).unwrap();
        }
        (counter.contents, visited)
    }

    #[test]
    fn a_wildcard_does_not_count_the_messages_of_walpost_itself() {
        let changes = [
            begin(10),
            message("shop", "{}"),
            message("walpost.command", ""),
            message("walpost.quiet", "key"),
            message("shop", "{}"),
            commit(20),
        ];
        let counter = EventCounter::new(decoder("message_prefixes = [\"*\"]"), None, false);
        assert_eq!(count_all(counter, &changes).0.messages, 1);
    }

    #[test]
    fn emitted_events_count_if_they_are_taken_now_or_were_by_the_last_publisher() {
        let changes = [
            begin(10),
            message("walpost", ""),
            message("walpost.quiet", "key"),
            message("walpost", ""),
            commit(20),
        ];
        for (keys, took_messages, expected) in
            [("", false, 0), ("", true, 1), ("messages = true", false, 1)]
        {
            let counter = EventCounter::new(decoder(keys), None, took_messages);
            assert_eq!(count_all(counter, &changes).0.messages, expected);
        }
    }

    #[test]
    fn rows_of_all_tables_count_unless_they_are_published_or_quiet() {
        let rows = [insert(OUTBOX, b""), insert(OTHER, b"")];
        let changes = [
            &[begin(10), relation(OUTBOX), relation(OTHER)][..],
            &rows,
            &[commit(20), begin(20)],
            &rows,
            &[message("walpost.quiet", "key")],
            &rows,
            &[commit(30)],
        ];
        let counter = EventCounter::new(decoder(""), Some(Lsn::new(20)), false);
        let (contents, visited) = count_all(counter, &changes.concat());
        assert_eq!(contents.rows, BTreeMap::from([(OUTBOX, 1), (OTHER, 1)]));
        assert_eq!(visited, [OUTBOX, OTHER]);
    }
}
