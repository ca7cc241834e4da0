//! Records which rows the stream never contained: those of a table before its slot, and those of
//! a partition before it was attached.
//!
//! An UPDATE or a rewrite gives such a row a new `xmin`, but no new `order_by`. So the highest
//! `order_by` is recorded as early as possible, and rows up to it stay. A late record keeps too
//! many rows, never too few.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use tokio_postgres::types::Type;

use super::{Cleaner, Limits};
use crate::{
    base::uuid_text,
    core::record::{column_types::UUID, mapping::Mapping},
    postgres::{
        client::{
            conninfo::ConnInfo,
            quote::{ident, literal},
            script::sql_file,
        },
        outbox::{read_only, reader::Reader},
        slot::renames,
    },
};

/// The types of `order_by` that `walpost.proof` compares. Others may hold random values.
const NUMBERS: [u32; 4] = [20, 21, 23, 1700];
const TIMES: [u32; 2] = [1114, 1184];

/// How far the clock that makes uuids may be ahead of ours.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// Rows that were written into a new table before it was attached begin in these pages.
const FIRST_PAGES: &str = "ctid < '(32,0)'";

const REPLACE: &str = "ON CONFLICT (partition) DO UPDATE
    SET (attached, since_xid, above, order_by) = (excluded.attached, excluded.since_xid, excluded.above, excluded.order_by)";

/// Columns `above` and `order_by` of `walpost.covered` or `walpost.covered_partition`.
struct Bound {
    /// Empty: there was no row. `None`: unknown.
    above: Option<String>,
    column: Option<String>,
}

/// A table that stores rows of the outbox.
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

/// Records the coverage of each table, as far as the role may read it: clean-up is optional.
pub async fn note_before(
    info: &ConnInfo,
    mappings: &[Arc<Mapping>],
    application: &str,
) -> anyhow::Result<()> {
    let client = Reader::connect(info, application).await?;
    for mapping in mappings {
        let reader = Reader::describe_on(client.clone(), info, mapping).await?;
        let may_read = read_only::may_read(reader.client(), &mapping.table).await;
        let limits = Limits {
            keep: Duration::ZERO,
            batch_rows: 1,
            lock_timeout: Duration::from_secs(1),
            minds_updates: false,
        };
        let cleaner = Cleaner::new(reader, None, limits).await?;
        cleaner.record_coverage(may_read).await?;
        if may_read {
            Coverage::of(&cleaner).record_rows_of_relay().await?;
        }
    }
    Ok(())
}

/// Writes the records of one table.
pub(super) struct Coverage<'a> {
    cleaner: &'a Cleaner,
}

impl<'a> Coverage<'a> {
    pub fn of(cleaner: &'a Cleaner) -> Self {
        Coverage { cleaner }
    }

    pub async fn record(&self, may_read: bool) -> anyhow::Result<()> {
        self.record_table(may_read).await?;
        if self.cleaner.reader.table().is_partitioned() {
            self.carry_over_upgrade().await?;
            self.record_first_partitions().await?;
        }
        self.record_partitions(may_read).await
    }

    async fn record_table(&self, may_read: bool) -> anyhow::Result<()> {
        let (outbox, oid) = (self.cleaner.outbox(), self.cleaner.oid);
        let covered = format!("SELECT FROM walpost.covered WHERE outbox = {outbox}");
        if self.cleaner.query(&covered).await?.is_empty() {
            let current = [(oid, self.cleaner.reader.table().name.to_string())].into();
            renames::follow(self.cleaner.client(), &current).await?;
            // A slot that still has no record covers only later rows.
            self.cleaner.query(&format!(
                "INSERT INTO walpost.covered (slot, outbox, since_xid)
                 SELECT slot, {outbox}, pg_catalog.pg_current_xact_id() FROM walpost.horizon({oid}) ON CONFLICT DO NOTHING"
            ))
            .await?;
        }
        let text = format!(
            "SELECT slot, since_xid::text, above, order_by FROM walpost.covered
             WHERE outbox = {outbox} AND since_xid <> '0' AND above IS DISTINCT FROM ''"
        );
        for row in self.cleaner.query(&text).await? {
            let (slot, since): (&str, &str) = (row.try_get(0)?, row.try_get(1)?);
            let bound = Bound {
                above: row.try_get(2)?,
                column: row.try_get(3)?,
            };
            if let Some(above) = self.new_bound(oid, "true", &bound, may_read).await? {
                self.cleaner.query(&format!(
                    "UPDATE walpost.covered SET above = {}, order_by = {} WHERE slot = {} AND outbox = {outbox} AND since_xid = '{since}'",
                    literal(&above),
                    self.cleaner.order_by(),
                    literal(slot),
                ))
                .await?;
            }
        }
        Ok(())
    }

    /// Records the bound where clean-up has no use for it, but an audit does: a former relay may still update the rows
    /// that it has sent. That is so for uuids of version 7, and with a backfill of only the unsent rows.
    /// Only a new slot gets this record, because a late one would keep an audit from reporting its losses.
    async fn record_rows_of_relay(&self) -> anyhow::Result<()> {
        let reader = &self.cleaner.reader;
        let order_type = reader.order_by().type_oid;
        if !rises(order_type) && order_type != UUID {
            return Ok(());
        }
        let text = sql_file!("outbox/new_slots_without_bound");
        let name = reader.table().name.to_string();
        let slots = self
            .cleaner
            .client()
            .query_typed(text, &[(&name, Type::TEXT)])
            .await;
        for row in slots.map_err(|error| self.cleaner.explain(error))? {
            // The table may have rows without a value, so this does not show that it is empty.
            let Some(above) = reader.last().await? else {
                return Ok(());
            };
            // Later rows would sort below the highest one of random uuids.
            if order_type == UUID && !is_uuid_of_version_7(&above) {
                return Ok(());
            }
            self.cleaner.query(&format!(
                "UPDATE walpost.covered SET above = {}, order_by = {} WHERE slot = {} AND outbox = {} AND above IS NULL",
                literal(&above),
                self.cleaner.order_by(),
                literal(row.try_get("slot")?),
                self.cleaner.outbox(),
            ))
            .await?;
        }
        Ok(())
    }

    /// Keeps the records valid after `pg_upgrade`, which attaches each partition again. It creates
    /// all tables, attaches the partitions, creates the indexes, and then copies the files. So only
    /// then is a record older than its table, and a later attachment is newer than the index.
    async fn carry_over_upgrade(&self) -> anyhow::Result<()> {
        let created = |relation: &str, column: i16| {
            format!(
                "(SELECT walpost.writer(xmin)::text::bigint FROM pg_catalog.pg_attribute
                  WHERE attrelid = pg_catalog.to_regclass('walpost.{relation}') AND attnum = {column})"
            )
        };
        let text = format!(
            "UPDATE walpost.covered_partition r SET attached = walpost.attached(r.partition)
             WHERE CASE WHEN walpost.writer(r.xmin)::text::bigint < {}
               THEN walpost.attached(r.partition)::text::bigint - 1 <= {} END",
            created("covered_partition", -1),
            created("covered_partition_pkey", 1),
        );
        self.cleaner.query(&text).await.map(drop)
    }

    /// Records the partitions that the table had when each of its slots began, so that the table's
    /// own coverage applies to them. The catalogue shows that only until `pg_upgrade`.
    async fn record_first_partitions(&self) -> anyhow::Result<()> {
        let outbox = self.cleaner.outbox();
        let oid = self.cleaner.oid;
        let text = format!(
            "INSERT INTO walpost.covered_partition SELECT partition, attached, '0', '', NULL
             FROM walpost.partition_coverage({oid})
             WHERE NOT is_recorded AND pg_catalog.pg_partition_root({oid}) = {oid} AND attached <= (
               SELECT greatest(c.since_xid, b.open_below) FROM walpost.covered c LEFT JOIN walpost.backfill b
                 ON (b.slot, b.outbox) = (c.slot, c.outbox) AND b.since_xid IS NULL AND b.since_time IS NULL
               WHERE c.outbox = {outbox} ORDER BY 1 LIMIT 1)
             ORDER BY partition {REPLACE}"
        );
        self.cleaner.query(&text).await.map(drop)
    }

    async fn record_partitions(&self, may_read: bool) -> anyhow::Result<()> {
        for partition in self.open_partitions().await? {
            let Partition {
                oid,
                attached,
                bound,
                ..
            } = &partition;
            if partition.is_backfilled {
                self.record_partition(&partition, "0", Some("")).await?;
                continue;
            }
            let filter = &self.partition_filter(*oid, may_read).await?;
            if partition.is_new && may_read {
                let early =
                    format!("{filter} AND {FIRST_PAGES} AND walpost.writer(xmin) < '{attached}'");
                let above = if self.has_rows(&early).await? {
                    self.new_bound(*oid, filter, bound, may_read).await?
                } else {
                    Some(String::new())
                };
                self.record_partition(&partition, attached, above.as_deref())
                    .await?;
            } else if let Some(above) = self.new_bound(*oid, filter, bound, may_read).await? {
                self.record_partition(&partition, attached, Some(&above))
                    .await?;
            }
        }
        Ok(())
    }

    /// Partitions that were attached after the slot began and are not recorded as empty then.
    async fn open_partitions(&self) -> anyhow::Result<Vec<Partition>> {
        let (outbox, oid) = (self.cleaner.outbox(), self.cleaner.oid);
        let text = format!(
            "SELECT p.partition, p.attached::text, nullif(p.above, ''), p.order_by, p.above IS NOT DISTINCT FROM '',
               (SELECT pg_catalog.bool_and(g.is_done) FROM (
                  SELECT (pg_catalog.bool_or(slot = ANY (whole.slots) AND slot !~ '_shard_[0-9]+_of_[0-9]+$')
                    OR pg_catalog.bool_and(slot = ANY (whole.slots))) IS TRUE AS is_done
                  FROM walpost.horizon({oid}) h LEFT JOIN walpost.slot s USING (slot) GROUP BY s.group_name) g) IS TRUE
             FROM walpost.partition_coverage({oid}) p, LATERAL (SELECT pg_catalog.array_agg(b.slot) AS slots FROM walpost.backfill b
               WHERE b.outbox = {outbox} AND b.since_xid IS NULL AND b.since_time IS NULL AND b.open_below >= p.attached) whole
             WHERE CASE WHEN p.attached IS NOT NULL THEN p.attached > (SELECT since_xid FROM walpost.coverage({oid})) END
               AND (NOT p.is_recorded OR p.above IS DISTINCT FROM '')"
        );
        let rows = self.cleaner.query(&text).await?;
        rows.iter()
            .map(|row| {
                Ok(Partition {
                    oid: row.try_get(0)?,
                    attached: row.try_get(1)?,
                    bound: Bound {
                        above: row.try_get(2)?,
                        column: row.try_get(3)?,
                    },
                    is_new: row.try_get(4)?,
                    is_backfilled: row.try_get(5)?,
                })
            })
            .collect()
    }

    /// Selects a partition's rows from the outbox table, as SQL: the role may have rights only on
    /// that table. The partition's constraint lets the planner skip the other partitions.
    async fn partition_filter(&self, oid: u32, may_read: bool) -> anyhow::Result<String> {
        if !may_read {
            return Ok(format!("tableoid = {oid}"));
        }
        // The function locks the partition and then its parent, and DETACH PARTITION does it the
        // other way round. Naming the table locks the parent first, which prevents the deadlock.
        let text = format!(
            "SELECT coalesce(pg_catalog.pg_get_partition_constraintdef({oid}), 'true')
             WHERE NOT EXISTS (SELECT FROM {} WHERE false)",
            self.cleaner.reader.table().source()
        );
        let constraint: String = self.cleaner.query(&text).await?[0].try_get(0)?;
        Ok(format!("tableoid = {oid} AND ({constraint})"))
    }

    /// Also deletes the records of dropped partitions.
    async fn record_partition(
        &self,
        partition: &Partition,
        since: &str,
        above: Option<&str>,
    ) -> anyhow::Result<()> {
        let Partition { oid, attached, .. } = partition;
        let text = format!(
            "WITH dropped AS (DELETE FROM walpost.covered_partition r WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_class c WHERE c.oid = r.partition))
             INSERT INTO walpost.covered_partition VALUES ({oid}, '{attached}', '{since}', {}, {}) {REPLACE}",
            above.map_or("NULL".into(), literal),
            self.cleaner.order_by(),
        );
        self.cleaner.query(&text).await.map(drop)
    }

    /// The value of `above` to record for the rows of `relation`, which `filter` selects from the
    /// outbox table. `None`: the record is up to date, or nothing better is known.
    async fn new_bound(
        &self,
        relation: u32,
        filter: &str,
        bound: &Bound,
        may_read: bool,
    ) -> anyhow::Result<Option<String>> {
        let (column, order_type) = (
            &self.cleaner.reader.order_by().name,
            self.cleaner.reader.order_by().type_oid,
        );
        let recorded = bound.above.as_deref();
        if recorded.is_some_and(|above| is_value_of(above, order_type)) {
            match &bound.column {
                Some(recorded) if recorded == column => return Ok(None),
                // Version 1 of the schema did not record the column.
                None => return Ok(bound.above.clone()),
                Some(_) => {}
            }
        }
        if self.has_no_pages(relation).await? {
            return Ok(Some(String::new()));
        }
        if !may_read {
            return Ok(None);
        }
        let earlier = self.rows_up_to(bound).await?;
        let filter = format!("{filter} AND {}", earlier.as_deref().unwrap_or("true"));
        if !self.has_rows(&filter).await? {
            return Ok(Some(String::new()));
        }
        if !rises(order_type) {
            return Ok(None);
        }
        // OFFSET makes the planner use the index of the earlier column.
        let text = format!(
            "SELECT pg_catalog.max(n)::text FROM (SELECT {} FROM {} WHERE {filter} {}) AS r (n)",
            ident(column),
            self.cleaner.reader.table().source(),
            if earlier.is_some() { "OFFSET 0" } else { "" },
        );
        Ok(self.read(&text).await?[0].try_get(0)?)
    }

    /// Selects the rows up to a bound, as SQL. `None`: it is unknown, or its column is gone.
    async fn rows_up_to(&self, bound: &Bound) -> anyhow::Result<Option<String>> {
        let (Some(above), Some(column)) = (&bound.above, &bound.column) else {
            return Ok(None);
        };
        let text =
            "SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = $1 AND attname = $2";
        let values = [
            (&self.cleaner.oid as _, Type::OID),
            (column as _, Type::TEXT),
        ];
        let rows = self.cleaner.client().query_typed(text, &values).await;
        let rows = rows.map_err(|error| self.cleaner.explain(error))?;
        let fits = rows.iter().any(|row| is_value_of(above, row.get(0)));
        let column = ident(column);
        Ok(fits.then(|| format!("({column} <= {} OR {column} IS NULL)", literal(above))))
    }

    /// Whether a table and its partitions are certainly empty. Needs no right on them.
    async fn has_no_pages(&self, relation: u32) -> anyhow::Result<bool> {
        let text = format!(
            "SELECT FROM walpost.partition_coverage({relation}) WHERE pg_catalog.pg_relation_size(partition) > 0 LIMIT 1"
        );
        Ok(self.cleaner.query(&text).await?.is_empty())
    }

    async fn has_rows(&self, filter: &str) -> anyhow::Result<bool> {
        let source = self.cleaner.reader.table().source();
        let text = format!("SELECT FROM {source} WHERE {filter} LIMIT 1");
        Ok(!self.read(&text).await?.is_empty())
    }

    async fn read(&self, text: &str) -> anyhow::Result<Vec<tokio_postgres::Row>> {
        let rows = self.cleaner.reader.query("", text).await;
        rows.map_err(|error| self.cleaner.explain_read(error))
    }

    /// Records that an operator has given up the rows from before the slot. `published` is
    /// `published_xid` at the start of the pass that removed them: it missed rows of later
    /// transactions. The bound stays for audits, because the pass has left the rows that were updated lately.
    pub async fn give_up_earlier_rows(&self, published: i64) -> anyhow::Result<()> {
        let (outbox, oid) = (self.cleaner.outbox(), self.cleaner.oid);
        let text = format!(
            "WITH partitions AS (INSERT INTO walpost.covered_partition
               SELECT partition, attached, '0', '', NULL FROM walpost.partition_coverage({oid}) WHERE attached <= '{published}' {REPLACE})
             UPDATE walpost.covered SET since_xid = '0' WHERE outbox = {outbox} AND since_xid <= '{published}'"
        );
        self.cleaner.query(&text).await?;
        self.lower_bounds_to_remaining_rows().await
    }

    /// An audit calls no row up to the bound missing. So a bound that no row needs any more must not stay, as it would hide the
    /// losses of later rows with an earlier time or a repeated number.
    async fn lower_bounds_to_remaining_rows(&self) -> anyhow::Result<()> {
        let reader = &self.cleaner.reader;
        let given_up = format!(
            "outbox = {} AND order_by = {} AND since_xid = '0'",
            self.cleaner.outbox(),
            self.cleaner.order_by()
        );
        let bounds =
            format!("SELECT DISTINCT above FROM walpost.covered WHERE {given_up} AND above <> ''");
        for row in self.cleaner.query(&bounds).await? {
            let above = literal(row.try_get("above")?);
            let (n, source) = (reader.order_by().quoted(), reader.table().source());
            let text = format!(
                "SELECT (SELECT {n} FROM {source} WHERE {n} <= {above} ORDER BY 1 DESC LIMIT 1)::text"
            );
            let highest: Option<String> = self.read(&text).await?[0].try_get(0)?;
            let highest = highest.map_or("NULL".into(), |value| literal(&value));
            let text = format!(
                "UPDATE walpost.covered SET above = {highest} WHERE {given_up} AND above = {above}"
            );
            self.cleaner.query(&text).await?;
        }
        Ok(())
    }
}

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
