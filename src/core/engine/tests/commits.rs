//! When reading waits for a commit to become visible. Transaction `n` of the stream has ID `n`.

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Returns a new stream whose first check is in flight.
fn unchecked() -> Run {
    let mut run = Run::with_settings(|settings| settings.wait_for_sync_standby = true);
    run.turn();
    run
}

/// Returns a stream that holds its first event, with a snapshot in flight.
fn held() -> Run {
    let mut run = unchecked();
    check(&mut run, true);
    assert_eq!(read_until_paused(&mut run), 0);
    assert_eq!(run.snapshots, 1, "the first one begins at once");
    run
}

fn check(run: &mut Run, has_synchronous_standby: bool) {
    assert!(run.pending.is_some(), "no check is in flight");
    run.answer_check(|found| found.has_synchronous_standby = has_synchronous_standby);
}

fn tell(run: &mut Run, news: SlotNews) {
    let (is_reply, news) = (false, Box::new(news));
    run.handle(Event::Monitor { is_reply, news });
}

fn answer(run: &mut Run, snapshot: &str) {
    tell(run, SlotNews::Snapshot(Some(snapshot.parse().unwrap())));
}

/// Returns the number of open rows.
fn read_until_paused(run: &mut Run) -> usize {
    run.turn();
    while run.read() {}
    run.turn();
    run.engine.ledger().window().rows()
}

/// Lets time pass until a snapshot begins, and returns how many milliseconds that took.
fn until_snapshot(run: &mut Run) -> usize {
    let before = run.snapshots;
    let has_begun = |_: &usize| {
        run.pass(MILLISECOND);
        run.turn();
        run.snapshots > before
    };
    (1..1000).find(has_begun).expect("a snapshot")
}

/// Returns a stream whose hold is a long one, with a snapshot in flight.
fn held_for_long() -> Run {
    let mut run = held();
    for _ in 0..20 {
        answer(&mut run, "0:0:");
        assert_eq!(until_snapshot(&mut run), 5);
    }
    answer(&mut run, "0:0:");
    assert_eq!(until_snapshot(&mut run), 100);
    run
}

#[test]
fn without_a_synchronous_standby_only_the_first_check_is_awaited() {
    let mut run = unchecked();
    assert_eq!(read_until_paused(&mut run), 0, "unknown counts as set");
    assert!(run.engine.held_commit().is_none());
    check(&mut run, false);
    assert_eq!(read_until_paused(&mut run), 10, "the ledger is full");
    assert_eq!(run.snapshots, 0);
}

#[test]
fn one_snapshot_releases_each_transaction_up_to_the_first_unfinished_one() {
    let mut run = held();
    answer(&mut run, "0:4:0");
    assert_eq!(read_until_paused(&mut run), 0);
    assert_eq!(until_snapshot(&mut run), 5);
    answer(&mut run, "2:4:2");
    assert_eq!(read_until_paused(&mut run), 2 * ROWS);
    assert_eq!(run.engine.held_commit().map(|held| held.xid), Some(2));
    assert_eq!(run.snapshots, 2);
}

#[test]
fn a_transaction_without_events_is_not_held() {
    let mut run = unchecked();
    check(&mut run, true);
    run.frames = transaction(0);
    run.frames.drain(2..2 + ROWS);
    run.read_transaction();
    run.turn();
    assert_eq!(run.engine.ledger().rows_settled_lsn(), Some(end_of(0)));
    assert_eq!(run.snapshots, 0);
}

#[test]
fn a_slow_link_needs_no_second_snapshot() {
    let mut run = held();
    run.pass(300 * MILLISECOND);
    assert_eq!(read_until_paused(&mut run), 0);
    assert_eq!(run.snapshots, 1, "one is in flight at a time");
    answer(&mut run, "1:1:");
    assert_eq!(read_until_paused(&mut run), ROWS);
}

#[test]
fn a_long_hold_ends_after_two_snapshots_of_one_connection() {
    let mut run = held_for_long();
    answer(&mut run, "1:1:");
    assert_eq!(read_until_paused(&mut run), 0, "a shutdown looks the same");
    tell(&mut run, SlotNews::Reconnected);
    run.turn();
    check(&mut run, true);
    for rows in [0, ROWS] {
        assert_eq!(until_snapshot(&mut run), 100);
        answer(&mut run, "1:1:");
        assert_eq!(read_until_paused(&mut run), rows);
    }
}

#[test]
fn checks_go_on_during_a_hold_and_an_emptied_setting_ends_it() {
    let mut run = held();
    for is_set in [true, true, false] {
        assert_eq!(read_until_paused(&mut run), 0);
        run.pass(2 * SECOND);
        run.turn();
        check(&mut run, is_set);
    }
    assert!(read_until_paused(&mut run) > 0);
}

#[test]
fn a_snapshot_ends_with_its_connection_its_stream_and_its_age() {
    let ends: [fn(&mut Run); 4] = [
        |run| tell(run, SlotNews::Reconnected),
        |run| tell(run, SlotNews::Unknown(anyhow!("lost"))),
        Run::begin,
        |run| run.pass(600 * SECOND),
    ];
    for end in ends {
        let mut run = held();
        answer(&mut run, "9:9:");
        run.turn();
        run.read_transaction();
        run.flush();
        end(&mut run);
        run.pass(SECOND);
        run.turn();
        check(&mut run, true);
        assert_eq!(read_until_paused(&mut run), 0);
        assert_eq!(run.snapshots, 2);
    }
}

#[test]
fn a_stop_leaves_a_held_transaction_to_the_next_publisher() {
    let mut run = held();
    answer(&mut run, "1:1:");
    assert_eq!(read_until_paused(&mut run), ROWS);
    run.flush();
    until_snapshot(&mut run);
    run.handle(Event::Stop);
    run.turn();
    // The stop has begun to confirm, and reads no more.
    answer(&mut run, "9:9:");
    let turn = |_| {
        run.pass(TICK);
        run.stands = run.confirmed;
        run.answer_check(|found| found.has_synchronous_standby = true);
        run.turn()
    };
    assert_eq!((0..20).find_map(turn), Some(end_of(0)));
    assert_eq!(run.arrived.len(), ROWS);
}
