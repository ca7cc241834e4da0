//! Reads the sources that the verdicts on some events ask for, and keeps the results in their facts. The slot and
//! each topic are read once for all events that need them. Each read gets a part of the time left.

use std::time::Instant;

use anyhow::anyhow;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    Limits,
    broker::{Broker, InTopic, wanted},
    consumers::read_inboxes,
    facts::{BrokerFailure, EventFacts, OtherShard},
    neighbours::read_neighbours,
    own_topics::own_topics,
    reused_id::{IdReuse, LostPeriod},
    row::EventRow,
    search::ExpectedRecord,
    slot::read_slot,
};
use crate::{
    config::{RECEIPTS_PREFIX, mappings},
    dead_letters::of_event::{DeadLetterOfEvent, of_event, other_shard},
    postgres::slot::horizon,
    tools::audit::{
        gather::{Database, address::CLOCK_SKEW_MS, undone::read_failovers, why_unreadable},
        judge::verdict::{Absence, Source, Verdict, verdict},
    },
};

pub struct Sources<'a> {
    database: Database<'a>,
    limits: Limits,
    deadline: Instant,
    stop: CancellationToken,
    /// Opened by the first search, and kept for the others. The error says why no further search is tried.
    broker: Option<Result<Broker<'a>, String>>,
}

impl<'a> Sources<'a> {
    pub fn new(
        database: Database<'a>,
        limits: Limits,
        deadline: Instant,
        stop: CancellationToken,
    ) -> Sources<'a> {
        Sources {
            database,
            limits,
            deadline,
            stop,
            broker: None,
        }
    }

    /// Reads until each event has its verdict, which asks for each source at most once. Several events must have one
    /// key and a row each, and those of a table must be sorted newest first.
    pub async fn judge(&mut self, events: &mut [EventFacts]) -> anyhow::Result<Vec<Verdict>> {
        // A consumer's database says nothing about the failovers of the publisher's.
        let config = self.database.config;
        if !config.outbox.is_empty() && why_unreadable(config).is_none() {
            let failovers = read_failovers(self.database).await.unwrap_or_else(|error| {
                warn!("cannot tell whether a failover has undone the event: {error:#}");
                None
            });
            for facts in events.iter_mut() {
                facts.failovers.clone_from(&failovers);
            }
        }
        loop {
            let verdicts = Vec::from_iter(events.iter().map(|facts| verdict(&facts.evidence())));
            let Some(source) = verdicts.iter().filter_map(|it| it.err()).min() else {
                let verdicts = Vec::from_iter(verdicts.into_iter().flatten());
                self.read_id_reuse(events, &verdicts).await?;
                return Ok(verdicts);
            };
            let asking = events.iter_mut().zip(verdicts);
            let asking = asking.filter(|(_, verdict)| *verdict == Err(source));
            let mut asking = Vec::from_iter(asking.map(|(facts, _)| facts));
            self.read(source, &mut asking).await?;
            for facts in asking {
                facts.sources_read.push(source);
            }
        }
    }

    /// A failure of the database is an error. One of the broker is a fact, after which it is not asked again.
    async fn read(&mut self, source: Source, events: &mut [&mut EventFacts]) -> anyhow::Result<()> {
        let database = self.database;
        let own_slot = &database.config.postgres.slot;
        let has_only_consumers = database.config.outbox.is_empty();
        match source {
            // Without a slot, no event waits or has a dead letter, which is what the default facts say.
            Source::DeadLetters | Source::Slot | Source::OtherShards if has_only_consumers => {}
            Source::DeadLetters => self.read_dead_letters(events).await?,
            Source::LikelyRecords => {
                for of_topic in by_topic(events) {
                    self.read_likely_records(of_topic).await?;
                }
            }
            Source::Slot => {
                read_slot(database, events, self.deadline_after(0.5)).await?;
                // Only a read after the slot's copy has the dead letters of all rows that it has passed.
                self.read_dead_letters(events).await?;
            }
            Source::WholeTopic => {
                let mut topics = by_topic(events);
                while let Some(of_topic) = topics.pop() {
                    let deadline = self.deadline_after(1.0 / (topics.len() + 1) as f64);
                    self.read_whole_topic(of_topic, deadline).await?;
                }
            }
            Source::Consumers => {
                for facts in events {
                    let inboxes = read_inboxes(database, facts, &facts.spellings).await?;
                    facts.consumer = inboxes.into_iter().find(|inbox| inbox.stored.is_some());
                }
            }
            Source::OtherShards => {
                for facts in events {
                    if let Some(slot) =
                        other_shard(database.client, own_slot, &facts.spellings).await?
                        && let Some(dead_letter) = self.dead_letter(&slot, facts).await?
                    {
                        facts.other_shard = Some(OtherShard { slot, dead_letter });
                    }
                }
            }
        }
        Ok(())
    }

    async fn read_dead_letters(&self, events: &mut [&mut EventFacts]) -> anyhow::Result<()> {
        let own_slot = &self.database.config.postgres.slot;
        for facts in events {
            facts.dead_letter = self.dead_letter(own_slot, facts).await?;
        }
        Ok(())
    }

    async fn dead_letter(
        &self,
        slot: &str,
        facts: &EventFacts,
    ) -> anyhow::Result<Option<DeadLetterOfEvent>> {
        let outbox = facts.names().outbox;
        of_event(
            self.database.client,
            slot,
            outbox.as_deref(),
            &facts.spellings,
        )
        .await
    }

    async fn read_likely_records(&mut self, events: &mut [&mut EventFacts]) -> anyhow::Result<()> {
        let mut expected = Vec::new();
        for facts in events.iter() {
            expected.push(match (&facts.tables.row, &facts.dead_letter) {
                (Some(row), _) => ExpectedRecord {
                    time_ms: self.time_ms(row).await?,
                    ..row.expected.clone()
                },
                (None, Some(it)) => ExpectedRecord {
                    key: it.key.clone(),
                    is_key_encoded: false,
                    partition: it.partition,
                    time_ms: it.record_ms,
                    skew_ms: CLOCK_SKEW_MS,
                },
                (None, None) => return Ok(()),
            });
        }
        let Some(topic) = events[0].names().topic else {
            return Ok(());
        };
        let Some(mut broker) = self.take_broker(Source::LikelyRecords, events) else {
            return Ok(());
        };
        // Without a row, no other search follows.
        let has_rows = events[0].tables.row.is_some();
        let deadline = self.deadline_after(if has_rows { 0.5 } else { 1.0 });
        let wanted = wanted(self.database.config, events)?;
        let likely = broker.search_likely(&topic, &wanted, &expected, deadline);
        for (facts, partition) in events.iter_mut().zip(likely.partitions) {
            facts.expected_partition = partition.filter(|_| has_rows);
        }
        let records = self.end_search(broker, Source::LikelyRecords, events, likely.records);
        for (facts, record) in events.iter_mut().zip(records) {
            facts.record = record;
        }
        Ok(())
    }

    /// Searches the topic of the rows, or all topics if there is no row.
    async fn read_whole_topic(
        &mut self,
        events: &mut [&mut EventFacts],
        deadline: Instant,
    ) -> anyhow::Result<()> {
        let topic = events[0].names().topic;
        // A row that gives no valid topic cannot have a record.
        let has_invalid_topic = events[0].tables.row.is_some() && topic.is_none();
        let without_search = if has_invalid_topic {
            Absence::NeverArrived
        } else if why_unreadable(self.database.config).is_some() {
            Absence::QueueNotSearchable
        } else {
            Absence::TopicUnreadable
        };
        for facts in events.iter_mut() {
            facts.absence = Some(without_search);
        }
        if has_invalid_topic {
            return Ok(());
        }
        let Some(mut broker) = self.take_broker(Source::WholeTopic, events) else {
            return Ok(());
        };
        let wanted = wanted(self.database.config, events)?;
        let rows = Vec::from_iter(events.iter().filter_map(|facts| facts.tables.row.as_ref()));
        let mut have_later_rows = Vec::new();
        let searched = if let Some((oldest, topic)) = rows.last().zip(topic) {
            let time_ms = self.time_ms(oldest).await?;
            let until = part_of(deadline, 0.25);
            let around =
                read_neighbours(self.database, &rows, oldest, broker.partitioner(), until).await?;
            have_later_rows.extend(
                around
                    .wanted
                    .iter()
                    .map(|it| around.may_have_later_row_of_key(it)),
            );
            broker
                .search_topic(&topic, &wanted, oldest, time_ms, around, deadline)
                .await
        } else {
            match broker.topics() {
                Ok(all) => {
                    let own =
                        own_topics(self.database.config, &events[0].tables.lacking_event, all)
                            .await?;
                    broker.search_all(&own, &wanted, deadline)
                }
                Err(error) => Err(error),
            }
        };
        for (facts, may_have_later_rows) in events.iter_mut().zip(have_later_rows) {
            facts.may_have_later_rows = may_have_later_rows;
        }
        let results = self.end_search(broker, Source::WholeTopic, events, searched);
        for (facts, in_topic) in events.iter_mut().zip(results) {
            (facts.record, facts.absence) = match in_topic {
                InTopic::Found(record) => (Some(record), None),
                InTopic::Absent(absence) => (None, Some(absence)),
            };
        }
        Ok(())
    }

    /// Finds out for each event that has arrived, or still will, whether an undone one had its id.
    async fn read_id_reuse(
        &mut self,
        events: &mut [EventFacts],
        verdicts: &[Verdict],
    ) -> anyhow::Result<()> {
        let Some(failovers) = events.first().and_then(|facts| facts.failovers.clone()) else {
            return Ok(());
        };
        let Some(period) = LostPeriod::read(self.database.client, &failovers).await? else {
            return Ok(());
        };
        let asking = events.iter_mut().zip(verdicts).filter(|(facts, verdict)| {
            !matches!(
                verdict,
                Verdict::Undone | Verdict::Delayed | Verdict::NotFound
            ) && period.may_have_id_of(facts)
        });
        let mut asking = Vec::from_iter(asking.map(|(facts, _)| facts));
        for events in by_topic(&mut asking) {
            match self.search_undone(events, &period) {
                Ok(results) => {
                    for (facts, id_reuse) in events.iter_mut().zip(results) {
                        facts.id_reuse = id_reuse;
                    }
                }
                Err(error) => {
                    for facts in events {
                        facts.id_reuse = IdReuse::Unknown(format!("{error:#}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Searches all topics of the events' table, because they share its sequence. Without a row, that may be any table.
    fn search_undone(
        &mut self,
        events: &[&mut EventFacts],
        period: &LostPeriod,
    ) -> anyhow::Result<Vec<IdReuse>> {
        let config = self.database.config;
        let mappings = match &events[0].tables.row {
            Some(row) => vec![row.shape.mapping.clone()],
            None => mappings(config)?,
        };
        let deadline = self.deadline_after(0.5);
        let open = || Broker::open(self.database, self.limits, self.stop.clone());
        let broker = (self.broker).get_or_insert_with(|| open().map_err(|it| format!("{it:#}")));
        let broker = broker.as_mut().map_err(|why| anyhow!("{why}"))?;
        let mut topics = broker.topics()?;
        topics.retain(|topic| {
            // The copy of a dead letter has its event's headers, but is not the event.
            let is_copy = *topic == config.dead_letters.topic || topic.starts_with(RECEIPTS_PREFIX);
            !is_copy && mappings.iter().any(|it| it.route.may_choose(topic))
        });
        let wanted = wanted(config, events)?;
        let from_ms = period.start_ms(events[0]);
        broker.search_undone(&topics, &wanted, from_ms, period.before_ms, deadline)
    }

    /// Returns the row's time. Without one, its record has that of its commit, which follows a horizon.
    async fn time_ms(&self, row: &EventRow) -> anyhow::Result<Option<i64>> {
        if row.expected.time_ms.is_some() {
            return Ok(row.expected.time_ms);
        }
        let horizon = horizon::written_before(self.database.client, row.facts.xid).await?;
        Ok(horizon.map(|horizon| horizon.at.as_millisecond()))
    }

    /// Returns the broker for a search of these events, or else notes in their facts why there is none.
    fn take_broker(
        &mut self,
        during: Source,
        events: &mut [&mut EventFacts],
    ) -> Option<Broker<'a>> {
        if events.iter().any(|facts| facts.broker_failure.is_some()) {
            return None;
        }
        let open = || Broker::open(self.database, self.limits, self.stop.clone());
        match self
            .broker
            .take()
            .unwrap_or_else(|| open().map_err(|error| format!("{error:#}")))
        {
            Ok(broker) => Some(broker),
            Err(error) => {
                note_failure(during, events, &error);
                self.broker = Some(Err(error));
                None
            }
        }
    }

    /// Returns the search's result for each event, or none after a failure. A broker that does not answer is not
    /// asked about other topics, because each would take as long.
    fn end_search<T>(
        &mut self,
        broker: Broker<'a>,
        during: Source,
        events: &mut [&mut EventFacts],
        searched: anyhow::Result<Vec<T>>,
    ) -> Vec<T> {
        let answers = broker.answers();
        self.broker = Some(Ok(broker));
        searched.unwrap_or_else(|error| {
            let error = format!("{error:#}");
            note_failure(during, events, &error);
            if !answers {
                self.broker = Some(Err(error));
            }
            Vec::new()
        })
    }

    fn deadline_after(&self, part: f64) -> Instant {
        part_of(self.deadline, part)
    }
}

/// Returns when this part of the time until `deadline` is over.
pub fn part_of(deadline: Instant, part: f64) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now).mul_f64(part)
}

/// Groups the events by table and topic, and keeps their order within each group.
fn by_topic<'s, 'e>(events: &'s mut [&'e mut EventFacts]) -> Vec<&'s mut [&'e mut EventFacts]> {
    let table_and_topic = |facts: &EventFacts| {
        let names = facts.names();
        (names.outbox, names.topic)
    };
    events.sort_by_cached_key(|facts| table_and_topic(facts));
    let groups = events.chunk_by_mut(|a, b| table_and_topic(a) == table_and_topic(b));
    groups.collect()
}

fn note_failure(during: Source, events: &mut [&mut EventFacts], error: &str) {
    for facts in events {
        let error = error.to_owned();
        facts.broker_failure = Some(BrokerFailure { during, error });
    }
}
