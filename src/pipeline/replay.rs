//! Rows of the table once more, for an operator, beside the publisher. No slot is ours: what cannot be
//! published is told instead of written down, and the rest goes on.

pub mod filter;
pub mod pace;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use tokio::time::{Interval, interval};
use tracing::warn;

use super::{
    driver::{Driver, Given, Rows, clock},
    replay::{
        filter::{Filter, Filtered},
        pace::Pace,
    },
};
use crate::{
    core::{
        Event, OwnDeadLetters, Start, TICK,
        dead_letter::{
            model::{Fate, Fault, Loaded, NewDeadLetter, Owner, Polled, Taken, Write},
            requests::{Reply, Request, Written},
        },
        record::{
            relation::{Shape, Types},
            row::Reread,
        },
        session::table::{Reached, Requested, TableRow},
        wal::position::Lsn,
    },
    dead_letters::writer::Writer,
    error::{Exit, Failure},
    postgres::outbox::ranges::Ranges,
    shutdown::Shutdown,
    stop,
};

/// What became of the rows.
#[derive(Debug, Default)]
pub struct Summary {
    /// All that were read.
    pub rows: u64,
    pub published: u64,
    pub held: u64,
    pub letters: u64,
    pub failures: Failures,
}

/// Rows that could not be published.
#[derive(Debug, Default)]
pub struct Failures {
    pub rows: u64,
    /// The first of them.
    pub first: Vec<Failed>,
}

#[derive(Clone, Debug)]
pub struct Failed {
    pub event_id: Option<String>,
    /// Empty where no topic could be made of it.
    pub topic: String,
    pub fault: Fault,
}

/// This many are named.
const NAMED: usize = 100;

impl Summary {
    /// `true`: the row is to be published.
    pub fn takes(&mut self, filtered: Filtered) -> bool {
        self.rows += 1;
        match filtered {
            Filtered::Passes => {}
            Filtered::Held => self.held += 1,
            Filtered::DeadLetter => self.letters += 1,
        }
        filtered == Filtered::Passes
    }
}

/// Which rows to publish, and how fast.
pub struct Replay {
    pub rows: Ranges,
    pub shape: Arc<Shape>,
    pub filter: Filter,
    pub pace: Pace,
    pub failure_log: FailureLog,
}

/// Takes the place of the task that writes dead letters: there are none, and none is written.
#[derive(Clone, Default)]
pub struct FailureLog(Arc<Mutex<Failures>>);

impl Failures {
    fn add(&mut self, new_letter: &NewDeadLetter) {
        let Some(fault) = &new_letter.fault else {
            return;
        };
        let event_id = new_letter.event_id.as_deref().unwrap_or("without an id");
        let (topic, code) = (&new_letter.topic, &fault.code);
        warn!(event_id, topic, code, "row not published: {}", fault.text);
        self.rows += 1;
        if self.first.len() < NAMED {
            self.first.push(Failed {
                event_id: new_letter.event_id.clone(),
                topic: new_letter.topic.clone(),
                fault: fault.clone(),
            });
        }
    }
}

impl FailureLog {
    pub fn writer(&self) -> Writer {
        let failure_log = self.clone();
        Writer::answering(move |request| failure_log.answer(request))
    }

    fn failures(&self) -> MutexGuard<'_, Failures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn answer(&self, request: Request) -> Reply {
        match request {
            Request::Write(writes) => {
                let stores = writes.iter().filter_map(|write| match write {
                    Write::NewDeadLetter(new_letter) => Some(new_letter),
                    _ => None,
                });
                stores.for_each(|new_letter| self.failures().add(new_letter));
                Reply::Written(Written {
                    durable: Lsn::ZERO,
                    fates: writes.iter().map(|_| Fate::Written(None)).collect(),
                    writes,
                })
            }
            Request::Load { .. } => Reply::Loaded(Box::default()),
            Request::Take(_) => Reply::Taken(Taken {
                letters: Vec::new(),
                left: 0,
                ..Default::default()
            }),
            // As if they had letters: their next rows don't wait once more.
            Request::Poll(poll) => Reply::Polled(Polled {
                closed_topics: poll.topics.into_iter().map(|topic| (topic, 1)).collect(),
                ..Polled::default()
            }),
            Request::Fetch { .. } => Reply::Fetched(Vec::new()),
            Request::Opened(..) => Reply::Opened(None),
            Request::Retire(..) => Reply::Retired {
                gone: 0,
                next: None,
            },
        }
    }
}

/// The rows as a source.
struct Source<'a, F> {
    from: Replay,
    summary: &'a mut Summary,
    /// A row that is to be published, once it is its turn.
    next: Option<TableRow>,
    /// The core's last note is to be answered: no publisher resumes from there.
    is_noted: bool,
    ticks: Interval,
    /// Hears from time to time how many rows were read.
    on_progress: F,
}

impl<F> Source<'_, F> {
    fn sift(&mut self, row: TableRow) {
        let filtered = self.from.filter.apply(&self.from.shape, &row.tuple);
        self.next = Some(row).filter(|_| self.summary.takes(filtered));
    }
}

impl<F: FnMut(&Summary)> Rows for Source<'_, F> {
    async fn next(&mut self, reading: bool) -> Result<Given, Failure> {
        let event = loop {
            if std::mem::take(&mut self.is_noted) {
                break Event::RowsNoted;
            }
            if reading && let Some(given) = self.buffered() {
                return given;
            }
            tokio::select! {
                biased;
                _ = self.ticks.tick() => {
                    (self.on_progress)(self.summary);
                    // No other process can have these rows to publish.
                    break Event::Locked(Instant::now());
                }
                row = self.from.rows.next(), if reading && self.next.is_none() => match row.map_err(Failure::Passing)? {
                    Some(row) => self.sift(row),
                    None => break Event::TableEnd,
                },
            }
        };
        Ok(Given::Event(event))
    }

    fn buffered(&mut self) -> Option<Result<Given, Failure>> {
        while self.next.is_none() {
            let row = self.from.rows.buffered()?;
            self.sift(row);
        }
        let pace = &mut self.from.pace;
        let row = self.next.take_if(|_| pace.takes(Instant::now()))?;
        Some(Ok(Given::Event(Event::Row(row))))
    }

    fn state(&self) -> (Instant, bool) {
        (Instant::now(), true)
    }

    fn note(&mut self, _: Reached) {
        self.is_noted = true;
    }
}

impl Driver {
    /// Publishes them and reports what became of each. Calls `on_progress` from time to time.
    pub async fn replay(
        &mut self,
        from: Replay,
        shutdown: &Shutdown,
        on_progress: impl FnMut(&Summary),
    ) -> anyhow::Result<Summary> {
        let failure_log = from.failure_log.clone();
        self.core.sender.dead_letters.keep_only();
        self.core.begin(clock(), start(&from.shape));
        let mut summary = Summary::default();
        let rows = Source {
            from,
            summary: &mut summary,
            next: None,
            is_noted: false,
            ticks: interval(TICK),
            on_progress,
        };
        // What is on its way isn't waited for: running it again is all there is to do.
        let never = Shutdown::default();
        let done = shutdown.until_requested(self.publish(rows, None, &never));
        let done = done.await.unwrap_or_else(|| {
            let what = "run it again for the rest, which publishes the first ones once more";
            Err(stop!(Exit::Grace, "a signal came; {what}").into())
        });
        if !self.writer.is_free() {
            // Its rows are not settled yet.
            let done = self.writer.answer().await;
            self.core.handle(clock(), Event::Letters(Box::new(done)))?;
        }
        summary.failures = std::mem::take(&mut *failure_log.failures());
        summary.published = self
            .core
            .settled_rows()
            .saturating_sub(summary.failures.rows);
        match done {
            Ok(_) => Ok(summary),
            Err(failure) => Err(anyhow::Error::from(failure).context(format!(
                "stopped after {} rows were published",
                summary.published
            ))),
        }
    }
}

/// As for a table that is read before the stream, but without take-overs.
fn start(shape: &Arc<Shape>) -> Start {
    let owner = Owner {
        slot: String::new(),
        epoch: 0,
        timeline: 0,
        generation: 0,
    };
    Start {
        confirmed: Lsn::ZERO,
        tables: Vec::new(),
        types: Types::default(),
        epoch: 0,
        letters: Some(OwnDeadLetters {
            owner,
            loaded: Loaded::default(),
        }),
        reserved: Lsn::ZERO,
        server: Default::default(),
        checked: Instant::now(),
        pid: 0,
        wal_sender_timeout: None,
        quiet_key: None,
        table: Some(Requested {
            shape: shape.clone(),
            reason: Reread::Replay,
            letters: Vec::new(),
        }),
    }
}
