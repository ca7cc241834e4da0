//! What the producers report of a record, and what that makes of its row.

use super::{
    Delivered, Enqueue, Poison, Report, Sender, map,
    poison::{RAISE, broker_text, closed_by, event_fault, is_size, setup_fault},
    unavailable::unavailable,
};
use crate::core::{
    ledger::{Ledger, RowState, Seq},
    sink::kafka::error_code::{Class, Code},
};
use crate::faults;

/// Which producer reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Main,
    /// The one that sends suspects, alone.
    Probe,
}

/// What became of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The brokers have it, as `acks=all` means it.
    Delivered,
    /// It isn't settled: refused, purged, or its fate is unknown.
    Failed(Code),
}

/// The client library reports a success that does not settle the row.
pub const UNCONFIRMED: Outcome = Outcome::Failed(Code::Unconfirmed);

#[derive(Clone, Copy, Debug)]
pub struct Settled {
    pub source: Source,
    pub seq: Seq,
    /// Where it went, or was to go; -1 when that is unknown.
    pub partition: i32,
    pub outcome: Outcome,
}

impl<P: Enqueue> Sender<P> {
    /// Takes one report.
    pub fn settled(&mut self, ledger: &mut Ledger, settled: Settled) -> Report {
        let Settled {
            source,
            seq,
            partition,
            outcome,
        } = settled;
        let records = match source {
            Source::Main => &mut self.in_main,
            Source::Probe => &mut self.second.records,
        };
        assert!(
            *records > 0,
            "a report for a record that was not enqueued: {seq:?}"
        );
        *records -= 1;
        let topic = ledger.reported_topic(seq);
        if let Some(number) = topic {
            self.topics
                .reported(number, source, partition, self.now.instant);
        }
        let outcome = match (source, topic) {
            (Source::Main, Some(number)) => self.in_order(ledger, number, settled),
            _ => outcome,
        };
        if faults::is_on(faults::DROP_OUTCOME) && matches!(outcome, Outcome::Failed(_)) {
            return self.arrived(ledger, seq);
        }
        match (outcome, topic) {
            (Outcome::Failed(code), _) => self.failed(ledger, source, seq, partition, code),
            (Outcome::Delivered, Some(number)) => {
                match source {
                    Source::Main => self.topics.delivered(number, partition, seq),
                    Source::Probe => {
                        self.topics.accepts(number, partition);
                        self.topics.end_trial(number);
                        self.batches_too_large |= self.topics.clears_size(number, seq);
                    }
                }
                self.arrived(ledger, seq)
            }
            (Outcome::Delivered, None) => Report::Stale,
        }
    }

    /// A record that arrived behind a failed one of its partition is sent again too. Otherwise the older event would be the
    /// last of its key.
    fn in_order(&mut self, ledger: &Ledger, number: usize, settled: Settled) -> Outcome {
        let Settled { seq, partition, .. } = settled;
        match settled.outcome {
            UNCONFIRMED if faults::is_on(faults::TRUST_IMPLIED) => return Outcome::Delivered,
            Outcome::Failed(_) if ledger.row(seq).is_some() => {
                self.topics.failed(number, partition, seq);
            }
            Outcome::Delivered
                if self.topics.is_behind_failure(number, partition, seq)
                    && !faults::is_on(faults::SETTLE_BEHIND_FAILURE) =>
            {
                return UNCONFIRMED;
            }
            _ => {}
        }
        settled.outcome
    }

    /// A row is settled; a letter once that is written.
    pub(super) fn arrived(&mut self, ledger: &mut Ledger, seq: Seq) -> Report {
        let Some(row) = ledger.row(seq) else {
            return Report::Stale;
        };
        let delivered = Delivered {
            committed_at: row.committed_at,
            sent_bytes: row.sent_bytes,
            topic: row.topic,
            is_row: row.letter.is_none(),
        };
        if delivered.is_row {
            ledger.settle(seq);
        } else {
            self.letter_arrives(ledger, seq);
        }
        Report::Delivered(delivered)
    }

    fn failed(
        &mut self,
        ledger: &mut Ledger,
        source: Source,
        seq: Seq,
        partition: i32,
        code: Code,
    ) -> Report {
        let class = code.class();
        let Some(row) = ledger.row(seq) else {
            return Report::Stale;
        };
        let (topic, is_letter) = (row.topic, row.letter.is_some());
        if let Some(number) = topic {
            if class == Class::Setup {
                self.topics.close(number, closed_by(code), self.now.instant);
            }
            if code == Code::InvalidTimestamp {
                self.topics.refuses_times(number);
            }
        }
        if let Some(number) = topic
            && (source, code, is_letter) == (Source::Probe, Code::PurgeQueue, true)
            && self.topics.gave_up(number, partition, self.now.instant)
        {
            self.letter_fails(ledger, seq, unavailable());
            return Report::Failed(code);
        }
        match (source, class, topic) {
            // Alone and refused: the fault is its own.
            (Source::Probe, Class::Event, _) => {
                self.suspect_like(ledger, seq, code);
                if let Some(number) = topic.filter(|_| is_size(code)) {
                    self.topics.explain_size(number);
                }
                ledger.set_state(seq, RowState::Suspect);
                let partition = Some(partition).filter(|partition| *partition >= 0);
                let text = self.refused_text(topic, code);
                let fault = event_fault(code.name(), text);
                self.fails(ledger, seq, fault, partition);
            }
            (Source::Probe, _, Some(number)) => {
                let topic = self.topics.get(number);
                if is_letter && class == Class::Setup && topic.is_closed() {
                    let fault = setup_fault(topic);
                    self.letter_fails(ledger, seq, fault);
                } else if class == Class::Setup {
                    self.comes_back(ledger, number, seq, RowState::Waiting);
                } else {
                    self.comes_back(ledger, number, seq, RowState::Suspect);
                }
            }
            (Source::Main, Class::Event, _) => {
                if let Some(number) = topic.filter(|_| is_size(code)) {
                    self.topics.want_limit(number, self.now.instant);
                    self.topics.refused_for_size(number, seq);
                    self.oversized_rows += 1;
                }
                ledger.set_state(seq, RowState::Suspect);
                self.abandon_main();
            }
            _ if faults::is_on(faults::FORGET_FAILED) => {}
            _ => {
                ledger.set_state(seq, RowState::Waiting);
                self.abandon_main();
            }
        }
        Report::Failed(code)
    }

    /// Others like it are tried alone for a while.
    pub(super) fn suspect_like(&mut self, ledger: &Ledger, seq: Seq, code: Code) {
        if let Some(row) = ledger.row(seq)
            && let Ok(record) = map(&mut self.mapper, row)
        {
            let topic = self.topics.number(record.topic);
            self.suspicions
                .refused(code, &record, topic, self.now.instant);
        }
    }

    /// What the broker means, with the limit where it is known.
    pub(super) fn refused_text(&self, topic: Option<usize>, code: Code) -> String {
        let limit = topic.and_then(|number| self.topics.get(number).limit.known());
        match limit {
            Some(limit) if is_size(code) => format!("too large for {limit}: {RAISE}"),
            _ => broker_text(code),
        }
    }

    pub(in crate::core) fn found(&mut self, poison: Poison) {
        if self
            .poison
            .as_ref()
            .is_none_or(|known| poison.seq < known.seq)
        {
            self.poison = Some(poison);
        }
    }
}
