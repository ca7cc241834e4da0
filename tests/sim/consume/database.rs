//! The consumers' database, as far as READ COMMITTED, row locks and unique keys matter to them. Each statement is a turn
//! of its own: anything may happen between two of them.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use walpost::{
    consume::core::{
        Aggregate, CallResult, ConsumerRecord, DeadLetterCause, DueDeadLetter, EventTimes,
        FencingToken, FunctionStore, IdOrder, InboxFacts, LookupStore, NewDeadLetter, Ownership,
        PartitionStore, RetryOutcome, VersionGaps, VersionGuard, decision::WaitReason,
        tombstone::Tombstone,
    },
    core::dead_letter::{messages::Fault, rule, state::Change},
};

use super::{
    gaps::Stored,
    topic::Kind,
    world::{self, Claim, Disk, Rule, Shared, Status, World},
};

/// A transaction that is open.
#[derive(Debug, Default)]
pub struct Transaction {
    part: usize,
    /// The server has its commit.
    is_committing: bool,
    /// What the inbox had forgotten when it began.
    forgotten: Vec<Option<i64>>,
    claims: BTreeMap<usize, Claim>,
    letters: Vec<(usize, world::DeadLetter)>,
    /// Letters that are locked, each the first of its key.
    heads: Vec<usize>,
    /// Locked ones behind them.
    followers: Vec<usize>,
    ended: Vec<(usize, RetryOutcome)>,
    effects: Vec<usize>,
    next: Option<(i64, i64)>,
    /// Keys whose versions are locked.
    keys: HashSet<Vec<u8>>,
    raised: Stored,
    /// Gap letters that become due.
    woken: Vec<usize>,
}

/// The connection is lost.
#[derive(Debug)]
pub struct Lost;

/// Lets others go on.
pub struct Turn(bool);

pub fn turn() -> Turn {
    Turn(false)
}

impl Future for Turn {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        match std::mem::replace(&mut self.0, true) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }
}

impl World {
    pub fn new_token(&mut self) -> i64 {
        self.tokens += 1;
        self.tokens
    }

    pub fn is_locked(&self, part: usize) -> bool {
        self.has(Rule::Fence) && self.open.values().any(|open| open.part == part)
    }

    pub fn is_letter_locked(&self, event: usize) -> bool {
        let locks =
            |open: &Transaction| open.heads.contains(&event) || open.followers.contains(&event);
        self.open.values().any(locks)
    }

    /// The connection is gone. A commit that the server has gets through, or doesn't.
    pub fn disconnect(&mut self, session: usize) {
        let Some(open) = self.open.get(&session) else {
            return;
        };
        if open.is_committing && self.dice.one_in(2) {
            self.note(|| format!("session {session} ends, but its commit gets through"));
            self.commit(session);
        } else {
            self.note(|| format!("session {session} ends in its transaction"));
            self.open.remove(&session);
        }
        self.broken.insert(session);
    }

    /// A failover to a standby that lacks the last commits, or a backup.
    pub fn restore(&mut self) {
        match self.backup.take() {
            None => self.backup = Some(self.disk.clone()),
            Some(backup) if self.dice.one_in(3) => {
                self.note(|| "the database is put back".into());
                self.broken.extend(self.open.keys());
                self.open.clear();
                self.forget_answers();
                // What operators had accepted is forgotten, too.
                for (part, next) in backup.next.iter().enumerate() {
                    self.beginning[part] = self.beginning[part].min(*next);
                }
                (self.disk, self.owed) = (backup, None);
                self.disk.grow(self.log.len());
                self.applied.clear();
            }
            Some(_) => {}
        }
    }

    /// Rows of the inbox that are older than `keep`.
    pub fn clean_up(&mut self) {
        if let Some((part, to)) = self.owed.take() {
            let forgotten = &mut self.disk.forgotten[part];
            *forgotten = (*forgotten).max(Some(to));
            return;
        }
        let part = self.dice.below(self.parts());
        if self.is_locked(part) {
            return;
        }
        let (next, now) = (self.disk.next[part], self.now);
        let rows = self.disk.inbox.iter();
        let old = rows.filter(|(_, row)| {
            let is_passed = row.offset < next || !self.has(Rule::KeepAbovePosition);
            row.part == part && row.written.max(row.at) <= now - self.keep && is_passed
        });
        let old: Vec<_> = old.map(|(event, row)| (*event, row.at)).collect();
        // Once partitions were added, the consumer must never be `keep` behind: the manual says so.
        let waits = |event: &usize| {
            let logs = self.log.iter().zip(&self.disk.next);
            let mut unread = logs.flat_map(|(log, next)| log.iter().skip(*next as usize));
            unread.any(|(other, _)| other == event)
        };
        if self.has_grown() && old.iter().any(|(event, _)| waits(event)) {
            return;
        }
        let Some(newest) = old.iter().map(|(_, at)| *at).max() else {
            return;
        };
        self.note(|| format!("the inbox of {part} forgets up to {newest}: {old:?}"));
        for (event, _) in old {
            self.disk.inbox.remove(&event);
        }
        self.owed = Some((part, newest));
        if self.has(Rule::ForgetAtOnce) {
            self.clean_up();
        }
    }

    /// Letters of the partition that may be run now.
    pub fn runnable(&mut self, part: usize) -> Vec<usize> {
        let (mut first, mut found) = (BTreeMap::new(), Vec::new());
        for (event, letter) in &self.disk.letters {
            if !letter.status.is_open() {
                continue;
            }
            match self.events[*event].key {
                _ if letter.is_gap => {
                    found.extend(self.is_next_gap_letter(*event).then_some(*event))
                }
                Some(key) if self.has(Rule::HeadFirst) => {
                    let first = first.entry(key).or_insert((letter.number, *event));
                    *first = (*first).min((letter.number, *event));
                }
                _ => found.push(*event),
            }
        }
        found.extend(first.values().map(|(_, event)| *event));
        found.retain(|event| {
            let letter = &self.disk.letters[event];
            if letter.part != part {
                return false;
            }
            rule::may_run(letter.status)
                || letter.status.allows(Change::Due) && letter.is_due && self.dice.one_in(3)
        });
        found
    }

    pub fn outcome(&mut self, event: usize) -> CallResult {
        let fault = || Fault::event("P0001", String::new());
        let it = &self.events[event];
        let (kind, is_mended) = (it.kind, it.is_mended);
        let is_silent = kind == Kind::Flaky && !is_mended && self.dice.below(5) < 3;
        if self.outage || is_silent {
            let now = self.now;
            self.events[event].unanswered.get_or_insert(now);
            return match self.has(Rule::Outage) {
                true => CallResult::Transient(fault()),
                false => CallResult::Permanent(fault()),
            };
        }
        match kind == Kind::Bad && !is_mended {
            true => CallResult::Permanent(fault()),
            false => CallResult::Applied,
        }
    }

    fn known(
        &self,
        part: usize,
        forgotten: &[Option<i64>],
        letters: &BTreeMap<usize, world::DeadLetter>,
        duplicates: HashSet<i64>,
    ) -> InboxFacts {
        let open = letters
            .iter()
            .filter(|(_, letter)| letter.status.is_open() && !letter.is_gap);
        let keys = open.filter_map(|(event, _)| self.events[*event].key);
        let keys = keys.filter(|_| self.has(Rule::HoldKey));
        let forgets = self.has(Rule::OlderThanInbox);
        let anywhere = forgotten.iter().copied().max().flatten();
        // Events from before a partition was added may have been in any other one.
        let has_moved = match self.added[part] {
            Some(_) => self.has(Rule::MovedKeys),
            None => self.has_grown() && self.has(Rule::MovedBetweenOld),
        };
        let moved = anywhere.filter(|_| has_moved);
        InboxFacts {
            duplicates,
            with_letter: letters.keys().map(usize::to_string).collect(),
            held: keys
                .map(|key| (key.as_bytes().to_vec(), vec![None]))
                .collect(),
            forgotten: forgotten[part].max(moved).filter(|_| forgets),
            forgotten_anywhere: anywhere.filter(|_| forgets),
            ..InboxFacts::default()
        }
    }

    fn apply(&mut self, events: &[usize]) {
        for event in events {
            let letter = self.disk.letters.get(event);
            if letter.is_some_and(|letter| letter.status == Status::Ignored) {
                self.fail("an ignored event was applied");
            }
        }
        self.disk.effects.extend(events);
    }

    /// Makes a transaction's changes to versions and to letters that exist.
    fn update(disk: &mut Disk, open: &Transaction) {
        for (key, version) in &open.raised {
            let stored = disk.versions.entry(key.clone()).or_insert(*version);
            *stored = i64::max(*version, *stored);
        }
        for event in &open.woken {
            disk.letters.get_mut(event).expect("a letter").is_due = true;
        }
        for event in &open.heads {
            start(&mut disk.letters.get_mut(event).expect("a letter").status);
        }
        for (event, end) in &open.ended {
            let letter = disk.letters.get_mut(event).expect("a letter");
            start(&mut letter.status);
            if letter.status.apply(end.change()) {
                (letter.is_gap, letter.is_late) = (false, is_late(end));
                if let RetryOutcome::Waits { is_due, .. } = end {
                    (letter.is_gap, letter.is_due) = (true, *is_due);
                    continue;
                }
                letter.is_due = letter.status.allows(Change::Due);
                letter.attempts += 1;
            }
        }
    }

    /// Reads as a session does, which sees the changes of its own transaction.
    fn read_as<T>(&mut self, session: usize, read: impl FnOnce(&mut World) -> T) -> T {
        let Some(open) = self.open.get(&session) else {
            return read(self);
        };
        let committed = (self.disk.letters.clone(), self.disk.versions.clone());
        World::update(&mut self.disk, open);
        let found = read(self);
        (self.disk.letters, self.disk.versions) = committed;
        found
    }

    fn dead_letter(&self, event: usize) -> DueDeadLetter {
        let row = &self.disk.letters[&event];
        DueDeadLetter {
            id: event as i64,
            attempts: row.attempts,
            record: self.record(row.part, row.offset, event, false),
            is_gap: row.is_gap,
            is_accepted: row.is_accepted,
        }
    }

    fn followers(&self, first: usize, most: usize) -> Vec<DueDeadLetter> {
        let (head, key) = (&self.disk.letters[&first], self.events[first].key);
        let place = |event: usize, it: &world::DeadLetter| {
            if it.is_gap {
                (self.events[event].version, event)
            } else {
                (None, it.number)
            }
        };
        let mut behind: Vec<_> = self.disk.letters.iter().collect();
        behind.retain(|(event, it)| {
            key.is_some()
                && self.events[**event].key == key
                && it.status.is_open()
                && it.is_gap == head.is_gap
                && place(**event, it) > place(first, head)
        });
        behind.sort_by_key(|(event, it)| place(**event, it));
        let may_follow = |it: &world::DeadLetter| {
            (it.is_gap || rule::may_run(it.status)) && it.part == head.part
        };
        if !self.has(Rule::FollowInOrder) {
            behind.retain(|(_, it)| may_follow(it));
        }
        let behind = behind.into_iter().take_while(|(_, it)| may_follow(it));
        let followers = behind.take(most).map(|(event, _)| self.dead_letter(*event));
        followers.collect()
    }

    fn commit(&mut self, session: usize) {
        let open = self.open.remove(&session).expect("an open transaction");
        self.apply(&open.effects);
        self.disk.before[open.part] = self.disk.letters.clone();
        for (event, end) in &open.ended {
            if is_late(end) && self.disk.letters[event].is_gap {
                self.check_overtaken(*event);
            }
        }
        World::update(&mut self.disk, &open);
        for (event, claim) in &open.claims {
            if !open.letters.iter().any(|(other, _)| other == event) {
                self.applied.insert((open.part, claim.offset));
            }
        }
        self.disk.inbox.extend(open.claims);
        for (event, mut letter) in open.letters {
            letter.number = self.disk.letters.len();
            self.disk.letters.entry(event).or_insert(letter);
        }
        if let Some((next, token)) = open.next {
            self.moves(open.part, next);
            self.disk.token[open.part] = token;
        }
        self.check_gap_letters();
    }

    fn moves(&mut self, part: usize, next: i64) {
        for offset in self.disk.next[part]..next {
            if !self.is_settled(part, offset) {
                self.fail("the position passed an unsettled event");
            }
        }
        self.disk.next[part] = next;
    }
}

fn is_late(end: &RetryOutcome) -> bool {
    matches!(end, RetryOutcome::Failed(fault, _) if fault.code == "version_late")
}

/// Here a held letter is released when it is run, not when the one before it is closed.
fn start(status: &mut Status) {
    status.apply(Change::Release);
    status.apply(Change::Due);
}

/// A connection of one owner.
pub struct Connection {
    pub world: Shared,
    pub id: usize,
}

impl Connection {
    /// One statement.
    async fn statement<T>(&self, mut work: impl FnMut(&mut World) -> Option<T>) -> Result<T, Lost> {
        loop {
            turn().await;
            let mut world = self.world.borrow_mut();
            if world.broken.remove(&self.id) {
                return Err(Lost);
            }
            // `None`: it waits for a lock.
            if let Some(answer) = work(&mut world) {
                return Ok(answer);
            }
        }
    }

    fn numbers(records: &[&ConsumerRecord]) -> Vec<usize> {
        let ids = records.iter().map(|record| record.event_id.parse());
        ids.map(|id| id.expect("a number")).collect()
    }
}

impl PartitionStore for Connection {
    type Error = Lost;

    async fn take_over(&mut self, partition: i32) -> Result<Ownership, Lost> {
        let (id, part) = (self.id, partition as usize);
        self.statement(|world| {
            if world.is_locked(part) {
                return None;
            }
            let token = world.new_token();
            world.disk.token[part] = token;
            let position = match world.has(Rule::PositionOfDatabase) {
                true => world.disk.next[part],
                false => world.copied[part],
            };
            world.note(|| format!("session {id} takes over {part} at {position}"));
            Some(Ownership {
                partition,
                token: FencingToken(token),
                position,
                gaps_accepted: 0,
            })
        })
        .await
    }

    async fn begin(&mut self, owned: &Ownership) -> Result<bool, Lost> {
        let (id, part) = (self.id, owned.partition as usize);
        self.statement(|world| {
            if world.is_locked(part) {
                return None;
            }
            if world.has(Rule::Fence) && world.disk.token[part] != owned.token.0 {
                world.note(|| format!("session {id} has lost {part}"));
                return Some(false);
            }
            let forgotten = world.disk.forgotten.clone();
            let open = Transaction {
                part,
                forgotten,
                ..Transaction::default()
            };
            world.open.insert(id, open);
            Some(true)
        })
        .await
    }

    async fn has_due_letter(
        &mut self,
        owned: &Ownership,
        except: &[i64],
    ) -> Result<Option<bool>, Lost> {
        let part = owned.partition as usize;
        self.statement(|world| {
            if world.has(Rule::Fence) && world.disk.token[part] != owned.token.0 {
                return Some(None);
            }
            let mut runnable = world.runnable(part).into_iter();
            Some(Some(runnable.any(|it| !except.contains(&(it as i64)))))
        })
        .await
    }

    async fn claim(&mut self, records: &[&ConsumerRecord]) -> Result<InboxFacts, Lost> {
        let (id, events) = (self.id, Self::numbers(records));
        let duplicates = self.statement(|world| {
            let others = world.open.iter().filter(|(other, _)| **other != id);
            let mut others = others.flat_map(|(_, open)| open.claims.keys());
            if others.any(|event| events.contains(event)) {
                return None;
            }
            let mut duplicates = HashSet::new();
            let mut claims = BTreeMap::new();
            for (event, record) in events.iter().zip(records) {
                let is_claimed = world.disk.inbox.contains_key(event) && world.has(Rule::EventIds);
                if is_claimed || claims.contains_key(event) && world.has(Rule::WithinBatch) {
                    duplicates.insert(record.offset);
                    continue;
                }
                let written = world.now;
                let at = match world.has(Rule::KeepUntilItOccurs) {
                    true => record.at,
                    false => record.at.min(written),
                };
                let claim = Claim {
                    part: record.partition as usize,
                    offset: record.offset,
                    at,
                    written,
                };
                claims.insert(*event, claim);
            }
            if !world.has(Rule::ClaimWithEffect) {
                world.disk.inbox.extend(claims.clone());
            }
            world.open.get_mut(&id).expect("a transaction").claims = claims;
            if !world.has(Rule::PositionWithEffect) {
                let last = records.last().expect("a record");
                world.disk.next[last.partition as usize] = last.offset + 1;
            }
            Some(duplicates)
        });
        let duplicates = duplicates.await?;
        self.statement(|world| {
            let open = &world.open[&id];
            let forgotten = match world.has(Rule::BoundAfterClaim) {
                true => &world.disk.forgotten,
                false => &open.forgotten,
            };
            Some(world.known(
                open.part,
                forgotten,
                &world.disk.letters,
                duplicates.clone(),
            ))
        })
        .await
    }

    async fn unclaim(&mut self, records: &[&ConsumerRecord]) -> Result<(), Lost> {
        self.statement(|world| {
            let open = world.open.get_mut(&self.id).expect("a transaction");
            for event in Self::numbers(records) {
                open.claims.remove(&event);
            }
            Some(())
        })
        .await
    }

    async fn read_versions(&mut self, of: &[Aggregate]) -> Result<Vec<(Aggregate, i64)>, Lost> {
        self.statement(|world| {
            assert!(
                world.holds_gaps,
                "events without versions cause no statement"
            );
            world.lock_versions(self.id, of.iter())?;
            let versions = world.read_as(self.id, |world| world.disk.versions.clone());
            let stored = |it: &Aggregate| Some((it.clone(), *versions.get(&it.key)?));
            Some(of.iter().filter_map(stored).collect())
        })
        .await
    }

    async fn raise_versions(&mut self, raised: &HashMap<Aggregate, i64>) -> Result<(), Lost> {
        self.statement(|world| {
            world.lock_versions(self.id, raised.keys())?;
            let open = world.open.get_mut(&self.id).expect("a transaction");
            open.raised.extend(
                raised
                    .iter()
                    .map(|(it, version)| (it.key.clone(), *version)),
            );
            Some(())
        })
        .await
    }

    async fn keep_tombstones(&mut self, _: &HashMap<Aggregate, Tombstone>) -> Result<(), Lost> {
        // No record has a position, so no tombstone hides an event.
        Ok(())
    }

    async fn read_version_guard(
        &mut self,
        of: &[Aggregate],
        gaps: VersionGaps,
    ) -> Result<VersionGuard, Lost> {
        let applied = self.read_versions(of).await?;
        self.statement(|world| {
            world.read_as(self.id, |world| {
                let places = of.iter().filter_map(|it| world.gap_range(it));
                Some(VersionGuard::new(gaps, applied.clone(), places.collect()))
            })
        })
        .await
    }

    async fn wake_gap_letters(&mut self, applied: &HashMap<Aggregate, i64>) -> Result<(), Lost> {
        self.statement(|world| {
            for (aggregate, version) in applied {
                let mut woken = world.gap_letters(&aggregate.key);
                woken.retain(|event| {
                    world.events[*event].version <= Some(version + 1)
                        && world.has(Rule::WakeGapLetters)
                });
                world
                    .open
                    .get_mut(&self.id)
                    .expect("a transaction")
                    .woken
                    .extend(woken);
            }
            Some(())
        })
        .await
    }

    async fn lock_due_letters(
        &mut self,
        except: &[i64],
        most: usize,
        _: IdOrder,
    ) -> Result<Vec<DueDeadLetter>, Lost> {
        let id = self.id;
        let chosen = self.statement(|world| {
            let mut runnable = world.read_as(id, |world| world.runnable(world.open[&id].part));
            runnable.retain(|event| !except.contains(&(*event as i64)));
            let mut chosen = Vec::new();
            while chosen.len() < most && !runnable.is_empty() {
                chosen.push(runnable.swap_remove(world.dice.below(runnable.len())));
            }
            Some(chosen)
        });
        let mut chosen = chosen.await?;
        if chosen.is_empty() {
            return Ok(Vec::new());
        }
        // The statement finds rows, locks them, and then looks at them again.
        self.statement(|world| {
            if world.has(Rule::Recheck) {
                chosen.retain(|it| {
                    !world.is_letter_locked(*it) && world.disk.letters[it].status.is_open()
                });
            }
            let open = world.open.get_mut(&id).expect("a transaction");
            open.heads.extend(&chosen);
            Some(chosen.iter().map(|it| world.dead_letter(*it)).collect())
        })
        .await
    }

    async fn lock_followers(
        &mut self,
        heads: &[DueDeadLetter],
        each: usize,
    ) -> Result<Vec<Vec<DueDeadLetter>>, Lost> {
        self.statement(|world| {
            let followers = heads.iter().map(|it| world.followers(it.id as usize, each));
            let followers: Vec<_> = followers.collect();
            let open = world.open.get_mut(&self.id).expect("a transaction");
            open.followers = followers
                .iter()
                .flatten()
                .map(|it| it.id as usize)
                .collect();
            Some(followers)
        })
        .await
    }

    async fn store_outcomes(&mut self, ends: &[(i64, RetryOutcome)]) -> Result<(), Lost> {
        let id = self.id;
        self.statement(|world| {
            world.note(|| format!("session {id}: letters end as {ends:?}"));
            let open = world.open.get_mut(&id).expect("a transaction");
            let ends = ends.iter().map(|(it, end)| (*it as usize, end.clone()));
            open.ended.extend(ends);
            Some(())
        })
        .await
    }

    async fn commit(
        &mut self,
        owned: &Ownership,
        letters: &[NewDeadLetter<'_>],
    ) -> Result<FencingToken, Lost> {
        let (id, part) = (self.id, owned.partition as usize);
        let token = self.statement(|world| {
            let token = world.new_token();
            for letter in letters {
                world.put_letter(id, part, letter);
            }
            let is_contiguous = world.has(Rule::Contiguous);
            let open = world.open.get_mut(&id).expect("a transaction");
            let last = open.claims.values().map(|claim| claim.offset + 1).max();
            let last = last.filter(|_| !is_contiguous).unwrap_or_default();
            open.next = Some((owned.position.max(last), token));
            open.is_committing = true;
            Some(token)
        });
        let token = token.await?;
        self.statement(|world| {
            world.note(|| format!("session {id} commits {part} up to {}", owned.position));
            world.commit(id);
            Some(FencingToken(token))
        })
        .await
    }

    async fn rollback(&mut self) -> Result<(), Lost> {
        self.statement(|world| {
            world.open.remove(&self.id);
            Some(())
        })
        .await
    }
}

impl FunctionStore for Connection {
    /// The function takes no time, so the calls have their full size.
    fn event_times(&self) -> EventTimes {
        let mut times = EventTimes::default();
        times.record(std::time::Duration::ZERO);
        times.record(std::time::Duration::ZERO);
        times
    }

    async fn call_or_abort(&mut self, records: &[&ConsumerRecord]) -> Result<CallResult, Lost> {
        let result = self.call(records).await?;
        if result != CallResult::Applied {
            // The server frees the locks at once. Any statement but a rollback then finds no transaction.
            self.world.borrow_mut().open.remove(&self.id);
        }
        Ok(result)
    }

    async fn call(&mut self, records: &[&ConsumerRecord]) -> Result<CallResult, Lost> {
        let id = self.id;
        self.statement(|world| {
            let mut done = Vec::new();
            for record in records {
                let event = record.event_id.parse().expect("a number");
                let answer = world.outcome(event);
                world.note(|| format!("session {id} calls for event {event}: {answer:?}"));
                if answer != CallResult::Applied {
                    return Some(answer);
                }
                done.push(event);
            }
            let is_letter = !world.open[&id].heads.is_empty();
            if is_letter && !world.has(Rule::ResolveWithEffect) {
                world.apply(&done);
            } else {
                let open = world.open.get_mut(&id).expect("a transaction");
                open.effects.extend(done);
            }
            Some(CallResult::Applied)
        })
        .await
    }
}

impl LookupStore for Connection {
    async fn resolve_and_lock_successors(
        &mut self,
        ids: &[i64],
    ) -> Result<Vec<(i64, DueDeadLetter)>, Lost> {
        let outcomes = Vec::from_iter(ids.iter().map(|id| (*id, RetryOutcome::Resolved)));
        self.store_outcomes(&outcomes).await?;
        self.statement(|world| {
            let successors = world.read_as(self.id, |world| {
                let successor = |id: &i64| {
                    let next = world.followers(*id as usize, 1).pop()?;
                    let status = world.disk.letters[&(next.id as usize)].status;
                    (status == Status::Held).then_some((*id, next))
                };
                Vec::from_iter(ids.iter().filter_map(successor))
            });
            let open = world.open.get_mut(&self.id).expect("a transaction");
            open.heads
                .extend(successors.iter().map(|(_, it)| it.id as usize));
            Some(successors)
        })
        .await
    }

    async fn look_up(
        &mut self,
        owned: &Ownership,
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Option<InboxFacts>, Lost> {
        let (part, events) = (owned.partition as usize, Self::numbers(records));
        let known = self.statement(|world| {
            let disk = &world.disk;
            if world.has(Rule::LookWithToken) && disk.token[part] != owned.token.0 {
                return Some(None);
            }
            let known = events.iter().zip(records);
            let known = known
                .filter(|(event, _)| disk.inbox.contains_key(event) && world.has(Rule::EventIds));
            let duplicates = known.map(|(_, record)| record.offset).collect();
            let letters = match world.has(Rule::WriteFirst) {
                true => &disk.letters,
                false => &disk.before[part],
            };
            Some(Some(world.known(
                part,
                &disk.forgotten,
                letters,
                duplicates,
            )))
        });
        let Some(known) = known.await? else {
            return Ok(None);
        };
        let versions = VersionGuard::read(self, records, gaps).await?;
        Ok(Some(InboxFacts { versions, ..known }))
    }
}

impl World {
    /// Locks the versions of these keys, if the session has a transaction. `None`: it must wait.
    fn lock_versions<'a>(
        &mut self,
        session: usize,
        of: impl Iterator<Item = &'a Aggregate>,
    ) -> Option<()> {
        if !self.open.contains_key(&session) {
            return Some(());
        }
        let keys: HashSet<_> = of.map(|it| it.key.clone()).collect();
        let mut others = self.open.iter().filter(|(other, _)| **other != session);
        if others.any(|(_, open)| !open.keys.is_disjoint(&keys)) {
            // A session that waits while it has such locks may be in a deadlock, which the server ends.
            if !self.open[&session].keys.is_empty() && self.dice.one_in(20) {
                self.disconnect(session);
            }
            return None;
        }
        self.open.get_mut(&session)?.keys.extend(keys);
        Some(())
    }

    fn put_letter(&mut self, session: usize, part: usize, letter: &NewDeadLetter<'_>) {
        let event: usize = letter.record.event_id.parse().expect("a number");
        self.note(|| {
            format!(
                "session {session}: event {event} is a letter, {:?}",
                letter.cause
            )
        });
        let it = self.events[event].clone();
        let is_patient = it
            .unanswered
            .is_some_and(|at| self.now - at >= super::history::RETRY_LIMIT);
        if matches!(letter.cause, DeadLetterCause::Failed(_))
            && it.kind == Kind::Good
            && !is_patient
        {
            self.fail("an outage made a letter of a good event");
        }
        let is_old = letter.cause == DeadLetterCause::Waits(WaitReason::OlderThanInbox);
        if is_old && it.key.is_some() && self.applied.contains(&(part, letter.record.offset)) {
            self.fail("a record that was read again was taken for an old one");
        }
        let status = letter.status();
        if status == Status::Pending && letter.retry_after.is_none() && !letter.is_gap() {
            self.fail("a letter is pending without a retry");
        }
        let row = world::DeadLetter {
            number: 0,
            part,
            offset: letter.record.offset,
            status,
            attempts: 0,
            is_due: letter.retry_after.is_some(),
            is_old,
            is_gap: letter.is_gap(),
            is_late: matches!(letter.cause, DeadLetterCause::Waits(WaitReason::Late(_))),
            is_accepted: false,
        };
        let keeps_claim = self.has(Rule::LetterClaims);
        let open = self.open.get_mut(&session).expect("a transaction");
        open.letters.push((event, row));
        if !keeps_claim {
            open.claims.remove(&event);
        }
    }
}
