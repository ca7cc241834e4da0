//! What the catalogue says of one column of an outbox table: where its values come from.

use tokio_postgres::types::Type;

use crate::postgres::{client::error::explain, outbox::reader::Reader};

/// As SQL: the OID of the sequence that column `a` takes its default from, or else owns.
pub const SEQUENCE: &str = "coalesce(
    (SELECT s.seqrelid FROM pg_catalog.pg_attrdef f
        JOIN pg_catalog.pg_depend d ON d.classid = 'pg_catalog.pg_attrdef'::pg_catalog.regclass AND d.objid = f.oid
          AND d.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass
        JOIN pg_catalog.pg_sequence s ON s.seqrelid = d.refobjid
      WHERE f.adrelid = a.attrelid AND f.adnum = a.attnum LIMIT 1),
    (SELECT s.seqrelid FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_sequence s ON s.seqrelid = d.objid
      WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.refclassid = d.classid
        AND d.refobjid = a.attrelid AND d.refobjsubid = a.attnum LIMIT 1))";

#[derive(Clone, Debug, Default)]
pub struct ColumnFacts {
    pub sequence: Option<Sequence>,
    /// Its default, or that of its domain, as SQL; empty: none.
    pub default: String,
    /// The other columns of each unique index that has this one.
    pub unique_with: Vec<Vec<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sequence {
    pub oid: u32,
    /// As SQL.
    pub name: String,
    pub increment: i64,
    pub cache: i64,
    pub is_readable: bool,
    /// The last number that was taken, if the sequence is readable.
    pub last: Option<i64>,
}

impl ColumnFacts {
    pub fn has_random_default(&self) -> bool {
        let functions = ["gen_random_uuid", "uuidv4", "uuid_generate_v4"];
        !is_version_7_default(&self.default)
            && functions.iter().any(|name| self.default.contains(name))
    }
}

/// Returns whether a column's default, as SQL, is known to give uuids of version 7.
pub fn is_version_7_default(default: &str) -> bool {
    // The default of `init --create-table` takes only its last bits from a random uuid.
    const OURS: &str = "((OVERLAY(lpad(to_hex(((EXTRACT(epoch FROM clock_timestamp()) * (4096000)";
    // The functions of PostgreSQL 18 and of the extension pg_uuidv7, in any schema.
    let call = default.rsplit('.').next().unwrap_or(default);
    default.starts_with(OURS) || ["uuidv7()", "uuid_generate_v7()"].contains(&call)
}

/// Describes a column. It finds the table by its names, because `regclass` needs a right on the schema.
pub async fn facts(reader: &Reader, column: &str) -> anyhow::Result<ColumnFacts> {
    // Hibernate ties no sequence to the primary key: it uses the one named after the table.
    let text = format!(
        "SELECT q.seqrelid, q.seqrelid::pg_catalog.regclass::text, q.seqincrement, q.seqcache,
           CASE WHEN pg_catalog.has_sequence_privilege(q.seqrelid, 'SELECT, USAGE') THEN pg_catalog.pg_sequence_last_value(q.seqrelid) END,
           coalesce((SELECT pg_catalog.pg_get_expr(d.adbin, d.adrelid) FROM pg_catalog.pg_attrdef d WHERE d.adrelid = c.oid AND d.adnum = a.attnum),
             (SELECT t.typdefault FROM pg_catalog.pg_type t WHERE t.oid = a.atttypid), ''),
           (SELECT coalesce(pg_catalog.json_agg(array(SELECT o.attname FROM pg_catalog.pg_attribute o
                 WHERE o.attrelid = c.oid AND o.attnum <> a.attnum AND o.attnum = ANY (k.key))), '[]')::text
             FROM pg_catalog.pg_index i, LATERAL (SELECT (i.indkey::int2[])[0:i.indnkeyatts - 1]) k (key)
             WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indpred IS NULL AND i.indexprs IS NULL AND a.attnum = ANY (k.key)),
           pg_catalog.has_sequence_privilege(q.seqrelid, 'SELECT, USAGE')
         FROM pg_catalog.pg_attribute a
           JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
           LEFT JOIN pg_catalog.pg_sequence q ON q.seqrelid = coalesce({SEQUENCE},
             (SELECT s.oid FROM pg_catalog.pg_class s, pg_catalog.pg_index i, pg_catalog.pg_type t
               WHERE s.relnamespace = n.oid AND s.relname = c.relname || '_seq' AND NOT a.atthasdef
                 AND i.indrelid = c.oid AND i.indisprimary AND i.indnkeyatts = 1 AND i.indkey[0] = a.attnum
                 AND t.oid = a.atttypid AND t.typcategory = 'N'))
         WHERE n.nspname = $1 AND c.relname = $2 AND a.attname = $3"
    );
    let names = [
        reader.table().name.schema.as_str(),
        reader.table().name.name.as_str(),
        column,
    ];
    let values = names.each_ref().map(|name| (name as _, Type::TEXT));
    let rows = reader.client().query_typed(&text, &values).await;
    let rows = rows.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(ColumnFacts::default());
    };
    let sequence = match row.try_get(0)? {
        Some(oid) => Some(Sequence {
            oid,
            name: row.try_get(1)?,
            increment: row.try_get(2)?,
            cache: row.try_get(3)?,
            is_readable: row.try_get(7)?,
            last: row.try_get(4)?,
        }),
        None => None,
    };
    Ok(ColumnFacts {
        sequence,
        default: row.try_get(5)?,
        unique_with: serde_json::from_str(row.try_get(6)?)?,
    })
}
