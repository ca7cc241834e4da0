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
    tools::audit::{Asked, Audit, Example, Observer, Options, Report, possible},
};

/// For one request to Kafka.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn audit(config: &Config, env: &Env, flags: &cli::Audit) -> anyhow::Result<Exit> {
    let (names, mappings) = (Names::of(config)?, mappings(config)?);
    let options = options(flags)?;
    let tables = chosen_tables(config, &names, flags, options.window)?;
    for index in &tables {
        possible(config, &mappings[*index], &options)?;
    }
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let mut shown = Shown::new(flags.out.clone())?;
    let shutdown = Shutdown::on_signals()?;
    let mut scan = Scan::open(
        config,
        "walpost-audit",
        KAFKA_TIMEOUT,
        shutdown.requested.clone(),
    )?;
    let mut report = Report {
        slot: names.slot.clone(),
        ..Report::default()
    };
    let work = async {
        for index in tables {
            let table = (index, &mappings[index]);
            let audit = Audit::open((config, &info), table, options, &mut scan, &mut shown).await?;
            let (outbox, topics, position) = audit.run().await?;
            report.confirmed_lsn = report.confirmed_lsn.or(position);
            report.outboxes.push(outbox);
            report.topics.extend(topics);
        }
        anyhow::Ok(())
    };
    let outcome = shutdown.until_requested(work).await;
    shown.end()?;
    outcome.ok_or_else(|| stop!(Exit::Grace, "interrupted: the audit has no result"))??;
    report
        .topics
        .sort_by(|a, b| a.topic.cmp(&b.topic).then(b.records.cmp(&a.records)));
    report.topics.dedup_by(|a, b| a.topic == b.topic);
    Out::new(flags.json).object(&report)?;
    lines::print(&report, flags)?;
    let mut outboxes = report.outboxes.iter();
    if outboxes
        .clone()
        .any(|outbox| outbox.faults.0.iter().any(|count| *count > 0))
    {
        return Ok(Exit::Findings);
    }
    match outboxes.find_map(|outbox| outbox.failure.as_ref()) {
        Some((exit, why)) => Err(stop!(*exit, "the audit is incomplete: {why}").into()),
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
        (None, None) if flags.from.is_none() && flags.bounds.to.is_none() => Asked::Usual,
        (None, None) => Asked::Times(flags.from, flags.bounds.to),
        (from, to) => Asked::Numbers(from, to),
    };
    Ok(Options {
        window,
        compares_values: flags.values,
        examples: flags.examples.into(),
        tells_all: flags.out.is_some(),
        memory: flags.memory,
    })
}

/// Returns the indexes of the `[[outbox]]` sections to audit.
fn chosen_tables(
    config: &Config,
    names: &Names,
    flags: &cli::Audit,
    window: Asked,
) -> Result<Vec<usize>, Stop> {
    let Some(wanted) = &flags.table else {
        if matches!(window, Asked::Numbers(..)) && config.outbox.len() > 1 {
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

/// The progress on stderr, and the file of `--out`.
struct Shown {
    progress: Option<Progress>,
    file: Option<(PathBuf, BufWriter<File>)>,
}

impl Shown {
    fn new(path: Option<PathBuf>) -> Result<Shown, Stop> {
        let create = |path: PathBuf| match File::create(&path) {
            Ok(file) => Ok((path, BufWriter::new(file))),
            Err(error) => Err(stop!(
                Exit::Usage,
                "--out: cannot create {}: {error}",
                path.display()
            )),
        };
        Ok(Shown {
            progress: None,
            file: path.map(create).transpose()?,
        })
    }

    fn end(self) -> anyhow::Result<()> {
        self.progress.into_iter().for_each(Progress::end);
        let Some((path, mut file)) = self.file else {
            return Ok(());
        };
        file.flush()
            .with_context(|| format!("write {}", path.display()))
    }
}

impl Observer for Shown {
    fn begin(&mut self, total: u64, unit: &'static str, doing: &'static str) -> anyhow::Result<()> {
        self.progress.take().into_iter().for_each(Progress::end);
        self.progress = Some(Progress::of(total, unit, doing)?);
        Ok(())
    }

    fn progress(&mut self, done: u64) {
        if let Some(progress) = &mut self.progress {
            progress.report(done);
        }
    }

    fn fault(&mut self, example: &Example) -> anyhow::Result<()> {
        let Some((path, file)) = &mut self.file else {
            return Ok(());
        };
        let line = serde_json::to_string(example)?;
        writeln!(file, "{line}").with_context(|| format!("write {}", path.display()))
    }
}
