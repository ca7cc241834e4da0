//! What the manual does not promise, and so the verdict does not ask for. Each excuse names single events,
//! and the case of `docs/reference/guarantees.md` or `exceptions.md` that allows it.

use std::{cell::RefCell, collections::BTreeMap, ops::Range};

use crate::{
    history::World,
    kafka::{KEYS, Kafka, TOPICS},
};

/// Words of a case in `docs/reference/guarantees.md` or `exceptions.md`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Excuse(&'static str);

macro_rules! excuses {
    ($($name:ident = $words:literal,)*) => {
        $(pub const $name: Excuse = Excuse($words);)*
        const ALL: &[Excuse] = &[$($name),*];
    };
}

excuses! {
    REMOVED_ROWS = "publishes rows, and the open dead letters of their keys",
    GIVEN_UP = "adds the exceptions that its command",
    MOVED_KEY = "moves keys to other partitions",
    LATE_MESSAGE = "A message of a connection that was lost",
    LATE_RECORD = "A publisher still has records queued when another takes over",
    FAILOVER = "loses a published transaction",
    FORGOTTEN_PRODUCER = "A Kafka partition drops walpost's producer state",
    OLD_ROWS = "You publish old rows after clean-up has removed newer ones",
    ONLY_COPY = "the only copy of an event",
    CUT_RECOVERY = "PostgreSQL fails over during a recovery",
    DEPOSED_LEADER = "a deposed leader answers for the whole wait",
    GONE_TOPIC = "A topic is denied or deleted between a commit and its check",
    DROPPED_ABORT = "Those versions drop an abort's marker",
    LEFT_OPEN = "A transaction stays open, and the log does not name it",
    ONLY_RESENDS = "the transaction had only resends",
    LOST_RESOLUTION = "A failover loses the resolution of a dead letter",
    DOUBT = "The receipts are [incomplete]",
}

pub type ExcuseCounts = BTreeMap<Excuse, usize>;

thread_local! {
    static COUNTS: RefCell<ExcuseCounts> = RefCell::default();
}

impl Excuse {
    pub fn count(self) {
        self.count_if(true);
    }

    pub fn count_if(self, is_used: bool) {
        if is_used {
            COUNTS.with_borrow_mut(|counts| *counts.entry(self).or_default() += 1);
        }
    }
}

/// Returns how often the histories of this thread have used each excuse.
pub fn take_counts() -> ExcuseCounts {
    COUNTS.take()
}

pub fn print_counts(threads: &[ExcuseCounts]) {
    eprintln!("excuses, by their cases in docs/reference/guarantees.md and exceptions.md:");
    for excuse in ALL {
        let count: usize = threads.iter().filter_map(|it| it.get(excuse)).sum();
        eprintln!("{count:>10}  {}", excuse.0);
    }
}

#[test]
fn the_manual_has_the_case_of_each_excuse() {
    let pages = [
        include_str!("../../docs/reference/guarantees.md"),
        include_str!("../../docs/reference/exceptions.md"),
    ];
    let words = pages.into_iter().flat_map(str::split_whitespace);
    let manual = Vec::from_iter(words).join(" ");
    for Excuse(case) in ALL {
        assert!(manual.contains(case), "{case}");
    }
}

impl World {
    /// `uninstall` or `recover --accept-gap` gave these events up, except those with an open dead letter. Some may have
    /// arrived, in a repeat that ended half-way, and an operator may request the others after later ones of their keys.
    pub fn excuse_gap(&mut self, gap: Range<usize>) {
        let disk = &mut self.postgres.disk;
        let mut kafka = self.kafka.borrow_mut();
        for event in gap.clone() {
            let mut letters = disk.letters.rows.values();
            if !letters.any(|letter| letter.event == event && letter.status.is_open()) {
                GIVEN_UP.count();
                disk.installed.left_out.insert(event);
                match kafka.events[event].has_arrived {
                    true => kafka.cut_short.insert(event),
                    false => kafka.unordered.insert(event),
                };
            }
        }
        if !gap.is_empty() {
            self.trace.say(self.clock, "operator", || {
                format!("has given up events {gap:?}")
            });
        }
    }

    /// `recover` keeps a slot that lacks rows from this one on, and has said so. Its repeat jumps over them, but
    /// each key must end with its newest event. Without a backfill they are given up.
    pub fn excuse_missed(&mut self, first: usize, is_given_up: bool) {
        let mut missed = self.postgres.disk.installed.missed.clone();
        missed.retain(|event| *event >= first);
        ONLY_COPY.count_if(!missed.is_empty() && !is_given_up);
        for event in missed.iter().filter(|_| is_given_up) {
            self.excuse_gap(*event..event + 1);
        }
        self.kafka.borrow_mut().overtaken.extend(missed);
    }

    /// An operator has forced the request. A row from before the slot comes without the later ones of its key that clean-up
    /// has removed.
    pub fn excuse_old_rows(&mut self, since: usize) {
        let disk = &self.postgres.disk;
        let mut kafka = self.kafka.borrow_mut();
        let mut has_lost_later = [[false; KEYS.len()]; TOPICS.len()];
        for number in (since..disk.events).rev() {
            let event = kafka.events[number];
            let Some(key) = event.key else { continue };
            let has_lost_later = &mut has_lost_later[event.topic][key];
            if disk.removed.contains(&number) {
                *has_lost_later |= event.has_arrived;
            } else if *has_lost_later && disk.installed.covered.is_none_or(|first| number < first) {
                OLD_ROWS.count();
                kafka.cut_short.insert(number);
            }
        }
    }

    /// Before a failover. A doubt has discarded the receipts of these dead letters, and the standby lacks their resolution.
    pub fn excuse_lost_resolutions(&mut self) {
        let Some(standby) = self.postgres.disks().nth(1) else {
            return;
        };
        let mut kafka = self.kafka.borrow_mut();
        for (id, letter) in standby
            .letters
            .rows
            .iter()
            .filter(|(_, it)| it.status.is_open())
        {
            let on_primary = self.postgres.disk.letters.rows.get(id);
            if on_primary.is_none_or(|it| !it.status.is_open())
                && kafka.events[letter.event].has_arrived
                && kafka.once.doubted_letters.remove(&letter.event)
            {
                // The doubt covers the letter as well as the row, which the stream may have sent again since.
                kafka.once.doubted.insert(letter.event);
                LOST_RESOLUTION.count();
                kafka.cut_short.insert(letter.event);
            }
        }
    }

    /// Neither in Kafka, nor a dead letter, nor given up.
    pub fn is_missing(&self, number: usize) -> bool {
        let (event, disk) = (self.kafka.borrow().events[number], &self.postgres.disk);
        let mut letters = disk.letters.rows.values();
        !event.has_arrived
            && !event.is_ignored
            && !disk.installed.left_out.contains(&number)
            && !letters.any(|letter| letter.event == number)
    }

    /// Before the verdict, for which an event without a key must arrive, in any order. Returns a fault that it would miss then.
    pub fn apply_excuses(&mut self) -> Option<String> {
        let kafka = &mut *self.kafka.borrow_mut();
        FAILOVER.count_if(kafka.before_failover > 0);
        CUT_RECOVERY.count_if(self.repeat_cut_at.is_some());
        let repeats_end = self.repeat_cut_at.is_none()
            && kafka.cut_short.is_empty()
            && kafka.unordered.is_empty();
        let stale = repeats_end.then(|| last_arrivals(kafka)).flatten();
        for event in kafka.unordered.iter().chain(&kafka.overtaken) {
            kafka.events[*event].key = None;
        }
        let fault = stale.or_else(|| first_arrivals(kafka));
        for event in &kafka.cut_short {
            kafka.events[*event].key = None;
        }
        for event in &self.postgres.disk.installed.left_out {
            kafka.events[*event].is_ignored = true;
        }
        // A key that moved is still judged, by the times at which its records arrived.
        for arrival in &mut kafka.arrivals {
            if kafka.topics[kafka.events[arrival.event].topic].has_moved_keys {
                arrival.partition = 0;
            }
        }
        fault
    }
}

/// A repeat that ended half-way does not excuse the order of first arrivals.
fn first_arrivals(kafka: &Kafka) -> Option<String> {
    kafka.cut_short.first()?;
    let mut seen = vec![false; kafka.events.len()];
    let mut newest = [[0; KEYS.len()]; TOPICS.len()];
    kafka.arrivals.iter().find_map(|arrival| {
        let (number, event) = (arrival.event, kafka.events[arrival.event]);
        let newest = &mut newest[event.topic][event.key.filter(|_| !event.is_ignored)?];
        *newest = number.max(*newest);
        let is_first = !std::mem::replace(&mut seen[number], true);
        (is_first && number < *newest)
            .then(|| format!("order: event {number} first arrives after {newest}"))
    })
}

/// Rows that a publication left out come late, but all later ones follow them once more.
fn last_arrivals(kafka: &Kafka) -> Option<String> {
    kafka.overtaken.first()?;
    let mut keys = [[(0, 0); KEYS.len()]; TOPICS.len()];
    for arrival in kafka.arrivals.iter().filter(|arrival| !arrival.is_late) {
        let event = kafka.events[arrival.event];
        if let Some(key) = event.key.filter(|_| !event.is_ignored) {
            let (last, newest) = &mut keys[event.topic][key];
            (*last, *newest) = (arrival.event, arrival.event.max(*newest));
        }
    }
    let (last, newest) = keys
        .iter()
        .flatten()
        .find(|(last, newest)| last != newest)?;
    Some(format!(
        "stale: event {last} is the last of its key, not {newest}"
    ))
}
