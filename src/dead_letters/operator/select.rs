//! Selects dead letters by id, event, key, topic, error code, status and time, to list them or to act
//! on them. All its statements have the same conditions, so an action meets what a list has shown.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Deserialize;
use tokio_postgres::{Error, Row, types::Type};

use super::{
    Operator,
    detail::Listed,
    owner::{DeadLetterOwner, statement_for},
    reach::ReplayReach,
};
use crate::{
    core::dead_letter::{
        messages::DeadLetterCounts,
        state::{Change, Status},
    },
    dead_letters::{
        cause::{Cause, CauseCount},
        store::Values,
    },
    postgres::client::{script::sql_file, sql::FromJson},
};

/// The dead letters that are listed at once. With content they are few, as payloads can be large.
const PAGE: u64 = 1000;
const PAGE_WITH_CONTENT: u64 = 20;

/// The dead letters that meet all of these conditions. `None` excludes nothing.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub ids: Option<Vec<i64>>,
    pub event_id: Option<String>,
    /// The record's key, as text or as `\x` and hex digits.
    pub key: Option<String>,
    pub topic: Option<String>,
    pub code: Option<String>,
    pub statuses: Option<Vec<Status>>,
    /// Of the first failure; of a row that is only held, of its commit.
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// The first this many by id.
    pub limit: Option<u64>,
}

impl Selection {
    pub fn of(ids: &[i64]) -> Selection {
        Selection {
            ids: Some(ids.to_vec()),
            ..Selection::default()
        }
    }

    /// Returns which dead letters a replay of this selection may touch. The more specific it is, the more.
    pub fn reach(&self, owner: &DeadLetterOwner) -> ReplayReach {
        if self.ids.is_some() || self.event_id.is_some() {
            ReplayReach::Named
        } else if self.code.is_some() || owner.consumer().is_none() {
            ReplayReach::Open
        } else {
            ReplayReach::Failed
        }
    }

    /// Whether it has only a consumer's ignored dead letters, so that their replay is meant to reopen them.
    pub(super) fn reopens(&self, owner: &DeadLetterOwner) -> bool {
        owner.consumer().is_some() && self.statuses.as_deref() == Some(&[Status::Ignored])
    }

    /// Whether the change leaves out a consumer's *undecided* dead letters: those whose replay could apply
    /// an event twice or out of order, so that the operator must name their code or id.
    fn leaves_out_undecided(&self, operator: Operator<'_>, change: Change) -> bool {
        change == Change::Replay && self.reach(operator.owner) == ReplayReach::Failed
    }

    /// Counts the selected dead letters by cause, whatever the limit is. The most frequent cause comes first.
    pub async fn count_by_cause(&self, operator: Operator<'_>) -> Result<Vec<CauseCount>, Error> {
        let text = statement_for!(operator.owner, "count_by_cause");
        let rows = self.query(operator, text, 0, None, &[]).await?;
        let read = |row: &Row| {
            let cause = match row.try_get("status")? {
                Some(status) => Cause::Status(status),
                None => Cause::Error {
                    code: row.try_get("error_code")?,
                    summary: row.try_get("summary")?,
                    has_other_summaries: row.try_get("has_other_summaries")?,
                },
            };
            Ok(CauseCount {
                cause,
                count: row.try_get::<_, i64>("count")?.cast_unsigned(),
                first_id: row.try_get("first_id")?,
            })
        };
        rows.iter().map(read).collect()
    }

    /// Runs a statement on the first `limit` selected dead letters after id `after`. `more`: its own
    /// parameters, which follow those of the selection.
    async fn query(
        &self,
        operator: Operator<'_>,
        statement: &str,
        after: i64,
        limit: Option<u64>,
        more: Values<'_>,
    ) -> Result<Vec<Row>, Error> {
        let more_ids = self.ids_under_longer_event_id(operator).await?;
        let statuses = self.statuses.as_ref();
        let statuses = statuses.map(|all| Vec::from_iter(all.iter().map(|it| it.name())));
        let limit = limit.map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let values: Values = &[
            (&operator.owner.name(), Type::TEXT),
            (&self.ids, Type::INT8_ARRAY),
            (&self.event_id, Type::TEXT),
            (&more_ids, Type::INT8_ARRAY),
            (&self.key.as_ref().map(String::as_bytes), Type::BYTEA),
            (&self.topic, Type::TEXT),
            (&self.code, Type::TEXT),
            (&statuses, Type::TEXT_ARRAY),
            (&self.since.map(|at| at.to_string()), Type::TEXT),
            (&self.until.map(|at| at.to_string()), Type::TEXT),
            (&after, Type::INT8),
            (&limit, Type::INT8),
        ];
        operator
            .client
            .query_typed(statement, &[values, more].concat())
            .await
    }

    /// A consumer adds a suffix to an event id that several aggregate types share.
    async fn ids_under_longer_event_id(
        &self,
        operator: Operator<'_>,
    ) -> Result<Option<Vec<i64>>, Error> {
        let Some((consumer, event_id)) = operator.owner.consumer().zip(self.event_id.as_ref())
        else {
            return Ok(None);
        };
        let values: Values = &[(&consumer, Type::TEXT), (event_id, Type::TEXT)];
        let text = sql_file!("dead_letters/operator/under_longer_id");
        operator
            .client
            .query_typed_one(text, values)
            .await?
            .try_get("ids")
    }
}

/// A dead letter as it was when it was selected.
#[derive(Debug)]
pub struct Candidate {
    pub id: i64,
    pub event_id: Option<String>,
    pub status: Status,
    /// It only waits for another event.
    pub has_never_failed: bool,
}

/// Returns the selected dead letters by id, without those that the change leaves out.
pub async fn candidates(
    operator: Operator<'_>,
    selection: &Selection,
    change: Change,
) -> Result<Vec<Candidate>, Error> {
    let text = statement_for!(operator.owner, "candidates");
    let more: Values = &[(
        &selection.leaves_out_undecided(operator, change),
        Type::BOOL,
    )];
    let rows = selection
        .query(operator, text, 0, selection.limit, more)
        .await?;
    let read = |row: &Row| {
        Ok(Candidate {
            id: row.try_get("id")?,
            event_id: row.try_get("event_id")?,
            status: row.try_get("status")?,
            has_never_failed: row.try_get("has_never_failed")?,
        })
    };
    rows.iter().map(read).collect()
}

/// Counts by code the selected dead letters that a replay leaves out, whatever the limit is.
pub async fn count_undecided(
    operator: Operator<'_>,
    selection: &Selection,
) -> Result<BTreeMap<String, u64>, Error> {
    let mut counts = BTreeMap::new();
    if selection.leaves_out_undecided(operator, Change::Replay) {
        let text = sql_file!("dead_letters/operator/consumer_count_undecided");
        for row in selection.query(operator, text, 0, None, &[]).await? {
            let count: i64 = row.try_get("count")?;
            counts.insert(row.try_get("error_code")?, count.cast_unsigned());
        }
    }
    Ok(counts)
}

/// The order of a [`window`].
#[derive(Clone, Copy, Debug)]
pub enum ListOrder {
    /// By the first failure, which a retry does not move. Those that never failed come last.
    NewestFailure,
    /// Those that allow the change come first, so that repeated requests reach them all.
    For(Change),
}

/// How much of a selection a [`Window`] names.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    pub offset: u32,
    pub length: u32,
    /// A larger selection gets no `members`.
    pub most_members: u32,
}

/// A selection as of one moment.
pub struct Window {
    pub counts: DeadLetterCounts,
    /// Those from the offset on, in their order.
    pub ids: Vec<i64>,
    /// The whole selection, unless it is too large.
    pub members: Option<Vec<Members>>,
    /// The highest id of the whole selection.
    pub last_id: Option<i64>,
}

/// Selected dead letters with equal status and error code.
#[derive(Deserialize)]
pub struct Members {
    pub status: Status,
    pub error_code: Option<String>,
    pub ids: Vec<i64>,
}

/// Counts the selected dead letters and names them in one statement, so that counts and ids agree.
pub async fn window(
    operator: Operator<'_>,
    selection: &Selection,
    order: ListOrder,
    extent: Extent,
) -> Result<Window, Error> {
    let change = match order {
        ListOrder::NewestFailure => None,
        ListOrder::For(change) => Some(change),
    };
    let leaves_out = change.is_some_and(|change| selection.leaves_out_undecided(operator, change));
    let first_statuses = change.map(|change| Vec::from_iter(change.sources().map(Status::name)));
    // Once the first dead letter of a key is ignored, those behind it would be published.
    let is_newest_first = change.is_none_or(|change| change == Change::Ignore);
    let more: Values = &[
        (&leaves_out, Type::BOOL),
        (&first_statuses, Type::TEXT_ARRAY),
        (&is_newest_first, Type::BOOL),
        (&i64::from(extent.offset), Type::INT8),
        (&i64::from(extent.length), Type::INT8),
        (&i64::from(extent.most_members), Type::INT8),
    ];
    let text = statement_for!(operator.owner, "window");
    let rows = selection
        .query(operator, text, 0, selection.limit, more)
        .await?;
    let FromJson(counts) = rows[0].try_get("by_status")?;
    let members: Option<FromJson<_>> = rows[0].try_get("members")?;
    Ok(Window {
        counts,
        ids: rows[0].try_get("ids")?,
        members: members.map(|FromJson(members)| members),
        last_id: rows[0].try_get("last_id")?,
    })
}

/// Returns about how many bytes of content the selected dead letters have.
pub async fn content_bytes(operator: Operator<'_>, selection: &Selection) -> Result<u64, Error> {
    let text = statement_for!(operator.owner, "content_bytes");
    let rows = selection
        .query(operator, text, 0, selection.limit, &[])
        .await?;
    rows[0].try_get("bytes").map(i64::cast_unsigned)
}

/// Reads the selected dead letters page by page, in the order of their ids.
pub struct Pages {
    selection: Selection,
    with_content: bool,
    after: i64,
    left: u64,
}

impl Pages {
    pub fn new(selection: Selection, with_content: bool) -> Pages {
        Pages {
            left: selection.limit.unwrap_or(u64::MAX),
            selection,
            with_content,
            after: 0,
        }
    }

    pub async fn next(&mut self, operator: Operator<'_>) -> Result<Option<Vec<Listed>>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        let mut text = statement_for!(operator.owner, "list");
        let mut size = self.left.min(PAGE);
        if self.with_content {
            text = statement_for!(operator.owner, "list_with_content");
            size = size.min(PAGE_WITH_CONTENT);
        }
        let rows = self
            .selection
            .query(operator, text, self.after, Some(size), &[]);
        let mut page = Vec::new();
        for row in rows.await? {
            page.push(Listed::of(operator, &row, self.with_content)?);
        }
        let is_full = page.len() as u64 == size;
        self.left = if is_full { self.left - size } else { 0 };
        self.after = page.last().map_or(self.after, |last| last.letter.id);
        Ok(Some(page))
    }
}

/// Returns the owner's dead letter with this id, if it has one.
pub async fn one(
    operator: Operator<'_>,
    id: i64,
    with_content: bool,
) -> Result<Option<Listed>, Error> {
    let mut pages = Pages::new(Selection::of(&[id]), with_content);
    Ok(pages.next(operator).await?.unwrap_or_default().pop())
}
