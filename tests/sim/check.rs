//! The verdict of a history, by the checker that `audit` and torture use.

use walpost::{core::dead_letter::state::Status, tools::audit::Fault};

use crate::{
    checker::{Arrived, Committed, judge},
    excuses,
    history::World,
    kafka::{KEYS, TOPICS},
};

impl World {
    /// Nothing is left to be done.
    pub fn is_done(&self) -> bool {
        let last = self.postgres.disk.log.last();
        let is_passed = last.is_none_or(|last| self.postgres.confirmed.bytes() >= last.end);
        let letters = &self.postgres.disk.letters.rows;
        let mut resends = self.postgres.disk.letters.resends.values();
        let is_read = self.postgres.is_sound() && self.postgres.disk.requested_from().is_none();
        is_passed
            && is_read
            && self.commands.are_idle()
            && self.is_ready()
            && !resends.any(|resend| resend.status.is_open())
            && !letters.values().any(|letter| letter.status.is_open())
    }

    /// What is wrong with what arrived. What operators gave up does not count. What a superseded
    /// publisher's client still had counts only for the order of first arrivals: readers have it from there.
    pub fn verdict(&self) -> Option<String> {
        let kafka = self.kafka.borrow();
        for resend in self.postgres.disk.letters.resends.values() {
            if resend.status == Status::Resolved && !kafka.resent.contains(&resend.event) {
                return Some(format!("resend: event {} is not in Kafka", resend.event));
            }
        }
        let key = |key: Option<usize>| key.map(|key| KEYS[key].as_bytes().to_vec());
        let id = |number: usize| itoa::Buffer::new().format(number).to_owned();
        let events = kafka.events.iter().enumerate();
        let events = events.filter(|(_, event)| !event.is_ignored);
        let mut committed = Vec::with_capacity(kafka.events.len());
        committed.extend(events.map(|(number, event)| Committed {
            id: id(number),
            key: key(event.key),
            seq: number as u64,
            value: None,
        }));
        let arrivals = kafka.arrivals.iter().enumerate();
        let arrivals = arrivals.filter(|(_, a)| !kafka.events[a.event].is_ignored);
        let mut all = Vec::with_capacity(kafka.arrivals.len());
        all.extend(arrivals.map(|(offset, arrival)| {
            let event = &kafka.events[arrival.event];
            Arrived {
                id: Some(id(arrival.event)),
                key: key(event.key).filter(|_| !arrival.is_altered),
                value: None,
                topic: TOPICS[event.topic].into(),
                partition: arrival.partition as i32,
                offset: offset as i64,
                position: arrival.position.map(|mut position| {
                    position.commit = self
                        .postgres
                        .across_clusters(arrival.event, position.commit);
                    position
                }),
            }
        }));
        let is_timely = |record: &Arrived| !kafka.arrivals[record.offset as usize].is_late;
        let mut verdict = judge(&committed, &all);
        let count = all.len();
        let mut timely = all;
        timely.retain(is_timely);
        if timely.len() < count {
            let order = std::mem::replace(&mut verdict, judge(&committed, &timely));
            verdict.replace(&[Fault::OutOfOrder], order);
        }
        // A failover explains no jump that came before it.
        if let Some(cut) = self.repeat_cut_at {
            timely.retain(|record| (record.offset as usize) < cut);
            verdict.replace(&[Fault::NoSuffix], judge(&committed, &timely));
            verdict.replace(&[Fault::Stale], judge(&[], &[]));
        }
        // A table that is published again lacks the rows that were removed.
        let removed = &self.postgres.disk.removed;
        if !removed.is_empty() && timely.iter().any(|record| record.position.is_none()) {
            excuses::REMOVED_ROWS.count();
            committed.retain(|event| !removed.contains(&(event.seq as usize)));
            timely
                .retain(|record| !removed.contains(&kafka.arrivals[record.offset as usize].event));
            verdict.replace(&[Fault::NoSuffix], judge(&committed, &timely));
        }
        (!verdict.is_clean()).then(|| format!("verdict: {verdict}"))
    }
}
