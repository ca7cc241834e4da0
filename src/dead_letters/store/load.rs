//! What a publisher must know of its letters before it reads the stream. Read in pages: there may be
//! any number of them, and none is skipped while operators change them.

use std::collections::{HashMap, HashSet};

use tokio_postgres::{Client, Error, Row};

use super::{Refused, Source, lsn, place};
use crate::{
    core::{
        dead_letter::{
            messages::{DeadLetterCounts, HeldKey, Loaded, Owner},
            reread::{Cause, Known, Left, Rank, WithDeadLetter},
            state::Status,
        },
        record::stored::LogPosition,
        wal::position::{Lsn, PgTime, Position},
    },
    postgres::{
        outbox::table::{RISES, UNIQUE},
        slot::{
            group::IS_OWN_LETTER,
            letter_status::{Condition, IGNORED, OPEN, statement},
        },
    },
};

/// Letters of one statement.
const PAGE: i64 = 10_000;

/// Letters that are being read, from the oldest id on.
#[derive(Debug)]
pub struct Loading {
    /// Where the stream is read from.
    confirmed: Lsn,
    after: i64,
    is_done: bool,
    /// By outbox table, topic and key.
    keys: HashMap<(String, String, Vec<u8>), HeldKey>,
    closed_topics: HashMap<String, u64>,
    known: HashSet<Position>,
    counts: DeadLetterCounts,
    durable: Lsn,
    repeats_to: Option<Lsn>,
    with_letter: WithDeadLetter,
    /// Once only the events are left to be read: the tables whose rows `order_by` tells apart.
    ordered: Option<Vec<String>>,
}

impl Loading {
    pub fn from(confirmed: Lsn, repeats_to: Option<Lsn>) -> Self {
        Loading {
            confirmed,
            repeats_to,
            with_letter: WithDeadLetter::default(),
            ordered: None,
            after: 0,
            is_done: false,
            keys: HashMap::new(),
            closed_topics: HashMap::new(),
            known: HashSet::new(),
            counts: DeadLetterCounts::default(),
            durable: Lsn::ZERO,
        }
    }

    /// Letters that have all this in common; how many.
    fn add(&mut self, row: &Row, this_generation: i32) -> Result<usize, Error> {
        let (outbox, topic): (&str, &str) = (row.try_get(0)?, row.try_get(1)?);
        let (generation, status): (Option<i32>, Status) = (row.try_get(2)?, row.try_get(3)?);
        let holds = status == Status::Held || row.try_get(4)?;
        let keys: Vec<Option<&[u8]>> = row.try_get(7)?;
        let commits: Vec<Option<i64>> = row.try_get(8)?;
        let ordinals: Vec<Option<i32>> = row.try_get(9)?;
        let orders: Vec<Option<&str>> = row.try_get(10)?;
        let count = keys.len();
        self.counts = self.counts.plus(status, count as u64);
        if row.try_get(5)? {
            *self.closed_topics.entry(topic.to_owned()).or_default() += count as u64;
        }
        let places = commits.into_iter().zip(ordinals);
        for ((key, (commit, ordinal)), order_by) in keys.into_iter().zip(places).zip(orders) {
            let (Some(generation), Some(commit), Some(ordinal)) = (generation, commit, ordinal)
            else {
                continue;
            };
            let position = Position {
                commit: Lsn::new(commit.cast_unsigned()),
                ordinal: ordinal.cast_unsigned(),
            };
            if generation == this_generation && position.commit >= self.confirmed {
                self.known.insert(position);
            }
            let Some(key) = key else { continue };
            let first = Cause {
                place: LogPosition {
                    generation,
                    position,
                },
                rank: order_by.map(|value| Rank {
                    outbox: outbox.into(),
                    value: value.into(),
                }),
            };
            let (outbox, topic, key) = (outbox.to_owned(), topic.to_owned(), key.to_vec());
            let of = (outbox.clone(), topic.clone(), key.clone());
            let held = self.keys.entry(of).or_insert_with(|| HeldKey {
                outbox,
                topic,
                key,
                first: first.clone(),
                letters: 0,
                holds: false,
            });
            if !held.first.precedes(first.place, first.rank.as_ref()) {
                held.first = first;
            }
            held.letters += 1;
            held.holds |= holds;
        }
        Ok(count)
    }

    /// No page is left.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    pub fn end(self) -> Loaded {
        Loaded {
            keys: self.keys.into_values().collect(),
            known: self.known,
            closed_topics: self.closed_topics.into_iter().collect(),
            counts: self.counts,
            durable: self.durable,
            repeats_to: self.repeats_to,
            with_letter: self.with_letter,
        }
    }
}

/// All pages one after the other.
pub async fn load(
    client: &Client,
    owner: &Owner,
    sources: &[Source],
    confirmed: Lsn,
    repeats_to: Option<Lsn>,
) -> Result<Loaded, Refused> {
    let mut loading = Loading::from(confirmed, repeats_to);
    while !loading.is_done() {
        load_page(client, owner, sources, &mut loading).await?;
    }
    Ok(loading.end())
}

/// Reads the next page.
pub async fn load_page(
    client: &Client,
    owner: &Owner,
    sources: &[Source],
    loading: &mut Loading,
) -> Result<(), Refused> {
    if let Some(ordered) = loading.ordered.take() {
        load_events(client, owner, &ordered, loading).await?;
        loading.ordered = Some(ordered);
        return Ok(());
    }
    // What letters have in common is sent once: the line may be slow.
    let text = statement!(
        "SELECT outbox, topic, life, status, held_behind IS NOT NULL, error_class IS NOT DISTINCT FROM 'setup', pg_catalog.max(id),
           pg_catalog.array_agg(key), pg_catalog.array_agg((position_lsn - '0/0'::pg_catalog.pg_lsn)::bigint), pg_catalog.array_agg(position_ordinal),
           pg_catalog.array_agg(order_by)
         FROM (SELECT * FROM walpost.dead_letter WHERE slot = $1 AND {OPEN} AND id > $2 ORDER BY id LIMIT $3) page GROUP BY 1, 2, 3, 4, 5, 6"
    );
    let rows = client
        .query(text, &[&owner.slot, &loading.after, &PAGE])
        .await?;
    let mut read = 0;
    for row in &rows {
        loading.after = loading.after.max(row.try_get(6)?);
        read += loading.add(row, owner.generation)?;
    }
    if read == PAGE as usize {
        return Ok(());
    }
    let ignored = statement!(
        "SELECT position_lsn::text, position_ordinal FROM walpost.dead_letter
        WHERE slot = $1 AND life = $2 AND position_lsn >= $3::text::pg_catalog.pg_lsn AND {IGNORED}"
    );
    let confirmed = loading.confirmed.to_string();
    let values: &[&(dyn tokio_postgres::types::ToSql + Sync)] =
        &[&owner.slot, &owner.generation, &confirmed];
    for row in client.query(ignored, values).await? {
        let at = place(Some(owner.generation), row.try_get(0)?, row.try_get(1)?);
        loading.known.extend(at.map(|at| at.position));
    }
    let text = "SELECT pg_catalog.pg_current_wal_insert_lsn()::text";
    let row = client.query_one(text, &[]).await?;
    loading.durable = lsn(row.try_get(0)?).unwrap_or(Lsn::ZERO);
    loading.after = 0;
    loading.ordered = Some(ordered(client, sources).await?);
    let has_others = statement!(
        "SELECT EXISTS (SELECT FROM walpost.dead_letter d
           WHERE slot <> $1 AND position_lsn >= $2::text::pg_catalog.pg_lsn AND {IGNORED} AND {IS_OWN_LETTER})"
    );
    let row = client
        .query_one(has_others, &[&owner.slot, &confirmed])
        .await?;
    loading.is_done = loading.repeats_to.is_none() && !row.try_get::<_, bool>(0)?;
    Ok(())
}

/// Tables in which no two rows have the same value of `order_by`, so that it can stand for the id of an event.
async fn ordered(client: &Client, sources: &[Source]) -> Result<Vec<String>, Error> {
    let text = format!(
        "SELECT s.outbox FROM unnest($1::text[], $2::text[], $3::text[], $4::text[]) s (outbox, schema, name, order_by)
           JOIN pg_catalog.pg_namespace n ON n.nspname = s.schema JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = s.name
           JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid AND a.attname = s.order_by
         WHERE {RISES} OR {UNIQUE}"
    );
    let all = |of: fn(&Source) -> &String| sources.iter().map(of).collect::<Vec<_>>();
    let (outbox, schema) = (all(|s| &s.outbox), all(|s| &s.schema));
    let (table, order_by) = (all(|s| &s.table), all(|s| &s.order_by));
    let rows = client
        .query(&text, &[&outbox, &schema, &table, &order_by])
        .await?;
    rows.iter().map(|row| row.try_get(0)).collect()
}

/// The next page of events with open or ignored letters. One that has neither an id nor a value that stands for it
/// is not among them: its row comes once more rather than never.
///
/// An event is ignored for its table, whichever slot of the group had it. The stream has the rows of other
/// slots' letters after a change of shards, and their positions do not identify them.
async fn load_events(
    client: &Client,
    owner: &Owner,
    ordered: &[String],
    loading: &mut Loading,
) -> Result<(), Refused> {
    let page = |slots: &str, which: Condition| {
        format!(
            "(SELECT id, outbox, coalesce(event_id, CASE WHEN outbox = ANY ($4) THEN order_by END), order_by, record_ms,
                (extract(epoch FROM committed_at) * 1000000)::bigint - 946684800000000, {IGNORED},
                {IGNORED} AND EXISTS (SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = d.event_id AND id > d.id AND outbox IN (d.outbox, '') OFFSET 0) d
                  WHERE position_lsn IS NULL AND status = 'resolved' AND {IS_OWN_LETTER}) AS is_resent
              FROM walpost.dead_letter d WHERE {slots} AND {which} AND id > $2 AND position_lsn IS NOT NULL ORDER BY id LIMIT $3)"
        )
    };
    let text = format!(
        "{} UNION ALL {} ORDER BY id LIMIT $3",
        page("slot = $1 AND $5", OPEN),
        page(
            &format!(
                "($5 OR slot <> $1 AND position_lsn >= $6::text::pg_catalog.pg_lsn) AND {IS_OWN_LETTER}"
            ),
            IGNORED
        )
    );
    let (repeats, confirmed) = (loading.repeats_to.is_some(), loading.confirmed.to_string());
    let values: &[&(dyn tokio_postgres::types::ToSql + Sync)] = &[
        &owner.slot,
        &loading.after,
        &PAGE,
        &ordered,
        &repeats,
        &confirmed,
    ];
    let rows = client.query(&text, values).await?;
    for row in &rows {
        loading.after = row.try_get(0)?;
        let Some(id) = row.try_get::<_, Option<&str>>(2)? else {
            continue;
        };
        let known = Known {
            left: match row.try_get(6)? {
                true if row.try_get("is_resent")? => Left::Resent,
                true => Left::Ignored,
                false => Left::Open(loading.after),
            },
            outbox: row.try_get::<_, &str>(1)?.into(),
            order_by: row.try_get::<_, Option<&str>>(3)?.map(Into::into),
            record_ms: row.try_get(4)?,
            committed_at: row
                .try_get::<_, Option<i64>>(5)?
                .map_or_else(|| jiff::Timestamp::now().into(), PgTime::new),
        };
        loading.with_letter.add(id.as_bytes(), known);
    }
    loading.is_done = rows.len() < PAGE as usize;
    Ok(())
}
