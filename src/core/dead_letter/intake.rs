//! Decides what becomes of a row that cannot be sent: it is stored as a dead letter, or the publisher stops at it.
//!
//! A row cannot be sent if it has failed, or if an earlier dead letter holds its key. Its dead letter is queued as a write. The row
//! stays in the ledger until that write is durable.
//!
//! The publisher stops at the row instead, which is then the *poison*, if
//! - its table has `on_poison = "stop"`,
//! - its key is unknown, so that later events of that key could not be held,
//! - too many events have failed lately (the circuit breaker), or
//! - `max_held_rows` rows are held, and none is about to be released.
//!
//! Invariant: no row is dropped. It is queued for the table, or nothing is sent from it on and the slot stays before it.

use std::time::Duration;

use super::{
    Context, MAX_HELD_ROWS, Parts, Poison, Settings, Stopped,
    circuit_breaker::CircuitBreaker,
    messages::{RedeliveryFailure, Write},
    privacy,
    row::{self, StoredRow},
    rule,
    write_queue::PendingWrite,
};
use crate::core::{
    lane::{LaneId, Lanes},
    ledger::{Ledger, Seq},
    record::{hold_key::HoldKey, mapping::OnPoison, schemas::cache},
    rows,
    sink::{Class, DEFERRED_FOR, Fault},
};

/// Spreads the retries of dead letters that an outage deferred, so that they are not all due at once.
const DEFERRAL_JITTER: Duration = Duration::from_secs(5);

/// The shortest pause of a dead letter that lacks its schema. The schema's arrival makes it due too.
const SCHEMA_PAUSE: Duration = Duration::from_secs(60);

/// The number of dead letters that the stop at `max_held_rows` names.
pub(super) const REPORTED_BLOCKERS: usize = 3;

pub(super) struct Intake {
    circuit_breaker: CircuitBreaker,
    poison: Option<Poison>,
    /// Set for `walpost replay`, which reports failures and redelivers nothing.
    is_store_only: bool,
    /// Class and code of the failures that the metrics have not counted yet.
    failures: Vec<(&'static str, String)>,
    /// The dead letters with the most rows behind them, by the last poll: id and rows.
    blockers: Vec<(i64, i64)>,
}

impl Intake {
    pub fn new(settings: &Settings) -> Self {
        Intake {
            circuit_breaker: CircuitBreaker::new(settings.guard_count, settings.guard_within),
            poison: None,
            is_store_only: false,
            failures: Vec::new(),
            blockers: Vec::new(),
        }
    }

    /// Forgets the poison, because a new stream reads its row again.
    pub fn restart(&mut self) {
        self.poison = None;
    }

    /// Stores a row that [`hold_for`](super::DeadLetters::hold_for) did not find free, behind its key's dead letter.
    pub fn hold(&mut self, parts: &mut Parts, cx: &mut Context, seq: Seq) -> Result<(), Stopped> {
        let Some(letter) = cx
            .ledger
            .window()
            .row(seq)
            .and_then(|row| row.letter.as_ref())
        else {
            return self.store(parts, cx, seq, None, None);
        };
        let release = letter.release.as_ref();
        if let Some(cause) = release.and_then(|release| parts.held.cause_of(&release.key)) {
            let (id, behind) = (letter.id, cause.place);
            parts
                .writes
                .push(cx.ledger, seq, Write::Return { id, behind });
        }
        Ok(())
    }

    /// Stores a row that cannot be sent as a dead letter, or the new failure of a redelivered one.
    pub fn on_refused(
        &mut self,
        parts: &mut Parts,
        cx: &mut Context,
        seq: Seq,
        fault: Fault,
        partition: Option<i32>,
    ) -> Result<(), Stopped> {
        let Some(row) = cx.ledger.window().row(seq) else {
            return Ok(());
        };
        if row.letter.is_some() {
            rows::end_span(cx.mapper, row, cx.now, Some(&fault.code));
            self.on_redelivery_failed(parts, cx.ledger, seq, fault);
            return Ok(());
        }
        self.failures.push((fault.class.name(), fault.code.clone()));
        // Only the first event of a closed lane counts: a template can make any number of names that
        // are no topics.
        let is_first = |lane: LaneId| cx.lanes[lane].dead_letters() == 0;
        let counts = fault.class == Class::Event || row.lane.is_some_and(is_first);
        if counts && rows::on_poison(row) != OnPoison::Stop {
            let what = || {
                format!(
                    "event {}: {}",
                    rows::event_name(row),
                    privacy::public(&fault)
                )
            };
            if self.circuit_breaker.fails(cx.now.instant, what) {
                let text = format!(
                    "{}; {}",
                    privacy::public(&fault),
                    self.circuit_breaker.text()
                );
                return Err(self.stop_at(cx, seq, fault.code, text));
            }
        }
        self.store(parts, cx, seq, Some(fault), partition)
    }

    /// Queues a new dead letter, unless the table's `on_poison` or `max_held_rows` stops the
    /// publisher at this row.
    fn store(
        &mut self,
        parts: &mut Parts,
        cx: &mut Context,
        seq: Seq,
        fault: Option<Fault>,
        partition: Option<i32>,
    ) -> Result<(), Stopped> {
        let Some(row) = cx.ledger.window().row(seq) else {
            return Ok(());
        };
        let (policy, place) = (rows::on_poison(row), parts.reread.position_of(row));
        let mut letter = StoredRow::of(cx.mapper, row).into_new_letter(row, place);
        // A held row can also have a fault of its own.
        letter.fault = fault.or(letter.fault);
        letter.partition = partition;
        let lane = cx.lanes.id(&letter.topic);
        let group = parts.held.group_of_table(&letter.outbox);
        letter.behind = parts.cause_before(row, group, lane, letter.key.as_deref());
        let is_held = letter.behind.is_some();

        if policy == OnPoison::HoldKey && row::hides_address(row) {
            let fault = letter
                .fault
                .map(|fault| (fault.code.clone(), privacy::public(&fault).into()));
            let (code, text): (_, String) = fault.unwrap_or_default();
            let text = format!(
                "{text}. Without its key and topic later events could pass it: to allow that, set `on_poison = \"skip\"`"
            );
            return Err(self.stop_at(cx, seq, code, text));
        }
        if policy == OnPoison::Stop && !is_held {
            let unknown = || ("unknown".into(), "it cannot be sent".into());
            let fault = letter
                .fault
                .map(|fault| (fault.code.clone(), privacy::public(&fault).into()));
            let (code, text) = fault.unwrap_or_else(unknown);
            return Err(self.stop_at(cx, seq, code, text));
        }
        if is_held
            && !parts.writes.has_room(parts.reread.is_repeating())
            && !self.may_get_room(parts)
        {
            return Err(self.stop_for_room(parts, cx, seq));
        }

        let key = letter.key.as_deref().map(Box::from);
        let key = key.map(|key| HoldKey { group, lane, key });
        match &key {
            Some(key) if is_held => {
                let is_releasing = parts.held.hold_row(key, place);
                if is_releasing {
                    parts.redelivery.on_held_meanwhile();
                }
            }
            Some(key) if policy == OnPoison::HoldKey => {
                parts.held.hold_cause(key, parts.reread.cause_at(row));
            }
            _ => {}
        }
        if letter.fault.as_ref().map(|fault| fault.class) == Some(Class::Setup) {
            let count = cx.lanes[lane].dead_letters();
            cx.lanes[lane].set_dead_letters(count + 1);
        }
        // A row that is only held has not failed: its span ends when it is sent.
        if let Some(fault) = &letter.fault {
            rows::end_span(cx.mapper, row, cx.now, Some(&fault.code));
        }
        if !is_held {
            letter.retry_after = rule::pause(&parts.settings.retry_after, 0, &mut parts.random);
        }
        let is_unlimited = parts.reread.is_repeating();
        parts
            .writes
            .push_new(cx.ledger, PendingWrite { seq, key }, letter, is_unlimited);
        Ok(())
    }

    /// Queues the failure of a redelivered dead letter, with the time of its next attempt.
    pub fn on_redelivery_failed(
        &mut self,
        parts: &mut Parts,
        ledger: &mut Ledger,
        seq: Seq,
        fault: Fault,
    ) {
        let Some(row) = ledger.window().row(seq) else {
            return;
        };
        let Some(letter) = &row.letter else { return };
        self.failures.push((fault.class.name(), fault.code.clone()));
        // An outage spends no attempt.
        let lacks_schema = cache::is_of_setup(&fault.code);
        let spends = fault.class != Class::Transient && !lacks_schema;
        let retry_after = if lacks_schema {
            Some(SCHEMA_PAUSE + parts.random.up_to(SCHEMA_PAUSE))
        } else if !spends {
            Some(DEFERRED_FOR + parts.random.up_to(DEFERRAL_JITTER))
        } else if letter.resend {
            None
        } else {
            let attempts = usize::try_from(letter.attempts).map_or(usize::MAX, |spent| spent + 1);
            rule::pause(&parts.settings.retry_after, attempts, &mut parts.random)
        };
        // If an earlier event of the key has failed since, that one remains the cause.
        if !parts.held.is_behind_failure(row)
            && let (Some(release), Some(place)) = (&letter.release, letter.place)
        {
            parts.held.on_failed(&release.key, place);
        }
        let failure = RedeliveryFailure {
            id: letter.id,
            attempts: letter.attempts,
            spends,
            fault,
            retry_after,
            holds: letter.release.is_some(),
        };
        parts
            .writes
            .push(ledger, seq, Write::Fail(Box::new(failure)));
    }

    /// Returns how many more rows of this closed lane may become dead letters.
    pub fn room(&self, parts: &Parts, lanes: &Lanes, lane: LaneId) -> u64 {
        // A replay has no slot that could keep the rows, and a repeat releases nothing before it ends.
        if self.is_store_only || parts.reread.is_repeating() {
            return u64::MAX;
        }
        parts
            .writes
            .room_for_closed_lane(lanes[lane].dead_letters())
    }

    /// Queues the held rows for which there is room again. Stops at the first remaining one if no
    /// room is to be expected.
    pub fn admit_held_rows(&mut self, parts: &mut Parts, cx: &mut Context) {
        if let Some(first) = parts.writes.admit(parts.reread.is_repeating())
            && self.poison.is_none()
            && !self.may_get_room(parts)
        {
            self.stop_for_room(parts, cx, first);
        }
    }

    /// Returns whether held rows may still be released: a poll is outstanding that could show an
    /// operator's action, or a release is in progress.
    fn may_get_room(&self, parts: &mut Parts) -> bool {
        !self.is_store_only
            && (parts.writes.await_room()
                || parts.redelivery.has_in_flight()
                || parts.held.is_releasing())
    }

    fn stop_for_room(&mut self, parts: &Parts, cx: &Context, seq: Seq) -> Stopped {
        // Keys are private, so the reason names dead letters instead.
        let blocker = |(id, rows): &(i64, i64)| format!(", {rows} behind dead letter {id}");
        let text = format!(
            "its key is held, and {} rows are held already (dead_letters.max_held_rows){}. Replay or ignore the \
             dead letters that they wait for: `walpost dead-letters list --status pending,dead`",
            parts.writes.held_rows(),
            self.blockers
                .iter()
                .map(blocker)
                .collect::<Vec<_>>()
                .concat()
        );
        self.stop_at(cx, seq, MAX_HELD_ROWS.into(), text)
    }

    /// Makes this row the poison, unless an older one is.
    pub fn stop_at(&mut self, cx: &Context, seq: Seq, code: String, text: String) -> Stopped {
        if let Some(row) = cx.ledger.window().row(seq)
            && self.poison.as_ref().is_none_or(|known| seq < known.seq)
        {
            let topic = row.lane.map(|lane| cx.lanes[lane].name().to_owned());
            self.poison = Some(Poison::new(seq, row, topic, code, text));
        }
        Stopped
    }

    #[inline]
    pub fn poison(&self) -> Option<&Poison> {
        self.poison.as_ref()
    }

    pub fn set_blockers(&mut self, blockers: &[(i64, i64)]) {
        blockers.clone_into(&mut self.blockers);
    }

    pub fn take_failures(&mut self) -> Vec<(&'static str, String)> {
        std::mem::take(&mut self.failures)
    }

    pub fn reset_circuit_breaker(&mut self) {
        self.circuit_breaker.forget();
    }

    pub fn store_only(&mut self) {
        self.is_store_only = true;
    }
}
