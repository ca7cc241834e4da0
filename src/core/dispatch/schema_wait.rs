//! Decides whether a row that lacks its schema, or does not fit it, waits in its lane or becomes a
//! dead letter. [`Cache::judge`](cache::Cache::judge) says who is at fault; this module adds the
//! row's place in its lane, its key, `on_poison` and the room for dead letters.
//!
//! # Invariants
//!
//! - Only the first row of a lane fails, so no dead letter stands before an earlier row of its key.
//! - An outage makes a dead letter only of a row that then holds its key. With another `on_poison`
//!   the row waits, because its dead letter would be overtaken, or would stop the publisher.

use std::time::Duration;

use super::{
    Attempt, FoundAt,
    unsent::{OVERFLOW_AFTER, Unsent},
};
use crate::core::{
    dead_letter::{DeadLetters, Hold},
    lane::LaneId,
    ledger::Seq,
    record::{
        mapping::OnPoison,
        row::Origin,
        schemas::{
            MISMATCH,
            cache::{self, Kind, Verdict},
        },
    },
    rows::{self, Address, Context},
    sink::{Class, Fault},
};

/// The end of the reason of a lane whose rows may not become dead letters in an outage.
const BY_ON_POISON: &str = "; with this table's `on_poison` an outage makes no dead letters, so its rows stay in the slot, which \
    retains WAL and blocks other topics once in_flight_rows wait: only `on_poison = \"hold-key\"` prevents that";

/// The same of a lane that has no room for more dead letters.
const BY_MAX_HELD_ROWS: &str = "; dead_letters.max_held_rows allows it no more dead letters, so further rows stay in the slot, which \
    retains WAL and blocks other topics once in_flight_rows wait: repair the cause, or raise that limit";

/// A row that failed for its schema, and what it may do in its lane.
pub(super) struct FailedRow {
    seq: Seq,
    lane: LaneId,
    hold: Hold,
    /// No row waits before it.
    is_next: bool,
    is_redelivery: bool,
    /// Its dead letter would hold its key.
    holds_key: bool,
}

impl FailedRow {
    /// Returns `None` if the failure with this code is not one of a schema.
    pub(super) fn new(
        cx: &mut Context<'_>,
        dead_letters: &DeadLetters,
        seq: Seq,
        found_at: FoundAt,
        code: &str,
    ) -> Option<Self> {
        let row = cx
            .ledger
            .window()
            .row(seq)
            .filter(|_| cache::is_of_schema(code))?;
        let Address { topic, key, .. } = rows::address(cx.mapper, row);
        let lane = cx.lanes.id(&topic);
        Some(FailedRow {
            seq,
            lane,
            hold: dead_letters.hold_for(row, lane, key.as_deref()),
            is_next: found_at.is_next(cx.lanes, lane),
            is_redelivery: row.letter.is_some(),
            holds_key: rows::on_poison(row) == OnPoison::HoldKey,
        })
    }

    /// Stores the row with this fault, or lets it wait. No other row may have been mapped since.
    pub(super) fn store_or_wait(
        &self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        mut fault: Fault,
    ) -> Attempt {
        let (seq, lane, hold, is_redelivery) = (self.seq, self.lane, self.hold, self.is_redelivery);
        cx.ledger.window_mut().set_lane(seq, lane);
        let verdict = cx.mapper.schemas_mut().judge(cx.now, seq.0, is_redelivery);
        let is_outage = fault.code == Kind::Unavailable.code() || verdict == Verdict::Doubt;
        let obstacle = self.obstacle(cx, dead_letters, is_outage);
        let may_fail = self.is_next && hold == Hold::Free;
        let may_store = self.is_next && obstacle.is_none() && hold != Hold::Behind;
        fault.class = match verdict {
            Verdict::Refuse if may_fail => Class::Event,
            Verdict::Doubt if may_fail && self.holds_key => Class::Event,
            Verdict::Doubt if !self.holds_key => return self.wait(cx, dead_letters, obstacle),
            Verdict::Defer if may_fail => Class::Transient,
            Verdict::Store if may_store => Class::Setup,
            Verdict::Store | Verdict::Blocked if !is_redelivery => {
                return self.wait(cx, dead_letters, obstacle);
            }
            _ => return self.unsent(is_redelivery).store_or_wait(cx, dead_letters),
        };
        let trouble = cx.mapper.schemas().trouble();
        if let Some((reason, _)) = trouble.filter(|_| fault.code == MISMATCH) {
            fault = fault.followed_by(&format!(". That schema may be outdated: {reason}"));
        }
        dead_letters.on_refused(cx, seq, fault, None).into()
    }

    fn unsent(&self, is_redelivery: bool) -> Unsent {
        Unsent {
            seq: self.seq,
            lane: self.lane,
            hold: self.hold,
            is_redelivery,
        }
    }

    /// Returns why the row may not become a dead letter for lack of its schema, if it may not.
    fn obstacle(
        &self,
        cx: &Context<'_>,
        dead_letters: &DeadLetters,
        is_outage: bool,
    ) -> Option<&'static str> {
        if self.is_redelivery {
            None
        } else if is_outage && !self.holds_key {
            Some(BY_ON_POISON)
        } else {
            (dead_letters.room(cx.lanes, self.lane) == 0).then_some(BY_MAX_HELD_ROWS)
        }
    }

    /// Reports the lane as waiting. Unless there is an obstacle, a row of a held key is stored.
    fn wait(
        &self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        obstacle: Option<&str>,
    ) -> Attempt {
        let lane = self.lane;
        let trouble = cx.mapper.schemas().trouble();
        if let Some((cause, since)) = trouble.filter(|_| self.is_next) {
            let reason = || format!("{cause}{}", obstacle.unwrap_or_default());
            cx.lanes.wait_for_schema(lane, reason, since);
        }
        if obstacle.is_none() {
            return self.unsent(false).store_or_wait(cx, dead_letters);
        }
        // The count may be that of an earlier outage. This has the next poll correct it.
        let count = cx.lanes[lane].dead_letters();
        if count > 0 && obstacle == Some(BY_MAX_HELD_ROWS) {
            cx.lanes[lane].set_dead_letters(count);
        }
        Attempt::LaneBusy(lane)
    }
}

/// Ends the wait for each schema whose lookups have failed for too long.
pub(super) fn give_up(
    cx: &mut Context<'_>,
    dead_letters: &DeadLetters,
    setup_retry_for: Duration,
    is_overflowing: bool,
) {
    // No new event is read before all rows of a backfill, and those of its repeat, are settled.
    let oldest = cx.ledger.window().oldest().map(|row| row.origin);
    let blocks_reading =
        matches!(oldest, Some(Origin::Table(_))) || dead_letters.is_finishing_repeat(cx.ledger);
    let limit = |kind| match kind {
        _ if is_overflowing => setup_retry_for.min(OVERFLOW_AFTER),
        // Rows wait for a registry that is down as for a broker, while that holds up no other topic.
        Kind::Unavailable if !blocks_reading => Duration::MAX,
        _ => setup_retry_for,
    };
    cx.mapper.schemas_mut().give_up(cx.now, limit);
}
