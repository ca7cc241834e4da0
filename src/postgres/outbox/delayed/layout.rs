//! Matches the columns of a delayed table with those of its outbox, by name.

use tokio_postgres::{Client, Error, types::Type};

use super::missing;
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
        problem::Problem,
        table_name::TableName,
    },
    config::Delayed,
    core::record::path::column_of,
    postgres::client::quote::{self, ident, table},
};

/// The catalogue is searched by name, which needs no right on the schema. Views have no entry.
const COLUMNS: &str = "SELECT a.attname::text AS name, a.atttypid AS type_oid, t.typcategory::text AS category,
      a.attnotnull OR t.typnotnull AS is_required, a.attidentity <> '' OR a.attgenerated <> '' AS is_computed,
      a.atthasdef OR t.typdefaultbin IS NOT NULL AS has_default, c.relrowsecurity AS has_row_security,
      t.typoutput = 'pg_catalog.timestamptz_out'::pg_catalog.regproc AS has_zone,
      (SELECT pg_catalog.pg_get_expr(d.adbin, 0) FROM pg_catalog.pg_attrdef d
        WHERE d.adrelid = c.oid AND d.adnum = a.attnum AND a.attgenerated = '' AND t.typcategory = 'D') AS default_time,
      EXISTS (SELECT FROM pg_catalog.pg_index i
        WHERE i.indrelid = c.oid AND i.indkey[0] = a.attnum AND i.indisvalid AND i.indpred IS NULL) AS is_indexed,
      (SELECT s.oid::pg_catalog.regclass::text FROM pg_catalog.pg_attrdef d
          JOIN pg_catalog.pg_depend e ON e.classid = d.tableoid AND e.objid = d.oid AND e.refclassid = c.tableoid
          JOIN pg_catalog.pg_class s ON s.oid = e.refobjid
        WHERE d.adrelid = c.oid AND d.adnum = a.attnum
          AND CASE WHEN s.relkind = 'S' THEN NOT pg_catalog.has_sequence_privilege(s.oid, 'USAGE, UPDATE') END LIMIT 1) AS denied_sequence
    FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
      JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = $1 AND c.relname = $2 AND c.relkind IN ('r', 'p') AND a.attnum > 0 AND NOT a.attisdropped
    ORDER BY a.attnum";

struct Column {
    name: String,
    type_oid: u32,
    /// `pg_type.typcategory`, which a domain shares with its base type.
    category: String,
    is_required: bool,
    /// An identity or a generated column.
    is_computed: bool,
    has_default: bool,
    /// Its table has row-level security.
    has_row_security: bool,
    /// Its type is `timestamptz`, or a domain of that.
    has_zone: bool,
    /// The default of a date or time, as SQL.
    default_time: Option<String>,
    is_indexed: bool,
    /// The sequence of its default, if our role may not use that.
    denied_sequence: Option<String>,
}

async fn columns(client: &Client, of: &TableName) -> Result<Vec<Column>, Error> {
    let names = [&of.schema, &of.name].map(|name| (name as _, Type::TEXT));
    let rows = client.query_typed(COLUMNS, &names).await?;
    rows.iter()
        .map(|row| {
            Ok(Column {
                name: row.try_get("name")?,
                type_oid: row.try_get("type_oid")?,
                category: row.try_get("category")?,
                is_required: row.try_get("is_required")?,
                is_computed: row.try_get("is_computed")?,
                has_default: row.try_get("has_default")?,
                has_row_security: row.try_get("has_row_security")?,
                has_zone: row.try_get("has_zone")?,
                default_time: row.try_get("default_time")?,
                is_indexed: row.try_get("is_indexed")?,
                denied_sequence: row.try_get("denied_sequence")?,
            })
        })
        .collect()
}

fn named<'a>(columns: &'a [Column], name: &str) -> Option<&'a Column> {
    columns.iter().find(|column| column.name == name)
}

/// Returns whether one of these columns or paths reads `column`.
fn reads(names: &[String], column: &Column) -> bool {
    let is_it = |name: &str| name == column.name;
    names.iter().any(|name| is_it(column_of(name, is_it)))
}

pub(super) async fn exists(client: &Client, delayed: &Delayed) -> Result<bool, Error> {
    Ok(!columns(client, &delayed.table).await?.is_empty())
}

/// Returns the event id of a delayed row, as SQL.
pub(super) async fn event_id_sql(
    client: &Client,
    delayed: &Delayed,
) -> Result<Result<String, Stop>, Error> {
    let waiting = columns(client, &delayed.table).await?;
    if waiting.is_empty() {
        return Ok(Err(missing(delayed)));
    }
    let type_of = |name: &str| Some(named(&waiting, name)?.type_oid);
    Ok(Ok(quote::value("", &delayed.event_id, type_of)))
}

/// How a delayed row becomes a row of the outbox.
pub struct Layout {
    /// Each column of the outbox that the move fills, with its value, both as SQL.
    pub(super) filled: Vec<(String, String)>,
    /// An index begins with `due_at`.
    pub has_index: bool,
    /// The outbox has row-level security, and the delayed table has none.
    pub lacks_row_security: bool,
    /// The sequences that the other columns' defaults need, and that our role may not use.
    pub denied_sequences: Vec<String>,
}

impl Layout {
    /// Reads both tables' columns. The inner error says why they do not fit, and what repairs that.
    pub async fn query(client: &Client, delayed: &Delayed) -> Result<Result<Layout, Stop>, Error> {
        let (waiting, outbox) = tokio::try_join!(
            columns(client, &delayed.table),
            columns(client, &delayed.outbox)
        )?;
        if waiting.is_empty() {
            return Ok(Err(missing(delayed)));
        }
        let layout = check_waiting(delayed, &waiting, &outbox)
            .and_then(|()| Layout::of(delayed, &waiting, &outbox));
        let name = table(&delayed.table);
        Ok(layout.map_err(|mut why| {
            why.cause = format!("delayed table {name} {}", why.cause);
            Stop::new(Exit::Usage, why)
        }))
    }

    fn of(delayed: &Delayed, waiting: &[Column], outbox: &[Column]) -> Result<Layout, Problem> {
        let is_secured = |columns: &[Column]| columns.iter().any(|one| one.has_row_security);
        let mut layout = Layout {
            lacks_row_security: is_secured(outbox) && !is_secured(waiting),
            filled: Vec::new(),
            has_index: named(waiting, "due_at").is_some_and(|column| column.is_indexed),
            denied_sequences: Vec::new(),
        };
        let target = table(&delayed.outbox);
        for column in outbox {
            let name = ident(&column.name);
            let is_order_by = delayed.order_by.as_ref() == Some(&column.name);
            let is_own = Delayed::OWN_COLUMNS.contains(&&*column.name);
            if delayed.time_columns.contains(&column.name) {
                let now = time_of_move(column, is_order_by).ok_or_else(|| {
                    Problem::new(
                        format!("cannot write the time of a move to column {name} of {target}"),
                        ": ",
                        "take the time from a plain column of type timestamptz",
                    )
                })?;
                layout.filled.push((name, now));
            } else if column.is_computed {
                continue;
            } else if !is_order_by && !is_own && named(waiting, &column.name).is_some() {
                layout.filled.push((name.clone(), name));
            } else if !is_order_by && reads(delayed.payload.as_slice(), column) {
                return Err(Problem::new(
                    format!("lacks column {name}, which gives the payload of {target}"),
                    ": ",
                    "add it, and fill it for the waiting rows in the same transaction",
                ));
            } else if column.has_default {
                let denied = column.denied_sequence.clone();
                layout.denied_sequences.extend(denied);
            } else if is_order_by || (is_own && column.is_required) {
                let role = if is_order_by { ", its order_by," } else { "" };
                return Err(Problem::new(
                    format!("cannot fill column {name} of {target}{role} which has no default"),
                    ": ",
                    &format!("set one with `ALTER TABLE {target} ALTER {name} SET DEFAULT …`"),
                ));
            } else if column.is_required {
                return Err(Problem::new(
                    format!("lacks column {name}, which {target} requires"),
                    ": ",
                    "add it, or give the outbox's column a default",
                ));
            }
        }
        Ok(layout)
    }
}

/// Checks that the delayed table has what the mover needs, and no value that a move would drop.
fn check_waiting(delayed: &Delayed, waiting: &[Column], outbox: &[Column]) -> Result<(), Problem> {
    let (source, target) = (table(&delayed.table), table(&delayed.outbox));
    let definitions = [
        "bigint GENERATED ALWAYS AS IDENTITY",
        "timestamptz NOT NULL",
        "timestamptz",
        "text",
    ];
    let fits = |column: &Column| {
        let is_time = column.type_oid == Type::TIMESTAMPTZ.oid();
        match column.name.as_str() {
            "no" => column.is_required,
            "due_at" => is_time && column.is_required,
            "failed_at" => is_time,
            _ => column.category == "S",
        }
    };
    for (name, definition) in Delayed::OWN_COLUMNS.into_iter().zip(definitions) {
        if !named(waiting, name).is_some_and(fits) {
            return Err(Problem::new(
                "lacks a column that walpost needs",
                ": ",
                &format!("give it the column `{name} {definition}`"),
            ));
        }
    }
    let id = column_of(&delayed.event_id, |name| named(outbox, name).is_some());
    if named(outbox, id).is_some_and(|column| column.is_computed) {
        return Err(Problem::new(
            format!(
                "cannot keep event ids, because {target} computes column {} at each insert",
                ident(id)
            ),
            ": ",
            "add a column of type uuid, and name it in `columns.event_id`",
        ));
    }
    if named(waiting, id).is_none() {
        return Err(Problem::new(
            "lacks the event id",
            ": ",
            &format!(
                "add column {} as {target} has it, or rename the one that has the ids",
                ident(id)
            ),
        ));
    }
    let is_renewed = |column: &Column| delayed.renewed_columns().any(|name| *name == column.name);
    // Such a column may be the new name of one that only the delayed table has.
    let lacks_mapped = outbox.iter().any(|column| {
        reads(&delayed.mapped, column)
            && !is_renewed(column)
            && named(waiting, &column.name).is_none()
    });
    for column in waiting {
        if is_renewed(column) || Delayed::OWN_COLUMNS.contains(&&*column.name) {
            continue;
        }
        let name = ident(&column.name);
        let drop = format!("ALTER TABLE {source} DROP {name}");
        let rename = format!("`ALTER TABLE {source} RENAME {name} TO …`");
        let (why, fix) = match named(outbox, &column.name) {
            None if lacks_mapped || reads(&delayed.mapped, column) => (
                "lacks",
                Fix::from(&format!(
                    "restore it there, or follow its new name with {rename}"
                )),
            ),
            None => (
                "lacks",
                Fix::from(&format!("add it there, or run {rename} or `{drop}`")),
            ),
            Some(there) if there.is_computed && !column.is_computed => (
                "computes itself",
                Fix::steps(FixId::DropDelayedColumn)
                    .text("run ")
                    .sql(RunAs::TableOwner, drop),
            ),
            Some(_) => continue,
        };
        return Err(Problem::new(
            format!("has column {name}, which {target} {why}, so its values would be lost"),
            ": ",
            fix,
        ));
    }
    Ok(())
}

/// Returns the current time as SQL, in the form in which the mapper reads this column. It rises
/// within a batch, as the column may be `order_by` too.
///
/// The mapper reads a time without a zone as UTC. But an `order_by` must sort among the
/// application's rows, so it gets the zone of its default.
fn time_of_move(column: &Column, is_order_by: bool) -> Option<String> {
    const NOW: &str = "pg_catalog.clock_timestamp()";
    let utc = format!("({NOW} AT TIME ZONE 'UTC')");
    Some(match (column.category.as_str(), &column.default_time) {
        _ if column.is_computed => return None,
        ("D", _) if column.has_zone => NOW.into(),
        ("D", Some(default)) if is_order_by => format!("({default}) + ({NOW} - pg_catalog.now())"),
        ("D", _) => utc,
        ("N", _) => format!("pg_catalog.floor(extract(epoch FROM {NOW}) * 1000)"),
        ("S", _) => format!("(pg_catalog.to_json({utc}) #>> '{{}}') || '+00:00'"),
        _ => return None,
    })
}
