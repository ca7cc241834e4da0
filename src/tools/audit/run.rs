//! `walpost audit` for all chosen tables: runs an [`Audit`] of each, and collects one report.

use std::{
    fs::File,
    io::{BufWriter, Write as _},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;

use super::{
    gather::window::Window,
    report::{audit::Report, examples::Example},
    table::{Audit, Connections, Options, check_possible},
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
    postgres::{client::conninfo::ConnInfo, slot::facts::Names},
    stop,
    tools::progress::ShowsProgress,
};

/// The time limit for one request to Kafka.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);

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
        let mut faults = FaultFile::create(fault_file)?;
        let shutdown = Shutdown::on_signals()?;
        let scan = Scan::open(
            config,
            "walpost-audit",
            KAFKA_TIMEOUT,
            shutdown.requested.clone(),
        )?;
        let mut connections = Connections::new(&info, scan);
        let mut report = Report {
            slot: names.slot.clone(),
            ..Report::default()
        };
        let work = async {
            for index in tables {
                let audit = Audit::open(
                    config,
                    &info,
                    &config.outbox[index],
                    &mappings[index],
                    options,
                    &mut connections,
                    &mut *progress,
                )
                .await?;
                audit.run(&mut report, &mut |it| faults.write(it)).await?;
            }
            anyhow::Ok(())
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

/// The file of `--out`, which gets one line of JSON for each fault.
struct FaultFile {
    file: Option<(PathBuf, BufWriter<File>)>,
}

impl FaultFile {
    fn create(path: Option<PathBuf>) -> Result<FaultFile, Stop> {
        let create = |path: PathBuf| match File::create(&path) {
            Ok(file) => Ok((path, BufWriter::new(file))),
            Err(error) => Err(stop!(
                Exit::Usage,
                "--out: cannot create {}: {error}",
                path.display()
            )),
        };
        Ok(FaultFile {
            file: path.map(create).transpose()?,
        })
    }

    fn flush(self) -> anyhow::Result<()> {
        let Some((path, mut file)) = self.file else {
            return Ok(());
        };
        file.flush()
            .with_context(|| format!("write {}", path.display()))
    }

    fn write(&mut self, example: &Example) -> anyhow::Result<()> {
        let Some((path, file)) = &mut self.file else {
            return Ok(());
        };
        let line = serde_json::to_string(example)?;
        writeln!(file, "{line}").with_context(|| format!("write {}", path.display()))
    }
}
