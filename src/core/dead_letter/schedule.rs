//! When dead letters are written, looked for and read: what is next for the task that does it, one request at
//! a time, and what follows from its answers.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use tracing::{debug, info, warn};

use crate::{
    backoff::Backoff,
    core::{
        Command, Core, Now, OwnDeadLetters,
        dead_letter::{
            copy::{Copy, Details},
            hold_key::HoldKey,
            model::{
                self, DeadLetterCounts, Fate, Fault, NewDeadLetter, Noted, Owner, Polled, Write,
            },
            release::Named,
            requests::{Reply, Request, RequestError, Written},
        },
        ledger::{Row, Seq},
        send::Enqueue,
    },
};

/// The table is polled this often although no message asks for it: one may be lost.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// A message is answered by a poll at once, and by two more.
const ECHOES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(2)];

/// But not more often than this, and after each poll that found nothing to do after twice the pause: any role may
/// write such messages.
const POLL_PAUSE: Duration = Duration::from_millis(50);
const IDLE_POLLS: u32 = 5;

/// A letter that waits for the stream is looked at again after this.
const POLL_AGAIN: Duration = Duration::from_millis(500);

/// And then only after a pause this many times as long as the last one took.
const POLL_PAUSE_FACTOR: u32 = 4;

/// Letters that operators acted on which are remembered; what is done to more at once shows at the next
/// event of each key.
const ACTED_ON: usize = 10_000;

/// For so long: by then what was done to them can be seen.
const SEEN_WITHIN: Duration = Duration::from_secs(60);

/// Closed letters are removed this often.
const RETIRE_INTERVAL: Duration = Duration::from_secs(600);

/// Reading pauses no longer than this for the last letters of a key.
const FINAL_RELEASE: Duration = Duration::from_secs(5);

/// Writes in one transaction: few enough that a slow server is through in time.
const BATCH: usize = 500;

/// What the task is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Doing {
    Nothing,
    Writing,
    Taking,
    Fetching,
    Polling,
    Opening,
    Retiring,
}

/// What an operator's action says in the log.
#[derive(serde::Deserialize)]
struct Action {
    id: i64,
}

pub struct Schedule {
    /// Whose letters; `None`: nothing is requested.
    owner: Option<Owner>,
    doing: Doing,
    /// The rows of what is being written, in order.
    writing: Vec<(Seq, Option<HoldKey>)>,
    /// The last request was to write.
    wrote: bool,
    /// What could not be written and is tried again.
    again: Option<Vec<Write>>,
    poll: bool,
    echoes: [Option<Instant>; 2],
    /// Letters that operators acted on, and when that was read. A poll may come before it can see what
    /// they did.
    acted_on: Vec<(i64, Instant)>,
    polled_at: Instant,
    /// How long the last poll took.
    poll_took: Duration,
    /// The number of polls in a row that found nothing to do.
    idle_polls: u32,
    /// Letters up to this id could not be sent.
    poll_after: i64,
    /// When the next letter is due.
    due: Option<Instant>,
    fetch: Vec<Named>,
    /// Topics that accept records again, and up to which id their letters are due.
    opening: Vec<(Box<str>, i64)>,
    retired_at: Option<Instant>,
    /// The letter up to which closed ones were removed.
    retire_after: i64,
    final_release_since: Option<Instant>,
    pauses: Backoff,
    pause_until: Instant,
    is_failing: bool,
    /// Why none can be written.
    pub error: Option<String>,
    pub counts: Option<DeadLetterCounts>,
}

impl Schedule {
    pub fn new(now: Instant) -> Self {
        Schedule {
            owner: None,
            doing: Doing::Nothing,
            writing: Vec::new(),
            wrote: false,
            again: None,
            poll: false,
            echoes: [None; 2],
            acted_on: Vec::new(),
            polled_at: now,
            poll_took: Duration::ZERO,
            idle_polls: 0,
            poll_after: 0,
            due: None,
            fetch: Vec::new(),
            opening: Vec::new(),
            retired_at: None,
            retire_after: 0,
            final_release_since: None,
            pauses: Backoff::new(Duration::from_millis(200), Duration::from_secs(10)),
            pause_until: now,
            is_failing: false,
            error: None,
            counts: None,
        }
    }

    /// A request is being carried out.
    pub fn is_busy(&self) -> bool {
        self.doing != Doing::Nothing
    }

    /// What was to be written for an older stream is forgotten: its rows come again.
    fn restart(&mut self, owner: Option<Owner>) {
        self.writing.clear();
        self.again = None;
        self.fetch.clear();
        (self.doing, self.final_release_since) = (Doing::Nothing, None);
        (self.error, self.counts) = (None, None);
        self.poll = true;
        self.owner = owner;
    }

    /// An operator may have acted on a letter. A commit is streamed a moment before others can see what
    /// it did, so one poll may come too soon.
    pub fn wake(&mut self, now: Now, action: &[u8]) {
        self.poll = true;
        let action = serde_json::from_slice(action).ok();
        if let Some(Action { id }) = action.filter(|_| self.acted_on.len() < ACTED_ON) {
            self.acted_on.push((id, now.instant));
        }
        self.echoes = ECHOES.map(|after| Some(now.instant + after));
    }

    fn is_called(&mut self, now: Now) -> bool {
        for echo in &mut self.echoes {
            self.poll |= echo.take_if(|at| now.instant >= *at).is_some();
        }
        self.poll
    }
}

impl<P: Enqueue> Core<P> {
    /// Rows of the stream, or of one `table`, are read with what is known of dead letters.
    pub fn use_letters(&mut self, letters: Option<OwnDeadLetters>, table: Option<&str>) {
        let (owner, loaded) = letters.map(|own| (own.owner, own.loaded)).unzip();
        let generation = owner.as_ref().map_or(0, |owner: &Owner| owner.generation);
        let relations = &self.relations;
        let loaded = loaded.unwrap_or_default();
        let strays: BTreeSet<_> = loaded.keys.iter().map(|key| &*key.outbox).collect();
        let strays = strays.into_iter().filter(|outbox| !outbox.is_empty());
        for outbox in strays.filter(|outbox| relations.mapping_of(outbox).is_none()) {
            warn!(
                "open dead letters are of table {outbox}, which is not configured. If the table was renamed, give them its new name: UPDATE walpost.dead_letter SET \
                 outbox = 'schema.table' WHERE outbox = '{}'",
                outbox.replace('\'', "''")
            );
        }
        self.sender
            .load(generation, loaded, table, relations.loose());
        self.schedule.restart(owner);
    }

    fn request(&mut self, doing: Doing, request: Request) {
        if let Some(owner) = self.schedule.owner.clone() {
            self.schedule.doing = doing;
            self.commands.push(Command::Letters(owner, request));
        }
    }

    /// Requests what is next. Writing comes first. But rows of a held key may come as fast as they are written, and
    /// it would never be free: where only rows are left, something else has its turn after each write.
    /// `only_writes`: only what lets the slot pass.
    pub(in crate::core) fn request_dead_letters(&mut self, now: Now, only_writes: bool) {
        self.limit_final_release(now);
        // No take follows, and a stop may have to read on.
        if only_writes {
            self.sender.dead_letters.give_up_final_release();
        }
        let schedule = &mut self.schedule;
        let is_free = schedule.doing == Doing::Nothing && schedule.owner.is_some();
        if !is_free || now.instant < schedule.pause_until {
            return;
        }
        if let Some(writes) = schedule.again.take() {
            return self.request(Doing::Writing, Request::Write(writes));
        }
        let dead_letters = &self.sender.dead_letters;
        let writes = dead_letters.has_tasks();
        let wrote = std::mem::take(&mut schedule.wrote);
        if !only_writes && (!writes || (wrote && dead_letters.has_only_rows())) {
            self.request_other(now);
        }
        if writes && self.schedule.doing == Doing::Nothing {
            let schedule = &mut self.schedule;
            schedule.wrote = true;
            let tasks = self.sender.dead_letters.take_tasks(BATCH);
            let writes = tasks.into_iter().map(|task| {
                schedule.writing.push((task.seq, task.hold_key));
                task.write
            });
            let writes = writes.collect();
            self.request(Doing::Writing, Request::Write(writes));
        }
    }

    /// What operators wait for comes last.
    fn request_other(&mut self, now: Now) {
        if let Some(take) = self.sender.next_take(&self.ledger) {
            return self.request(Doing::Taking, Request::Take(take));
        }
        let schedule = &mut self.schedule;
        if let Some((ids, max_bytes)) = self.sender.next_fetch(&self.ledger, &schedule.fetch) {
            return self.request(Doing::Fetching, Request::Fetch { ids, max_bytes });
        }
        let since = now.since(schedule.polled_at);
        let again = self.sender.dead_letters.polls_again() && since >= POLL_AGAIN;
        let is_due = schedule.due.is_some_and(|due| now.instant >= due);
        let wanted = schedule.is_called(now) || is_due || again || since >= POLL_INTERVAL;
        // Whatever calls for it, a poll takes at most a part of the time.
        let pause = POLL_PAUSE * (1 << schedule.idle_polls);
        if wanted && since >= pause.max(schedule.poll_took * POLL_PAUSE_FACTOR) {
            (schedule.poll, schedule.due) = (false, None);
            schedule.polled_at = now.instant;
            schedule
                .acted_on
                .retain(|(_, at)| now.since(*at) < SEEN_WITHIN);
            let acted_on = schedule.acted_on.iter().map(|(id, _)| *id).collect();
            let poll = self.sender.next_poll(schedule.poll_after, acted_on);
            return self.request(Doing::Polling, Request::Poll(poll));
        }
        let opened = self.sender.topics.take_opened();
        schedule.opening.extend(opened.map(|topic| (topic, 0)));
        if let Some((topic, after)) = schedule.opening.first() {
            let request = Request::Opened(topic.to_string(), *after);
            return self.request(Doing::Opening, request);
        }
        let retired = schedule.retired_at.map(|at| now.since(at));
        if schedule.retire_after > 0 || retired.is_none_or(|since| since >= RETIRE_INTERVAL) {
            schedule.retired_at = Some(now.instant);
            let request = Request::Retire(self.settings.keep_resolved, schedule.retire_after);
            self.request(Doing::Retiring, request);
        }
    }

    fn limit_final_release(&mut self, now: Now) {
        let schedule = &mut self.schedule;
        if !self.sender.dead_letters.pauses_reading() {
            schedule.final_release_since = None;
            return;
        }
        let since = *schedule.final_release_since.get_or_insert(now.instant);
        if now.since(since) >= FINAL_RELEASE {
            schedule.final_release_since = None;
            self.sender.dead_letters.give_up_final_release();
            schedule.pause_until = now.instant + POLL_AGAIN;
        }
    }

    /// What became of a request.
    pub(in crate::core) fn on_letters(&mut self, now: Now, done: Result<Reply, RequestError>) {
        let doing = std::mem::replace(&mut self.schedule.doing, Doing::Nothing);
        let done = match done {
            Ok(done) => done,
            Err(RequestError::Fenced) => return self.supersede(now),
            Err(RequestError::Passing(error, writes)) => {
                self.letters_fail(now, doing, &error);
                let forgets = crate::faults::is_on(crate::faults::FORGET_WRITES);
                self.schedule.again = writes.filter(|_| !forgets);
                match doing {
                    Doing::Taking => self.sender.not_taken(),
                    Doing::Fetching => {
                        self.schedule.fetch.clear();
                        self.schedule.poll = true;
                    }
                    _ => {}
                }
                return;
            }
        };
        self.schedule.pauses.reset();
        if std::mem::take(&mut self.schedule.is_failing) {
            self.schedule.error = None;
            info!("dead letters can be written and read again");
        }
        match done {
            Reply::Written(written) => self.on_written(&written),
            Reply::Taken(taken) => self.sender.taken(&mut self.ledger, &self.relations, taken),
            Reply::Fetched(letters) => {
                // The others found no room yet, or are no longer to be sent.
                let left = &mut self.schedule.fetch;
                left.retain(|named| letters.iter().all(|letter| letter.id != named.id));
                if letters.is_empty() {
                    left.clear();
                }
                self.schedule.poll |= left.is_empty();
                self.sender
                    .fetched(&mut self.ledger, &self.relations, letters);
            }
            Reply::Polled(polled) => self.on_polled(now, &polled),
            Reply::Opened(next) => {
                let (topic, _) = self.schedule.opening.remove(0);
                self.schedule
                    .opening
                    .extend(next.map(|after| (topic, after)));
                self.schedule.poll = true;
            }
            Reply::Retired { gone, next } => {
                self.schedule.retire_after = next.unwrap_or(0);
                if gone > 0 {
                    debug!(
                        gone,
                        "removed old resolved and ignored dead letters, and old entries of the audit log"
                    );
                }
            }
            // Only asked for before a stream.
            Reply::Loaded(_) => {}
        }
    }

    fn on_written(&mut self, written: &Written) {
        let rows = std::mem::take(&mut self.schedule.writing);
        let writes = written.writes.iter().zip(&written.fates);
        for ((seq, hold_key), (write, fate)) in rows.iter().zip(writes) {
            let noted = match fate {
                Fate::Written(noted) => noted,
                Fate::Refused(why) => {
                    self.sender.unwritable(&self.ledger, *seq, why);
                    continue;
                }
            };
            match write {
                Write::NewDeadLetter(new_letter) => {
                    if let (Some(fault), Some(noted)) = (&new_letter.fault, noted) {
                        log_stored(new_letter, fault, noted.id);
                    }
                    self.schedule.poll |= new_letter.behind.is_none();
                    // A poll counts what else changes.
                    if let Some(counts) = &mut self.schedule.counts {
                        counts.held += u64::from(new_letter.behind.is_some() && noted.is_some());
                    }
                }
                Write::Fail(failure) => {
                    log_failed(failure);
                    self.schedule.poll = true;
                }
                Write::Resolve { id } => {
                    debug!(id, "dead letter resolved");
                    self.schedule.poll = true;
                }
                Write::Return { .. } | Write::Move { .. } => {}
            }
            let (of, durable) = (hold_key.as_ref(), written.durable);
            let row = self
                .sender
                .written(&mut self.ledger, *seq, of, write, durable);
            if let (Some(row), Some(noted)) = (&row, noted) {
                self.copy(write, row, noted);
            }
            if let Some(row) = row.filter(|row| row.letter.is_none()) {
                self.settled_rows += 1;
                self.latest_settled = self.latest_settled.max(Some(row.committed_at));
            }
        }
    }

    /// A letter that failed for the first time is copied to its topic, and so is one that is dead now.
    fn copy(&mut self, write: &Write, row: &Row, noted: &Noted) {
        if !self.settings.copies {
            return;
        }
        let details = |outbox, fault| Details {
            outbox,
            event_id: None,
            place: None,
            topic: "",
            partition: None,
            key: None,
            stored: None,
            raw: None,
            fault,
            noted,
        };
        let copy = match write {
            Write::NewDeadLetter(new_letter) if noted.is_new() => {
                let Some(fault) = &new_letter.fault else {
                    return;
                };
                Copy::of(&Details {
                    event_id: new_letter.event_id.as_deref(),
                    place: Some(new_letter.place),
                    topic: &new_letter.topic,
                    partition: new_letter.partition,
                    key: new_letter.key.as_deref(),
                    stored: new_letter.stored.as_ref(),
                    raw: new_letter.raw.as_ref().map(|raw| &raw.columns),
                    ..details(&new_letter.outbox, fault)
                })
            }
            Write::Fail(failure) if noted.is_new() || failure.is_dead() => {
                let Some(letter) = &row.letter else { return };
                let stored_row = self.sender.stored_row_of_letter(row);
                Copy::of(&Details {
                    event_id: letter.event_id.as_deref(),
                    place: letter.place,
                    topic: &stored_row.topic,
                    key: stored_row.key.as_deref(),
                    stored: stored_row.stored.as_ref(),
                    raw: stored_row.raw.as_ref().map(|raw| &raw.columns),
                    ..details(&letter.outbox, &failure.fault)
                })
            }
            _ => return,
        };
        self.commands.push(Command::Copy(copy));
    }

    fn on_polled(&mut self, now: Now, polled: &Polled) {
        let schedule = &mut self.schedule;
        schedule.poll_took = now.since(schedule.polled_at);
        let is_idle =
            polled.replaying.is_empty() && polled.first.is_empty() && polled.ignored.is_empty();
        schedule.idle_polls = match is_idle {
            true => (schedule.idle_polls + 1).min(IDLE_POLLS),
            false => 0,
        };
        schedule.due = polled
            .next_due
            .and_then(|after| now.instant.checked_add(after));
        let is_seen = |id: i64| polled.ignored.iter().any(|letter| letter.id == id);
        schedule.acted_on.retain(|(id, _)| !is_seen(*id));
        schedule.fetch = self.sender.polled(&self.ledger, polled);
        // Those that were named first come first, unless none of them can be sent now.
        let next = polled.next.filter(|_| schedule.fetch.is_empty());
        schedule.poll_after = next.unwrap_or(0);
        schedule.counts = Some(polled.counts);
    }

    fn letters_fail(&mut self, now: Now, doing: Doing, error: &anyhow::Error) {
        let text = if doing == Doing::Writing {
            format!("cannot write dead letters: {error:#}")
        } else {
            format!("cannot read dead letters: {error:#}")
        };
        let schedule = &mut self.schedule;
        if std::mem::replace(&mut schedule.is_failing, true) {
            debug!("{text}");
        } else {
            warn!("{text}; trying again");
        }
        let pause = self.random.up_to(schedule.pauses.longest());
        schedule.pause_until = now.instant + pause;
        if doing == Doing::Writing {
            schedule.error = Some(text.clone());
        }
        self.last_error = Some(text);
    }
}

/// Of a closed topic only the topic is logged, as all its events become letters.
fn log_stored(new_letter: &NewDeadLetter, fault: &Fault, id: i64) {
    let event_id = new_letter.event_id.as_deref().unwrap_or("without an id");
    let Fault { class, code, text } = fault;
    let position = new_letter.place.position;
    let topic = &new_letter.topic;
    match *class {
        "setup" => {
            debug!(id, event_id, %position, topic, code, "dead letter: its topic does not accept records");
        }
        class => warn!(
            %position, topic, class, code,
            "event {event_id} cannot be published: {text}; see `walpost dead-letters show {id}`"
        ),
    }
}

fn log_failed(failure: &model::Failure) {
    let Fault { class, code, text } = &failure.fault;
    let (id, dead) = (failure.id, failure.is_dead());
    match *class {
        "setup" | "passing" => debug!(
            id,
            code, dead, "dead letter: its topic does not accept records"
        ),
        class => warn!(
            class,
            code,
            dead,
            "dead letter {id} failed again: {text}; see `walpost dead-letters show {id}`"
        ),
    }
}
