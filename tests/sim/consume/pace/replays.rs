//! A replay of many dead letters.

use std::time::Duration;

use futures_util::FutureExt as _;
use walpost::consume::core::{Applier as _, CallResult, http, sql};

use super::{Bench, OWNED, record, settings};

/// What a step takes besides its calls, and what the function takes for an event.
const STEP: Duration = Duration::from_millis(5);
const EACH: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(3600);

enum Lane {
    Sql(Box<sql::SqlApplier>),
    Http(Box<http::HttpApplier>),
}

struct Replay {
    bench: Bench,
    lane: Lane,
}

impl Replay {
    fn with_each_handler(letters: i64, is_broken: fn(i64) -> bool) -> [Replay; 2] {
        let sql = Lane::Sql(sql::SqlApplier::new(OWNED, settings(), 0).into());
        let http = Lane::Http(http::HttpApplier::new(OWNED, settings(), 16, 0).into());
        [sql, http].map(|lane| {
            let mut bench = Bench::new(0, &Vec::from_iter(0..letters));
            bench.is_broken = is_broken;
            bench.each = EACH;
            Replay { bench, lane }
        })
    }

    /// Returns the simulated time until the condition holds, or until `limit`.
    fn run(&mut self, limit: Duration, is_done: impl Fn(&Bench) -> bool) -> Duration {
        let clock = self.bench.clock.clone();
        let began = clock.get();
        while !is_done(&self.bench) && clock.get() < began + limit {
            let has_worked = self.step();
            self.bench.pass(if has_worked {
                STEP
            } else {
                Duration::from_secs(2)
            });
        }
        clock.get() - began
    }

    fn step(&mut self) -> bool {
        let Replay { bench, lane } = self;
        let clock = bench.clock.clone();
        match lane {
            Lane::Sql(lane) => {
                lane.step(bench, || clock.get()).now_or_never() != Some(Ok(sql::SqlStep::Idle))
            }
            Lane::Http(lane) => {
                let step = lane.step(bench, clock.get()).now_or_never();
                let Some(Ok(http::HttpStep::Worked(_, calls))) = step else {
                    return false;
                };
                if calls.iter().any(|(_, it)| it.offset < bench.fails_below) {
                    bench.pass(super::TIMEOUT);
                }
                for (of, record) in calls {
                    bench.calls += 1;
                    lane.record_result(of, bench.answer(&record), None, clock.get());
                }
                true
            }
        }
    }
}

#[test]
fn repaired_dead_letters_take_at_most_three_times_as_long_beside_failing_ones() {
    let repaired = |replay: &mut Replay| replay.run(HOUR, |bench| bench.resolved == 1000);
    let alone = Replay::with_each_handler(1000, |_| false).map(|mut it| repaired(&mut it));
    let layouts: [fn(i64) -> bool; 3] = [|id| id < 1000, |id| id % 2 == 0, |id| id % 20 < 10];
    for is_broken in layouts {
        for (mut replay, alone) in Replay::with_each_handler(2000, is_broken)
            .into_iter()
            .zip(alone)
        {
            let took = repaired(&mut replay);
            assert!(took <= 3 * alone, "{took:?}, and alone {alone:?}");
            replay.run(HOUR / 60, |bench| bench.due.is_empty());
            // An outage may have begun during the last requests, until one more succeeds.
            assert!(replay.bench.due.len() < 16, "{:?}", replay.bench.due);
            replay.bench.due.push(2011);
            replay.run(HOUR / 60, |bench| bench.due.is_empty());
            assert_eq!(replay.bench.due.len(), 0, "the others use up a retry");
        }
    }
}

#[test]
fn older_dead_letters_that_time_out_delay_repaired_ones_by_few_timeouts() {
    for mut replay in Replay::with_each_handler(400, |_| false) {
        replay.bench.fails_below = 200;
        let took = replay.run(HOUR, |bench| bench.resolved >= 200);
        // Three reverse the order, and a function's last transaction may reach a fourth.
        assert!(took < 5 * super::TIMEOUT, "{took:?}");
    }
}

#[test]
fn an_outage_uses_up_no_retry_and_gets_few_calls() {
    // One answer in the middle of it proves nothing.
    for mut replay in Replay::with_each_handler(200, |id| id != 100) {
        replay.run(HOUR / 6, |_| false);
        assert_eq!(replay.bench.due.len(), 199);
        assert!(replay.bench.calls < 400, "{} calls", replay.bench.calls);

        replay.bench.is_broken = |_| false;
        replay.run(HOUR, |bench| bench.resolved > 1);
        replay.bench.is_broken = |_| true;
        replay.run(HOUR / 6, |_| false);
        assert_eq!(replay.bench.due.len() + replay.bench.resolved, 200);

        replay.bench.is_broken = |id| !(50..150).contains(&id);
        let took = replay.run(HOUR, |it| it.due.iter().all(|id| (it.is_broken)(*id)));
        assert!(took < HOUR / 60, "{took:?}");
        assert!(replay.bench.resolved >= 100);
    }
}

#[test]
fn a_reopened_dead_letter_waits_for_the_request_of_its_key() {
    for running in [http::EventRef::Offset(0), http::EventRef::DeadLetter(9)] {
        let mut bench = Bench::new(0, &[]);
        bench.keys = 1;
        let mut lane = http::HttpApplier::new(OWNED, settings(), 4, 0);
        match running {
            http::EventRef::Offset(offset) => lane.push(record(offset)),
            http::EventRef::DeadLetter(id) => bench.due.push(id),
        }
        let now = bench.clock.get();
        let step = lane.step(&mut bench, now).now_or_never();
        assert!(
            matches!(step, Some(Ok(http::HttpStep::Worked(_, calls))) if calls[0].0 == running)
        );
        bench.due.insert(0, 1);
        assert_eq!(bench.run_http(&mut lane, 5, None), 0);
        lane.record_result(running, CallResult::Applied, None, bench.clock.get());
        assert_eq!(bench.run_http(&mut lane, 1, None), 1);
    }
}

#[test]
fn new_records_of_a_key_that_catches_up_are_not_looked_up_after_each_letter() {
    let mut bench = Bench::new(0, &[]);
    bench.keys = 1;
    let mut lane = http::HttpApplier::new(OWNED, settings(), 4, 0);
    let now = bench.clock.get();
    for id in 0..4 {
        bench.due.push(id);
        let step = lane.step(&mut bench, now).now_or_never();
        let letter = http::EventRef::DeadLetter(id);
        assert!(matches!(step, Some(Ok(http::HttpStep::Worked(_, calls))) if calls[0].0 == letter));
        let mut new = record(100 + id);
        new.key = record(0).key;
        lane.push(new);
        lane.step(&mut bench, now).now_or_never();
        // After a few letters the records get their turn.
        assert_eq!(bench.lookups.len(), usize::from(id == 3));
        lane.record_result(letter, CallResult::Applied, None, now);
    }
}
