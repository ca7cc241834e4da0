//! Letters that were sent: how they fared, and what is written of that.

use super::policy::Task;
use crate::core::{
    dead_letter::{
        hold_key::HoldKey,
        model::{Failure, Fault, Write},
    },
    ledger::{Ledger, Row, RowState, Seq},
    send::{Enqueue, Sender, unavailable::next_try},
    sink::kafka::error_code::Class,
    wal::position::Lsn,
};

impl<P: Enqueue> Sender<P> {
    /// A letter was sent, or could not even be.
    pub(in crate::core) fn letter_fails(&mut self, ledger: &mut Ledger, seq: Seq, fault: Fault) {
        let Some(row) = ledger.row(seq) else {
            return;
        };
        let Some(letter) = &row.letter else {
            return;
        };
        self.dead_letters.count_failure(&fault);
        // An outage spends no attempt.
        let spends = fault.class != Class::Passing.name();
        let sent = usize::try_from(letter.attempts)
            .unwrap_or(usize::MAX)
            .saturating_add(usize::from(spends));
        let retry_after = match spends {
            true if letter.resend => None,
            true => self.dead_letters.pause(sent),
            false => Some(next_try(&mut self.dead_letters.random)),
        };
        // An earlier row that failed since it was taken holds the key.
        if !self.dead_letters.goes_behind(row)
            && let (Some(taken), Some(place)) = (&letter.taken, letter.place)
        {
            self.dead_letters.held.failed(&taken.hold_key, place);
        }
        let write = Write::Fail(Box::new(Failure {
            id: letter.id,
            attempts: letter.attempts,
            spends,
            fault,
            retry_after,
            holds: letter.taken.is_some(),
        }));
        self.task(ledger, seq, write);
    }

    /// The row of an open letter came again: the letter takes its place.
    pub fn takes_place(&mut self, ledger: &mut Ledger, seq: Seq, id: i64) {
        if let Some(row) = ledger.row(seq) {
            let place = self.dead_letters.place(row);
            self.task(ledger, seq, Write::Move { id, place });
        }
    }

    /// A letter of its key before it failed.
    pub(in crate::core) fn letter_returns(&mut self, ledger: &mut Ledger, seq: Seq) {
        let Some(letter) = ledger.row(seq).and_then(|row| row.letter.as_ref()) else {
            return;
        };
        let cause = letter.taken.as_ref().and_then(|taken| {
            let of = &taken.hold_key;
            let cause = self.dead_letters.held.cause(of.group, of.topic, &of.key);
            cause.map(|cause| cause.place)
        });
        if let Some(behind) = cause {
            let id = letter.id;
            self.task(ledger, seq, Write::Return { id, behind });
        }
    }

    /// A letter arrived: it is settled when that is written.
    pub(in crate::core) fn letter_arrives(&mut self, ledger: &mut Ledger, seq: Seq) {
        if let Some(letter) = ledger.row(seq).and_then(|row| row.letter.as_ref()) {
            let id = letter.id;
            self.task(ledger, seq, Write::Resolve { id });
        }
    }

    pub(super) fn task(&mut self, ledger: &mut Ledger, seq: Seq, write: Write) {
        self.dead_letters.tasks.push(Task {
            seq,
            hold_key: None,
            write,
        });
        ledger.set_state(seq, RowState::Storing);
    }

    /// A task was carried out; that was durable when the log stood at `durable`. The settled row.
    pub fn written(
        &mut self,
        ledger: &mut Ledger,
        seq: Seq,
        hold_key: Option<&HoldKey>,
        write: &Write,
        durable: Lsn,
    ) -> Option<Row> {
        let row = ledger.settle_written(seq, durable)?;
        let open = match write {
            Write::NewDeadLetter(new_letter) => {
                if let Some(hold_key) = hold_key {
                    self.dead_letters.held.written(hold_key, new_letter.place);
                }
                return Some(row);
            }
            Write::Move { .. } => return Some(row),
            Write::Resolve { id } => {
                self.dead_letters.flying.remove(id);
                false
            }
            Write::Fail(failure) => {
                self.dead_letters.flying.remove(&failure.id);
                true
            }
            Write::Return { id, .. } => {
                self.dead_letters.flying.remove(id);
                self.dead_letters.held_rows += 1;
                true
            }
        };
        let taken = row.letter.as_ref().and_then(|letter| letter.taken.as_ref());
        if let Some(taken) = taken {
            self.dead_letters
                .held
                .landed(&taken.hold_key, taken.born, open);
        }
        Some(row)
    }
}
