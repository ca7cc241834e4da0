//! Records a slot's *coverage*: from where on its stream has the rows of a table. The stream never contained the rows
//! that a table had before its slot, or that a partition had before it was attached. Clean-up must keep those.
//!
//! The first covered transaction alone would not do, because an UPDATE or a rewrite gives an old row a new `xmin`.
//! So the record also has a *bound*: the highest `order_by` of the old rows. Rows up to it stay. The bound is read as
//! early as possible. A late one keeps too many rows, but never too few.
//!
//! # Example
//!
//! The table has rows 1 to 70 at `init`, so the bound is 70. An UPDATE later renews the `xmin` of row 12. It still
//! stays, while row 71 is deleted once it is published and old enough.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use tokio_postgres::{Row, types::Type};

use super::{
    Cleaner, Limits,
    shown::{self, ShownRows},
    statement::{cleanup_sql, query},
};
use crate::{
    base::uuid_text,
    core::record::{
        column_types::{INT2, INT4, INT8, NUMERIC, TIMESTAMP, TIMESTAMPTZ, UUID},
        mapping::Mapping,
    },
    postgres::{
        client::{
            conninfo::ConnInfo,
            predicate::{Predicate, predicate},
            quote::{ident, literal},
            script::{ToLiteral, sql_file},
        },
        outbox::{read_only, reader::Reader},
        slot::renames,
    },
};

/// The types of `order_by` that `walpost.proof` compares. Others may hold random values.
const NUMBERS: [u32; 4] = [INT2, INT4, INT8, NUMERIC];
const TIMES: [u32; 2] = [TIMESTAMP, TIMESTAMPTZ];

/// How far the clock that makes uuids may be ahead of ours.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// Rows that were written into a new table before it was attached begin within so many pages.
const FIRST_PAGES: u32 = 32;

/// The stored bound of a table or partition that had no row.
const NO_ROWS: &str = "";

/// The stored first transaction of a coverage that includes all rows.
const ALL_TRANSACTIONS: &str = "0";

/// What may be read to find a bound.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CoverageSource {
    Rows,
    /// The catalogue shows only that a table or partition is empty.
    Catalogue,
}

/// Columns `above` and `order_by` of `walpost.covered` or `walpost.covered_partition`.
struct Bound {
    /// A value of `column`, or [`NO_ROWS`]. It is `None` until it has been read.
    above: Option<String>,
    column: Option<String>,
}

impl Bound {
    fn parse(row: &Row) -> anyhow::Result<Bound> {
        Ok(Bound {
            above: row.try_get("above")?,
            column: row.try_get("order_by")?,
        })
    }
}

/// A partition that was attached after the slot began.
struct Partition {
    oid: u32,
    /// The first transaction after the one that attached it.
    attached: String,
    bound: Bound,
    /// It is not recorded yet, and the transaction that created it attached it. Usually that one
    /// wrote no row into it.
    is_new: bool,
    /// A backfill of all rows was requested after it was attached: in each group, and with shards for each slot.
    is_backfilled: bool,
}

impl Partition {
    fn parse(row: &Row) -> anyhow::Result<Partition> {
        Ok(Partition {
            oid: row.try_get("partition")?,
            attached: row.try_get("attached")?,
            bound: Bound::parse(row)?,
            is_new: row.try_get("is_new")?,
            is_backfilled: row.try_get("is_backfilled")?,
        })
    }
}

/// Records the coverage of each table of a new slot. The role need not be able to read them, because clean-up is optional.
pub async fn record_initial_coverage(
    info: &ConnInfo,
    mappings: &[Arc<Mapping>],
    application: &str,
) -> anyhow::Result<()> {
    let client = Reader::connect(info, application).await?;
    for mapping in mappings {
        let reader = Reader::describe_on(client.clone(), info, mapping).await?;
        let may_read = read_only::may_read(reader.client(), &mapping.table).await;
        // This cleaner deletes nothing, so only the lock timeout matters.
        let limits = Limits {
            keep: Duration::ZERO,
            batch_rows: 1,
            lock_timeout: Duration::from_secs(1),
            where_may_change: false,
        };
        let cleaner = Cleaner::new(reader, None, limits).await?;
        if may_read {
            record(&cleaner, CoverageSource::Rows).await?;
            record_bound_for_audits(&cleaner).await?;
        } else {
            record(&cleaner, CoverageSource::Catalogue).await?;
        }
    }
    Ok(())
}

/// Brings the records of a table and of its partitions up to date.
pub async fn record(cleaner: &Cleaner, source: CoverageSource) -> anyhow::Result<()> {
    record_table(cleaner, source).await?;
    if cleaner.reader.table().is_partitioned() {
        query!(cleaner, "coverage/carry_over_upgrade").await?;
        query!(cleaner, "coverage/record_first_partitions").await?;
    }
    for row in query!(cleaner, "coverage/read_later_partitions").await? {
        record_partition(cleaner, &Partition::parse(&row)?, source).await?;
    }
    Ok(())
}

async fn record_table(cleaner: &Cleaner, source: CoverageSource) -> anyhow::Result<()> {
    if query!(cleaner, "coverage/has_record").await?.is_empty() {
        // The records of a renamed table still have its former name.
        let current = [(cleaner.oid, cleaner.reader.table().name.to_string())].into();
        renames::follow(cleaner.client(), &current).await?;
        query!(cleaner, "coverage/start_now").await?;
    }
    for row in query!(cleaner, "coverage/read_bounds").await? {
        let bound = Bound::parse(&row)?;
        let found = find_bound(cleaner, cleaner.oid, Predicate::All, &bound, source).await?;
        let Some(above) = found.as_deref().map(literal) else {
            continue;
        };
        let slot = literal(row.try_get("slot")?);
        let xid = literal(row.try_get("since_xid")?);
        query!(
            cleaner,
            "coverage/set_bound",
            above = above,
            slot = slot,
            xid = xid
        )
        .await?;
    }
    Ok(())
}

/// Records a bound in two cases in which clean-up has none: `order_by` is a uuid of version 7, or a backfill
/// publishes only the unsent rows. An audit needs it, because a former relay may still update the rows that it has sent.
/// Only a new slot gets this record, because a late one would keep an audit from reporting its losses.
async fn record_bound_for_audits(cleaner: &Cleaner) -> anyhow::Result<()> {
    let reader = &cleaner.reader;
    let order_type = reader.order_by().type_oid;
    if !rises(order_type) && order_type != UUID {
        return Ok(());
    }
    let text = sql_file!("outbox/new_slots_without_bound");
    let name = reader.table().name.to_string();
    let client = cleaner.client();
    let slots = client.query_typed(text, &[(&name, Type::TEXT)]).await;
    for row in slots.map_err(|error| cleaner.explain(error))? {
        let above = match reader.last().await? {
            // Later rows would sort below the highest one of random uuids.
            Some(last) if order_type == UUID && !is_uuid_of_version_7(&last) => return Ok(()),
            Some(last) => last,
            None if reader.is_empty().await? => NO_ROWS.to_owned(),
            // The table has only rows without a value.
            None => return Ok(()),
        };
        let slot = literal(row.try_get("slot")?);
        let above = literal(&above);
        query!(
            cleaner,
            "coverage/set_first_bound",
            above = above,
            slot = slot
        )
        .await?;
    }
    Ok(())
}

async fn record_partition(
    cleaner: &Cleaner,
    partition: &Partition,
    source: CoverageSource,
) -> anyhow::Result<()> {
    let (oid, attached) = (partition.oid, &partition.attached);
    if partition.is_backfilled {
        return store_partition(cleaner, partition, ALL_TRANSACTIONS, Some(NO_ROWS)).await;
    }
    let rows = rows_of_partition(cleaner, oid, source).await?;
    let is_first_look = partition.is_new && source == CoverageSource::Rows;
    if is_first_look {
        // If no row precedes the attachment, then the stream has all the rows that are there by now.
        let is_early =
            predicate!("ctid < '({FIRST_PAGES},0)' AND walpost.writer(xmin) < '{attached}'");
        if !has_rows(cleaner, &rows.clone().and(is_early)).await? {
            return store_partition(cleaner, partition, attached, Some(NO_ROWS)).await;
        }
    }
    let above = find_bound(cleaner, oid, rows, &partition.bound, source).await?;
    // A new partition without a record counts as empty, so it gets one even if its bound is unknown.
    if above.is_some() || is_first_look {
        store_partition(cleaner, partition, attached, above.as_deref()).await?;
    }
    Ok(())
}

async fn store_partition(
    cleaner: &Cleaner,
    partition: &Partition,
    since_xid: &str,
    above: Option<&str>,
) -> anyhow::Result<()> {
    query!(
        cleaner,
        "coverage/record_partition",
        partition = partition.oid,
        attached = literal(&partition.attached),
        since_xid = literal(since_xid),
        above = above.to_literal()
    )
    .await
    .map(drop)
}

/// Selects a partition's rows from the outbox table, because the role may have rights only on that table.
/// The partition's constraint lets the planner skip the other partitions.
async fn rows_of_partition(
    cleaner: &Cleaner,
    oid: u32,
    source: CoverageSource,
) -> anyhow::Result<Predicate> {
    let rows = predicate!("tableoid = {oid}");
    if source == CoverageSource::Catalogue {
        return Ok(rows);
    }
    let read = cleanup_sql!(
        cleaner,
        "coverage/read_partition_constraint",
        partition = oid
    );
    let row = cleaner.query_one(read).await?;
    Ok(rows.and(Predicate::optional(row.try_get("condition")?)))
}

/// Returns the bound to record for a table or partition, whose `rows` are selected from the outbox table.
/// Returns `None` if the `recorded` one is up to date, or if nothing better is known.
async fn find_bound(
    cleaner: &Cleaner,
    relation: u32,
    rows: Predicate,
    recorded: &Bound,
    source: CoverageSource,
) -> anyhow::Result<Option<String>> {
    let order_by = cleaner.reader.order_by();
    let above = recorded.above.as_deref();
    if above.is_some_and(|above| is_value_of(above, order_by.type_oid)) {
        match &recorded.column {
            Some(column) if *column == order_by.name => return Ok(None),
            // Version 1 of the schema did not record the column.
            None => return Ok(recorded.above.clone()),
            Some(_) => {}
        }
    }
    let has_pages = cleanup_sql!(cleaner, "coverage/has_pages", relation = relation);
    if cleaner.query(has_pages).await?.is_empty() {
        return Ok(Some(NO_ROWS.into()));
    }
    if source == CoverageSource::Catalogue {
        return Ok(None);
    }
    // After a change of `order_by`, the bound of the former column still tells which rows are old.
    let former = rows_up_to(cleaner, recorded).await?;
    let fence = if former.is_all() { "" } else { "OFFSET 0" };
    let old_rows = rows.and(former);
    if !has_rows(cleaner, &old_rows).await? {
        return Ok(Some(NO_ROWS.into()));
    }
    if !rises(order_by.type_oid) {
        return Ok(None);
    }
    let highest = cleanup_sql!(
        cleaner,
        "coverage/read_highest",
        rows = old_rows,
        fence = fence
    );
    Ok(read_outbox(cleaner, highest).await?[0].try_get("highest")?)
}

/// Selects the rows up to a bound. Those are all rows if the bound is unknown, or if its column is gone or has changed its type.
async fn rows_up_to(cleaner: &Cleaner, bound: &Bound) -> anyhow::Result<Predicate> {
    let (Some(above), Some(column)) = (&bound.above, &bound.column) else {
        return Ok(Predicate::All);
    };
    let text = sql_file!("cleanup/coverage/read_column_type");
    let values = [(&cleaner.oid as _, Type::OID), (column as _, Type::TEXT)];
    let rows = cleaner.client().query_typed(text, &values).await;
    let rows = rows.map_err(|error| cleaner.explain(error))?;
    let has_same_type = |row: &Row| is_value_of(above, row.get("type_oid"));
    if !rows.iter().any(has_same_type) {
        return Ok(Predicate::All);
    }
    let [column, above] = [ident(column), literal(above)];
    Ok(predicate!("{column} <= {above} OR {column} IS NULL"))
}

async fn has_rows(cleaner: &Cleaner, rows: &Predicate) -> anyhow::Result<bool> {
    let found = read_outbox(
        cleaner,
        cleanup_sql!(cleaner, "coverage/has_rows", rows = rows),
    );
    Ok(!found.await?.is_empty())
}

/// Runs a query of the outbox table, which is cancelled and repeated if DDL waits for it.
async fn read_outbox(cleaner: &Cleaner, text: String) -> anyhow::Result<Vec<Row>> {
    let rows = cleaner.reader.query("", &text).await;
    rows.map_err(|error| cleaner.explain_read(error))
}

/// Records that an operator has given up the rows from before the slot, after a pass has deleted those that were `shown`.
///
/// An audit calls no row up to a bound missing. So each bound is lowered to the highest row that remains below it, such as one that
/// was updated lately. A higher bound would hide the loss of a later row with an earlier time or a repeated number.
pub async fn give_up_rows_before_slot(cleaner: &Cleaner, shown: &ShownRows) -> anyhow::Result<()> {
    let give_up = cleanup_sql!(
        cleaner,
        "coverage/give_up_rows_before_slot",
        published_xid = shown.published_xid.to_literal(),
        has_changed = shown.has_changed(cleaner)
    );
    shown::refuse_change(cleaner, &cleaner.query_one(give_up).await?)?;
    for row in query!(cleaner, "coverage/read_given_up_bounds").await? {
        let above = literal(row.try_get("above")?);
        let read = cleanup_sql!(cleaner, "coverage/read_highest_remaining", above = above);
        let highest: Option<String> = read_outbox(cleaner, read).await?[0].try_get("highest")?;
        query!(
            cleaner,
            "coverage/lower_given_up_bound",
            above = above,
            highest = highest.to_literal()
        )
        .await?;
    }
    Ok(())
}

/// Returns whether later rows can be expected to have higher values of this type.
fn rises(order_type: u32) -> bool {
    NUMBERS.contains(&order_type) || TIMES.contains(&order_type)
}

/// Random bits can have that version too, but then hardly begin with a time that has passed.
fn is_uuid_of_version_7(value: &str) -> bool {
    let latest = Timestamp::now() + CLOCK_SKEW;
    uuid_text::millisecond_of_version_7(value).is_some_and(|it| it <= latest.as_millisecond())
}

/// Whether a recorded value, which is a number, a time or a uuid, is of the same kind as a column's type.
fn is_value_of(value: &str, order_type: u32) -> bool {
    if value.contains(':') {
        TIMES.contains(&order_type)
    } else if is_uuid_of_version_7(value) {
        order_type == UUID
    } else {
        NUMBERS.contains(&order_type)
    }
}
