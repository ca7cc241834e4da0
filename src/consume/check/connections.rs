//! Compares the connections that a configuration with consumers can open with the limits of server and role.

use tokio_postgres::Client;

use crate::{
    base::finding::Findings,
    config::{self, Config},
    consume::store::{pool::pool_size, statement::statement},
};

const ID: &str = "consumer.connections";

/// The most SQL connections of `walpost run`.
const OF_PUBLISHER: usize = 5;

/// A queue has one each for its worker, the poll, maintenance, its lock, and a new subscription.
const OF_QUEUE: usize = 5;

pub async fn check(config: &Config, client: &Client, role: &str, findings: &mut Findings) {
    let (of_server, of_role) = match read_limits(client).await {
        Ok(limits) => limits,
        Err(error) => return findings.unread(ID, role, "the limits on connections", &error),
    };
    let mut most: usize = config.consumer.iter().map(most_connections).sum();
    if !config.outbox.is_empty() {
        most += OF_PUBLISHER;
    }
    let need = format!("one instance of this configuration can open {most} connections");
    if let Some(limit) = of_role.filter(|limit| most > *limit as usize) {
        let message = format!("{need}, but role {role} may open only {limit} to this database");
        let fix =
            "lower consumer.workers, or raise the CONNECTION LIMIT of the role or the database";
        findings.warn(ID, role, message, fix);
    } else if 2 * most > of_server as usize {
        let message = format!("{need}, more than half of max_connections = {of_server}");
        let fix = "lower consumer.workers, or raise max_connections, so that the application keeps enough";
        findings.warn(ID, role, message, fix);
    } else {
        findings.pass(
            ID,
            role,
            format!("{need}, of max_connections = {of_server}"),
        );
    }
}

async fn read_limits(client: &Client) -> anyhow::Result<(i32, Option<i32>)> {
    let row = statement!("check/connection_limits")
        .query_one(client)
        .await?;
    Ok((row.try_get("of_server")?, row.try_get("of_role")?))
}

fn most_connections(section: &config::Consumer) -> usize {
    if !section.queue.is_empty() {
        return OF_QUEUE;
    }
    let mut pooled = pool_size(section.workers);
    if section.topic_pattern.is_empty() {
        let topics = section.topics.len() + usize::from(!section.topic.is_empty());
        // The poll borrows one too.
        pooled = pooled.min(topics * section.workers + 1);
    }
    // The maintenance connection is not pooled.
    pooled + 1
}
