//! What is known of a record when a client takes it, and what is checked when it arrives. The same for both brokers.

use super::{markers::LeftRecord, transactions::End, *};

/// A record that a client has taken.
#[derive(Clone, Copy)]
pub struct Sent {
    pub seq: Seq,
    pub event: usize,
    pub is_altered: bool,
    pub(super) size: usize,
    pub(super) timestamp: i64,
    position: Option<Position>,
    /// Where the broker first appended it. Only transactions count offsets.
    pub(super) offset: Option<i64>,
    pub(super) is_resent: bool,
    term: usize,
    /// The broker has it, though its answer was lost.
    pub(super) is_there: bool,
    /// A topic had it that was deleted since.
    pub(super) was_deleted: bool,
}

/// A payload is the number of its event.
pub fn number_in(payload: &[u8]) -> usize {
    let digits = payload.iter().map(|digit| usize::from(digit - b'0'));
    digits.fold(0, |n, digit| 10 * n + digit)
}

impl Kafka {
    /// A publisher's client takes a record.
    pub fn accept(&mut self, process: usize, record: &Record<'_>, seq: Seq) -> Sent {
        let event = number_in(record.payload.unwrap_or_default());
        let (mut position, mut is_resent) = (None, false);
        for header in record.headers.iter() {
            match header {
                (b"wal_position", Some(text)) => {
                    position = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
                }
                (b"walpost_replay", Some(b"resend")) => is_resent = true,
                _ => {}
            }
        }
        self.last_size = record.size();
        self.tell(|| format!("publisher {process} enqueues event {event}"));
        // With transactions the brokers stop such a publisher.
        if self.owner != Some(process) && !self.once.is_on {
            let text = format!("superseded: publisher {process} sends event {event}");
            self.fault.get_or_insert(text);
        }
        // Only a record of the stream has a position. The model of the table hides no row from its readers.
        if position.is_some() && !is_resent && self.invisible.contains(&event) {
            let text = format!("early: event {event} is sent before its commit is visible");
            self.fault.get_or_insert(text);
        }
        let expected = self.events[event];
        let key = expected.key.map(|key| KEYS[key].as_bytes());
        Sent {
            seq,
            event,
            is_altered: record.key != key || record.topic != TOPICS[expected.topic],
            size: self.last_size,
            timestamp: record.timestamp,
            position,
            offset: None,
            is_resent,
            term: self.term,
            is_there: false,
            was_deleted: false,
        }
    }

    /// A record leaves a publisher's client.
    pub fn check_owner(&mut self, process: usize, event: usize) {
        if self.owner != Some(process) && !self.excused.contains(&process) {
            let text = format!("late: event {event} of superseded publisher {process} arrives");
            self.fault.get_or_insert(text);
        }
    }

    pub fn is_too_large(&self, sent: &Sent) -> bool {
        let event = self.events[sent.event];
        event.harm == Harm::TooLarge || sent.size > self.topics[event.topic].limit
    }

    /// A queue stores a message. `is_stray`: its client has given up the connection.
    pub fn store(&mut self, sent: &Sent, is_stray: bool) {
        let how = if is_stray { ", late" } else { "" };
        self.tell(|| format!("has event {}{how}", sent.event));
        excuses::LATE_MESSAGE.count_if(is_stray);
        self.append(sent, 0, is_stray);
    }

    /// A commit shows a record to readers. It is never excused as late.
    pub(super) fn reveal(&mut self, mut sent: Sent, partition: usize) {
        let is_repeat = self.events[sent.event].has_arrived && !sent.is_resent;
        if is_repeat && !self.once.doubted.contains(&sent.event) {
            let text = format!("repeated: no doubt covers event {}", sent.event);
            self.fault.get_or_insert(text);
        }
        excuses::DOUBT.count_if(is_repeat);
        sent.term = self.term;
        self.append(&sent, partition, false);
    }

    /// A commit also shows a record whose own marker was dropped. A committed one may repeat only after a doubt.
    pub(super) fn reveal_left(&mut self, left: LeftRecord, partition: usize) {
        let mut sent = left.sent;
        let was_committed = left.end == End::Commit;
        self.tell(|| format!("reveals event {} of an earlier transaction", sent.event));
        if was_committed && !left.is_doubted {
            return self.reveal(sent, partition);
        }
        excuses::DROPPED_ABORT.count_if(!was_committed);
        // It was sent before its repeat could fail, and be ignored.
        self.requested_again.insert(sent.event);
        sent.term = self.term;
        // Its repeat may have gone to the key's new partition, and Kafka has no order between two partitions.
        let is_repeat = |it: &Arrival| it.event == sent.event && !it.is_late;
        let has_moved = self.topics[self.events[sent.event].topic].has_moved_keys
            && self.arrivals.iter().any(is_repeat);
        excuses::MOVED_KEY.count_if(has_moved);
        self.append(&sent, partition, !was_committed || has_moved);
        self.once.doubted.insert(sent.event);
    }

    pub(super) fn append(&mut self, sent: &Sent, partition: usize, is_stray: bool) {
        if sent.is_resent {
            return self.resent.push(sent.event);
        }
        // A publisher that took over again may still have records of its earlier term.
        excuses::LATE_RECORD.count_if(!is_stray && sent.term != self.term);
        let is_late = is_stray || sent.term != self.term;
        let event = &mut self.events[sent.event];
        if event.is_ignored
            && !is_late
            && sent.event >= self.before_failover
            && !self.requested_again.contains(&sent.event)
        {
            let text = format!("ignored event {} arrives", sent.event);
            self.fault.get_or_insert(text);
        }
        event.has_arrived = true;
        self.once.doubted.remove(&sent.event);
        self.once.elsewhere.remove(&sent.event);
        self.arrivals.push(Arrival {
            event: sent.event,
            partition,
            position: sent.position,
            is_altered: sent.is_altered,
            is_late,
        });
    }
}
