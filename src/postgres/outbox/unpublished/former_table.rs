//! The reads that follow the replacement of an outbox table: another table, its *successor*, has taken its name.
//!
//! A backfill reads only the successor. [`Comparison`] finds the unpublished rows that were not copied into it.
//! [`continued_tables`] recognises a successor that has the former table as a partition, and so has all its rows.

use anyhow::Context as _;
use tokio_postgres::{Client, types::Type};

use super::wanted::wanted_rows;
use crate::{
    core::record::{column_types::UUID, mapping::Role},
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::explain,
            predicate::{Predicate, predicate},
        },
        outbox::{
            presence::{RowLookup, RowSet},
            ranges,
            read::{Direction, Scope, Walk},
            read_only,
            reader::Reader,
        },
        slot::{
            facts::{Backfill, Names, SlotFacts},
            horizon::Horizon,
            outboxes::former_tables,
        },
    },
};

/// The first range is long enough to count the rows of a short gap.
const FIRST_RANGE: u64 = 10_000;

/// Selects the rows that a backfill has yet to publish.
pub fn rest_of_backfill(former: &Reader, backfill: &Backfill) -> anyhow::Result<Predicate> {
    let wanted = wanted_rows(former, backfill.wanted())?;
    let Some(place) = backfill.reached() else {
        return Ok(wanted);
    };
    let order_by = former.order_by();
    let rest = ranges::resume(&place, order_by).condition(order_by);
    Ok(wanted.and(rest.or(order_by.nulls())))
}

/// Selects the first `due` event and all later rows. These follow it, so that each key ends with its newest row.
pub fn rows_from_first(former: &Reader, due: &Predicate) -> Predicate {
    let (table, order_by) = (former.table(), former.order_by());
    let n = order_by.quoted();
    let from_first = predicate!(
        "{n} >= (SELECT {n} FROM {} WHERE {} ORDER BY 1 LIMIT 1)",
        table.source(),
        table.events_among(due.clone())
    );
    if order_by.is_nullable {
        from_first.or(order_by.nulls())
    } else {
        from_first
    }
}

/// One walk through the due rows of a replaced table. It begins with the newest, because those of a gap are there.
pub struct Comparison<'a> {
    former: &'a Reader,
    walk: Walk<'a>,
    info: &'a ConnInfo,
    /// Finds rows in the successor.
    lookup: RowLookup,
}

impl<'a> Comparison<'a> {
    /// `due` selects the rows to compare, and `successor` is the OID of the new table.
    pub async fn new(
        former: &'a Reader,
        due: &Predicate,
        successor: u32,
        info: &'a ConnInfo,
    ) -> anyhow::Result<Self> {
        let mapping = &former.shape().mapping;
        // A uuid identifies an event even if the copy has changed a column's type. The successor may give out other ids again.
        let id_type = mapping
            .column(Role::EventId)
            .and_then(|id| former.table().base_type(id));
        let may_repeat_ids = id_type != Some(UUID);
        let lookup =
            RowLookup::find(former.client(), successor, Some(mapping), may_repeat_ids).await?;
        let lookup = lookup.context("the new table was dropped meanwhile")?;
        let scope = Scope::all(former.table().events_among(due.clone()));
        let mut walk = Walk::new(former, scope, Direction::Down);
        walk.set_next_rows(FIRST_RANGE);
        Ok(Comparison {
            former,
            walk,
            info,
            lookup,
        })
    }

    pub fn lookup(&self) -> &RowLookup {
        &self.lookup
    }

    /// Reads on to the next range with due events that the successor lacks, and returns those. `None`: the table is read.
    pub async fn next_missing(&mut self) -> anyhow::Result<Option<RowSet>> {
        while !self.walk.is_done() {
            let client = self.former.client();
            let missing = self
                .lookup
                .find_missing_of(&mut self.walk, client, self.info);
            let missing = missing.await?;
            if missing.rows() > 0 {
                return Ok(Some(missing));
            }
        }
        Ok(None)
    }
}

/// Returns the configured tables that have a former table of the slot as a partition, and no row from before the horizon in
/// any other partition. The horizon separates the published rows of such a table as it did before.
pub async fn continued_tables(
    client: &Client,
    info: &ConnInfo,
    facts: &SlotFacts,
    names: &Names,
    horizon: &Horizon,
) -> anyhow::Result<Vec<String>> {
    let former = Vec::from_iter(former_tables(facts, names).iter().map(|table| table.oid));
    let mut tables = Vec::new();
    if former.is_empty() {
        return Ok(tables);
    }
    // No DDL updates the catalogue rows of system columns, so they show when a partition was created.
    let text = format!(
        "SELECT pg_catalog.bool_or(is_former) IS TRUE AS has_former,
           pg_catalog.string_agg(t.relid::pg_catalog.oid::text, ', ') FILTER (WHERE NOT is_former AND is_old) AS other_old_partitions
         FROM pg_catalog.pg_partition_tree($1) t, LATERAL (SELECT
           EXISTS (SELECT FROM pg_catalog.pg_partition_ancestors(t.relid) a WHERE a.relid::pg_catalog.oid = ANY ($2)) AS is_former,
           EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = t.relid AND attnum = -1 AND NOT {}) AS is_old) k
         WHERE t.isleaf",
        horizon.is_recent()
    );
    for (outbox, oid) in names.tables.iter().zip(facts.oids()) {
        let values = [(&oid as _, Type::OID), (&former as _, Type::OID_ARRAY)];
        let row = client
            .query_typed_one(&text, &values)
            .await
            .map_err(explain)?;
        let mut is_continued: bool = row.try_get("has_former")?;
        if is_continued
            && let Some(others) = row.try_get::<_, Option<&str>>("other_old_partitions")?
        {
            let is_old = format!(
                "tableoid::bigint IN ({others}) AND NOT {}",
                horizon.is_recent()
            );
            is_continued =
                read_only::count_where(client, info, &outbox.table, &is_old).await == Some(0);
        }
        tables.extend(is_continued.then(|| outbox.table.to_string()));
    }
    Ok(tables)
}
