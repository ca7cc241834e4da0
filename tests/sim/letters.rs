//! The table of dead letters, as the statements of `src/dead_letters/store` read and write it.

mod resend;
mod stranded;

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use walpost::core::{
    dead_letter::{
        messages::{
            Class, DeadLetter, DeadLetterBody, DeadLetterCounts, DueDeadLetter, HeldKey, KeyTake,
            LoadedDeadLetters, OpenOfKey, Poll, Polled, Take, Taken, Write, WriteResult,
            WrittenDeadLetter,
        },
        remap::remap,
        reread::{Cause, KnownEvent, RANK, Rank, StandIn},
        rule::{Candidate, first_status},
        state::{Change, Status},
    },
    receipt::Run,
    record::{
        column_types::TEXT,
        relations::Relations,
        row::Origin,
        stored::{LogPosition, Raw, SourceRow, StoredRecord},
    },
    wal::position::{Lsn, PgTime, Position},
};

use self::resend::Resend;
use crate::{dice::Dice, postgres::OUTBOX};

#[derive(Clone, Debug)]
pub struct Stored {
    pub event: usize,
    pub status: Status,
    place: LogPosition,
    order_by: Option<String>,
    topic: String,
    key: Option<Vec<u8>>,
    class: Option<Class>,
    attempts: i32,
    retry_at: Option<Duration>,
    /// Shared with the standby's copy.
    stored: Option<Rc<StoredRecord>>,
    raw: Option<Rc<Raw>>,
    source: Rc<SourceRow>,
    committed_at: PgTime,
}

impl Stored {
    fn cause(&self) -> Cause {
        Cause {
            place: self.place,
            rank: self.order_by.as_deref().map(|value| Rank {
                outbox: OUTBOX.into(),
                value: value.into(),
            }),
        }
    }

    fn rank(&mut self, generation: i32, rank: u64) {
        let commit = Lsn::new(rank * RANK);
        self.place = LogPosition {
            generation,
            position: Position { commit, ordinal: 0 },
        };
    }

    pub fn tell(&self, id: i64) -> String {
        let (event, status) = (self.event, self.status.name());
        let key = String::from_utf8_lossy(self.key.as_deref().unwrap_or_default());
        format!(
            "{id} of event {event} (key {key} of {}) {status}",
            self.topic
        )
    }
}

#[derive(Clone, Default)]
pub struct Letters {
    pub rows: BTreeMap<i64, Stored>,
    pub resends: BTreeMap<i64, Resend>,
    last: i64,
}

impl Letters {
    fn wanted(&self, id: i64) -> DueDeadLetter {
        let letter = &self.rows[&id];
        DueDeadLetter {
            id,
            outbox: OUTBOX.into(),
            topic: letter.topic.clone(),
            key: letter.key.clone(),
            place: Some(letter.place),
            original_place: None,
        }
    }

    fn counts(&self) -> DeadLetterCounts {
        let mut counts = DeadLetterCounts::default();
        for letter in self.rows.values() {
            counts = counts.plus(letter.status, 1);
        }
        counts
    }

    /// Open letters of a key, in order.
    fn of_key(&self, topic: &str, key: &[u8]) -> Vec<i64> {
        let is_its = |letter: &Stored| {
            letter.status.is_open() && letter.topic == topic && letter.key.as_deref() == Some(key)
        };
        let found = self.rows.iter().filter(|(_, letter)| is_its(letter));
        let mut places = Vec::with_capacity(self.rows.len());
        places.extend(found.map(|(id, letter)| (letter.place, *id)));
        places.sort_unstable();
        places.iter().map(|(_, id)| *id).collect()
    }

    /// A table is read in this generation: open letters take their places in it. Their numbers, in order.
    pub fn rank(&mut self, generation: i32) -> Vec<(i64, Box<str>)> {
        let open = self.rows.iter_mut();
        let open = open.filter(|(_, letter)| letter.status.is_open());
        let mut open: Vec<_> = open.collect();
        open.sort_by_key(|(_, letter)| letter.event);
        let place = |((id, letter), rank): ((&i64, &mut Stored), u64)| {
            letter.rank(generation, rank);
            (*id, letter.event.to_string().into())
        };
        open.into_iter().zip(1..).map(place).collect()
    }

    /// Open letters in an older generation than an earlier letter of their key go into a new one.
    pub fn rank_overtaking(&mut self) {
        let generation = self.last_generation() + 1;
        let is_keyed = |letter: &&mut Stored| letter.status.is_open() && letter.key.is_some();
        let mut letters: Vec<_> = self.rows.values_mut().filter(is_keyed).collect();
        letters.sort_by_key(|letter| (letter.event, letter.place));
        let mut newest = BTreeMap::new();
        letters.retain(|letter| {
            let key = (letter.topic.clone(), letter.key.clone());
            let newest = newest.entry(key).or_insert(0);
            *newest = letter.place.generation.max(*newest);
            letter.place.generation < *newest
        });
        letters.sort_by_key(|letter| letter.place);
        for (letter, rank) in letters.into_iter().zip(1..) {
            letter.rank(generation, rank);
        }
    }

    pub fn last_generation(&self) -> i32 {
        let generations = self.rows.values().map(|letter| letter.place.generation);
        generations.max().unwrap_or(0)
    }

    /// What a publisher must know before it reads the stream from `confirmed` on.
    pub fn load(
        &self,
        generation: i32,
        confirmed: Lsn,
        repeats_to: Option<Lsn>,
    ) -> LoadedDeadLetters {
        let mut loaded = LoadedDeadLetters {
            repeats_to,
            ..LoadedDeadLetters::default()
        };
        for (id, letter) in &self.rows {
            if repeats_to.is_some() && letter.status != Status::Resolved {
                let known = KnownEvent {
                    left: match letter.status.is_open() {
                        true => StandIn::Open(*id),
                        false => StandIn::Ignored,
                    },
                    outbox: OUTBOX.into(),
                    order_by: letter.order_by.as_deref().map(Into::into),
                    record_ms: None,
                    committed_at: letter.committed_at,
                };
                let id = letter.event.to_string();
                loaded.with_letter.add(id.as_bytes(), known);
            }
            let position = letter.place.position;
            let is_here = letter.place.generation == generation && position.commit >= confirmed;
            if is_here && letter.status != Status::Resolved {
                loaded.known.insert(position);
            }
            if !letter.status.is_open() {
                continue;
            }
            loaded.counts = loaded.counts.plus(letter.status, 1);
            if letter.class == Some(Class::Setup) {
                let known = loaded.closed_topics.iter_mut();
                match known.into_iter().find(|(topic, _)| *topic == letter.topic) {
                    Some((_, letters)) => *letters += 1,
                    None => loaded.closed_topics.push((letter.topic.clone(), 1)),
                }
            }
            let Some(key) = &letter.key else { continue };
            let is_its = |held: &&mut HeldKey| held.topic == letter.topic && held.key == *key;
            let holds = letter.status == Status::Held;
            match loaded.keys.iter_mut().find(is_its) {
                Some(held) => {
                    let cause = letter.cause();
                    if !held.first.precedes(letter.place, cause.rank.as_ref()) {
                        held.first = cause;
                    }
                    held.letters += 1;
                    held.holds |= holds;
                }
                None => loaded.keys.push(HeldKey {
                    outbox: OUTBOX.into(),
                    topic: letter.topic.clone(),
                    key: key.clone(),
                    first: letter.cause(),
                    letters: 1,
                    holds,
                }),
            }
        }
        loaded
    }

    /// Resolves the open letters that these runs of receipts name, and returns their ids.
    pub fn resolve_named(&mut self, runs: &[Run]) -> Vec<i64> {
        let mut resolved = Vec::new();
        for (id, letter) in self.rows.iter_mut().filter(|(_, it)| it.status.is_open()) {
            let LogPosition {
                generation,
                position,
            } = letter.place;
            let names_it = |run: &Run| {
                (run.generation, run.commit) == (generation, position.commit)
                    && run.committed_at == letter.committed_at
                    && (run.first..=run.last).contains(&position.ordinal)
            };
            if runs.iter().any(names_it) {
                (letter.status, letter.retry_at) = (Status::Resolved, None);
                resolved.push(*id);
            }
        }
        resolved
    }

    pub fn write(&mut self, writes: &[Write], clock: Duration) -> Vec<WriteResult> {
        writes
            .iter()
            .map(|write| self.write_one(write, clock))
            .collect()
    }

    fn write_one(&mut self, write: &Write, clock: Duration) -> WriteResult {
        let after = |letter: &Stored| letter.status.after(write.change()?);
        let id = match write {
            Write::NewDeadLetter(new_letter) => {
                let mut known = self.rows.iter();
                let known = known.find(|(_, letter)| letter.place == new_letter.place);
                let id = match known {
                    Some((_, letter)) if after(letter).is_none() => {
                        return WriteResult::Written(None);
                    }
                    Some((id, _)) => *id,
                    None => {
                        self.last += 1;
                        self.last
                    }
                };
                let status = first_status(new_letter.behind.is_some());
                let event = new_letter.event_id.as_ref().and_then(|id| id.parse().ok());
                self.rows.insert(
                    id,
                    Stored {
                        event: event.expect("each event has its number as id"),
                        status,
                        place: new_letter.place,
                        order_by: new_letter.order_by.clone(),
                        topic: new_letter.topic.clone(),
                        key: new_letter.key.clone(),
                        class: new_letter.fault.as_ref().map(|fault| fault.class),
                        attempts: 0,
                        retry_at: new_letter.retry_after.map(|after| clock + after),
                        stored: new_letter.stored.clone().map(Rc::new),
                        raw: new_letter.raw.clone().map(Rc::new),
                        source: Rc::new(
                            new_letter
                                .source
                                .clone()
                                .expect("each dead letter has a shape"),
                        ),
                        committed_at: new_letter.committed_at,
                    },
                );
                id
            }
            Write::Resolve { id } | Write::Return { id, .. } | Write::Move { id, .. } => *id,
            Write::Fail(failure) => failure.id,
        };
        if let (Some(resend), Some(change)) = (self.resends.get_mut(&id), write.change()) {
            resend.status.apply(change);
            return WriteResult::Written(None);
        }
        let letter = self.rows.get_mut(&id).expect("a letter that was sent");
        if let Write::Move { place, .. } = write {
            if letter.status.is_open() {
                letter.place = *place;
            }
            return WriteResult::Written(None);
        }
        match (write, after(letter)) {
            (Write::NewDeadLetter(_) | Write::Move { .. }, _) => {}
            (_, None) => return WriteResult::Written(None),
            (Write::Resolve { .. }, Some(status)) => {
                letter.status = status;
                letter.attempts += 1;
            }
            (Write::Return { .. }, Some(status)) => letter.status = status,
            (Write::Fail(failure), Some(status)) => {
                if letter.attempts != failure.attempts {
                    return WriteResult::Written(None);
                }
                letter.status = status;
                letter.attempts += i32::from(failure.spends);
                letter.class = Some(failure.fault.class);
                letter.retry_at = failure.retry_after.map(|after| clock + after);
            }
        }
        WriteResult::Written(Some(WrittenDeadLetter {
            id,
            attempts: letter.attempts,
            first_failed_at: None,
            last_failed_at: None,
        }))
    }

    /// Maps the newest open letters again, as after a changed setting that no record depends on.
    pub fn assert_remapped_alike(&self, relations: &Relations) {
        let open = self.rows.iter().filter(|(_, it)| it.status.is_open());
        for (id, stored) in open.rev().take(3) {
            let (before, mut after) = (self.letter(*id), self.letter(*id));
            let mut source = SourceRow::clone(&stored.source);
            let remapped = remap(relations, &mut after, &mut source);
            assert!(remapped.follows && !remapped.is_rewritten, "{source:?}");
            assert_eq!(
                (after.topic, after.key, after.body),
                (before.topic, before.key, before.body)
            );
        }
    }

    fn open_of(&self, take: &Take, key: &KeyTake) -> OpenOfKey {
        let mut open = self.of_key(&key.topic, &key.key);
        open.retain(|id| !take.except.contains(id));
        let candidate = |id: &i64| {
            let letter = &self.rows[id];
            Candidate {
                id: *id,
                place: letter.place,
                status: letter.status,
                failed: letter.class.is_some(),
                bytes: self.size(*id),
            }
        };
        OpenOfKey {
            first: open.iter().take(key.max_rows).map(candidate).collect(),
            count: open.len().min(take.count_limit()),
        }
    }

    pub fn take(&mut self, take: &Take) -> Vec<Taken> {
        let open: Vec<_> = take
            .keys
            .iter()
            .map(|key| self.open_of(take, key))
            .collect();
        let release = |(letters, mut taken): (&[Candidate], Taken)| {
            for letter in letters {
                self.change(letter.id, Change::Release);
                taken.letters.push(self.to_send(letter.id));
            }
            taken
        };
        take.choose(&open).into_iter().map(release).collect()
    }

    pub fn change(&mut self, id: i64, change: Change) {
        let letter = self.rows.get_mut(&id).expect("a letter");
        if letter.status.apply(change) {
            letter.retry_at = None;
        }
        if change == Change::Replay {
            self.restore_mapping(id);
        }
    }

    fn letter(&self, id: i64) -> DeadLetter {
        let letter = &self.rows[&id];
        let body = match (&letter.stored, &letter.raw) {
            (Some(stored), _) => DeadLetterBody::StoredRecord(StoredRecord::clone(stored)),
            (None, Some(raw)) => {
                let row = letter.source.row(Raw::clone(raw), false);
                DeadLetterBody::Row {
                    row: row.expect("a row as it was kept"),
                    origin: Origin::DeadLetter,
                }
            }
            (None, None) => DeadLetterBody::Broken(String::new()),
        };
        DeadLetter {
            id,
            outbox: OUTBOX.into(),
            topic: letter.topic.clone(),
            key: letter.key.clone(),
            place: Some(letter.place),
            event_id: Some(letter.event.to_string()),
            committed_at: letter.committed_at,
            attempts: letter.attempts,
            failed: letter.class.is_some(),
            resend: false,
            body,
        }
    }

    /// In bytes, with what a row costs beside them.
    fn size(&self, id: i64) -> u64 {
        let stored = self.rows.get(&id).and_then(|letter| letter.stored.as_ref());
        200 + stored.map_or(0, |stored| stored.weight() as u64)
    }

    /// The first one whatever its size is.
    pub fn fetch(&self, ids: &[i64], max_bytes: u64) -> Vec<DeadLetter> {
        let is_wanted = |id: &&i64| {
            let letter = self.rows.get(*id);
            letter.is_some_and(|letter| letter.status == Status::Replaying)
        };
        let mut found: Vec<i64> = ids.iter().filter(is_wanted).copied().collect();
        found.sort_by_key(|id| self.rows[id].place);
        let resends = ids
            .iter()
            .filter_map(|id| self.resends.get(id)?.letter(*id));
        let mut bytes = 0;
        let fits = |letter: &DeadLetter| {
            let is_first = bytes == 0;
            bytes += self.size(letter.id);
            is_first || bytes <= max_bytes
        };
        let letters = found.into_iter().map(|id| self.to_send(id));
        letters.chain(resends).take_while(fits).collect()
    }

    pub fn look(&mut self, look: &Poll, clock: Duration) -> Polled {
        let mut looked = Polled::default();
        for letter in self.rows.values_mut() {
            if !letter.status.allows(Change::Due) {
                continue;
            }
            match letter.retry_at {
                Some(at) if at <= clock => {
                    (letter.status, letter.retry_at) = (Change::Due.target(), None);
                }
                Some(at) => {
                    let wait = at - clock;
                    looked.next_due = Some(looked.next_due.map_or(wait, |due| due.min(wait)));
                }
                None => {}
            }
        }
        let mut keys = BTreeSet::new();
        for (id, letter) in &self.rows {
            if letter.status == Status::Replaying && *id > look.after && !look.except.contains(id) {
                looked.replaying.push(self.wanted(*id));
            }
            if letter.status == Status::Ignored
                && look.acted_on.contains(id)
                && letter.key.is_some()
            {
                looked.ignored.push(self.wanted(*id));
            }
            if letter.status == Status::Held {
                keys.insert((&letter.topic, letter.key.as_deref().unwrap_or_default()));
            }
        }
        let resends = self
            .resends
            .range(look.after + 1..)
            .filter(|(id, _)| !look.except.contains(id));
        looked
            .replaying
            .extend(resends.filter_map(|(id, resend)| resend.wanted(*id)));
        for (topic, key) in keys {
            let first = self.of_key(topic, key)[0];
            if self.rows[&first].status.allows(Change::Release) {
                looked.first.push(self.wanted(first));
            }
        }
        looked.counts = self.counts();
        for topic in &look.topics {
            let letters = self.of_setup(topic).len() as u64;
            if letters > 0 {
                looked.closed_topics.push((topic.clone(), letters));
            }
        }
        looked
    }

    fn of_setup(&self, topic: &str) -> Vec<i64> {
        let is_its = |letter: &Stored| {
            letter.status.is_open() && letter.topic == topic && letter.class == Some(Class::Setup)
        };
        let found = self.rows.iter().filter(|(_, letter)| is_its(letter));
        found.map(|(id, _)| *id).collect()
    }

    /// The topic takes records again.
    pub fn opened(&mut self, topic: &str, clock: Duration, dice: &mut Dice) {
        for id in self.of_setup(topic) {
            let letter = self.rows.get_mut(&id).expect("found above");
            if letter.status.apply(Change::TopicOpens) {
                let after = dice.between(Duration::ZERO, Duration::from_secs(60));
                letter.retry_at = Some(clock + after);
            }
        }
    }

    /// Closed letters of events before this one are removed, but an ignored one only after its row.
    pub fn retire(&mut self, since: usize, removed_rows: &BTreeSet<usize>) -> u64 {
        let before = self.rows.len();
        self.rows.retain(|_, letter| {
            let guards_row =
                letter.status == Status::Ignored && !removed_rows.contains(&letter.event);
            letter.status.is_open() || letter.event >= since || guards_row
        });
        (before - self.rows.len()) as u64
    }
}
