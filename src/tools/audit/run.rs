//! `walpost audit` for all chosen tables: audits together those that fit into memory, and collects one report.

use std::{mem, path::PathBuf, sync::Arc, time::Duration};

use tokio::sync::OnceCell;

use super::{
    fault_file::FaultFile,
    gather::{
        Database,
        table::{APPLICATION, AuditedTable},
        topic_reads::TopicReads,
        undone::{RecordsWithRows, TopicsLeft, read_failovers},
        window::Window,
    },
    pass,
    report::audit::Report,
    table::{OnFault, Options, TableAudit, check_possible},
};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::{Config, mappings},
    core::record::mapping::Mapping,
    kafka::Scan,
    os::{env::Env, shutdown::Shutdown},
    postgres::{
        admin::primaries::ensure_one_primary, client::conninfo::ConnInfo,
        outbox::reader::SharedSession, slot::facts::Names,
    },
    stop,
    tools::{progress::ShowsProgress, slot_copy::Spare},
};

/// The time limit for one request to Kafka.
pub const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);

/// An audit whose configuration is valid, and that has not connected to any server yet.
pub struct AuditRun<'a> {
    config: &'a Config,
    names: Names,
    mappings: Vec<Arc<Mapping>>,
}

impl<'a> AuditRun<'a> {
    pub fn new(config: &'a Config) -> anyhow::Result<Self> {
        Ok(AuditRun {
            config,
            names: Names::of(config)?,
            mappings: mappings(config)?,
        })
    }

    /// Audits `table`, or else all outbox tables. Each fault is also written to `fault_file`.
    pub async fn run(
        self,
        env: &Env,
        table: Option<&TableName>,
        options: Options,
        fault_file: Option<PathBuf>,
        progress: &mut dyn ShowsProgress,
    ) -> anyhow::Result<Report> {
        let AuditRun {
            config,
            names,
            mappings,
        } = self;
        let tables = choose_tables(config, &names, table, options.window)?;
        for index in &tables {
            check_possible(config, &mappings[*index], &options)?;
        }
        let info = ConnInfo::resolve(&config.postgres, env)?;
        ensure_one_primary(&info, &names.slot).await?;
        let mut faults = FaultFile::create(fault_file)?;
        let shutdown = Shutdown::on_signals()?;
        let scan = Scan::open(
            config,
            "walpost-audit",
            KAFKA_TIMEOUT,
            shutdown.requested.clone(),
        )?;
        let mut servers = Servers {
            config,
            info: &info,
            session: SharedSession::new(&info, APPLICATION),
            scan,
            replication: None,
            topics_left: TopicsLeft::default(),
        };
        let mut report = Report {
            slot: names.slot.clone(),
            ..Report::default()
        };
        let work = async {
            let on_fault: OnFault<'_> = &mut |it| faults.write(it);
            let most_rows = options.most_rows();
            let failovers = OnceCell::new();
            // The tables whose rows fit into memory together.
            let mut group = Vec::new();
            let mut group_rows = 0;
            for index in tables {
                let client = servers.session.get().await?;
                let mapping = &mappings[index];
                let table =
                    AuditedTable::open(config, &info, client.clone(), mapping, options.window)
                        .await?;
                let database = Database {
                    config,
                    info: &info,
                    client: &client,
                };
                let failovers = failovers
                    .get_or_try_init(|| read_failovers(database))
                    .await?
                    .clone();
                let (outbox, partitioner) = (&config.outbox[index], servers.scan.partitioner());
                let audit = TableAudit::new(config, outbox, table, options, partitioner, failovers);
                if group_rows + audit.expected_rows() > most_rows {
                    let full = mem::take(&mut group);
                    servers
                        .audit(full, most_rows, &mut report, progress, on_fault)
                        .await?;
                    group_rows = 0;
                }
                group_rows += audit.expected_rows();
                group.push(audit);
            }
            servers
                .audit(group, most_rows, &mut report, progress, on_fault)
                .await
        };
        let outcome = shutdown.until_requested(work).await;
        progress.end();
        faults.flush()?;
        outcome.ok_or_else(|| stop!(Exit::Grace, "interrupted: the audit has no result"))??;
        report
            .topics
            .sort_by(|a, b| a.topic.cmp(&b.topic).then(b.records.cmp(&a.records)));
        report.topics.dedup_by(|a, b| a.topic == b.topic);
        Ok(report)
    }
}

/// The connections that the audits of all tables share.
struct Servers<'a> {
    config: &'a Config,
    info: &'a ConnInfo,
    session: SharedSession,
    scan: Scan,
    replication: Option<Spare>,
    topics_left: TopicsLeft,
}

impl Servers<'_> {
    /// Audits these tables together, with at most `most_rows` in a pass, and adds the results to `report`.
    async fn audit(
        &mut self,
        mut audits: Vec<TableAudit<'_>>,
        most_rows: u64,
        report: &mut Report,
        progress: &mut dyn ShowsProgress,
        on_fault: OnFault<'_>,
    ) -> anyhow::Result<()> {
        let mut reads = TopicReads::new(&mut self.scan);
        while audits.iter().any(TableAudit::has_rows_left) {
            let database = Database {
                config: self.config,
                info: self.info,
                client: &*self.session.get().await?,
            };
            let replication = &mut self.replication;
            pass::run(
                database,
                &mut audits,
                most_rows,
                &mut reads,
                replication,
                progress,
                on_fault,
            )
            .await?;
        }
        let mut with_rows = RecordsWithRows::default();
        for audit in &mut audits {
            audit.move_records_with_rows(&mut with_rows);
        }
        for mut audit in audits {
            audit.search_undone(&mut self.scan, &mut self.topics_left, &with_rows, on_fault)?;
            // A signal ends the reading of Kafka as a failure does. This lets the caller notice it first.
            tokio::task::yield_now().await;
            audit.add_to(report);
        }
        Ok(())
    }
}

/// Returns the indexes of the `[[outbox]]` sections to audit.
fn choose_tables(
    config: &Config,
    names: &Names,
    table: Option<&TableName>,
    window: Option<Window>,
) -> Result<Vec<usize>, Stop> {
    let Some(wanted) = table else {
        if matches!(window, Some(Window::Numbers { .. })) && config.outbox.len() > 1 {
            let text = "each table has its own numbers: name one with --table";
            return Err(stop!(Exit::Usage, "{text}: {}", names.listed()));
        }
        return Ok((0..config.outbox.len()).collect());
    };
    match config
        .outbox
        .iter()
        .position(|outbox| outbox.table == *wanted)
    {
        Some(index) => Ok(vec![index]),
        None => Err(stop!(
            Exit::Usage,
            "table {wanted} is not an outbox table of this configuration, which has {}",
            names.listed()
        )),
    }
}
