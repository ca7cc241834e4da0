//! Dead letters of a held key at a topic that refuses records for a while, and broken ones. The simulator seldom meets these moments.

use super::*;
use crate::core::{
    record::{hold_key::HoldKey, stored::LogPosition},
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
        lane: FIRST,
        key: (*b"a").into(),
    }
}

fn held_letter(id: i64) -> messages::DeadLetter {
    let mut letter = letter(id, "t0");
    (letter.place, letter.failed) = (Some(place(id)), false);
    if let messages::DeadLetterBody::StoredRecord(stored) = &mut letter.body {
        stored.key = KEYS[0].map(Into::into);
    }
    letter
}

impl Run {
    /// The stream has passed the letters 1 to 3 of key `a`, and topic 0 is known.
    fn with_held_key() -> Run {
        let mut run = Run::with("hold-key", &config::DeadLetters::default());
        (0..4).for_each(|_| run.open(0, 1, false));
        run.flow();
        run.world.borrow_mut().arrived.clear();
        let held = run.dead_letters.held_keys_mut();
        held.load(&hold_key(), place(1).into(), 2);
        run
    }

    fn grant(&mut self) {
        self.world.borrow_mut().closed.clear();
    }

    /// `true`: the table is asked for the key's letters.
    fn asks(&mut self) -> bool {
        self.dead_letters.held_keys_mut().wake(&hold_key());
        let (dispatched, cx) = (
            self.dispatcher.dispatched(&self.sink),
            &mut self.rows.context(),
        );
        self.dead_letters
            .exchange()
            .next_take(cx, dispatched)
            .is_some()
    }

    /// The table answers with its last letters.
    fn gets(&mut self, ids: &[i64]) {
        self.gets_letters(ids.iter().copied().map(held_letter).collect());
    }

    fn gets_letters(&mut self, letters: Vec<messages::DeadLetter>) {
        let taken = messages::Taken {
            letters,
            ..Default::default()
        };
        let (dispatched, cx) = (
            self.dispatcher.dispatched(&self.sink),
            &mut self.rows.context(),
        );
        self.dead_letters
            .exchange()
            .on_taken(cx, &self.relations, dispatched, vec![taken]);
        self.pump();
    }

    fn write_letters(&mut self) {
        self.dead_letters.write_all(&mut self.rows.ledger);
    }

    /// The events that have arrived once nothing moves any more.
    fn flow(&mut self) -> Vec<u64> {
        for _ in 0..20 {
            self.probe_report();
            self.main_batch(3, false);
            self.answer_topics();
            self.pump();
        }
        self.arrived()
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
    run.rows
        .lanes
        .set_state(FIRST, TopicState::Denied.lane_state());
    // The topic has as many letters as it may have, so the row stays in the lane.
    run.rows.lanes[FIRST].set_dead_letters(u64::MAX);
    run.open(0, 0, false);
    run.pump();
    run.rows.lanes.set_state(FIRST, LaneState::Open);
    run.gets(&[1, 2]);
    assert_eq!(run.flow(), [101, 102]);
}

#[test]
fn a_broken_letter_among_the_last_ones_keeps_its_key_held() {
    let mut run = Run::with_held_key();
    assert!(run.asks());
    let mut broken = held_letter(1);
    broken.body = messages::DeadLetterBody::Broken("not enough memory".into());
    run.gets_letters(vec![broken, held_letter(2)]);
    run.open(0, 0, false);
    assert_eq!(run.flow(), [0; 0]);
}

/// Returns a run whose topic 0 has a dead letter, and has just refused event 4 for this reason.
fn refused_for(state: TopicState) -> Run {
    let mut run = Run::with_held_key();
    run.world.borrow_mut().closed.insert(0, state);
    run.open(0, 1, false);
    run.pump();
    run.main_batch(1, false);
    run.renew();
    assert_eq!(run.flow(), [0; 0]);
    assert_eq!(run.rows.lanes[FIRST].state(), state.lane_state());
    run.rows.lanes[FIRST].set_dead_letters(u64::MAX);
    run
}

#[test]
fn a_denied_topic_gets_no_record_until_the_metadata_shows_the_right() {
    let mut run = refused_for(TopicState::Denied);
    run.pass(2 * TRIAL_AFTER);
    run.pump();
    run.answer_topics();
    run.pump();
    assert!(run.probe.queue.borrow().is_empty() && run.main.queue.borrow().is_empty());
    assert!(run.rows.lanes.take_opened().is_none());
    run.grant();
    run.answer_topics();
    assert!(run.rows.lanes.take_opened().is_some(), "letters are due");
    assert_eq!(run.flow(), [4]);
}

#[test]
fn an_unexplained_refusal_is_followed_by_trials_that_do_not_restart_the_wait() {
    let mut run = refused_for(TopicState::Unsupported);
    let since = |run: &Run| run.rows.lanes[FIRST].waiting_since().unwrap().instant;
    let first = since(&run);
    let trial = |run: &mut Run| {
        run.pass(TRIAL_AFTER);
        run.pump();
        run.answer_topics();
        run.pump();
        run.answer_topics();
        run.pump();
        assert_eq!(
            run.probe.queue.borrow().len(),
            1,
            "it spares the main producer"
        );
        run.pass(Duration::from_secs(1));
        run.flow()
    };
    assert_eq!(trial(&mut run), [0; 0]);
    let closure = run.rows.lanes[FIRST].closure().unwrap();
    assert!(closure.text.contains("compression.type"));
    assert_eq!(since(&run), first);
    assert!(run.rows.lanes.take_opened().is_none());
    run.grant();
    assert_eq!(run.flow(), [0; 0], "the next trial is not due");
    assert_eq!(trial(&mut run), [4]);
    assert!(run.rows.lanes.take_opened().is_some(), "letters are due");
}
