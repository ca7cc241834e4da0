//! Corrects the event ids of open dead letters after `consumer.event_id` was changed.
//!
//! For example, records became dead letters because the setting named the wrong header. Once it is
//! corrected, they and their rows in the inbox get their real ids. That happens when a partition is taken
//! over, before any record is read, so that a duplicate of such an event is recognised.

use super::{
    client::{PipelinedClient, StoreError},
    dead_letters, inbox,
    scope::{PlainScope, naming_scope},
    statement::statement,
};
use crate::consume::{
    consumer::Consumer,
    core::{
        RetryOutcome,
        identity::{EventIdentity, longer_name_if_needed},
    },
};

/// The most dead letters in a page, and the bytes of their values after which it ends.
const PAGE_ROWS: i64 = 1000;
const PAGE_BYTES: i64 = 1 << 20;

/// Those dead letters of one page whose event ids have changed.
pub struct ChangedIds {
    /// The next page begins after this dead letter.
    pub last_read: i64,
    changes: Vec<IdChange>,
}

struct IdChange {
    /// The dead letter's own id, not its event's.
    letter: i64,
    new_id: String,
    scope: Option<String>,
    key_hash: Option<i32>,
}

impl ChangedIds {
    /// Reads the page after dead letter `after`. `None`: no open dead letter follows. A page may have no changes.
    pub async fn read(
        client: &PipelinedClient,
        partition: i32,
        after: i64,
    ) -> Result<Option<Self>, StoreError> {
        let Consumer { name, parser, .. } = client.consumer();
        let header = parser.event_id.name();
        let with_values = parser.event_id.is_in_payload();
        let read = statement!(
            "dead_letters/read_event_ids",
            name,
            partition,
            header,
            after,
            PAGE_ROWS,
            with_values,
            PAGE_BYTES
        );
        let rows = client.query(read).await?;
        let mut changes = Vec::new();
        for row in &rows {
            let stored_id: &str = row.try_get("event_id")?;
            // `None`: the record has no valid id under the current setting either, so it keeps the stored one.
            let id = parser.read_id(row.try_get("header")?, row.try_get("value")?);
            if let Some(new_id) = id.await.filter(|id| id != stored_id) {
                changes.push(IdChange {
                    letter: row.try_get("id")?,
                    new_id,
                    scope: row.try_get("scope")?,
                    key_hash: row.try_get("key_hash")?,
                });
            }
        }
        let last_read = rows.last().map(|row| row.try_get("id")).transpose()?;
        Ok(last_read.map(|last_read| ChangedIds { last_read, changes }))
    }

    pub fn count(&self) -> usize {
        self.changes.len()
    }

    /// Stores the new ids in the open transaction. A dead letter whose event is already in the inbox, or has
    /// another dead letter, is a duplicate, and is resolved. Returns the number of those.
    ///
    /// An id is unique only within its *scope*, usually the aggregate type. So a stored event with the same id is
    /// the same event unless its scope or its key is known to differ.
    pub async fn store(
        &self,
        client: &PipelinedClient,
        plain_scope: &mut PlainScope,
    ) -> Result<usize, StoreError> {
        let mut duplicates = 0;
        for IdChange {
            letter,
            new_id,
            scope,
            key_hash,
        } in &self.changes
        {
            let event = EventIdentity {
                id: new_id,
                scope: scope.as_deref(),
                key_hash: *key_hash,
                is_from_queue: client.consumer().queue.is_some(),
            };
            // If a different event has the id, this one is stored under a longer name, such as `7@@payment`.
            // With handler `http` the name is the `Idempotency-Key`, and must not depend on which event came first.
            // So only one recorded *plain scope* uses bare ids, and the others need the suffix even for a free id.
            // `naming_scope` is `event.scope` where that rule applies, and `None` for handler `sql` or a uuid.
            let scopes = [naming_scope(client, event)];
            // Given a scope, this also records the plain scope if there is none yet. It chooses this one, unless
            // the inbox shows that another has used bare ids.
            let needs_suffix = plain_scope.need_suffixes(client, &scopes).await?[0];
            // This reads what the inbox and the dead letters have under the id and under the longer names.
            let stored = inbox::find(client, &inbox::possible_names(&[event])).await?;
            let longer_name = longer_name_if_needed(&event, needs_suffix, &stored);
            let name = longer_name.as_ref().unwrap_or(new_id);
            // A dead letter with a longer name keeps its event id in column `shared_id`.
            let shared_id = longer_name.is_some().then_some(new_id);
            let rename = statement!("dead_letters/rename", letter, name, shared_id, key_hash);
            // The statement replaces the old row in the inbox too. If the name is taken, the event is a duplicate,
            // and it changes nothing and returns no row. So a duplicate keeps its old id, and its old row stays in
            // the inbox until the clean-up.
            if client.query(rename).await?.is_empty() {
                dead_letters::store_outcomes(client, &[(*letter, RetryOutcome::Resolved)])?;
                duplicates += 1;
            }
        }
        Ok(duplicates)
    }
}
