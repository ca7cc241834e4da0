//! How far the event ids of a table are unique.

use std::{collections::HashSet, sync::Arc};

use crate::{
    base::{
        fix::{Fix, FixId, RunAs},
        problem::Problem,
    },
    core::record::{
        column_types::{INT2, INT4, INT8, UUID},
        mapping::{Mapping, Role},
    },
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::explain,
            predicate::Predicate,
            quote::{ident, literal},
        },
        outbox::{
            column,
            read::{self, Direction, SAMPLE_ROWS},
            reader::Reader,
        },
    },
};

/// A sequence that may have gone back skips this many numbers, or a tenth of those that are left.
const JUMP: i64 = 1_000_000_000;

/// Texts that end in a uuid, or in a long token that is not a number, such as a ULID.
const GLOBAL_TEXT: &str = "([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?![0-9]+$)[0-9a-z]{20,})$";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uniqueness {
    /// Uuids and the like, which no other table has.
    Global,
    /// Among all tables that use the sequence with this OID.
    InSequence(u32),
    /// Among the table's rows of one topic.
    InTable,
    /// Nothing keeps two rows from having the same id.
    Unknown,
    /// Two rows of one topic have the same id.
    Repeated,
}

/// Judges by the catalogue and, if the role `may_read` them, by some rows. `None`: the table has
/// no event ids.
pub async fn uniqueness(reader: &Reader, may_read: bool) -> anyhow::Result<Option<Uniqueness>> {
    let mapping = &reader.shape().mapping;
    let Some(column) = mapping.column(Role::EventId) else {
        return Ok(None);
    };
    // Rows that differ in one of these columns go to different topics.
    let route = &mapping.route;
    let of_topic = route.template.columns().filter(|_| !route.renames());
    let of_topic: Vec<_> = of_topic.collect();
    let (is_repeated, looks_global) = if may_read {
        sample_ids(reader, column, &of_topic).await?
    } else {
        (false, false)
    };
    let facts = column::facts(reader, column).await?;
    let is_uuid = reader.table().base_type(column) == Some(UUID) || facts.default.contains("uuid");
    let mut indexes = facts.unique_with.iter();
    Ok(Some(if is_repeated {
        Uniqueness::Repeated
    } else if is_uuid || looks_global {
        Uniqueness::Global
    } else if let Some(sequence) = facts.sequence {
        Uniqueness::InSequence(sequence.oid)
    } else if indexes.any(|others| others.iter().all(|c| of_topic.contains(&c.as_str()))) {
        Uniqueness::InTable
    } else {
        Uniqueness::Unknown
    }))
}

/// Returns whether an id is repeated within a topic, and whether all ids look globally unique.
async fn sample_ids(
    reader: &Reader,
    column: &str,
    of_topic: &[&str],
) -> anyhow::Result<(bool, bool)> {
    let as_text =
        |column: &&str| format!("{}::text COLLATE \"C\"", reader.table().value("", column));
    let (id, source) = (as_text(&column), reader.table().source());
    let key: Vec<_> = of_topic.iter().chain([&column]).map(as_text).collect();
    let statement = |events: &Predicate| {
        format!(
        "SELECT pg_catalog.count(DISTINCT key) < pg_catalog.count(*), coalesce(pg_catalog.bool_and(id ~* '{GLOBAL_TEXT}'), false)
         FROM (SELECT {id}, ARRAY[{}] FROM {source} WHERE {id} IS NOT NULL AND {events} LIMIT {SAMPLE_ROWS}) AS r (id, key)",
        key.join(", ")
    )
    };
    let row = &read::sample(reader, Predicate::All, Direction::Up, statement).await?[0];
    Ok((row.try_get(0)?, row.try_get(1)?))
}

/// Returns a warning for each sequence that fills event ids, with the statement that advances it.
/// Only consumers know the ids that a restore has undone, so the distance is a guess, and is named.
pub async fn reuse_warnings(
    info: &ConnInfo,
    mappings: &[Arc<Mapping>],
) -> anyhow::Result<Vec<Problem>> {
    let client = Reader::connect(info, "walpost:recover").await?;
    let mut seen = HashSet::new();
    let mut warnings = Vec::new();
    for mapping in mappings {
        let Some(id) = mapping.column(Role::EventId) else {
            continue;
        };
        let reader = Reader::describe_on(client.clone(), info, mapping).await?;
        let sequence = column::facts(&reader, id).await?.sequence;
        let Some(sequence) = sequence.filter(|it| it.increment > 0 && seen.insert(it.oid)) else {
            continue;
        };
        let text = format!(
            "SELECT seqmax FROM pg_catalog.pg_sequence WHERE seqrelid = {}",
            sequence.oid
        );
        let row = client.query_typed_one(&text, &[]).await.map_err(explain)?;
        let type_limit = match reader.table().base_type(id) {
            Some(INT2) => Some(i16::MAX.into()),
            Some(INT4) => Some(i32::MAX.into()),
            Some(INT8) => Some(i64::MAX),
            _ => None,
        };
        let limit = type_limit.unwrap_or(i64::MAX).min(row.try_get("seqmax")?);
        let jump = JUMP.min(limit.saturating_sub(sequence.last.unwrap_or(0)) / 10);
        let name = literal(&sequence.name);
        let table = reader.table().quoted();
        let mut last = format!("nextval({name})");
        // Logical replication brings the rows, and leaves the sequence behind.
        if type_limit.is_some() {
            last = format!("greatest({last}, (SELECT max({}) FROM {table}))", ident(id));
        }
        let cause = format!(
            "A sequence fills the event ids of {table}. If a restore, a failover or a new \
                 table has set it back, new events get ids that were published, and consumers \
                 drop them"
        );
        let fix = Fix::steps(FixId::AdvanceSequence)
            .text("Before the application writes again, let the table's owner run ")
            .sql(
                RunAs::TableOwner,
                format!("SELECT setval({name}, {last} + {jump})"),
            )
            .text(". Add more if it may have gone back further. Events that already have such an id must be inserted again");
        warnings.push(Problem::new(cause, ". ", fix));
    }
    Ok(warnings)
}
