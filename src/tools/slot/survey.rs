//! Reads the parts of a [`Survey`], which also defines the kinds of former table.

use std::collections::HashMap;

use super::plan::{RenamedTable, Survey};
use crate::{
    config::{self, Config},
    core::wal::pgoutput::{Relation, Tuple},
    dead_letters::operator,
    postgres::{
        admin::{
            slot_contents::{self, PeekSession},
            uninstall::publishes_any,
        },
        client::error::explain,
        outbox::{
            ranges::ReadFrom,
            reader::Reader,
            unpublished::before_slot::{self, OldRows},
        },
        slot::{
            facts::{Names, Outbox, SlotFacts},
            fingerprint,
            health::{check_slot_usable, unmoved},
            outboxes::{former_tables, left_out, renamed_namesake},
        },
    },
};

pub struct Surveyor<'a> {
    pub session: &'a PeekSession,
    pub config: &'a Config,
    pub names: &'a Names,
    pub facts: &'a SlotFacts,
}

impl Surveyor<'_> {
    /// Reads the parts that need only schema `walpost` and the catalogue.
    pub async fn bookkeeping(&self) -> anyhow::Result<Survey> {
        let mut survey = Survey::default();
        if self.facts.schema_version.is_none() {
            return Ok(survey);
        }
        let letters = operator::letter_order(self.session.client(), &self.names.slot).await;
        survey.letters = letters.map_err(explain)?;
        let former = former_tables(self.facts, self.names);
        let former: Vec<_> = former.iter().map(|table| table.oid).collect();
        survey.publication_has_former_table = !former.is_empty()
            && publishes_any(self.session.client(), &self.names.publication, &former).await?;
        Ok(survey)
    }

    /// Returns whether the slot can be decoded in place: it has its WAL, and no process reads it.
    pub fn is_readable(&self) -> bool {
        self.facts.slot_has_wal() && self.facts.slot.as_ref().is_some_and(|slot| !slot.active)
    }

    /// Like [`Self::bookkeeping`], and also counts the slot's events if the configuration leaves a table out.
    pub async fn with_contents(&self) -> anyhow::Result<Survey> {
        let mut survey = self.bookkeeping().await?;
        let slot = (self.names, self.facts);
        if self.is_readable() && left_out(&former_tables(self.facts, self.names)).is_some() {
            survey.contents = slot_contents::count(self.session, self.config, slot, None).await?;
        }
        Ok(survey)
    }

    /// Finds the configured tables that are missing because they were renamed, for `init --create-table`. It counts the events
    /// that wait under each new name, because a publisher passes them once another table has the old one.
    pub async fn renamed_tables(&self) -> anyhow::Result<Vec<RenamedTable>> {
        let Surveyor {
            session,
            config,
            names,
            facts,
        } = *self;
        let tables = names.tables.iter().zip(&facts.tables);
        let missing = tables.filter(|(_, found)| found.table.is_none());
        let renamed = Vec::from_iter(missing.filter_map(|(outbox, _)| {
            Some((
                &outbox.table,
                renamed_namesake(facts, names, &outbox.table)?,
            ))
        }));
        if renamed.is_empty() {
            return Ok(Vec::new());
        }
        // The stream gives a row the name that its table had at the time, and the recorded name is still published.
        let mut passed = HashMap::<u32, u64>::new();
        let mut count = |relation: &Relation, _: Tuple<'_>| {
            let has_name = |outbox: &Outbox| {
                outbox.table.schema == relation.namespace && outbox.table.name == relation.name
            };
            if !names.tables.iter().any(has_name) {
                *passed.entry(relation.id).or_default() += 1;
            }
        };
        let is_sound = check_slot_usable(facts, names).is_ok()
            && (facts.holder.is_some() || unmoved(facts, names).is_ok())
            && facts.publication.is_some()
            && facts.state.missed_after().is_none();
        let contents = if is_sound {
            slot_contents::read_beside_reader(session, config, (names, facts), &mut count).await?
        } else {
            None
        };
        let is_counted = contents.is_some_and(|contents| !contents.is_partial);
        let tables = renamed.into_iter().map(|(outbox, (oid, new_name))| {
            let has_backfill = facts.unfinished().any(|request| outbox.is(&request.outbox));
            RenamedTable {
                outbox: outbox.to_string(),
                new_name: new_name.to_string(),
                events: passed
                    .get(&oid)
                    .copied()
                    .or((is_counted && !has_backfill).then_some(0)),
            }
        });
        Ok(tables.collect())
    }

    /// Returns the name of the recorded publication, if the configuration has another one. A record from
    /// another database has stale OIDs, and shows nothing.
    pub async fn former_publication(&self) -> anyhow::Result<Option<String>> {
        let former = fingerprint::former_name(self.session.client(), self.names).await;
        Ok(former
            .map_err(explain)?
            .filter(|_| self.facts.state.foreign().is_none()))
    }

    /// Checks whether a backfill would begin before the slot, after clean-up has removed newer rows.
    pub async fn old_rows(
        &self,
        outbox: &config::Outbox,
        reader: &Reader,
        first_row: Option<&ReadFrom>,
    ) -> anyhow::Result<Option<OldRows>> {
        let Some(ReadFrom::At(first)) = first_row else {
            return Ok(None);
        };
        if self.facts.schema_version.is_none() {
            return Ok(None);
        }
        // A table that has taken another's name may count from 1 again, so its numbers alone show nothing.
        let former = former_tables(self.facts, self.names);
        let has_replaced_table = former.iter().any(|it| outbox.table.is(&it.name));
        if has_replaced_table && before_slot::are_all_newer_than_removed(reader).await? {
            return Ok(None);
        }
        before_slot::find_old_rows(reader, &self.names.slot, self.config.keep(outbox), first).await
    }
}
