//! What histories do not judge: how soon a lane goes on, how often it calls, and when it reports trouble.

mod replays;

use std::{
    cell::Cell,
    collections::{HashMap, HashSet},
    rc::Rc,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use walpost::{
    consume::{
        core::{
            Aggregate, Applier as _, ApplySettings, CallResult, ConsumerRecord, DueDeadLetter,
            EventTimes, FencingToken, FunctionStore, IdOrder, InboxFacts, LookupStore,
            NewDeadLetter, Ownership, PartitionStore, ReadWindow, RetryOutcome, VersionGaps,
            VersionGuard, http, sql, tombstone::Tombstone,
        },
        status::{Component, ConsumerStatus},
    },
    core::dead_letter::messages::Fault,
};

const OWNED: Ownership = Ownership {
    partition: 0,
    token: FencingToken(0),
    position: 0,
    gaps_accepted: 0,
};
const TIMEOUT: Duration = Duration::from_secs(30);
const TICK: Duration = Duration::from_millis(100);

fn settings() -> ApplySettings {
    ApplySettings {
        batch_rows: 500,
        consumer: String::new(),
        retry_limit: Duration::from_secs(3600),
        transaction: TIMEOUT,
        retry_after: Vec::new(),
        version_gaps: Default::default(),
    }
}

fn record(offset: i64) -> ConsumerRecord {
    ConsumerRecord {
        offset,
        event_id: offset.to_string(),
        key: Some(offset.to_string().into()),
        ..ConsumerRecord::default()
    }
}

/// A database without faults, and a handler that fails for the first offsets. A letter's id is its offset.
struct Bench {
    clock: Rc<Cell<Instant>>,
    fails_below: i64,
    /// Further offsets that fail, without a timeout.
    is_broken: fn(i64) -> bool,
    /// The number of keys that the letters have.
    keys: i64,
    resolved: usize,
    /// The function fails with this SQLSTATE, and passes over events at odd offsets.
    lacks: Option<&'static str>,
    /// What the function takes for each event.
    each: Duration,
    /// What a transaction's beginning and each call take besides.
    round_trip: Duration,
    /// How long a transaction's beginning waits for another process.
    turn_wait: Duration,
    /// How long the first event of each call waits for a row.
    lock_wait: Duration,
    /// What deferred triggers take for each event.
    deferred: Duration,
    calls: usize,
    /// The number of events in each call of the function.
    sizes: Vec<usize>,
    due: Vec<i64>,
    new_letters: Vec<i64>,
    /// The events below this offset are in the inbox.
    applied_below: i64,
    /// How many records each lookup asked about.
    lookups: Vec<usize>,
}

impl Bench {
    fn new(fails_below: i64, due: &[i64]) -> Bench {
        Bench {
            clock: Rc::new(Cell::new(Instant::now())),
            fails_below,
            is_broken: |_| false,
            keys: i64::MAX,
            resolved: 0,
            lacks: None,
            each: Duration::ZERO,
            round_trip: Duration::ZERO,
            turn_wait: Duration::ZERO,
            lock_wait: Duration::ZERO,
            deferred: Duration::ZERO,
            calls: 0,
            sizes: Vec::new(),
            due: due.to_vec(),
            new_letters: Vec::new(),
            applied_below: 0,
            lookups: Vec::new(),
        }
    }

    fn pass(&self, time: Duration) {
        self.clock.set(self.clock.get() + time);
    }

    fn answer(&self, record: &ConsumerRecord) -> CallResult {
        match record.offset < self.fails_below || (self.is_broken)(record.offset) {
            true => CallResult::Transient(Fault::event("timeout", String::new())),
            false => CallResult::Applied,
        }
    }

    fn run_sql(&mut self, lane: &mut sql::SqlApplier, seconds: u64) {
        let clock = self.clock.clone();
        let end = clock.get() + Duration::from_secs(seconds);
        while clock.get() < end {
            let step = lane.step(self, || clock.get());
            if let sql::SqlStep::Wait(pause, _) = step.now_or_never().unwrap().unwrap()
                && self.lacks.is_some()
            {
                self.pass(pause);
            }
            self.pass(TICK);
        }
    }

    /// Returns the number of calls.
    fn run_http(
        &mut self,
        lane: &mut http::HttpApplier,
        seconds: u64,
        pause: Option<Duration>,
    ) -> usize {
        let end = self.clock.get() + Duration::from_secs(seconds);
        let mut count = 0;
        while self.clock.get() < end {
            let now = self.clock.get();
            if let http::HttpStep::Worked(_, calls) =
                lane.step(self, now).now_or_never().unwrap().unwrap()
            {
                count += calls.len();
                for (of, record) in calls {
                    lane.record_result(of, self.answer(&record), pause, now);
                }
            }
            self.pass(TICK);
        }
        count
    }
}

impl PartitionStore for Bench {
    type Error = ();

    async fn take_over(&mut self, _: i32) -> Result<Ownership, ()> {
        Ok(OWNED)
    }

    async fn begin(&mut self, _: &Ownership) -> Result<bool, ()> {
        self.pass(self.round_trip + self.turn_wait);
        Ok(true)
    }

    async fn has_due_letter(&mut self, _: &Ownership, except: &[i64]) -> Result<Option<bool>, ()> {
        Ok(Some(self.due.iter().any(|id| !except.contains(id))))
    }

    async fn claim(&mut self, _: &[&ConsumerRecord]) -> Result<InboxFacts, ()> {
        Ok(InboxFacts::default())
    }

    async fn unclaim(&mut self, _: &[&ConsumerRecord]) -> Result<(), ()> {
        Ok(())
    }

    async fn read_versions(&mut self, _: &[Aggregate]) -> Result<Vec<(Aggregate, i64)>, ()> {
        unreachable!("events without versions cause no statement")
    }

    async fn raise_versions(&mut self, _: &HashMap<Aggregate, i64>) -> Result<(), ()> {
        unreachable!("events without versions cause no statement")
    }

    async fn keep_tombstones(&mut self, _: &HashMap<Aggregate, Tombstone>) -> Result<(), ()> {
        unreachable!("events without versions cause no statement")
    }

    async fn read_version_guard(
        &mut self,
        _: &[Aggregate],
        _: VersionGaps,
    ) -> Result<VersionGuard, ()> {
        unreachable!("events without versions cause no statement")
    }

    async fn wake_gap_letters(&mut self, _: &HashMap<Aggregate, i64>) -> Result<(), ()> {
        unreachable!("events without versions cause no statement")
    }

    async fn lock_due_letters(
        &mut self,
        except: &[i64],
        most: usize,
        order: IdOrder,
    ) -> Result<Vec<DueDeadLetter>, ()> {
        let except: HashSet<_> = except.iter().collect();
        let mut due: Vec<_> = self.due.iter().filter(|id| !except.contains(id)).collect();
        if order == IdOrder::NewestFirst {
            due.reverse();
        }
        let letters = due.into_iter().take(most).map(|&id| DueDeadLetter {
            id,
            attempts: 0,
            record: ConsumerRecord {
                key: record(id % self.keys).key,
                ..record(id)
            },
            is_gap: false,
            is_accepted: false,
        });
        Ok(letters.collect())
    }

    /// Each record has a key of its own.
    async fn lock_followers(
        &mut self,
        heads: &[DueDeadLetter],
        _: usize,
    ) -> Result<Vec<Vec<DueDeadLetter>>, ()> {
        Ok(vec![Vec::new(); heads.len()])
    }

    async fn store_outcomes(&mut self, ends: &[(i64, RetryOutcome)]) -> Result<(), ()> {
        let resolved = ends.iter().filter(|it| it.1 == RetryOutcome::Resolved);
        self.resolved += resolved.count();
        self.due.retain(|due| ends.iter().all(|(id, _)| id != due));
        Ok(())
    }

    async fn commit(
        &mut self,
        _: &Ownership,
        letters: &[NewDeadLetter<'_>],
    ) -> Result<FencingToken, ()> {
        let offsets = letters.iter().map(|letter| letter.record.offset);
        self.new_letters.extend(offsets);
        Ok(FencingToken(0))
    }

    async fn rollback(&mut self) -> Result<(), ()> {
        Ok(())
    }
}

impl FunctionStore for Bench {
    fn event_times(&self) -> EventTimes {
        let mut times = EventTimes::default();
        times.record(self.lock_wait + self.each);
        (1..*self.sizes.last().unwrap()).for_each(|_| times.record(self.each));
        times
    }

    async fn call(&mut self, records: &[&ConsumerRecord]) -> Result<CallResult, ()> {
        self.calls += 1;
        self.sizes.push(records.len());
        self.pass(self.round_trip);
        if let Some(code) = self.lacks
            && records.iter().any(|record| record.offset % 2 == 0)
        {
            return Ok(CallResult::Transient(Fault::event(code, String::new())));
        }
        if let Some(at) = records.iter().position(|it| (self.is_broken)(it.offset)) {
            self.pass(self.each * (at as u32 + 1));
            return Ok(self.answer(records[at]));
        }
        let takes = self.lock_wait + (self.each + self.deferred) * records.len() as u32;
        self.pass(takes.min(TIMEOUT));
        if takes > TIMEOUT {
            return Ok(CallResult::Transient(Fault::event("57014", String::new())));
        }
        let answer = self.answer(records[0]);
        if answer != CallResult::Applied {
            self.pass(TIMEOUT + TICK);
        }
        Ok(answer)
    }
}

impl LookupStore for Bench {
    async fn resolve_and_lock_successors(
        &mut self,
        ids: &[i64],
    ) -> Result<Vec<(i64, DueDeadLetter)>, ()> {
        self.resolved += ids.len();
        self.due.retain(|due| !ids.contains(due));
        Ok(Vec::new())
    }

    async fn look_up(
        &mut self,
        _: &Ownership,
        records: &[&ConsumerRecord],
        _: VersionGaps,
    ) -> Result<Option<InboxFacts>, ()> {
        self.lookups.push(records.len());
        let offsets = records.iter().map(|record| record.offset);
        Ok(Some(InboxFacts {
            duplicates: offsets.filter(|it| *it < self.applied_below).collect(),
            ..InboxFacts::default()
        }))
    }
}

#[test]
fn a_busy_key_is_looked_up_by_single_events_and_its_duplicates_in_bulk() {
    let mut bench = Bench::new(0, &[]);
    bench.applied_below = 65;
    let mut lane = http::HttpApplier::new(OWNED, settings(), 4, 0);
    for offset in 0..100 {
        let key = Some(b"busy".to_vec());
        lane.push(ConsumerRecord {
            key,
            ..record(offset)
        });
    }
    assert_eq!(bench.run_http(&mut lane, 10, None), 35);
    assert_eq!(bench.lookups[..4], [1, 32, 32, 32]);
    assert_eq!(bench.lookups[4..], [1; 34]);
}

#[test]
fn slow_events_become_letters_long_before_the_limit() {
    for slow in 1..=3 {
        let mut bench = Bench::new(slow, &[]);
        let mut lane = sql::SqlApplier::new(OWNED, settings(), 0);
        (0..5).for_each(|offset| lane.push(record(offset)));
        bench.run_sql(&mut lane, 900);
        assert_eq!(bench.new_letters, Vec::from_iter(0..slow));
        assert_eq!(lane.position(), 5);
    }
}

#[test]
fn a_batch_that_outlasts_the_timeout_is_not_repeated() {
    let mut bench = Bench::new(0, &[]);
    bench.each = TIMEOUT / 400;
    let mut lane = sql::SqlApplier::new(OWNED, settings(), 0);
    (0..4000).for_each(|offset| lane.push(record(offset)));
    // Ten timeouts of work, and one that is wasted.
    bench.run_sql(&mut lane, 345);
    assert_eq!(lane.position(), 4000);
}

#[test]
fn a_call_takes_about_a_second_beyond_a_round_trip() {
    for (each, round_trip, size) in [(1, 0, 500), (10, 0, 100), (200, 0, 5), (10, 1500, 100)] {
        for is_replay in [false, true] {
            let mut bench = Bench::new(0, &[]);
            bench.each = Duration::from_millis(each);
            bench.round_trip = Duration::from_millis(round_trip);
            let mut lane = sql::SqlApplier::new(OWNED, settings(), 0);
            if is_replay {
                bench.due.extend(0..2000);
            } else {
                (0..2000).for_each(|offset| lane.push(record(offset)));
            }
            bench.run_sql(&mut lane, 120);
            assert_eq!(bench.sizes[0], if is_replay { 1 } else { 50 });
            assert_eq!(
                bench.sizes[1..].iter().max(),
                Some(&size),
                "{:?}",
                bench.sizes
            );
        }
    }
}

/// Returns the sizes of the calls for a backlog whose events take 10 ms each.
fn sizes_with(change: fn(&mut Bench)) -> Vec<usize> {
    let mut bench = Bench::new(0, &[]);
    bench.each = Duration::from_millis(10);
    change(&mut bench);
    let mut lane = sql::SqlApplier::new(OWNED, settings(), 0);
    (0..2000).for_each(|offset| lane.push(record(offset)));
    bench.run_sql(&mut lane, 200);
    bench.sizes[..5].to_vec()
}

#[test]
fn a_wait_for_a_lock_neither_shrinks_nor_inflates_the_calls() {
    let usual = [50, 100, 100, 100, 100];
    assert_eq!(sizes_with(|it| it.turn_wait = 20 * TICK), usual);
    assert_eq!(sizes_with(|it| it.lock_wait = 20 * TICK), usual);
    assert_eq!(sizes_with(|it| it.lock_wait = TIMEOUT / 2), [50; 5]);
}

#[test]
fn a_single_event_lowers_the_size_of_the_calls_but_not_below_two() {
    for (each, lock_wait, expected) in [
        (250, 0, [1, 4, 4, 4]),
        (1, 5000, [1, 2, 20, 200]),
        (1, 0, [1, 50, 500, 500]),
    ] {
        let mut bench = Bench::new(0, &[]);
        bench.each = Duration::from_millis(each);
        bench.lock_wait = Duration::from_millis(lock_wait);
        let mut lane = sql::SqlApplier::new(OWNED, settings(), 0);
        lane.push(record(0));
        bench.run_sql(&mut lane, 10);
        bench.lock_wait = Duration::ZERO;
        (1..2000).for_each(|offset| lane.push(record(offset)));
        bench.run_sql(&mut lane, 10);
        assert_eq!(bench.sizes[..4], expected);
    }
}

#[test]
fn calls_with_slow_deferred_triggers_grow_to_a_quarter_of_the_timeout() {
    let sizes = sizes_with(|it| it.deferred = Duration::from_millis(90));
    assert_eq!(sizes, [50, 75, 75, 75, 75]);
}

#[test]
fn the_same_error_of_several_events_is_an_outage_although_others_succeed() {
    for (code, letters) in [("42P01", 1), ("55P03", 3)] {
        let mut bench = Bench::new(0, &[]);
        bench.lacks = Some(code);
        let mut lane = sql::SqlApplier::new(OWNED, settings(), 0);
        (0..200).for_each(|offset| lane.push(record(offset)));
        bench.run_sql(&mut lane, 1800);
        assert_eq!(bench.new_letters.len(), letters, "{code}");
        assert!(bench.calls < 1800, "{code}: {} calls", bench.calls);
        bench.lacks = None;
        bench.run_sql(&mut lane, 15);
        assert_eq!((lane.position(), bench.new_letters.len()), (200, letters));
    }
}

/// Each record fills the window, so no other call is made unless a failure makes room.
#[test]
fn a_slow_event_in_a_full_window_becomes_a_letter_long_before_the_limit() {
    let large = |offset| ConsumerRecord {
        value: Some(vec![0; 1 << 20]),
        ..record(offset)
    };
    // `feed` is how `ReadAhead::fill` reads.
    macro_rules! feed {
        ($lane:ident, $run:expr) => {
            let (mut window, mut records) = (ReadWindow::default(), (0..5).map(large));
            for _ in 0..60 {
                window.keep($lane.waiting());
                while !window.is_full($lane.head_failures())
                    && let Some(record) = records.next()
                {
                    window.push(&record);
                    $lane.push(record);
                }
                $run;
            }
            assert_eq!($lane.position(), 5);
        };
    }
    let mut bench = Bench::new(2, &[]);
    let mut lane = sql::SqlApplier::new(OWNED, settings(), 0);
    feed!(lane, bench.run_sql(&mut lane, 1));
    assert_eq!(bench.new_letters, [0, 1]);
    let mut bench = Bench::new(2, &[]);
    let mut lane = http::HttpApplier::new(OWNED, settings(), 4, 0);
    feed!(lane, bench.run_http(&mut lane, 1, None));
    bench.new_letters.sort_unstable();
    assert_eq!(bench.new_letters, [0, 1]);

    // An outage takes no more than a few.
    let mut window = ReadWindow::default();
    (0..17).for_each(|offset| window.push(&large(offset)));
    assert!(window.is_full(u32::MAX));
}

#[test]
fn a_slow_head_that_the_limit_blames_is_committed() {
    let mut bench = Bench::new(5, &[]);
    let mut lane = sql::SqlApplier::new(OWNED, settings(), 0);
    (0..5).for_each(|offset| lane.push(record(offset)));
    bench.run_sql(&mut lane, 4000);
    assert_eq!(bench.new_letters, [0]);
}

#[test]
fn an_outage_pauses_all_keys_and_the_limit_blames_one_event() {
    let mut bench = Bench::new(30, &[]);
    let mut lane = http::HttpApplier::new(OWNED, settings(), 4, 0);
    (0..30).for_each(|offset| lane.push(record(offset)));
    assert_eq!(bench.run_http(&mut lane, 29, Some(TIMEOUT)), 4);
    let calls = bench.run_http(&mut lane, 4500, None);
    assert!((450..1500).contains(&calls), "{calls} calls");
    assert_eq!(bench.new_letters.len(), 1);
    bench.fails_below = 0;
    bench.run_http(&mut lane, 15, None);
    assert_eq!(lane.position(), 30);
}

#[test]
fn letters_that_keep_failing_leave_turns_to_later_ones() {
    let mut bench = Bench::new(2, &[0, 1, 2]);
    bench.run_sql(&mut sql::SqlApplier::new(OWNED, settings(), 0), 600);
    assert!(bench.due.is_empty(), "sql: {:?}", bench.due);
    let mut bench = Bench::new(2, &[0, 1, 2]);
    bench.run_http(
        &mut http::HttpApplier::new(OWNED, settings(), 1, 0),
        600,
        None,
    );
    assert!(bench.due.is_empty(), "http: {:?}", bench.due);
}

#[test]
fn letters_that_succeed_go_faster_than_a_backlog_and_do_not_stop_it() {
    let mut bench = Bench::new(0, &Vec::from_iter(0..100));
    let settings = ApplySettings {
        batch_rows: 1,
        ..settings()
    };
    let mut lane = sql::SqlApplier::new(OWNED, settings, 0);
    (100..200).for_each(|offset| lane.push(record(offset)));
    bench.run_sql(&mut lane, 5);
    assert_eq!((bench.due.len(), lane.waiting()), (60, 90));

    let mut bench = Bench::new(0, &Vec::from_iter(0..100));
    let mut lane = http::HttpApplier::new(OWNED, self::settings(), 1, 0);
    (100..200).for_each(|offset| lane.push(record(offset)));
    bench.run_http(&mut lane, 5, None);
    // The tenth record is answered, and not yet written.
    assert_eq!((bench.due.len(), lane.waiting()), (60, 91));
}

#[test]
fn a_busy_partition_does_not_hide_one_that_stands() {
    let progress = ConsumerStatus::default();
    progress.mark_joined();
    let trouble = || progress.snapshot().trouble(Duration::ZERO);
    progress.set_position(1, 7, None);
    progress.raise_end(1, 7);
    assert_eq!(trouble(), None);
    // The comparison sees the new end, and the client that cannot fetch repeats the old one.
    progress.raise_end(1, 9);
    progress.raise_end(1, 7);
    progress.set_position(0, 100, None);
    assert!(trouble().is_some_and(|why| why.contains("partition 1")));
    progress.set_position(1, 9, None);
    assert_eq!(trouble(), None);
    progress.record_failure(Component::Database(1), "locked".into());
    progress.clear_failure(Component::Database(0));
    assert_eq!(trouble().as_deref(), Some("locked"));
    progress.retain_partitions(|partition| *partition == 0);
    assert_eq!(trouble(), None);
}
