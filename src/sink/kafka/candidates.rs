//! Proves that each member of a new pool can reach each leader. The call blocks.
//!
//! The proof is an ordinary request for a partition's watermarks. An administrative one would flood a broker that refuses
//! connections. It does not prove that a member has got a producer id.

use std::{thread, time::Duration};

use anyhow::{anyhow, bail};
use rdkafka::{error::KafkaError, producer::Producer as _, types::RDKafkaErrorCode as Code};

use super::{client_errors::ErrorListener, producer::Producer};
use crate::kafka::{describe, from_advertised};

const PROOF_WITHIN: Duration = Duration::from_secs(10);

/// `partitions` has one of each leader. The error says why a member has failed.
pub fn prove(members: &[Producer], partitions: &[(String, i32)]) -> anyhow::Result<()> {
    // All connect at once, because a login at a distant broker takes several round trips.
    thread::scope(|scope| {
        let mut proofs = Vec::new();
        for client in members.iter().map(Producer::client) {
            for (topic, partition) in partitions {
                let prove = move || {
                    let fetched = client
                        .client()
                        .fetch_watermarks(topic, *partition, PROOF_WITHIN);
                    fetched.map(drop).map_err(|error| {
                        let cause = explain(&error, client.context().errors());
                        anyhow!("partition {partition} of topic {topic}: {cause}")
                    })
                };
                let thread = thread::Builder::new().name("kafka-proof".into());
                proofs.push(thread.spawn_scoped(scope, prove)?);
            }
        }
        let mut results = proofs.into_iter().map(|proof| proof.join());
        results.try_for_each(|result| result.unwrap_or_else(|_| bail!("internal error")))
    })?;
    match members.iter().find_map(Producer::fatal_error) {
        Some((_, reason)) => bail!(reason),
        None => Ok(()),
    }
}

/// Lets each member fetch the leaders of all `topics` in one request. That goes to the leader of the partition that all have
/// just `proved`. A member that fails asks by itself later, once for each topic's first record.
///
/// A topic may grow before the pool takes over. A member then refuses a record for a new partition, which has all producers
/// ask again while that record and the later ones wait.
pub fn look_up_leaders(members: &[Producer], proved: &(String, i32), topics: &[String]) {
    let Some(leader) = members.first().and_then(|first| leader_of(first, proved)) else {
        return;
    };
    let names: &[&str] = &Vec::from_iter(topics.iter().map(String::as_str));
    thread::scope(|scope| {
        for producer in members.iter().map(Producer::client) {
            let look_up = move || {
                let _ = describe(producer.client(), leader, names, false, PROOF_WITHIN);
            };
            let thread = thread::Builder::new().name("kafka-proof".into());
            let _ = thread.spawn_scoped(scope, look_up);
        }
    });
}

/// Asks for the id of the broker that leads this partition.
fn leader_of(member: &Producer, (topic, partition): &(String, i32)) -> Option<i32> {
    let answer = from_advertised(member.client().client(), Some(topic), PROOF_WITHIN).ok()?;
    let mut partitions = answer.topics().first()?.partitions().iter();
    let leader = partitions.find(|it| it.id() == *partition)?.leader();
    (leader >= 0).then_some(leader)
}

/// Returns the cause of a failed request, with advice if a limit on connections can be that cause.
fn explain(error: &KafkaError, listener: &ErrorListener) -> String {
    let cause = listener.candidate_failure();
    let cause = cause.unwrap_or_else(|| error.to_string());
    let has_no_answer = matches!(
        error.rdkafka_error_code(),
        Some(Code::OperationTimedOut | Code::BrokerTransportFailure | Code::AllBrokersDown)
    );
    if has_no_answer && !listener.is_candidate_refused() {
        format!(
            "{cause}. If a broker limits connections, raise that limit, or lower `kafka.max_producers`"
        )
    } else {
        cause
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::core::sink::kafka::ProducerRole;

    #[test]
    fn a_limit_on_connections_is_not_blamed_for_a_missing_topic_or_a_refused_login() {
        let listener = ErrorListener::new(Arc::default());
        listener.mute_until_promoted();
        let blames_limit =
            |code| explain(&KafkaError::MetadataFetch(code), &listener).contains("limit");
        assert!(blames_limit(Code::OperationTimedOut));
        assert!(!blames_limit(Code::UnknownPartition));
        let refusal = KafkaError::Global(Code::Authentication);
        listener.on_error(ProducerRole::Main, refusal, "wrong password");
        assert!(!blames_limit(Code::OperationTimedOut));
    }
}
