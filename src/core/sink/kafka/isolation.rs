//! Sends a record in isolation, to learn whether a broker refuses this very record.
//!
//! A broker refuses a batch as a whole, so the records of a refused batch are *suspects*. They go one
//! at a time through the *probe* producer, which survives a refusal. Each topic remembers its own
//! probe, in [`super::probe`].
//!
//! # Invariants
//!
//! - Only a record that fails here is reported as refused, and so becomes a dead letter.
//! - The two producers never have records of one topic at the same time, of whatever stream, and the
//!   probe producer has at most one. Otherwise an old record could land behind newer ones.
//!
//! # Example
//!
//! Records 1, 2 and 3 share a batch, and 2 is too large. All three fail and are returned as suspects.
//! Record 1 is probed and is durable, then 2 is refused, then 3 is durable. Other topics use the new
//! main producer meanwhile.

use std::time::Instant;

use super::{
    ClusterView, DeliveryReport, Enqueue, ProducerRole,
    error_code::Code,
    mode::DeliveryMode,
    on_not_enqueued,
    probe::{self, Probe},
};
use crate::core::{
    record::mapper::Record,
    sink::{Class, LaneId, Offer, Report, Retry, Ticket},
};

/// Sends a suspect. `fixed`: the partition that its key or its row determines.
#[cold]
pub(super) fn send<P: Enqueue>(
    now: Instant,
    cluster: &mut ClusterView<P>,
    mode: &DeliveryMode,
    fixed: Option<usize>,
    record: &mut Record<'_>,
    ticket: Ticket<'_>,
) -> Result<(), Offer> {
    let takes_suspects = mode.takes_suspects(now, cluster);
    let topic = &mut cluster.topics[ticket.lane.index()];
    if ticket.is_redelivery && topic.defers(now, fixed) {
        return Err(Offer::Refused(Box::new(probe::deferral())));
    }
    let partition =
        fixed.unwrap_or_else(|| topic.choose_partition(now, cluster.partitioner.linger));
    if !takes_suspects || topic.awaits_raised_limit(now, record, ticket) {
        return Err(Offer::LaneBusy);
    }
    record.partition = Some(partition as i32);
    let carrier = mode.carrier(ProducerRole::Probe);
    let producers = &mut cluster.producers;
    if let Err(code) = producers.enqueue(carrier, 0, record, ticket.giant_payload, ticket.seq) {
        return Err(on_not_enqueued(
            now, topic, producers, carrier, record, code,
        ));
    }
    topic.on_probe_sent(now, partition, record, ticket);
    producers.on_accepted(carrier);
    Ok(())
}

/// Notes that a suspect was delivered. Returns whether that clears the last record of a batch which
/// was refused for its size, so that the batch itself was too large.
#[cold]
pub(super) fn on_delivered<P>(
    cluster: &mut ClusterView<P>,
    lane: LaneId,
    report: &DeliveryReport,
    reports: &mut Vec<Report>,
) -> bool {
    let topic = &mut cluster.topics[lane.index()];
    if topic.end_trial() {
        reports.push(topic.inferred_state(lane));
    }
    topic.clears_oversized_batch(report.seq)
}

/// Returns the verdict on a suspect that has failed: it is refused, or is to be sent again.
pub(super) fn on_failed<P: Enqueue>(
    now: Instant,
    cluster: &mut ClusterView<P>,
    mode: &mut DeliveryMode,
    lane: LaneId,
    report: &DeliveryReport,
    code: Code,
    probe: Option<Probe>,
) -> Report {
    let topic = &mut cluster.topics[lane.index()];
    let fault = probe.and_then(|probe| topic.judge(now, probe, report.partition, code));
    let retry = if mode.abort_after_suspect(cluster, fault.is_some()) {
        Retry::AfterRewind
    } else {
        Retry::First
    };
    match fault {
        Some(fault) => Report::Refused {
            seq: report.seq,
            fault: Box::new(fault),
            partition: Some(report.partition).filter(|partition| *partition >= 0),
        },
        None => Report::Returned {
            seq: report.seq,
            retry,
            isolate: code.class() != Class::Setup,
        },
    }
}

/// Takes back the dead letters that have waited too long for their partitions, as each blocks its topic.
pub(super) fn expire<P: Enqueue>(now: Instant, cluster: &mut ClusterView<P>, mode: &DeliveryMode) {
    let mut is_overdue = false;
    for topic in &mut cluster.topics {
        // Taking one back aborts a transaction, and on a slow link the next one would be as slow.
        is_overdue |= topic.expire_probe(now, cluster.health.is_down())
            && (!mode.is_exactly_once() || topic.has_unavailable_stall(now));
    }
    if is_overdue {
        match mode.carrier(ProducerRole::Probe) {
            ProducerRole::Probe => cluster.producers.probe().purge_queue(),
            ProducerRole::Main => cluster.producers.abandon_main(),
        }
    }
}
