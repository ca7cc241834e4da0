//! The publisher's regular work on the table: it begins the attempts that are due, finds the dead
//! letters that are to be sent, and counts them.
//!
//! # Invariant
//!
//! Each change handles a bounded page, so that many dead letters do not delay the writes that let the
//! slot advance. Counts grow with the table. Those that only report are made the less often the longer they take.

use std::time::{Duration, Instant};

use futures_util::future::{join, try_join3, try_join5};
use tokio_postgres::{Client, Error, error::SqlState, types::Type};

use super::{Durability, StoreError, Values, begin, count_of, position_of};
use crate::{
    core::dead_letter::messages::{DeadLetterCounts, DueDeadLetter, Poll, Polled, SlotOwner},
    postgres::client::script::sql_file,
};

/// The most attempts that one poll begins.
const DUE_PAGE: i64 = 200;

/// The most dead letters that one poll names for sending.
const REPLAYING_PAGE: i64 = 1000;

/// The most dead letters of an opened topic that are rescheduled at once.
const OPENED_PAGE: i64 = 500;

/// The pause after a count that only reports, as a multiple of its duration.
const COUNT_PAUSE_FACTOR: u32 = 20;

/// While replays fill each poll's page, the open dead letters are counted again after one poll for each so many of them.
/// A count at each poll would make the time of a replay grow with the square of its size.
const COUNTED_PER_POLL: u64 = 10_000;

/// The last results of the counts that only report, and are too costly for each poll.
#[derive(Debug, Default)]
pub struct PacedCounts {
    /// Of resolved and ignored dead letters.
    closed: DeadLetterCounts,
    closed_pace: Pace,
    refused: Option<u64>,
    refused_pace: Pace,
    open: DeadLetterCounts,
    /// The next polls that report `open` again, except for the held ones: `max_held_rows` needs their number.
    polls_without_count: u64,
}

impl PacedCounts {
    async fn count_open_or_held(
        &self,
        client: &Client,
        slot: &str,
    ) -> Result<DeadLetterCounts, Error> {
        if self.polls_without_count == 0 {
            return count_open(client, slot).await;
        }
        let counts = count(client, sql_file!("dead_letters/count_held"), slot).await?;
        Ok(DeadLetterCounts {
            held: counts.held,
            ..self.open
        })
    }

    /// Keeps a poll's counts. `is_full`: more replays wait than it has named.
    fn keep_open(&mut self, open: DeadLetterCounts, is_full: bool) {
        self.open = open;
        self.polls_without_count = match self.polls_without_count {
            _ if !is_full => 0,
            0 => (open.pending + open.replaying + open.dead) / COUNTED_PER_POLL,
            left => left - 1,
        };
    }

    async fn refresh_closed(&mut self, client: &Client, slot: &str) -> Result<(), Error> {
        let count = count(client, sql_file!("dead_letters/count_closed"), slot);
        match self.closed_pace.run(count).await {
            Some(Ok(counts)) => self.closed = counts,
            Some(Err(error)) if error.code() != Some(&SqlState::QUERY_CANCELED) => {
                return Err(error);
            }
            // The last figures are better than no poll.
            Some(Err(_)) | None => {}
        }
        Ok(())
    }

    /// A failure fails no poll. It leaves no figure, because an old 0 would silence alerts.
    async fn refresh_refused(&mut self, client: &Client, slot: &str, poll: &Poll) {
        let count = count_refused(client, slot, poll);
        if let Some(result) = self.refused_pace.run(count).await {
            self.refused = result.ok();
        }
    }
}

/// When a count last ended, and how long it took.
#[derive(Debug, Default)]
struct Pace(Option<(Instant, Duration)>);

impl Pace {
    /// Runs `count`, or returns `None` while its pause lasts.
    async fn run<T>(&mut self, count: impl Future<Output = T>) -> Option<T> {
        let is_early = |(at, took): (Instant, Duration)| at.elapsed() < took * COUNT_PAUSE_FACTOR;
        if self.0.is_some_and(is_early) {
            return None;
        }
        let began = Instant::now();
        let result = count.await;
        self.0 = Some((Instant::now(), began.elapsed()));
        Some(result)
    }
}

async fn count(client: &Client, text: &str, slot: &str) -> Result<DeadLetterCounts, Error> {
    let mut counts = DeadLetterCounts::default();
    for row in client.query_typed(text, &[(&slot, Type::TEXT)]).await? {
        counts = counts.plus(row.try_get("status")?, count_of(&row, "count")?);
    }
    Ok(counts)
}

/// Counts the open dead letters. Their age only reports, so a failure to read it fails no poll.
async fn count_open(client: &Client, slot: &str) -> Result<DeadLetterCounts, Error> {
    let counts = count(client, sql_file!("dead_letters/count_open"), slot);
    let (counts, age) = join(counts, read_oldest_age(client, slot)).await;
    Ok(DeadLetterCounts {
        oldest_open_seconds: age.ok(),
        ..counts?
    })
}

async fn read_oldest_age(client: &Client, slot: &str) -> Result<u64, Error> {
    let text = sql_file!("dead_letters/oldest_open");
    let row = client.query_typed_one(text, &[(&slot, Type::TEXT)]).await?;
    let seconds: Option<f64> = row.try_get("seconds")?;
    Ok(seconds.unwrap_or(0.0) as u64)
}

/// Begins the attempts that are due, and returns what there is to do.
pub async fn poll(
    client: &mut Client,
    owner: &SlotOwner,
    poll: &Poll,
    paced: &mut PacedCounts,
) -> Result<Polled, StoreError> {
    let next_due = make_due(client, owner).await?;
    let (client, slot) = (&*client, owner.slot.as_str());
    // The statements share a round trip.
    let (replaying, first, ignored, mut open, closed_topics) = try_join5(
        read_replaying(client, slot, poll),
        read_first_held(client, slot, poll),
        read_ignored(client, slot, poll),
        paced.count_open_or_held(client, slot),
        count_by_closed_topic(client, slot, poll),
    )
    .await?;
    paced.refresh_closed(client, slot).await?;
    let is_full = replaying.len() as i64 == REPLAYING_PAGE;
    if !is_full && paced.polls_without_count > 0 {
        // No further poll may be due for a while.
        open = count_open(client, slot).await?;
    }
    paced.keep_open(open, is_full);
    if closed_topics.is_empty() {
        paced.refused = Some(open.pending + open.replaying + open.dead);
    } else {
        paced.refresh_refused(client, slot, poll).await;
    }
    Ok(Polled {
        blockers: read_blockers(client, slot, poll).await?,
        next: replaying.last().map(|last| last.id).filter(|_| is_full),
        replaying,
        first,
        ignored,
        counts: DeadLetterCounts {
            resolved: paced.closed.resolved,
            ignored: paced.closed.ignored,
            refused: paced.refused,
            ..open
        },
        closed_topics,
        next_due,
    })
}

/// Runs a statement that names dead letters.
async fn name(
    client: &Client,
    text: &str,
    values: Values<'_>,
) -> Result<Vec<DueDeadLetter>, Error> {
    let mut named = Vec::new();
    for row in client.query_typed(text, values).await? {
        let (place, is_resend) = (position_of(&row)?, row.try_get::<_, bool>("is_resend")?);
        named.push(DueDeadLetter {
            id: row.try_get("id")?,
            outbox: row.try_get("outbox")?,
            topic: row.try_get("topic")?,
            key: row.try_get("key")?,
            place: place.filter(|_| !is_resend),
            original_place: place.filter(|_| is_resend),
        });
    }
    Ok(named)
}

async fn read_replaying(
    client: &Client,
    slot: &str,
    poll: &Poll,
) -> Result<Vec<DueDeadLetter>, Error> {
    let values: Values = &[
        (&slot, Type::TEXT),
        (&poll.after, Type::INT8),
        (&poll.except, Type::INT8_ARRAY),
        (&REPLAYING_PAGE, Type::INT8),
    ];
    name(client, sql_file!("dead_letters/poll_replaying"), values).await
}

/// This looks at every held key, so it is done once for all pages of replays.
async fn read_first_held(
    client: &Client,
    slot: &str,
    poll: &Poll,
) -> Result<Vec<DueDeadLetter>, Error> {
    if poll.after > 0 {
        return Ok(Vec::new());
    }
    let values: Values = &[
        (&slot, Type::TEXT),
        (&poll.tables.only, Type::TEXT),
        (&poll.tables.without, Type::TEXT_ARRAY),
    ];
    name(client, sql_file!("dead_letters/poll_first_held"), values).await
}

async fn read_ignored(
    client: &Client,
    slot: &str,
    poll: &Poll,
) -> Result<Vec<DueDeadLetter>, Error> {
    let values: Values = &[(&slot, Type::TEXT), (&poll.acted_on, Type::INT8_ARRAY)];
    name(client, sql_file!("dead_letters/poll_ignored"), values).await
}

/// Leaves out the topics that have no dead letter.
async fn count_by_closed_topic(
    client: &Client,
    slot: &str,
    poll: &Poll,
) -> Result<Vec<(String, u64)>, Error> {
    let values: Values = &[
        (&slot, Type::TEXT),
        (&poll.topics, Type::TEXT_ARRAY),
        (&poll.most, Type::INT8),
    ];
    let mut counts = Vec::new();
    for row in client
        .query_typed(sql_file!("dead_letters/count_by_closed_topic"), values)
        .await?
    {
        counts.push((row.try_get("topic")?, count_of(&row, "count")?));
    }
    counts.retain(|(_, count)| *count > 0);
    Ok(counts)
}

async fn count_refused(client: &Client, slot: &str, poll: &Poll) -> Result<u64, Error> {
    let values: Values = &[(&slot, Type::TEXT), (&poll.topics, Type::TEXT_ARRAY)];
    let text = sql_file!("dead_letters/count_refused");
    count_of(&client.query_typed_one(text, values).await?, "count")
}

async fn read_blockers(client: &Client, slot: &str, poll: &Poll) -> Result<Vec<(i64, i64)>, Error> {
    if poll.blockers == 0 {
        return Ok(Vec::new());
    }
    let values: Values = &[(&slot, Type::TEXT), (&(poll.blockers as i64), Type::INT8)];
    let rows = client
        .query_typed(sql_file!("dead_letters/blockers"), values)
        .await?;
    rows.iter()
        .map(|row| Ok((row.try_get("id")?, row.try_get("rows")?)))
        .collect()
}

/// Begins the attempts that are due, and returns the time until the next one.
async fn make_due(client: &mut Client, owner: &SlotOwner) -> Result<Option<Duration>, StoreError> {
    // One transaction gives both statements the same time. An attempt between two would be in neither.
    let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
    let values: Values = &[(&owner.slot, Type::TEXT), (&DUE_PAGE, Type::INT8)];
    let (_, begun, next) = try_join3(
        transaction.execute_typed(sql_file!("dead_letters/release_resends"), &values[..1]),
        transaction.execute_typed(sql_file!("dead_letters/make_due"), values),
        transaction.query_typed_one(sql_file!("dead_letters/next_due"), &values[..1]),
    )
    .await?;
    transaction.commit().await?;
    if begun == DUE_PAGE.cast_unsigned() {
        return Ok(Some(Duration::ZERO));
    }
    let seconds: Option<f64> = next.try_get("seconds")?;
    Ok(seconds.map(|s| Duration::try_from_secs_f64(s.max(0.0)).unwrap_or(Duration::MAX)))
}

/// Reschedules a page of the dead letters of a topic that accepts records again. Returns the id after
/// which a next page begins, if there may be one.
pub async fn opened(
    client: &mut Client,
    owner: &SlotOwner,
    topic: &str,
    after: i64,
) -> Result<Option<i64>, StoreError> {
    let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
    let values: Values = &[
        (&owner.slot, Type::TEXT),
        (&topic, Type::TEXT),
        (&after, Type::INT8),
        (&OPENED_PAGE, Type::INT8),
    ];
    let page = transaction
        .query_typed_one(sql_file!("dead_letters/retry_opened_topic"), values)
        .await?;
    transaction.commit().await?;
    let is_full = page.try_get::<_, i64>("count")? == OPENED_PAGE;
    Ok(page
        .try_get::<_, Option<i64>>("last_id")?
        .filter(|_| is_full))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_slow_count_is_repeated_only_after_its_pause() {
        for (took, expected) in [(Duration::from_secs(60), None), (Duration::ZERO, Some(2))] {
            let mut pace = Pace(Some((Instant::now(), took)));
            assert_eq!(pace.run(async { 2 }).now_or_never(), Some(expected));
        }
    }
}
