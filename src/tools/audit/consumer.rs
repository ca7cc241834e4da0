//! `walpost audit --consumer`: compares the records of a period with what a consumer has stored. It only reads.
//!
//! The topics' ends and the positions are read first. A position commits together with all that settles the records before
//! it, so no later read lacks their evidence, although the consumer runs. Then each pass takes the records that fit into memory:
//!
//! 1. It reads the topics, and keeps a sighting of each record.
//! 2. It scans the inbox or the handler's table, and then the dead letters. That proves nearly all events.
//! 3. It reads the records of the other events again, and looks them up in batches. Only this step calls an event missing.

use std::{path::PathBuf, time::Duration};

use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::{
    fault_file::FaultFile,
    gather::{
        consumer_topics::{ConsumerTopic, read_failures},
        pass_rows::PassRows,
        table::APPLICATION,
        topic_reads::length,
        window::{Window, default_start},
    },
    judge::{
        event::{PackedOption, TopicIndex},
        sightings::{
            BYTES_PER_RECORD, OpenEvent, Place, ProofSource, Sighting, Sightings, Standing,
        },
    },
    pass::count_record,
    report::consumer::{ConsumerReport, Tally},
    run::KAFKA_TIMEOUT,
    table::Options,
};
use crate::{
    base::error::Exit,
    config::Config,
    consume::{
        check::prerequisites::{check_schema, require_columns},
        consumer::{TableMode, Target},
        core::{
            ConsumerRecord,
            effect::{Doubt, Effect, EventEvidence, LaterRecords, effect},
            identity::may_equal,
        },
        source::{
            kafka::history::{BATCH_BYTES, BATCH_RECORDS, EventReader, wait},
            topic_set::TopicSet,
        },
        store::audit::AuditStore,
    },
    kafka::{Ranges, Scan, TopicClient},
    os::{env::Env, shutdown::Shutdown},
    postgres::client::{conninfo::ConnInfo, settings::CONSUMER_OPTIONS, sql},
    stop,
    tools::progress::ShowsProgress,
};

/// The most offsets that one scan of the inbox looks for.
const OFFSETS_AT_ONCE: usize = 200_000;

/// A lookup takes about as long as a scan of this many rows, so a scan of the handler's table goes no further for each record.
const ROWS_PER_LOOKUP: u64 = 20;

/// The scan of the inbox begins this much before the period, because the clocks of producer and database may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// Audits all topics of consumer `NAME`, or the one of `NAME:TOPIC`. Each missing event is also written to `fault_file`.
pub async fn audit_consumer(
    config: &Config,
    env: &Env,
    name: &str,
    options: Options,
    fault_file: Option<PathBuf>,
    progress: &mut dyn ShowsProgress,
) -> anyhow::Result<ConsumerReport> {
    let set = TopicSet::named(config, Some(name))?;
    let template = set.template();
    if template.queue.is_some() {
        let why = "a queue of RabbitMQ cannot be read without consuming it";
        let fix = "`walpost find` tells what the consumer has done with one event";
        return Err(stop!(Exit::Usage, "cannot audit consumer {name}: {why}. {fix}").into());
    }
    require_columns(template)?;
    let (from, to) = match options.window {
        Some(Window::Times { from, to }) => (from, to),
        _ => (default_start(), None),
    };
    let window = Window::Times { from, to };
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let mut faults = FaultFile::create(fault_file)?;
    let shutdown = Shutdown::on_signals()?;
    let stop = &shutdown.requested;
    let mut scan = Scan::open(config, "walpost-audit", KAFKA_TIMEOUT, stop.clone())?;
    let work = async {
        // The session has the consumer's `search_path`, so that keys are compared by the same operators.
        let (client, _socket_task) =
            sql::connect_to_abort(&info, APPLICATION, CONSUMER_OPTIONS).await?;
        check_schema(&client, &info.database).await?;
        let kafka = TopicClient::new(&config.kafka, "audit");
        let mut consumers = set.listed();
        if set.has_pattern() {
            consumers.extend(set.discover(&kafka).await?);
        }
        let from_ms = window.start_ms().unwrap_or_default();
        let topics =
            ConsumerTopic::read_all(&client, &kafka, &mut scan, consumers, from_ms).await?;
        let mut audit = ConsumerAudit {
            store: AuditStore::open(client, template).await?,
            source: match &template.target {
                Target::Table(table) if table.mode == TableMode::State => {
                    ProofSource::TableOfStates
                }
                Target::Table(_) => ProofSource::TableOfEvents,
                Target::Function(_) | Target::Service => ProofSource::Inbox,
            },
            tally: Tally::new(&topics, options.examples),
            topics: &topics,
            window,
            stop,
            progress: &mut *progress,
            faults: &mut faults,
        };
        let mut reader = EventReader::new(&mut scan, stop.clone());
        let most = (options.memory_bytes / BYTES_PER_RECORD as u64).min(u32::MAX.into());
        let mut next_pass = Some(0);
        while let Some(first_hash) = next_pass {
            next_pass = audit
                .run_pass(&mut reader, first_hash, most as usize)
                .await?;
        }
        let tally = audit.tally;
        anyhow::Ok(tally.into_report(name, window, topics))
    };
    let outcome = shutdown.until_requested(work).await;
    progress.end();
    faults.flush()?;
    // A signal ends the reading of Kafka as a failure does.
    let outcome = outcome.filter(|_| !stop.is_cancelled());
    outcome.ok_or_else(|| stop!(Exit::Grace, "interrupted: the audit has no result"))?
}

struct ConsumerAudit<'a> {
    store: AuditStore,
    source: ProofSource,
    topics: &'a [ConsumerTopic],
    window: Window,
    tally: Tally,
    stop: &'a CancellationToken,
    progress: &'a mut dyn ShowsProgress,
    faults: &'a mut FaultFile,
}

/// Records that wait for their lookup, each with the index of its topic, and the time of
/// the inbox's entry at its place.
type Batch = Vec<(usize, ConsumerRecord, LaterRecords, PackedOption)>;

impl ConsumerAudit<'_> {
    /// Audits at most `most` records whose hash is `first_hash` or higher. Returns the first hash of the next pass, if one is needed.
    async fn run_pass(
        &mut self,
        reader: &mut EventReader<'_>,
        first_hash: u64,
        most: usize,
    ) -> anyhow::Result<Option<u64>> {
        let pass = self.read_sightings(reader, first_hash, most)?;
        let next_pass = pass.next_pass();
        let mut sightings = Sightings::new(pass.into_events());
        self.add_proofs(&mut sightings).await?;
        let open = sightings.settle(|topic, effect| self.tally.count(topic.into(), effect));
        if !open.is_empty() {
            self.decide_open_events(reader, &open).await?;
        }
        self.tally.end_pass();
        Ok(next_pass)
    }

    fn read_sightings(
        &mut self,
        reader: &mut EventReader<'_>,
        first_hash: u64,
        most: usize,
    ) -> anyhow::Result<PassRows<Sighting>> {
        let (topics, source) = (self.topics, self.source);
        let ranges = Vec::from_iter(topics.iter().map(|it| it.ranges.clone()));
        let total: u64 = ranges.iter().map(length).sum();
        let mut pass = PassRows::new(first_hash, most, total as usize);
        self.progress
            .begin(total, "records", "reading the topics")?;
        let end_ms = self.window.end_ms().unwrap_or(i64::MAX);
        let mut done = 0;
        let reads = reader.read(
            &Vec::from_iter(topics.iter().map(|it| &it.consumer)),
            ranges,
            |index, record| {
                count_record(&mut done, self.progress);
                if record.timestamp() < end_ms {
                    return Some(topics[index].standing(record.partition(), record.offset()));
                }
                (source == ProofSource::TableOfStates).then_some(Standing::AfterPeriod)
            },
            |index, standing, record| {
                if standing != Standing::AfterPeriod {
                    self.tally.count_record(index);
                }
                let fits_table =
                    may_equal(record.scope.as_ref(), topics[index].table_scope.as_ref());
                let sighting =
                    Sighting::new(source, index as TopicIndex, record, standing, fits_table);
                if pass.wants(sighting) {
                    pass.add(sighting);
                }
                Ok(())
            },
        )?;
        self.tally.add_failures(read_failures(topics, reads));
        Ok(pass)
    }

    async fn add_proofs(&self, sightings: &mut Sightings) -> anyhow::Result<()> {
        let passed = sightings.count_passed(self.topics.len());
        if self.source != ProofSource::Inbox {
            let most = (passed.iter().sum::<u64>() * ROWS_PER_LOOKUP).cast_signed();
            self.store
                .scan_table(most, |value, version| sightings.add_row(value, version))
                .await?;
        }
        let from_ms =
            self.window.start_ms().unwrap_or_default().max(0) - CLOCK_SKEW.as_millis() as i64;
        for (index, topic) in self
            .topics
            .iter()
            .enumerate()
            .filter(|(index, _)| passed[*index] > 0)
        {
            let name = &topic.consumer.name;
            if self.source == ProofSource::Inbox {
                let scan = self.store.scan_inbox(name, from_ms, |it| {
                    sightings.add_entry(
                        index as TopicIndex,
                        it.name,
                        it.scope,
                        it.key_hash,
                        it.at_ms,
                    );
                });
                scan.await?;
            }
            self.store
                .scan_letters(name, |id, key| sightings.add_letter(id, key))
                .await?;
        }
        Ok(())
    }

    /// Returns for each of `open` the time of the entry that a record at its place has made in the inbox, under any name.
    async fn read_entry_times(&self, open: &[OpenEvent]) -> anyhow::Result<Vec<PackedOption>> {
        let mut times = vec![PackedOption::new(None); open.len()];
        if self.source != ProofSource::Inbox {
            return Ok(times);
        }
        let of_topics = open.chunk_by(|a, b| a.place.topic == b.place.topic);
        for some in of_topics.flat_map(|it| it.chunks(OFFSETS_AT_ONCE)) {
            let topic = some[0].place.topic;
            let name = &self.topics[usize::from(topic)].consumer.name;
            let offsets = some.iter().map(|it| it.place.offset).collect();
            let scan = self
                .store
                .scan_inbox_at(name, offsets, |partition, offset, at_ms| {
                    let place = Place {
                        topic,
                        partition,
                        offset,
                    };
                    if let Ok(index) = open.binary_search_by_key(&place, |it| it.place) {
                        // Of a former topic's entry and a new one, this keeps the new one.
                        times[index] = times[index].max(PackedOption::new(Some(at_ms)));
                    }
                });
            scan.await?;
        }
        Ok(times)
    }

    /// `open` is sorted by place.
    async fn decide_open_events(
        &mut self,
        reader: &mut EventReader<'_>,
        open: &[OpenEvent],
    ) -> anyhow::Result<()> {
        let topics = self.topics;
        let mut ranges = vec![Ranges::new(); topics.len()];
        for Place {
            topic,
            partition,
            offset,
        } in open.iter().map(|it| it.place)
        {
            let range = ranges[usize::from(topic)]
                .entry(partition)
                .or_insert(offset..offset);
            range.end = offset + 1;
        }
        self.progress.begin(
            open.len() as u64,
            "records",
            "looking up the events without a proof",
        )?;
        let entry_times = self.read_entry_times(open).await?;
        let mut was_read = vec![false; open.len()];
        let mut batch = Batch::new();
        let mut bytes = 0;
        let mut done = 0;
        let reads = reader.read(
            &Vec::from_iter(topics.iter().map(|it| &it.consumer)),
            ranges,
            |index, record| {
                let place = Place {
                    topic: index as TopicIndex,
                    partition: record.partition(),
                    offset: record.offset(),
                };
                open.binary_search_by_key(&place, |it| it.place).ok()
            },
            |index, at, record| {
                // Kafka's client starts a partition again if retention overtakes it.
                if std::mem::replace(&mut was_read[at], true) {
                    return Ok(());
                }
                count_record(&mut done, self.progress);
                bytes += record.size();
                batch.push((index, record.clone(), open[at].later, entry_times[at]));
                if batch.len() == BATCH_RECORDS || bytes >= BATCH_BYTES {
                    bytes = 0;
                    wait(self.stop, self.decide_batch(&mut batch))??;
                }
                Ok(())
            },
        )?;
        self.decide_batch(&mut batch).await?;
        self.tally.add_failures(read_failures(topics, reads));
        for (event, _) in open.iter().zip(was_read).filter(|(_, was_read)| !was_read) {
            self.tally.count(
                event.place.topic.into(),
                Effect::Undecided(Doubt::RecordGone),
            );
        }
        Ok(())
    }

    /// Counts and names the events of the batch, and empties it.
    async fn decide_batch(&mut self, batch: &mut Batch) -> anyhow::Result<()> {
        batch.sort_by_key(|(index, ..)| *index);
        for some in batch.chunk_by(|a, b| a.0 == b.0) {
            let index = some[0].0;
            let topic = &self.topics[index];
            let keep_ms = i64::try_from(topic.consumer.keep.as_millis()).unwrap_or(i64::MAX);
            let kept_since_ms = Timestamp::now().as_millisecond() - keep_ms;
            let records = Vec::from_iter(some.iter().map(|(_, record, ..)| record));
            let lookup = self
                .store
                .look_up(&topic.consumer, &records, |at, trace, progress| {
                    let (_, record, later, entry_time) = &some[at];
                    let effect = effect(&EventEvidence {
                        record,
                        later: *later,
                        has_entry_at_place: entry_time.get() == Some(record.at),
                        trace: &trace,
                        progress,
                        kept_since_ms,
                        table_scope: topic.table_scope.as_deref(),
                    });
                    match self.tally.add(index, record, effect) {
                        Some(missing) => self.faults.write(&missing),
                        None => Ok(()),
                    }
                });
            lookup.await?;
        }
        batch.clear();
        Ok(())
    }
}
