//! Which dead letter a held one waits for, after a change of the mapping has split or joined keys.

use std::collections::HashMap;

use tokio_postgres::{Client, types::Type};

use super::{BY_POSITION, Commit, Refused, Values, begin};
use crate::{
    core::dead_letter::messages::Owner,
    postgres::slot::letter_status::{HELD, OPEN, statement},
};

/// Dead letters of one transaction.
const PAGE: usize = 2000;

/// Returns SQL for the id of an earlier open dead letter that dead letter `d` must not pass, although
/// their keys may differ now. That is so if both had the same topic and key, and one of them is not
/// known to follow the mapping: its right key may be that of the other.
pub(super) fn awaited(d: &str) -> String {
    let first = |which: &str, topic: &str, key: &str| {
        format!(
            "(SELECT e.id FROM walpost.dead_letter e WHERE e.slot = {d}.slot AND {which} AND e.{OPEN}
               AND pg_catalog.sha256({key}) = pg_catalog.sha256(coalesce({d}.former_key, {d}.key)) AND {topic} = coalesce({d}.former_topic, {d}.topic)
               AND (e.life, e.position_lsn, e.position_ordinal) < ({d}.life, {d}.position_lsn, {d}.position_ordinal)
             ORDER BY e.life, e.position_lsn, e.position_ordinal LIMIT 1)"
        )
    };
    format!(
        "coalesce(CASE WHEN {d}.former_key IS NOT NULL THEN {} END, CASE WHEN {d}.mapped_by IS NULL THEN {} END)",
        first(
            "e.mapped_by IS NULL",
            "coalesce(e.former_topic, e.topic)",
            "coalesce(e.former_key, e.key)"
        ),
        first("e.former_key IS NOT NULL", "e.former_topic", "e.former_key")
    )
}

/// One pass over the open dead letters by key and position, which corrects column `held_behind`.
/// That column is for operators: the order of a release does not depend on it.
#[derive(Debug, Default)]
pub(super) struct Regrouping {
    /// The hash of the key, and the position, of the last dead letter that was read.
    hash: Vec<u8>,
    generation: i32,
    lsn: Option<String>,
    ordinal: i32,
    /// The first dead letter of that key in each topic.
    first: HashMap<String, i64>,
    is_done: bool,
}

impl Regrouping {
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    pub async fn next_page(&mut self, client: &mut Client, owner: &Owner) -> Result<(), Refused> {
        let transaction = begin(client, owner, Commit::Local).await?;
        let text = statement!(
            "SELECT id, topic, held_behind, pg_catalog.sha256(key) AS hash, life, position_lsn::text AS lsn, position_ordinal
             FROM walpost.dead_letter d WHERE slot = $1 AND {OPEN} AND ({BY_POSITION}) IS NOT NULL
               AND (pg_catalog.sha256(key), {BY_POSITION}) > ($2, $3, $4::pg_catalog.pg_lsn, $5)
             ORDER BY pg_catalog.sha256(key), {BY_POSITION} LIMIT {PAGE}"
        );
        let values: Values = &[
            (&owner.slot, Type::TEXT),
            (&self.hash, Type::BYTEA),
            (&self.generation, Type::INT4),
            (&self.lsn.as_deref().unwrap_or("0/0"), Type::TEXT),
            (&self.ordinal, Type::INT4),
        ];
        let rows = transaction.query_typed(text, values).await?;
        let mut ids = Vec::new();
        let mut causes = Vec::new();
        for row in &rows {
            let hash: Vec<u8> = row.try_get("hash")?;
            if hash != self.hash {
                self.first.clear();
                self.hash = hash;
            }
            self.generation = row.try_get("life")?;
            self.lsn = row.try_get("lsn")?;
            self.ordinal = row.try_get("position_ordinal")?;
            let id: i64 = row.try_get("id")?;
            let first = *self.first.entry(row.try_get("topic")?).or_insert(id);
            if row.try_get::<_, Option<i64>>("held_behind")? != Some(first) {
                ids.push(id);
                causes.push((first != id).then_some(first));
            }
        }
        // No partial index matches this test of the status, so the primary key is used.
        let text = statement!(
            "UPDATE walpost.dead_letter d SET held_behind = coalesce($2[pg_catalog.array_position($1, id)], {awaited})
             WHERE id = ANY ($1) AND ({HELD}) IS TRUE",
            awaited = awaited("d")
        );
        let values: Values = &[(&ids, Type::INT8_ARRAY), (&causes, Type::INT8_ARRAY)];
        transaction.execute_typed(text, values).await?;
        transaction.commit().await?;
        self.is_done = rows.len() < PAGE;
        Ok(())
    }
}
