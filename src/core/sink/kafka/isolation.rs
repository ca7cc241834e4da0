//! Sends a record in isolation, to show whether a broker refuses this very record.
//!
//! A broker refuses a batch as a whole, so the records of a refused batch are *suspects*. Each is
//! *isolated*: it goes alone through the *probe producer*, which survives a refusal. Such a record is a
//! *probe*, and each topic remembers its own in [`super::probe`].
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
    ClusterView, Enqueue, ProducerRole,
    batch_size::BatchSize,
    error_code::Code,
    failure::{FailedRecord, on_not_enqueued},
    mode::DeliveryMode,
    probe, stalls,
    topic::Topic,
};
use crate::{
    core::{
        ledger::Seq,
        record::mapper::Record,
        sink::{Class, Fault, LaneId, Offer, Report, Retry, Ticket},
    },
    fault,
};

/// Sends a suspect, or returns the answer that tells the dispatcher why it was not sent.
#[cold]
pub(super) fn send<P: Enqueue>(
    now: Instant,
    cluster: &mut ClusterView<P>,
    mode: &mut DeliveryMode,
    record: &mut Record<'_>,
    ticket: Ticket<'_>,
) -> Result<(), Offer> {
    let takes_suspects = mode.takes_suspects(now, cluster);
    let topic = &mut cluster.topics[ticket.lane.index()];
    let fixed = topic.partition_of(cluster.partitioner, record.key, record.partition);
    let is_unavailable = |partition| topic.probing().is_unavailable(now, partition);
    if ticket.is_redelivery && fixed.is_some_and(is_unavailable) {
        return Err(Offer::Refused(Box::new(probe::deferral())));
    }
    let partition =
        fixed.unwrap_or_else(|| topic.choose_any_partition(now, cluster.partitioner.linger));
    if !takes_suspects {
        return Err(Offer::LaneBusy);
    }
    if ticket.is_redelivery {
        topic.wait_if_limit_may_have_risen(now, record)?;
    }
    record.partition = Some(partition as i32);
    let carrier = mode.carrier(ProducerRole::Probe);
    let producers = &mut cluster.producers;
    producers
        .enqueue(carrier, 0, record, ticket.giant_payload, ticket.seq)
        .map_err(|code| on_not_enqueued(now, topic, producers, carrier, record, code))?;
    topic.on_probe_sent(now, partition, record, ticket);
    producers.on_accepted(carrier);
    mode.add_to_transaction(now, ticket.lane, record, ProducerRole::Probe);
    Ok(())
}

/// Notes that a suspect was acknowledged. If it is the last record of a batch that was refused for its
/// size, then no record was too large but the batch itself, so batches must become smaller.
#[cold]
pub(super) fn on_acknowledged(
    topic: &mut Topic,
    lane: LaneId,
    seq: Seq,
    batch_size: &mut BatchSize,
    reports: &mut Vec<Report>,
) {
    if topic.status_mut().end_trial() {
        reports.push(topic.status().inferred_report(lane));
    }
    if topic.probing_mut().clears_oversized_batch(seq) {
        batch_size.on_batch_cleared();
    }
}

/// Returns the verdict on a suspect that has failed: it is refused, or is to be sent again.
pub(super) fn on_failed<P: Enqueue>(
    now: Instant,
    cluster: &mut ClusterView<P>,
    mode: &mut DeliveryMode,
    failed: FailedRecord,
) -> Report {
    let fault = judge(now, &mut cluster.topics[failed.record.lane.index()], failed);
    let retry = if mode.abort_after_suspect(cluster, fault.is_some()) {
        Retry::AfterRewind
    } else {
        Retry::First
    };
    let seq = failed.delivery.seq;
    match fault {
        Some(fault) => Report::Refused {
            seq,
            fault: Box::new(fault),
            partition: Some(failed.delivery.partition).filter(|partition| *partition >= 0),
        },
        None => Report::Returned {
            seq,
            retry,
            isolate: failed.code.class() != Class::Setup,
        },
    }
}

/// Returns the fault with which a failed probe is refused, or `None` if it is to be sent again.
fn judge(now: Instant, topic: &mut Topic, failed: FailedRecord) -> Option<Fault> {
    let probe = failed.probe?;
    let code = failed.code;
    let probing = topic.probing_mut();
    if code == Code::PurgeQueue && probing.on_purged(now, probe, failed.delivery.partition) {
        return Some(probe::deferral());
    }
    if code.class() != Class::Event {
        return None;
    }
    probing.on_refused(now, probe, code);
    Some(probe.fault(code, topic.settings().limit()))
}

/// Takes back the dead letters that have waited too long for their partitions, as each blocks its topic.
pub(super) fn expire<P: Enqueue>(now: Instant, cluster: &mut ClusterView<P>, mode: &DeliveryMode) {
    let mut is_overdue = false;
    for topic in &mut cluster.topics {
        // Taking one back aborts a transaction, and on a slow link the next one would be as slow.
        is_overdue |= topic.probing_mut().expire(now, cluster.health.is_down())
            && (!mode.is_exactly_once()
                || stalls::has_unavailable_partition(now, topic)
                || fault!(DeferWhenSlow));
    }
    if is_overdue {
        match mode.carrier(ProducerRole::Probe) {
            ProducerRole::Probe => cluster.producers.probe().purge_queue(),
            ProducerRole::Main => cluster.producers.abandon_main(),
        }
    }
}
