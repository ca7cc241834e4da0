//! What happens while a giant payload is converted.

use super::*;
use crate::core::record::GIANT;

/// The first transaction is read, and its second row, with this number as its payload, is being converted.
fn converting(number: usize) -> Run {
    let mut run = Run::new();
    // Room for the rows behind it.
    run.engine.rows.ledger = Ledger::new(10, 8 << 20);
    restart(&mut run, number);
    run
}

fn restart(run: &mut Run, number: usize) {
    run.begin();
    let payload = format!("{}{number}", "0".repeat(GIANT));
    let giant = tuple("order", Some("k"), &payload);
    (run.frames, run.next) = (transaction(0), 1);
    run.frames[3] = frame(&[b"I", &TABLE.to_be_bytes(), b"N", &giant]);
    run.read_transaction();
    work(run);
}

/// Both servers answer for three seconds, or until a stop ends.
fn work(run: &mut Run) -> Option<Lsn> {
    (0..12).find_map(|_| {
        run.deliver(usize::MAX, false);
        run.stands = run.confirmed;
        run.check(Some(7));
        run.pass(SECOND / 4);
        run.turn()
    })
}

fn finish_oldest(run: &mut Run) -> Option<Lsn> {
    let (seq, conversion) = run.conversions.pop_front().unwrap();
    run.handle(Event::Converted(seq, Box::new(conversion.run(|_| None))));
    work(run)
}

#[test]
fn later_rows_do_not_overtake_a_conversion() {
    let mut run = converting(1);
    run.read_transaction();
    work(&mut run);
    assert_eq!(run.arrived, [0]);
    assert_eq!(run.conversions.len(), 1);
    finish_oldest(&mut run);
    assert_eq!(run.arrived, [0, 1, 2, 3, 4, 5]);
    assert_eq!(run.confirmed, Some(end_of(1)));
}

#[test]
fn the_result_for_an_earlier_stream_is_given_to_no_row() {
    let mut run = converting(99);
    restart(&mut run, 1);
    finish_oldest(&mut run);
    assert_eq!(run.arrived, [0, 0]);
    finish_oldest(&mut run);
    assert_eq!(run.arrived, [0, 0, 1, 2]);
    assert_eq!(run.confirmed, Some(end_of(0)));
}

#[test]
fn a_stop_waits_for_a_conversion() {
    let mut run = converting(1);
    run.handle(Event::Stop);
    assert_eq!(work(&mut run), None);
    assert_eq!(finish_oldest(&mut run), Some(end_of(0)));
    assert_eq!(run.arrived, [0, 1, 2]);
}

#[test]
fn a_conversion_that_outlasts_the_grace_period_leaves_its_row_in_the_slot() {
    let mut run = converting(1);
    run.handle(Event::Stop);
    work(&mut run);
    run.pass(7 * SECOND);
    let ended = run.engine.turn(run.now, &mut Vec::new()).unwrap_err();
    assert!(matches!(ended, Failure::Fatal(_)), "{ended}");
    assert!(run.engine.rows.ledger.rows_settled_lsn() < Some(end_of(0)));
    assert_eq!(run.arrived, [0]);
}
