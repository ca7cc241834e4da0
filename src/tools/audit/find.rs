//! `walpost find`: reads what the verdict on one event asks for, until there is one. Most events need only
//! their row, their dead letter, or a few records of their partition. With `--key` it does the same for
//! the newest rows of a key together.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{
    gather::{
        Database,
        find::{
            Limits, connect, consumers,
            facts::EventFacts,
            key::{Omission, search_key},
            row::{InTables, search_tables},
            shards,
            sources::{Sources, part_of},
            spelling::spellings,
        },
    },
    judge::verdict::Verdict,
    report::{self, answer::Answer, key::KeyAnswer},
};
use crate::{
    base::error::Exit,
    config::{Config, Shard},
    postgres::client::{conninfo::ConnInfo, error::explain, sql},
    stop,
};

/// After its limit, a search has this long to report what it has found.
const GRACE: Duration = Duration::from_secs(3);

/// The parts of the time after which a search by key has ended in the tables, and in the slot and the topics.
/// The rest is for the consumers of its events.
const TABLES_PART: f64 = 0.4;
const SOURCES_PART: f64 = 0.9;

/// Finds the event whose id was typed as `text`. It opens its own connections, never blocks the runtime,
/// and stops when it is dropped. A failure of the broker is a note in the answer.
pub async fn find(
    config: &Config,
    info: &ConnInfo,
    text: &str,
    limits: Limits,
) -> anyhow::Result<Answer> {
    let spellings = spellings(text)?;
    let finder = Finder::new(config, info, limits);
    finder
        .run(async move |finder| finder.by_id(spellings).await)
        .await
}

/// Like [`find`], for the newest events of a record key that have a row.
pub async fn find_key(
    config: &Config,
    info: &ConnInfo,
    key: &str,
    limits: Limits,
) -> anyhow::Result<KeyAnswer> {
    if key.contains('\0') {
        let why =
            "a key cannot have a zero byte here: write a binary key as \\x followed by hex digits";
        return Err(stop!(Exit::Usage, "{why}").into());
    }
    let key = key.to_owned();
    let finder = Finder::new(config, info, limits);
    finder
        .run(async move |finder| finder.by_key(key).await)
        .await
}

struct Finder {
    config: Config,
    info: ConnInfo,
    limits: Limits,
    deadline: Instant,
    stop: CancellationToken,
}

impl Finder {
    fn new(config: &Config, info: &ConnInfo, limits: Limits) -> Finder {
        Finder {
            config: config.clone(),
            info: info.clone(),
            limits,
            deadline: Instant::now() + limits.within,
            stop: CancellationToken::new(),
        }
    }

    /// The calls of the Kafka client block, so all of the search runs on a thread that may.
    async fn run<T: Send + 'static>(
        self,
        search: impl AsyncFnOnce(&Finder) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let within = self.limits.within;
        let _stops_when_dropped = self.stop.clone().drop_guard();
        let search = spawn_blocking(move || {
            Handle::current().block_on(self.stop.run_until_cancelled(search(&self)))
        });
        let Ok(ended) = timeout(within + GRACE, search).await else {
            let fix = "`walpost check` tells whether the servers can be used";
            return Err(stop!(
                Exit::Grace,
                "the search got no answer within {within:?}: {fix}"
            )
            .into());
        };
        ended?.context("interrupted")?
    }

    async fn by_id(&self, spellings: Vec<String>) -> anyhow::Result<Answer> {
        let within = self.limits.within;
        let client = &connect(&self.info, within).await?;
        let mut database = Database {
            config: &self.config,
            info: &self.info,
            client,
        };
        let shard = shards::shard_of_event(database, &spellings, within / 4).await?;
        let other_shard = self.other_shard(shard);
        let other_config = other_shard.map(|shard| shards::config_of_shard(&self.config, shard));
        database.config = other_config.as_ref().unwrap_or(&self.config);

        let in_tables = search_tables(database, &spellings, within / 2).await?;
        let mut events = [EventFacts::new(spellings, in_tables)];
        let mut sources = Sources::new(database, self.limits, self.deadline, self.stop.clone());
        let verdict = sources.judge(&mut events).await?[0];
        let [mut facts] = events;
        // The event may be in the table that could not be searched.
        if verdict == Verdict::NotFound
            && let Some(error) = facts.tables.failure.take()
        {
            return Err(error);
        }
        answer(database, &facts, verdict, other_shard).await
    }

    async fn by_key(&self, key: String) -> anyhow::Result<KeyAnswer> {
        let tables_until = part_of(self.deadline, TABLES_PART);
        let sources_until = part_of(self.deadline, SOURCES_PART);
        let client = Arc::new(connect(&self.info, self.limits.within).await?);
        let mut found = search_key(&self.config, &self.info, &client, &key, tables_until).await?;
        // The key may be in the table that could not be searched.
        let is_failure = |it: &Omission| matches!(it, Omission::Failure(_));
        if found.rows.is_empty()
            && let Some(index) = found.omissions.iter().position(is_failure)
            && let Omission::Failure(error) = found.omissions.swap_remove(index)
        {
            return Err(error);
        }
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        sql::limit_statements(&client, time_left + GRACE)
            .await
            .map_err(explain)?;

        // A key has one shard, unless its columns differ in type between the tables.
        let mut answers = Vec::new();
        while let Some(shard) = found.rows.first().map(|it| it.shard) {
            let rows = found.rows.extract_if(.., |it| it.shard == shard);
            let mut events = Vec::from_iter(rows.map(|it| {
                let in_tables = InTables {
                    row: Some(it.row),
                    ..InTables::default()
                };
                EventFacts::new(Vec::new(), in_tables)
            }));
            let other_shard = self.other_shard(shard);
            let other_config =
                other_shard.map(|shard| shards::config_of_shard(&self.config, shard));
            let database = Database {
                config: other_config.as_ref().unwrap_or(&self.config),
                info: &self.info,
                client: &client,
            };
            let mut sources = Sources::new(database, self.limits, sources_until, self.stop.clone());
            let verdicts = sources.judge(&mut events).await?;
            for (facts, verdict) in events.iter().zip(verdicts) {
                answers.push(answer(database, facts, verdict, other_shard).await?);
            }
        }
        Ok(KeyAnswer::new(&self.config, key, answers, &found))
    }

    fn other_shard(&self, of_event: Option<Shard>) -> Option<Shard> {
        of_event.filter(|shard| self.config.postgres.shard != Some(*shard))
    }
}

/// Asks the consumers about the event, and puts its verdict into words.
async fn answer(
    database: Database<'_>,
    facts: &EventFacts,
    verdict: Verdict,
    other_shard: Option<Shard>,
) -> anyhow::Result<Answer> {
    let inboxes = match verdict {
        Verdict::Delayed => Vec::new(),
        _ => consumers::read_inboxes(database, facts, &[facts.names().event_id]).await?,
    };
    Ok(report::find::answer(
        database.config,
        facts,
        verdict,
        inboxes,
        other_shard,
    ))
}
