//! `walpost replay`: publishes rows of an outbox table again, while the publisher keeps running. It
//! takes none of the slot's locks. It writes to the database only which unsent rows it has delivered.
//!
//! 1. [`Replay::prepare`] has [`select`] find the rows, and loads the [`filter`] that leaves some of
//!    them out. [`compaction`] refuses a selection that would leave an old record last in its key.
//!    A topic that [`rights`] finds denied is reported before any such refusal.
//! 2. [`Replay::publish`] runs the publisher's event loop over the rows, in [`publish`]. A dry run
//!    calls [`Replay::count`] instead. Both yield a [`Report`].
//! 3. [`Published::finish`] checks that the publisher has sent no newer event of these keys meanwhile.

mod age;
mod compaction;
mod deliveries;
mod failures;
mod filter;
mod incomplete;
mod pace;
mod publish;
mod report;
mod rights;
mod select;
mod topics;

use std::{
    collections::HashSet,
    num::NonZeroU32,
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use tokio_postgres::Client;
use tracing::warn;

pub use self::report::Report;
use self::{
    age::InboxAge, deliveries::Deliveries, filter::Filter, pace::Pace, publish::RowsToPublish,
    report::Outcome, select::SelectedRows,
};
use super::{progress::ShowsProgress, replay_guard::Repeat};
use crate::{
    base::{error::Exit, table_name::TableName},
    config::{Config, Outbox, mappings},
    core::{
        record::mapping::{Mapping, OnPoison},
        session::table::TableRow,
    },
    dead_letters::store,
    os::shutdown::Shutdown,
    postgres::{
        client::{conninfo::ConnInfo, error::explain, sql},
        outbox::{around::Chosen, ranges::ReadFrom, reader::Reader},
        slot::{
            catch_up::{self, Lagging},
            doubts::Answer,
            facts::Names,
            health::initialised,
            query::query_facts,
        },
    },
    sink::{SinkIo, with_sink},
    stop,
};

const APPLICATION: &str = "walpost:replay";

/// The progress includes the rows that are left out, such as those of other topics.
const READING: &str = "reading the selected rows";

/// A healthy publisher confirms what it has published within this time.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(10);

/// Which rows to publish, and how. A row must meet all conditions that are set.
pub struct Options {
    /// `None` selects the only outbox table.
    pub table: Option<TableName>,
    pub key: Option<String>,
    pub topic: Option<String>,
    /// An SQL condition on the table's columns.
    pub condition: Option<String>,
    pub from: Option<Timestamp>,
    /// This bound is exclusive.
    pub to: Option<Timestamp>,
    pub from_seq: Option<i64>,
    /// This bound is inclusive.
    pub to_seq: Option<i64>,
    /// The most rows per second.
    pub rate: Option<NonZeroU32>,
    /// What becomes of the rows that may never have been events. Without it, a replay that has such rows asks.
    pub answer: Option<Answer>,
    /// Skips both checks of compacted topics.
    pub force: bool,
    /// The rows will only be counted, so the replay need not wait for the publisher.
    pub dry_run: bool,
}

/// What all steps of one replay share.
struct ReplayContext<'a> {
    config: &'a Config,
    info: &'a ConnInfo,
    slot: &'a str,
    options: &'a Options,
    outbox: &'a Outbox,
    mapping: Arc<Mapping>,
    /// The first connection, which is idle once the replay is prepared.
    client: Client,
}

/// A replay whose rows are selected, and that has sent none yet.
pub struct Replay<'a> {
    context: ReplayContext<'a>,
    /// The mappings of all outbox tables.
    mappings: Vec<Arc<Mapping>>,
    rows: SelectedRows,
    filter: Filter,
}

/// A replay that has sent all rows that it could.
pub struct Published<'a> {
    context: ReplayContext<'a>,
    report: Report,
    replayed: Chosen,
    shutdown: Shutdown,
}

impl<'a> Replay<'a> {
    /// Selects the rows and makes all checks, so a dry run fails where the real one would.
    pub async fn prepare(
        config: &'a Config,
        info: &'a ConnInfo,
        names: &'a Names,
        options: &'a Options,
    ) -> anyhow::Result<Self> {
        let index = select::find_outbox(config, names, options)?;
        with_sink!(config, Io => Io::validate(config))?;
        let client = sql::connect(info, APPLICATION).await?;
        let facts = query_facts(&client, names, &info.user).await?;
        initialised(&facts, names)?;
        let mappings = mappings_without_holding(config)?;
        let context = ReplayContext {
            config,
            info,
            slot: &names.slot,
            options,
            outbox: &config.outbox[index],
            mapping: mappings[index].clone(),
            client,
        };
        rights::check_named_topic(&context).await?;
        let reader = Reader::open(info, &context.mapping, APPLICATION).await?;
        let rows = select::select_rows(reader, &context).await?;
        if !options.dry_run {
            context.wait_for_publisher().await?;
        }
        // Each selected row that is not published has a dead letter by now.
        let mut filter = context.load_filter(&context.client).await?;
        if !options.force {
            let asked = Chosen::asked(&rows.selection);
            let repeat = context.repeat();
            let refusal = compaction::check_range(&repeat, &asked, options, &mut filter).await?;
            if let Some(refusal) = refusal {
                rights::check_topics_of_rows(&context, &rows.selection).await?;
                return Err(refusal.into());
            }
        }
        Ok(Replay {
            context,
            mappings,
            rows,
            filter,
        })
    }

    /// Reads the rows and counts them by topic, without publishing any.
    pub async fn count(mut self, progress: &mut dyn ShowsProgress) -> anyhow::Result<Report> {
        let SelectedRows {
            selection,
            total,
            facts,
        } = self.rows;
        progress.begin(total, "rows", READING)?;
        let shape = selection.reader().shape().clone();
        let mut rows = selection.ranges(ReadFrom::First);
        while let Some(TableRow { tuple, .. }) = rows.next().await? {
            self.filter.apply(&shape, &tuple);
            let counts = self.filter.counts();
            progress.set_done(counts.rows + counts.other_topics);
        }
        progress.end();
        Ok(Report::new(facts, self.filter, Outcome::DryRun))
    }

    /// Publishes the rows. The caller prints the report, and then calls [`Published::finish`].
    pub async fn publish(self, progress: &mut dyn ShowsProgress) -> anyhow::Result<Published<'a>> {
        let context = self.context;
        let SelectedRows {
            selection,
            total,
            facts,
        } = self.rows;
        let replayed = Chosen::of(&selection);
        let rows = RowsToPublish {
            deliveries: Deliveries::open(context.info, &context.mapping).await?,
            shape: selection.reader().shape().clone(),
            rows: selection.begun().ranges(ReadFrom::First),
            filter: self.filter,
            pace: Pace::new(context.options.rate, Instant::now()),
        };
        let shutdown = Shutdown::on_signals()?;
        progress.begin(total, "rows", READING)?;
        let config = Arc::new(context.config.clone());
        let on_progress = |rows| progress.set_done(rows);
        let sent = publish::run(config, self.mappings, rows, &shutdown, on_progress).await;
        progress.end();
        let sent = sent.map_err(|error| context.explain_incomplete(&error))?;
        let outcome = Outcome::Published {
            rows: sent.published,
            failures: sent.failures,
        };
        Ok(Published {
            context,
            report: Report::new(facts, sent.filter, outcome),
            replayed,
            shutdown,
        })
    }
}

impl Published<'_> {
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Makes the last check, and returns the result of the whole replay. `printed` is the result of
    /// printing the report, whose failure must not hide that of the check.
    pub async fn finish(self, printed: anyhow::Result<()>) -> anyhow::Result<()> {
        let context = &self.context;
        let incomplete = |error| context.explain_incomplete(&error);
        let result = printed.and_then(|()| Ok(self.report.check_complete()?));
        if self.report.failed_rows() > 0 {
            return result.map_err(incomplete);
        }
        if context.options.force {
            return result;
        }
        let check = async {
            // The first connection has been idle for as long as the replay took.
            let client = sql::connect(context.info, APPLICATION).await?;
            let mut filter = context.load_filter(&client).await?;
            let repeat = Repeat {
                has_begun: true,
                ..context.repeat()
            };
            compaction::check_afterwards(&repeat, &self.replayed, context.options, &mut filter)
                .await
        };
        let checked = self.shutdown.until_requested(check).await;
        let checked = checked
            .unwrap_or_else(|| Err(stop!(Exit::Grace, "interrupted after the last row").into()));
        match checked.map_err(incomplete)? {
            Some(overtaken) => Err(overtaken.into()),
            None => result,
        }
    }
}

impl ReplayContext<'_> {
    /// Waits until the publisher has passed the selected rows, so that each is published or has a dead
    /// letter. Warns if it does not.
    async fn wait_for_publisher(&self) -> anyhow::Result<()> {
        let slot = self.slot;
        let lagging = catch_up::wait(&self.client, slot, CAUGHT_UP_WITHIN).await?;
        if let Some(Lagging {
            confirmed_lsn,
            target_lsn,
        }) = lagging
        {
            let at = confirmed_lsn.as_deref().unwrap_or("no position");
            warn!(
                "slot {slot} is at {at}, and not yet at {target_lsn}: rows that are not yet published may arrive out of their key's order"
            );
        }
        Ok(())
    }

    /// Returns the filter for `--topic` and for the publisher's dead letters.
    async fn load_filter(&self, client: &Client) -> anyhow::Result<Filter> {
        let loaded = store::load_all(client, self.slot, &[self.outbox.into()]).await;
        let loaded = loaded.map_err(explain)?;
        let name = self.outbox.table.to_string();
        let holds_keys = self.outbox.on_poison == OnPoison::HoldKey;
        let keys = loaded.keys.into_iter();
        let keys = keys.filter(|key| key.outbox == name && (holds_keys || key.holds));
        let held: HashSet<_> = keys.map(|key| (key.topic, key.key)).collect();
        Ok(Filter::new(
            self.options.topic.clone(),
            held,
            loaded.with_letter,
            InboxAge::of(self.config),
        ))
    }

    /// Describes this replay to the guard of compacted topics, before any row is sent.
    fn repeat(&self) -> Repeat<'_> {
        Repeat {
            config: self.config,
            info: self.info,
            mapping: &self.mapping,
            has_begun: false,
        }
    }

    fn explain_incomplete(&self, error: &anyhow::Error) -> anyhow::Error {
        incomplete::explain(error, self.config, self.outbox, self.options)
    }
}

/// Returns mappings in which a failed row holds no key. Only the publisher's dead letters do that.
fn mappings_without_holding(config: &Config) -> anyhow::Result<Vec<Arc<Mapping>>> {
    let mut config = config.clone();
    for outbox in &mut config.outbox {
        outbox.on_poison = OnPoison::Skip;
    }
    Ok(mappings(&config)?)
}
