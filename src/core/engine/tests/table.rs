//! Rows of a table instead of the stream.

use super::*;
use crate::core::{
    dispatch::tests::shape_of,
    record::row::Reread,
    session::table::{Reached, Requested, RowPlace, TableRow},
};

/// The server ends the session with the locks after this.
const LOCKED: Duration = Duration::from_secs(30);

/// Rows of a range.
const RANGE: usize = 2;

struct Reading {
    run: Run,
    rows: usize,
}

impl Reading {
    fn new() -> Reading {
        let mut run = Run::new();
        let table = Requested {
            shape: shape_of("stop").0,
            reason: Reread::Recover,
            letters: Vec::new(),
        };
        let slot = OwnedSlot {
            wal_sender_timeout: Some(LOCKED),
            ..run.slot(Lsn::new(1))
        };
        run.engine.begin(run.now, Start::Backfill { slot, table });
        Reading { run, rows: 0 }
    }

    fn read(&mut self, count: usize) {
        self.read_to("order", count);
    }

    fn read_to(&mut self, topic: &str, count: usize) {
        for _ in 0..count {
            assert!(self.run.engine.is_reading(self.run.now));
            let tuple = tuple(topic, Some("k"), &self.rows.to_string());
            self.rows += 1;
            let ends = (self.rows.is_multiple_of(RANGE)).then(|| place(self.rows));
            let tuple = tuple.into();
            self.run.handle(Event::Row(TableRow { tuple, ends }));
        }
    }

    /// Reports of what is sent in the next ten ticks, which outlast a burst, up to `most`.
    fn deliver(&mut self, most: usize) -> usize {
        let mut count = 0;
        for _ in 0..10 {
            self.run.pass(TICK);
            assert_eq!(self.run.turn(), None);
            count += self.run.deliver(most - count, false);
        }
        count
    }

    fn noted(&mut self) -> Vec<Reached> {
        assert_eq!(self.run.turn(), None);
        let notes = std::mem::take(&mut self.run.notes);
        assert!(notes.len() < 2, "one at a time");
        notes
    }
}

fn place(row: usize) -> RowPlace {
    RowPlace(vec![Some(row.to_string())])
}

#[test]
fn a_range_is_noted_once_all_its_rows_are_in_kafka_and_the_table_last() {
    let mut reading = Reading::new();
    reading.read(5);
    assert_eq!(reading.deliver(1), 1);
    assert_eq!(reading.noted(), [], "a row of the first range is open");
    assert_eq!(reading.deliver(3), 3);
    assert_eq!(reading.noted(), [Reached::Row(place(4), 4)]);
    assert_eq!(reading.deliver(1), 1);
    reading.read(1);
    reading.run.handle(Event::TableEnd);
    assert!(!reading.run.engine.is_reading(reading.run.now));
    assert_eq!(reading.deliver(1), 1);
    assert_eq!(reading.noted(), [], "the last note is not written");
    reading.run.handle(Event::ProgressSaved);
    assert_eq!(reading.noted(), [Reached::Row(place(6), 2)]);
    reading.run.handle(Event::ProgressSaved);
    assert_eq!(reading.noted(), [Reached::End]);
    reading.run.handle(Event::ProgressSaved);
    assert_eq!(reading.run.turn(), Some(Lsn::new(1)));
}

#[test]
fn only_an_answer_of_the_session_with_the_locks_renews_the_right_to_send() {
    let mut reading = Reading::new();
    reading.read(1);
    assert_eq!(reading.deliver(1), 1);
    for _ in 0..20 {
        reading.run.pass(SECOND);
        reading.run.turn();
    }
    let checked = reading.run.now.instant;
    reading.read(1);
    assert_eq!(
        reading.deliver(1),
        0,
        "another publisher may have the locks soon"
    );
    reading.run.handle(Event::LocksVerified(checked));
    assert_eq!(reading.deliver(1), 1);
    let began = reading.run.now.instant;
    reading.run.pass(SECOND / 10);
    let news = SlotNews::TakenOver(reading.run.epoch + 1);
    let asked = false;
    reading.run.handle(Event::Monitor {
        is_reply: asked,
        news: Box::new(news),
    });
    reading.run.handle(Event::LocksVerified(began));
    reading.read(1);
    assert_eq!(
        reading.deliver(1),
        0,
        "the statement began before the notification"
    );
    reading
        .run
        .handle(Event::LocksVerified(reading.run.now.instant));
    assert_eq!(reading.deliver(1), 1);
}

#[test]
fn a_stop_waits_for_what_was_read_and_for_its_note() {
    let mut reading = Reading::new();
    reading.read(3);
    reading.run.handle(Event::Stop);
    assert_eq!(reading.deliver(3), 3);
    assert!(!reading.run.engine.is_reading(reading.run.now));
    assert_eq!(reading.noted(), [Reached::Row(place(2), 2)]);
    reading.run.handle(Event::ProgressSaved);
    assert_eq!(reading.run.turn(), Some(Lsn::new(1)));
    assert_eq!(reading.run.notes, [], "the third row's range has more");
}

#[test]
fn policy_stop_ends_at_a_poison_row_and_notes_only_the_ranges_before_it() {
    let mut reading = Reading::new();
    reading.read(3);
    reading.read_to("no topic/", 1);
    assert!(!reading.run.engine.is_reading(reading.run.now));
    assert_eq!(reading.deliver(usize::MAX), 3);
    assert_eq!(reading.run.arrived, [0, 1, 2]);
    assert_eq!(reading.noted(), [Reached::Row(place(2), 2)]);
    reading.run.handle(Event::ProgressSaved);
    let mut commands = Vec::new();
    let Err(Failure::Fatal(stop)) = reading.run.engine.turn(reading.run.now, &mut commands) else {
        panic!("it goes on");
    };
    assert_eq!(stop.exit, crate::base::error::Exit::Policy);
    let text = stop.to_string();
    for words in ["topic_invalid", "goes on with the rows of the table"] {
        assert!(text.contains(words), "{text}");
    }
    let is_note = |command: &Command<_>| matches!(command, Command::SaveProgress(..));
    assert!(!commands.iter().any(is_note), "the poison row is passed");
}
