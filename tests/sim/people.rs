//! The application, which inserts, and operators, who act on dead letters.

use walpost::core::dead_letter::state::{
    self,
    Change::{Ignore, Replay},
};

use crate::{
    history::World,
    kafka::{Event, Harm, KEYS, TOPICS},
    letters::Stored,
    postgres::{Change, Server, tuple},
};

/// Of the WAL, in bytes.
const PAGE: u64 = 8192;

impl World {
    /// The application commits a transaction.
    pub fn insert(&mut self) {
        if self.postgres.server != Server::Up {
            return;
        }
        let dice = &mut self.dice;
        let count = match dice.below(20) {
            0 => 30,
            1..5 => 1 + dice.below(8),
            _ => 1,
        };
        let mut changes = Vec::with_capacity(count);
        let mut kafka = self.kafka.borrow_mut();
        let first = kafka.events.len();
        for _ in 0..count {
            if dice.one_in(20) {
                changes.push(Change::Other);
                continue;
            }
            let harm = match dice.below(self.setup.one_harmful_in) {
                0 => Harm::TooLarge,
                // Nobody could repair it.
                1 if !self.setup.stops_at_poison => Harm::Unmappable,
                _ => Harm::None,
            };
            let event = Event {
                topic: dice.below(TOPICS.len()),
                key: dice.below_or_none(KEYS.len(), 10),
                harm,
                has_arrived: false,
                is_ignored: false,
            };
            changes.push(Change::Row(kafka.events.len(), event));
            kafka.events.push(event);
        }
        let last = kafka.events.len();
        drop(kafka);
        let mut other_wal = if dice.one_in(20) { 20 << 20 } else { 0 };
        if self.setup.aligns_commits {
            other_wal = PAGE - self.postgres.disk.end % PAGE;
        }
        self.postgres.commit(self.clock, &changes, other_wal);
        self.kafka.borrow_mut().invisible = self.postgres.commits.invisible();
        if self.dice.one_in(10) {
            self.postgres.checkpoint();
        }
        self.trace.say(self.clock, "application", || {
            let kafka = self.kafka.borrow();
            let event = |number: usize| {
                let event = &kafka.events[number];
                let key = event.key.map_or("-", |key| KEYS[key]);
                format!("{number} {key}/{}", TOPICS[event.topic])
            };
            let events: Vec<_> = (first..last).map(event).collect();
            format!("commits {}", events.join(", "))
        });
    }

    /// An operator does something about a letter, sensible or not.
    pub fn operate(&mut self) {
        if self.postgres.server != Server::Up {
            return;
        }
        let letters = &self.postgres.disk.letters.rows;
        let is_open = |(_, letter): &(&i64, &Stored)| letter.status.allows(Ignore);
        let open: Vec<i64> = letters.iter().filter(is_open).map(|(id, _)| *id).collect();
        if open.is_empty() {
            return;
        }
        let id = self.dice.pick(&open);
        let letter = &letters[&id];
        let (event, status) = (letter.event, letter.status);
        let is_harmful = self.kafka.borrow().events[event].harm == Harm::Unmappable;
        if self.dice.one_in(4) || (is_harmful && self.dice.one_in(2)) {
            self.ignore(id, event);
        } else if status.allows(Replay) {
            let heals = !self.dice.one_in(4);
            self.replay(id, event, heals);
        }
    }

    fn ignore(&mut self, id: i64, event: usize) {
        self.kafka.borrow_mut().events[event].is_ignored = true;
        self.act(id, event, Ignore);
    }

    fn replay(&mut self, id: i64, event: usize, heals: bool) {
        let mut kafka = self.kafka.borrow_mut();
        let harm = &mut kafka.events[event].harm;
        if heals && *harm == Harm::TooLarge {
            *harm = Harm::None;
        }
        drop(kafka);
        self.act(id, event, Replay);
    }

    fn act(&mut self, id: i64, event: usize, change: state::Change) {
        self.postgres.disk.letters.change(id, change);
        self.postgres.commit(self.clock, &[Change::Action(id)], 0);
        self.trace.say(self.clock, "operator", || {
            format!("makes letter {id} of event {event} {:?}", change.target())
        });
    }

    /// Any event, whatever has become of it.
    pub fn resend(&mut self) {
        let disk = &mut self.postgres.disk;
        if disk.events == 0 {
            return;
        }
        let event = self.dice.below(disk.events);
        let row = (!disk.removed.contains(&event))
            .then(|| tuple(event, &self.kafka.borrow().events[event]));
        let id = disk.letters.resend(event, row);
        self.postgres.commit(self.clock, &[Change::Action(id)], 0);
        self.trace
            .say(self.clock, "operator", || format!("resends event {event}"));
    }

    /// Those that failed are tried again, unless that cannot help.
    fn tidy_resends(&mut self) {
        let mut actions = Vec::new();
        for (id, resend) in &mut self.postgres.disk.letters.resends {
            let is_good =
                resend.row.is_some() && self.kafka.borrow().events[resend.event].harm == Harm::None;
            if resend.status.apply(if is_good { Replay } else { Ignore }) {
                actions.push(Change::Action(*id));
            }
        }
        if !actions.is_empty() {
            self.postgres.commit(self.clock, &actions, 0);
        }
    }

    /// `walpost skip`, between two attempts of the publishers.
    pub fn skip(&mut self) {
        if let Some(at) = self.postgres.skippable() {
            if self.setup.commands_take_steps {
                return self.start_skip(at);
            }
            self.postgres.record_skip(at);
            self.postgres.advance_past(at);
            self.trace
                .say(self.clock, "operator", || "skips a transaction".into());
        }
    }

    /// `walpost cleanup`, without a pause after the confirmation.
    pub fn clean(&mut self) {
        if self.postgres.server != Server::Up {
            return;
        }
        let gone = self.postgres.clean();
        let kafka = self.kafka.borrow();
        let is_lost = |row: &&usize| {
            let event = &kafka.events[**row];
            !event.has_arrived && !event.is_ignored
        };
        if let Some(row) = gone.iter().find(is_lost) {
            self.fault = Some(format!("removed: event {row} was not published"));
        }
        drop(kafka);
        self.trace.say(self.clock, "operator", || {
            format!("removes the rows of events {gone:?}")
        });
    }

    /// `walpost recover` as a single step, also where nothing is wrong.
    pub fn recover(&mut self) {
        if self.postgres.server != Server::Up {
            return;
        }
        if self.setup.commands_take_steps {
            return self.repair();
        }
        match self.postgres.is_sound() {
            false if self.postgres.has_slot && self.postgres.is_read() => return,
            false => self.postgres.recover(),
            true => self.postgres.repeat(self.dice.below(20)),
        }
        let request = self.postgres.disk.request;
        self.trace.say(self.clock, "operator", || {
            let since = request.map_or(0, |request| request.next);
            format!("wants events from {since} on to be published again")
        });
        self.announce_request();
    }

    /// Operators see to all that waits for them. `true`: there was something.
    pub fn tidy(&mut self) -> bool {
        if !self.postgres.is_sound() {
            self.recover();
            return true;
        }
        self.tidy_resends();
        let letters = &self.postgres.disk.letters.rows;
        let waits = |(id, letter): (&i64, &Stored)| {
            let waits = letter.status.allows(Replay);
            waits.then_some((*id, letter.event))
        };
        let waiting: Vec<_> = letters.iter().filter_map(waits).collect();
        for (id, event) in &waiting {
            let harm = self.kafka.borrow().events[*event].harm;
            match harm {
                Harm::Unmappable => self.ignore(*id, *event),
                _ => self.replay(*id, *event, true),
            }
        }
        !waiting.is_empty()
    }
}
