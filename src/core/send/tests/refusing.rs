//! Dead letters of a held key at a topic that refuses records for a while, and broken ones. The simulator seldom meets these moments.

use super::*;
use crate::core::{
    dead_letter::hold_key::HoldKey, ledger::Taken, record::stored::LogPosition,
    wal::position::Position,
};

fn place(id: i64) -> LogPosition {
    let (commit, ordinal) = (Lsn::new(id as u64), 0);
    LogPosition {
        generation: 1,
        position: Position { commit, ordinal },
    }
}

fn hold_key() -> HoldKey {
    HoldKey {
        group: 0,
        topic: 0,
        key: (*b"a").into(),
    }
}

fn held_letter(id: i64) -> model::DeadLetter {
    let mut letter = letter(id, "t0");
    (letter.place, letter.failed) = (Some(place(id)), false);
    if let model::Body::StoredRecord(stored) = &mut letter.body {
        stored.key = KEYS[0].map(Into::into);
    }
    letter
}

impl Run {
    /// The stream has passed the letters 1 to 3 of key `a`, and topic 0 is known.
    fn with_held_key() -> Run {
        let mut run = Run::new();
        run.sender.load(1, model::Loaded::default(), None, vec![]);
        (0..4).for_each(|_| run.open(0, 1, false));
        run.flow();
        run.world.borrow_mut().arrived.clear();
        let held = &mut run.sender.dead_letters.held;
        held.load(&hold_key(), place(1).into(), 2);
        run
    }

    fn refuse(&mut self) {
        self.world.borrow_mut().closed.insert(0, TopicState::Denied);
        self.sender.topics.answer(0, TopicState::Denied);
    }

    fn grant(&mut self) {
        self.world.borrow_mut().closed.clear();
    }

    /// `true`: the table is asked for the key's letters.
    fn asks(&mut self) -> bool {
        self.sender.dead_letters.held.wake(&hold_key());
        self.sender.next_take(&self.ledger).is_some()
    }

    /// The table answers with its last letters.
    fn gets(&mut self, ids: &[i64]) {
        self.gets_letters(ids.iter().copied().map(held_letter).collect());
    }

    fn gets_letters(&mut self, letters: Vec<model::DeadLetter>) {
        let taken = model::Taken {
            letters,
            ..Default::default()
        };
        let relations = shape_of("hold-key").1;
        self.sender.taken(&mut self.ledger, &relations, taken);
        self.pump();
    }

    /// The walk comes to a letter that was taken earlier.
    fn walk(&mut self, id: i64) {
        let taken = Taken {
            hold_key: hold_key(),
            born: 0,
            revision: 0,
        };
        let (relations, letter) = (shape_of("hold-key").1, held_letter(id));
        (self.sender).open_letter(&mut self.ledger, &relations, letter, Some(taken), false);
        self.pump();
    }

    fn write_letters(&mut self) {
        for task in self.sender.dead_letters.take_tasks(9) {
            let (key, ledger) = (task.hold_key.as_ref(), &mut self.ledger);
            (self.sender).written(ledger, task.seq, key, &task.write, Lsn::ZERO);
        }
    }

    /// The events that have arrived once nothing moves any more.
    fn flow(&mut self) -> Vec<u64> {
        for _ in 0..20 {
            self.probe_report();
            self.main_batch(3, false);
            self.answer_topics();
            self.pump();
        }
        let world = self.world.borrow();
        world.arrived.iter().map(|event| event.number).collect()
    }
}

#[test]
fn a_key_that_is_held_again_waits_for_the_letters_of_its_last_release() {
    let mut run = Run::with_held_key();
    assert!(run.asks());
    run.world.borrow_mut().rejected.insert(101);
    run.gets(&[1, 2]);
    run.main_batch(3, false);
    run.renew();
    run.pump();
    run.probe_report();
    run.write_letters();
    // An operator ignores the first letter. The second one is still in the lane, so the table would give the third.
    if run.asks() {
        run.gets(&[3]);
    }
    assert_eq!(run.flow(), [0; 0]);
    run.write_letters();
    assert!(run.asks());
    run.gets(&[2, 3]);
    assert_eq!(run.flow(), [102, 103]);
}

#[test]
fn a_key_stays_held_if_a_row_came_into_the_lane_while_its_last_letters_were_taken() {
    let mut run = Run::with_held_key();
    assert!(run.asks());
    run.refuse();
    // The topic has as many letters as it may have, so the row stays in the lane.
    run.sender.topics.set_letters(0, u64::MAX);
    run.open(0, 0, false);
    run.pump();
    run.grant();
    run.answer_topics();
    run.gets(&[1, 2]);
    assert_eq!(run.flow(), [101, 102]);
}

#[test]
fn a_broken_letter_among_the_last_ones_keeps_its_key_held() {
    let mut run = Run::with_held_key();
    assert!(run.asks());
    let mut broken = held_letter(1);
    broken.body = model::Body::Broken("not enough memory".into());
    run.gets_letters(vec![broken, held_letter(2)]);
    run.open(0, 0, false);
    assert_eq!(run.flow(), [0; 0]);
}

#[test]
fn a_letter_that_stands_behind_held_rows_of_its_key_goes_back_to_the_table() {
    let mut run = Run::with_held_key();
    run.refuse();
    run.sender.topics.set_letters(0, u64::MAX);
    run.open(0, 0, false);
    run.pump();
    // It was taken before the row came back into the lane, and before an earlier row became the cause.
    run.walk(9);
    let held = &mut run.sender.dead_letters.held;
    held.hold_cause(&hold_key(), place(1).into());
    held.written(&hold_key(), place(1));
    run.grant();
    run.flow();
    run.write_letters();
    assert!(run.asks());
}

/// Returns a run whose topic 0 has a dead letter, and has just refused event 4 for this reason.
fn refused_for(state: TopicState) -> Run {
    let mut run = Run::with_held_key();
    run.world.borrow_mut().closed.insert(0, state.clone());
    run.open(0, 1, false);
    run.pump();
    run.main_batch(1, false);
    run.renew();
    assert_eq!(run.flow(), [0; 0]);
    assert_eq!(run.sender.topics.get(0).state, state);
    run.sender.topics.set_letters(0, u64::MAX);
    run
}

#[test]
fn a_denied_topic_gets_no_record_until_the_metadata_shows_the_right() {
    let mut run = refused_for(TopicState::Denied);
    run.skipped += 2 * lane::TRIAL_AFTER;
    run.pump();
    run.answer_topics();
    run.pump();
    assert!(run.probe.borrow().is_empty() && run.main.0.borrow().is_empty());
    assert!(run.sender.topics.take_opened().is_none());
    run.grant();
    run.answer_topics();
    assert!(run.sender.topics.take_opened().is_some(), "letters are due");
    assert_eq!(run.flow(), [4]);
}

#[test]
fn an_unexplained_refusal_is_followed_by_trials_that_do_not_restart_the_wait() {
    let mut run = refused_for(TopicState::Unsupported);
    let since = |run: &Run| run.sender.topics.get(0).since.unwrap().instant;
    let first = since(&run);
    let trial = |run: &mut Run| {
        run.skipped += lane::TRIAL_AFTER;
        run.pump();
        run.answer_topics();
        run.pump();
        run.answer_topics();
        run.pump();
        assert_eq!(run.probe.borrow().len(), 1, "it spares the main producer");
        run.flow()
    };
    assert_eq!(trial(&mut run), [0; 0]);
    assert!(
        run.sender
            .topics
            .get(0)
            .reason()
            .contains("compression.type")
    );
    assert_eq!(since(&run), first);
    assert!(run.sender.topics.take_opened().is_none());
    run.grant();
    assert_eq!(run.flow(), [0; 0], "the next trial is not due");
    assert_eq!(trial(&mut run), [4]);
    assert!(run.sender.topics.take_opened().is_some(), "letters are due");
}
