//! Producers come and go, and streams begin again: what is open is walked from its oldest row.

use super::{Enqueue, Sender};
use crate::core::ledger::{Ledger, RowState, Seq};

/// The main producer's life. Two of them never exist at once: records of the first could land behind newer ones.
///
/// | | it fails, or must end | it owes no more reports | the next one is made |
/// |---|---|---|---|
/// | Ready | Draining | Ready | |
/// | Draining | Draining | Absent | |
/// | Absent | Absent | Absent | Ready |
#[derive(Debug, PartialEq, Eq)]
pub(in crate::core) enum Main<P> {
    Ready(P),
    /// It failed: its queue is purged, its last reports are awaited.
    Draining(P),
    /// The next one is being made.
    Absent,
}

impl<P> Main<P> {
    /// `Some`: only now.
    fn abandon(&mut self) -> Option<&P> {
        match std::mem::replace(self, Main::Absent) {
            Main::Ready(main) => {
                *self = Main::Draining(main);
                self.draining()
            }
            other => {
                *self = other;
                None
            }
        }
    }

    fn draining(&self) -> Option<&P> {
        match self {
            Main::Draining(main) => Some(main),
            Main::Ready(_) | Main::Absent => None,
        }
    }

    /// Every record that it took is reported.
    fn end(&mut self) -> Option<P> {
        match std::mem::replace(self, Main::Absent) {
            Main::Draining(main) => Some(main),
            other => {
                *self = other;
                None
            }
        }
    }

    fn install(&mut self, next: P) {
        assert!(matches!(self, Main::Absent), "two producers at once");
        *self = Main::Ready(next);
    }
}

/// The producer of records that go alone. A refusal doesn't end it.
pub(super) struct Second<P> {
    pub producer: P,
    /// Records that it has not reported.
    pub records: usize,
    /// Takes its place once it has reported all of them: an old record could land behind newer ones.
    next: Option<P>,
}

impl<P> Second<P> {
    pub fn new(producer: P) -> Self {
        Second {
            producer,
            records: 0,
            next: None,
        }
    }

    /// It takes no more records, and is replaced once it has told of all that it took.
    pub fn is_ending(&self) -> bool {
        self.next.is_some()
    }
}

impl<P: Enqueue> Sender<P> {
    /// The main producer failed, or must end: what it didn't send is purged, and its last reports
    /// are awaited.
    pub fn abandon_main(&mut self) {
        if let Some(main) = self.main.abandon() {
            main.purge_queue();
        }
    }

    /// What was on its way when a connection broke came back into the queue of a producer that is to end. `is_down`: no
    /// broker accepts records.
    pub fn purge_again(&mut self, ledger: &Ledger, is_down: bool) {
        let gives_up = self.gives_up_letters(ledger, is_down);
        if let Some(main) = self.main.draining() {
            main.purge_queue();
        }
        if self.second.next.is_some() || gives_up {
            self.second.producer.purge_queue();
        }
    }

    /// Nothing may be sent for now. Another publisher may take over, and what the client library still holds
    /// would arrive behind what that one sends.
    pub fn withdraw(&mut self) {
        if self.in_main > 0 {
            // Without a new producer later rows could overtake those that come back.
            self.abandon_main();
        }
        self.producers().for_each(P::purge_queue);
    }

    /// A producer that told the fate of every record that it took: only then may the next one be
    /// made, or old records could land behind newer ones.
    pub fn take_drained(&mut self) -> Option<P> {
        let is_early = crate::faults::is_on(crate::faults::REPLACE_EARLY);
        if self.in_main > 0 && !is_early {
            return None;
        }
        self.main.end()
    }

    /// Records that a failed producer has not reported yet.
    pub fn draining(&self) -> Option<usize> {
        self.main.draining().map(|_| self.in_main)
    }

    /// Goes on with a new producer: every open row is walked again.
    pub fn install_main(&mut self, main: P, ledger: &mut Ledger) {
        assert_eq!(
            (self.in_main, ledger.enqueued()),
            (0, 0),
            "records without a delivery report"
        );
        self.main.install(main);
        self.topics.cool();
        self.topics.forget_rows();
        self.oversized_rows = 0;
        self.rewind();
    }

    /// A new producer for records that go alone, once the present one has told the fate of its own.
    pub fn install_probe(&mut self, probe: P) {
        self.second.producer.purge_queue();
        self.second.next = Some(probe);
    }

    /// The one that was replaced.
    pub fn take_replaced_probe(&mut self) -> Option<P> {
        let next = self.second.next.take_if(|_| self.second.records == 0)?;
        Some(std::mem::replace(&mut self.second.producer, next))
    }

    fn rewind(&mut self) {
        self.topics.forget_waiting();
        self.cursor = Seq(0);
    }

    /// Those that may hold records.
    pub fn producers(&self) -> impl Iterator<Item = &P> {
        let main = match &self.main {
            Main::Ready(main) | Main::Draining(main) => Some(main),
            Main::Absent => None,
        };
        main.into_iter().chain([&self.second.producer])
    }

    /// The stream starts again and the ledger was emptied: what the producers didn't send yet is
    /// purged. What they did send precedes what comes next, so a suffix repeats.
    pub fn restart(&mut self) {
        self.producers().for_each(P::purge_queue);
        (self.poison, self.conversion) = (None, None);
        (self.oversized_rows, self.batches_too_large) = (0, false);
        self.topics.forget_sizes();
        self.topics.forget_rows();
        self.forget_letters();
        self.rewind();
    }

    /// A record came back from the second producer: it is its topic's next one again.
    pub(super) fn comes_back(
        &mut self,
        ledger: &mut Ledger,
        number: usize,
        seq: Seq,
        state: RowState,
    ) {
        ledger.set_state(seq, state);
        if seq < self.cursor {
            self.topics.wait_first(number, seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Main::{self, *};

    #[test]
    fn a_producer_is_replaced_only_once_it_has_ended() {
        let after = |life: fn() -> Main<u8>, change: fn(&mut Main<u8>)| {
            let mut main = life();
            change(&mut main);
            main
        };
        let abandon = |main: &mut Main<u8>| {
            main.abandon();
        };
        let end = |main: &mut Main<u8>| {
            main.end();
        };
        assert_eq!(after(|| Ready(1), abandon), Draining(1));
        assert_eq!(after(|| Ready(1), end), Ready(1));
        assert_eq!(after(|| Draining(1), abandon), Draining(1));
        assert_eq!(after(|| Draining(1), end), Absent);
        assert_eq!(after(|| Absent, abandon), Absent);
        assert_eq!(after(|| Absent, end), Absent);
        assert_eq!(after(|| Absent, |main| main.install(2)), Ready(2));
        for life in [|| Ready(1), || Draining(1)] {
            let second = std::panic::catch_unwind(|| after(life, |main| main.install(2)));
            assert!(second.is_err());
        }
    }
}
