//! The life of the producers. One that failed is replaced once it has reported every record that it took, the
//! sooner the longer records arrived before. Where topics refuse batches for their size, the next one makes
//! smaller ones.

use std::time::{Duration, Instant};

use tracing::{debug, info};

use super::health::Trouble;
use crate::core::{Command, Core, Now, TICK};
use crate::{
    backoff::Backoff,
    core::send::{Enqueue, outcomes::Source},
};

/// What a failed producer had on its way when a connection broke comes back into its queue. It is sent again
/// after a tenth of a second (`retry.backoff.ms`): where another publisher may have the slot, each tick is
/// sooner.
const PURGE_AGAIN: Duration = Duration::from_secs(1);

/// A failed producer that owes reports for longer is warned of.
const DRAIN_WARNING: Duration = Duration::from_secs(30);

/// A broker forgets a producer that sent nothing to a partition for a day, or for as long as its
/// `producer.id.expiration.ms` says.
const PRODUCER_REMEMBERED: Duration = Duration::from_secs(3600);

/// In bytes: batches aren't made smaller, unless a topic accepts only records that are.
const SMALLEST_BATCH: u32 = 16 << 10;

/// Why a producer failed.
#[derive(Clone, Debug)]
pub struct Fatal {
    /// A record was refused, which is no trouble of the cluster.
    pub by_record: bool,
    pub reason: String,
}

/// What the client library says of itself, apart from records.
#[derive(Clone, Debug)]
pub enum ClientReport {
    /// A producer of this source reported an error of its own: perhaps it can't go on.
    Error(Source),
    /// No broker can be reached.
    Down(String),
    /// A broker doesn't let us in.
    Refused(String),
}

/// What Kafka has not got by then is sent later, by whoever has the slot.
const WITHDRAW_AFTER: Duration = Duration::from_secs(2);

pub struct Producers {
    /// A producer that fails at once must not be replaced at once.
    pauses: Backoff,
    /// In bytes, as configured, and as the next producers have it.
    batch_size: (u32, Option<u32>),
    makes_probe: bool,
    /// When the brokers were last assumed to have forgotten our producer.
    cooled_at: Instant,
    /// Since when nothing may be sent.
    pub stopped_at: Option<Instant>,
    purged_at: Instant,
    /// Since when a failed producer owes reports.
    owes_since: Option<Instant>,
    /// It was warned of that.
    owes_logged: bool,
}

impl Producers {
    pub fn new(now: Instant, batch_size: u32) -> Self {
        Producers {
            pauses: Backoff::new(Duration::from_millis(100), Duration::from_secs(10)),
            batch_size: (batch_size, None),
            makes_probe: false,
            cooled_at: now,
            stopped_at: None,
            purged_at: now,
            owes_since: None,
            owes_logged: false,
        }
    }

    /// Records arrive: the next failure is a new one.
    pub fn worked(&mut self) {
        self.pauses.reset();
    }

    /// The next producer makes batches half as large, or as large as a topic's `limit` allows, in bytes.
    /// `false` when they can't be smaller.
    fn halve_batches(&mut self, limit: Option<u32>) -> bool {
        let now = self.batch_size.1.unwrap_or(self.batch_size.0);
        let smallest = limit.map_or(SMALLEST_BATCH, |limit| SMALLEST_BATCH.min(limit / 2).max(1));
        if now <= smallest {
            return false;
        }
        // A batch has a head of its own, so what fits exactly may still be too large.
        let half = (now / 2).min(limit.unwrap_or(u32::MAX)).max(smallest);
        info!(
            batch_size = half,
            "batches are larger than a topic accepts; making smaller ones"
        );
        self.batch_size.1 = Some(half);
        true
    }
}

impl<P: Enqueue> Core<P> {
    /// Ends the main producer where smaller batches are needed, and replaces those that have ended.
    pub(in crate::core) fn renew_producers(&mut self, now: Now) {
        if self.sender.has_many_oversized() && self.halve_batches() {
            self.sender.clear_suspects(&mut self.ledger);
        }
        if self.sender.batches_are_too_large() && self.halve_batches() {
            self.sender.abandon_main();
        }
        if let Some(old) = self.sender.take_replaced_probe() {
            self.commands.push(Command::EndProducer(Source::Probe, old));
        }
        let Some(old) = self.sender.take_drained() else {
            return;
        };
        // It may have been left at a record that it refused, before its own report came.
        if let Some(fatal) = old.fatal().filter(|fatal| !fatal.by_record) {
            self.kafka_fails(now, Trouble::ProducerEnded, &fatal.reason);
        }
        self.commands.push(Command::EndProducer(Source::Main, old));
        self.make_producer(Source::Main);
    }

    fn halve_batches(&mut self) -> bool {
        let limit = self.sender.topics.smallest_limit();
        self.producers.halve_batches(limit)
    }

    fn make_producer(&mut self, source: Source) {
        let longest = self.producers.pauses.longest();
        self.commands.push(Command::MakeProducer {
            source,
            after: self.random.up_to(longest),
            batch_size: self.producers.batch_size.1,
        });
    }

    /// Once, however often it complains.
    fn replace_probe(&mut self) {
        if !std::mem::replace(&mut self.producers.makes_probe, true) {
            self.make_producer(Source::Probe);
        }
    }

    pub(in crate::core) fn on_producer(
        &mut self,
        now: Now,
        source: Source,
        made: anyhow::Result<P>,
    ) {
        match (made, source) {
            (Ok(producer), Source::Main) => {
                let rows = self.ledger.rows();
                if self.kafka.trouble().is_none() {
                    info!(
                        rows,
                        "new producer; rows without an acknowledgement are sent again"
                    );
                } else {
                    debug!(rows, "new producer");
                }
                self.sender.install_main(producer, &mut self.ledger);
            }
            (Ok(producer), Source::Probe) => {
                self.producers.makes_probe = false;
                self.sender.install_probe(producer);
            }
            (Err(error), source) => {
                self.kafka_fails(now, Trouble::NoProducer, &format!("{error:#}"));
                self.make_producer(source);
            }
        }
    }

    pub(in crate::core) fn on_client(&mut self, now: Now, report: ClientReport) {
        match report {
            ClientReport::Error(Source::Main) => {
                let Some(fatal) = self.sender.main().and_then(Enqueue::fatal) else {
                    return;
                };
                if fatal.by_record {
                    let reason = fatal.reason;
                    info!(reason, "the producer failed; creating a new one");
                } else {
                    self.kafka_fails(now, Trouble::ProducerEnded, &fatal.reason);
                }
                self.sender.abandon_main();
            }
            ClientReport::Error(Source::Probe) => {
                if let Some(Fatal { reason, .. }) = self.sender.probe().fatal() {
                    debug!(reason, "the probe producer failed");
                    self.replace_probe();
                }
            }
            ClientReport::Down(reason) => self.kafka_fails(now, Trouble::Down, &reason),
            ClientReport::Refused(reason) => self.kafka_fails(now, Trouble::Refused, &reason),
        }
    }

    /// New clients may log in where the present ones could not. As long as the files are the same they could
    /// not, and one broker's trouble must not disturb the records of the others.
    pub(in crate::core) fn renew_clients(&mut self) {
        info!("files named in the kafka settings have changed; creating new clients");
        self.sender.abandon_main();
        self.replace_probe();
    }

    pub(in crate::core) fn tend_producers(&mut self, now: Now) {
        let producers = &mut self.producers;
        if now.since(producers.cooled_at) >= PRODUCER_REMEMBERED {
            producers.cooled_at = now.instant;
            // The topic that refused larger batches may take them by now.
            producers.batch_size.1 = None;
            self.sender.topics.cool();
        }
        // A slow check is no reason to give up a producer, until another publisher could have the slot.
        let latest = self.session.lease.withdraws_at();
        let withdraws_at = producers.stopped_at.map(|at| at + WITHDRAW_AFTER);
        let withdraws_at = withdraws_at.map(|at| latest.map_or(at, |latest| at.min(latest)));
        let withdraws_at = withdraws_at.filter(|at| now.instant >= *at);
        let again = match withdraws_at {
            Some(_) if self.ledger.enqueued() > 0 => TICK,
            _ => PURGE_AGAIN,
        };
        if now.since(producers.purged_at) >= again || withdraws_at > Some(producers.purged_at) {
            producers.purged_at = now.instant;
            match withdraws_at {
                Some(_) => self.sender.withdraw(),
                None => self.sender.purge_again(&self.ledger, self.kafka.is_down()),
            }
        }
        let Some(owed) = self.sender.draining() else {
            (producers.owes_since, producers.owes_logged) = (None, false);
            return;
        };
        let since = *producers.owes_since.get_or_insert(now.instant);
        if now.since(since) >= DRAIN_WARNING && !std::mem::replace(&mut producers.owes_logged, true)
        {
            self.kafka_fails(now, Trouble::OwesReports, &owed.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::tests::idle;

    /// The topic that refused larger ones is perhaps gone by then.
    #[test]
    fn batches_that_were_made_smaller_are_as_configured_after_an_hour() {
        let (mut core, mut now) = idle();
        assert!(core.producers.halve_batches(None));
        let sizes = [Duration::ZERO, PRODUCER_REMEMBERED].map(|passed| {
            now.instant += passed;
            core.tend_producers(now);
            core.make_producer(Source::Main);
            match core.commands.pop() {
                Some(Command::MakeProducer { batch_size, .. }) => batch_size,
                _ => panic!("no producer is made"),
            }
        });
        assert_eq!(sizes, [Some(1 << 19), None]);
    }
}
