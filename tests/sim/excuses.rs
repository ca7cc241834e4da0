//! What the manual does not promise, and so the verdict does not ask for. Each excuse names single events.

use std::ops::Range;

use crate::{
    history::World,
    kafka::{KEYS, Kafka, TOPICS},
};

impl World {
    /// `uninstall` or `recover --accept-gap` gave these events up, except those with an open dead letter. Some may have
    /// arrived, in a repeat that ended half-way, and an operator may request the others after later ones of their keys.
    pub fn excuse_gap(&mut self, gap: Range<usize>) {
        let disk = &mut self.postgres.disk;
        let mut kafka = self.kafka.borrow_mut();
        for event in gap.clone() {
            let mut letters = disk.letters.rows.values();
            if !letters.any(|letter| letter.event == event && letter.status.is_open()) {
                disk.installed.left_out.insert(event);
                match kafka.events[event].has_arrived {
                    true => kafka.cut_short.insert(event),
                    false => kafka.unordered.insert(event),
                };
            }
        }
        if !gap.is_empty() {
            self.trace.say(self.clock, "operator", || {
                format!("has given up events {gap:?}")
            });
        }
    }

    /// The table is put back into the publication. A publisher that still streams sends later rows until its next check.
    pub fn excuse_unpublished(&mut self) {
        let disk = &self.postgres.disk;
        if self.postgres.is_read() {
            let missed = disk.installed.unpublished_from..disk.events;
            self.kafka.borrow_mut().overtaken.extend(missed);
        }
    }

    /// `recover` keeps a slot that lacks rows from this one on, and has said so. Its repeat jumps over them, but
    /// each key must end with its newest event. Without a backfill they are given up.
    pub fn excuse_missed(&mut self, first: usize, is_given_up: bool) {
        let mut missed = self.postgres.disk.installed.missed.clone();
        missed.retain(|event| *event >= first);
        for event in missed.iter().filter(|_| is_given_up) {
            self.excuse_gap(*event..event + 1);
        }
        self.kafka.borrow_mut().overtaken.extend(missed);
    }

    /// An operator asks for the rows from this one on. An ignored event whose dead letter was removed comes like any other.
    pub fn excuse_ignored(&mut self, since: usize) {
        let disk = &self.postgres.disk;
        let mut kafka = self.kafka.borrow_mut();
        for event in since..disk.events {
            let mut letters = disk.letters.rows.values();
            if kafka.events[event].is_ignored && !letters.any(|letter| letter.event == event) {
                kafka.requested_again.insert(event);
            }
        }
    }

    /// An operator has forced the request. A row from before the slot comes without the later ones of its key that clean-up
    /// has removed.
    pub fn excuse_old_rows(&mut self, since: usize) {
        let disk = &self.postgres.disk;
        let mut kafka = self.kafka.borrow_mut();
        let mut has_lost_later = [[false; KEYS.len()]; TOPICS.len()];
        for number in (since..disk.events).rev() {
            let event = kafka.events[number];
            let Some(key) = event.key else { continue };
            let has_lost_later = &mut has_lost_later[event.topic][key];
            if disk.removed.contains(&number) {
                *has_lost_later |= event.has_arrived;
            } else if *has_lost_later && disk.installed.covered.is_none_or(|first| number < first) {
                kafka.cut_short.insert(number);
            }
        }
    }

    /// Neither in Kafka, nor a dead letter, nor given up.
    pub fn is_missing(&self, number: usize) -> bool {
        let (event, disk) = (self.kafka.borrow().events[number], &self.postgres.disk);
        let mut letters = disk.letters.rows.values();
        !event.has_arrived
            && !event.is_ignored
            && !disk.installed.left_out.contains(&number)
            && !letters.any(|letter| letter.event == number)
    }

    /// Before the verdict, for which an event without a key must arrive, in any order. Returns a fault that it would miss then.
    pub fn apply_excuses(&mut self) -> Option<String> {
        let kafka = &mut *self.kafka.borrow_mut();
        let repeats_end = self.repeat_cut_at.is_none()
            && kafka.cut_short.is_empty()
            && kafka.unordered.is_empty();
        let stale = repeats_end.then(|| last_arrivals(kafka)).flatten();
        for event in kafka.unordered.iter().chain(&kafka.overtaken) {
            kafka.events[*event].key = None;
        }
        let fault = stale.or_else(|| first_arrivals(kafka));
        for event in &kafka.cut_short {
            kafka.events[*event].key = None;
        }
        for event in &self.postgres.disk.installed.left_out {
            kafka.events[*event].is_ignored = true;
        }
        // A key that moved is still judged, by the times at which its records arrived.
        for arrival in &mut kafka.arrivals {
            if kafka.topics[kafka.events[arrival.event].topic].has_moved_keys {
                arrival.partition = 0;
            }
        }
        fault
    }
}

/// A repeat that ended half-way does not excuse the order of first arrivals.
fn first_arrivals(kafka: &Kafka) -> Option<String> {
    kafka.cut_short.first()?;
    let mut seen = vec![false; kafka.events.len()];
    let mut newest = [[0; KEYS.len()]; TOPICS.len()];
    kafka.arrivals.iter().find_map(|arrival| {
        let (number, event) = (arrival.event, kafka.events[arrival.event]);
        let newest = &mut newest[event.topic][event.key.filter(|_| !event.is_ignored)?];
        *newest = number.max(*newest);
        let is_first = !std::mem::replace(&mut seen[number], true);
        (is_first && number < *newest)
            .then(|| format!("order: event {number} first arrives after {newest}"))
    })
}

/// Rows that a publication left out come late, but all later ones follow them once more.
fn last_arrivals(kafka: &Kafka) -> Option<String> {
    kafka.overtaken.first()?;
    let mut keys = [[(0, 0); KEYS.len()]; TOPICS.len()];
    for arrival in kafka.arrivals.iter().filter(|arrival| !arrival.is_late) {
        let event = kafka.events[arrival.event];
        if let Some(key) = event.key.filter(|_| !event.is_ignored) {
            let (last, newest) = &mut keys[event.topic][key];
            (*last, *newest) = (arrival.event, arrival.event.max(*newest));
        }
    }
    let (last, newest) = keys
        .iter()
        .flatten()
        .find(|(last, newest)| last != newest)?;
    Some(format!(
        "stale: event {last} is the last of its key, not {newest}"
    ))
}
