//! `walpost check`: all that can be known before it goes wrong, of PostgreSQL and of Kafka, each with
//! its fix. Changes nothing.

mod auto_recover;
mod cleanup;
mod dead_letters;
mod delayed;
mod deleted_rows;
mod exposure;
mod failover_cost;
mod keys;
mod marking;
mod misfits;
mod origins;
mod paths;
mod propose;
mod report;
mod rights;
mod routes;
mod rows;
mod schemas;
mod server;
mod shards;
mod slot;
mod spill;
mod table;
mod wal;

use std::{future::Future, time::Duration};

use anyhow::anyhow;
use tokio::time::timeout;
use tokio_postgres::{Client, error::SqlState};

pub use self::{
    report::{lines, report},
    shards::{missing_shards, warn_of_shards},
    wal::missing_wal_limit,
};
use crate::{
    base::{
        finding::{Findings, Then},
        problem::Problem,
    },
    config::{Config, Guarantee, mappings},
    consume,
    observe::remote,
    os::env::{Env, Setting},
    postgres::{
        admin::dump,
        client::{conninfo::ConnInfo, error::sqlstates, quote, sql},
        replication::connect,
        slot::facts::{Names, SlotFacts},
    },
    sink::{
        SinkIo as _,
        sample::{Receipts, Sample},
        with_sink,
    },
};

const APPLICATION: &str = "walpost:check";

/// A server that has not answered by then is not waited for.
const PATIENCE: Duration = Duration::from_secs(10);

/// `settings` are the values that are set, with where. `announce` gets the name of each server before it is asked.
pub async fn check(
    config: &Config,
    env: &Env,
    settings: &[Setting],
    announce: impl Fn(&str),
) -> anyhow::Result<Findings> {
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let mut findings = Findings::default();
    origins::report(config, env, settings, &info, &mut findings)?;
    exposure::check(config, settings, &info, &mut findings);
    let mut sample = Sample::default();
    let client = if config.outbox.is_empty() {
        findings.set_then(if config.consumer.len() > 1 {
            Then::ConsumeAll
        } else {
            Then::Consume
        });
        // A consumer's own checks succeed with any one host.
        #[cfg(feature = "rabbitmq")]
        if let Some(rabbitmq) = config.rabbitmq.as_ref().filter(|it| it.url.hosts.len() > 1)
            && let Some(client) =
                crate::sink::rabbitmq::check::check_connection(rabbitmq, &mut findings).await
        {
            client.close().await;
        }
        log_in(&info, &mut findings).await
    } else {
        publisher(
            config,
            settings,
            &info,
            announce,
            &mut sample,
            &mut findings,
        )
        .await?
    };
    if let Some(client) = &client {
        check_dump(client, config, &mut findings).await;
    }
    schemas::check(config, &sample, &mut findings).await?;
    let running = async |name: &str| remote::ask_process(config, name).await;
    consume::check::check(config, &info, client.as_ref(), running, &mut findings).await?;
    Ok(findings)
}

/// Warns if walpost's objects break the backups of the database's owner.
async fn check_dump(client: &Client, config: &Config, findings: &mut Findings) {
    let (id, subject) = ("schema.dump", "schema walpost");
    match within(dump::owner_warning(client, config)).await {
        Ok(None) => {}
        Ok(Some(warning)) => findings.warning(id, subject, &warning),
        Err(error) => findings.unread(id, subject, "the privileges for pg_dump", &error),
    }
}

/// What publishing takes.
async fn publisher(
    config: &Config,
    settings: &[Setting],
    info: &ConnInfo,
    announce: impl Fn(&str),
    sample: &mut Sample,
    findings: &mut Findings,
) -> anyhow::Result<Option<Client>> {
    let names = Names::of(config)?;
    for mapping in mappings(config)? {
        match mapping.route.flaw() {
            None => sample.expect(&mapping),
            Some(flaw) => {
                let (table, fix) = (quote::table(&mapping.table), "correct its `topic`");
                let message = format!("table {table}: no row can get a valid topic: {flaw}");
                findings.fail("config.topic", &table, message, fix);
            }
        }
    }
    announce("PostgreSQL");
    let client = connect(info, findings).await;
    let mut facts = None;
    if let Some(client) = &client {
        facts = slot::check(client, config, info, &names, findings).await;
        if let Some(facts) = &facts {
            if !facts.state.has_had_publisher() {
                sample.set_precedes_first_run();
            }
            waiting(config, &names, facts, sample).await;
            dead_letters::check(client, &names.slot, facts, sample, findings).await;
            shards::check(client, config, (&names, facts), findings).await;
            let what = (info, &names, facts);
            table::check(client, config, settings, what, sample, findings).await?;
        }
    }
    if config.delivery.is_exactly_once() {
        sample.set_receipts(receipts(config, &info.database, &names, facts.as_ref()).await);
    }
    announce(config.broker_title());
    with_sink!(config, Io => Io::check(config, sample, findings).await);
    Ok(client)
}

/// The topics that rows wait for, if a publisher is at work and answers.
async fn waiting(config: &Config, names: &Names, facts: &SlotFacts, sample: &mut Sample) {
    if !facts.may_have_publisher() {
        return;
    }
    let publisher = remote::publisher(&config.http.listen, names, facts).await;
    let topics = publisher.and_then(|publisher| publisher.waiting_topics);
    for waiting in topics.iter().flatten() {
        sample.waits(&waiting.topic, waiting.rows);
    }
}

async fn receipts(
    config: &Config,
    database: &str,
    names: &Names,
    facts: Option<&SlotFacts>,
) -> Receipts {
    let publisher = match facts {
        Some(facts) => remote::publisher(&config.http.listen, names, facts).await,
        None => None,
    };
    let publisher = publisher.filter(|it| it.guarantee == Some(Guarantee::ExactlyOnce));
    let system = facts.map(|facts| &facts.server.system_identifier);
    Receipts {
        topic: config.receipts_topic(database),
        transactional_id: system.map(|system| config.transactional_id(system, database)),
        is_in_use: publisher.is_some_and(|it| it.received_lsn.is_some()),
    }
}

/// Both kinds of connection.
async fn connect(info: &ConnInfo, findings: &mut Findings) -> Option<Client> {
    let client = log_in(info, findings).await?;
    let hosts: Vec<_> = info.hosts.iter().map(ToString::to_string).collect();
    let server = hosts.join(", ");
    match within(connect::connect(info, APPLICATION)).await {
        Ok(_) => {
            let message = format!("server {server}: role {} may replicate", info.user);
            findings.pass("postgres.replication", &server, message);
        }
        Err(error) => {
            const FIX: &str = "allow the role for this database in pg_hba.conf, and connect to PostgreSQL \
                 itself, not to a pooler";
            let Problem { cause, fix, .. } = Problem::of(&error);
            let message = format!("no replication connection: {cause}");
            let fix = fix.unwrap_or_else(|| FIX.into());
            findings.fail("postgres.replication", &server, message, fix);
        }
    }
    Some(client)
}

async fn log_in(info: &ConnInfo, findings: &mut Findings) -> Option<Client> {
    const FIX: &str = "correct `postgres.url`, or make the server accept the connection; `walpost init --print-sql --as dba` prints the SQL that creates the role";
    let hosts: Vec<_> = info.hosts.iter().map(ToString::to_string).collect();
    let server = hosts.join(", ");
    let client = match within(sql::connect(info, APPLICATION)).await {
        Ok(client) => client,
        Err(error) => {
            let problem = Problem::of(&error);
            let message = format!("no connection to PostgreSQL: {}", problem.cause);
            let source = info.password_source_name();
            let fix = match source.filter(|source| message.contains(source)) {
                Some(source) => &format!("repair {source}, as the message says"),
                None if sqlstates(&error).contains(&SqlState::TOO_MANY_CONNECTIONS) => {
                    "free a connection, as the message says"
                }
                None => FIX,
            };
            let fix = problem.fix.unwrap_or_else(|| fix.into());
            findings.fail("postgres.connect", &server, message, fix);
            return None;
        }
    };
    let message = format!(
        "server {server}: connected to database {} as role {}",
        info.database, info.user
    );
    findings.pass("postgres.connect", &server, message);
    Some(client)
}

/// An answer, or that there is none in time.
async fn within<T, E: Into<anyhow::Error>>(
    work: impl Future<Output = Result<T, E>>,
) -> anyhow::Result<T> {
    match timeout(PATIENCE, work).await {
        Ok(answer) => answer.map_err(Into::into),
        Err(_) => Err(anyhow!("no answer within {} s", PATIENCE.as_secs())),
    }
}
