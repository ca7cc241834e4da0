//! The row of `walpost.consumer_scope`: see [`crate::consume::core::identity`].

use anyhow::Context as _;
use tokio_postgres::types::Type;

use super::{
    client::{PipelinedClient, StoreError},
    statement::Typed,
    statements,
};
use crate::consume::{
    consumer::{Consumer, Handler},
    core::{ConsumerRecord, identity::is_uuid},
    event::has_fallback_id,
};

/// The scope that uses plain ids. It never changes, so each connection reads it once.
#[derive(Default)]
pub enum PlainScope {
    #[default]
    Unread,
    Read(Option<String>),
}

impl PlainScope {
    /// Returns for each record whether its name needs a suffix even if its id is free.
    pub async fn suffixes(
        &mut self,
        client: &PipelinedClient,
        consumer: &Consumer,
        records: &[&ConsumerRecord],
    ) -> Result<Vec<bool>, StoreError> {
        let scopes = records.iter().map(|record| {
            deciding_scope(consumer, &record.event_id, record.scope.as_deref())
                .filter(|_| !has_fallback_id(record))
        });
        let scopes: Vec<_> = scopes.collect();
        let first = scopes.iter().flatten().next().copied();
        self.read(client, consumer, first).await?;
        Ok(scopes.into_iter().map(|it| self.excludes(it)).collect())
    }

    /// Does the same for one id.
    pub async fn needs_suffix(
        &mut self,
        client: &PipelinedClient,
        consumer: &Consumer,
        id: &str,
        scope: Option<&str>,
    ) -> Result<bool, StoreError> {
        let scope = deciding_scope(consumer, id, scope);
        self.read(client, consumer, scope).await?;
        Ok(self.excludes(scope))
    }

    fn excludes(&self, scope: Option<&str>) -> bool {
        scope.is_some() && matches!(self, PlainScope::Read(plain) if plain.as_deref() != scope)
    }

    /// Reads the row. The consumer's first `candidate` creates it.
    async fn read(
        &mut self,
        client: &PipelinedClient,
        consumer: &Consumer,
        candidate: Option<&str>,
    ) -> Result<(), StoreError> {
        if candidate.is_none() || matches!(self, PlainScope::Read(_)) {
            return Ok(());
        }
        let values: [Typed<'_>; 2] = [(&consumer.name, Type::TEXT), (&candidate, Type::TEXT)];
        let mut rows = client.query(statements::PLAIN_SCOPE, &values[..1]).await?;
        if rows.is_empty() {
            rows = client
                .query(statements::RECORD_PLAIN_SCOPE, &values)
                .await?;
        }
        let row = rows.first().context("no answer").map_err(StoreError)?;
        *self = PlainScope::Read(row.try_get("plain_scope")?);
        Ok(())
    }
}

/// Returns the scope if the event's name depends on it. A function never gets the name.
fn deciding_scope<'a>(consumer: &Consumer, id: &str, scope: Option<&'a str>) -> Option<&'a str> {
    scope.filter(|_| matches!(consumer.handler, Handler::Http { .. }) && !is_uuid(id))
}
