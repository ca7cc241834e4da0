//! `walpost replay`: rows of an outbox table once more, by time, number, key, topic or condition, while the
//! publisher goes on. Takes no lock of the slot's and writes nothing to the database.

mod compaction;
mod incomplete;
mod topics;

use std::{collections::HashSet, sync::Arc, time::Duration};

use serde::Serialize;
use tokio_postgres::Client;
use tracing::warn;

use self::topics::Topic;
use crate::{
    base::error::{Exit, Stop},
    cli,
    commands::{output::Out, progress::Progress},
    config::{Config, Outbox, mappings},
    core::{record::mapping::OnPoison, session::table::TableRow},
    dead_letters::store,
    os::{
        env::Env,
        shutdown::Shutdown,
        terminal::{one_line, quantity},
    },
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote::table, sql},
        outbox::{
            around::Chosen,
            order_by,
            ranges::ReadFrom,
            read::ReadError,
            reader::Reader,
            search::LateRows,
            selection::Selection,
            unpublished::missing_numbers::{self, MissingNumbers},
        },
        slot::{
            catch_up::{self, Lagging},
            condition::is_refusal,
            facts::Names,
            health::initialised,
            query::query_facts,
        },
    },
    sink::{SinkIo, with_sink},
    stop,
    tools::{
        missing_numbers::{MissingNumbersReport, list_ranges},
        replay::{self, Failures, Filter, Pace, Replay, Summary},
        replay_guard::Repeat,
    },
};

const APPLICATION: &str = "walpost:replay";

/// The progress includes the rows that are left out, such as those of other topics.
const READING: &str = "reading the selected rows";

/// The publisher confirms what it published within this, unless something is in its way.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(10);

pub async fn replay(config: &Config, env: &Env, options: &cli::Replay) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(options.json);
    out.print_time_range(options.from, options.bounds.to)?;
    let index = chosen_table(config, &names, options)?;
    // Also for a dry run: it is to fail where the real one would.
    with_sink!(config, Io => Io::validate(config))?;
    let client = sql::connect(&info, APPLICATION).await?;
    let facts = query_facts(&client, &names, &info.user).await?;
    initialised(&facts, &names)?;
    // A row that fails holds nothing here: it is the publisher's letters that hold keys.
    let mut free = config.clone();
    for outbox in &mut free.outbox {
        outbox.on_poison = OnPoison::Skip;
    }
    let mappings = mappings(&free)?;
    let outbox = &config.outbox[index];
    let reader = Reader::open(&info, &mappings[index], APPLICATION)
        .await?
        .giving_up(true);
    for warning in order_by::warnings(&reader).await? {
        warn!("{warning}");
    }
    let mut selection = Selection::all(reader);
    let key = options.key.as_deref();
    if let Some(key) = key {
        restrict_to_key(&mut selection, key)?;
    }
    if let Some(condition) = &options.condition {
        restrict_to_condition(&mut selection, condition).await?;
    }
    if let Some(shard) = config
        .postgres
        .shard
        .filter(|_| options.condition.is_some() && key.is_none())
    {
        warn!(
            "only the rows of shard {shard} are selected: repeat the command with each other --shard"
        );
    }
    let columns = restrict(&mut selection, outbox, options).await?;
    selection.only_present().await?;
    let found = selection.search(&columns, LateRows::Included).await?;
    if key.is_some() && found.rows == 0 {
        check_shard(&selection, config).await?;
    }
    let nulls = Nulls {
        columns: columns.join(" or "),
        rows: found.nulls,
    };
    let asked = Chosen::asked(&selection);
    let replayed = Chosen::of(&selection);
    let (from_seq, to_seq) = (options.bounds.from_seq, options.bounds.to_seq);
    if let Some((from, to)) = from_seq.zip(to_seq).filter(|(from, to)| from > to) {
        warn!(
            "no row is selected, because --from-seq {from} is above --to-seq {to}: swap the two numbers"
        );
    }
    let numbers = match key {
        Some(_) => Err("a gap in the numbers does not tell its key".to_owned()),
        None if options.condition.is_some() => {
            Err("a gap in the numbers does not tell whether its row met the condition".to_owned())
        }
        None => missing_numbers::between(selection.reader(), &found, from_seq, to_seq).await?,
    };
    if !options.dry_run {
        caught_up(&client, &names.slot).await?;
    }
    // Now letters tell of each of the rows that is not published.
    let mut filter = load_filter(&client, &names.slot, outbox, options).await?;
    let mapping = &mappings[index].clone();
    let repeat = Repeat {
        config,
        info: &info,
        mapping,
        has_begun: false,
    };
    if !options.force {
        compaction::check_range(&repeat, &asked, options, &mut filter).await?;
    }
    let printer = Printer {
        out,
        outbox,
        key,
        has_condition: options.condition.is_some(),
        numbers,
        nulls,
    };
    if options.dry_run {
        return printer.dry_run(config, selection, filter, found.rows).await;
    }
    let from = Replay {
        shape: selection.reader().shape().clone(),
        rows: selection.begun().ranges(ReadFrom::First),
        filter,
        pace: Pace::new(options.rate, std::time::Instant::now()),
    };
    let shutdown = Shutdown::on_signals()?;
    let mut progress = Progress::of(found.rows, "rows", READING)?;
    let report = |rows| progress.report(rows);
    let done = replay::run(Arc::new(config.clone()), mappings, from, &shutdown, report).await;
    progress.end();
    let incomplete = |error| incomplete::explain(&error, config, outbox, options);
    let summary = done.map_err(incomplete)?;
    let has_failed_rows = summary.failures.rows > 0;
    let exit = printer.done(summary);
    if has_failed_rows {
        return exit.map_err(incomplete);
    }
    if options.force {
        return exit;
    }
    let check = async {
        // The first connection has been idle for as long as the replay took.
        let client = sql::connect(&info, APPLICATION).await?;
        let mut filter = load_filter(&client, &names.slot, outbox, options).await?;
        let repeat = Repeat {
            has_begun: true,
            ..repeat
        };
        compaction::check_afterwards(&repeat, &replayed, options, &mut filter).await
    };
    let checked = shutdown.until_requested(check).await;
    let checked =
        checked.unwrap_or_else(|| Err(stop!(Exit::Grace, "interrupted after the last row").into()));
    match checked.map_err(incomplete)? {
        Some(overtaken) => Err(overtaken.into()),
        None => exit,
    }
}

/// Returns the index of the `[[outbox]]` to replay.
fn chosen_table(config: &Config, names: &Names, options: &cli::Replay) -> Result<usize, Stop> {
    let Some(wanted) = &options.table else {
        return match config.outbox.len() {
            1 => Ok(0),
            _ => Err(stop!(
                Exit::Usage,
                "name the table with --table: {}",
                names.listed()
            )),
        };
    };
    let index = config.outbox.iter().position(|o| o.table == *wanted);
    index.ok_or_else(|| {
        stop!(
            Exit::Usage,
            "table {} is not an outbox table of this configuration, which has {}",
            table(wanted),
            names.listed()
        )
    })
}

/// Refuses a table without keys.
fn restrict_to_key(selection: &mut Selection, key: &str) -> anyhow::Result<()> {
    let name = selection.reader().table().quoted();
    if !selection.only_key(key) {
        let fix = "select them by --from or --from-seq";
        return Err(stop!(Exit::Usage, "the records of {name} have no key: {fix}").into());
    }
    Ok(())
}

/// Refuses a condition that the server does not accept.
async fn restrict_to_condition(selection: &mut Selection, condition: &str) -> anyhow::Result<()> {
    let name = selection.reader().table().quoted();
    match selection.only_where(condition).await {
        Err(ReadError::Sql(error)) if is_refusal(&error) => Err(stop!(
            Exit::Usage,
            "PostgreSQL refuses the condition ({condition}) on table {name}: {}. Write a condition on its columns, and name \
             other tables and your own functions with their schema",
            format!("{:#}", explain(error)).trim_end_matches('.')
        )
        .into()),
        tried => Ok(tried?),
    }
}

/// Refuses a key of another shard: to publish nothing would look like success.
async fn check_shard(selection: &Selection, config: &Config) -> anyhow::Result<()> {
    let name = selection.reader().table().quoted();
    if let Some(shard) = config.postgres.shard
        && selection.is_key_excluded().await?
    {
        return Err(stop!(
            Exit::Usage,
            "{name} has rows of this key, but shard {shard} publishes none of them: give another --shard"
        )
        .into());
    }
    Ok(())
}

/// Keeps the rows that were asked for. Returns the columns in which a NULL leaves a row out of any range.
async fn restrict<'a>(
    selection: &mut Selection,
    outbox: &'a Outbox,
    options: &cli::Replay,
) -> anyhow::Result<Vec<&'a str>> {
    let name = table(&outbox.table);
    if options.from.is_none() && options.bounds.to.is_none() {
        let has_range = options.bounds.from_seq.or(options.bounds.to_seq).is_some();
        if has_range && let Some(other) = missing_numbers::other_type(selection.reader()).await? {
            return Err(stop!(
                Exit::Usage,
                "column {} of {name} has type {other}, which is not a number: use --from and --to",
                outbox.order_by
            )
            .into());
        }
        selection.only_numbers(options.bounds.from_seq, options.bounds.to_seq);
        return Ok(vec![&outbox.order_by]);
    }
    let timestamp = Some(outbox.timestamp_column.as_str()).filter(|column| !column.is_empty());
    let column = outbox.columns.occurred_at.as_deref().or(timestamp);
    let limited = match column {
        None => Err("no column has role occurred_at".to_owned()),
        Some(column) => selection
            .only_times(column, options.from, options.bounds.to)
            .map(|()| column),
    };
    let column = limited.map_err(|why| {
        stop!(
            Exit::Usage,
            "rows of {name} cannot be selected by time, {why}: use --from-seq and --to-seq"
        )
    })?;
    let mut columns = vec![column, &outbox.order_by];
    columns.dedup();
    Ok(columns)
}

/// Rows without a value in a column that ranges are made of.
struct Nulls {
    columns: String,
    rows: u64,
}

/// Waits until the publisher has passed the selected rows, so that each is published or has a dead
/// letter. Warns if it does not.
async fn caught_up(client: &Client, slot: &str) -> anyhow::Result<()> {
    let lagging = catch_up::wait(client, slot, CAUGHT_UP_WITHIN).await?;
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
async fn load_filter(
    client: &Client,
    slot: &str,
    outbox: &Outbox,
    options: &cli::Replay,
) -> anyhow::Result<Filter> {
    let loaded = store::load_all(client, slot, &[outbox.into()]).await;
    let loaded = loaded.map_err(explain)?;
    let name = outbox.table.to_string();
    let holds = outbox.on_poison == OnPoison::HoldKey;
    let keys = loaded.keys.into_iter();
    let keys = keys.filter(|key| key.outbox == name && (holds || key.holds));
    let held: HashSet<_> = keys.map(|key| (key.topic, key.key)).collect();
    Ok(Filter::new(options.topic.clone(), held, loaded.with_letter))
}

/// What `--json` prints.
#[derive(Serialize)]
struct Replayed<'a> {
    table: String,
    outcome: &'a str,
    /// Rows that were found.
    rows: u64,
    /// `null` of a dry run.
    published: Option<u64>,
    /// Where the rows go that are not left out.
    topics: Vec<Topic>,
    /// Left out: their keys are held.
    held: u64,
    /// Left out: dead letters themselves, open or ignored.
    dead_letters: u64,
    /// Left out: NULL in the column that the range is of, or in `order_by`.
    without_value: u64,
    failed: u64,
    /// The first ones.
    failures: Vec<Row<'a>>,
    /// Numbers that no row has; `null` where they cannot be counted.
    numbers: Option<MissingNumbersReport>,
}

#[derive(Serialize)]
struct Row<'a> {
    event_id: Option<&'a str>,
    topic: &'a str,
    error_class: &'a str,
    error_code: &'a str,
    error_text: &'a str,
}

struct Printer<'a> {
    out: Out,
    outbox: &'a Outbox,
    key: Option<&'a str>,
    has_condition: bool,
    numbers: Result<MissingNumbers, String>,
    nulls: Nulls,
}

impl Printer<'_> {
    async fn dry_run(
        self,
        config: &Config,
        selection: Selection,
        mut filter: Filter,
        total: u64,
    ) -> anyhow::Result<Exit> {
        let mut progress = Progress::of(total, "rows", READING)?;
        let shape = selection.reader().shape().clone();
        let mut rows = selection.ranges(ReadFrom::First);
        while let Some(TableRow { tuple, .. }) = rows.next().await? {
            filter.apply(&shape, &tuple);
            let counts = filter.counts();
            progress.report(counts.rows + counts.other_topics);
        }
        progress.end();
        let summary = Summary {
            filtered: filter.counts(),
            topics: filter.into_topics(),
            published: 0,
            failures: Failures::default(),
        };
        let would = summary.filtered.rows - summary.filtered.left_out();
        let name = table(&self.outbox.table);
        self.out.print_line(&format!(
            "`walpost replay` would publish {would} of {} found in {name}{}",
            quantity(summary.filtered.rows, "row"),
            self.left_out(&summary)
        ))?;
        let topics = Topic::look_up(config, &summary.topics).await;
        self.print_topics(&summary, &topics)?;
        self.print_missing_numbers(&summary)?;
        self.out.print_line("nothing was published")?;
        let exit = self.unless_key_is_held(&summary);
        self.print("would_publish", &summary, None, topics)?;
        exit
    }

    fn done(self, summary: Summary) -> anyhow::Result<Exit> {
        let name = table(&self.outbox.table);
        self.out.print_line(&format!(
            "published {} of {} found in {name}{}",
            summary.published,
            quantity(summary.filtered.rows, "row"),
            self.left_out(&summary)
        ))?;
        let topics = Topic::list(&summary.topics);
        self.print_topics(&summary, &topics)?;
        self.print_missing_numbers(&summary)?;
        for Row {
            event_id,
            topic,
            error_code,
            error_text,
            ..
        } in failures(&summary)
        {
            let event = event_id.unwrap_or("without an id");
            self.out.print_line(&one_line(&format!(
                "event {event} for topic {topic:?} was not published: {error_text} ({error_code})"
            )))?;
        }
        let exit = self.unless_key_is_held(&summary);
        self.print("published", &summary, Some(summary.published), topics)?;
        match summary.failures.rows {
            0 => exit,
            failed => Err(stop!(
                Exit::Error,
                "{} of {name} could not be published; all others were",
                quantity(failed, "row")
            )
            .into()),
        }
    }

    /// Fails if the one key that was asked for is held, as its rows were left out.
    fn unless_key_is_held(&self, summary: &Summary) -> anyhow::Result<Exit> {
        if self.key.is_none() || summary.filtered.held == 0 {
            return Ok(Exit::Done);
        }
        Err(stop!(
            Exit::Error,
            "a dead letter holds this key, so {} cannot be published again. Replay or ignore it first: `walpost dead-letters list` shows it",
            quantity(summary.filtered.held, "row")
        )
        .into())
    }

    fn left_out(&self, summary: &Summary) -> String {
        let Nulls { columns, rows } = &self.nulls;
        [
            (summary.filtered.held, "of held keys".to_owned()),
            (summary.filtered.dead_letters, "with dead letters".into()),
            (*rows, format!("with NULL in column {columns}")),
        ]
        .iter()
        .filter(|(rows, _)| *rows > 0)
        .map(|(rows, why)| format!("; left out: {rows} {why}"))
        .collect()
    }

    fn print_topics(&self, summary: &Summary, topics: &[Topic]) -> anyhow::Result<()> {
        for topic in topics {
            self.out.print_line(&topic.to_string())?;
        }
        let listed: u64 = summary.topics.values().sum();
        match summary.filtered.rows - summary.filtered.left_out() - listed {
            0 => Ok(()),
            rest => self.out.print_line(&format!(
                "further topics, or none: {}",
                quantity(rest, "row")
            )),
        }
    }

    fn print_missing_numbers(&self, summary: &Summary) -> anyhow::Result<()> {
        self.out.print_line(&match &self.numbers {
            _ if summary.filtered.rows == 0 && summary.filtered.other_topics > 0 => {
                "no selected row goes to this topic; --dry-run without --topic lists theirs".into()
            }
            Err(_) if summary.filtered.rows == 0 && self.has_condition => {
                "no selected row meets the condition; deleted rows cannot be counted".into()
            }
            Err(_) if summary.filtered.rows == 0 && self.key.is_some() => {
                "no selected row has this key; deleted rows cannot be counted".into()
            }
            Err(_) if summary.filtered.rows == 0 => "no row is in this range; deleted rows cannot be counted".into(),
            Err(why) => format!("deleted rows cannot be counted: {why}"),
            Ok(MissingNumbers { column, from, to, missing: 0, .. }) => format!(
                "deleted rows: none, every number of column {column} from {from} to {to} has a row"
            ),
            Ok(MissingNumbers { column, from, to, missing, ranges, .. }) => format!(
                "deleted rows: at most {missing}. These numbers of column {column} from {from} to {to} have no row: {}. Transactions that were \
                 rolled back leave the same gaps",
                list_ranges(ranges, *missing)
            ),
        })
    }

    fn print(
        self,
        outcome: &str,
        summary: &Summary,
        published: Option<u64>,
        topics: Vec<Topic>,
    ) -> anyhow::Result<()> {
        let name = table(&self.outbox.table);
        self.out.object(&Replayed {
            table: name.clone(),
            outcome,
            rows: summary.filtered.rows,
            published,
            topics,
            held: summary.filtered.held,
            dead_letters: summary.filtered.dead_letters,
            without_value: self.nulls.rows,
            failed: summary.failures.rows,
            failures: failures(summary).collect(),
            numbers: self
                .numbers
                .ok()
                .map(|numbers| MissingNumbersReport::new(name, numbers)),
        })
    }
}

fn failures(summary: &Summary) -> impl Iterator<Item = Row<'_>> {
    summary.failures.first.iter().map(|failed| Row {
        event_id: failed.event_id.as_deref(),
        topic: &failed.topic,
        error_class: failed.fault.class.name(),
        error_code: &failed.fault.code,
        error_text: &failed.fault.text,
    })
}
