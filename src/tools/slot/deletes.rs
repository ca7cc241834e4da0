//! Answers whether the application may have deleted rows since a horizon. `recover` and `uninstall` rely on that before they drop a
//! slot that they could not search, because the slot has the only copy of such a row's event.
//!
//! | proof | it needs |
//! |---|---|
//! | Numbers | The sequence of `order_by` counts by one and had no cache at the horizon. Each number since then has a row |
//! | Statistics | They were not reset since the horizon, the table has the same files, and all deletes since then are clean-up's |
//! | Statistics since a restore | They were not reset since the restore, count no delete, and the table has as many rows as they count |
//!
//! A connection reports its counts when it ends, and otherwise only some time later. So the statistics prove something only if no
//! other client is connected, or if they show the application's habit: inserts since the horizon, and no delete. A connection that
//! stays in a transaction or a procedure reports nothing, so each one must also have been idle once.

use std::time::Duration;

use tokio::{
    sync::OnceCell,
    time::{Instant, sleep, sleep_until},
};
use tokio_postgres::Client;

use crate::postgres::{
    admin::activity,
    outbox::{
        reader::Reader,
        unpublished::{
            missing_numbers::{self, MissingNumbers},
            statistics,
        },
    },
    slot::horizon::{
        Horizon,
        counters::{Activity, Counters},
    },
};

/// From PostgreSQL 15 on, an idle connection reports its counts within 10 s.
const REPORTED_WITHIN: Duration = Duration::from_secs(11);

/// PostgreSQL 14 shows statistics that are up to half a second old.
const SHOWN_WITHIN: Duration = Duration::from_millis(600);

/// A connection under load is between two transactions at some time within this one.
const IDLE_WITHIN: Duration = Duration::from_secs(5);

/// A refusal names at most this many connections.
const NAMED_CLIENTS: usize = 5;

const POLL_EVERY: Duration = Duration::from_millis(250);

/// What depends on the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stake {
    /// The words of a report. No connection's counts are waited for, so a habit proves nothing.
    Report,
    /// Whether the command refuses. The deletes from before the command are waited for.
    Refusal,
}

/// What holds for all tables of one command, so that it waits only once.
pub struct Inquiry<'a> {
    horizon: Option<&'a Horizon>,
    stake: Stake,
    /// When the command began.
    began: Instant,
    busy_clients: OnceCell<Vec<String>>,
}

impl<'a> Inquiry<'a> {
    pub fn new(horizon: Option<&'a Horizon>, stake: Stake, began: Instant) -> Self {
        Inquiry {
            horizon,
            stake,
            began,
            busy_clients: OnceCell::new(),
        }
    }

    /// Describes the connections that have had no chance to report. Call it after [`REPORTED_WITHIN`].
    async fn busy_clients(&self, client: &Client) -> anyhow::Result<&Vec<String>> {
        let find = async || {
            let busy = activity::await_idle_clients(client, Instant::now() + IDLE_WITHIN).await?;
            sleep(SHOWN_WITHIN).await;
            anyhow::Ok(busy)
        };
        self.busy_clients.get_or_try_init(find).await
    }
}

#[derive(Clone, Copy)]
pub struct Table<'a> {
    pub client: &'a Client,
    pub oid: u32,
    /// `None`: only the statistics are asked. They need no right on the table.
    pub reader: Option<&'a Reader>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    NoByNumbers,
    NoByStatistics,
    /// There is no horizon, so this says nothing of the rows that were deleted before the dump.
    NotSinceRestore,
    /// The statistics would be a proof if these connections had ended.
    Unreported(Vec<String>),
    Maybe,
}

pub struct Deletes {
    pub answer: Answer,
    /// The error says why the numbers show nothing.
    pub numbers: Result<MissingNumbers, String>,
    /// The numbers cover each row that may be unpublished.
    pub are_all_rows_counted: bool,
}

impl Answer {
    pub fn is_no(&self) -> bool {
        matches!(self, Answer::NoByNumbers | Answer::NoByStatistics)
    }
}

/// Applies the table at the top of this file.
pub async fn may_have_deleted(table: Table<'_>, inquiry: &Inquiry<'_>) -> anyhow::Result<Deletes> {
    let horizon = inquiry.horizon;
    let (mut numbers, mut are_all_rows_counted) = (Err("it cannot be read".to_owned()), false);
    if let Some(reader) = table.reader {
        numbers = missing_numbers::since(reader, horizon).await?;
        if let Ok(numbers) = &numbers {
            are_all_rows_counted = numbers.has_both_ends() && numbers.skipped.is_empty();
            if let Some(horizon) = horizon.filter(|_| are_all_rows_counted) {
                are_all_rows_counted =
                    !missing_numbers::has_holes_before(reader, horizon, numbers).await?;
            }
        }
    }
    let has_each_row = are_all_rows_counted && numbers.as_ref().is_ok_and(|it| it.missing == 0);
    let answer = match (horizon, inquiry.stake) {
        (Some(_), _) if has_each_row => Answer::NoByNumbers,
        (Some(horizon), _) => by_statistics(table, horizon, inquiry).await?,
        (None, Stake::Refusal) => since_restore(table, inquiry).await?,
        (None, Stake::Report) => Answer::Maybe,
    };
    Ok(Deletes {
        answer,
        numbers,
        are_all_rows_counted,
    })
}

async fn by_statistics(
    table: Table<'_>,
    horizon: &Horizon,
    inquiry: &Inquiry<'_>,
) -> anyhow::Result<Answer> {
    let Some(recorded) = &horizon.counters else {
        return Ok(Answer::Maybe);
    };
    loop {
        // The connections are read first. The counters then have all that the ended ones did.
        let clients = activity::other_clients(table.client).await?;
        let wait = match inquiry.stake {
            _ if clients.is_empty() => SHOWN_WITHIN,
            Stake::Refusal => REPORTED_WITHIN,
            Stake::Report => return Ok(Answer::Maybe),
        };
        let has_waited = inquiry.began.elapsed() >= wait;
        let busy = if has_waited && !clients.is_empty() {
            inquiry.busy_clients(table.client).await?.clone()
        } else {
            Vec::new()
        };
        let Some(now) = Counters::of_table(table.client, table.oid).await? else {
            return Ok(Answer::Maybe);
        };
        match now.activity_since(recorded, table.oid) {
            Activity::MayHaveDeleted => return Ok(Answer::Maybe),
            _ if !has_waited => sleep(POLL_EVERY).await,
            Activity::Nothing if !clients.is_empty() => return Ok(Answer::Unreported(clients)),
            Activity::OnlyInserted if !busy.is_empty() => return Ok(Answer::Unreported(busy)),
            Activity::Nothing | Activity::OnlyInserted => return Ok(Answer::NoByStatistics),
        }
    }
}

/// The restore's own inserts are counted too, so no habit of the application shows.
async fn since_restore(table: Table<'_>, inquiry: &Inquiry<'_>) -> anyhow::Result<Answer> {
    let Some(reader) = table.reader else {
        return Ok(Answer::Maybe);
    };
    let clients = activity::other_clients(table.client).await?;
    sleep_until(inquiry.began + SHOWN_WITHIN).await;
    Ok(if !statistics::has_every_inserted_row(reader).await? {
        Answer::Maybe
    } else if clients.is_empty() {
        Answer::NotSinceRestore
    } else {
        Answer::Unreported(clients)
    })
}

/// Returns the way out of [`Answer::Unreported`], and then another one, without the last full stop.
pub fn end_connections_or(clients: &[String], other_way: &str) -> String {
    let named = &clients[..clients.len().min(NAMED_CLIENTS)];
    let more = match clients.len() - named.len() {
        0 => String::new(),
        more => format!(", and {more} more"),
    };
    format!(
        "The server's statistics count no deleted row, but an open connection may not have reported one. End the other connections \
         to the database, and repeat this command: {}{more}. If you cannot, there is another way. {other_way}",
        named.join("; ")
    )
}
