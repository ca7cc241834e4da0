//! Proves that each member of a new pool can reach each leader. The call blocks.
//!
//! The proof is an ordinary request for a partition's watermarks. An administrative one would flood a broker that refuses
//! connections. It does not prove that a member has got a producer id.

use std::{thread, time::Duration};

use anyhow::{anyhow, bail};
use rdkafka::producer::Producer as _;

use super::producer::Producer;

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
                        let cause = client.context().errors().candidate_failure();
                        let cause = cause.unwrap_or_else(|| error.to_string());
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
