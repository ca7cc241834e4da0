//! What the tests stand on: real servers, the real binary, faults, writers whose truth is known.
//!
//! Every test has a `Scene`: its own database, slot, publication and topics on the shared servers.
//! A test that needs special settings, or that stops a server, starts one of its own. Everything a
//! test made goes when it ends, also by a panic; what outlives even that is swept by `process`.

pub mod batches;
pub mod certificates;
pub mod kafka;
pub mod kafka_server;
pub mod load;
pub mod postgres;
pub mod process;
pub mod proxy;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
pub mod records;
#[cfg_attr(not(feature = "schemas"), allow(dead_code))]
pub mod registry;
pub mod run;
pub mod scene;
pub mod server_log;
pub mod services;
pub mod sql;
pub mod terms;
pub mod walpost;

use std::{
    collections::BTreeSet,
    fmt::Display,
    hash::BuildHasher,
    io::Write as _,
    net::{TcpListener, TcpStream},
    ops::Range,
    sync::{LazyLock, Mutex},
    thread::sleep,
    time::{Duration, Instant},
};

pub use run::Run;
pub use scene::Scene;
pub use walpost::Walpost;

/// A busy machine is slower than the tests' figures are meant for; only a failure takes the time.
const PATIENCE: u64 = 3;

/// No scenario keeps a statement waiting this long.
const ANSWER_WITHIN: Duration = Duration::from_secs(300);

/// The first answer of `probe`; a panic that names `what` when there is none in time.
#[track_caller]
pub fn until<T>(what: impl Display, seconds: u64, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(seconds * PATIENCE);
    loop {
        if let Some(answer) = probe() {
            return answer;
        }
        assert!(
            Instant::now() < deadline,
            "after {} s still not: {what}",
            seconds * PATIENCE
        );
        sleep(Duration::from_millis(50));
    }
}

/// Panics as soon as `probe` is false within the time.
#[track_caller]
pub fn always(what: impl Display, seconds: u64, mut probe: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        assert!(probe(), "not held: {what}");
        sleep(Duration::from_millis(100));
    }
}

/// Waits as part of a scenario (load runs, a stall lasts), never for a condition.
pub fn pass(milliseconds: u64) {
    sleep(Duration::from_millis(milliseconds));
}

/// What tests use where it happens to be there. `WALPOST_TEST_MAY_LACK` names more, with blanks between.
const OPTIONAL: &str = "fish go javac man mandoc systemd-analyze unshare zsh";

/// A test leaves itself out, or a part of itself, for want of this; it fails unless that may be missing. It is reported once,
/// and past the capture of a test's output.
#[track_caller]
pub fn not_run(lacks: &str) {
    static REPORTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let more = std::env::var("WALPOST_TEST_MAY_LACK").unwrap_or_default();
    let mut optional = OPTIONAL.split(' ').chain(more.split(' '));
    assert!(
        optional.any(|name| name == lacks),
        "{lacks} is missing: install it (scripts/test does), or name it in WALPOST_TEST_MAY_LACK"
    );
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let line = format!("NOT RUN: {test}: no {lacks} here\n");
    let mut reported = REPORTED.lock().expect("no panic under this lock");
    if reported.insert(line.clone()) {
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
}

/// How often a process is killed at each crash point of the chain from order to effect.
pub fn kills() -> usize {
    std::env::var("WALPOST_TEST_KILLS").map_or(2, |text| text.parse().expect("a number"))
}

/// A port that is free, and that no other test is given, also in another process. It is below the ranges of
/// `scripts/services` and of outgoing connections.
pub fn free_port() -> u16 {
    const BLOCK: u16 = 100;
    static OURS: Mutex<Range<u16>> = Mutex::new(0..0);
    let bind = |port| TcpListener::bind(("127.0.0.1", port));
    let mut ours = OURS.lock().expect("no panic under this lock");
    loop {
        // Not by binding it: a child that starts meanwhile would hold the socket for a moment.
        if let Some(port) = ours.find(|port| TcpStream::connect(("127.0.0.1", *port)).is_err()) {
            return port;
        }
        // A block belongs to the process that listens on its first port.
        let mut blocks = (7_000..15_000).step_by(BLOCK.into());
        let claimed = blocks.find_map(|first| Some((first, bind(first).ok()?)));
        let (first, claim) = claimed.expect("a free block of ports");
        std::mem::forget(claim);
        *ours = first + 1..first + BLOCK;
    }
}

/// One runtime for all SQL connections and administration of Kafka; tests themselves are plain threads.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let answer = runtime().block_on(async { tokio::time::timeout(ANSWER_WITHIN, future).await });
    answer.unwrap_or_else(|_| panic!("no answer from a server within {ANSWER_WITHIN:?}"))
}

pub fn runtime() -> &'static tokio::runtime::Runtime {
    static RUNTIME: LazyLock<tokio::runtime::Runtime> = LazyLock::new(|| {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("a runtime")
    });
    &RUNTIME
}

/// Random numbers that a printed seed repeats (splitmix64).
pub struct Dice(u64);

impl Dice {
    /// `WALPOST_TEST_SEED`, or a new seed; printed, so a failing test shows it.
    pub fn new() -> Dice {
        let seed = match std::env::var("WALPOST_TEST_SEED") {
            Ok(text) => text.parse().expect("WALPOST_TEST_SEED is a number"),
            Err(_) => {
                std::collections::hash_map::RandomState::new().hash_one(std::process::id())
                    % 1_000_000
            }
        };
        println!("repeat with WALPOST_TEST_SEED={seed}");
        Dice(seed)
    }

    pub fn from_seed(seed: u64) -> Dice {
        Dice(seed)
    }

    /// Dice of their own for a part: what it throws depends on no other part.
    pub fn fork(&mut self) -> Dice {
        Dice(self.next())
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// From `low` up to and without `high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.next() % (high - low)
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.between(0, from.len() as u64) as usize]
    }
}

/// A new version 4 UUID as text.
pub fn uuid() -> String {
    let state = std::collections::hash_map::RandomState::new();
    let (a, b) = (state.hash_one(1), state.hash_one(2));
    format!(
        "{:08x}-{:04x}-4{:03x}-{:x}{:03x}-{:012x}",
        a >> 32,
        a >> 16 & 0xFFFF,
        a & 0xFFF,
        8 + (b >> 62),
        b >> 48 & 0xFFF,
        b & 0xFFFF_FFFF_FFFF
    )
}
