//! `walpost shadow`: compares the records that walpost would publish with those that a running connector
//! publishes. It reads a temporary copy of the connector's slot, and the topics; it writes to neither server.
//!
//! Only events wait in memory. Each round takes a batch of records and then reads the WAL to its end, so a record
//! whose event is not there by then has none. When too many events wait, the WAL is not read; records are then
//! read again later, from the last one that had an event.

mod compare;
mod report;
mod topics;
mod waiting;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use tokio::task::block_in_place;
use tracing::{info, warn};

use self::{
    compare::{Class, Difference, Rules, id_text},
    report::{Report, Summary},
    waiting::{Event, Waiting},
};
use crate::{
    base::error::{Exit, Stop},
    config::{Config, kafka::largest_record},
    core::{
        record::{
            event_time::own_time,
            mapper::Mapper,
            row::{Origin, OutboxRow},
        },
        sink::kafka::{error_code::over_client_limit, topic_settings::Limit},
    },
    debezium::shadow::topics::{Checkpoint, Found, Record, Topics},
    os::{env::Env, shutdown::Shutdown},
    postgres::{
        client::{conninfo::ConnInfo, sql},
        slot::{
            facts::{Names, SlotFacts},
            publication::{covers, create_publication},
            query::query_facts,
            tables::check_tables,
        },
    },
    registry::Source,
    stop,
    tools::slot_copy::{self, Row, SlotCopy, is_before_publication},
};

const APPLICATION: &str = "walpost:shadow";

/// Topics are read from at least this long before their first event: the connector's clock is another one.
const CLOCKS_DIFFER: Duration = Duration::from_secs(60);

/// How often to ask whether a topic has been created.
const ASK_EVERY: Duration = Duration::from_secs(2);

pub struct ShadowOptions {
    /// The connector's slot, if it is not the configured one.
    pub slot: Option<String>,
    /// How long new events are taken.
    pub within: Duration,
    pub limit: Option<u64>,
    /// How long an event waits for its record.
    pub settle: Duration,
    pub ignore: Vec<Ignored>,
    pub examples: u16,
    /// The file for all differences.
    pub out: Option<PathBuf>,
}

/// A difference that is accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ignored {
    Timestamp,
    Header(String),
    ValueBytes,
}

pub async fn shadow(
    config: &Config,
    env: &Env,
    options: &ShadowOptions,
) -> anyhow::Result<Summary> {
    if let Some(one) = config.outbox.iter().find(|one| one.format.is_registered()) {
        return Err(stop!(
            Exit::Usage,
            "`walpost shadow` cannot compare the records of table {}, as a connector infers a schema for each payload and walpost \
             uses the registered one: try the rows with `walpost check`, and see their records with `walpost preview`",
            one.table
        )
        .into());
    }
    let shutdown = Shutdown::on_signals()?;
    let mut names = Names::of(config)?;
    names.slot = options.slot.clone().unwrap_or(names.slot);
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let mut report = Report::new(&names.slot, options)?;
    let mut topics = Topics::open(config)?;
    let work = async {
        let client = sql::connect(&info, APPLICATION).await?;
        let facts = query_facts(&client, &names, &info.user).await?;
        possible(&facts, &names)?;
        block_in_place(|| topics.reach())?;
        let copy = SlotCopy::open(config, (&info, &client), (&names, &facts), APPLICATION).await?;
        info!(
            "comparing the events of slot {} with their records for {:?}",
            names.slot, options.within
        );
        let shadow = Shadow {
            options,
            rules: Rules::new(&options.ignore),
            copy: Some(copy),
            mapper: Mapper::default(),
            schemas: Source::new(config),
            max_bytes: largest_record(&config.kafka) as usize,
            left: options.limit.unwrap_or(u64::MAX),
            is_behind: false,
            waiting: Waiting::default(),
            topics: &mut topics,
            asked_at: Instant::now(),
            checkpoint: None,
            report: &mut report,
        };
        shadow.go().await
    };
    let outcome = shutdown.until_requested(work).await;
    match outcome {
        Some(Ok(())) => report.end(false),
        Some(Err(error)) if is_before_publication(&error) => Err(stop!(
            Exit::Slot,
            "slot {} has changes that are older than publication {}, which cannot be decoded with it: wait until the connector has \
             confirmed an event written from now on (by default it confirms once a minute), then run `walpost shadow` again",
            names.slot,
            names.publication
        )
        .into()),
        Some(Err(error)) => Err(error),
None => report.end(true),
    }
}

fn possible(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    if facts.server.in_recovery {
        let text = "the server is a standby: run `walpost shadow` against the primary";
        return Err(stop!(Exit::Error, "{text}"));
    }
    slot_copy::position(facts, &names.slot)
        .map_err(|refusal| stop!(refusal.exit, "{refusal}. `--slot NAME` selects the slot"))?;
    check_tables(facts, names)?;
    if facts.publication.is_none() {
        return Err(stop!(
            Exit::Slot,
            "publication {} does not exist, and `walpost shadow` creates nothing: let the table's owner run `{}`, wait until the connector has \
             confirmed an event written after that, then run `walpost shadow` again",
            names.publication,
            create_publication(names, Some(facts))
        ));
    }
    covers(facts, names)?;
    if facts.holder.is_none() {
        warn!(
            "no process reads slot {}: its events have no records until the connector runs",
            names.slot
        );
    }
    Ok(())
}

struct Shadow<'a> {
    options: &'a ShadowOptions,
    rules: Rules,
    /// `None` once no more events are taken.
    copy: Option<SlotCopy<'a>>,
    mapper: Mapper,
    schemas: Source,
    /// Larger records are refused by the client itself.
    max_bytes: usize,
    /// How many more events are wanted.
    left: u64,
    /// The WAL was not read to its end, because too many events wait.
    is_behind: bool,
    waiting: Waiting,
    topics: &'a mut Topics,
    /// When Kafka was last asked for topics that did not exist.
    asked_at: Instant,
    /// Events that were read before this moment are missing once the topics are read to the checkpoint.
    checkpoint: Option<(Instant, Checkpoint)>,
    report: &'a mut Report,
}

impl Shadow<'_> {
    async fn go(mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        while self.copy.is_some() || !self.waiting.is_empty() {
            let is_last = started.elapsed() >= self.options.within;
            if self.copy.is_some() && self.is_behind && self.waiting.is_half_empty() {
                self.topics.rewind()?;
                (self.is_behind, self.checkpoint) = (false, None);
            }
            let batch = block_in_place(|| self.topics.poll())?;
            let has_all_events = self.read_events().await?;
            for found in &batch {
                self.on_record(found, has_all_events)?;
            }
            if (is_last || self.left == 0) && self.copy.take().is_some() {
                self.report.took(started.elapsed());
                if self.is_behind && self.left > 0 {
                    warn!(
                        "`--for` ended before the newest events were read: they are not compared"
                    );
                }
            }
            self.blocking(|shadow| {
                shadow.watch_new_topics()?;
                shadow.judge_overdue()
            })?;
            self.report.progress(self.waiting.len());
            // Nothing above need wait, and a signal is noticed only between two polls.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Runs `work`, which may wait long for Kafka and does not use the copy.
    fn blocking<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let mut copy = self.copy.take();
        let result = block_in_place(|| match &mut copy {
            Some(copy) => copy.keep_alive_during(|| work(self)),
            None => work(self),
        });
        self.copy = copy;
        result
    }

    /// `true`: all events that were committed before the call have been read.
    async fn read_events(&mut self) -> anyhow::Result<bool> {
        let Some(copy) = &mut self.copy else {
            return Ok(false);
        };
        if self.is_behind {
            copy.ask();
            copy.next(false).now_or_never().transpose()?;
            return Ok(false);
        }
        let (end, mut written) = (copy.end_of_wal().await?, Ok(()));
        let on_row = |row: Row<'_>| {
            self.left -= 1;
            match event(&mut self.mapper, &self.schemas, &row, self.max_bytes) {
                Ok(event) => self.waiting.push(event),
                Err((id, why)) => {
                    let difference = Difference {
                        class: Class::Missing,
                        walpost: format!("no record, the event cannot be published: {why}"),
                        connector: "not compared".into(),
                    };
                    written = self.report.add(row.position, id, None, vec![difference]);
                }
            }
            self.left > 0 && !self.waiting.is_full() && written.is_ok()
        };
        self.is_behind = !copy.read_to(end, on_row).await?;
        written.map(|()| !self.is_behind)
    }

    fn on_record(&mut self, found: &Found, has_all_events: bool) -> anyhow::Result<()> {
        let Some((event, is_overtaken)) = self.waiting.take(&found.record) else {
            if has_all_events && self.topics.pass(found) {
                self.report.extra();
            }
            return Ok(());
        };
        self.topics.matched(found);
        let ours = &event.record;
        let partition = ours.partition.or_else(|| self.topics.partition_of(ours));
        let differences = self
            .rules
            .compare(ours, partition, &found.record, is_overtaken);
        self.report
            .add(event.position, id_text(ours), Some(found), differences)
    }

    fn watch_new_topics(&mut self) -> anyhow::Result<()> {
        if self.waiting.take_has_new_topic() || self.asked_at.elapsed() >= ASK_EVERY {
            self.watch(self.waiting.topics())?;
        }
        Ok(())
    }

    fn watch(&mut self, topics: Vec<String>) -> anyhow::Result<()> {
        self.asked_at = Instant::now();
        if topics.iter().all(|topic| self.topics.has(topic)) {
            return Ok(());
        }
        self.topics.watch(&topics, self.since())
    }

    /// No record of a waiting event has an earlier timestamp.
    fn since(&self) -> i64 {
        let margin = self.options.settle.max(CLOCKS_DIFFER).as_millis() as i64;
        self.waiting.earliest().saturating_sub(margin).max(0)
    }

    /// An event is missing only when its time is over and all that the topics had by then has been read.
    fn judge_overdue(&mut self) -> anyhow::Result<()> {
        let Some((before, checkpoint)) = &mut self.checkpoint else {
            let before = Instant::now().checked_sub(self.options.settle);
            if let Some(before) = before.filter(|at| self.waiting.overdue(*at).next().is_some()) {
                self.watch(self.waiting.topics())?;
                self.checkpoint = Some((before, self.topics.checkpoint()?));
            }
            return Ok(());
        };
        let before = *before;
        if !self.topics.has_reached(checkpoint)? {
            return Ok(());
        }
        self.checkpoint = None;
        while let Some(event) = self.waiting.take_overdue(before) {
            let topic = &event.record.topic;
            let difference = Difference {
                class: Class::Missing,
                walpost: format!("a record in topic {topic}"),
                connector: match self.topics.has(topic) {
                    true => format!("none within {:?}", self.options.settle),
                    false => "none, and the topic does not exist".into(),
                },
            };
            let id = id_text(&event.record);
            self.report
                .add(event.position, id, None, vec![difference])?;
        }
        Ok(())
    }
}

/// The record of a row; or its event id, and why it becomes none.
fn event(
    mapper: &mut Mapper,
    schemas: &Source,
    source: &Row<'_>,
    max_bytes: usize,
) -> Result<Event, (Option<String>, String)> {
    let row = OutboxRow::new(source.shape, source.tuple).map_err(|fault| (None, fault.text))?;
    let refused = |why| {
        let id = row.event_id().map(|id| String::from_utf8_lossy(id).into());
        (id, why)
    };
    let loaded = schemas.load(mapper, &row);
    loaded.map_err(|error| refused(error.to_string()))?;
    let record = mapper.record(&row, Origin::Stream, source.position, source.committed_at);
    let record = record.map_err(|fault| refused(fault.text))?;
    if record.size() > max_bytes {
        let why = over_client_limit(record.size(), max_bytes, &Limit::Unasked);
        return Err(refused(why));
    }
    let headers = record.headers.iter();
    let headers = headers.map(|(name, value)| (name.to_vec(), value.map(<[u8]>::to_vec)));
    Ok(Event {
        position: source.position,
        earliest: record.timestamp.min(source.committed_at.unix_millis()),
        read_at: Instant::now(),
        record: Record {
            topic: record.topic.to_owned(),
            partition: record.partition,
            key: record.key.map(<[u8]>::to_vec),
            value: record.payload.map(<[u8]>::to_vec),
            headers: headers.collect(),
            // Without a column the connector takes the time of its own clock.
            timestamp: own_time(&row, source.committed_at).map(|_| record.timestamp),
        },
    })
}
