//! Which rows of an outbox table may be removed, as they were published long enough ago; [`batches`] removes them.
//!
//! The proof is part of each DELETE (`walpost.published`): whoever runs it, whenever and however often, it removes
//! no row that a slot has yet to bring, and none of an event that has an open dead letter.

mod batches;
pub mod vacuum;

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use tokio_postgres::{Client, error::SqlState, types::Type};

pub use self::batches::{Go, Pass};
use super::{
    conninfo::ConnInfo,
    letter_status::OPEN,
    quote::{ident, literal, table},
    reading,
    setup::explain,
    table::{Order, Reader},
};
use crate::{
    core::{position::Lsn, record::relation::Mapping},
    error::Exit,
    stop,
};

/// Types of numbers and times. Those of random values don't tell which rows came first.
const RISING: [u32; 6] = [20, 21, 23, 1114, 1184, 1700];

/// What takes longer is given up; a batch is then tried in smaller parts.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Limits {
    pub keep: Duration,
    pub batch_rows: u32,
    pub lock_timeout: Duration,
}

/// Which rows go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    /// What every slot of the table confirmed long enough ago.
    Published,
    /// What may have been there before the slot. An operator decides.
    BeforeSlot,
}

/// Rows that stay, and why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// These could go.
    pub removable: u64,
    pub with_letter: u64,
    pub not_old_enough: u64,
    pub before_slot: u64,
}

/// Where a slot of the table stood `keep` ago.
#[derive(Clone, Debug)]
pub struct Passed {
    pub slot: String,
    /// `None`: it holds all rows back.
    pub at: Option<(Lsn, Timestamp)>,
}

/// Rows and bytes of a table with its partitions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    pub rows: u64,
    pub dead_rows: u64,
    pub bytes: u64,
}

pub struct Cleaner {
    reader: Reader,
    limits: Limits,
    /// True of rows that an open dead letter is of, as SQL.
    has_letter: String,
}

/// Rows of a table that may have been there before its slot.
enum Before {
    None,
    /// Up to this value of `order_by`.
    UpTo(String),
    /// They cannot be told from others.
    Unknown,
}

impl Cleaner {
    /// `event_id`: the column with the events' ids.
    pub async fn new(
        reader: Reader,
        event_id: Option<&str>,
        limits: Limits,
    ) -> anyhow::Result<Cleaner> {
        let settings = format!(
            // Rows that come back after a crash are removed again.
            "SET synchronous_commit = off; SET lock_timeout = {}; SET statement_timeout = {}; SET row_security = off",
            limits.lock_timeout.as_millis(),
            STATEMENT_TIMEOUT.as_millis()
        );
        let client = reader.client();
        client.batch_execute(&settings).await.map_err(explain)?;
        // As view walpost.open_event has it; this session may read no views. OFFSET has each row looked up in the index.
        let outbox = literal(&reader.name.to_string());
        let order_by = (reader.order != Order::None).then_some(reader.order_by.as_str());
        let columns = [("event_id", event_id), ("order_by", order_by)];
        let letters: Vec<_> = columns
            .into_iter()
            .filter_map(|(of_letter, column)| {
                let column = ident(column?);
                Some(format!(
                    "EXISTS (SELECT FROM walpost.dead_letter d WHERE d.{of_letter} = pg_catalog.format('%s', o.{column}) AND d.outbox IN ({outbox}, '')
                       AND d.{OPEN} OFFSET 0)"
                ))
            })
            .collect();
        let has_letter = match letters.is_empty() {
            true => "false".into(),
            false => format!("({})", letters.join(" OR ")),
        };
        Ok(Cleaner {
            reader,
            limits,
            has_letter,
        })
    }

    fn client(&self) -> &Client {
        self.reader.client()
    }

    fn name(&self) -> String {
        table(&self.reader.name)
    }

    /// One row of two transaction numbers: rows in between may go. No row: none may.
    fn proof(&self, which: Which) -> String {
        match which {
            Which::Published => format!(
                "walpost.published({}, interval '{} milliseconds')",
                literal(&self.name()),
                self.limits.keep.as_millis()
            ),
            // Some of them may be about to be published: by request, or because the publication was accepted under a backlog.
            Which::BeforeSlot => format!(
                "(SELECT '0'::pg_catalog.xid8, least(p.before, {}) FROM walpost.published({}) AS p)",
                self.since(),
                literal(&self.name())
            ),
        }
    }

    /// Rows of older transactions may have been there before every slot, as SQL.
    fn since(&self) -> String {
        format!(
            "(SELECT since_xid FROM walpost.covered WHERE outbox = {} ORDER BY since_xid LIMIT 1)",
            literal(&self.reader.name.to_string())
        )
    }

    /// Notes, if that is not done yet, which rows may have been there before the slot: an UPDATE or ALTER TABLE gives a
    /// row another transaction, but not another number.
    async fn before(&self) -> anyhow::Result<Before> {
        let outbox = self.reader.name.to_string();
        let values = [(&outbox as _, Type::TEXT)];
        // Any of several slots may have brought a row.
        let known = "SELECT since_xid = '0', above FROM walpost.covered WHERE outbox = $1 ORDER BY since_xid LIMIT 1";
        let rows = self.client().query_typed(known, &values).await;
        let rows = rows.map_err(|error| self.explain(error))?;
        let Some(row) = rows.first() else {
            return Ok(Before::Unknown);
        };
        let (is_none, above): (bool, Option<String>) = (row.try_get(0)?, row.try_get(1)?);
        match above {
            _ if is_none => return Ok(Before::None),
            Some(above) if above.is_empty() => return Ok(Before::None),
            Some(above) => return Ok(Before::UpTo(above)),
            None => {}
        }
        let (source, rises) = (
            self.reader.source(),
            RISING.contains(&self.reader.order_type),
        );
        let highest = match rises {
            true => {
                let n = ident(&self.reader.order_by);
                format!(
                    "(SELECT {n}::text FROM {source} AS r WHERE r.{n} IS NOT NULL ORDER BY r.{n} DESC LIMIT 1)"
                )
            }
            false => "NULL::text".into(),
        };
        self.reader.begin().await?;
        let text = format!("SELECT {highest}, EXISTS (SELECT FROM {source})");
        let row = self.client().query_typed_one(&text, &[]).await;
        let row = row.map_err(|error| self.explain(error))?;
        self.reader.end().await?;
        let (highest, has_rows): (Option<String>, bool) = (row.try_get(0)?, row.try_get(1)?);
        let highest = if has_rows {
            highest
        } else {
            Some(String::new())
        };
        let text = "UPDATE walpost.covered SET above = $2 WHERE outbox = $1 AND above IS NULL";
        let values = [(&outbox as _, Type::TEXT), (&highest as _, Type::TEXT)];
        let noted = self.client().query_typed(text, &values).await;
        noted.map_err(|error| self.explain(error))?;
        Ok(match highest {
            _ if !has_rows => Before::None,
            Some(highest) => Before::UpTo(highest),
            None => Before::Unknown,
        })
    }

    /// True of rows that cannot have been there before the slot, as SQL.
    fn later(&self, before: &Before) -> String {
        match before {
            Before::None => "true".into(),
            Before::UpTo(above) => {
                let n = ident(&self.reader.order_by);
                format!("o.{n} > {}", literal(above))
            }
            Before::Unknown => "false".into(),
        }
    }

    /// Only one at a time cleans a table. `false`: somebody does. The server takes the lock from a process that falls silent.
    pub async fn lock(&self) -> anyhow::Result<bool> {
        let text = "SELECT pg_catalog.pg_try_advisory_lock(pg_catalog.hashtext('walpost.cleanup'), $1::pg_catalog.regclass::oid::bigint::bit(32)::int4),
            pg_catalog.set_config('idle_session_timeout', '5min', false)";
        let rows = self
            .client()
            .query_typed(text, &[(&self.name(), Type::TEXT)])
            .await;
        Ok(rows.map_err(explain)?[0].try_get(0)?)
    }

    /// Refuses what is no table, and one whose rows cannot go without others.
    pub async fn check(&self) -> anyhow::Result<()> {
        self.reader.begin().await?;
        self.reader.end().await?;
        match referring(self.client(), &self.name()).await? {
            Some(why) => Err(stop!(Exit::Usage, "{why}").into()),
            None => Ok(()),
        }
    }

    /// What would go, and what stays. Reads the whole table; `None`: that took longer than `within`.
    pub async fn count(&self, within: Option<Duration>) -> anyhow::Result<Option<Kept>> {
        let text = format!(
            "SELECT count(*) FILTER (WHERE is_old AND is_later AND NOT has_letter), count(*) FILTER (WHERE is_old AND is_later AND has_letter),
               count(*) FILTER (WHERE NOT is_old AND is_later), count(*) FILTER (WHERE NOT is_later)
             FROM (SELECT coalesce(writer < (SELECT before FROM {published} AS p (after, before)), false) AS is_old,
                 coalesce(writer >= {since}, false) AND is_later AS is_later, has_letter
               FROM (SELECT walpost.writer(o.xmin) AS writer, {later} AS is_later, {has_letter} AS has_letter FROM {source} AS o OFFSET 0) AS o) AS r",
            published = self.proof(Which::Published),
            since = self.since(),
            later = self.later(&self.before().await?),
            has_letter = self.has_letter,
            source = self.reader.source(),
        );
        let client = self.client();
        let limit = |limit: Duration| format!("SET statement_timeout = {}", limit.as_millis());
        let counting = limit(within.unwrap_or_default());
        client.batch_execute(&counting).await.map_err(explain)?;
        let counted = client.query_typed_one(&text, &[]).await;
        let usual = limit(STATEMENT_TIMEOUT);
        client.batch_execute(&usual).await.map_err(explain)?;
        let row = match counted {
            Err(error) if error.code() == Some(&SqlState::QUERY_CANCELED) => return Ok(None),
            counted => counted.map_err(|error| self.explain(error))?,
        };
        let count = |n| -> anyhow::Result<u64> { Ok(row.try_get::<_, i64>(n)?.try_into()?) };
        Ok(Some(Kept {
            removable: count(0)?,
            with_letter: count(1)?,
            not_old_enough: count(2)?,
            before_slot: count(3)?,
        }))
    }

    /// Where the table's slots stood `keep` ago, the one that is furthest behind first.
    pub async fn horizon(&self) -> anyhow::Result<Vec<Passed>> {
        let text = format!(
            "SELECT slot, lsn::text, extract(epoch FROM at)::float8 FROM walpost.horizon({}, interval '{} milliseconds') ORDER BY lsn NULLS FIRST",
            literal(&self.name()),
            self.limits.keep.as_millis()
        );
        let rows = self.client().query_typed(&text, &[]).await;
        let rows = rows.map_err(explain)?;
        rows.iter()
            .map(|row| {
                let (lsn, at): (Option<&str>, Option<f64>) = (row.try_get(1)?, row.try_get(2)?);
                let at = match lsn.zip(at) {
                    Some((lsn, at)) => {
                        let at = Timestamp::from_millisecond((at * 1000.0) as i64)?;
                        Some((lsn.parse()?, at))
                    }
                    None => None,
                };
                let slot = row.try_get(0)?;
                Ok(Passed { slot, at })
            })
            .collect()
    }

    /// As the server estimates them.
    pub async fn size(&self) -> anyhow::Result<Size> {
        let text = "SELECT coalesce(sum(greatest(c.reltuples, 0)), 0)::int8, coalesce(sum(pg_catalog.pg_stat_get_dead_tuples(c.oid)), 0)::int8,
              coalesce(sum(pg_catalog.pg_total_relation_size(c.oid)), 0)::int8
            FROM pg_catalog.pg_class c WHERE c.relkind = 'r'
              AND c.oid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))";
        let rows = self
            .client()
            .query_typed(text, &[(&self.name(), Type::TEXT)])
            .await;
        let rows = rows.map_err(explain)?;
        let number = |n| -> anyhow::Result<u64> { Ok(rows[0].try_get::<_, i64>(n)?.try_into()?) };
        Ok(Size {
            rows: number(0)?,
            dead_rows: number(1)?,
            bytes: number(2)?,
        })
    }

    /// What to do about an error of a statement that removes rows.
    fn explain(&self, error: tokio_postgres::Error) -> anyhow::Error {
        let name = self.name();
        let Some(db) = error.as_db_error() else {
            return error.into();
        };
        if *db.code() != SqlState::INSUFFICIENT_PRIVILEGE {
            return explain(error).context(format!("cannot remove rows of {name}"));
        }
        let fix = match db.message().contains("row-level security") {
            true => "it has row-level security, which would hide rows: let its owner clean up, or a role with BYPASSRLS".to_owned(),
            false => format!(
                "let its owner run `GRANT SELECT, DELETE ON {name} TO` the role that cleans up, and the owner of schema walpost `GRANT EXECUTE ON \
                 ALL FUNCTIONS IN SCHEMA walpost`, `GRANT SELECT ON ALL TABLES IN SCHEMA walpost` and `GRANT INSERT, UPDATE ON walpost.cleanup, \
                 walpost.covered`"
            ),
        };
        stop!(
            Exit::Error,
            "cannot remove rows of {name}: {}; {fix}",
            db.message()
        )
        .into()
    }
}

/// Notes which rows may have been there before the slot, as soon as they can be looked at.
pub async fn note_before(
    info: &ConnInfo,
    mappings: &[Arc<Mapping>],
    application: &str,
) -> anyhow::Result<()> {
    for mapping in mappings {
        let reader = Reader::describe(info, mapping, application).await?;
        // Clean-up is optional, so the role may lack the right.
        if reading::may_read(reader.client(), &mapping.table).await {
            let limits = Limits {
                keep: Duration::ZERO,
                batch_rows: 1,
                lock_timeout: Duration::from_secs(1),
            };
            Cleaner::new(reader, None, limits).await?.before().await?;
        }
    }
    Ok(())
}

/// A foreign key that refers to the table: the server would change the other table, too, with the rights of its
/// owner.
pub async fn referring(client: &Client, name: &str) -> anyhow::Result<Option<String>> {
    let text = "SELECT conrelid::pg_catalog.regclass::text, conname::text FROM pg_catalog.pg_constraint
        WHERE contype = 'f' AND confrelid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass)) LIMIT 1";
    let rows = client.query_typed(text, &[(&name, Type::TEXT)]).await;
    let rows = rows.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let (other, key): (String, String) = (row.try_get(0)?, row.try_get(1)?);
    Ok(Some(format!(
        "foreign key {key} of table {other} refers to {name}, so removing rows of {name} would change {other}: drop the foreign key, or set \
         `cleanup.mode = \"none\"` and remove the rows of both yourself"
    )))
}
