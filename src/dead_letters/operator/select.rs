//! Selects dead letters by id, event, key, topic, error code, status and time, to list them or to act
//! on them. All its statements have the same conditions, so an action meets what a list has shown.

use std::collections::BTreeMap;

use jiff::Timestamp;
use tokio_postgres::{Client, Error, Row, types::Type};

use super::{
    detail::Listed,
    owner::{DeadLetterOwner, statement_for},
    reach::ReplayReach,
};
use crate::{
    core::dead_letter::{
        messages::DeadLetterCounts,
        state::{Change, Status},
    },
    dead_letters::store::Values,
    postgres::client::{script::sql_file, sql::FromJson},
};

/// The dead letters that are listed at once. With content they are few, as payloads can be large.
const PAGE: u64 = 1000;
const PAGE_WITH_CONTENT: u64 = 20;

/// The dead letters of one owner that meet all of these conditions. `None` excludes nothing.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub owner: DeadLetterOwner,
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
    /// Returns which dead letters a replay of this selection may touch. The more specific it is, the more.
    pub fn reach(&self) -> ReplayReach {
        if self.ids.is_some() || self.event_id.is_some() {
            ReplayReach::Named
        } else if self.code.is_some() || self.owner.consumer().is_none() {
            ReplayReach::Open
        } else {
            ReplayReach::Failed
        }
    }

    /// Whether the change leaves out a consumer's *undecided* dead letters: those whose replay could apply
    /// an event twice or out of order, so that the operator must name their code or id.
    fn leaves_out_undecided(&self, change: Change) -> bool {
        change == Change::Replay && self.reach() == ReplayReach::Failed
    }

    /// Runs a statement on the first `limit` selected dead letters after id `after`. `more`: its own
    /// parameters, which follow those of the selection.
    async fn query(
        &self,
        client: &Client,
        statement: &str,
        after: i64,
        limit: Option<u64>,
        more: Values<'_>,
    ) -> Result<Vec<Row>, Error> {
        let more_ids = self.ids_under_longer_event_id(client).await?;
        let statuses = self.statuses.as_ref();
        let statuses = statuses.map(|all| Vec::from_iter(all.iter().map(|it| it.name())));
        let limit = limit.map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let values: Values = &[
            (&self.owner.name(), Type::TEXT),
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
        client
            .query_typed(statement, &[values, more].concat())
            .await
    }

    /// A consumer adds a suffix to an event id that several aggregate types share.
    async fn ids_under_longer_event_id(&self, client: &Client) -> Result<Option<Vec<i64>>, Error> {
        let Some((consumer, event_id)) = self.owner.consumer().zip(self.event_id.as_ref()) else {
            return Ok(None);
        };
        let values: Values = &[(&consumer, Type::TEXT), (event_id, Type::TEXT)];
        let text = sql_file!("dead_letters/operator/under_longer_id");
        client.query_typed_one(text, values).await?.try_get("ids")
    }
}

/// A dead letter as it was when it was selected.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub id: i64,
    pub status: Status,
    /// It only waits for another event.
    pub has_never_failed: bool,
}

/// Returns the selected dead letters by id, without those that the change leaves out.
pub async fn candidates(
    client: &Client,
    selection: &Selection,
    change: Change,
) -> Result<Vec<Candidate>, Error> {
    let text = statement_for!(selection.owner, "candidates");
    let more: Values = &[(&selection.leaves_out_undecided(change), Type::BOOL)];
    let rows = selection
        .query(client, text, 0, selection.limit, more)
        .await?;
    let read = |row: &Row| {
        Ok(Candidate {
            id: row.try_get("id")?,
            status: row.try_get("status")?,
            has_never_failed: row.try_get("has_never_failed")?,
        })
    };
    rows.iter().map(read).collect()
}

/// Counts by code the selected dead letters that a replay leaves out, whatever the limit is.
pub async fn count_undecided(
    client: &Client,
    selection: &Selection,
) -> Result<BTreeMap<String, u64>, Error> {
    let mut counts = BTreeMap::new();
    if selection.leaves_out_undecided(Change::Replay) {
        let text = sql_file!("dead_letters/operator/consumer_count_undecided");
        for row in selection.query(client, text, 0, None, &[]).await? {
            let count: i64 = row.try_get("count")?;
            counts.insert(row.try_get("error_code")?, count.cast_unsigned());
        }
    }
    Ok(counts)
}

/// The order of a [`window`].
#[derive(Clone, Copy, Debug)]
pub enum ListOrder {
    /// Those that never failed, because they are held, come last.
    NewestFailure,
    /// Those that allow the change come first, so that repeated requests reach them all.
    For(Change),
}

/// Counts all that are selected, and returns the ids of some of them, both as of one moment.
pub async fn window(
    client: &Client,
    selection: &Selection,
    order: ListOrder,
    offset: u32,
    length: u32,
) -> Result<(DeadLetterCounts, Vec<i64>), Error> {
    let change = match order {
        ListOrder::NewestFailure => None,
        ListOrder::For(change) => Some(change),
    };
    let leaves_out = change.is_some_and(|change| selection.leaves_out_undecided(change));
    let first_statuses = change.map(|change| Vec::from_iter(change.sources().map(Status::name)));
    // Once the first dead letter of a key is ignored, those behind it would be published.
    let is_newest_first = change.is_none_or(|change| change == Change::Ignore);
    let more: Values = &[
        (&leaves_out, Type::BOOL),
        (&first_statuses, Type::TEXT_ARRAY),
        (&is_newest_first, Type::BOOL),
        (&i64::from(offset), Type::INT8),
        (&i64::from(length), Type::INT8),
    ];
    let text = statement_for!(selection.owner, "window");
    let rows = selection
        .query(client, text, 0, selection.limit, more)
        .await?;
    let FromJson(counts) = rows[0].try_get("by_status")?;
    Ok((counts, rows[0].try_get("ids")?))
}

/// Returns about how many bytes of content the selected dead letters have.
pub async fn content_bytes(client: &Client, selection: &Selection) -> Result<u64, Error> {
    let text = statement_for!(selection.owner, "content_bytes");
    let rows = selection
        .query(client, text, 0, selection.limit, &[])
        .await?;
    rows[0].try_get("bytes").map(i64::cast_unsigned)
}

/// Lists the next dead letters after id `after`. `so_far` were listed before. An empty page is the end.
pub async fn page(
    client: &Client,
    selection: &Selection,
    with_content: bool,
    after: i64,
    so_far: u64,
) -> Result<Vec<Listed>, Error> {
    let (text, size) = if with_content {
        (
            statement_for!(selection.owner, "list_with_content"),
            PAGE_WITH_CONTENT,
        )
    } else {
        (statement_for!(selection.owner, "list"), PAGE)
    };
    let left = selection.limit.map(|limit| limit.saturating_sub(so_far));
    let size = left.map_or(size, |left| left.min(size));
    if size == 0 {
        return Ok(Vec::new());
    }
    let rows = selection
        .query(client, text, after, Some(size), &[])
        .await?;
    rows.iter()
        .map(|row| Listed::of(row, with_content))
        .collect()
}

/// Returns the owner's dead letter with this id, if it has one.
pub async fn one(
    client: &Client,
    owner: &DeadLetterOwner,
    id: i64,
    with_content: bool,
) -> Result<Option<Listed>, Error> {
    let selection = Selection {
        owner: owner.clone(),
        ids: Some(vec![id]),
        ..Selection::default()
    };
    Ok(page(client, &selection, with_content, i64::MIN, 0)
        .await?
        .pop())
}
