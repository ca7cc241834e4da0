//! Loads what a publisher must know of its dead letters before it reads the stream: the held keys, and
//! the rows that come again although they already have a dead letter.
//!
//! There can be any number of dead letters, so they are read in pages, by id.
//!
//! # Invariant
//!
//! No open dead letter is missed while operators change them. Otherwise later events of its key would
//! overtake it.

use std::collections::{HashMap, HashSet};

use tokio_postgres::{Client, Error, Row, error::SqlState, types::Type};

use super::{OutboxSource, Values, position_of, wal_end};
use crate::{
    core::{
        dead_letter::{
            messages::{DeadLetterCounts, HeldKey, LoadedDeadLetters, SlotOwner},
            reread::{Cause, EventsWithDeadLetter, KnownEvent, Rank, StandIn},
            state::Status,
        },
        record::stored::LogPosition,
        wal::position::{Lsn, PgTime, Position},
    },
    postgres::client::script::sql_file,
};

/// The dead letters that one statement reads.
const PAGE: i64 = 10_000;

/// Limits the search of the resolved dead letters, which delays each start.
const RESOLVED_WITHIN: &str = "SET LOCAL statement_timeout = '1s'";

#[derive(Debug)]
enum LoadPhase {
    OpenDeadLetters,
    /// Has the tables in which `order_by` can stand for an event's id.
    Events(Vec<String>),
    Done,
}

/// Open dead letters with the same table, topic, generation and status. Each list has an entry for each.
struct DeadLetterGroup<'a> {
    outbox: &'a str,
    topic: &'a str,
    generation: Option<i32>,
    status: Status,
    /// They wait behind another dead letter.
    is_behind: bool,
    /// They wait for their topic.
    is_of_setup: bool,
    last_id: i64,
    keys: Vec<Option<&'a [u8]>>,
    commits: Vec<Option<i64>>,
    ordinals: Vec<Option<i32>>,
    orders: Vec<Option<&'a str>>,
}

impl<'a> DeadLetterGroup<'a> {
    fn of(row: &'a Row) -> Result<Self, Error> {
        Ok(DeadLetterGroup {
            outbox: row.try_get("outbox")?,
            topic: row.try_get("topic")?,
            generation: row.try_get("life")?,
            status: row.try_get("status")?,
            is_behind: row.try_get("is_behind")?,
            is_of_setup: row.try_get("is_of_setup")?,
            last_id: row.try_get("last_id")?,
            keys: row.try_get("keys")?,
            commits: row.try_get("commits")?,
            ordinals: row.try_get("ordinals")?,
            orders: row.try_get("orders")?,
        })
    }

    /// Returns where one of their events was committed. A resend has no position.
    fn place(&self, index: usize) -> Option<LogPosition> {
        Some(LogPosition {
            generation: self.generation?,
            position: Position {
                commit: Lsn::new(self.commits[index]?.cast_unsigned()),
                ordinal: self.ordinals[index]?.cast_unsigned(),
            },
        })
    }
}

#[derive(Debug)]
pub struct DeadLetterLoader {
    /// Only the positions of this generation name rows of the stream.
    generation: i32,
    /// Where the stream begins.
    confirmed: Lsn,
    repeats_to: Option<Lsn>,
    phase: LoadPhase,
    /// The id after which the phase's next page begins.
    after: i64,
    /// By outbox table, topic and key.
    keys: HashMap<(String, String, Vec<u8>), HeldKey>,
    closed_topics: HashMap<String, u64>,
    /// The positions in the stream whose rows have a dead letter.
    known: HashSet<Position>,
    events: EventsWithDeadLetter,
    counts: DeadLetterCounts,
    /// All that was loaded was committed before this LSN.
    durable: Lsn,
}

impl DeadLetterLoader {
    pub fn new(generation: i32, confirmed: Lsn, repeats_to: Option<Lsn>) -> Self {
        DeadLetterLoader {
            generation,
            confirmed,
            repeats_to,
            phase: LoadPhase::OpenDeadLetters,
            after: 0,
            keys: HashMap::new(),
            closed_topics: HashMap::new(),
            known: HashSet::new(),
            events: EventsWithDeadLetter::default(),
            counts: DeadLetterCounts::default(),
            durable: Lsn::ZERO,
        }
    }

    pub fn is_done(&self) -> bool {
        matches!(self.phase, LoadPhase::Done)
    }

    fn finish(self) -> LoadedDeadLetters {
        LoadedDeadLetters {
            keys: self.keys.into_values().collect(),
            known: self.known,
            resent: Vec::new(),
            closed_topics: self.closed_topics.into_iter().collect(),
            counts: self.counts,
            durable: self.durable,
            // The safe answer without a search.
            has_recently_resolved: true,
            repeats_to: self.repeats_to,
            with_letter: self.events,
        }
    }

    pub async fn next_page(
        &mut self,
        client: &Client,
        slot: &str,
        sources: &[OutboxSource],
    ) -> Result<(), Error> {
        match &self.phase {
            LoadPhase::OpenDeadLetters => {
                if self.load_open(client, slot).await? < PAGE as usize {
                    self.load_ignored(client, slot).await?;
                    self.durable = wal_end(client).await?;
                    self.after = 0;
                    self.phase = self.phase_after_positions(client, slot, sources).await?;
                }
            }
            LoadPhase::Events(ordered) => {
                let values: Values = &[
                    (&slot, Type::TEXT),
                    (&self.after, Type::INT8),
                    (&PAGE, Type::INT8),
                    (ordered, Type::TEXT_ARRAY),
                    (&self.repeats_to.is_some(), Type::BOOL),
                    (&self.confirmed.to_string(), Type::TEXT),
                ];
                let rows = client
                    .query_typed(sql_file!("dead_letters/load_events"), values)
                    .await?;
                rows.iter().try_for_each(|row| self.add_event(row))?;
                if rows.len() < PAGE as usize {
                    self.phase = LoadPhase::Done;
                }
            }
            LoadPhase::Done => {}
        }
        Ok(())
    }

    /// Loads a page of open dead letters, and returns its size.
    async fn load_open(&mut self, client: &Client, slot: &str) -> Result<usize, Error> {
        let values: Values = &[
            (&slot, Type::TEXT),
            (&self.after, Type::INT8),
            (&PAGE, Type::INT8),
        ];
        let rows = client
            .query_typed(sql_file!("dead_letters/load_open"), values)
            .await?;
        let mut size = 0;
        for row in &rows {
            let group = DeadLetterGroup::of(row)?;
            size += group.keys.len();
            self.add_group(&group, self.generation);
        }
        Ok(size)
    }

    fn add_group(&mut self, group: &DeadLetterGroup<'_>, generation: i32) {
        let count = group.keys.len() as u64;
        self.after = self.after.max(group.last_id);
        self.counts = self.counts.plus(group.status, count);
        if group.is_of_setup {
            *self.closed_topics.entry(group.topic.into()).or_default() += count;
        }
        for (index, key) in group.keys.iter().enumerate() {
            let Some(place) = group.place(index) else {
                continue;
            };
            if place.generation == generation && place.position.commit >= self.confirmed {
                self.known.insert(place.position);
            }
            let Some(key) = *key else { continue };
            let rank = group.orders[index].map(|value| Rank {
                outbox: group.outbox.into(),
                value: value.into(),
            });
            let cause = Cause { place, rank };
            let address = (group.outbox.into(), group.topic.into(), key.into());
            let held = self.keys.entry(address).or_insert_with(|| HeldKey {
                outbox: group.outbox.into(),
                topic: group.topic.into(),
                key: key.into(),
                first: cause.clone(),
                letters: 0,
                holds: false,
            });
            if !held.first.precedes(cause.place, cause.rank.as_ref()) {
                held.first = cause;
            }
            held.letters += 1;
            held.holds |= group.status == Status::Held || group.is_behind;
        }
    }

    async fn load_ignored(&mut self, client: &Client, slot: &str) -> Result<(), Error> {
        let values: Values = &[
            (&slot, Type::TEXT),
            (&self.generation, Type::INT4),
            (&self.confirmed.to_string(), Type::TEXT),
        ];
        for row in client
            .query_typed(sql_file!("dead_letters/load_ignored"), values)
            .await?
        {
            self.known.extend(position_of(&row)?.map(|it| it.position));
        }
        Ok(())
    }

    /// Finishes a publisher's load. Only a publisher waits for standbys, so only it reads the resolved
    /// dead letters.
    pub async fn finish_for_stream(
        self,
        client: &mut Client,
        owner: &SlotOwner,
    ) -> Result<LoadedDeadLetters, Error> {
        let values: Values = &[
            (&owner.slot, Type::TEXT),
            (&self.confirmed.to_string(), Type::TEXT),
        ];
        let transaction = client.transaction().await?;
        transaction.batch_execute(RESOLVED_WITHIN).await?;
        let text = sql_file!("dead_letters/has_recently_resolved");
        // Grants on single columns do not include `xmin`.
        let unanswered = [SqlState::QUERY_CANCELED, SqlState::INSUFFICIENT_PRIVILEGE];
        let has_recently_resolved = match transaction.query_typed_one(text, values).await {
            // A wrong yes only waits for the standbys.
            Err(error) if error.code().is_some_and(|code| unanswered.contains(code)) => true,
            row => row?.try_get("has_any")?,
        };
        transaction.rollback().await?;
        Ok(LoadedDeadLetters {
            has_recently_resolved,
            ..self.finish()
        })
    }

    /// Events are loaded too where positions do not identify their rows: during a repeat, and after a
    /// change of shards.
    async fn phase_after_positions(
        &self,
        client: &Client,
        slot: &str,
        sources: &[OutboxSource],
    ) -> Result<LoadPhase, Error> {
        let values: Values = &[
            (&slot, Type::TEXT),
            (&self.confirmed.to_string(), Type::TEXT),
        ];
        let text = sql_file!("dead_letters/has_ignored_of_other_slots");
        let has_others: bool = client
            .query_typed_one(text, values)
            .await?
            .try_get("has_any")?;
        if self.repeats_to.is_none() && !has_others {
            return Ok(LoadPhase::Done);
        }
        let column = |of: fn(&OutboxSource) -> &String| Vec::from_iter(sources.iter().map(of));
        let values: Values = &[
            (&column(|it| &it.outbox), Type::TEXT_ARRAY),
            (&column(|it| &it.schema), Type::TEXT_ARRAY),
            (&column(|it| &it.table), Type::TEXT_ARRAY),
            (&column(|it| &it.order_by), Type::TEXT_ARRAY),
        ];
        let text = sql_file!("dead_letters/tables_with_unique_order");
        let rows = client.query_typed(text, values).await?;
        let ordered = rows.iter().map(|row| row.try_get("outbox"));
        Ok(LoadPhase::Events(ordered.collect::<Result<_, _>>()?))
    }

    fn add_event(&mut self, row: &Row) -> Result<(), Error> {
        self.after = row.try_get("id")?;
        // An event that cannot be recognised is published once more, rather than never.
        let Some(event) = row.try_get::<_, Option<&str>>("event")? else {
            return Ok(());
        };
        let committed_micros: Option<i64> = row.try_get("committed_micros")?;
        let known = KnownEvent {
            left: match (row.try_get("is_ignored")?, row.try_get("is_resent")?) {
                (_, true) => StandIn::Resent,
                (true, _) => StandIn::Ignored,
                _ => StandIn::Open(self.after),
            },
            outbox: row.try_get::<_, &str>("outbox")?.into(),
            order_by: row.try_get::<_, Option<&str>>("order_by")?.map(Into::into),
            record_ms: row.try_get("record_ms")?,
            committed_at: committed_micros
                .map_or_else(|| jiff::Timestamp::now().into(), PgTime::new),
        };
        self.events.add(event.as_bytes(), known);
        Ok(())
    }
}

/// Loads the dead letters of all rows, for a command that only reads them. Such a command has no
/// stream, so any row may come again, as after a backfill, and no generation is its own.
pub async fn load_all(
    client: &Client,
    slot: &str,
    sources: &[OutboxSource],
) -> Result<LoadedDeadLetters, Error> {
    let mut loading = DeadLetterLoader::new(0, Lsn::ZERO, Some(Lsn::ZERO));
    while !loading.is_done() {
        loading.next_page(client, slot, sources).await?;
    }
    Ok(loading.finish())
}
