//! `walpost preview`: the records that would be published next, from a temporary copy of the slot.

mod line;
mod printer;
mod table;

use std::time::{Duration, Instant};

use tracing::{info, warn};

use self::{line::Lines, printer::Printer};
use super::slot_copy::{Row, SlotCopy, ticks};
use crate::{
    cli,
    config::Config,
    core::{record::row::Origin, wal::position::Lsn},
    env::Env,
    error::Exit,
    postgres::{
        client::{conninfo::ConnInfo, sql},
        replication::stream::Event,
        slot::{
            facts::{Names, SlotFacts},
            health::fit_to_run,
            query::query_facts,
        },
    },
    stop,
};

const APPLICATION: &str = "walpost:preview";

pub async fn preview(config: &Config, env: &Env, options: &cli::Preview) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let client = sql::connect(&info, APPLICATION).await?;
    if options.from_table {
        table::from_table(config, &info, &names, &client, options.limit).await?;
        return Ok(Exit::Done);
    }
    let facts = query_facts(&client, &names, &info.user).await?;
    possible(&facts, &names)?;
    if let Some(first) = facts.to_publish() {
        info!(
            "`walpost run` first publishes rows of {}, which `walpost preview --from-table` shows",
            first.outbox
        );
    }

    let copy = SlotCopy::open(config, (&info, &client), (&names, &facts), APPLICATION).await?;
    let preview = Preview {
        // The copy begins before it.
        target: copy.end_of_wal().await?,
        copy,
        lines: Lines::new(config),
        printer: Printer::start(),
        left: options.limit.unwrap_or(u64::MAX),
        is_empty: true,
        patience: config.postgres.receive_timeout,
    };
    if preview.go().await? {
        info!("no event waits in slot {}", names.slot);
    }
    Ok(Exit::Done)
}

/// What `run` would start with.
fn possible(facts: &SlotFacts, names: &Names) -> anyhow::Result<()> {
    if facts.server.in_recovery {
        let text = "the server is a standby: run `walpost preview` against the primary";
        return Err(stop!(Exit::Error, "{text}").into());
    }
    for warning in fit_to_run(facts, names)? {
        warn!("{warning}");
    }
    Ok(())
}

struct Preview<'a> {
    copy: SlotCopy<'a>,
    lines: Lines,
    printer: Printer,
    /// How many more records are wanted.
    left: u64,
    /// There was no record yet.
    is_empty: bool,
    /// Where the log ended at the start. What committed since belongs to the next preview.
    target: Lsn,
    /// A reader of the output that gets no further for so long is given up: the server keeps its log for
    /// the copy meanwhile.
    patience: Duration,
}

impl Preview<'_> {
    /// `true`: nothing was there to print.
    async fn go(mut self) -> anyhow::Result<bool> {
        let mut ask = ticks();
        let (mut moved, mut read) = (Instant::now(), Instant::now());
        let mut is_cut = false;
        while self.left > 0 && !self.copy.is_past(self.target) {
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
                    self.copy.ask();
                    is_cut = read.elapsed() >= self.patience;
                    if is_cut {
                        break;
                    }
                    if !has_room {
                        moved = Instant::now();
                    }
                    self.copy.is_moving(moved, self.target)?;
                }
                event = self.copy.next(has_room) => {
                    if self.on_event(event?).await? {
                        moved = Instant::now();
                    }
                }
            }
        }
        // The copy goes with its connection; the reader of the output may be slow.
        drop(self.copy);
        let is_read = self.printer.end().await?;
        if is_cut && is_read {
            return Err(stop!(
                Exit::Grace,
                "the output is incomplete: it was not read for {} s, while the server retained WAL for it. Write it to a file (`walpost preview > \
                 records.jsonl`), or limit it with `--limit N`",
                self.patience.as_secs()
            )
            .into());
        }
        Ok(self.is_empty)
    }

    /// `true`: the server got further.
    async fn on_event(&mut self, event: Event) -> anyhow::Result<bool> {
        let mut loaded = Ok(());
        let print = |row: Row<'_>| {
            loaded = self.lines.load_schemas(row.shape, row.tuple);
            if loaded.is_err() {
                return;
            }
            self.left -= 1;
            self.is_empty = false;
            let (to, place) = (self.printer.line(), (Origin::Stream, row.position));
            self.lines
                .row(row.shape, row.tuple, place, row.committed_at, to);
            to.push(b'\n');
        };
        let has_moved = self.copy.on_event(event, print).await?;
        loaded.map(|()| has_moved)
    }
}
