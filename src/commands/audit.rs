//! `walpost audit`: the outbox tables against their topics.

mod lines;

use std::{
    fs::File,
    io::{BufWriter, Write as _},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context as _;

use super::{output::Out, progress::Progress};
use crate::{
    base::{
        error::{Exit, Stop},
        time::TimeRange,
    },
    cli,
    config::{Config, mappings},
    kafka::Scan,
    os::{env::Env, shutdown::Shutdown},
    postgres::{client::conninfo::ConnInfo, slot::facts::Names},
    stop,
    tools::{
        audit::{
            Audit, Connections, Options, Window, check_possible,
            report::{audit::Report, examples::Example},
        },
        progress::ShowsProgress,
    },
};

/// For one request to Kafka.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn audit(config: &Config, env: &Env, flags: &cli::Audit) -> anyhow::Result<Exit> {
    let (names, mappings) = (Names::of(config)?, mappings(config)?);
    let options = options(flags)?;
    let tables = chosen_tables(config, &names, flags, options.window)?;
    for index in &tables {
        check_possible(config, &mappings[*index], &options)?;
    }
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let mut faults = FaultFile::create(flags.out.clone())?;
    let mut progress: Option<Progress> = None;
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
                &mut progress,
            )
            .await?;
            audit.run(&mut report, &mut |it| faults.write(it)).await?;
        }
        anyhow::Ok(())
    };
    let outcome = shutdown.until_requested(work).await;
    progress.end();
    faults.end()?;
    outcome.ok_or_else(|| stop!(Exit::Grace, "interrupted: the audit has no result"))??;
    report
        .topics
        .sort_by(|a, b| a.topic.cmp(&b.topic).then(b.records.cmp(&a.records)));
    report.topics.dedup_by(|a, b| a.topic == b.topic);
    Out::new(flags.json).object(&report)?;
    lines::print(&report, flags)?;
    let mut outboxes = report.outboxes.iter();
    if outboxes.clone().any(|outbox| !outbox.faults.is_empty()) {
        return Ok(Exit::Findings);
    }
    match outboxes.find_map(|outbox| outbox.incomplete.as_ref()) {
        Some(it) => Err(stop!(it.exit, "the audit is incomplete: {}", it.cause).into()),
        None => Ok(Exit::Done),
    }
}

fn options(flags: &cli::Audit) -> Result<Options, Stop> {
    TimeRange::new(flags.from, flags.bounds.to).map_err(|why| stop!(Exit::Usage, "{why}"))?;
    let window = match (flags.bounds.from_seq, flags.bounds.to_seq) {
        (Some(from), Some(to)) if from > to => {
            return Err(stop!(
                Exit::Usage,
                "--from-seq {from} is above --to-seq {to}: swap the two numbers"
            ));
        }
        (None, None) if flags.from.is_none() && flags.bounds.to.is_none() => None,
        (None, None) => Some(Window::Times {
            from: flags.from,
            to: flags.bounds.to,
        }),
        (from, to) => Some(Window::Numbers { from, to }),
    };
    Ok(Options {
        window,
        compares_values: flags.values,
        examples: flags.examples.into(),
        lists_all_faults: flags.out.is_some(),
        memory_bytes: flags.memory,
    })
}

/// Returns the indexes of the `[[outbox]]` sections to audit.
fn chosen_tables(
    config: &Config,
    names: &Names,
    flags: &cli::Audit,
    window: Option<Window>,
) -> Result<Vec<usize>, Stop> {
    let Some(wanted) = &flags.table else {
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

/// The file of `--out`.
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

    fn end(self) -> anyhow::Result<()> {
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
