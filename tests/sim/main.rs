//! Histories of a publisher without servers: the real core, virtual time, one seed for each history.
//! `scripts/simulate --help` says how to run them, `README.md` what is behind them.

mod check;
#[path = "../checker/mod.rs"]
pub mod checker;
mod checker_tests;
mod commands;
mod consume;
mod contract;
mod dice;
mod exactly_once;
mod excuses;
mod history;
mod kafka;
mod lasting_load;
mod letters;
mod people;
mod postgres;
mod process;
mod rabbitmq;
mod themes;

use std::{
    collections::BTreeMap,
    env,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use exactly_once::EVERY;
use history::{Broker, Failed, History, run};

/// A history spends a quarter of its time in the system's allocator.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Lines of a trace that fit on a screen.
const SCREEN: usize = 45;

/// Attempts to make a failed history shorter.
const SHORTER_WITHIN: Duration = Duration::from_secs(6);

fn number(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}: {text} is not a number")),
    )
}

/// Without the steps that the failure does not need.
fn shorten(history: &History, kind: &str) -> History {
    let (mut history, began) = (history.clone(), Instant::now());
    let mut size = history.steps.len() / 2;
    while size > 0 {
        let (mut at, before) = (0, history.steps.len());
        while at < history.steps.len() && began.elapsed() < SHORTER_WITHIN {
            let mut shorter = history.clone();
            let end = (at + size).min(shorter.steps.len());
            shorter.steps.drain(at..end);
            match run(&shorter, false) {
                Err(failed) if failed.kind() == kind => history = shorter,
                _ => at += size,
            }
        }
        if size > 1 || history.steps.len() == before {
            size /= 2;
        }
    }
    history
}

fn tell(broker: Broker, seed: u64, failed: &Failed) -> String {
    let history = shorten(&History::of(broker, seed), failed.kind());
    let shortest = run(&history, true).expect_err("it failed before");
    let lines = &shortest.trace;
    let (head, tail) = lines.split_at(lines.len().min(SCREEN / 2));
    let shown = [head, &tail[tail.len().saturating_sub(SCREEN / 2)..]].concat();
    if let Ok(file) = env::var("SIMULATE_KEEP") {
        let text = serde_json::to_string(&history).expect("plain data");
        std::fs::write(file, text).expect("a file that can be written");
    }
    let steps = number("SIMULATE_STEPS").map_or(String::new(), |steps| format!(" --steps {steps}"));
    let option = match broker {
        Broker::Kafka => "",
        Broker::RabbitMq => " --rabbitmq",
    };
    format!(
        "{}\n{}\nseed {seed}, {} steps; again: scripts/simulate{option} --seed {seed}{steps}",
        shown.join("\n"),
        shortest.fault,
        history.steps.len()
    )
}

/// Histories that went wrong once. The names say how.
#[test]
fn kept_histories_end_well() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sim/histories");
    for entry in std::fs::read_dir(folder).expect("the folder of histories") {
        let path = entry.expect("a file").path();
        let text = std::fs::read_to_string(&path).expect("a file that can be read");
        let history: History = serde_json::from_str(&text).expect("a history");
        if let Err(failed) = run(&history, true) {
            let trace = failed.trace.join("\n");
            panic!("{}\n{trace}\n{}", path.display(), failed.fault);
        }
    }
}

#[test]
fn histories_end_well() {
    explore(Broker::Kafka);
}

#[test]
fn histories_with_rabbitmq_end_well() {
    explore(Broker::RabbitMq);
}

/// New seeds for some seconds, or what the script asks for.
fn explore(broker: Broker) {
    std::panic::set_hook(Box::new(|_| {}));
    if let (Some(seed), Ok(_)) = (number("SIMULATE_SEED"), env::var("SIMULATE_TRACE")) {
        history::show(&History::of(broker, seed));
    }
    let (one, count) = (number("SIMULATE_SEED"), number("SIMULATE_HISTORIES"));
    let seconds = number("SIMULATE_SECONDS").unwrap_or(5);
    let first = one.unwrap_or_else(|| u64::from(std::process::id()) * 1_000_000);
    // 1 chooses seeds with exactly-once delivery, and 0 seeds without.
    let (first, stride) = match number("SIMULATE_EXACTLY_ONCE") {
        Some(is_on) => (first.next_multiple_of(EVERY) + u64::from(is_on == 0), EVERY),
        None => (first, 1),
    };
    let count = one
        .map(|_| count.unwrap_or(1))
        .or(count)
        .unwrap_or(u64::MAX);
    let (next, events, failed) = (
        AtomicU64::new(0),
        AtomicU64::new(0),
        Mutex::new(BTreeMap::new()),
    );
    let began = Instant::now();
    let is_timed = count == u64::MAX;
    let work = || {
        while !(is_timed && began.elapsed() >= Duration::from_secs(seconds)) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                break;
            }
            let seed = first.wrapping_add(number * stride);
            match run(&History::of(broker, seed), false) {
                Ok(count) => {
                    events.fetch_add(count as u64, Ordering::Relaxed);
                }
                // A deliberate fault is found.
                Err(failed) if env::var("FAULT").is_ok() && env::var("SIMULATE_KEEP").is_err() => {
                    eprintln!("{}\nseed {seed}", failed.fault);
                    std::process::exit(1);
                }
                // One of each kind is enough.
                Err(fault) => {
                    let mut failed = failed.lock().expect("no panic");
                    let (times, _, _) = failed
                        .entry(fault.kind().to_owned())
                        .or_insert((0, seed, fault));
                    *times += 1;
                }
            }
        }
        excuses::take_counts()
    };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let counts: Vec<_> = thread::scope(|scope| {
        let workers = Vec::from_iter((0..threads).map(|_| scope.spawn(work)));
        workers
            .into_iter()
            .map(|it| it.join().expect("no panic"))
            .collect()
    });
    let (histories, events) = (next.into_inner().min(count), events.into_inner());
    let seconds = began.elapsed().as_secs_f64();
    eprintln!("{histories} histories from seed {first} on, {events} events, {seconds:.1} s");
    excuses::print_counts(&counts);
    let failed = failed.into_inner().expect("no panic");
    for (times, seed, fault) in failed.values() {
        eprintln!("\n{}\n{times} times", tell(broker, *seed, fault));
    }
    drop(std::panic::take_hook());
    assert!(failed.is_empty(), "histories went wrong");
}
