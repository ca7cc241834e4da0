//! `walpost.consumer_dead_letter` within a partition's transaction: inserts new dead letters, locks
//! due ones for a retry, and stores the outcomes. Writes are deferred to the next round trip.
//!
//! Column `event_id` has the event's name in the inbox: its id, or its longer name. With a longer name,
//! column `shared_id` has the id itself.
//!
//! | status | the dead letter |
//! |---|---|
//! | `held` | waits behind an earlier open one of its key |
//! | `pending` | waits for the time of its retry, or for a missing version |
//! | `replaying` | is due, and stays so until an outcome is stored |
//! | `dead` | has no automatic retry left, and waits for an operator |
//! | `resolved`, `ignored` | is closed: it was applied, or an operator has given it up |

use std::time::{Duration, Instant};

use serde_json::Value;
use tokio_postgres::Row;

use super::{
    client::{PipelinedClient, StoreError},
    positions,
    statement::statement,
};
use crate::{
    consume::{
        consumer::{Consumer, Target},
        core::{
            ConsumerRecord, DeadLetterCause, DueDeadLetter, IdOrder, NewDeadLetter, Ownership,
            RetryOutcome, TypeRole, decision::WaitReason,
        },
    },
    core::{
        dead_letter::messages::Fault,
        record::stored::{headers_from_json, headers_to_json},
    },
    postgres::client::script::sql_file,
};

/// The most bytes of dead letters that one statement reads. That is more than a batch of records has, so
/// the retries of a held key outpace its new events.
const MOST_BYTES: i64 = 1 << 20;

/// Stores a new dead letter, unless its event already has one.
pub fn insert(
    client: &PipelinedClient,
    letter: &NewDeadLetter<'_>,
    name_in_inbox: &str,
) -> Result<(), StoreError> {
    let record = letter.record;
    let fault = match &letter.cause {
        DeadLetterCause::Failed(fault) => Some(fault.clone()),
        DeadLetterCause::Waits(reason) => reason.fault(),
    };
    let version = match letter.cause {
        // Only a version above the tombstone's may resolve it.
        DeadLetterCause::Waits(WaitReason::Hidden(deleted)) => Some(deleted),
        _ => record.version.or(record.row_version()),
    };
    let shared_id = Some(&record.event_id).filter(|id| *id != name_in_inbox);
    // An event that only waits behind an earlier dead letter of its key has no fault of its own. The statement
    // then ignores `status()`. It stores `held`, or `replaying` if that dead letter has been closed since it was read.
    // The statement's file lists its parameters in this order: the event, its record, the error, and the retry.
    let is_only_held = fault.is_none();
    client.defer(statement!(
        "dead_letters/insert",
        client.consumer().name,
        name_in_inbox,
        shared_id,
        record.event_type,
        record.scope,
        version,
        record.partition,
        record.offset,
        record.key,
        headers_to_json(&record.headers),
        record.value,
        record.at,
        fault.as_ref().map(|fault| fault.class.name()),
        fault.as_ref().map(|fault| &fault.code),
        fault.as_ref().map(|fault| &fault.text),
        fault.as_ref().map(|fault| &fault.summary),
        is_only_held,
        letter.status().name(),
        letter.retry_after.map(|delay| delay.as_secs_f64()),
        letter.holds_key(),
        record.role == TypeRole::Deleting
    ))
}

/// Lets the dead letters that release 0.10.0 has stored for a table with versions be passed and superseded. That
/// release may have run since the schema's upgrade, so no migration can do this.
pub async fn add_versions(client: &PipelinedClient, partition: i32) -> Result<(), StoreError> {
    let add = statement!("table/add_versions", client.consumer().name, partition);
    let rows = client.query(add).await?;
    let ids = rows.iter().map(|row| row.try_get("id"));
    let ids = ids.collect::<Result<Vec<i64>, _>>()?;
    if !ids.is_empty() {
        client
            .query(statement!("dead_letters/release_next", ids))
            .await?;
    }
    Ok(())
}

/// Whether the partition has a due dead letter apart from `except`. `None`: the fencing token has changed.
pub async fn has_due(
    client: &PipelinedClient,
    of: &Ownership,
    except: &[i64],
) -> Result<Option<bool>, StoreError> {
    let looks_for_due = true;
    let Some(row) = positions::verify(client, of, looks_for_due).await? else {
        return Ok(None);
    };
    // This cheaper test also counts dead letters that must wait for an earlier one of their key.
    if !row.try_get::<_, bool>("may_have_due")? {
        return Ok(Some(false));
    }
    let name = &client.consumer().name;
    let poll = statement!("dead_letters/has_due", name, of.partition, except);
    let rows = client.query(poll).await?;
    Ok(rows.first().map(|row| row.try_get("is_due")).transpose()?)
}

/// Locks up to `most` due dead letters, each the first open one of its key, and makes them `replaying`.
/// It leaves out those whose ids are in `except`. It also returns when an operator last replayed one of them.
pub async fn lock_due(
    client: &PipelinedClient,
    partition: i32,
    except: &[i64],
    most: i64,
    order: IdOrder,
) -> Result<(Vec<DueDeadLetter>, Option<Instant>), StoreError> {
    // A plan that was made for a few dead letters may read the whole table for each one.
    let least_uses = 0;
    client.expire_plans(least_uses)?;
    let text = match order {
        IdOrder::OldestFirst => sql_file!("consumer/dead_letters/lock_oldest_due"),
        IdOrder::NewestFirst => sql_file!("consumer/dead_letters/lock_newest_due"),
    };
    let name = &client.consumer().name;
    let lock = statement!(text = text, name, partition, except, most, MOST_BYTES);
    let mut due = Vec::new();
    let mut replayed_at = None;
    for row in client.query(lock).await? {
        if let Some(seconds) = row.try_get("seconds_since_replay")? {
            // The age is negative if the server's clock has stepped back.
            let age = Duration::try_from_secs_f64(seconds).unwrap_or_default();
            replayed_at = replayed_at.max(Instant::now().checked_sub(age));
        }
        due.push(from_row(client.consumer(), partition, &row).await?);
    }
    Ok((due, replayed_at))
}

/// Locks for each of `heads` up to `each` dead letters that come next in its key. Returns one list for each head.
/// A list ends before the first dead letter that has its own reason to wait, or has another partition or scope.
pub async fn lock_followers(
    client: &PipelinedClient,
    heads: &[DueDeadLetter],
    each: i64,
) -> Result<Vec<Vec<DueDeadLetter>>, StoreError> {
    let ids: Vec<_> = heads.iter().map(|head| head.id).collect();
    let lock = statement!("dead_letters/lock_followers", ids, each, MOST_BYTES);
    let mut followers = vec![Vec::new(); heads.len()];
    for row in client.query(lock).await? {
        // Column `head` is a position in `ids`, counted from 1.
        let head = row.try_get::<_, i64>("head")? as usize - 1;
        followers[head]
            .push(from_row(client.consumer(), heads[head].record.partition, &row).await?);
    }
    Ok(followers)
}

/// Resolves these dead letters. Returns the held ones that follow them, each with the id of its predecessor.
pub async fn resolve_and_lock_successors(
    client: &PipelinedClient,
    partition: i32,
    ids: &[i64],
) -> Result<Vec<(i64, DueDeadLetter)>, StoreError> {
    let outcomes = Vec::from_iter(ids.iter().map(|id| (*id, RetryOutcome::Resolved)));
    update_statuses(client, &outcomes)?;
    let lock = statement!("dead_letters/lock_successors", ids);
    let mut successors = Vec::new();
    let mut others = ids.to_vec();
    for row in client.query(lock).await? {
        let predecessor: i64 = row.try_get("predecessor")?;
        others.retain(|id| *id != predecessor);
        successors.push((
            predecessor,
            from_row(client.consumer(), partition, &row).await?,
        ));
    }
    if !others.is_empty() {
        // Their keys may go on in another partition or scope.
        client.defer(statement!("dead_letters/release_next", others))?;
    }
    Ok(successors)
}

async fn from_row(
    consumer: &Consumer,
    partition: i32,
    row: &Row,
) -> Result<DueDeadLetter, StoreError> {
    let headers: Value = row.try_get("headers")?;
    let attempts: i32 = row.try_get("attempts")?;
    let name: String = row.try_get("event_id")?;
    let (event_id, stored_as) = match row.try_get("shared_id")? {
        Some(shared_id) => (shared_id, Some(name)),
        None => (name, None),
    };
    let record = ConsumerRecord {
        partition,
        offset: row.try_get("offset")?,
        event_id,
        stored_as,
        event_type: row.try_get("event_type")?,
        key: row.try_get("key")?,
        at: row.try_get("at")?,
        headers: headers_from_json(&headers).map_err(|e| StoreError(anyhow::anyhow!(e)))?,
        value: row.try_get("value")?,
        ..ConsumerRecord::default()
    };
    // This decodes the value, and reads type, scope and version. It fails while the schema registry is down.
    // An invalid record is no error here: it comes back with its `fault` set.
    let record = consumer.parser.parse_dead_letter(record).await;
    let mut record = record.map_err(|failure| StoreError(failure.into()))?;
    if row.try_get("may_lack_version")? {
        consumer.parser.accept_tombstone(&mut record);
    }
    Ok(DueDeadLetter {
        id: row.try_get("id")?,
        attempts: attempts.unsigned_abs(),
        record,
        // `is_gap`: it is a gap letter. `is_accepted`: an operator has replayed it although its version is out of
        // order.
        is_gap: row.try_get("is_gap")?,
        is_accepted: row.try_get("is_accepted")?,
    })
}

/// Stores the outcomes of retries, by id, and lets the next held dead letter of each key run once those before
/// it are closed.
pub fn store_outcomes(
    client: &PipelinedClient,
    outcomes: &[(i64, RetryOutcome)],
) -> Result<(), StoreError> {
    update_statuses(client, outcomes)?;
    let ids: Vec<_> = outcomes.iter().map(|(id, _)| id).collect();
    client.defer(statement!("dead_letters/release_next", ids))
}

fn update_statuses(
    client: &PipelinedClient,
    outcomes: &[(i64, RetryOutcome)],
) -> Result<(), StoreError> {
    let not_applied = |code, why| {
        Some(Fault::event(
            code,
            format!("it was not applied, because {why}"),
        ))
    };
    let is_table = matches!(client.consumer().target, Target::Table(_));
    let mut faults = Vec::new();
    let mut delays = Vec::new();
    let mut versions = Vec::new();
    for (_, outcome) in outcomes {
        let (fault, delay, version) = match outcome {
            RetryOutcome::Resolved => (None, None, None),
            RetryOutcome::Stale => (
                not_applied("version_stale", "its key already had a higher version"),
                None,
                None,
            ),
            RetryOutcome::Unlisted => (
                not_applied("type_skipped", "`types` does not list its type"),
                None,
                None,
            ),
            RetryOutcome::Hidden(deleted) => {
                (WaitReason::Hidden(*deleted).fault(), None, Some(deleted))
            }
            // Without a delay it is not retried again, and waits for an operator.
            RetryOutcome::Failed(fault, delay) => (Some(fault.clone()), *delay, None),
            // It becomes a gap letter. Unless it is due, it has no delay: the missing version wakes it.
            RetryOutcome::Waits {
                fault,
                version,
                is_due,
            } => (
                Some(fault.clone()),
                is_due.then_some(Duration::ZERO),
                Some(version),
            ),
        };
        faults.push(fault);
        delays.push(delay.map(|delay| delay.as_secs_f64()));
        versions.push(version);
    }
    let ids: Vec<_> = outcomes.iter().map(|(id, _)| id).collect();
    let column =
        |field: fn(&Fault) -> &str| Vec::from_iter(faults.iter().map(|it| it.as_ref().map(field)));
    let is_passed = |(_, it): &(_, RetryOutcome)| is_table || matches!(it, RetryOutcome::Hidden(_));
    // Each is `resolved`, `pending` or `dead`.
    let new_statuses = Vec::from_iter(outcomes.iter().map(|(_, it)| it.change().target().name()));
    client.defer(statement!(
        "dead_letters/store_outcomes",
        ids,
        new_statuses,
        delays,
        versions,
        column(|fault| fault.class.name()),
        column(|fault| &fault.code),
        column(|fault| &fault.text),
        column(|fault| &fault.summary),
        Vec::from_iter(outcomes.iter().map(is_passed))
    ))
}
