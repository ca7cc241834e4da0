//! What exactly-once delivery adds to the sink. With the default, at-least-once delivery, there are no
//! transactions, and a healthy row passes none of this.
//!
//! With exactly-once delivery there is a single producer, which has [`Transactions`]. It also carries
//! the *suspects*, the records that are sent alone to show whether a broker refuses them. So each
//! refusal ends it. Each transaction also writes a *receipt*, a record that names its rows.
//!
//! # Invariant
//!
//! With exactly-once delivery an acknowledgement makes no row durable. Only a commit that has passed
//! its check does. If the producer ends earlier, all records of its transaction are sent again.

use std::time::{Duration, Instant};

use super::{
    ClusterView, DeliveryOutcome, DeliveryReport, Enqueue, KafkaCommand, ProducerFailure,
    ProducerRole, UNCONFIRMED,
    error_code::Code,
    in_flight::InFlight,
    topic::Topic,
    transaction::{CommitOutcome, SENT_ONCE, TransactionEvent, Transactions},
};
use crate::{
    core::{
        receipt::Chain,
        record::mapper::Record,
        sink::{Backlog, Fault, LaneId, Notice, Offer, Report},
    },
    fault,
};

/// The mode has transactions from the first [`TransactionEvent::Started`] on.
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

    /// Adds an accepted record to the open transaction, if there are transactions.
    #[inline]
    pub fn add_to_transaction(
        &mut self,
        now: Instant,
        lane: LaneId,
        record: &Record<'_>,
        role: ProducerRole,
    ) {
        if let Some(transactions) = &mut self.0 {
            transactions.on_accepted(now, lane, record, role == ProducerRole::Probe);
        }
    }

    /// Keeps an acknowledged record in the open transaction, whose commit makes its row durable.
    #[inline]
    pub fn hold_until_commit(&mut self, now: Instant, lane: LaneId, delivery: &DeliveryReport) {
        let transactions = self.0.as_mut().expect("no transaction was begun");
        transactions.on_acknowledged(now, lane, delivery);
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
        let transactions = Transactions::new(
            now,
            chain,
            timeout,
            main.max_record_size(),
            self.0.as_deref(),
        );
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
                let cause = transactions.on_failed(now, cluster.producers.main_failure().as_ref());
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
        failure: Option<&ProducerFailure>,
    ) -> Option<&'static str> {
        self.0.as_mut()?.on_failed(now, failure)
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

/// Refuses a record without a key, if its topic is compacted and so would refuse it. A broker's
/// refusal would cost the transactional producer.
///
/// A broker must have refused such a record before, and the settings must be fresh. Either alone would
/// be a guess: the refusal may have had another cause, and an operator may have changed the topic.
#[inline]
pub(super) fn refuse_keyless_if_compacted(
    now: Instant,
    topic: &mut Topic,
    record: &Record<'_>,
) -> Result<(), Offer> {
    let would_be_refused = record.key.is_none()
        && topic.status().is_open()
        && topic.probing().has_refused_keyless()
        && topic.settings().is_compacted();
    if !would_be_refused {
        return Ok(());
    }
    if !fault!(RefuseByOldSettings) && topic.settings_mut().await_if_old(now) {
        return Err(Offer::LaneBusy);
    }
    let code = Code::InvalidRecord;
    let fault = Fault::event(code.name(), code.explain(None));
    Err(Offer::Refused(Box::new(fault)))
}

/// Returns a transactional producer's delivery report as the sink is to read it, or `None` if the
/// report does not matter any more.
#[inline]
pub(super) fn read_in_transaction(
    mut delivery: DeliveryReport,
    in_flight: &InFlight,
    topics: &[Topic],
) -> Option<DeliveryReport> {
    // The producer of an earlier stream is fenced, and the receipts have shown what it committed.
    let lane = in_flight.lane_of(delivery.seq)?;
    if topics[lane.index()].probing().is_busy() {
        delivery.source = ProducerRole::Probe;
    }
    // The commit could not be checked without an offset.
    if delivery.outcome == DeliveryOutcome::Delivered && delivery.offset < 0 {
        delivery.outcome = UNCONFIRMED;
    }
    Some(delivery)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{
        record::headers::Headers,
        sink::kafka::{TopicMetadata, TopicState, topic_settings::TopicSettings},
    };

    fn record<'a>(key: Option<&'a [u8]>, headers: &'a mut Headers) -> Record<'a> {
        Record {
            topic: "t",
            key,
            headers,
            timestamp: 1,
            partition: None,
            payload: None,
        }
    }

    fn answer_settings(topic: &mut Topic, now: Instant, is_compacted: bool) {
        assert!(topic.settings_mut().begin_request(), "none are wanted");
        let settings = TopicSettings {
            is_compacted,
            ..TopicSettings::with_limit(1000)
        };
        topic.settings_mut().on_answer(now, settings);
    }

    #[test]
    fn a_record_without_a_key_is_refused_only_after_a_refusal_and_by_fresh_settings() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let check = |topic: &mut Topic, second, key| {
            refuse_keyless_if_compacted(at(second), topic, &record(key, &mut Headers::default()))
        };
        let topic = &mut Topic::new("t");
        topic.on_metadata(at(0), Some(TopicMetadata::new(TopicState::Open, 1)));
        answer_settings(topic, at(0), true);
        assert_eq!(check(topic, 0, None), Ok(()), "no broker has refused one");

        let probing = topic.probing_mut();
        probing.begin(at(0), &record(None, &mut Headers::default()), false);
        let probe = probing.finish(false).unwrap();
        probing.on_refused(at(0), probe, Code::InvalidRecord);
        assert!(matches!(check(topic, 0, None), Err(Offer::Refused(_))));
        assert_eq!(check(topic, 0, Some(b"k")), Ok(()));

        assert_eq!(check(topic, 10, None), Err(Offer::LaneBusy));
        answer_settings(topic, at(10), true);
        assert!(matches!(check(topic, 10, None), Err(Offer::Refused(_))));

        assert_eq!(check(topic, 20, None), Err(Offer::LaneBusy));
        answer_settings(topic, at(20), false);
        assert_eq!(check(topic, 20, None), Ok(()));
    }
}
