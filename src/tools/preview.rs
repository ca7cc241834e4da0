//! `walpost preview`: the records that would be published next, from a temporary copy of the slot.

mod follow;
mod line;
mod printer;
mod table;

use std::time::{Duration, Instant};

use anyhow::ensure;
use tracing::{info, warn};

use self::{line::Lines, printer::Printer};
use crate::{
    base::error::{Exit, Stop},
    cli,
    config::Config,
    core::{record::row::Origin, wal::position::Lsn},
    os::env::Env,
    postgres::{
        client::{conninfo::ConnInfo, sql},
        replication::stream::StreamMessage,
        slot::{
            diagnosis::fit_to_run,
            facts::{Names, SlotFacts},
            query::query_facts,
            timeline::History,
        },
    },
    stop,
    tools::slot_copy::{Row, SlotCopy, ticks},
};

const APPLICATION: &str = "walpost:preview";

pub async fn preview(config: &Config, env: &Env, options: &cli::Preview) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    if options.follow {
        follow::follow(config, &info, &names, options).await?;
        return Ok(Exit::Done);
    }
    let client = sql::connect(&info, APPLICATION).await?;
    if options.from_table {
        table::from_table(config, &info, &names, &client, options.limit).await?;
        return Ok(Exit::Done);
    }
    let mut facts = query_facts(&client, &names, &info.user).await?;
    History::complete_or_warn(&info, &mut facts).await;
    on_primary(&facts)?;
    for warning in fit_to_run(&facts, &names)? {
        warn!("{warning}");
    }
    if let Some(first) = facts.to_publish() {
        info!(
            "`walpost run` first publishes rows of {}, which `walpost preview --from-table` shows",
            first.outbox
        );
    }

    let mut copy = SlotCopy::open(config, (&info, &client), (&names, &facts), APPLICATION).await?;
    // The copy begins before it. What commits later belongs to the next preview.
    let target = copy.end_of_wal().await?;
    let mut preview = Preview::new(config, Printer::start(), options.limit);
    preview.read(&mut copy, Some(target)).await?;
    // The copy goes with its connection; the reader of the output may be slow.
    drop(copy);
    let is_empty = preview.printed() == 0;
    preview.finish().await?;
    if is_empty {
        info!("no event waits in slot {}", names.slot);
    }
    Ok(Exit::Done)
}

fn on_primary(facts: &SlotFacts) -> Result<(), Stop> {
    if facts.server.in_recovery {
        let text = "the server is a standby: run `walpost preview` against the primary";
        return Err(stop!(Exit::Error, "{text}"));
    }
    Ok(())
}

struct Preview {
    lines: Lines,
    printer: Printer,
    limit: u64,
    printed: u64,
    /// A reader of the output that gets no further for so long is given up: the server keeps its log for
    /// the copy meanwhile.
    patience: Duration,
    /// It was given up.
    is_cut: bool,
}

impl Preview {
    fn new(config: &Config, printer: Printer, limit: Option<u64>) -> Preview {
        Preview {
            lines: Lines::new(config),
            printer,
            limit: limit.unwrap_or(u64::MAX),
            printed: 0,
            patience: config.postgres.receive_timeout,
            is_cut: false,
        }
    }

    fn printed(&self) -> u64 {
        self.printed
    }

    /// Prints the records that were committed before `target`, or without one all that come.
    async fn read(&mut self, copy: &mut SlotCopy<'_>, target: Option<Lsn>) -> anyhow::Result<()> {
        let mut ask = ticks();
        let (mut moved, mut read) = (Instant::now(), Instant::now());
        while self.printed < self.limit && !target.is_some_and(|target| copy.is_past(target)) {
            let has_room = self.printer.has_room();
            if has_room {
                read = Instant::now();
            }
            tokio::select! {
                biased;
                printed = self.printer.print() => {
                    read = Instant::now();
                    if !printed {
                        break;
                    }
                }
                _ = ask.tick() => {
                    copy.ask();
                    self.is_cut = read.elapsed() >= self.patience;
                    if self.is_cut {
                        break;
                    }
                    if !has_room {
                        moved = Instant::now();
                    }
                    match target {
                        Some(target) => copy.ensure_progress(moved, target)?,
                        None => ensure!(
                            moved.elapsed() < self.patience,
                            "no answer from PostgreSQL for {} s on the replication connection",
                            self.patience.as_secs()
                        ),
                    }
                }
                event = copy.next(has_room) => {
                    // Without a target the server may be idle, so any answer counts.
                    if self.on_event(copy, event?).await? || target.is_none() {
                        moved = Instant::now();
                    }
                }
            }
        }
        Ok(())
    }

    /// Prints the rest.
    async fn finish(self) -> anyhow::Result<()> {
        let is_read = self.printer.end().await?;
        if self.is_cut && is_read {
            return Err(stop!(
                Exit::Grace,
                "the output is incomplete: it was not read for {} s, while the server retained WAL for it. Write it to a file (`walpost preview > \
                 records.jsonl`), or limit it with `--limit N`",
                self.patience.as_secs()
            )
            .into());
        }
        Ok(())
    }

    /// `true`: the server got further.
    async fn on_event(
        &mut self,
        copy: &mut SlotCopy<'_>,
        event: StreamMessage,
    ) -> anyhow::Result<bool> {
        let mut loaded = Ok(());
        let print = |row: Row<'_>| {
            loaded = self.lines.load_schemas(row.shape, row.tuple);
            if loaded.is_err() {
                return;
            }
            self.printed += 1;
            let (to, place) = (self.printer.line(), (Origin::Stream, row.position));
            self.lines
                .row(row.shape, row.tuple, place, row.committed_at, to);
            to.push(b'\n');
        };
        let has_moved = copy.on_message(event, print).await?;
        loaded.map(|()| has_moved)
    }
}
