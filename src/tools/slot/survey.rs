//! Reads the parts of a [`Survey`].

use tokio_postgres::Client;

use super::plan::Survey;
use crate::{
    config::Config,
    dead_letters::operator,
    postgres::{
        admin::{slot_contents, uninstall::publishes_any},
        client::{error::explain, quote::table},
        outbox::{
            deleted,
            old_rows::{self, OldRows},
            ranges::Start,
            reader::Reader,
        },
        slot::{
            facts::{Names, SlotFacts},
            outboxes::former_tables,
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

    /// Also counts the slot's events, and those whose rows the tables of `readers` no longer have.
    pub async fn with_contents(&self, readers: &[Reader]) -> anyhow::Result<Survey> {
        let mut survey = self.bookkeeping().await?;
        if self.is_readable() {
            survey.contents =
                slot_contents::count(self.client, self.config, (self.names, self.facts), None)
                    .await?;
        }
        let Some(contents) = &survey.contents else {
            return Ok(survey);
        };
        let tables = readers.iter().zip(self.facts.oids());
        for (reader, oid) in tables.filter(|(_, oid)| contents.rows_of([*oid]) > 0) {
            let column = &reader.order_by().name;
            let values =
                slot_contents::oldest_values(self.client, self.names, contents, (oid, column))
                    .await?;
            let rows = deleted::among(reader, &values).await?;
            survey
                .deleted_in_slot
                .push((table(&reader.table().name), rows));
        }
        Ok(survey)
    }

    /// Returns the bounds of a table's rows from before the slot, if clean-up has removed newer ones.
    /// `index`: of the table in the configuration.
    pub async fn old_bounds(
        &self,
        reader: &Reader,
        index: usize,
    ) -> anyhow::Result<Option<old_rows::Bounds>> {
        if self.facts.schema_version.is_none() {
            return Ok(None);
        }
        let keep = self.config.keep(&self.config.outbox[index]);
        old_rows::bounds(reader, &self.names.slot, keep).await
    }

    /// Finds the tables whose requested rows begin with such a row. `starts`: where each begins.
    pub async fn old_rows(
        &self,
        readers: &[Reader],
        starts: impl IntoIterator<Item = Option<&Start>>,
    ) -> anyhow::Result<Vec<OldRows>> {
        let mut found = Vec::new();
        for (index, (reader, start)) in readers.iter().zip(starts).enumerate() {
            if let Some(start) = start
                && let Some(bounds) = self.old_bounds(reader, index).await?
            {
                found.extend(old_rows::judge(reader, &bounds, start).await?);
            }
        }
        Ok(found)
    }
}
