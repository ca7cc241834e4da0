//! The log lines for changes to dead letters that are durable.
//!
//! Each event that fails by its own fault gets a warning. A fault of the setup, such as a missing
//! topic or binding, hits any number of events, so an incident gets one warning for each topic and code.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use tracing::{debug, warn};

use super::{
    Context,
    messages::{DeadLetterCounts, NewDeadLetter, RedeliveryFailure, Write, WrittenDeadLetter},
    privacy::public,
};
use crate::{
    base::command_line::walpost,
    core::{
        clock::Now,
        lane::LaneId,
        ledger::Seq,
        sink::{Class, Fault},
    },
};

/// An incident ends after this time without a failure, even if its dead letters stay open.
const INCIDENT_ENDS_AFTER: Duration = Duration::from_secs(3600);

struct Incident {
    code: String,
    last_failed_at: Instant,
}

#[derive(Default)]
pub struct WriteLog {
    /// The faults of the setup that have their warning. There are only a few codes.
    incidents: HashMap<LaneId, Vec<Incident>>,
}

impl WriteLog {
    /// Logs the write of row `seq`, which is still in the ledger.
    pub fn on_written(
        &mut self,
        cx: &mut Context,
        seq: Seq,
        write: &Write,
        noted: Option<&WrittenDeadLetter>,
    ) {
        match write {
            Write::NewDeadLetter(letter) => {
                if let (Some(fault), Some(noted)) = (&letter.fault, noted) {
                    log_new(letter, fault, noted.id);
                    let lane = cx.lanes.id(&letter.topic);
                    self.warn_of_setup(cx, lane, fault, noted.id);
                }
            }
            Write::Fail(failure) => {
                log_failed(failure);
                // A held event can be the first that meets the fault.
                if let Some(lane) = cx.ledger.window().row(seq).and_then(|row| row.lane) {
                    self.warn_of_setup(cx, lane, &failure.fault, failure.id);
                }
            }
            Write::Resolve { id } => debug!(id, "dead letter resolved"),
            Write::Return { .. } | Write::Move { .. } => {}
        }
    }

    /// Forgets the incidents that have ended, so that the next one gets a warning too.
    pub fn on_polled(&mut self, now: Now, counts: &DeadLetterCounts) {
        let has_open = counts.unpublished().is_some();
        self.incidents.retain(|_, incidents| {
            incidents.retain(|it| now.since(it.last_failed_at) < INCIDENT_ENDS_AFTER);
            has_open && !incidents.is_empty()
        });
    }

    fn warn_of_setup(&mut self, cx: &Context, lane: LaneId, fault: &Fault, id: i64) {
        let Fault { class, code, .. } = fault;
        if *class != Class::Setup {
            return;
        }
        let incidents = self.incidents.entry(lane).or_default();
        if let Some(known) = incidents.iter_mut().find(|it| it.code == *code) {
            known.last_failed_at = cx.now.instant;
            return;
        }
        incidents.push(Incident {
            code: code.clone(),
            last_failed_at: cx.now.instant,
        });
        warn!(
            topic = cx.lanes[lane].name(),
            class = class.name(),
            code,
            "events become dead letters: {}; only the first is logged, see {}",
            public(fault),
            show_command(id)
        );
    }
}

fn log_new(letter: &NewDeadLetter, fault: &Fault, id: i64) {
    let event_id = letter.event_id.as_deref().unwrap_or("without an id");
    let Fault { class, code, .. } = fault;
    let position = letter.place.position;
    let topic = &letter.topic;
    if *class == Class::Setup {
        debug!(id, event_id, %position, topic, code, "dead letter: its topic does not accept records");
    } else {
        warn!(
            %position, topic, class = class.name(), code,
            "event {event_id} cannot be published: {}; see {}",
            public(fault), show_command(id)
        );
    }
}

fn log_failed(failure: &RedeliveryFailure) {
    let Fault { class, code, .. } = &failure.fault;
    let id = failure.id;
    let dead = failure.is_dead();
    if *class == Class::Event {
        warn!(
            class = class.name(),
            code,
            dead,
            "dead letter {id} failed again: {}; see {}",
            public(&failure.fault),
            show_command(id)
        );
    } else {
        debug!(
            id,
            code, dead, "dead letter: its topic does not accept records"
        );
    }
}

fn show_command(id: impl std::fmt::Display) -> String {
    walpost("dead-letters show").value(id).inline()
}
