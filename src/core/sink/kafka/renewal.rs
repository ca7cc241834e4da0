//! Ends producers and orders the next ones: after a failure, for smaller batches, for a topic that
//! is gone or was created again, or for a [`pool`] of another size. A producer's settings are fixed, so each
//! such change needs a new one. After a failure it is a single producer, which needs the fewest
//! connections. A pool of the earlier size succeeds it as soon as that is proved.
//!
//! # Invariant
//!
//! At most one main producer takes records. The next one begins only after the last one has reported
//! every record, and the sink accepts no record in between. All unacknowledged rows are then sent
//! again in their order, so no record passes a failed one.

use std::time::{Duration, Instant};

use tracing::{debug, info, warn};

use super::{
    ClientReport, ClusterView, Enqueue, KafkaCommand, KafkaSinkSettings, ProducerFailure,
    ProducerRole, TopicMetadata,
    batch_size::BatchSize,
    candidates::{self, CandidateOrder, Trial},
    health::ClusterTrouble,
    mode::DeliveryMode,
    pool,
    pool_size::{PoolSize, Reason},
    shut_out::ShutOut,
    stalls::{are_stalls_only_queues, has_unavailable_partition},
    topic::Topic,
};
use crate::{
    core::sink::{LaneId, Report},
    fault,
};

/// How often the topics' settings are fetched again, which an operator may have changed.
pub(super) const SETTINGS_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct ProducerRenewal {
    batch_size: BatchSize,
    pool_size: PoolSize,
    shut_out: ShutOut,
    trial: Option<Trial>,
    /// When the settings of all topics were last requested.
    settings_requested_at: Instant,
    /// Failures of the main producer that the metrics have not counted yet.
    restarts: u64,
}

impl ProducerRenewal {
    pub fn new(now: Instant, settings: &KafkaSinkSettings) -> Self {
        ProducerRenewal {
            batch_size: BatchSize::new(settings.batch_size),
            pool_size: PoolSize::new(now, settings.max_producers),
            shut_out: ShutOut::default(),
            trial: None,
            settings_requested_at: now,
            restarts: 0,
        }
    }

    /// Returns the observer of refused batches, which decides on smaller ones.
    pub fn batch_size(&mut self) -> &mut BatchSize {
        &mut self.batch_size
    }

    /// Notes how long a record of a batch has waited for its acknowledgement, which decides
    /// on the size of the pool.
    #[inline]
    pub fn record_latency(&mut self, waited: Duration, bytes: u32) {
        self.pool_size.record_latency(waited, bytes);
    }

    pub fn on_backlog(&mut self) {
        self.pool_size.on_backlog();
    }

    pub fn take_restarts(&mut self) -> u64 {
        std::mem::take(&mut self.restarts)
    }

    pub fn on_client_report<P: Enqueue>(
        &mut self,
        now: Instant,
        cluster: &mut ClusterView<P>,
        report: ClientReport,
    ) {
        let health = &mut cluster.health;
        match report {
            ClientReport::Error(ProducerRole::Main) => {
                let Some(failure) = cluster.producers.main().and_then(P::failure) else {
                    return;
                };
                let reason = failure.reason;
                if failure.by_record {
                    info!(reason, "the producer failed; creating a new one");
                } else {
                    health.on_trouble(now, ClusterTrouble::ProducerEnded, &reason);
                }
                cluster.producers.abandon_main();
            }
            ClientReport::Error(ProducerRole::Probe) => {
                if let Some(ProducerFailure { reason, .. }) = cluster.producers.probe().failure() {
                    debug!(reason, "the probe producer failed");
                    self.replace_probe(cluster);
                }
            }
            ClientReport::Down(reason) => health.on_trouble(now, ClusterTrouble::Down, &reason),
            ClientReport::Refused(reason) => {
                health.on_trouble(now, ClusterTrouble::Refused, &reason)
            }
            ClientReport::Throttled { broker, pause } => health.on_throttled(now, &broker, pause),
        }
    }

    /// Replaces both producers. A refused login alone replaces none: a new client would be refused
    /// too, and one broker's refusal would disturb the records of the others.
    pub fn on_new_credentials<P: Enqueue>(&mut self, cluster: &mut ClusterView<P>) {
        info!("files named in the kafka settings have changed; creating new clients");
        cluster.producers.abandon_main();
        self.replace_probe(cluster);
    }

    /// Replaces both producers if an answer shows that a topic was created again, or is missing while they have its records.
    /// Those records have the partition numbers of the former topic.
    ///
    /// librdkafka ignores a leader whose epoch is lower than the one it knows, and a new topic begins at epoch 0. So a
    /// producer could send to the old leaders for ever: <https://github.com/confluentinc/librdkafka/issues/4898>.
    pub fn on_topic_answers<P: Enqueue>(
        &mut self,
        cluster: &mut ClusterView<P>,
        answers: &[(LaneId, Option<TopicMetadata>)],
    ) {
        let mut is_outdated = false;
        for (lane, answer) in answers {
            let topic = &mut cluster.topics[lane.index()];
            let Some(answer) = answer else {
                continue;
            };
            if answer.id.as_deref().is_some_and(|id| topic.replace_id(id)) {
                warn!(
                    topic = %topic.name(),
                    "the topic was deleted and created again, so it lacks the earlier events; creating new producers"
                );
                is_outdated = true;
            } else if topic.status().is_withdrawn_by(answer) && topic.has_records() {
                info!(topic = %topic.name(), "a broker lacks the topic; creating new producers");
                is_outdated = true;
            }
        }
        if is_outdated {
            cluster.producers.abandon_main();
            self.replace_probe(cluster);
            // Topics are often created again together. Found one by one, each would replace the producers.
            for topic in &mut cluster.topics {
                topic.status_mut().doubt();
            }
        }
    }

    pub fn on_new_stream(&mut self) {
        self.batch_size.on_new_stream();
        // A proof that was not taken while there was no stream may be very old.
        self.outdate_trial();
    }

    fn outdate_trial(&mut self) {
        if let Some(trial) = &mut self.trial {
            trial.is_outdated = true;
        }
    }

    /// Takes the main producer that was ordered. `rows` are open, and are now sent again.
    pub fn install_main<P: Enqueue>(&mut self, cluster: &mut ClusterView<P>, main: P, rows: usize) {
        if cluster.health.trouble().is_none() && !cluster.producers.is_retiring() {
            info!(
                rows,
                "new producer; rows without an acknowledgement are sent again"
            );
        } else {
            debug!(rows, "new producer");
        }
        cluster.producers.install_main(main);
        self.outdate_trial();
        self.batch_size.on_new_producer();
        cluster.topics.iter_mut().for_each(Topic::on_new_producer);
    }

    /// Ends the main producer if smaller batches are needed, and replaces those that have ended.
    pub fn poll<P: Enqueue>(
        &mut self,
        now: Instant,
        cluster: &mut ClusterView<P>,
        mode: &mut DeliveryMode,
        reports: &mut Vec<Report>,
    ) {
        if !mode.may_replace_producer() {
            return;
        }
        if self.batch_size.has_many_oversized()
            && cluster.producers.is_drained()
            && self.halve_batches(&cluster.topics)
        {
            for topic in &mut cluster.topics {
                topic.probing_mut().forget_oversized();
            }
            reports.push(Report::ClearIsolation);
        }
        let is_ready = cluster.producers.main().is_some() && mode.takes_records();
        if is_ready && self.batch_size.take_too_large() && self.halve_batches(&cluster.topics) {
            cluster.producers.abandon_main();
        }
        if let Some(old) = cluster.producers.take_replaced_probe() {
            cluster
                .commands
                .push(KafkaCommand::EndProducer(ProducerRole::Probe, old));
        }
        let Some(old) = cluster.producers.take_drained() else {
            return;
        };
        let failure = old.failure();
        let cause = mode.on_producer_ended(now, failure.as_ref());
        // A record's failure may have ended it before its own error was reported.
        if let Some(ProducerFailure { reason, .. }) = failure.filter(|it| !it.by_record) {
            let reason = cause.unwrap_or(&reason);
            cluster
                .health
                .on_trouble(now, ClusterTrouble::ProducerEnded, reason);
        }
        self.restarts += u64::from(!cluster.producers.is_retiring());
        cluster
            .commands
            .push(KafkaCommand::EndProducer(ProducerRole::Main, old));
        if let Some((successor, size)) = cluster.producers.take_successor() {
            // A failure during the drain ends the retirement.
            if cluster.producers.is_retiring() {
                self.pool_size.set(size);
                return cluster.commands.push(KafkaCommand::Promote(successor));
            }
            let end = KafkaCommand::EndProducer(ProducerRole::Main, successor);
            cluster.commands.push(end);
        }
        self.on_missing(cluster, mode, ProducerRole::Main, reports);
    }

    /// Orders a producer that has ended or could not be made. A transactional one is ordered later,
    /// by [`DeliveryMode::poll`].
    pub fn on_missing<P: Enqueue>(
        &mut self,
        cluster: &mut ClusterView<P>,
        mode: &mut DeliveryMode,
        role: ProducerRole,
        reports: &mut Vec<Report>,
    ) {
        if role == ProducerRole::Probe || !mode.abort(reports) {
            self.order(cluster, role);
        }
    }

    pub fn order<P: Enqueue>(&mut self, cluster: &mut ClusterView<P>, role: ProducerRole) {
        if role == ProducerRole::Main {
            self.pool_size.fall_back();
        }
        cluster.commands.push(KafkaCommand::MakeProducer {
            source: role,
            after: cluster.random.up_to(cluster.producers.next_backoff()),
            batch_size: self.batch_size.reduced(),
        });
    }

    pub fn tick<P: Enqueue>(
        &mut self,
        now: Instant,
        cluster: &mut ClusterView<P>,
        mode: &DeliveryMode,
    ) {
        if now.saturating_duration_since(self.settings_requested_at) >= SETTINGS_INTERVAL {
            self.settings_requested_at = now;
            for topic in &mut cluster.topics {
                topic.settings_mut().want();
            }
            // The topic that refused larger batches may take them by now.
            self.batch_size.reset();
        }
        if !mode.is_exactly_once() {
            self.give_up_pool_if_shut_out(now, cluster);
            self.resize_pool(now, cluster);
        } else if mode.is_overdue(now) {
            cluster.producers.abandon_main();
        }
    }

    /// This pool is retired before it has a successor, which needs the connections that it frees.
    fn give_up_pool_if_shut_out<P: Enqueue>(&mut self, now: Instant, cluster: &mut ClusterView<P>) {
        let (pool, size) = (cluster.producers.main(), self.pool_size.get());
        let leader = self.shut_out.observe(now, pool, size, &cluster.topics);
        if let Some(leader) = leader.filter(|_| !fault!(KeepPool)) {
            let minutes = self.pool_size.on_shut_out(now).as_secs() / 60;
            warn!(
                "only some of {size} producers can connect to broker {leader}; returning to one producer for {minutes} minutes. \
                 If the broker limits connections, raise that limit, or lower `kafka.max_producers`"
            );
            cluster.producers.retire_main();
        }
    }

    /// Orders the candidates for a pool of a better size.
    fn resize_pool<P: Enqueue>(&mut self, now: Instant, cluster: &mut ClusterView<P>) {
        let topics = &cluster.topics;
        let partitions = || pool::most_of_one_leader(topics.iter().flat_map(Topic::leaders));
        let size = self.pool_size.get();
        let is_free = |reason| self.trial.is_none() && may_replace(now, cluster, size, reason);
        let Some((pool_size, reason)) = self.pool_size.adjust(now, partitions, is_free) else {
            return;
        };
        let batch_size = self.batch_size.reduced();
        let partitions = candidates::one_of_each_leader(topics);
        self.trial = Some(Trial {
            pool_size,
            batch_size,
            topics: partitions.iter().map(|(topic, _)| topic.clone()).collect(),
            reason,
            is_outdated: false,
        });
        let order = CandidateOrder {
            pool_size,
            batch_size,
            partitions,
        };
        cluster.commands.push(KafkaCommand::MakeCandidates(order));
    }

    /// Retires the main producer for candidates that are proved, and still fit.
    pub fn on_candidates<P: Enqueue>(
        &mut self,
        now: Instant,
        cluster: &mut ClusterView<P>,
        proved: anyhow::Result<P>,
    ) {
        let trial = self.trial.take().expect("no candidates were ordered");
        let producers = trial.pool_size;
        let pool = match proved {
            Ok(pool) => pool,
            Err(error) => {
                // The next proof leaves out a topic that is gone.
                let asked = |topic: &&mut Topic| trial.topics.iter().any(|it| it == topic.name());
                let asked = cluster.topics.iter_mut().filter(asked);
                asked.for_each(|topic| topic.status_mut().doubt());
                let pause_s = self.pool_size.on_failed_proof(now).as_secs();
                return warn!(
                    producers,
                    pause_s,
                    "new producers cannot reach every leader, so the present ones stay: {error:#}"
                );
            }
        };
        let fits = !trial.is_outdated && trial.batch_size == self.batch_size.reduced();
        if !(fits && may_replace(now, cluster, self.pool_size.get(), trial.reason)) {
            return cluster
                .commands
                .push(KafkaCommand::EndProducer(ProducerRole::Main, pool));
        }
        let (change, waited) = match trial.reason {
            Reason::Slow(waited) => (
                "records wait for the brokers; dividing the partitions among several producers",
                Some(waited),
            ),
            Reason::Crowded(waited) => (
                "the brokers are busy; returning to one producer",
                Some(waited),
            ),
            Reason::Restore => ("returning to the earlier number of producers", None),
        };
        let mean_wait_ms = waited.map(|waited| waited.as_millis());
        info!(producers, mean_wait_ms, "{change}");
        self.pool_size.on_proved(now, producers);
        cluster.producers.retire_for(pool, producers);
    }

    pub fn halve_batches(&mut self, topics: &[Topic]) -> bool {
        let limits = topics.iter().map(|topic| topic.settings().limit());
        let smallest = limits.filter_map(|limit| limit.bytes()).min();
        self.batch_size.halve(smallest)
    }

    fn replace_probe<P: Enqueue>(&mut self, cluster: &mut ClusterView<P>) {
        if cluster.producers.request_probe() {
            self.order(cluster, ProducerRole::Probe);
        }
    }
}

/// All topics wait for a replacement, so none begins while a broker may not answer.
fn may_replace<P: Enqueue>(
    now: Instant,
    cluster: &ClusterView<P>,
    pool_size: usize,
    reason: Reason,
) -> bool {
    let mut topics = cluster.topics.iter();
    let can_drain = match reason {
        // With thousands of partitions, one round of a single producer lasts as long as a stall.
        Reason::Slow(_) if pool_size == 1 => are_stalls_only_queues(now, &cluster.topics),
        Reason::Slow(_) | Reason::Crowded(_) => {
            topics.all(|topic| topic.stalled_partition(now).is_none())
        }
        // The partitions of an overloaded producer stall while they wait for its connection. So only a
        // stall with a known cause counts.
        Reason::Restore => !topics.any(|topic| has_unavailable_partition(now, topic)),
    };
    can_drain && cluster.producers.main().is_some() && cluster.health.trouble().is_none()
}
