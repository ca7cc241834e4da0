//! What the columns of an outbox table hold in a sample of its events, mapped or not. No value leaves the server.

use std::collections::BTreeMap;

use tokio_postgres::Row;

use super::{reader::Reader, table::Order};
use crate::{core::record::column_types::Form, postgres::client::quote::ident};

const SAMPLE_ROWS: u32 = 1000;

/// Texts are compared by this many characters, so that a long one is not read whole.
const COMPARED_CHARACTERS: u32 = 200;

/// The values that stand for none, as an SQL list. Migrations fill a new uuid column with zeros.
const BLANKS: &str = "('', '00000000-0000-0000-0000-000000000000')";

/// The text of a uuid of version 7, as a regular expression.
const VERSION_7: &str = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$";

/// The name of a Kafka topic, as a regular expression.
const TOPIC_NAME: &str = "^[A-Za-z0-9._-]{1,249}$";

/// The start of the year 2000, in milliseconds since 1970. No time in seconds is as large.
const EARLIEST_MILLIS: i64 = 946_684_800_000;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Contents {
    /// The number of different values, without NULL. Only texts, bytes and integers are compared; other columns have 0 or 1.
    pub values: i64,
    /// Every value is the empty text or a uuid of zeros.
    pub is_blank: bool,
    /// Some row has NULL or such a value.
    pub has_gaps: bool,
    /// More rows have a value than there are different ones.
    pub has_repeats: bool,
    /// Every row has a uuid of version 7.
    pub is_version_7: bool,
    /// Every value is an integer that can be a time up to now, in milliseconds since 1970.
    pub is_past_millis: bool,
    /// How many seconds the latest time lies in the future, or 0. A time without a zone counts as UTC.
    pub seconds_ahead: f64,
}

/// Returns the contents of these columns by name: of the newest events if an index finds them, and nothing if there is none.
pub async fn sample<'c>(
    reader: &Reader,
    columns: impl IntoIterator<Item = (&'c str, Form)>,
) -> anyhow::Result<BTreeMap<String, Contents>> {
    let columns: Vec<_> = columns.into_iter().collect();
    if columns.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut contents = BTreeMap::new();
    for row in read(reader, &query(reader, &columns)).await? {
        let values: Vec<i64> = row.try_get("values")?;
        let blanks: Vec<bool> = row.try_get("blanks")?;
        let gaps: Vec<bool> = row.try_get("gaps")?;
        let filled: Vec<i64> = row.try_get("filled")?;
        let version_7: Vec<bool> = row.try_get("version_7")?;
        let past_millis: Vec<bool> = row.try_get("past_millis")?;
        let ahead: Vec<f64> = row.try_get("ahead")?;
        for (index, (name, _)) in columns.iter().enumerate() {
            let column = Contents {
                values: values[index],
                is_blank: blanks[index],
                has_gaps: gaps[index],
                has_repeats: filled[index] > values[index],
                is_version_7: version_7[index],
                is_past_millis: past_millis[index],
                seconds_ahead: ahead[index],
            };
            contents.insert((*name).to_owned(), column);
        }
    }
    Ok(contents)
}

/// Returns whether `version` can count the events of each key: in the sample it never falls within
/// a key, and it is not the same in all of a key's rows. `key` are the columns that identify one.
pub async fn rises_within_keys(
    reader: &Reader,
    version: &str,
    key: &[&str],
) -> anyhow::Result<bool> {
    let version = ident(version);
    let key = Vec::from_iter(key.iter().map(|name| format!("{}::text", ident(name)))).join(", ");
    let place = match reader.order() {
        Order::None => "ROW(tableoid, ctid)".into(),
        Order::There | Order::Indexed => reader.order_by().quoted(),
    };
    let sample = sample_of(
        reader,
        &format!(
            "ARRAY[{key}] AS sampled_key, {version} AS sampled_version, {place} AS sampled_place"
        ),
    );
    let query = format!(
        "SELECT FROM (
           SELECT *, pg_catalog.lag(sampled_version) OVER (PARTITION BY sampled_key ORDER BY sampled_place, sampled_version) AS previous
           FROM ({sample}) AS sample
           WHERE sampled_version IS NOT NULL AND pg_catalog.array_position(sampled_key, NULL) IS NULL) AS steps
         GROUP BY sampled_key
         HAVING pg_catalog.bool_or(sampled_version < previous) OR pg_catalog.bool_and(sampled_version = previous)
         LIMIT 1"
    );
    Ok(read(reader, &query).await?.is_empty())
}

/// Returns whether the sample has two events of one `key` whose uuids of version 7 share their
/// millisecond, and sort against their `time`. The generator is then random within a millisecond.
pub async fn uuids_contradict_time(
    reader: &Reader,
    id: &str,
    key: &str,
    time: &str,
) -> anyhow::Result<bool> {
    let expressions = format!(
        "{}::text COLLATE \"C\" AS sampled_id, {}::text AS sampled_key, {} AS sampled_time",
        ident(id),
        ident(key),
        ident(time)
    );
    let sample = sample_of(reader, &expressions);
    let query = format!(
        "SELECT FROM (
           SELECT sampled_time, pg_catalog.lag(sampled_time)
               OVER (PARTITION BY sampled_key, pg_catalog.left(sampled_id, 13) ORDER BY sampled_id) AS previous
           FROM ({sample}) AS sample WHERE sampled_key IS NOT NULL) AS steps
         WHERE sampled_time < previous
         LIMIT 1"
    );
    Ok(!read(reader, &query).await?.is_empty())
}

/// Returns whether most sampled events have no valid name of a topic in this column.
pub async fn mostly_lacks_topic_names(reader: &Reader, column: &str) -> anyhow::Result<bool> {
    let is_name = format!(
        "{}::text COLLATE \"C\" ~ '{TOPIC_NAME}' AS is_name",
        ident(column)
    );
    let sample = sample_of(reader, &is_name);
    let query = format!(
        "SELECT FROM ({sample}) AS sample
         HAVING 2 * pg_catalog.count(*) FILTER (WHERE is_name IS NOT TRUE) > pg_catalog.count(*)"
    );
    Ok(!read(reader, &query).await?.is_empty())
}

/// Runs a query in a transaction of its own, for at most two seconds.
pub async fn read(reader: &Reader, query: &str) -> anyhow::Result<Vec<Row>> {
    Ok(reader
        .query("SET LOCAL statement_timeout = 2000", query)
        .await?)
}

/// Returns a query for these expressions in the sampled events.
pub(super) fn sample_of(reader: &Reader, expressions: &str) -> String {
    let order = match reader.order() {
        Order::Indexed => format!("ORDER BY {} DESC", reader.order_by().quoted()),
        Order::None | Order::There => String::new(),
    };
    let table = reader.table();
    format!(
        "SELECT {expressions} FROM {} WHERE {} {order} LIMIT {SAMPLE_ROWS}",
        table.source(),
        table.events()
    )
}

/// Returns a query with one array for each field of [`Contents`].
fn query(reader: &Reader, columns: &[(&str, Form)]) -> String {
    let (mut values, mut blanks, mut ahead) = (Vec::new(), Vec::new(), Vec::new());
    let mut gaps = Vec::new();
    let mut filled = Vec::new();
    let mut version_7 = Vec::new();
    let mut past_millis = Vec::new();
    for (name, form) in columns {
        let column = ident(name);
        let compared = match form {
            Form::Text | Form::Integer => {
                format!("pg_catalog.substr({column}::text, 1, {COMPARED_CHARACTERS}) COLLATE \"C\"")
            }
            Form::Bytea => format!(
                "pg_catalog.encode(pg_catalog.substr({column}, 1, {COMPARED_CHARACTERS}), 'hex')"
            ),
            _ => format!("CASE WHEN {column} IS NOT NULL THEN 'set' END"),
        };
        values.push(format!("pg_catalog.count(DISTINCT {compared})"));
        blanks.push(format!(
            "pg_catalog.bool_and({compared} IN {BLANKS}) IS TRUE"
        ));
        gaps.push(format!(
            "pg_catalog.bool_or(({compared} IN {BLANKS}) IS NOT FALSE)"
        ));
        filled.push(format!("pg_catalog.count({column})"));
        version_7.push(format!(
            "pg_catalog.bool_and(({compared} ~ '{VERSION_7}') IS TRUE)"
        ));
        // The application's clock may be a little ahead.
        past_millis.push(match form {
            Form::Integer => format!(
                "pg_catalog.bool_and({column}::int8 BETWEEN {EARLIEST_MILLIS} AND (extract(epoch FROM pg_catalog.now()) + 300) * 1000) IS TRUE"
            ),
            _ => "false".into(),
        });
        ahead.push(match form {
            Form::Time | Form::LocalTime => format!(
                "greatest(0, extract(epoch FROM pg_catalog.max({column}) FILTER (WHERE pg_catalog.isfinite({column})))
                   - extract(epoch FROM pg_catalog.now()))"
            ),
            _ => "0".into(),
        });
    }
    let names: Vec<_> = columns.iter().map(|(name, _)| ident(name)).collect();
    format!(
        "SELECT ARRAY[{}] AS values, ARRAY[{}] AS blanks, ARRAY[{}] AS gaps, ARRAY[{}] AS filled,
           ARRAY[{}] AS version_7, ARRAY[{}] AS past_millis, ARRAY[{}]::float8[] AS ahead
         FROM ({}) AS sample HAVING pg_catalog.count(*) > 0",
        values.join(", "),
        blanks.join(", "),
        gaps.join(", "),
        filled.join(", "),
        version_7.join(", "),
        past_millis.join(", "),
        ahead.join(", "),
        sample_of(reader, &names.join(", ")),
    )
}
