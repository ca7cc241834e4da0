//! Collects the rows that a replay cannot publish, in place of the table of dead letters.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tracing::warn;

use crate::{
    core::{
        dead_letter::messages::{
            NewDeadLetter, Polled, StoreReply, StoreRequest, Taken, Write, WriteResult, Written,
        },
        sink::Fault,
        wal::position::Lsn,
    },
    dead_letters::writer::DeadLetterWriter,
};

/// How many failed rows are listed. The others are only counted.
const MAX_LISTED: usize = 100;

#[derive(Debug, Default)]
pub struct Failures {
    pub rows: u64,
    /// The first [`MAX_LISTED`] of them.
    pub first: Vec<FailedRow>,
}

#[derive(Clone, Debug)]
pub struct FailedRow {
    pub event_id: Option<String>,
    /// Empty if the row yields no topic name.
    pub topic: String,
    pub fault: Fault,
}

/// Clones share their failures.
#[derive(Clone, Default)]
pub struct FailureLog(Arc<Mutex<Failures>>);

impl FailureLog {
    /// Returns a writer that logs new dead letters here, and otherwise acts as an empty table.
    pub fn writer(&self) -> DeadLetterWriter {
        let log = self.clone();
        DeadLetterWriter::answering(move |request| log.reply(request))
    }

    pub fn take(&self) -> Failures {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Failures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, letter: &NewDeadLetter) {
        let Some(fault) = &letter.fault else {
            return;
        };
        let event_id = letter.event_id.as_deref().unwrap_or("without an id");
        let (topic, code) = (&letter.topic, &fault.code);
        warn!(
            event_id,
            topic, code, "row not published: {}", fault.summary
        );
        let mut failures = self.lock();
        failures.rows += 1;
        if failures.first.len() < MAX_LISTED {
            failures.first.push(FailedRow {
                event_id: letter.event_id.clone(),
                topic: letter.topic.clone(),
                fault: fault.clone(),
            });
        }
    }

    fn reply(&self, request: StoreRequest) -> StoreReply {
        match request {
            StoreRequest::Write(writes) => {
                for write in &writes {
                    if let Write::NewDeadLetter(letter) = write {
                        self.add(letter);
                    }
                }
                StoreReply::Written(Written {
                    durable: Lsn::ZERO,
                    fates: writes.iter().map(|_| WriteResult::Written(None)).collect(),
                    writes,
                })
            }
            StoreRequest::Load { .. } => StoreReply::Loaded(Box::default()),
            StoreRequest::Take(take) => {
                StoreReply::Taken(take.keys.iter().map(|_| Taken::default()).collect())
            }
            // A closed topic keeps a dead letter, so its next rows fail without waiting again.
            StoreRequest::Poll(poll) => StoreReply::Polled(Polled {
                closed_topics: poll.topics.into_iter().map(|topic| (topic, 1)).collect(),
                ..Polled::default()
            }),
            StoreRequest::Fetch { .. } => StoreReply::Fetched(Vec::new()),
            StoreRequest::Opened(..) => StoreReply::Opened(None),
            StoreRequest::Retire(..) => StoreReply::Retired {
                gone: 0,
                next: None,
            },
        }
    }
}
