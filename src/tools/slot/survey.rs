//! Reads the parts of a [`Survey`].

use tokio_postgres::Client;

use super::plan::Survey;
use crate::{
    config::Config,
    dead_letters::operator,
    postgres::{
        admin::{slot_contents, uninstall::publishes_any},
        client::error::explain,
        outbox::{
            old_rows::{self, OldRows},
            ranges::Start,
            reader::Reader,
        },
        slot::{
            facts::{Names, SlotFacts},
            outboxes::{former_tables, left_out},
        },
    },
};

pub(super) struct Surveyor<'a> {
    pub client: &'a Client,
    pub config: &'a Config,
    pub names: &'a Names,
    pub facts: &'a SlotFacts,
}

impl Surveyor<'_> {
    /// Reads what takes no look into the slot or the tables.
    pub async fn bookkeeping(&self) -> anyhow::Result<Survey> {
        let mut survey = Survey::default();
        if self.facts.schema_version.is_none() {
            return Ok(survey);
        }
        let letters = operator::letter_order(self.client, &self.names.slot).await;
        survey.letters = letters.map_err(explain)?;
        let former = former_tables(self.facts, self.names);
        let former: Vec<_> = former.iter().map(|table| table.oid).collect();
        survey.has_former_table = !former.is_empty()
            && publishes_any(self.client, &self.names.publication, &former).await?;
        Ok(survey)
    }

    /// Whether the slot may be decoded now.
    pub fn is_readable(&self) -> bool {
        let slot = self.facts.slot.as_ref();
        slot.is_some_and(|slot| {
            !slot.active && !slot.is_invalidated() && slot.confirmed_flush_lsn.is_some()
        })
    }

    /// Also counts the slot's events, if it is about to give up a table.
    pub async fn with_contents(&self) -> anyhow::Result<Survey> {
        let (mut survey, slot) = (self.bookkeeping().await?, (self.names, self.facts));
        if self.is_readable() && left_out(&former_tables(self.facts, self.names)).is_some() {
            survey.contents = slot_contents::count(self.client, self.config, slot, None).await?;
        }
        Ok(survey)
    }

    /// Finds the tables whose requested rows begin before the slot, after clean-up has removed newer
    /// ones. `starts`: where each begins.
    pub async fn old_rows(
        &self,
        readers: &[Reader],
        starts: impl IntoIterator<Item = Option<&Start>>,
    ) -> anyhow::Result<Vec<OldRows>> {
        let former = former_tables(self.facts, self.names);
        let mut found = Vec::new();
        for ((reader, start), outbox) in readers.iter().zip(starts).zip(&self.config.outbox) {
            if let (Some(Start::At(first)), Some(_)) = (start, self.facts.schema_version) {
                // A table that has taken another's name may count from 1 again, so its numbers alone show nothing.
                let is_replaced = former.iter().any(|it| outbox.table.is(&it.name));
                if is_replaced && old_rows::are_newer_than_removed(reader).await? {
                    continue;
                }
                let keep = self.config.keep(outbox);
                found.extend(old_rows::judge(reader, &self.names.slot, keep, first).await?);
            }
        }
        Ok(found)
    }
}
