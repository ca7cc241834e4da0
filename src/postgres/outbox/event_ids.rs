//! How far the event ids of a table are unique.

use crate::{
    core::record::{column_types::UUID, mapping::Role},
    postgres::outbox::{column, reader::Reader},
};

const SAMPLE_ROWS: u32 = 1000;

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
    let of_topic = route.template.columns().filter(|_| route.rewrite.is_none());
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
    let events = reader.table().events(&format!("{id} IS NOT NULL"));
    let key: Vec<_> = of_topic.iter().chain([&column]).map(as_text).collect();
    let text = format!(
        "SELECT pg_catalog.count(DISTINCT key) < pg_catalog.count(*), coalesce(pg_catalog.bool_and(id ~* '{GLOBAL_TEXT}'), false)
         FROM (SELECT {id}, ARRAY[{}] FROM {source} WHERE {events} LIMIT {SAMPLE_ROWS}) AS r (id, key)",
        key.join(", ")
    );
    let row = reader.read_one(&text).await?;
    Ok((row.try_get(0)?, row.try_get(1)?))
}
