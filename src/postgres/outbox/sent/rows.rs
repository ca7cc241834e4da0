//! Notes unsent rows, waits for the slots to pass them, and marks them.

use std::{ops::Range, sync::Arc};

use tokio_postgres::{Row, error::DbError};

use super::{Marker, READ_SETTINGS, cutoff::Cutoff, is_in_statement, queue::DueBatches};
use crate::{
    core::wal::position::Lsn,
    postgres::{
        client::{
            error::explain,
            predicate::{Predicate, predicate},
            quote::literal,
        },
        outbox::{cleanup::use_role_path, table::Order},
        slot::horizon::full_xid,
    },
};

/// At most this many strays are counted.
const MOST_STRAYS: usize = 10_000;

/// Rows that were unsent in one snapshot.
pub struct NotedRows {
    /// They have all committed below this LSN.
    pub lsn: Lsn,
    /// In the order of `order_by`.
    pub groups: Vec<RowGroup>,
    /// A hash of each row's entry, for `EntryQueue::prune`.
    pub hashes: Vec<i64>,
}

/// The noted rows that one UPDATE marks.
#[derive(Clone)]
pub struct RowGroup {
    arrays: Arc<GroupArrays>,
    /// The elements that belong to this group: all, unless it is part of another one.
    rows: Range<i64>,
}

/// Each array has one element for each row, and is kept as its literal in SQL.
struct GroupArrays {
    /// The values of `ctid`. These only find the rows, because another row can take a place.
    places: String,
    /// Each row's partition, `ctid` and `xmin` in one text. Another row with all three has committed just as early.
    versions: String,
    /// Where the arrays begin among all noted rows.
    offset: i64,
    /// The `order_by` of the first row and of the last one.
    low: String,
    high: String,
}

impl RowGroup {
    fn parse(row: &Row) -> anyhow::Result<RowGroup> {
        let array = |name| row.try_get(name).map(literal);
        let arrays = GroupArrays {
            places: array("places")?,
            versions: array("versions")?,
            offset: row.try_get("rank")?,
            low: row.try_get("low")?,
            high: row.try_get("high")?,
        };
        Ok(RowGroup {
            arrays: Arc::new(arrays),
            rows: 0..row.try_get("rows")?,
        })
    }

    /// `None`: it has only one row.
    pub fn halves(&self) -> Option<[RowGroup; 2]> {
        let Range { start, end } = self.rows;
        let middle = start + (end - start) / 2;
        let part = |rows| RowGroup {
            rows,
            ..self.clone()
        };
        (middle > start).then(|| [part(start..middle), part(middle..end)])
    }

    /// Returns where its first row is among all noted rows.
    pub fn rank(&self) -> i64 {
        self.arrays.offset + self.rows.start
    }

    fn count(&self) -> u64 {
        self.rows.end.abs_diff(self.rows.start)
    }

    /// Returns our elements of an array as SQL. The subquery hides their number from the planner, which would estimate each one for
    /// each partition.
    fn slice(&self, array: &str, element_type: &str) -> String {
        let Range { start, end } = self.rows;
        format!(
            "(SELECT ({array}::{element_type}[])[{}:{end}])::{element_type}[]",
            start + 1
        )
    }

    fn is_noted(&self) -> Predicate {
        let versions = self.slice(&self.arrays.versions, "text");
        predicate!(
            "(SELECT pg_catalog.jsonb_object(v, v) FROM (SELECT {versions}) noted (v)) ? pg_catalog.concat(tableoid, ctid, xmin)"
        )
    }
}

pub enum Outcome {
    /// The number of rows that were marked.
    Marked(u64),
    /// The update was rolled back for a reason that may concern only some of the rows.
    Refused(anyhow::Error),
}

/// Unsent rows that the slots have passed, and that have neither an entry nor an open dead letter.
pub struct Strays {
    pub rows: u64,
    /// The first one, by its `order_by`.
    pub first: String,
}

/// The steps of a round that read and update the outbox table.
#[derive(Clone, Copy)]
pub struct UnsentRows<'a> {
    pub(super) marker: Marker<'a>,
}

impl UnsentRows<'_> {
    /// Notes at most `most_rows` unsent rows of these batches, in groups of `group_rows`. `None`: there is none to mark.
    /// With a cutoff, it leaves out the later rows, and so returns that one's LSN.
    pub async fn read(
        &self,
        due: &DueBatches,
        before: Option<&Cutoff>,
        most_rows: usize,
        group_rows: u32,
    ) -> anyhow::Result<Option<NotedRows>> {
        let is_written = before.map_or(Predicate::All, |it| {
            it.has_committed(self.marker, &full_xid("xmin"))
        });
        let text = marking_sql!(
            self.marker,
            "read_rows",
            is_written = is_written,
            batches = due.ids(),
            in_range = due.range,
            is_in_all_groups = self.marker.is_in_all_groups(),
            has_no_letter = self.has_no_letter(),
            most_rows = most_rows,
            batch_rows = group_rows,
        );
        let noted = parse_noted(&self.marker.read_table("", &text).await?)?;
        Ok(noted.map(|noted| NotedRows {
            lsn: before.map_or(noted.lsn, |cutoff| cutoff.lsn),
            ..noted
        }))
    }

    /// Selects the rows that the table has now, as far as an index of `order_by` can tell them from later ones.
    pub async fn present_range(&self) -> anyhow::Result<Predicate> {
        let reader = self.marker.reader;
        if reader.order() != Order::Indexed {
            return Ok(Predicate::All);
        }
        let range = reader.up_to(reader.last().await?.as_deref());
        Ok(if reader.order_by().is_nullable {
            range.or(reader.order_by().nulls())
        } else {
            range
        })
    }

    /// Notes the rows in `range` and from before a cutoff that are strays, unless a publisher has yet to settle them.
    pub async fn read_strays(
        &self,
        range: Predicate,
        before: &Cutoff,
    ) -> anyhow::Result<Option<NotedRows>> {
        self.read_without_entries(range.and(before.has_begun(&full_xid("xmin"))))
            .await
    }

    /// Tests those rows again, after every slot has passed them.
    pub async fn confirm_strays(&self, candidates: &NotedRows) -> anyhow::Result<Option<Strays>> {
        let among = candidates
            .groups
            .iter()
            .map(|group| self.range_of(group).and(group.is_noted()));
        let among = among.fold(Predicate::None, Predicate::or);
        let noted = self.read_without_entries(among).await?;
        Ok(noted
            .as_ref()
            .and_then(|it| it.groups.first())
            .map(|group| Strays {
                rows: group.count(),
                first: self.name_row(&group.arrays.low),
            }))
    }

    async fn read_without_entries(&self, among: Predicate) -> anyhow::Result<Option<NotedRows>> {
        let text = marking_sql!(
            self.marker,
            "read_strays",
            among = among,
            has_no_letter = self.has_no_letter(),
            most_rows = MOST_STRAYS,
            batch_rows = MOST_STRAYS,
        );
        // The statistics usually show no unsent row, and a nested loop would then compare each one with all entries.
        let rows = self
            .marker
            .read_table("SET LOCAL enable_nestloop = off", &text);
        parse_noted(&rows.await?)
    }

    fn has_no_letter(&self) -> String {
        marking_sql!(self.marker, "has_no_letter")
    }

    /// Narrows the table to about the rows of a group. Each partition would look up the places of all, so a range serves those.
    /// Places stand without `unsent`, or the planner would prefer its index, and read the whole backlog.
    fn is_near(&self, group: &RowGroup) -> Predicate {
        if self.marker.reader.table().is_partitioned() {
            self.range_of(group).and(Predicate::sql(self.marker.unsent))
        } else {
            predicate!("ctid = ANY ({})", group.slice(&group.arrays.places, "tid"))
        }
    }

    fn range_of(&self, group: &RowGroup) -> Predicate {
        self.marker.between(&group.arrays.low, &group.arrays.high)
    }

    /// Returns the slots of the table that have not passed this LSN.
    pub async fn slots_behind(&self, lsn: Lsn) -> anyhow::Result<Vec<String>> {
        self.query_slots(&self.select_slots_behind(lsn)).await
    }

    /// Returns all slots of the table, and those that its missing shards would have.
    pub async fn slots(&self) -> anyhow::Result<Vec<String>> {
        let select = format!(
            "SELECT slot FROM walpost.horizon({}) ORDER BY 1",
            self.marker.oid
        );
        self.query_slots(&select).await
    }

    async fn query_slots(&self, select: &str) -> anyhow::Result<Vec<String>> {
        let rows = self.marker.query(select).await?;
        rows.iter().map(|row| Ok(row.try_get("slot")?)).collect()
    }

    fn select_slots_behind(&self, lsn: Lsn) -> String {
        marking_sql!(self.marker, "slots_behind", lsn = literal(&lsn.to_string()))
    }

    /// Marks the rows of a group that were noted below `lsn`. It leaves locked ones to a later round.
    ///
    /// [`UnsentRows::slots_behind`] must have returned no slot before, so that the statement's snapshot has the dead letters of these rows.
    pub async fn mark(&self, lsn: Lsn, group: &RowGroup) -> anyhow::Result<Outcome> {
        let client = self.marker.reader.client();
        let begin = format!("BEGIN ISOLATION LEVEL READ COMMITTED; {READ_SETTINGS}");
        client.batch_execute(&begin).await.map_err(explain)?;
        let outcome = self.update(lsn, group).await;
        let end = match outcome {
            Ok(Outcome::Marked(_)) => "COMMIT",
            _ => "ROLLBACK",
        };
        let ended = client.batch_execute(end).await;
        let outcome = outcome?;
        ended.map_or_else(|error| self.outcome_of(error), |()| Ok(outcome))
    }

    /// The transaction may commit only if the rows were marked.
    async fn update(&self, lsn: Lsn, group: &RowGroup) -> anyhow::Result<Outcome> {
        let text = marking_sql!(
            self.marker,
            "update_rows",
            is_near = self.is_near(group),
            is_noted = group.is_noted(),
            is_in_all_groups = self.marker.is_in_all_groups(),
            has_no_letter = self.has_no_letter(),
            slots_behind = self.select_slots_behind(lsn),
            mark_sent = self.marker.mark_sent,
            set_trigger_path = use_role_path(&self.marker.reader.table().name),
        );
        let row = match self
            .marker
            .reader
            .client()
            .query_typed_one(&text, &[])
            .await
        {
            Ok(row) => row,
            Err(error) => return self.outcome_of(error),
        };
        let harm = if row.try_get("has_moved")? {
            "moves rows to another partition, which would publish them again: let it set a column that is no partition key"
        } else if row.try_get("is_no_event")? {
            "takes rows out of `where`: let it set other columns"
        } else if row.try_get("stays_unsent")? {
            "does not make `unsent` false: correct one of the two settings, or the trigger that prevents the update"
        } else {
            let rows = row.try_get::<_, i64>("rows")?;
            return Ok(Outcome::Marked(rows.unsigned_abs()));
        };
        Ok(Outcome::Refused(
            self.marker.refusal(&format!("`mark_sent` {harm}")),
        ))
    }

    fn outcome_of(&self, error: tokio_postgres::Error) -> anyhow::Result<Outcome> {
        if error.as_db_error().is_some_and(may_concern_rows) {
            return Ok(Outcome::Refused(self.marker.explain(error)));
        }
        Err(self.marker.explain(error))
    }

    /// Names the rows of a group by `order_by`. `None`: they are gone.
    pub async fn name(&self, group: &RowGroup) -> anyhow::Result<Option<String>> {
        let (source, order_by) = (self.marker.reader.table().source(), self.marker.order_by());
        let is_of_group = self.is_near(group).and(group.is_noted());
        let text = format!(
            "SELECT pg_catalog.format('%s', {order_by}) FROM {source} WHERE {is_of_group} ORDER BY {order_by} LIMIT 1"
        );
        let rows = self.marker.read_table("", &text).await?;
        Ok(rows.first().map(|row| {
            let first = self.name_row(row.get(0));
            match group.count() {
                1 => format!("the row with {first}"),
                rows => format!("one of {rows} rows from {first} on"),
            }
        }))
    }

    fn name_row(&self, order_text: &str) -> String {
        let value = if order_text.is_empty() {
            "NULL"
        } else {
            order_text
        };
        format!("{} {value}", self.marker.reader.order_by().quoted())
    }
}

fn parse_noted(rows: &[Row]) -> anyhow::Result<Option<NotedRows>> {
    let Some(first) = rows.first() else {
        return Ok(None);
    };
    let mut hashes = Vec::new();
    for row in rows {
        hashes.extend(row.try_get::<_, Vec<i64>>("hashes")?);
    }
    Ok(Some(NotedRows {
        lsn: first.try_get::<_, &str>("lsn")?.parse()?,
        groups: rows.iter().map(RowGroup::parse).collect::<Result<_, _>>()?,
        hashes,
    }))
}

/// Returns whether the error may concern only some rows of the statement. The other classes concern the server.
fn may_concern_rows(error: &DbError) -> bool {
    let class = &error.code().code()[..2];
    !is_in_statement(error) && !["08", "25", "40", "53", "55", "57", "58"].contains(&class)
}
