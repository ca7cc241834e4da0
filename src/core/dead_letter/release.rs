//! Letters on their way out again: of held keys, in order, and of others as operators or the time
//! ask for them.

use std::collections::HashMap;

use super::policy::{Asked, DeadLetterState, Flight, Task, nothing};
use crate::core::{
    dead_letter::{
        hold_key::{HoldKey, Turn},
        model::{self, Body, Poll, Polled, Take, Taken, Wanted, Write},
    },
    ledger::{self, Content, DeadLetter, Ledger, RowState},
    record::{relation::Relations, row::Origin, stored::LogPosition},
    send::{
        Enqueue, Sender,
        lane::{TopicState, Topics},
        lives::Main,
        poison::event_fault,
    },
};

impl<P: Enqueue> Sender<P> {
    /// How many bytes of letters may be read from the table now; a larger one alone. `None`: those in
    /// memory come first.
    pub fn letter_room(&self, ledger: &Ledger) -> Option<u64> {
        if crate::faults::is_on(crate::faults::TAKE_TOO_MUCH) {
            return Some(1 << 30);
        }
        let room = self
            .dead_letters
            .max_bytes
            .checked_sub(ledger.letter_bytes());
        room.filter(|room| *room > 0)
    }

    /// The first row that was read and is in no lane yet, letters aside.
    fn first_unwalked(&self, ledger: &Ledger) -> Option<LogPosition> {
        let mut from = self.cursor;
        while let Some(seq) = ledger.first_from(from) {
            let row = ledger.row(seq)?;
            if row.letter.is_none() {
                return Some(self.dead_letters.place(row));
            }
            from = seq.next();
        }
        None
    }

    /// Letters of a key to take now, if any.
    pub fn next_take(&mut self, ledger: &Ledger) -> Option<Take> {
        let max_bytes = self.letter_room(ledger)?;
        let unwalked = self.first_unwalked(ledger);
        let dead_letters = &mut self.dead_letters;
        if dead_letters.asked.is_some() {
            return None;
        }
        dead_letters.final_release = None;
        let mut turn = next_turn(dead_letters, &mut self.topics, max_bytes)?;
        let of = &turn.hold_key;
        let Some(mut below) = dead_letters.read(ledger) else {
            dead_letters.held.put_off();
            return None;
        };
        let topic = self.topics.get(of.topic);
        turn.last &= !dead_letters.is_busy();
        // Where the topic is closed they fail, and nothing is handed over.
        turn.last &= !topic.is_closed();
        if turn.last {
            // With no producer nothing moves, and reading must not wait for it.
            if !matches!(self.main, Main::Ready(_)) {
                return None;
            }
            dead_letters.final_release = Some(of.clone());
            let is_walked = ledger.first_from(self.cursor).is_none();
            if dead_letters.held.has_unwritten(of) || !is_walked || !topic.waiting.is_empty() {
                return None;
            }
        }
        // Rows that wait in the lane are not held yet, and come before those that are held since.
        let waits = dead_letters.first_waiting(ledger, topic);
        let cause = dead_letters.held.cause(of.group, of.topic, &of.key);
        if waits.is_some_and(|waits| cause.is_some_and(|cause| cause.place > waits)) {
            // The key stays ready: as many rows as may be held are no reason to stop then.
            dead_letters.held.put_off();
            return None;
        }
        // A row that was read and found no way to the producer yet may come before the letters, too.
        let bounds = [turn.below, waits, unwalked].into_iter().flatten();
        if !crate::faults::is_on(crate::faults::TAKE_TOO_FAR) {
            below = bounds.fold(below, LogPosition::min);
        }
        let take = Take {
            tables: dead_letters.tables(of.group),
            topic: self.topics.get(of.topic).name.to_string(),
            key: of.key.to_vec(),
            below,
            max_rows: dead_letters.batch.min(dead_letters.free() / 2).max(1),
            max_bytes: half(max_bytes),
            except: dead_letters.flying.keys().copied().collect(),
        };
        dead_letters.asked = Some(Asked {
            of: turn.hold_key,
            last: turn.last,
            revision: dead_letters.held.revision(),
        });
        dead_letters.held.take_turn();
        Some(take)
    }

    /// They were not taken: the database didn't answer.
    pub fn not_taken(&mut self) {
        if let Some(asked) = self.dead_letters.asked.take() {
            self.dead_letters.held.not_yet(&asked.of);
        }
        self.dead_letters.final_release = None;
    }

    /// Letters of the key that was asked for.
    pub fn taken(&mut self, ledger: &mut Ledger, relations: &Relations, taken: Taken) {
        let is_walked = self.first_unwalked(ledger).is_none();
        let dead_letters = &mut self.dead_letters;
        dead_letters.final_release = None;
        let Some(asked) = dead_letters.asked.take() else {
            return;
        };
        let Asked { of, last, revision } = asked;
        // Reading pauses, but a row that waited for room may have come in. It stands before the letters, so it has to be held.
        let waits = dead_letters.first_waiting(ledger, self.topics.get(of.topic));
        let has_no_row = is_walked && waits.is_none();
        // What goes alone goes beside the others: rows of the key wait until it has arrived.
        let alone = taken.letters.iter().any(|letter| letter.failed);
        // Without a letter nothing holds the key, whatever its topic does.
        let ends = (last && has_no_row) || taken.letters.is_empty();
        let is_free = ends && !alone && taken.left == 0 && !dead_letters.held.has_unwritten(&of);
        let is_free = is_free || crate::faults::is_on(crate::faults::RELEASE_EARLY);
        if taken.letters.is_empty() {
            match taken.waits_for {
                Some(cause) => dead_letters.held.waits_for(&of, cause),
                None if is_free => dead_letters.held.release(&of),
                // It is handed over at its next turn.
                None if taken.left == 0 => {
                    dead_letters.held.taken(&of, 0, 0);
                    dead_letters.held.not_yet(&of);
                }
                None => {
                    dead_letters.poll_again = true;
                    dead_letters.held.waits_for_stream(&of, taken.not_yet);
                }
            }
            return;
        }
        let born = dead_letters
            .held
            .taken(&of, taken.letters.len(), taken.left);
        dead_letters.held_rows = dead_letters
            .held_rows
            .saturating_sub(taken.letters.len() as u64);
        // Free the key first: a broken letter fails at once and holds it again.
        if is_free {
            dead_letters.held.release(&of);
        }
        for letter in taken.letters {
            let from = ledger::Taken {
                hold_key: of.clone(),
                born,
                revision,
            };
            let alone = letter.failed;
            self.open_letter(ledger, relations, letter, Some(from), alone);
        }
    }

    /// What the next poll needs to know; `after`: letters up to this id could not be sent.
    pub fn next_poll(&mut self, after: i64, acted_on: Vec<i64>) -> Poll {
        self.dead_letters.begin_poll();
        let closed = self.topics.iter().filter(|(_, topic)| topic.has_letters);
        Poll {
            after,
            except: self.dead_letters.flying.keys().copied().collect(),
            topics: closed.map(|(_, topic)| topic.name.to_string()).collect(),
            most: i64::try_from(self.dead_letters.max_held_rows).unwrap_or(i64::MAX),
            acted_on,
            tables: self.dead_letters.tables(0),
        }
    }

    /// Which of these letters to fetch now, and how many bytes of them; a larger one alone.
    pub fn next_fetch(&mut self, ledger: &Ledger, named: &[Named]) -> Option<(Vec<i64>, u64)> {
        let left = self.letter_room(ledger).filter(|_| !named.is_empty())?;
        let exceeds_share = self.dead_letters.exceeds_share(left);
        let ids = named.iter().filter(|letter| !exceeds_share(letter.topic));
        let ids: Vec<i64> = ids.map(|letter| letter.id).collect();
        self.dead_letters.poll_again |= ids.len() < named.len();
        (!ids.is_empty()).then(|| (ids, half(left)))
    }

    /// What there is to do in the table: keys wake up, and letters of keys that aren't held are named
    /// to be fetched.
    pub fn polled(&mut self, ledger: &Ledger, polled: &Polled) -> Vec<Named> {
        self.dead_letters.poll_again = polled.next.is_some();
        // Rows that were held during the poll are not written yet.
        let is_held = |task: &&Task| matches!(&task.write, Write::NewDeadLetter(new_letter) if new_letter.behind.is_some());
        let unwritten = self.dead_letters.tasks.iter().filter(is_held).count();
        self.dead_letters.held_rows = polled.counts.held + unwritten as u64;
        // What is held and not written yet is not in the table.
        if !self.dead_letters.has_tasks() {
            self.topics.keep_letters(&polled.closed_topics);
        }
        for wanted in polled.first.iter().chain(&polled.ignored) {
            if !self.dead_letters.leaves_out(&wanted.outbox)
                && let Some(of) = self.hold_key(wanted)
                && self.dead_letters.held.contains(&of)
            {
                self.dead_letters.held.wake(&of);
            }
        }
        let mut fetch = Vec::new();
        let exceeds_share = self
            .dead_letters
            .exceeds_share(self.letter_room(ledger).unwrap_or(0));
        // How many more of each topic may be named.
        let mut shares = HashMap::new();
        for wanted in &polled.replaying {
            if self.dead_letters.flying.contains_key(&wanted.id) {
                continue;
            }
            // Letters that an operator made to send an event once more have no place and no order.
            let is_placed = wanted.place.is_some() && !self.dead_letters.leaves_out(&wanted.outbox);
            let of = self.hold_key(wanted).filter(|_| is_placed);
            if let Some(of) = of.filter(|of| self.dead_letters.held.contains(of)) {
                self.dead_letters.held.wake(&of);
                continue;
            }
            if !self.is_read(ledger, wanted) {
                self.dead_letters.poll_again = true;
                continue;
            }
            let topic = self.topics.number(&wanted.topic);
            let share = shares
                .entry(topic)
                .or_insert_with(|| match exceeds_share(topic) {
                    true => 0,
                    false => half(self.dead_letters.free() as u64),
                });
            if *share == 0 || fetch.len() >= self.dead_letters.free() {
                self.dead_letters.poll_again = true;
                continue;
            }
            *share -= 1;
            let id = wanted.id;
            fetch.push(Named { id, topic });
        }
        // Behind these there may be some that make room for held rows.
        if polled.next.is_none() {
            self.dead_letters.end_poll();
        }
        fetch
    }

    /// Its row was read. What an operator sends once more has no place and waits for none.
    fn is_read(&self, ledger: &Ledger, wanted: &Wanted) -> bool {
        let below = self.dead_letters.read(ledger);
        let below = below.filter(|_| !self.dead_letters.leaves_out(&wanted.outbox));
        wanted.place.is_none_or(|place| Some(place) < below)
    }

    pub(super) fn hold_key(&mut self, wanted: &Wanted) -> Option<HoldKey> {
        Some(HoldKey {
            group: self.dead_letters.group_named(&wanted.outbox),
            topic: self.topics.number(&wanted.topic),
            key: wanted.key.as_deref()?.into(),
        })
    }

    /// Letters whose order doesn't count.
    pub fn fetched(
        &mut self,
        ledger: &mut Ledger,
        relations: &Relations,
        letters: Vec<model::DeadLetter>,
    ) {
        for letter in letters {
            if !self.dead_letters.flying.contains_key(&letter.id) {
                // What was published before may go with others.
                let alone = letter.failed || !letter.resend;
                self.open_letter(ledger, relations, letter, None, alone);
            }
        }
    }

    /// A letter is in the ledger until what became of it is written.
    pub(in crate::core) fn open_letter(
        &mut self,
        ledger: &mut Ledger,
        relations: &Relations,
        letter: model::DeadLetter,
        taken: Option<ledger::Taken>,
        alone: bool,
    ) {
        let (id, topic) = (letter.id, self.topics.number(&letter.topic));
        let before = ledger.letter_bytes();
        let (origin, content, broken) = match letter.body {
            Body::StoredRecord(mut stored) => {
                // Kept is also where a record failed that its key had sent there.
                let mapping = relations.mapping_of(&letter.outbox);
                stored.partition = stored
                    .partition
                    .filter(|_| mapping.is_some_and(|mapping| mapping.chooses_partition()));
                (
                    Origin::DeadLetter,
                    Content::StoredRecord(Box::new(stored)),
                    None,
                )
            }
            Body::Broken(text) => (Origin::DeadLetter, nothing(), Some(text)),
            Body::Row {
                columns,
                tuple,
                origin,
            } => match relations.shape_of_stored(&letter.outbox, &columns) {
                Some(shape) => {
                    let tuple = tuple.into();
                    (origin, Content::Tuple { shape, tuple }, None)
                }
                None => {
                    let text =
                        format!("{} is not an outbox table of this publisher", letter.outbox);
                    (origin, nothing(), Some(text))
                }
            },
        };
        let state = if alone {
            RowState::Suspect
        } else {
            RowState::Waiting
        };
        let committed_at = letter.committed_at;
        let of = taken.as_ref().map(|taken| taken.hold_key.clone());
        let letter = DeadLetter {
            id: letter.id,
            attempts: letter.attempts,
            outbox: letter.outbox.into(),
            event_id: letter.event_id,
            place: letter.place,
            taken,
            resend: letter.resend,
            alone,
        };
        let seq = ledger.open_letter(origin, committed_at, content, letter, state);
        let bytes = ledger.letter_bytes() - before;
        self.dead_letters
            .flying
            .insert(id, Flight { topic, bytes, of });
        if let Some(text) = broken {
            let fault = event_fault("letter_broken", text);
            self.letter_fails(ledger, seq, fault);
        }
    }
}

/// A letter to be fetched.
#[derive(Clone, Copy, Debug)]
pub struct Named {
    pub id: i64,
    topic: usize,
}

/// A topic gets half of the room that is left, at least something.
fn half(left: u64) -> u64 {
    (left / 2).max(1)
}

/// The next key whose topic was asked for; what cannot be routed has none to ask for.
fn next_turn(
    dead_letters: &mut DeadLetterState,
    topics: &mut Topics,
    bytes_left: u64,
) -> Option<Turn> {
    if dead_letters.held.ready() == 0 {
        return None;
    }
    let (overflows, exceeds_share) = (
        dead_letters.overflows(),
        dead_letters.exceeds_share(bytes_left),
    );
    for _ in 0..dead_letters.held.ready() {
        let turn = dead_letters.held.turn(dead_letters.batch)?;
        // What is released makes room among held rows and takes some in memory; to free a key does neither.
        let has_room = match turn.is_empty {
            true => !overflows,
            false => !exceeds_share(turn.hold_key.topic),
        };
        // A key may be held again while letters of its last release are on their way. A take would pass them.
        let is_of_key = |flight: &Flight| flight.of.as_ref() == Some(&turn.hold_key);
        let held = &mut dead_letters.held;
        if !has_room || dead_letters.flying.values().any(is_of_key) {
            held.put_off();
            continue;
        }
        let topic = topics.get(turn.hold_key.topic);
        if topic.state != TopicState::Unasked || topic.name.is_empty() {
            return Some(turn);
        }
        topics.want(turn.hold_key.topic);
        held.put_off();
    }
    None
}
