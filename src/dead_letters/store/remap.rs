//! Makes the open dead letters follow a changed mapping, a page at a time, before the stream is read.
//! Otherwise they would be sent to their old topics, and would hold other keys than their successors have.
//!
//! # Invariant
//!
//! A dead letter gets the mapping's fingerprint in the transaction that rewrites it, and only if it
//! follows the mapping. So a start that is interrupted leaves the rest to the next one. One that cannot
//! follow is *stranded*: it is not sent, and goes on holding its key.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use serde_json::Value;
use tokio_postgres::{
    Client, Error, Statement, Transaction,
    types::{ToSql, Type},
};
use tracing::{debug, info, warn};

use super::{
    BytesMoved, Durability, OutboxTables, StoreError, Values, begin,
    find::{in_table, is_of_table},
    giant,
    read::{StoredDeadLetter, read},
    reason,
    regroup::Regrouping,
    write::JsonColumns,
};
use crate::{
    core::{
        dead_letter::{
            messages::{DeadLetter, DeadLetterBody, SlotOwner},
            remap::{Remapped, is_misrouted, remap, remap_by_table},
        },
        record::{
            REWORKED,
            relations::Relations,
            row::Origin,
            stored::{KeptRow, Raw, SourceRow, headers_from_json},
        },
    },
    postgres::client::{script::sql_file, settings},
};

/// The time for reading the rows of stranded dead letters: for one of them or a page, and for a start.
/// Without an index on the event id each one scans its table.
const LOOKUP: Duration = Duration::from_secs(3);
const ALL_LOOKUPS: Duration = Duration::from_secs(20);

/// The most dead letters and bytes of one transaction. A larger dead letter goes alone.
const PAGE: i64 = 500;
const PAGE_BYTES: i64 = 4 << 20;

/// A dead letter that was mapped again.
struct RemappedDeadLetter {
    letter: DeadLetter,
    source: SourceRow,
    remapped: Remapped,
}

/// The progress of one pass over the dead letters.
#[derive(Debug)]
pub struct Remapping {
    tables: Vec<String>,
    fingerprints: Vec<i64>,
    /// Topics that the mapping no longer gives their records. Other records without a row are not read.
    moving: Vec<String>,
    /// The id after which the next page begins; `None` at the end.
    after: Option<i64>,
    /// Follows the last page.
    regrouping: Option<Regrouping>,
    lookup_time: Duration,
    stranded: u64,
}

impl Remapping {
    /// Finds out whether there is anything to do.
    pub async fn begin(
        client: &Client,
        owner: &SlotOwner,
        relations: &Relations,
    ) -> Result<Self, StoreError> {
        let mappings = relations.mappings();
        let (tables, fingerprints): (Vec<_>, Vec<_>) = mappings
            .map(|it| (it.table.to_string(), it.fingerprint))
            .unzip();
        let text = sql_file!("dead_letters/remap_survey");
        let values: Values = &[
            (&owner.slot, Type::TEXT),
            (&tables, Type::TEXT_ARRAY),
            (&fingerprints, Type::INT8_ARRAY),
        ];
        let (mut moving, mut letters) = (Vec::new(), 0);
        for row in client.query_typed(text, values).await? {
            if !row.try_get::<_, bool>("has_row")? {
                let topic: String = row.try_get("topic")?;
                let headers: Option<Value> = row.try_get("headers")?;
                let headers = headers_from_json(&headers.unwrap_or_default()).unwrap_or_default();
                let mapping = relations.mapping_of(row.try_get("outbox")?);
                if !mapping.is_some_and(|mapping| is_misrouted(mapping, &topic, &headers)) {
                    continue;
                }
                moving.push(topic);
            }
            letters += row.try_get::<_, i64>("count")?;
        }
        if letters > 0 {
            info!(
                letters,
                "mapping open dead letters again, with the present configuration"
            );
        }
        Ok(Remapping {
            tables,
            fingerprints,
            moving,
            after: (letters > 0).then_some(0),
            regrouping: (letters > 0).then(Regrouping::default),
            lookup_time: Duration::ZERO,
            stranded: 0,
        })
    }

    pub fn is_done(&self) -> bool {
        self.regrouping.as_ref().is_none_or(Regrouping::is_done)
    }

    /// Rewrites the next page. `ascii`: the database may have no character for what records say.
    pub async fn next_page(
        &mut self,
        client: &mut Client,
        owner: &SlotOwner,
        tables: OutboxTables<'_>,
        relations: &Relations,
        ascii: bool,
        moved: &BytesMoved,
    ) -> Result<(), StoreError> {
        if let (None, Some(regrouping)) = (self.after, &mut self.regrouping) {
            return regrouping.next_page(client, owner).await;
        }
        let lookups_end = self.lookup_time + LOOKUP;
        let mut page = Vec::new();
        let mut bytes = 0;
        for stored in self.read_page(client, owner, moved).await? {
            let (mut letter, mut source) = stored.into_parts(&*client, moved).await?;
            let mut remapped = remap(relations, &mut letter, &mut source);
            if source.obstacle().is_some()
                && let Some(row) = self.look_up(client, tables, &letter, moved).await?
            {
                remapped = remap_by_table(relations, &mut letter, &mut source, &row);
            }
            self.stranded += u64::from(source.obstacle().is_some());
            bytes += letter.body.weight() + source.weight() as u64;
            page.push(RemappedDeadLetter {
                letter,
                source,
                remapped,
            });
            if self.lookup_time > lookups_end {
                break;
            }
        }
        self.after = page.last().map(|changed| changed.letter.id);
        if page.is_empty() && self.stranded > 0 {
            warn!(
                letters = self.stranded,
                "dead letters cannot follow the present mapping, and the events behind them keep waiting: give all their ids to `walpost dead-letters resend`"
            );
        }
        let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
        moved.allow(&transaction, bytes).await?;
        let statement = transaction
            .prepare_typed(
                sql_file!("dead_letters/readdress"),
                &[Type::INT8, Type::TEXT, Type::BYTEA],
            )
            .await?;
        let mut updates = Vec::new();
        for changed in page {
            updates.push(update(&transaction, &statement, relations, changed, ascii));
        }
        try_join_all(updates).await?;
        Ok(transaction.commit().await?)
    }

    async fn read_page(
        &self,
        client: &mut Client,
        owner: &SlotOwner,
        moved: &BytesMoved,
    ) -> Result<Vec<StoredDeadLetter>, StoreError> {
        let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
        moved.allow(&transaction, 4 * PAGE_BYTES as u64).await?;
        let values: Values = &[
            (&owner.slot, Type::TEXT),
            (&self.tables, Type::TEXT_ARRAY),
            (&self.fingerprints, Type::INT8_ARRAY),
            (&self.moving, Type::TEXT_ARRAY),
            (&self.after, Type::INT8),
            (&PAGE, Type::INT8),
            (&PAGE_BYTES, Type::INT8),
        ];
        let rows = transaction
            .query_typed(sql_file!("dead_letters/remap_page"), values)
            .await?;
        let ids = rows.iter().map(|row| row.try_get("id"));
        let page = read(&transaction, &ids.collect::<Result<Vec<_>, _>>()?, true).await?;
        transaction.commit().await?;
        Ok(page)
    }

    /// Returns the event's row, if its table has it and there is time and memory to read it.
    async fn look_up(
        &mut self,
        client: &Client,
        tables: OutboxTables<'_>,
        letter: &DeadLetter,
        moved: &BytesMoved,
    ) -> Result<Option<KeptRow>, Error> {
        let source = tables
            .sources
            .iter()
            .find(|source| source.outbox == letter.outbox);
        let id_column = source.and_then(|source| source.event_id.as_ref());
        let (Some(source), Some(id_column), Some(event)) = (source, id_column, &letter.event_id)
        else {
            return Ok(None);
        };
        let may_be_huge = matches!(letter.body, DeadLetterBody::Broken(_))
            || letter.body.weight() > REWORKED as u64;
        if may_be_huge || self.lookup_time > ALL_LOOKUPS {
            return Ok(None);
        }
        let began = Instant::now();
        client
            .batch_execute(&settings::statement_timeout(LOOKUP))
            .await?;
        let found = in_table(client, tables.info, source, id_column, event).await;
        client
            .batch_execute(&settings::statement_timeout(moved.statement_timeout()))
            .await?;
        self.lookup_time += began.elapsed();
        match found {
            Ok(Some(DeadLetterBody::Row { row, .. })) => Ok(Some(row)),
            Ok(_) => Ok(None),
            Err(error) if is_of_table(&error) => {
                debug!(
                    id = letter.id,
                    "cannot read the row of a dead letter: {}",
                    reason(&error)
                );
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

async fn update(
    transaction: &Transaction<'_>,
    readdress: &Statement,
    relations: &Relations,
    changed: RemappedDeadLetter,
    ascii: bool,
) -> Result<(), Error> {
    let RemappedDeadLetter {
        letter,
        source,
        remapped,
    } = changed;
    let mapping = relations
        .mapping_of(&letter.outbox)
        .filter(|_| remapped.follows);
    let mapped_by = mapping.map(|it| it.fingerprint);
    let source = (source != SourceRow::default()).then(|| source.to_json(ascii));
    let values: &[&(dyn ToSql + Sync)] =
        &[&letter.id, &letter.topic, &letter.key, &mapped_by, &source];
    transaction.execute(readdress, values).await?;
    if remapped.is_rewritten {
        write_body(transaction, letter.id, letter.body, ascii).await?;
    }
    Ok(())
}

async fn write_body(
    transaction: &Transaction<'_>,
    id: i64,
    body: DeadLetterBody,
    ascii: bool,
) -> Result<(), Error> {
    let (json, payload, timestamp, partition) = match body {
        DeadLetterBody::StoredRecord(record) => (
            JsonColumns::of_record(&record, ascii),
            record.payload,
            Some(record.timestamp),
            record.partition,
        ),
        DeadLetterBody::Row { row, origin } => {
            let raw = Raw::of(&row.names, &Bytes::from(row.tuple));
            let reread = match origin {
                Origin::TableDeadLetter(reread) => Some(reread),
                _ => None,
            };
            (
                JsonColumns::of_row(Some(&raw), reread, ascii),
                raw.long,
                None,
                None,
            )
        }
        DeadLetterBody::Stranded(_) | DeadLetterBody::Broken(_) => return Ok(()),
    };
    let text = "UPDATE walpost.dead_letter SET headers = $2, raw = $3, payload = $4, record_ms = $5, partition = $6 WHERE id = $1";
    let values: Values = &[
        (&id, Type::INT8),
        (&json.headers, Type::JSONB),
        (&json.raw, Type::JSONB),
        (&giant::beside(payload.as_deref()), Type::BYTEA),
        (&timestamp, Type::INT8),
        (&partition, Type::INT4),
    ];
    transaction.execute_typed(text, values).await?;
    giant::add(transaction, id, payload.as_deref()).await
}
