//! The steps of one search, and what follows from their results.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;

use super::{
    Limits,
    answer::{Answer, Proof, State},
    at_slot::{self, AtSlot, Question},
    consumers,
    lookup::{self, Located},
    search::{Expected, Hit, Outcome, Search, Wanted},
};
use crate::{
    audit::{
        identity::{RESEND_IS_LATE, for_shard, id_header, resend, shown},
        scope,
    },
    config::{Config, Shard, mappings},
    consume::{attribute::Attribute, topic_scan::Scan},
    core::dead_letter::state::Status,
    dead_letters::of_event::{OfEvent, of_event, other_shard},
    postgres::{client::conninfo::ConnInfo, outbox::reader::Reader, slot::horizon},
};

/// For one request to Kafka.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Trail<'a> {
    config: &'a Config,
    info: &'a ConnInfo,
    client: &'a Client,
    spellings: Vec<String>,
    limits: Limits,
    began: Instant,
    stop: CancellationToken,
    readers: Vec<Reader>,
    row: Option<Located>,
    /// `None` before the first question to Kafka, and after a failure.
    search: Option<Search>,
    /// The topics cannot be read, and a note says why.
    is_blind: bool,
    answer: Answer,
}

impl<'a> Trail<'a> {
    pub fn new(
        config: &'a Config,
        (info, client): (&'a ConnInfo, &'a Client),
        spellings: Vec<String>,
        (limits, began): (Limits, Instant),
        stop: CancellationToken,
    ) -> Trail<'a> {
        Trail {
            config,
            info,
            client,
            answer: Answer {
                event_id: spellings[0].clone(),
                ..Answer::default()
            },
            spellings,
            limits,
            began,
            stop,
            readers: Vec::new(),
            row: None,
            search: None,
            is_blind: false,
        }
    }

    pub async fn follow(mut self) -> anyhow::Result<Answer> {
        let unsearched = self.look_for_row().await?;
        match self.row.as_ref().map(|row| row.expected.clone()) {
            Some(expected) => self.follow_row(expected).await?,
            None => self.follow_id().await?,
        }
        if let Some(error) = unsearched {
            if self.row.is_none() && self.answer.state == State::Unknown {
                return Err(error);
            }
            self.answer.notes.push(format!("{error:#}"));
        }
        self.answer.consumers = consumers::states(self.client, self.config, &self.answer).await?;
        Ok(self.answer)
    }

    /// Returns why a table could not be searched.
    async fn look_for_row(&mut self) -> anyhow::Result<Option<anyhow::Error>> {
        let (mappings, mut unsearched) = (mappings(self.config)?, None);
        let limit = self.limits.within / 2 / mappings.len().max(1) as u32;
        for mapping in &mappings {
            let located = async {
                let reader = lookup::open(self.info, mapping, limit).await?;
                let row =
                    lookup::locate(&reader, &self.config.postgres.slot, &self.spellings).await?;
                anyhow::Ok((reader, row))
            };
            match located.await {
                Err(error) => unsearched = unsearched.or(Some(error)),
                Ok((reader, None)) => self.readers.push(reader),
                Ok((_, Some(_))) if self.row.is_some() => {
                    let note = format!("table {} has another event with this id", mapping.table);
                    self.answer.notes.push(note);
                }
                Ok((_, row)) => self.row = row,
            }
        }
        if let Some(row) = &self.row {
            self.spellings = vec![row.stored_id.clone(), row.event_id.clone()];
            self.answer.event_id = row.event_id.clone();
            self.answer.outbox = Some(row.mapping.table.to_string());
            self.answer.topic = Some(row.expected.topic.clone()).filter(|topic| !topic.is_empty());
            self.answer.key = row.key.clone();
            self.answer.row = Some(row.shown.clone());
        }
        Ok(unsearched)
    }

    async fn follow_row(&mut self, mut expected: Expected) -> anyhow::Result<()> {
        if self
            .look_for_letter()
            .await?
            .is_some_and(|letter| letter.status != Status::Resolved)
        {
            return Ok(());
        }
        if let (None, Some(row)) = (expected.time, &self.row) {
            // The record then has the time of its commit, which followed this horizon.
            let before = horizon::written_before(self.client, row.facts.xid).await?;
            expected.time = before.map(|horizon| horizon.at.as_millisecond());
        }
        let has_topic = !expected.topic.is_empty();
        let deadline = self.share(2);
        if has_topic && let Some(Some(hit)) = self.ask(|search| search.nearby(&expected, deadline))
        {
            self.published(hit);
            return Ok(());
        }
        self.answer.partition = self
            .search
            .as_ref()
            .and_then(Search::home)
            .or(self.answer.partition);
        let at_slot = self.ask_slot().await?;
        let letter = self.look_for_letter().await?;
        if letter
            .as_ref()
            .is_some_and(|letter| letter.status != Status::Resolved)
        {
            return Ok(());
        }
        if let (AtSlot::Waiting(why), None) = (&at_slot, &letter) {
            self.waiting(why);
            return Ok(());
        }
        let deadline = self.share(1);
        let outcome = match has_topic {
            true => self.ask(|search| search.everywhere(&expected, deadline)),
            false => Some(Outcome::Absent),
        };
        let is_absent = matches!(outcome, Some(Outcome::Absent));
        let is_unfinished = matches!(outcome, Some(Outcome::Unfinished));
        match outcome {
            Some(Outcome::Found(hit)) => {
                self.published(hit);
                return Ok(());
            }
            Some(Outcome::Removed(why)) => {
                self.note(format!("the topic does not have its record: {why}"))
            }
            Some(Outcome::Unfinished) => {
                self.note("the topic was not searched to its end: a longer --timeout, or `walpost audit`, does that".into());
            }
            Some(Outcome::Absent) | None => {}
        }
        if !is_absent && self.look_at_consumers().await? {
            return Ok(());
        }
        match (at_slot, letter) {
            (_, Some(_)) if !is_absent => self.resolved(),
            (AtSlot::Undecided(why), None) => {
                if self.look_at_former_shards().await? {
                    return Ok(());
                }
                let text =
                    format!("unknown: the table has its row, but no record was found, and {why}");
                self.conclude(State::Unknown, None, text);
            }
            _ if is_absent => self.missing(),
            (AtSlot::Doubtful(why), _) => {
                let text = format!("unknown: no record of its row was found, and {why}");
                self.conclude(State::Unknown, None, text);
            }
            // A lost event of a large topic ends here, so the slot's word is not enough.
            _ if is_unfinished => {
                let text = "unknown: the slot has passed its row, but no record was found in time";
                self.conclude(State::Unknown, None, text.into());
            }
            _ => {
                let text = "published: the slot has confirmed its row, and it has no dead letter";
                self.conclude(State::Published, Some(Proof::Slot), text.into());
            }
        }
        Ok(())
    }

    /// The row was removed, or the event is a message, or there is no such event.
    async fn follow_id(&mut self) -> anyhow::Result<()> {
        let has_outbox = !self.config.outbox.is_empty();
        if has_outbox && let Some(letter) = self.look_for_letter().await? {
            if letter.status == Status::Resolved {
                self.follow_resolved(letter);
            }
            return Ok(());
        }
        if self.look_at_consumers().await? {
            return Ok(());
        }
        let at_slot = match has_outbox {
            true => self.ask_slot().await?,
            false => AtSlot::Confirmed,
        };
        if has_outbox && let Some(letter) = self.look_for_letter().await? {
            if letter.status == Status::Resolved {
                self.follow_resolved(letter);
            }
            return Ok(());
        }
        match at_slot {
            AtSlot::Waiting(why) => {
                self.waiting(why);
                return Ok(());
            }
            AtSlot::Undecided(why) => self.note(why),
            AtSlot::Confirmed | AtSlot::Doubtful(_) => {}
        }
        let all = self.ask(Search::topics).unwrap_or_default();
        let topics = lookup::own_topics(self.config, &self.readers, all, KAFKA_TIMEOUT).await?;
        // An id is made before its row is written, and perhaps after its transaction has begun.
        let time = lookup::time_in(&self.spellings[0]).map(|time| time - 1000);
        let (records, deadline) = (self.limits.records, self.share(1));
        match self.ask(|search| search.anywhere(&topics, time, records, deadline)) {
            Some((Some(hit), _)) => {
                self.published(hit);
                return Ok(());
            }
            Some((None, false)) => self.note(
                "only the newest records of the topics were searched: `walpost find --all --timeout 10m` searches all".into(),
            ),
            Some((None, true)) | None => {}
        }
        if has_outbox && self.look_at_former_shards().await? {
            return Ok(());
        }
        let text = "unknown: no row, dead letter or record with this id was found";
        self.conclude(State::Unknown, None, text.into());
        Ok(())
    }

    fn follow_resolved(&mut self, letter: OfEvent) {
        let expected = Expected {
            topic: letter.topic,
            has_key: letter.key.is_some(),
            key: letter.key,
            partition: letter.partition,
            time: letter.record_ms,
            ..Expected::default()
        };
        let deadline = self.share(1);
        match self
            .ask(|search| search.nearby(&expected, deadline))
            .flatten()
        {
            Some(hit) => self.published(hit),
            None => self.resolved(),
        }
    }

    /// One that is open or ignored settles the state.
    async fn look_for_letter(&mut self) -> anyhow::Result<Option<OfEvent>> {
        let config = self.config;
        self.look_for_letter_of(&config.postgres.slot).await
    }

    /// `true`: a dead letter from before a change of the number of shards settles the state.
    async fn look_at_former_shards(&mut self) -> anyhow::Result<bool> {
        let Some(slot) =
            other_shard(self.client, &self.config.postgres.slot, &self.spellings).await?
        else {
            return Ok(false);
        };
        let Some(letter) = self.look_for_letter_of(&slot).await? else {
            return Ok(false);
        };
        self.note(format!("its dead letter belongs to slot {slot}"));
        if letter.status == Status::Resolved {
            self.resolved();
        } else {
            let shard =
                Shard::of_slot(&slot).map_or_else(|| "1/1".to_owned(), |shard| shard.to_string());
            let id = letter.id;
            self.answer.command = Some(format!(
                "WALPOST_POSTGRES__SHARD={shard} walpost dead-letters show {id}"
            ));
        }
        Ok(true)
    }

    async fn look_for_letter_of(&mut self, slot: &str) -> anyhow::Result<Option<OfEvent>> {
        let outbox = self.answer.outbox.as_deref();
        let Some(letter) = of_event(self.client, slot, outbox, &self.spellings).await? else {
            return Ok(None);
        };
        let (answer, id) = (&mut self.answer, letter.id);
        (answer.dead_letter, answer.dead_letter_status) = (Some(id), Some(letter.status.name()));
        if self.row.is_none() {
            answer.event_id = letter.event_id.clone();
            answer.outbox = Some(letter.outbox.clone());
            answer.topic = Some(letter.topic.clone()).filter(|topic| !topic.is_empty());
            answer.key = letter.key.as_deref().map(shown);
        }
        let why = match (letter.status, letter.held_behind, &letter.error_code) {
            (Status::Held, Some(first), _) => format!(", behind dead letter {first} of its key"),
            (_, _, Some(code)) => format!(", {code}"),
            _ => String::new(),
        };
        let (state, text) = match letter.status {
            Status::Resolved => return Ok(Some(letter)),
            Status::Ignored => (
                State::Ignored,
                format!("ignored: an operator gave up dead letter {id}{why}"),
            ),
            status => (
                State::DeadLetter,
                format!("dead letter {id}: {}{why}", status.name()),
            ),
        };
        let show = format!("walpost dead-letters show {id}");
        answer.command = Some(for_shard(self.config.postgres.shard, &show));
        self.conclude(state, Some(Proof::DeadLetter), text);
        Ok(Some(letter))
    }

    /// `true`: a consumer has read the event, and tells where.
    async fn look_at_consumers(&mut self) -> anyhow::Result<bool> {
        let topic = self.answer.topic.as_deref();
        let inboxes = consumers::look_up(self.client, self.config, topic, &self.spellings).await?;
        let found = inboxes
            .into_iter()
            .find_map(|inbox| Some((inbox.topic, inbox.is_queue, inbox.taken?)));
        let Some((topic, is_queue, taken)) = found else {
            return Ok(false);
        };
        if is_queue {
            self.answer.event_id = taken.event_id;
            let text = format!("published: a consumer has taken it from queue {topic}");
            self.conclude(State::Published, Some(Proof::Consumer), text);
            return Ok(true);
        }
        self.published(Hit {
            event_id: taken.event_id,
            topic,
            partition: taken.partition,
            offset: taken.offset,
            key: None,
            position: None,
        });
        self.answer.proof = Some(Proof::Consumer);
        Ok(true)
    }

    async fn ask_slot(&mut self) -> anyhow::Result<AtSlot> {
        let question = Question {
            spellings: &self.spellings,
            row: self.row.as_ref(),
            resend: self.resend(),
            deadline: self.share(2),
        };
        let servers = (self.info, self.client);
        at_slot::ask(self.config, servers, question, &mut self.answer).await
    }

    /// `None`: the topics cannot be read.
    fn ask<T>(&mut self, question: impl FnOnce(&mut Search) -> anyhow::Result<T>) -> Option<T> {
        if self.is_blind {
            return None;
        }
        let search = self.search.take().map_or_else(|| self.open_search(), Ok);
        let answer = search.and_then(|search| question(self.search.insert(search)));
        if let Err(error) = &answer {
            self.is_blind = true;
            self.note(format!("its record was not looked for: {error:#}"));
        }
        answer.ok()
    }

    fn open_search(&self) -> anyhow::Result<Search> {
        if let Some(why) = scope::unreadable(self.config) {
            return Err(anyhow!("{why}"));
        }
        let mut names: Vec<&str> = match &self.row {
            Some(row) => vec![id_header(&row.mapping)],
            None => {
                let consumers = self.config.consumer.iter().map(|one| one.event_id.as_str());
                let mappings = mappings(self.config)?;
                let headers = mappings
                    .iter()
                    .map(|mapping| -> &str { id_header(mapping) });
                headers.chain(consumers).collect()
            }
        };
        names.sort_unstable();
        names.dedup();
        let wanted = Wanted {
            spellings: self.spellings.clone(),
            attributes: names.into_iter().map(Attribute::new).collect(),
        };
        let timeout = KAFKA_TIMEOUT.min(self.limits.within / 2);
        let scan = Scan::open(self.config, "walpost-find", timeout, self.stop.clone())?;
        Ok(Search::new(scan, wanted))
    }

    /// Returns when one of so many parts of the remaining time is over.
    fn share(&self, parts: u32) -> Instant {
        Instant::now() + self.limits.within.saturating_sub(self.began.elapsed()) / parts
    }

    fn published(&mut self, hit: Hit) {
        let Hit {
            topic,
            partition,
            offset,
            ..
        } = &hit;
        let text = format!("published: topic {topic}, partition {partition}, offset {offset}");
        self.conclude(State::Published, Some(Proof::Record), text);
        let answer = &mut self.answer;
        (answer.event_id, answer.topic) = (hit.event_id, Some(hit.topic));
        (answer.partition, answer.offset) = (Some(hit.partition), Some(hit.offset));
        (answer.key, answer.position) = (answer.key.take().or(hit.key), hit.position);
    }

    fn resolved(&mut self) {
        let id = self.answer.dead_letter.unwrap_or_default();
        let text = format!("published: the broker acknowledged it when dead letter {id} was sent");
        self.conclude(State::Published, Some(Proof::DeadLetter), text);
    }

    fn waiting(&mut self, why: &str) {
        self.answer.command = Some(for_shard(self.config.postgres.shard, "walpost status"));
        self.conclude(State::Waiting, Some(Proof::Slot), format!("waiting: {why}"));
    }

    fn resend(&self) -> String {
        let table = self
            .answer
            .outbox
            .as_deref()
            .filter(|_| self.config.outbox.len() > 1);
        resend(&self.spellings[0], table, self.config.postgres.shard)
    }

    fn missing(&mut self) {
        self.answer.command = Some(self.resend());
        self.note(RESEND_IS_LATE.into());
        self.note("a row that was inserted after walpost.quiet(), or published under another configuration, looks the same".into());
        let text = "missing: the slot has passed its row, and it has neither a record nor an open dead letter";
        self.conclude(State::Missing, Some(Proof::Slot), text.into());
    }

    fn conclude(&mut self, state: State, proof: Option<Proof>, summary: String) {
        (self.answer.state, self.answer.proof, self.answer.summary) = (state, proof, summary);
    }

    fn note(&mut self, note: String) {
        self.answer.notes.push(note);
    }
}
