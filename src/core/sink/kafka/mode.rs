//! All that exactly-once delivery changes in the sink. The sink calls these methods in both modes,
//! and each begins with what happens in the default mode, at-least-once delivery.
//!
//! With exactly-once delivery there is a single producer, which has [`Transactions`]. It also carries
//! the records that are sent in isolation, so each refusal ends it.
//!
//! # Invariant
//!
//! With exactly-once delivery an acknowledgement settles no row. Only a commit that has passed its
//! check does. If the producer ends earlier, all records of its transaction are sent again.

use std::time::{Duration, Instant};

use super::{
    ClusterView, DeliveryOutcome, DeliveryReport, Enqueue, KafkaCommand, ProducerFailure,
    ProducerRole, UNCONFIRMED,
    in_flight::InFlight,
    topic::Topic,
    transaction::{CommitOutcome, SENT_ONCE, TransactionEvent, Transactions},
};
use crate::{
    core::{
        receipt::Chain,
        record::mapper::Record,
        sink::{Backlog, LaneId, Notice, Offer, Report},
    },
    fault,
};

/// Has transactions from the first [`TransactionEvent::Started`] on.
#[derive(Default)]
pub(super) struct DeliveryMode(Option<Box<Transactions>>);

impl DeliveryMode {
    #[inline]
    pub fn is_exactly_once(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the producer that carries a record which is meant for this one.
    #[inline]
    pub fn carrier(&self, wanted: ProducerRole) -> ProducerRole {
        self.0.as_ref().map_or(wanted, |_| ProducerRole::Main)
    }

    #[inline]
    pub fn takes_records(&self) -> bool {
        self.0.as_ref().is_none_or(|it| it.takes_records())
    }

    /// Returns whether a record may be sent in isolation now.
    pub fn takes_suspects<P: Enqueue>(&self, now: Instant, cluster: &ClusterView<P>) -> bool {
        match &self.0 {
            None => !cluster.producers.is_probe_ending(),
            Some(transactions) => transactions.takes_suspects(now),
        }
    }

    /// Refuses a record that the topic is known to refuse, where a broker's refusal would cost a producer.
    #[inline]
    pub fn admit(&self, now: Instant, topic: &mut Topic, record: &Record<'_>) -> Result<(), Offer> {
        if self.is_exactly_once() && record.key.is_none() {
            topic.accept_without_key(now)?;
        }
        Ok(())
    }

    #[inline]
    pub fn on_accepted(
        &mut self,
        now: Instant,
        lane: LaneId,
        record: &Record<'_>,
        by: ProducerRole,
    ) {
        if let Some(transactions) = &mut self.0 {
            transactions.on_accepted(now, lane, record, by == ProducerRole::Probe);
        }
    }

    /// Returns a delivery report as the sink is to read it, or `None` if it no longer matters.
    #[inline]
    pub fn interpret(
        &self,
        mut report: DeliveryReport,
        in_flight: &InFlight,
        topics: &[Topic],
    ) -> Option<DeliveryReport> {
        if !self.is_exactly_once() {
            return Some(report);
        }
        // The producer of an earlier stream is fenced, and the receipts have told its outcome.
        let lane = in_flight.lane_of(report.seq)?;
        if topics[lane.index()].is_probing() {
            report.source = ProducerRole::Probe;
        }
        // The commit could not be checked without an offset.
        if report.outcome == DeliveryOutcome::Delivered && report.offset < 0 {
            report.outcome = UNCONFIRMED;
        }
        Some(report)
    }

    #[inline]
    pub fn on_acknowledged(
        &mut self,
        now: Instant,
        lane: LaneId,
        report: &DeliveryReport,
        reports: &mut Vec<Report>,
    ) {
        match &mut self.0 {
            None => reports.push(Report::Durable(report.seq)),
            Some(transactions) => transactions.on_acknowledged(now, lane, report),
        }
    }

    /// Ends the transaction in which an isolated record has failed. Returns false if there is none.
    pub fn abort_after_suspect<P: Enqueue>(
        &mut self,
        cluster: &mut ClusterView<P>,
        is_refused: bool,
    ) -> bool {
        let Some(transactions) = &mut self.0 else {
            return false;
        };
        cluster.producers.abandon_main();
        if is_refused {
            transactions.on_refused();
            cluster.producers.reset_backoff();
        }
        true
    }

    /// Takes the producer of a new stream, which has fenced all earlier ones.
    pub fn start<P: Enqueue>(
        &mut self,
        now: Instant,
        cluster: &mut ClusterView<P>,
        main: P,
        chain: Chain,
        timeout: Duration,
    ) {
        let transactions =
            Transactions::new(now, chain, timeout, main.largest(), self.0.as_deref());
        self.0 = Some(Box::new(transactions));
        let old = cluster.producers.take_main();
        let end = old.map(|old| KafkaCommand::EndProducer(ProducerRole::Main, old));
        cluster.commands.extend(end);
        cluster.producers.install_main(main);
        cluster.topics.iter_mut().for_each(|it| it.on_fenced(now));
    }

    /// Handles the result of a step of the open transaction.
    pub fn on_step_done<P: Enqueue>(
        &mut self,
        now: Instant,
        cluster: &mut ClusterView<P>,
        result: TransactionEvent<P>,
        reports: &mut Vec<Report>,
    ) {
        let transactions = self.0.as_mut().expect("no transaction was begun");
        match result {
            TransactionEvent::Started(..) => unreachable!("a start is no step"),
            TransactionEvent::Rested => transactions.on_rested(),
            TransactionEvent::Delayed(reason) => cluster.health.on_slow_commit(now, &reason),
            TransactionEvent::Committed(CommitOutcome::Arrived(took)) => {
                let rest = transactions.on_arrived(now, reports);
                cluster.commands.extend(rest.map(KafkaCommand::Transaction));
                cluster.health.on_success();
                if took > SENT_ONCE && !fault!(TrustSlowCommit) {
                    cluster.producers.retire_main();
                }
            }
            TransactionEvent::Committed(CommitOutcome::Failed(reason)) => {
                let cause = transactions.on_failed(now, cluster.producers.main_fatal().as_ref());
                transactions.on_broken(cause.unwrap_or(&reason));
                cluster.producers.abandon_main();
            }
            TransactionEvent::Committed(CommitOutcome::Unchecked(reason)) => {
                transactions.on_broken(&reason);
                cluster.producers.abandon_main();
            }
        }
    }

    /// Issues the open transaction's next step. Returns whether a new producer is to be made, which
    /// is only so if the sink `may_send`: without the lease it could fence that of a successor.
    pub fn poll<P: Enqueue>(
        &mut self,
        cluster: &mut ClusterView<P>,
        may_send: bool,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) -> bool {
        let Some(transactions) = &mut self.0 else {
            return false;
        };
        if cluster.producers.main().is_none() {
            return may_send && transactions.request_producer();
        }
        let step = transactions.next_step(backlog, reports);
        cluster.commands.extend(step.map(KafkaCommand::Transaction));
        false
    }

    /// Returns whether the open transaction has outlasted its timeout.
    pub fn is_overdue(&self, now: Instant) -> bool {
        self.0.as_ref().is_some_and(|it| it.is_overdue(now))
    }

    /// Returns false while a commit of the main producer may still take effect.
    pub fn may_replace_producer(&self) -> bool {
        self.0.as_ref().is_none_or(|it| it.may_abort())
    }

    /// Notes that the main producer has ended. Returns the cause, if its own error would hide that.
    pub fn on_producer_ended(
        &mut self,
        now: Instant,
        fatal: Option<&ProducerFailure>,
    ) -> Option<&'static str> {
        self.0.as_mut()?.on_failed(now, fatal)
    }

    /// Gives back the records of a transaction that has lost its producer. Returns false if there
    /// are no transactions.
    pub fn abort(&mut self, reports: &mut Vec<Report>) -> bool {
        self.0.as_mut().map(|it| it.abort(reports)).is_some()
    }

    pub fn on_new_producer(&mut self, now: Instant) {
        if let Some(transactions) = &mut self.0 {
            transactions.on_new_producer(now);
        }
    }

    pub fn take_notice(&mut self) -> Option<Notice> {
        self.0.as_mut()?.take_notice()
    }
}
