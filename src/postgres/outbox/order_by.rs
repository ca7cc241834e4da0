//! Whether the column `order_by` tells the order of a table's events.

pub mod fixes;
mod sample;

use jiff::Timestamp;

use self::sample::{Row, Sample};
use crate::{
    base::{error::Exit, problem::Problem},
    core::record::column_types::{INT2, INT4, INT8, TIMESTAMP, TIMESTAMPTZ},
    postgres::{
        client::{predicate::Predicate, quote::ident},
        outbox::{
            column::{self, Sequence},
            read::{self, Direction, SAMPLE_ROWS},
            reader::Reader,
            table::{DATE, Order},
        },
        slot::horizon,
    },
    stop,
};

/// uuid, text, varchar and char.
const MAY_HOLD_UUIDS: [u32; 4] = [2950, 25, 1043, 1042];

const UUID: u32 = MAY_HOLD_UUIDS[0];

/// Equal values of these types have equal texts, so ties can be recognised without the server.
const CANONICAL: [u32; 6] = [INT2, INT4, INT8, DATE, TIMESTAMP, TIMESTAMPTZ];

const CONSEQUENCE: &str = "rows that are read from the table can be published out of order";

/// Refuses a column as [`doubt`] does, and returns all warnings about reading the table by it.
pub async fn check(reader: &Reader, may_read: bool) -> anyhow::Result<Vec<String>> {
    Ok(with_missing_index(reader, doubt(reader, may_read).await?))
}

/// Like [`check`], for a command that accepts any column: a refusal becomes a warning.
pub async fn warnings(reader: &Reader) -> anyhow::Result<Vec<String>> {
    let doubt = match doubt(reader, true).await {
        Err(refusal) if is_refusal(&refusal) => Some(format!("{CONSEQUENCE}: {refusal}")),
        doubt => doubt?,
    };
    Ok(with_missing_index(reader, doubt))
}

/// Whether an error of [`doubt`] is about the column. A read that failed or gave way says nothing about it.
pub fn is_refusal(error: &anyhow::Error) -> bool {
    Exit::of(error) == Exit::Usage
}

fn with_missing_index(reader: &Reader, doubt: Option<String>) -> Vec<String> {
    let fix = || fixes::add_index(reader.table());
    let index = missing_index(reader).map(|cause| Problem::new(cause, "; ", fix()).to_string());
    doubt.into_iter().chain(index).collect()
}

/// Returns the warning about a column without a usable index.
pub fn missing_index(reader: &Reader) -> Option<String> {
    (reader.order() == Order::There).then(|| {
        format!(
            "{} has no B-tree index that begins with its order_by column {} and has all rows: \
             a backfill or replay reads the whole table for every few thousand rows",
            reader.table().quoted(),
            reader.order_by().name
        )
    })
}

/// Refuses a column whose order is not that of the events, and returns a warning about a doubtful
/// one. Unless the role `may_read` the rows, it judges by the catalogue alone.
pub async fn doubt(reader: &Reader, may_read: bool) -> anyhow::Result<Option<String>> {
    let (name, column) = (reader.table().quoted(), &reader.order_by().name);
    let sample = if may_read {
        take_sample(reader, &reader.order_by().quoted()).await?
    } else {
        Sample::default()
    };
    if sample.has_random_uuids(Timestamp::now()) {
        return Err(stop!(
            Exit::Usage,
            "column {column} of {name} holds random uuids, so it does not tell the order of the events"
        )
        .with_fix(
            ": ",
            "set `outbox.order_by` to a column that rises with each row, such as an identity. \
             Without one (`order_by = \"\"`) rows are only streamed, and a lost slot loses events",
        )
        .into());
    }
    let facts = column::facts(reader, column).await?;
    let of_sequence = facts.sequence.as_ref();
    let doubt = if facts.has_random_default() && !sample.has_uuids() {
        "its default is a random uuid, which tells no order: have each event get one of version 7, or set `outbox.order_by` to a \
         column that rises"
            .into()
    } else if let Some(doubt) = of_sequence.and_then(|s| doubt_of_sequence(s, &sample)) {
        doubt
    } else if has_collation(reader)
        && let Some((first, second)) = sample.misplaced_number()
    {
        format!("sorts its numbers as text, {first:?} before {second:?}: {CONSEQUENCE}")
    } else if has_collation(reader) && sample.rises_only_as_bytes() {
        format!(
            "rises as bytes, but its collation sorts it in another way: {CONSEQUENCE}. `ALTER TABLE {name} ALTER {} TYPE text \
             COLLATE \"C\"` corrects that",
            reader.order_by().quoted()
        )
    } else if sample.is_disordered() {
        format!("does not rise in the order in which they were written: {CONSEQUENCE}")
    } else if may_read && has_nulls(reader).await? {
        format!("is NULL in some of them, which sort last: {CONSEQUENCE}")
    } else if !reader.order_by().is_unique {
        "is not unique: rows with equal values, such as the times of one transaction, \
         can be published out of order when they are read from the table, and so can those of \
         overlapping transactions"
            .into()
    } else {
        return Ok(None);
    };
    Ok(Some(format!(
        "column {column} orders the rows of {name} and {doubt}"
    )))
}

/// Returns the primary key as SQL, if the physical order sorts equal values of `order_by` better.
pub(super) async fn random_key(reader: &Reader) -> anyhow::Result<Option<String>> {
    let order_by = reader.order_by();
    let has_ties = !order_by.is_unique && CANONICAL.contains(&order_by.type_oid);
    let Some(key) = order_by.unsequenced_key.as_ref().filter(|_| has_ties) else {
        return Ok(None);
    };
    let sample = take_sample(reader, key).await?;
    let is_random = sample.is_disordered() || sample.has_random_uuids(Timestamp::now());
    Ok(is_random.then(|| key.clone()))
}

/// Whether the type of the column can hold uuids. Only then can its values be a reason to refuse it.
pub fn may_hold_uuids(reader: &Reader) -> bool {
    MAY_HOLD_UUIDS.contains(&reader.order_by().type_oid)
}

/// Without an index it looks only at the first rows, which a column that was added later leaves empty.
async fn has_nulls(reader: &Reader) -> anyhow::Result<bool> {
    if !reader.order_by().is_nullable {
        return Ok(false);
    }
    let order = match reader.order() {
        Order::Indexed => "ORDER BY 1 DESC",
        Order::None | Order::There => "",
    };
    let statement = |events: &Predicate| {
        format!(
            "SELECT pg_catalog.count(n) < pg_catalog.count(*) AS has_nulls
         FROM (SELECT {} FROM {} WHERE {events} {order} LIMIT {SAMPLE_ROWS}) r (n)",
            reader.order_by().quoted(),
            reader.table().source(),
        )
    };
    Ok(
        read::sample(reader, Predicate::All, Direction::Down, statement).await?[0]
            .try_get("has_nulls")?,
    )
}

fn has_collation(reader: &Reader) -> bool {
    may_hold_uuids(reader) && reader.order_by().type_oid != UUID
}

/// Samples column `n`. Prefers the highest `order_by`: the newest rows, if it rises. If it is random,
/// those rows share no page, and the table's first pages are taken instead.
async fn take_sample(reader: &Reader, n: &str) -> anyhow::Result<Sample> {
    if reader.order() == Order::Indexed {
        let by = format!("{}.{}", reader.table().quoted(), reader.order_by().quoted());
        let rows = sample_rows(
            reader,
            n,
            &format!("AND {by} IS NOT NULL ORDER BY {by} DESC"),
        )
        .await?;
        let is_whole_table = rows.len() < SAMPLE_ROWS;
        let sample = Sample::new(rows);
        if is_whole_table || sample.has_enough_pairs() {
            return Ok(sample);
        }
    }
    Ok(Sample::new(sample_rows(reader, n, "").await?))
}

async fn sample_rows(reader: &Reader, n: &str, order: &str) -> anyhow::Result<Vec<Row>> {
    let source = reader.table().source();
    let time = reader.table().time_column.as_deref();
    // A column is no witness of its own order.
    let time = time.filter(|column| ident(column) != n);
    let time = time.and_then(|column| reader.table().time(column).ok());
    let statement = |events: &Predicate| {
        format!(
        "SELECT part, (place::text::point)[0]::int8, pg_catalog.dense_rank() OVER (ORDER BY n), writer, pg_catalog.dense_rank() OVER (ORDER BY at),
           CASE WHEN n::text COLLATE \"C\" ~ '^[ -~]{{1,64}}$' THEN n::text END
         FROM (SELECT {n}, tableoid, ctid, {}, {} FROM {source} WHERE {events} AND {n} IS NOT NULL {order} LIMIT {SAMPLE_ROWS}) AS r (n, part, place, writer, at)
         ORDER BY r.part, r.place",
        horizon::full_xid("xmin"),
        time.as_deref().unwrap_or("0"),
    )
    };
    let rows = read::sample(reader, Predicate::All, Direction::Down, statement).await?;
    let row = |row: &tokio_postgres::Row| {
        Ok(Row {
            page: (row.try_get(0)?, row.try_get(1)?),
            rank: row.try_get(2)?,
            writer: row.try_get(3)?,
            time: row.try_get(4)?,
            text: row.try_get(5)?,
        })
    };
    rows.iter().map(row).collect()
}

fn doubt_of_sequence(sequence: &Sequence, sample: &Sample) -> Option<String> {
    let Sequence {
        name,
        increment,
        cache,
        ..
    } = sequence;
    if *increment < 0 {
        Some(format!("its sequence {name} counts down: {CONSEQUENCE}"))
    } else if *cache > 1 {
        Some(format!(
            "its sequence has CACHE {cache}, so each connection uses a range of numbers of its own: {CONSEQUENCE}. `ALTER SEQUENCE {name} \
             CACHE 1` corrects that for new rows"
        ))
    } else if *increment > 1 && !sample.steps_by(*increment) {
        Some(format!(
            "its sequence {name} has INCREMENT BY {increment}. If each process of the application takes a pool of numbers, as Hibernate \
             does, {CONSEQUENCE}"
        ))
    } else {
        None
    }
}
