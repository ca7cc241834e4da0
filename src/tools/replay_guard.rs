//! Whether publishing rows again leaves an old record last in a compacted topic, where Kafka then removes the newest.
//!
//! That happens to a key whose last repeated row is followed by a row that is not repeated, unless that row has a dead letter
//! or a later one still waits in the slot. The table decides, so the topic is not read.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use tokio::task::spawn_blocking;
use tokio_postgres::error::SqlState;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::audit::{
    Repair,
    gather::{
        Database,
        address::AddressReader,
        dead_letters::TableDeadLetters,
        find::row::are_different_events,
        replay_scope::ReplayScope,
        slot::{SlotSnapshot, WaitingEvent},
        why_unreadable,
    },
    judge::event::{Digest, digest},
};
use crate::{
    base::error::Exit,
    config::{Config, Outbox, mappings},
    core::{
        record::{
            mapping::{Mapping, OnPoison},
            row::OutboxRow,
        },
        wal::pgoutput::Tuple,
    },
    dead_letters::operator::{ResendGuard, ResentEvent},
    kafka::{Scan, SettingsUnknown},
    postgres::{
        client::{conninfo::ConnInfo, error::sqlstates},
        outbox::{
            around::{Chosen, Side},
            audited::is_numbered,
            reader::{Reader, SharedSession},
        },
    },
};

const APPLICATION: &str = "walpost:repeat";

/// For one request, and for the settings of all topics.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(4);
const TOPICS_WITHIN: Duration = Duration::from_secs(60);

/// The settings of a topic have a few kilobytes, and an answer must arrive in time on a slow link.
const TOPICS_AT_ONCE: usize = 10;

/// For each statement before a resend.
const RESEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Each takes about 50 bytes.
const MOST_KEYS: usize = 10_000_000;

/// A topic that is compacted, or whose settings are unknown.
#[derive(Clone)]
pub struct EndangeredTopic {
    name: String,
    /// `None`: it is compacted.
    unknown: Option<SettingsUnknown>,
}

impl EndangeredTopic {
    /// Returns the sentence that ends a message about a topic whose settings are unknown, or else nothing.
    pub fn doubt(&self) -> &'static str {
        match self.unknown {
            None => "",
            Some(SettingsUnknown::Refused) => {
                ". To see whether the topic is compacted, walpost needs the right DescribeConfigs on it"
            }
            Some(SettingsUnknown::NoAnswer) => {
                ". Kafka has not answered whether the topic is compacted, so try again once it answers"
            }
        }
    }
}

impl fmt::Display for EndangeredTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.unknown.is_none() {
            write!(f, "compacted topic {}", self.name)
        } else {
            write!(f, "topic {}, if it is compacted,", self.name)
        }
    }
}

/// The keys whose last record is an old one after the repeat.
pub struct SetBack {
    pub keys: usize,
    /// One of their topics.
    pub topic: EndangeredTopic,
    /// The number of the first repeated row, and that of the first row that follows a repeated one of its key.
    pub first_repeated: Option<i64>,
    pub first_following: Option<i64>,
}

/// The rows of one table that are published again.
pub struct Repeat<'a> {
    pub config: &'a Config,
    pub info: &'a ConnInfo,
    pub mapping: &'a Arc<Mapping>,
    /// Rows were sent already, so the guard must not give up.
    pub has_begun: bool,
}

/// What the rows so far say of a key.
#[derive(Clone, Copy)]
enum LastRow {
    Repeated,
    /// Not repeated. With the index of its topic, and the number of the first such row.
    Following(usize, Option<i64>),
}

impl Repeat<'_> {
    /// `is_left_out`: the row is not published, whether it is chosen or not. `None`: no key is set back.
    pub async fn set_back(
        &self,
        chosen: &Chosen,
        is_left_out: impl FnMut(&OutboxRow<'_>) -> bool,
    ) -> anyhow::Result<Option<SetBack>> {
        if why_unreadable(self.config).is_some() {
            return Ok(None);
        }
        let reader = Reader::describe(self.info, self.mapping, APPLICATION)
            .await?
            .giving_up(!self.has_begun);
        let topics = self
            .endangered_topics(&reader, chosen, &mut KnownTopics::default())
            .await?;
        self.compare(&reader, chosen, &topics, is_left_out).await
    }

    /// Returns the topics of the chosen rows that may be compacted, if any other row follows them.
    async fn endangered_topics(
        &self,
        reader: &Reader,
        chosen: &Chosen,
        known: &mut KnownTopics,
    ) -> anyhow::Result<Vec<EndangeredTopic>> {
        if !chosen.has_others(reader, Side::After).await? {
            return Ok(Vec::new());
        }
        let (mut topics, mut addresses) = (BTreeSet::new(), AddressReader::default());
        let on_row = |tuple: Vec<u8>| {
            let address =
                addresses.read(&OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?);
            if address.key.is_some()
                && let Some(topic) = address.topic
                && !topics.contains(topic)
            {
                ensure!(
                    topics.len() < u16::MAX.into(),
                    "the rows have too many topics to be checked"
                );
                topics.insert(topic.to_owned());
            }
            Ok(())
        };
        chosen.read(reader, on_row).await?;
        known.endangered(self.config, topics).await
    }

    async fn compare(
        &self,
        reader: &Reader,
        chosen: &Chosen,
        topics: &[EndangeredTopic],
        mut is_left_out: impl FnMut(&OutboxRow<'_>) -> bool,
    ) -> anyhow::Result<Option<SetBack>> {
        if topics.is_empty() {
            return Ok(None);
        }
        let (mut keys, mut addresses, mut first_repeated) =
            (HashMap::new(), AddressReader::default(), None);
        let number = |row: &OutboxRow<'_>| {
            let text = row.order_by().filter(|_| is_numbered(reader))?;
            std::str::from_utf8(text).ok()?.parse::<i64>().ok()
        };
        // A range that comes again leaves each key as it did the first time.
        let on_row = |tuple: Vec<u8>| {
            let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
            first_repeated = first_repeated.or_else(|| number(&row));
            let address = addresses.read(&row);
            let topic =
                topics.binary_search_by(|topic| Some(topic.name.as_str()).cmp(&address.topic));
            let Some((topic, key)) = topic.ok().zip(address.key).filter(|_| !is_left_out(&row))
            else {
                return Ok(());
            };
            let key = digest((address.topic, key));
            if Chosen::includes(&tuple) {
                ensure!(
                    keys.len() < MOST_KEYS,
                    "the rows have too many keys to be checked"
                );
                keys.insert(key, LastRow::Repeated);
            } else if let Some(last @ LastRow::Repeated) = keys.get_mut(&key) {
                *last = LastRow::Following(topic, number(&row));
            }
            Ok(())
        };
        chosen.read_from_first(reader, on_row).await?;
        keys.retain(|_, last| matches!(last, LastRow::Following(..)));
        if !keys.is_empty()
            && let Err(error) = self.drop_waiting(reader, &mut keys).await
        {
            debug!("the slot cannot tell which rows wait: {error:#}");
        }
        let following = keys.values().filter_map(|last| match *last {
            LastRow::Following(topic, number) => Some((number, topic)),
            LastRow::Repeated => None,
        });
        Ok(following.min().map(|(first_following, topic)| SetBack {
            keys: keys.len(),
            topic: topics[topic].clone(),
            first_repeated,
            first_following,
        }))
    }

    /// Drops the keys with an event that a stopped publisher still has to send, as that one ends up last.
    async fn drop_waiting(
        &self,
        reader: &Reader,
        keys: &mut HashMap<Digest, LastRow>,
    ) -> anyhow::Result<()> {
        let database = Database {
            config: self.config,
            info: self.info,
            client: reader.client(),
        };
        let slot = SlotSnapshot::take(database, APPLICATION).await?;
        if slot.has_reader() {
            return Ok(());
        }
        let wants_more = |WaitingEvent { address, .. }: WaitingEvent<'_>| {
            if let Some(key) = address.key {
                keys.remove(&digest((address.topic, key)));
            }
            !keys.is_empty()
        };
        slot.read_waiting(wants_more).await
    }
}

/// What Kafka has said of topics. One command has one client, and asks about each topic once.
#[derive(Default)]
struct KnownTopics {
    scan: Option<Scan>,
    /// The names of all topics, once they were asked for.
    listed: Option<anyhow::Result<Vec<String>>>,
    /// `None`: the topic is not compacted.
    answers: BTreeMap<String, Option<EndangeredTopic>>,
}

impl KnownTopics {
    fn take_scan(&mut self, config: &Config) -> anyhow::Result<Scan> {
        let stop = CancellationToken::new();
        let open = || Scan::open(config, "walpost-repeat", KAFKA_TIMEOUT, stop);
        self.scan.take().map_or_else(open, Ok)
    }

    /// Returns a topic that may be compacted, of all that the mapping can choose.
    async fn any_endangered(
        &mut self,
        config: &Config,
        mapping: &Mapping,
    ) -> anyhow::Result<Option<EndangeredTopic>> {
        if self.listed.is_none() {
            let mut scan = self.take_scan(config)?;
            let (listed, scan) = spawn_blocking(move || (scan.topics(), scan)).await?;
            (self.listed, self.scan) = (Some(listed), Some(scan));
        }
        let listed = match &self.listed {
            Some(Err(error)) => bail!("Kafka does not list its topics: {error:#}"),
            listed => listed.iter().flatten().flatten(),
        };
        // Kafka's own topics are compacted, and a template without a prefix can name them.
        let topics = listed.filter(|it| !it.starts_with("__") && mapping.route.may_choose(it));
        let topics = topics.cloned().collect();
        Ok(self.endangered(config, topics).await?.pop())
    }

    /// Returns those of the topics that may be compacted, sorted.
    async fn endangered(
        &mut self,
        config: &Config,
        topics: BTreeSet<String>,
    ) -> anyhow::Result<Vec<EndangeredTopic>> {
        let new = topics.iter().filter(|it| !self.answers.contains_key(*it));
        let new = Vec::from_iter(new.cloned());
        if !new.is_empty() {
            let mut scan = self.take_scan(config)?;
            let asked = new.clone();
            let (compacted, scan) =
                spawn_blocking(move || (compacted(&mut scan, &asked), scan)).await?;
            self.scan = Some(scan);
            self.answers.extend(new.into_iter().map(|it| (it, None)));
            self.answers
                .extend(compacted.into_iter().map(|it| (it.name.clone(), Some(it))));
        }
        let answers = topics.iter().filter_map(|it| self.answers[it].clone());
        Ok(answers.collect())
    }
}

/// Returns those of the topics that may be compacted. Blocks.
fn compacted(scan: &mut Scan, topics: &[String]) -> Vec<EndangeredTopic> {
    let (began, mut compacted) = (Instant::now(), Vec::new());
    let topics: Vec<_> = topics.iter().map(String::as_str).collect();
    let endangered = |topic: &str, unknown| EndangeredTopic {
        name: topic.to_owned(),
        unknown,
    };
    for (asked, some) in topics.chunks(TOPICS_AT_ONCE).enumerate() {
        let may_ask = || began.elapsed() < TOPICS_WITHIN;
        let mut ask = || {
            may_ask()
                .then(|| scan.cleanup_policies(some).ok())
                .flatten()
        };
        // One slow answer must not cause a refusal.
        let Some(policies) = ask().or_else(ask) else {
            let rest = topics[asked * TOPICS_AT_ONCE..].iter();
            compacted.extend(rest.map(|topic| endangered(topic, Some(SettingsUnknown::NoAnswer))));
            break;
        };
        for &topic in some {
            let is_endangered = match policies.get(topic) {
                Some(policy) => policy.is_compacted,
                // A missing topic has no settings either, but also no newer record to remove.
                None => !(may_ask() && scan.is_missing(topic)),
            };
            let unknown = (!policies.contains_key(topic)).then_some(SettingsUnknown::Refused);
            compacted.extend(is_endangered.then(|| endangered(topic, unknown)));
        }
    }
    compacted
}

/// The web UI and the HTTP API show the same refusal as the command.
const TO_FORCE: &str = "To resend it anyway, use `dead-letters resend --force` on the command line; the web UI and the HTTP API \
    cannot force a resend";

pub const RESEND_GUARD: ResendGuard =
    |it, events| Box::pin(resend_refusals(it.config, it.info, events));

/// Returns for each event why it must not be resent. A check that fails is a refusal too.
async fn resend_refusals(
    config: &Config,
    info: &ConnInfo,
    events: &[ResentEvent],
) -> Vec<Option<String>> {
    let unchecked = |event: &ResentEvent, error: &anyhow::Error| {
        Some(format!(
            "event {} was not resent, because its key may have a later event: {error:#}. {TO_FORCE}",
            event.id
        ))
    };
    let mappings = match mappings(config).map_err(anyhow::Error::from) {
        Ok(mappings) => mappings,
        Err(error) => return events.iter().map(|it| unchecked(it, &error)).collect(),
    };
    let mut refusals = vec![None; events.len()];
    let mut guard = Guard {
        session: SharedSession::new(info, APPLICATION),
        topics: KnownTopics::default(),
    };
    for (section, mapping) in config.outbox.iter().zip(&mappings) {
        let repeat = Repeat {
            config,
            info,
            mapping,
            has_begun: false,
        };
        let mut of_table = Vec::new();
        for (event, refusal) in events.iter().zip(&mut refusals) {
            if refusal.is_none() && (event.outbox.is_empty() || mapping.table.is(&event.outbox)) {
                of_table.push((event, refusal));
            }
        }
        if of_table.len() > 1 {
            let ids = Vec::from_iter(of_table.iter().map(|(event, _)| event.id.as_str()));
            match guard.suspects(&repeat, &ids).await {
                Ok(suspects) => of_table.retain(|(event, _)| suspects.contains(&event.id)),
                Err(error) => debug!("the events are checked one by one: {error:#}"),
            }
        }
        for (event, refusal) in of_table {
            let checked = match guard.refusal(&repeat, section, &event.id).await {
                Err(error) if is_table_unreadable(&error) => {
                    guard.refusal_by_topics(&repeat, event, &error).await
                }
                checked => checked,
            };
            *refusal = checked.unwrap_or_else(|error| unchecked(event, &error));
        }
    }
    refusals
}

/// An operator needs no right on the table, and a copy can be resent after its table is gone or no longer fits the mapping.
fn is_table_unreadable(error: &anyhow::Error) -> bool {
    // Class 42 has the missing rights, tables and columns.
    let is_permanent = |state: &SqlState| state.code().starts_with("42");
    Exit::of(error) == Exit::Usage || sqlstates(error).iter().any(is_permanent)
}

/// The connections that the checks of all resent events share.
struct Guard {
    session: SharedSession,
    topics: KnownTopics,
}

impl Guard {
    async fn reader(&self, repeat: &Repeat<'_>) -> anyhow::Result<Reader> {
        let client = self.session.get().await?;
        let reader = Reader::describe_on(client, repeat.info, repeat.mapping).await?;
        reader.limit_time(RESEND_TIMEOUT).await?;
        Ok(reader.giving_up(true))
    }

    /// Reads the rows of all these events at once, and returns the ids that [`Guard::refusal`] could refuse. Those are
    /// shared by different events, or have a topic that may be compacted.
    async fn suspects(
        &mut self,
        repeat: &Repeat<'_>,
        ids: &[&str],
    ) -> anyhow::Result<BTreeSet<String>> {
        let reader = self.reader(repeat).await?;
        let Some(chosen) = Chosen::with_ids(&reader, ids) else {
            return Ok(BTreeSet::new());
        };
        let mut seen = BTreeMap::from_iter(ids.iter().map(|id| (id.as_bytes(), None)));
        let (mut suspects, mut by_topic) =
            (BTreeSet::new(), BTreeMap::<String, Vec<String>>::new());
        let mut addresses = AddressReader::default();
        let on_row = |tuple: Vec<u8>| {
            let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
            let id = row.event_id().unwrap_or_default();
            let first = seen
                .get_mut(id)
                .context("a row has its id in another spelling")?;
            let (id, address) = (
                String::from_utf8_lossy(id).into_owned(),
                addresses.read(&row),
            );
            let topic_and_key = digest((address.topic, address.key));
            if *first.get_or_insert(topic_and_key) != topic_and_key {
                suspects.insert(id);
            } else if let Some(topic) = address.topic.filter(|_| address.key.is_some()) {
                by_topic.entry(topic.to_owned()).or_default().push(id);
            }
            Ok(())
        };
        chosen.read(&reader, on_row).await?;
        if why_unreadable(repeat.config).is_none() {
            let topics = by_topic.keys().cloned().collect();
            for topic in self.topics.endangered(repeat.config, topics).await? {
                suspects.extend(by_topic.remove(&topic.name).unwrap_or_default());
            }
        }
        Ok(suspects)
    }

    async fn refusal(
        &mut self,
        repeat: &Repeat<'_>,
        section: &Outbox,
        event_id: &str,
    ) -> anyhow::Result<Option<String>> {
        let reader = self.reader(repeat).await?;
        refusal_by_table(repeat, &reader, section, event_id, &mut self.topics).await
    }

    /// Without its row, an event may be an older one of any of the table's topics, unless its key waits for it.
    async fn refusal_by_topics(
        &mut self,
        repeat: &Repeat<'_>,
        event: &ResentEvent,
        cause: &anyhow::Error,
    ) -> anyhow::Result<Option<String>> {
        let holds_key = event.is_open_original && repeat.mapping.on_poison == OnPoison::HoldKey;
        if holds_key || why_unreadable(repeat.config).is_some() {
            return Ok(None);
        }
        let topic = self.topics.any_endangered(repeat.config, repeat.mapping);
        Ok(topic.await?.map(|topic| {
            format!(
                "event {} was not resent: its key may have a later event, which {topic} would then remove, and the table \
                 cannot tell: {cause:#}. {TO_FORCE}{}",
                event.id,
                topic.doubt()
            )
        }))
    }
}

/// Returns the key and the topic that the rows of one event share.
async fn scope_of_event(reader: &Reader, event: &Chosen) -> anyhow::Result<ReplayScope> {
    let (mut scope, mut addresses) = (ReplayScope::default(), AddressReader::default());
    let on_row = |tuple: Vec<u8>| {
        let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
        scope = ReplayScope::of(&row, &addresses.read(&row));
        Ok(())
    };
    event.read(reader, on_row).await?;
    Ok(scope)
}

/// Returns why the rows of one table forbid the resend.
async fn refusal_by_table(
    repeat: &Repeat<'_>,
    reader: &Reader,
    section: &Outbox,
    event_id: &str,
    known: &mut KnownTopics,
) -> anyhow::Result<Option<String>> {
    let Repeat {
        config, mapping, ..
    } = *repeat;
    let Some(chosen) = Chosen::event(reader, event_id).await? else {
        return Ok(None);
    };
    if are_different_events(reader, &chosen).await? {
        return Ok(Some(format!(
            "event {event_id} was not resent: several events of table {} have this id. Select the row by `walpost replay` \
             with --from-seq instead",
            mapping.table
        )));
    }
    if why_unreadable(config).is_some() {
        return Ok(None);
    }
    let topics = repeat.endangered_topics(reader, &chosen, known).await?;
    let Some(topic) = topics.first() else {
        return Ok(None);
    };
    let compare = async {
        let letters =
            TableDeadLetters::load(reader.client(), &config.postgres.slot, &section.into()).await?;
        let is_other = |row: &OutboxRow<'_>| row.event_id() != Some(event_id.as_bytes());
        let is_left_out = |row: &OutboxRow<'_>| is_other(row) && letters.has(row);
        repeat.compare(reader, &chosen, &topics, is_left_out).await
    };
    let (has, from) = match compare.await.context("cannot read the later rows") {
        Ok(None) => return Ok(None),
        Ok(Some(set_back)) => ("has a later event".into(), set_back.first_repeated),
        Err(error) => (format!("may have a later event ({error:#})"), None),
    };
    let instead = match from {
        Some(from) => {
            // The refusal stands if this read fails. The advised replay is then wider.
            let scope = scope_of_event(reader, &chosen).await.unwrap_or_default();
            format!(
                "Run `{}`",
                Repair::of(config, mapping).replay_within(&scope, from)
            )
        }
        None => "Resend the newest event of the key".into(),
    };
    Ok(Some(format!(
        "event {event_id} was not resent: its key {has}, which {topic} would then remove. {instead} instead. {TO_FORCE}{}",
        topic.doubt()
    )))
}
