//! When reading waits for a check, because the server has described the table.

use super::*;

/// Returns a stream of which no check has covered anything. Each of its transactions describes the table.
fn unchecked() -> Run {
    let mut run = Run::new();
    let mut slot = run.slot(Lsn::new(u64::MAX));
    slot.publication_checked_to = Lsn::ZERO;
    run.engine.begin(run.now, stream(slot));
    run.turn();
    run
}

fn read_until_paused(run: &mut Run) -> usize {
    while run.read() {}
    run.engine.ledger().window().rows()
}

#[test]
fn rows_behind_a_description_wait_for_a_check_that_began_after_it() {
    let mut run = unchecked();
    assert_eq!(read_until_paused(&mut run), 0);
    run.answer_check(|found| found.wal_end = Some(end_of(1)));
    assert_eq!(
        read_until_paused(&mut run),
        0,
        "it may have looked too soon"
    );
    run.turn();
    run.check(Some(7));
    let covered = "the second check covers all that the first found written";
    assert_eq!(read_until_paused(&mut run), 2 * ROWS, "{covered}");
    run.pass(SECOND / 5);
    run.turn();
    run.check(Some(7));
    assert_eq!(read_until_paused(&mut run), 3 * ROWS);
}

#[test]
fn a_burst_of_descriptions_causes_one_check_at_once_and_then_five_a_second() {
    let mut run = unchecked();
    run.check(Some(7));
    let mut begun_at = Vec::new();
    for millisecond in (0..1000).step_by(10) {
        read_until_paused(&mut run);
        run.flush();
        if run.pending.is_some() {
            begun_at.push(millisecond);
        }
        run.check(Some(7));
        run.pass(SECOND / 100);
    }
    assert_eq!(begun_at, [0, 200, 400, 600, 800]);
    let skipped = "each description waits for its check";
    assert_eq!(run.arrived.len(), 5 * ROWS, "{skipped}");
}

#[test]
fn rows_behind_a_description_wait_for_a_change_in_progress_and_checks_keep_their_pace() {
    let mut run = unchecked();
    let mut checks = 0;
    for _ in 0..100 {
        assert_eq!(read_until_paused(&mut run), 0);
        checks += usize::from(run.pending.is_some());
        run.answer_check(|found| found.is_publication_changing = true);
        run.pass(TICK);
        run.turn();
    }
    assert!((5..=8).contains(&checks), "{checks} in five seconds");
    run.pass(SECOND);
    run.turn();
    run.check(Some(7));
    assert_eq!(read_until_paused(&mut run), ROWS);
}

#[test]
fn a_stop_behind_a_description_still_reads_its_transaction() {
    let mut run = unchecked();
    run.check(Some(7));
    read_until_paused(&mut run);
    run.handle(Event::Stop);
    run.turn();
    run.check(Some(7));
    assert_eq!(read_until_paused(&mut run), ROWS);
    assert!(!run.engine.ledger().in_transaction());
}
