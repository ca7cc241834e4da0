//! Which events get a suffix on their `Idempotency-Key`, with handler `http`.
//!
//! An event id is unique only within its scope, usually the aggregate type. A service must still get
//! different keys for order 7 and payment 7, whichever comes first. So `walpost.consumer_scope`
//! records one *plain scope*, whose ids are sent as they are. All others get a suffix: `7@@payment`.

use anyhow::Context as _;

use super::{
    client::{PipelinedClient, StoreError},
    statement::statement,
};
use crate::consume::{
    consumer::Target,
    core::identity::{EventIdentity, is_uuid},
};

/// The plain scope never changes, so it is read only once after each take-over.
#[derive(Clone, Default)]
pub enum PlainScope {
    #[default]
    Unread,
    /// `None`: several scopes had already sent plain ids, so every scope gets a suffix.
    Read(Option<String>),
}

impl PlainScope {
    /// Returns whether each event needs a suffix, given its [`naming_scope`]. An event without one needs none.
    ///
    /// If no plain scope is recorded yet, this records the first of `scopes`, unless the inbox shows that another
    /// scope has already used plain ids.
    pub async fn need_suffixes(
        &mut self,
        client: &PipelinedClient,
        scopes: &[Option<&str>],
    ) -> Result<Vec<bool>, StoreError> {
        let first = scopes.iter().find_map(|scope| *scope);
        if first.is_some() && matches!(self, PlainScope::Unread) {
            if let cached @ PlainScope::Read(_) = client.topic().plain_scope() {
                return Ok(scopes.iter().map(|scope| cached.excludes(*scope)).collect());
            }
            let name = &client.consumer().name;
            let mut rows = client.query(statement!("inbox/plain_scope", name)).await?;
            if rows.is_empty() {
                let record = statement!("inbox/record_plain_scope", name, first);
                rows = client.query(record).await?;
            }
            // If another worker has recorded a plain scope meanwhile, the statement returns that one.
            let row = rows.first().context("no answer").map_err(StoreError)?;
            *self = PlainScope::Read(row.try_get("plain_scope")?);
        }
        Ok(scopes.iter().map(|scope| self.excludes(*scope)).collect())
    }

    fn excludes(&self, scope: Option<&str>) -> bool {
        scope.is_some() && matches!(self, PlainScope::Read(plain) if plain.as_deref() != scope)
    }
}

/// Returns the event's scope if its `Idempotency-Key` depends on it. A uuid is unique anyway, and a
/// function gets no such key.
pub fn naming_scope<'a>(client: &PipelinedClient, event: EventIdentity<'a>) -> Option<&'a str> {
    let is_http = matches!(client.consumer().target, Target::Service);
    event.scope.filter(|_| is_http && !is_uuid(event.id))
}
