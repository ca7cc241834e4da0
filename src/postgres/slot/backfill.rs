//! A backfill publishes rows of an outbox table before the slot is read. `init` and `recover` request
//! one in `walpost.backfill`, and a publisher carries it out as a [`BackfillRun`].
//!
//! # Invariant
//!
//! Recorded progress covers only settled rows, and only the publisher that has the slot can record
//! it. So after any failure the next attempt continues from there, and leaves no row out.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio_postgres::{Client, types::Type};

use super::{
    doubts::Doubts,
    entries,
    search::{Floor, SearchRecord},
    store::{BackfillFence, SlotStore},
};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId},
    },
    core::{
        ledger::EntryBatch,
        record::row::Reread,
        session::table::{Reached, RowPlace},
    },
    postgres::client::{conninfo::ConnInfo, error::explain, script::sql_file, settings, sql},
    stop,
};

/// Returns the pause of a publisher that has refused the first row of a backfill.
pub fn refused_start(why: &str) -> Stop {
    let fix = Fix::steps(FixId::Recover)
        .text("Run ")
        .walpost("recover")
        .text(", which asks what to publish");
    stop!(Exit::Slot, "{why}").with_fix(". ", fix)
}

/// Where a backfill begins: at the first row that this transaction or a later one wrote, or that has
/// this time or a later one. Without either it begins at the table's first row. All later rows follow,
/// in the order of `order_by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackfillStart {
    pub transaction: Option<u64>,
    pub time: Option<Timestamp>,
}

impl BackfillStart {
    pub const ALL: BackfillStart = BackfillStart {
        transaction: None,
        time: None,
    };

    pub fn transaction(xid: u64) -> BackfillStart {
        BackfillStart {
            transaction: Some(xid),
            time: None,
        }
    }

    pub fn time(time: Timestamp) -> BackfillStart {
        BackfillStart {
            transaction: None,
            time: Some(time),
        }
    }

    /// Returns whether this start may select old rows that the operator has not asked for. An UPDATE gives an old row
    /// a new transaction, so only a start with a transaction can select one.
    ///
    /// | `is_chosen`: the operator named the start | origin of the transaction | old rows are asked for |
    /// |---|---|---|
    /// | No | The gap | No |
    /// | Yes, with `--since TIME` | walpost has added it to the time | No |
    /// | Yes, with `--since LSN`, so there is no time | That LSN | Yes, all that were written after it |
    pub fn may_select_old_rows_unasked(self, is_chosen: bool) -> bool {
        let is_chosen_by_lsn = is_chosen && self.time.is_none();
        self.transaction.is_some() && !is_chosen_by_lsn
    }

    /// Returns the start that includes the rows of both.
    pub fn with_rows_of(self, other: BackfillStart) -> BackfillStart {
        fn earlier<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
            a.into_iter().chain(b).min()
        }
        if self == BackfillStart::ALL || other == BackfillStart::ALL {
            return BackfillStart::ALL;
        }
        BackfillStart {
            transaction: earlier(self.transaction, other.transaction),
            time: earlier(self.time, other.time),
        }
    }
}

/// All that selects the rows of a backfill. The reason decides what becomes of rows that are marked as sent:
///
/// | reason | the first row | the rows after it |
/// |---|---|---|
/// | `Unsent` | Is unsent | Only the unsent ones |
/// | `Recover` | Is unsent | All, so that each key ends with its newest event |
/// | Any other: an operator has chosen the start | May be marked | All |
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    pub since: BackfillStart,
    pub reason: Reread,
    /// The quiet rows of this transaction and later ones are left out, so none of them is the first row.
    pub skips_quiet_since: Option<u64>,
}

impl Wanted {
    pub fn new(since: BackfillStart, reason: Reread, doubts: Option<&Doubts>) -> Wanted {
        Wanted {
            since,
            reason,
            skips_quiet_since: doubts.and_then(Doubts::skips_quiet_since),
        }
    }

    /// Selects all rows from this start on, marked or not.
    pub fn chosen(since: BackfillStart) -> Wanted {
        Wanted::new(since, Reread::RecoverChosen, None)
    }
}

/// What a command records in `walpost.backfill` for one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackfillRequest {
    /// The table, with its schema.
    pub outbox: String,
    pub reason: Reread,
    pub since: BackfillStart,
    /// `None`: no row is left out as doubtful, and nobody is asked.
    pub doubts: Option<Doubts>,
    /// Only an automatic recovery has one, because the manual lets operators insert rows with their former numbers.
    pub floor: Option<Floor>,
}

impl BackfillRequest {
    pub fn wanted(&self) -> Wanted {
        Wanted::new(self.since, self.reason, self.doubts.as_ref())
    }
}

/// Returns the reason of a request by its columns `reason` and `is_chosen`.
///
/// A request for all rows from before version 5 of the schema is not chosen either. So one for the unsent rows is recognised by
/// an object in column `reached`: `is_of_unsent`.
pub fn recorded_reason(name: &str, is_chosen: bool, is_of_unsent: bool) -> Reread {
    match (name, is_chosen) {
        ("recover", false) => Reread::Recover,
        ("recover", true) => Reread::RecoverChosen,
        _ if is_of_unsent => Reread::Unsent,
        _ => Reread::Backfill,
    }
}

/// One attempt of a publisher to carry out a request, on a connection of its own.
pub struct BackfillRun {
    client: Client,
    slot: String,
    /// Each write names this, and has no effect after a take-over of the slot or a newer request.
    fence: BackfillFence,
    /// Transactions below this id were open at the request, and may have rows that are not visible yet.
    open_below: String,
    /// Key `unsent` as an earlier attempt had it.
    unsent: Option<String>,
    pub reason: Reread,
    pub since: BackfillStart,
    pub doubts: Option<Doubts>,
    pub floor: Option<Floor>,
    /// How far an earlier attempt has sought the first row.
    pub search: Option<SearchRecord>,
    /// The last row that an earlier attempt has settled.
    pub reached: Option<RowPlace>,
    /// Part of what identifies an event. Each attempt gets a new one, so that no dead letter of an earlier attempt is
    /// mistaken for that of another row.
    pub generation: i32,
    /// The ids of the table's open dead letters and their values of `order_by`, in that order.
    pub letters: Vec<(i64, Box<str>)>,
    /// The value of `order_by` up to which the table is read, once that is known.
    pub last: Option<String>,
}

impl BackfillRun {
    /// Begins an attempt. All its errors are transient.
    pub async fn begin(
        info: &ConnInfo,
        slot: &str,
        epoch: i64,
        outbox: &str,
    ) -> anyhow::Result<BackfillRun> {
        let client = sql::connect(info, &format!("walpost:{slot}")).await?;
        sql::without_time_limits(&client).await.map_err(explain)?;
        client
            .batch_execute(settings::WRITER)
            .await
            .map_err(explain)?;
        let begun = SlotStore::new(&client, slot)
            .begin_backfill(epoch, outbox)
            .await?;
        let begun = begun.context("another publisher took the slot over")?;
        let values = [(&slot as _, Type::TEXT), (&outbox as _, Type::TEXT)];
        let request = client
            .query_typed_opt(sql_file!("slot/read_backfill"), &values)
            .await;
        let request = request.map_err(explain)?;
        let request = request.context("the request for its rows is gone")?;
        let xid: Option<&str> = request.try_get("since_xid")?;
        let seconds: Option<f64> = request.try_get("since_seconds")?;
        let time = seconds.map(|seconds| Timestamp::from_microsecond((seconds * 1e6) as i64));
        let reached: Option<&str> = request.try_get("reached")?;
        let doubts: Option<&str> = request.try_get("doubts")?;
        let floor: Option<Value> = request.try_get("floor")?;
        let search: Option<Value> = request.try_get("search")?;
        Ok(BackfillRun {
            floor: floor.map(serde_json::from_value).transpose()?,
            search: search.map(serde_json::from_value).transpose()?,
            slot: slot.to_owned(),
            fence: BackfillFence {
                epoch,
                outbox: outbox.to_owned(),
                requested_at: request.try_get("requested_at")?,
            },
            open_below: request.try_get("open_below")?,
            reason: recorded_reason(
                request.try_get("reason")?,
                request.try_get("is_chosen")?,
                request.try_get("is_of_unsent")?,
            ),
            unsent: request.try_get("unsent")?,
            since: BackfillStart {
                transaction: xid.map(str::parse).transpose()?,
                time: time.transpose()?,
            },
            doubts: doubts.map(serde_json::from_str).transpose()?,
            reached: reached.map(serde_json::from_str).transpose()?,
            generation: begun.generation,
            letters: begun.dead_letters,
            last: request.try_get("last")?,
            client,
        })
    }

    pub fn wanted(&self) -> Wanted {
        Wanted::new(self.since, self.reason, self.doubts.as_ref())
    }

    /// Records the condition of a backfill of the unsent rows. It starts again if an earlier attempt had another one.
    pub async fn select_unsent(mut self, unsent: &str) -> anyhow::Result<Self> {
        if self.reached.is_some() && self.unsent.as_deref() == Some(unsent) {
            return Ok(self);
        }
        self.reached = None;
        let store = SlotStore::new(&self.client, &self.slot);
        let begun = store.begin_unsent_backfill(&self.fence, unsent);
        self.ensure_recorded(begun.await)?;
        Ok(self)
    }

    /// Names the oldest transaction that was open at the request and still is. Without one, all rows
    /// that committed before are visible, also those whose commits waited for a synchronous standby.
    pub async fn waits_for(&self) -> anyhow::Result<Option<String>> {
        let text = sql_file!("slot/oldest_transaction_before");
        let values = [(&self.open_below as _, Type::TEXT)];
        let oldest = self.client.query_typed_opt(text, &values).await;
        let name = oldest.map_err(explain)?.map(|row| row.try_get("name"));
        Ok(name.transpose()?)
    }

    pub async fn record_search(&self, search: &SearchRecord) -> anyhow::Result<()> {
        let store = SlotStore::new(&self.client, &self.slot);
        self.ensure_recorded(
            store
                .record_backfill_search(&self.fence, &json!(search))
                .await,
        )
    }

    /// Records that the rows up to this floor were not searched. It must come before the backfill's first row.
    pub async fn begin_later_check(&self, floor: &Floor) -> anyhow::Result<()> {
        let xid = self.since.transaction.context("a floor needs a gap")?;
        let store = SlotStore::new(&self.client, &self.slot);
        self.ensure_recorded(store.begin_later_check(&self.fence, floor, xid).await)
    }

    /// Records which rows are about to be published, by their values of `order_by`.
    pub async fn record_range(
        &self,
        first: Option<&str>,
        last: Option<&str>,
        rows: u64,
    ) -> anyhow::Result<()> {
        let store = SlotStore::new(&self.client, &self.slot);
        self.ensure_recorded(
            store
                .record_backfill_range(&self.fence, first, last, rows)
                .await,
        )
    }

    /// Records that all rows up to there are settled. Their entries come first, because no later attempt reads these rows.
    pub async fn record_progress(
        &self,
        reached: &Reached,
        batches: &[Arc<EntryBatch>],
    ) -> anyhow::Result<()> {
        entries::store(&self.client, batches)
            .await
            .map_err(explain)?;
        let store = SlotStore::new(&self.client, &self.slot);
        let Reached::Row(place, rows) = reached else {
            return self.ensure_recorded(store.finish_backfill(&self.fence).await);
        };
        let place = serde_json::to_string(place)?;
        self.ensure_recorded(
            store
                .record_backfill_progress(&self.fence, &place, *rows)
                .await,
        )
    }

    /// Fails if a write was refused because the `fence` is out of date.
    fn ensure_recorded(
        &self,
        is_recorded: Result<bool, tokio_postgres::Error>,
    ) -> anyhow::Result<()> {
        ensure!(
            is_recorded.map_err(explain)?,
            "another publisher took slot {} over, or rows of {} were requested again",
            self.slot,
            self.fence.outbox
        );
        Ok(())
    }
}
