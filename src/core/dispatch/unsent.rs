//! Decides about each row that cannot go into the sink now: it waits in its *lane*, which is the queue
//! of its topic, or it becomes a dead letter.
//!
//! | cause | result |
//! |---|---|
//! | The row cannot be mapped, or the broker refuses its record | A dead letter |
//! | Its key has an open dead letter, and so is *held* | A dead letter behind that one |
//! | Its schema is missing | `schema_wait` decides |
//! | The sink is busy, the topic's metadata has not arrived, or an earlier row waits in its lane | It waits |
//! | Its lane is *closed*, because the topic refuses all records | It waits for `delivery.setup_retry_for`, and then becomes a dead letter. Later rows follow at once |

use std::time::Duration;

use super::{
    Attempt, FoundAt,
    schema_wait::{self, FailedRow},
};
use crate::core::{
    dead_letter::{DeadLetters, Hold, Stopped},
    lane::{Lane, LaneId},
    ledger::{Ledger, OpenRow, RowState, Seq},
    record::row::{Origin, Unmappable},
    rows::Context,
    sink::{ClosureKind, Fault, Offer},
};

/// How long a lane must be closed before its rows become dead letters to make room for others.
pub(super) const OVERFLOW_AFTER: Duration = Duration::from_secs(30);

impl From<Result<(), Stopped>> for Attempt {
    fn from(stored: Result<(), Stopped>) -> Self {
        match stored {
            Ok(()) => Attempt::Done,
            Err(Stopped) => Attempt::Poison,
        }
    }
}

/// A row whose lane is known, and that is not in the sink.
#[derive(Clone, Copy)]
pub(super) struct Unsent {
    pub seq: Seq,
    pub lane: LaneId,
    pub hold: Hold,
    /// The row is a dead letter that is being sent again.
    pub is_redelivery: bool,
}

impl Unsent {
    #[inline]
    pub fn new(seq: Seq, row: &OpenRow, lane: LaneId, hold: Hold) -> Self {
        Unsent {
            seq,
            lane,
            hold,
            is_redelivery: row.letter.is_some(),
        }
    }

    /// Applies the answer of a sink that has not accepted the row's record.
    pub fn on_declined(
        self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        offer: Offer,
    ) -> Attempt {
        cx.ledger.window_mut().set_lane(self.seq, self.lane);
        match offer {
            Offer::Accepted | Offer::LaneBusy => {}
            Offer::SinkFull => return Attempt::SinkFull,
            Offer::LaneChanged(state) => cx.lanes.set_state(self.lane, state),
            Offer::Refused(fault) => {
                return dead_letters.on_refused(cx, self.seq, *fault, None).into();
            }
        }
        self.store_or_wait(cx, dead_letters)
    }

    /// Stores the row as a dead letter, or returns that it must wait in its lane.
    pub fn store_or_wait(self, cx: &mut Context<'_>, dead_letters: &mut DeadLetters) -> Attempt {
        let Unsent {
            seq,
            lane,
            hold,
            is_redelivery,
        } = self;
        cx.ledger.window_mut().set_lane(seq, lane);
        let closure = cx.lanes[lane].closure();
        // A closed lane with all the dead letters that it may have leaves its rows in the slot.
        let has_room = !dead_letters.stays_in_slot(cx.lanes, lane);
        let follows_others = has_room && cx.lanes[lane].has_dead_letters();
        match (hold, closure) {
            // The row is a dead letter that is sent again, and an earlier one of its key has failed since.
            (Hold::Behind, _) => dead_letters.hold(cx, seq).into(),
            // The row's key has an open dead letter, so the row is stored behind that.
            (Hold::Held, _) if has_room => dead_letters.hold(cx, seq).into(),
            // The topic refuses all records, and the row does not wait for its repair.
            (Hold::Free, Some(closure)) if is_redelivery || follows_others => dead_letters
                .on_refused(cx, seq, closure.fault(), None)
                .into(),
            // A healthy row ends here, such as one that waits for its topic's metadata.
            _ => Attempt::LaneBusy(lane),
        }
    }
}

/// Stores a row of which no record can be made, or lets it wait for its schema.
#[cold]
pub(super) fn on_unmappable(
    cx: &mut Context<'_>,
    dead_letters: &mut DeadLetters,
    seq: Seq,
    found_at: FoundAt,
    why: Unmappable,
) -> Attempt {
    let code = why.code;
    let fault = Fault::from(why);
    match FailedRow::new(cx, dead_letters, seq, found_at, code) {
        Some(failed) => failed.store_or_wait(cx, dead_letters, fault),
        None => dead_letters.on_refused(cx, seq, fault, None).into(),
    }
}

/// Stores a row whose record the broker has refused.
pub(super) fn on_refused(
    cx: &mut Context<'_>,
    dead_letters: &mut DeadLetters,
    seq: Seq,
    fault: Fault,
    partition: Option<i32>,
) {
    cx.ledger.window_mut().set_returned(seq, true);
    if let Some(lane) = cx.ledger.window().row(seq).and_then(|row| row.lane) {
        cx.lanes[lane].on_refused();
    }
    // If the row cannot be stored, the engine notices that by `DeadLetters::poison`.
    let _ = dead_letters.on_refused(cx, seq, fault, partition);
}

/// Queues a row behind the others of its lane. A dead letter that has failed before is sent alone.
pub(super) fn queue(cx: &mut Context<'_>, lane: LaneId, seq: Seq) {
    if cx.ledger.window().row(seq).is_some_and(OpenRow::has_failed) {
        cx.lanes[lane].push_isolated(seq);
    } else {
        cx.lanes[lane].push(seq, cx.now);
    }
}

/// Makes a row that the sink has returned the next one of its lane.
pub(super) fn queue_first(
    cx: &mut Context<'_>,
    dead_letters: &mut DeadLetters,
    seq: Seq,
    cursor: Seq,
) {
    let Some(row) = cx.ledger.window().row(seq) else {
        return;
    };
    let lane = row.lane.expect("a row that was in the sink has a lane");
    match cx.lanes[lane].closure() {
        Some(closure) if row.letter.is_some() => {
            let _ = dead_letters.on_refused(cx, seq, closure.fault(), None);
        }
        // After a rewind the cursor has yet to reach the row.
        _ if seq >= cursor => {}
        _ => cx.lanes[lane].push_front(seq),
    }
}

/// Returns the row of this lane that is offered next. Dead letters that have failed before join the
/// lane one at a time, unless the last ones were delivered.
pub(super) fn next_in_lane(cx: &mut Context<'_>, lane: LaneId) -> Option<Seq> {
    let is_repaired = cx.lanes[lane].is_repaired(cx.now);
    let is_done = |seq| {
        cx.ledger.window().row(seq).is_none_or(|row| {
            let is_in_batch = row.state != RowState::Waiting && is_repaired && !row.isolate;
            is_in_batch || row.state == RowState::Storing
        })
    };
    cx.lanes[lane].front(is_done)
}

/// The settings that bound how long rows wait in a closed lane, and how many.
pub(super) struct ClosedLaneLimits {
    pub setup_retry_for: Duration,
    pub in_flight_rows: usize,
    pub in_flight_bytes: u64,
}

impl ClosedLaneLimits {
    /// Gives up on one lane that has been closed for too long.
    pub fn give_up_overdue(
        &self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        has_stream: bool,
    ) {
        cx.lanes.update_timers(cx.now);
        let waiting = cx.lanes.waiting_closed();
        cx.lanes.clear_schema_waits();
        if waiting == 0 {
            return;
        }
        let is_half_full = 2 * waiting >= self.in_flight_rows
            || 2 * cx.ledger.window().bytes() >= self.in_flight_bytes;
        // Before an undecodable transaction these rows block everything, and no stream lasts for
        // `setup_retry_for`. A table fills any limit at once: making room would copy all its rows
        // into dead letters.
        let is_overflowing = !has_stream || (is_half_full && !is_reading_table(cx.ledger));
        schema_wait::give_up(cx, dead_letters, self.setup_retry_for, is_overflowing);
        let overdue = |lane: &Lane| {
            let waited = cx.now.since(lane.waiting_since()?.instant);
            let closed = cx.now.since(lane.closed_since()?.instant);
            (waited >= self.setup_retry_for || (is_overflowing && closed >= OVERFLOW_AFTER))
                .then_some(waited)
        };
        let found = cx
            .lanes
            .iter()
            .filter(|(id, lane)| lane.is_closed() && !dead_letters.stays_in_slot(cx.lanes, *id))
            .find_map(|(id, lane)| Some((id, overdue(lane)?)));
        if let Some((lane, waited)) = found {
            give_up(cx, dead_letters, lane, Some(waited));
        }
    }
}

/// Returns whether the open rows come from a backfill or a replay instead of the stream.
fn is_reading_table(ledger: &Ledger) -> bool {
    ledger
        .window()
        .oldest()
        .is_some_and(|row| row.letter.is_none() && matches!(row.origin, Origin::Table(_)))
}

fn is_dead_letter(ledger: &Ledger, seq: Seq) -> bool {
    let row = ledger.window().row(seq);
    row.is_some_and(|row| row.letter.is_some())
}

/// Returns the dead letters that wait in a closed lane to their table. Its rows follow if the lane
/// has stored some already.
pub(super) fn empty_if_closed(cx: &mut Context<'_>, dead_letters: &mut DeadLetters, lane: LaneId) {
    let Some(closure) = cx.lanes[lane].closure() else {
        return;
    };
    for seq in cx.lanes[lane].extract(|seq| is_dead_letter(cx.ledger, seq)) {
        // Only a row can stop the publisher.
        let _ = dead_letters.on_refused(cx, seq, closure.fault(), None);
    }
    if cx.lanes[lane].has_dead_letters() {
        give_up(cx, dead_letters, lane, None);
    }
}

/// Stores the waiting rows of a closed lane as dead letters, as many as there is room for. The
/// lane's later rows follow at once while it stays closed.
pub(super) fn give_up(
    cx: &mut Context<'_>,
    dead_letters: &mut DeadLetters,
    lane: LaneId,
    waited: Option<Duration>,
) {
    let Some(closure) = cx.lanes[lane].closure() else {
        return;
    };
    let mut fault = closure.fault();
    if let Some(waited) = waited {
        let fix = match closure.kind {
            ClosureKind::Missing => ". Create it",
            ClosureKind::Denied => ". Grant the right to write to it",
            ClosureKind::Unbound => ". Bind a queue",
            ClosureKind::Unsupported => "",
        };
        let rows = cx.lanes[lane].waiting().len();
        let have = if rows == 1 { "row has" } else { "rows have" };
        fault = fault.followed_by(&format!(
            "; {rows} {have} waited for it for {} s (at most delivery.setup_retry_for){fix}",
            waited.as_secs(),
        ));
    }
    let mut room = dead_letters.room(cx.lanes, lane);
    let fits = |_| {
        let fits = room > 0;
        room -= u64::from(fits);
        fits
    };
    for seq in cx.lanes[lane].extract(fits) {
        if let Err(Stopped) = dead_letters.on_refused(cx, seq, fault.clone(), None) {
            // The publisher stops at this row, and its status shows what the row waits for.
            cx.lanes[lane].push_front(seq);
            return;
        }
    }
    let count = cx.lanes[lane].dead_letters();
    cx.lanes[lane].set_dead_letters(count);
}
