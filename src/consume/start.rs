//! What must be there before a consumer begins: its tables, its function, and a position for each partition.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context as _;
use rdkafka::{
    consumer::{BaseConsumer, Consumer as _},
    types::RDKafkaRespErr,
};
use tokio::task::{AbortHandle, spawn_blocking};
use tokio_postgres::{Client, error::SqlState, types::Type};
use tracing::warn;

use super::{
    consumer::{Consumer, Handler},
    first_start::{self, Attempts, Beginning},
    group::offsets,
    guard,
    progress::Progress,
    queue,
};
use crate::{
    base::error::{Exit, Failure, Stop},
    config::consumer::From,
    kafka::{self, Factory, reader::LastFailure, topic_id},
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote::table, sql},
        slot::schema_version,
    },
    stop,
};

/// How long it may take in all to find out where the topic and the positions are.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// How long Kafka may take to say where a partition begins and ends.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);

/// Whatever the role's default is: at a stricter level a statement that waited for a claim or a position fails with 40001.
const ISOLATION: &str = "-c default_transaction_isolation=read\\ committed";

/// Why a partition with `has_gap` is not read.
pub const REFUSED: &str = ": Kafka did not have the next record earlier, so the log was truncated";

/// What `--accept-gap` does about a gap.
pub const GO_ON: &str = "To go on with what the topic has";

/// Where a partition of the topic begins and ends now.
#[derive(Clone, Copy, Debug)]
pub struct Ends {
    pub partition: i32,
    pub beginning: i64,
    pub end: i64,
}

/// The topic as it is now.
#[derive(Clone, Debug)]
pub struct Topic {
    name: String,
    /// Another one once the topic is recreated; `None` of an old cluster.
    pub id: Option<String>,
    pub partitions: Vec<Ends>,
}

/// Kafka lists no partitions of a topic.
#[derive(Debug, thiserror::Error)]
#[error("topic {topic} doesn't exist, or may not be read")]
struct NoPartitions {
    topic: String,
    /// Kafka says that it doesn't exist.
    is_missing: bool,
}

/// Makes a client for questions about topics. Blocks.
pub(super) fn client_without_group(
    factory: &Factory,
) -> anyhow::Result<kafka::Client<BaseConsumer<LastFailure>>> {
    factory.wait_for_token()?;
    // Closing a client with a group waits for its coordinator, without a limit.
    let mut factory = factory.clone();
    factory.settings.remove("group.id");
    factory
        .create(LastFailure::default())
        .context("make a Kafka client")
}

/// Asks Kafka for the topics that the login may describe, and sorts them. Blocks.
pub fn list_topics(factory: &Factory) -> anyhow::Result<Vec<String>> {
    let client = client_without_group(factory)?;
    let metadata = client.fetch_metadata(None, KAFKA_TIMEOUT);
    let metadata = metadata.map_err(|error| LastFailure::explain(&client, error));
    let metadata = metadata.context("ask Kafka for its topics")?;
    let mut names: Vec<_> = metadata
        .topics()
        .iter()
        .map(|topic| topic.name().to_owned())
        .collect();
    names.sort_unstable();
    Ok(names)
}

/// Asks Kafka; blocks.
pub fn query_topic(factory: &Factory, topic: &str) -> anyhow::Result<Topic> {
    let client = client_without_group(factory)?;
    let metadata = client.fetch_metadata(Some(topic), KAFKA_TIMEOUT);
    let metadata = metadata.map_err(|error| LastFailure::explain(&client, error));
    let metadata = metadata.context("ask Kafka for the topic's partitions")?;
    let found = metadata.topics().iter().find(|found| found.name() == topic);
    let partitions = found.map_or(&[][..], |found| found.partitions());
    if partitions.is_empty() {
        let unknown = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART;
        let is_missing = found.and_then(|found| found.error()) == Some(unknown);
        let topic = topic.to_owned();
        return Err(NoPartitions { topic, is_missing }.into());
    }
    let ends = partitions.iter().map(|partition| {
        let partition = partition.id();
        let (beginning, end) = client
            .fetch_watermarks(topic, partition, KAFKA_TIMEOUT)
            .with_context(|| format!("ask Kafka where partition {partition} begins and ends"))?;
        Ok(Ends {
            partition,
            beginning,
            end,
        })
    });
    Ok(Topic {
        name: topic.to_owned(),
        partitions: ends.collect::<anyhow::Result<_>>()?,
        id: topic_id(&client, topic, KAFKA_TIMEOUT)?,
    })
}

/// Whether somebody has read the topic as the consumer's group, by the group's offsets. Blocks.
fn has_offsets(factory: &Factory, topic: &Topic) -> anyhow::Result<bool> {
    let client = factory.create(LastFailure::default());
    let client: kafka::Client<BaseConsumer<LastFailure>> = client.context("make a Kafka client")?;
    let partitions: Vec<_> = topic.partitions.iter().map(|ends| ends.partition).collect();
    let found = offsets::from_outside(&client, &topic.name, &partitions);
    Ok(!found
        .context("ask Kafka for the group's offsets")?
        .is_empty())
}

/// A connection of this consumer.
pub async fn connect(info: &ConnInfo, consumer: &Consumer) -> Result<Client, Failure> {
    Ok(connect_with(info, consumer, "").await?.0)
}

/// The same with more settings, each as `-c name=value`, and with the task that has the socket.
pub async fn connect_with(
    info: &ConnInfo,
    consumer: &Consumer,
    settings: &str,
) -> Result<(Client, AbortHandle), Failure> {
    let name = format!("walpost:consume:{}", consumer.name);
    sql::connect_to_abort(info, &name, &format!("{ISOLATION} {settings}")).await
}

fn is_missing(error: &tokio_postgres::Error) -> bool {
    let code = error.code();
    code == Some(&SqlState::UNDEFINED_TABLE) || code == Some(&SqlState::INSUFFICIENT_PRIVILEGE)
}

/// The schema is ours, the guard has not stopped the consumer, and the function is one that can be called.
pub async fn check(client: &Client, info: &ConnInfo, consumer: &Consumer) -> anyhow::Result<()> {
    let database = &info.database;
    let version = match client.query_typed(&schema_version::version(), &[]).await {
        Ok(rows) => rows.first().map(|row| row.try_get(0)).transpose()?,
        Err(error) if is_missing(&error) => None,
        Err(error) => return Err(explain(error)),
    };
    let Some(version) = version else {
        return Err(stop!(
            Exit::Slot,
            "database {database} has no schema walpost that this role can read: run `walpost init`"
        )
        .into());
    };
    schema_version::check(version, database)?;
    let text = "SELECT pg_catalog.getdatabaseencoding()";
    let row = client.query_typed_one(text, &[]).await.map_err(explain)?;
    let encoding: String = row.try_get(0)?;
    if encoding != "UTF8" {
        return Err(stop!(
            Exit::Usage,
            "database {database} has encoding {encoding}, and events may have any character: walpost consume needs UTF8"
        )
        .into());
    }
    match consumer.queue {
        Some(_) => queue::check_name(client, consumer).await?,
        None => check_name(client, consumer).await?,
    }
    guard::check(client, consumer).await?;
    let Handler::Sql { function, .. } = &consumer.handler else {
        return Ok(());
    };
    let text = "SELECT (SELECT p.prorettype = 'pg_catalog.void'::pg_catalog.regtype
        FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace
        WHERE n.nspname = $1 AND p.proname = $2 AND p.prokind = 'f' AND p.pronargs = 1
          AND p.proargtypes[0] = 'walpost.event'::pg_catalog.regtype)";
    let values = [
        (&function.schema as _, Type::TEXT),
        (&function.name as _, Type::TEXT),
    ];
    let row = client.query_typed_one(text, &values).await;
    let row = row.map_err(explain)?;
    let name = table(function);
    match row.try_get(0)? {
        Some(true) => Ok(()),
        Some(false) => Err(stop!(
            Exit::Usage,
            "function {name}(walpost.event) returns a value, which nobody would read: let it return void"
        )
        .into()),
        None => Err(stop!(
            Exit::Usage,
            "there is no function {name}(walpost.event) in database {database}: create it, returning void, or change consumer.function"
        )
        .into()),
    }
}

/// Fails if the topic was moved between `topic` and `topics` or `topic_pattern`. Under its new name
/// it would have an empty inbox, so its events would be applied again.
async fn check_name(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let (name, topic) = (&consumer.name, &consumer.topic);
    let (other, fix) = if *name == consumer.configured_name {
        (
            consumer.name_with(topic),
            format!("move it from `topic` to `topics = [\"{topic}\"]`"),
        )
    } else {
        (
            consumer.configured_name.clone(),
            format!("keep `topic = \"{topic}\"`, and add only the other topics to `topics`"),
        )
    };
    let text = "SELECT FROM walpost.consumer_position WHERE consumer = $1 AND topic = $2 LIMIT 1";
    let values = [(&other as _, Type::TEXT), (topic as _, Type::TEXT)];
    if client
        .query_typed(text, &values)
        .await
        .map_err(explain)?
        .is_empty()
    {
        return Ok(());
    }
    Err(stop!(
        Exit::Usage,
        "topic {topic} was read under the name {other}, and as {name} its events would be applied again: {fix}"
    )
    .into())
}

/// Positions, and the topic's id, as the database has them.
struct Stored {
    position: i64,
    topic_id: Option<String>,
    has_gap: bool,
    gaps_accepted: i64,
}

async fn stored(client: &Client, consumer: &Consumer) -> anyhow::Result<BTreeMap<i32, Stored>> {
    let text = "SELECT partition, next_offset, topic_id, topic, has_gap, gaps_accepted::bigint FROM walpost.consumer_position WHERE consumer = $1";
    let values = [(&consumer.name as _, Type::TEXT)];
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    let stored = rows.iter().map(|row| {
        let topic: String = row.try_get(3)?;
        if topic != consumer.topic {
            let (name, mine) = (&consumer.name, &consumer.topic);
            return Err(stop!(
                Exit::Usage,
                "consumer {name} belongs to topic {topic}: give the one of topic {mine} another name"
            )
            .into());
        }
        let (position, topic_id) = (row.try_get(1)?, row.try_get(2)?);
        let stored = Stored { position, topic_id, has_gap: row.try_get(4)?, gaps_accepted: row.try_get(5)? };
        Ok((row.try_get(0)?, stored))
    });
    stored.collect()
}

/// What the topic has, held against the positions.
pub struct Compared {
    pub topic: Topic,
    /// There are no positions yet.
    is_first: bool,
    gaps: Vec<Gap>,
    /// What is missing, and what `--accept-gap` does about it.
    missing: Option<(String, &'static str)>,
}

/// Others may apply events meanwhile: a position from before is compared with the topic's end, and one from after with its
/// beginning.
pub async fn compare(
    client: &Client,
    settings: &Factory,
    consumer: &Consumer,
) -> anyhow::Result<Compared> {
    let before = stored(client, consumer).await?;
    let (settings, name) = (settings.clone(), consumer.topic.clone());
    let is_first = before.is_empty();
    let asks_group = is_first && consumer.from == From::Latest;
    let looked = spawn_blocking(move || {
        let topic = query_topic(&settings, &name)?;
        let is_known = asks_group && has_offsets(&settings, &topic)?;
        anyhow::Ok((topic, is_known))
    });
    let (topic, is_known) = looked.await??;
    let after = stored(client, consumer).await?;
    let is_known = is_known && after.is_empty();
    let gaps = gaps(&before, &after, &topic);
    let whys: Vec<_> = gaps.iter().map(|gap| gap.why.as_str()).collect();
    let missing = if is_known {
        // The new first start would pass over what came since the real one.
        let why = "the database has no positions, but the group in Kafka has offsets: the database was put back to before the first start, \
                   or another program used the group";
        Some((why.to_owned(), "To begin at the end of the topic"))
    } else if gaps.is_empty() {
        None
    } else {
        Some((whys.join("; "), GO_ON))
    };
    Ok(Compared {
        topic,
        is_first: after.is_empty(),
        gaps,
        missing,
    })
}

impl Compared {
    /// Whether a running consumer has to stop although Kafka refused nothing. A recreated topic may look like the old one, and a
    /// rebalance drops a refusal that was not read yet. What retention removed may still be in hand.
    pub fn is_final(&self, progress: &Progress) -> bool {
        let seen = progress.lock();
        self.gaps.iter().any(|gap| {
            // A broker may not know yet of a partition that was added.
            let is_listed = self
                .topic
                .partitions
                .iter()
                .any(|ends| ends.partition == gap.partition);
            let ours = seen.partitions.get(&gap.partition).filter(|_| is_listed);
            gap.is_recreated
                || ours.is_some_and(|ours| ours.position == gap.position && ours.oldest.is_none())
        })
    }

    /// Fails if events are missing.
    pub fn check(&self, consumer: &Consumer) -> anyhow::Result<()> {
        let Some((why, what)) = &self.missing else {
            return Ok(());
        };
        Err(missing(consumer, why, what))
    }

    /// Records which partitions end before their positions: a later comparison misses that once they have grown.
    pub async fn store(&self, client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
        let text = "UPDATE walpost.consumer_position SET has_gap = true WHERE consumer = $1 AND partition = $2 AND gaps_accepted = $3 RETURNING 1";
        for gap in &self.gaps {
            let Some(accepted) = gap.truncated_after else {
                continue;
            };
            let values = [
                (&consumer.name as _, Type::TEXT),
                (&gap.partition as _, Type::INT4),
                (&accepted as _, Type::INT8),
            ];
            let stored = client.query_typed(text, &values).await.map_err(explain)?;
            anyhow::ensure!(
                !stored.is_empty(),
                "a gap was accepted during the comparison"
            );
        }
        Ok(())
    }
}

/// Ends the process. `what`: what `--accept-gap` does.
pub fn missing(consumer: &Consumer, why: &str, what: &str) -> anyhow::Error {
    let name = &consumer.name;
    stop!(
        Exit::Slot,
        "events of consumer {name} are missing: {why}. {what}: `walpost consume {name} --accept-gap`"
    )
    .into()
}

/// Makes sure that there are positions, and that the topic has what comes next. With `accept` the consumer goes on without that.
pub(super) async fn agree(
    client: &Client,
    settings: &Factory,
    consumer: &Consumer,
    accept: bool,
    attempts: Attempts,
) -> anyhow::Result<()> {
    let mut beginning = first_start::note(client, settings, consumer, attempts).await?;
    let compared = compare(client, settings, consumer).await;
    let error = compared.as_ref().err();
    if let Some(NoPartitions {
        is_missing: true, ..
    }) = error.and_then(|error| error.downcast_ref())
    {
        first_start::note_missing_topic(client, consumer).await?;
    }
    let compared = compared?;
    if !accept {
        compared.store(client, consumer).await?;
        compared.check(consumer)?;
    }
    let topic = &compared.topic;
    if compared.is_first {
        if compared.missing.is_some() {
            // The operator has accepted that the real first start is not known.
            beginning = Beginning::End;
        }
        first_start::begin(client, settings, consumer, topic, beginning).await?;
    }
    if let Some((why, _)) = compared.missing {
        return pass(client, consumer, topic, &compared.gaps, &why).await;
    }
    // Kafka may not have told it at the first start.
    let text = "UPDATE walpost.consumer_position SET topic_id = $2 WHERE consumer = $1 AND topic_id IS NULL AND $2 IS NOT NULL";
    let values = [
        (&consumer.name as _, Type::TEXT),
        (&topic.id as _, Type::TEXT),
    ];
    let known = client.query_typed(text, &values).await;
    known.map(drop).map_err(explain)
}

/// What is between a position and the topic is lost, or the topic was recreated.
struct Gap {
    partition: i32,
    position: i64,
    /// Where the topic goes on.
    beginning: i64,
    /// Other records may have the offsets of those that were read.
    is_recreated: bool,
    /// If the partition ends before the position: how many of its gaps were accepted until then.
    truncated_after: Option<i64>,
    why: String,
}

fn gaps(before: &BTreeMap<i32, Stored>, after: &BTreeMap<i32, Stored>, topic: &Topic) -> Vec<Gap> {
    let other_id = |stored: &Stored| Some(stored.topic_id.as_ref()? != topic.id.as_ref()?);
    let is_other = after.values().any(|stored| other_id(stored) == Some(true));
    let gap = |(partition, stored): (&i32, &Stored)| {
        let (partition, position) = (*partition, stored.position);
        let gap = |beginning, is_recreated, why| Gap {
            partition,
            position,
            beginning,
            is_recreated,
            truncated_after: None,
            why: format!("partition {partition}{why}"),
        };
        let was = before.get(&partition).map_or(0, |before| before.position);
        let mut found = topic.partitions.iter();
        let Some(ends) = found.find(|ends| ends.partition == partition) else {
            // Once that is accepted its row stands at 0, with the new id.
            let is_gap = was > 0 || stored.has_gap || other_id(stored) == Some(true);
            return is_gap.then(|| gap(0, is_other, " doesn't exist any more".into()));
        };
        let (beginning, end) = (ends.beginning, ends.end);
        if is_other {
            let why = format!(": the topic was recreated since record {position}");
            Some(gap(beginning, true, why))
        } else if position < beginning {
            let last = beginning - 1;
            let why =
                format!(": records {position} to {last} were removed before they were applied");
            Some(gap(beginning, false, why))
        } else if was > end {
            let why = format!(
                ": the next record is {was}, but the partition ends at {end}: the log was truncated, or the topic recreated"
            );
            Some(Gap {
                truncated_after: before.get(&partition).map(|before| before.gaps_accepted),
                ..gap(beginning, true, why)
            })
        } else if stored.has_gap {
            Some(gap(beginning, true, REFUSED.into()))
        } else {
            None
        }
    };
    after.iter().filter_map(gap).collect()
}

/// Moves positions to the end of their gaps, unless somebody else has moved them. An owner that still has such a partition finds
/// another token. An event without an id is known by its place in the topic. A recreated topic has other events there, so the old ones
/// get another name. Only the owner of a partition runs its letters, so those of a partition that is gone move to partition 0.
const PASS: &str = r#"WITH gap AS MATERIALIZED (
      SELECT p.partition, g.beginning, g.is_recreated, '@' || pg_catalog.to_hex($4) AS suffix
      FROM walpost.consumer_position p
        JOIN ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($7), pg_catalog.unnest($8)) AS g (partition, beginning, is_recreated, position) USING (partition)
      WHERE p.consumer = $1 AND (p.next_offset = g.position OR p.has_gap OR p.topic_id IS DISTINCT FROM $6) FOR UPDATE OF p
    ), moved AS (
      UPDATE walpost.consumer_position p SET next_offset = g.beginning, token = $4, topic_id = $6, updated_at = pg_catalog.clock_timestamp(),
        has_gap = false, gaps_accepted = p.gaps_accepted + 1,
        added_at = CASE WHEN p.topic_id <> $6 THEN pg_catalog.clock_timestamp() ELSE p.added_at END
      FROM gap g WHERE p.consumer = $1 AND p.partition = g.partition
    ), claims AS (
      UPDATE walpost.inbox i SET event_id = i.event_id || g.suffix FROM gap g
      WHERE i.consumer = $1 AND i.partition = g.partition AND g.is_recreated AND i.event_id = i.partition || '/' || i."offset"
    ), letters AS (
      UPDATE walpost.consumer_dead_letter d SET partition = CASE WHEN d.partition < $9 THEN d.partition ELSE 0 END,
        event_id = d.event_id || CASE WHEN d.event_id = d.partition || '/' || d."offset" THEN g.suffix ELSE '' END
      FROM gap g WHERE d.consumer = $1 AND d.partition = g.partition AND (g.is_recreated OR d.partition >= $9)
    )
    INSERT INTO walpost.audit_log (verb, detail) VALUES ('accept-gap', pg_catalog.jsonb_build_object('consumer', $1, 'gap', $5))"#;

async fn pass(
    client: &Client,
    consumer: &Consumer,
    topic: &Topic,
    gaps: &[Gap],
    whys: &str,
) -> anyhow::Result<()> {
    let partitions: Vec<_> = gaps.iter().map(|gap| gap.partition).collect();
    let beginnings: Vec<_> = gaps.iter().map(|gap| gap.beginning).collect();
    let positions: Vec<_> = gaps.iter().map(|gap| gap.position).collect();
    let recreated: Vec<_> = gaps.iter().map(|gap| gap.is_recreated).collect();
    let token: i64 = rand::random();
    let count = topic.partitions.len() as i64;
    let values = [
        (&consumer.name as _, Type::TEXT),
        (&partitions as _, Type::INT4_ARRAY),
        (&beginnings as _, Type::INT8_ARRAY),
        (&token as _, Type::INT8),
        (&whys as _, Type::TEXT),
        (&topic.id as _, Type::TEXT),
        (&recreated as _, Type::BOOL_ARRAY),
        (&positions as _, Type::INT8_ARRAY),
        (&count as _, Type::INT8),
    ];
    client.query_typed(PASS, &values).await.map_err(explain)?;
    warn!("gap accepted: {whys}");
    Ok(())
}

/// Whether it is worth another try.
pub fn sorted(error: anyhow::Error) -> Failure {
    match error.downcast::<Stop>() {
        Ok(stop) => Failure::Stop(stop),
        Err(error) => Failure::Passing(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_records_stop_a_running_consumer_once_it_has_none_of_them_in_hand() {
        let gap = Gap {
            partition: 0,
            position: 5,
            beginning: 9,
            is_recreated: false,
            truncated_after: None,
            why: String::new(),
        };
        let topic = Topic {
            name: "t".into(),
            id: None,
            partitions: vec![Ends {
                partition: 0,
                beginning: 9,
                end: 9,
            }],
        };
        let mut compared = Compared {
            topic,
            is_first: false,
            gaps: vec![gap],
            missing: None,
        };
        let progress = Progress::default();
        assert!(!compared.is_final(&progress), "another process has it");
        for (position, oldest, stops) in [(5, Some(1), false), (5, None, true), (9, None, false)] {
            progress.moves(0, position, oldest);
            assert_eq!(compared.is_final(&progress), stops, "{position} {oldest:?}");
        }
        progress.moves(0, 5, None);
        compared.topic.partitions.clear();
        assert!(!compared.is_final(&progress), "the answer may be stale");
    }
}
