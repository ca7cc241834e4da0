//! What follows when a producer does not take a record, or does not deliver it.
//!
//! | at fault | the producer does not take the record | its batch fails |
//! |---|---|---|
//! | the cluster | All lanes wait. Unless its queue is only full, the main producer ends | The main producer ends, and the record is returned |
//! | the topic | The topic closes | The same, and the topic closes |
//! | a record | The record is refused | The same, and the record is then sent alone, to show whether it is the bad one |
//!
//! A *returned* record is offered to the sink again. A *refused* one becomes a dead letter. If a
//! record fails that was sent alone, [`isolation`] decides between the two.

use std::time::Instant;

use super::{
    ClusterView, DeliveryReport, Enqueue, ProducerRole, TopicState,
    batch_size::BatchSize,
    error_code::{self, Code},
    in_flight::ReportedRecord,
    isolation,
    mode::DeliveryMode,
    probe::Probe,
    producers::Producers,
    topic::Topic,
};
use crate::{
    core::{
        record::mapper::Record,
        sink::{Class, FailedAttempt, Fault, Offer, Report, Retry},
    },
    fault,
};

/// A record whose delivery report does not count as an acknowledgement.
#[derive(Clone, Copy)]
pub(super) struct FailedRecord {
    pub record: ReportedRecord,
    pub delivery: DeliveryReport,
    /// Why it has failed. The report itself shows a success if the record overtook a failed one.
    pub code: Code,
    /// What the topic has noted about the record, if it was sent alone.
    pub probe: Option<Probe>,
}

/// Returns the answer to the offer of a record that a producer has declined with this code.
#[cold]
pub(super) fn on_not_enqueued<P: Enqueue>(
    now: Instant,
    topic: &mut Topic,
    producers: &mut Producers<P>,
    role: ProducerRole,
    record: &Record<'_>,
    code: Code,
) -> Offer {
    // The error will name the topic's size limit, so that has to be current.
    if code.is_size() && topic.settings_mut().await_if_old(now) {
        return Offer::LaneBusy;
    }
    match (code.class(), role) {
        (Class::Setup, _) => {
            Offer::LaneChanged(topic.status_mut().close(now, TopicState::after(code)))
        }
        (Class::Event, _) => {
            let text = if code == Code::MessageSizeTooLarge {
                let largest = producers.max_record_size(role);
                error_code::over_client_limit(record.size(), largest, topic.settings().limit())
            } else {
                code.explain(None)
            };
            Offer::Refused(Box::new(Fault::event(code.name(), text)))
        }
        // The probe producer recovers or is replaced, and the main one goes on meanwhile.
        (Class::Transient, ProducerRole::Probe) => Offer::LaneBusy,
        (Class::Transient, ProducerRole::Main) => {
            if code != Code::QueueFull {
                producers.abandon_main();
            }
            Offer::SinkFull
        }
    }
}

/// Reports a record that was not delivered as returned or as refused.
#[cold]
pub(super) fn on_failed<P: Enqueue>(
    now: Instant,
    cluster: &mut ClusterView<P>,
    mode: &mut DeliveryMode,
    batch_size: &mut BatchSize,
    failed: FailedRecord,
    reports: &mut Vec<Report>,
) {
    if plant_false_success(failed, reports) {
        return;
    }
    if let Some(retry) = retry_if_dropped_on_purpose(&cluster.producers, failed) {
        return reports.push(Report::Returned {
            seq: failed.delivery.seq,
            retry,
            isolate: false,
        });
    }
    report_attempt(now, cluster, mode, failed, reports);
    match failed.delivery.source {
        ProducerRole::Main if plants_forgotten_record(failed) => {}
        ProducerRole::Main => reports.push(on_failed_batch(now, cluster, batch_size, failed)),
        ProducerRole::Probe => reports.push(isolation::on_failed(now, cluster, mode, failed)),
    }
}

/// Returns when a record is offered again that the sink itself has purged, for a new stream or for a
/// planned change of the producer. Such a record is no reason to end a producer.
fn retry_if_dropped_on_purpose<P: Enqueue>(
    producers: &Producers<P>,
    failed: FailedRecord,
) -> Option<Retry> {
    if failed.record.is_of_earlier_stream {
        return Some(Retry::First);
    }
    let is_purged = failed.code == Code::PurgeQueue && failed.delivery.source == ProducerRole::Main;
    (is_purged && producers.is_retiring()).then_some(Retry::AfterRewind)
}

/// Reports the failure for the log and the metrics, and applies what it shows about the topic.
fn report_attempt<P: Enqueue>(
    now: Instant,
    cluster: &mut ClusterView<P>,
    mode: &DeliveryMode,
    failed: FailedRecord,
    reports: &mut Vec<Report>,
) {
    let code = failed.code;
    let lane = failed.record.lane;
    reports.push(Report::Failed(Box::new(FailedAttempt {
        seq: failed.delivery.seq,
        code: P::code_name(code),
        is_outage: code.is_uncertain(),
        may_have_arrived: code.is_uncertain() && !mode.is_exactly_once(),
    })));
    let topic = &mut cluster.topics[lane.index()];
    let status = topic.status_mut();
    // A transaction with a denied topic fails without naming it, so each topic is asked about again.
    let is_unexplained =
        mode.is_exactly_once() && code.class() == Class::Transient && status.is_open();
    if code.class() == Class::Setup || is_unexplained {
        status.close(now, TopicState::after(code));
        reports.push(status.inferred_report(lane));
    }
    if code == Code::InvalidTimestamp {
        topic.settings_mut().distrust_times();
    }
}

/// Ends the main producer, and returns a record of the batch that has failed.
fn on_failed_batch<P: Enqueue>(
    now: Instant,
    cluster: &mut ClusterView<P>,
    batch_size: &mut BatchSize,
    failed: FailedRecord,
) -> Report {
    let seq = failed.delivery.seq;
    if failed.code.is_size() {
        let topic = &mut cluster.topics[failed.record.lane.index()];
        topic.settings_mut().want_if_old(now);
        topic.probing_mut().on_oversized_batch(seq);
        batch_size.on_oversized_record();
    }
    cluster.producers.abandon_main();
    Report::Returned {
        seq,
        retry: Retry::AfterRewind,
        // The fault may be that of another record of its batch.
        isolate: failed.code.class() == Class::Event,
    }
}

/// A planted fault, which the simulator must find: the failed record counts as durable.
fn plant_false_success(failed: FailedRecord, reports: &mut Vec<Report>) -> bool {
    if fault!(DropOutcome) {
        reports.push(Report::Durable(failed.delivery.seq));
    }
    fault!(DropOutcome)
}

/// A planted fault, which the simulator must find: the failed record is never sent again.
fn plants_forgotten_record(failed: FailedRecord) -> bool {
    fault!(ForgetFailed) && failed.code.class() != Class::Event
}
