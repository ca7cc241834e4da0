//! Corrects which dead letter each held one is shown to wait for, after a change of the mapping has
//! split or joined keys. It writes only column `held_behind`, which is for operators: the order of a
//! release does not depend on it.

use std::collections::HashMap;

use tokio_postgres::{Client, types::Type};

use super::{Durability, StoreError, Values, begin};
use crate::{core::dead_letter::messages::SlotOwner, postgres::client::script::sql_file};

/// The dead letters that one transaction reads.
const PAGE: usize = 2000;

/// One pass over the open dead letters, by key and position.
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

    pub async fn next_page(
        &mut self,
        client: &mut Client,
        owner: &SlotOwner,
    ) -> Result<(), StoreError> {
        let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
        let text = sql_file!("dead_letters/regroup_page");
        let values: Values = &[
            (&owner.slot, Type::TEXT),
            (&self.hash, Type::BYTEA),
            (&self.generation, Type::INT4),
            (&self.lsn.as_deref().unwrap_or("0/0"), Type::TEXT),
            (&self.ordinal, Type::INT4),
            (&(PAGE as i64), Type::INT8),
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
        let text = sql_file!("dead_letters/regroup");
        let values: Values = &[(&ids, Type::INT8_ARRAY), (&causes, Type::INT8_ARRAY)];
        transaction.execute_typed(text, values).await?;
        transaction.commit().await?;
        self.is_done = rows.len() < PAGE;
        Ok(())
    }
}
