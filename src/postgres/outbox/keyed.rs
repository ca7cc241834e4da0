//! The rows of one record key.

use std::time::{Duration, Instant};

use serde_json::Value;
use tokio_postgres::error::SqlState;

use super::{
    around::Side,
    long_read::ScanEstimate,
    order_by::fixes,
    read::{Direction, RangeEnd, ReadError, Scope, Walk},
    reader::Reader,
};
use crate::{
    base::{fix::Fix, uuid_text},
    core::record::{
        column_types::{BYTEA, INT2, INT4, INT8, TEXT, UUID},
        mapping::Encoding,
    },
    postgres::client::{
        predicate::{Predicate, predicate},
        quote::literal,
    },
};

const VARCHAR: u32 = 1043;

/// Returns the condition for the rows with this key, or `None` if the table's records have no key. `key` is the value of the key's
/// column or path, or the record's key as its encoding writes that value.
pub fn condition(reader: &Reader, key: &str) -> Option<Predicate> {
    let (table, mapping) = (reader.table(), &reader.shape().mapping);
    let column = mapping.key.as_deref()?;
    let key = decoded(key, mapping.key_encoding).unwrap_or_else(|| key.to_owned());
    Some(equals(
        &table.value("", column),
        table.base_type(column),
        &key,
    ))
}

/// Returns the key's column or path as SQL, if an index on it serves [`condition`].
pub fn indexable(reader: &Reader) -> Option<String> {
    let column = reader.shape().mapping.key.as_deref()?;
    let value = reader.table().value("", column);
    match reader.table().base_type(column) {
        None => Some(format!("({value})")),
        Some(UUID | INT2 | INT4 | INT8 | BYTEA | TEXT | VARCHAR) => Some(value),
        Some(_) => None,
    }
}

#[derive(Default)]
pub struct NewestRows {
    /// Newest first.
    pub tuples: Vec<Vec<u8>>,
    /// The time ran out, so older rows may be lacking.
    pub is_cut_short: bool,
    /// Creates the index that would find the rows, if the search lacked one.
    pub index: Option<Fix>,
}

/// Returns these `columns` of a key's newest events, of any shard. Without an index on the key it reads the table from
/// its end, until it has `most` rows. The server cancels its statement at `deadline`.
pub async fn newest_rows(
    reader: &Reader,
    key: &str,
    columns: &str,
    most: usize,
    deadline: Instant,
) -> anyhow::Result<NewestRows> {
    let mut found = NewestRows::default();
    let Some(has_key) = condition(reader, key) else {
        return Ok(found);
    };
    let is_event = reader.shape().mapping.table_condition.as_deref();
    let filter = has_key.and(Predicate::optional(is_event));
    let estimate = ScanEstimate::of(reader, &filter).await;
    let is_quick = !estimate.is_table_large() || estimate.spares_most_rows();
    let expression = indexable(reader).filter(|_| !is_quick);
    found.index = expression.map(|it| fixes::create_index(reader.table(), &it));
    let scope = Scope {
        is_quick,
        ..Scope::all(filter)
    };
    let mut walk = Walk::new(reader, scope, Direction::Down);
    let order = Side::Before.nearest_first(reader);
    while found.tuples.len() < most && !walk.is_done() && !found.is_cut_short {
        let complete = found.tuples.len();
        // Zero would mean no limit.
        let time_left = deadline.saturating_duration_since(Instant::now());
        walk = walk.with_timeout(time_left.max(Duration::from_millis(1)));
        let clauses = format!("{order} LIMIT {}", most - complete);
        let keep = |tuple| {
            found.tuples.push(tuple);
            Ok(())
        };
        match walk.copy(columns, &clauses, keep).await {
            Ok(Some(RangeEnd::GaveWay)) => found.tuples.truncate(complete),
            Ok(_) => found.is_cut_short = !walk.is_done() && Instant::now() >= deadline,
            Err(ReadError::Sql(error)) if error.code() == Some(&SqlState::QUERY_CANCELED) => {
                found.is_cut_short = true
            }
            // The short limit of the last range can also end the statement that begins its transaction.
            Err(_) if Instant::now() >= deadline => found.is_cut_short = true,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(found)
}

/// Returns the value inside a key that Kafka Connect's `JsonConverter` would write.
fn decoded(key: &str, encoding: Encoding) -> Option<String> {
    let json: Value = key.parse().ok()?;
    let value = match encoding {
        Encoding::Text => return None,
        Encoding::Json => &json,
        Encoding::JsonWithSchema => json.get("payload")?,
    };
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) if encoding == Encoding::JsonWithSchema => Some(number.to_string()),
        _ => None,
    }
}

/// Compares as Kafka does, by bytes: `42` and `42.0`, or `a` and `A`, are two keys whatever the type says. The common types are
/// also compared as they are, so that an index serves. `type_oid` is `None` for a path.
fn equals(value: &str, type_oid: Option<u32>, key: &str) -> Predicate {
    let text = literal(key);
    let is_hex = |digits: &str| digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let is_uuid = uuid_text::parse_hyphenated(key).is_some();
    let is_number = key.parse::<i64>().is_ok_and(|n| n.to_string() == key);
    match type_oid {
        Some(UUID) if is_uuid => predicate!("{value} = {text}"),
        Some(INT2 | INT4 | INT8) if is_number => predicate!("{value} = {text}::pg_catalog.int8"),
        Some(BYTEA) => match key.strip_prefix("\\x") {
            Some(digits) if digits.len() % 2 == 0 && is_hex(digits) => {
                predicate!("{value} = {text}")
            }
            _ => predicate!("{value} = pg_catalog.convert_to({text}, 'UTF8')"),
        },
        None | Some(TEXT | VARCHAR) => {
            predicate!("{value} = {text} AND {value} COLLATE \"C\" = {text}")
        }
        // Unlike a cast, `concat` gives the text that the stream has.
        Some(_) => {
            predicate!("{value} IS NOT NULL AND pg_catalog.concat({value}) COLLATE \"C\" = {text}")
        }
    }
}
