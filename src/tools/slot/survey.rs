//! Reads the parts of a [`Survey`].

use std::collections::HashMap;

use super::plan::{RenamedTable, Survey};
use crate::{
    config::Config,
    core::wal::pgoutput::{Relation, Tuple},
    dead_letters::operator,
    postgres::{
        admin::{
            slot_contents::{self, PeekSession},
            uninstall::publishes_any,
        },
        client::error::explain,
        outbox::{
            old_rows::{self, OldRows},
            ranges::Start,
            reader::Reader,
        },
        slot::{
            facts::{Names, Outbox, SlotFacts},
            fingerprint,
            health::{check_slot_usable, unmoved},
            outboxes::{former_tables, left_out, renamed_namesake},
        },
    },
};

pub(super) struct Surveyor<'a> {
    pub session: &'a PeekSession,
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
        let letters = operator::letter_order(self.session.client(), &self.names.slot).await;
        survey.letters = letters.map_err(explain)?;
        let former = former_tables(self.facts, self.names);
        let former: Vec<_> = former.iter().map(|table| table.oid).collect();
        survey.has_former_table = !former.is_empty()
            && publishes_any(self.session.client(), &self.names.publication, &former).await?;
        Ok(survey)
    }

    /// Whether the slot may be decoded now.
    pub fn is_readable(&self) -> bool {
        self.facts.slot_has_wal() && self.facts.slot.as_ref().is_some_and(|slot| !slot.active)
    }

    /// Also counts the slot's events, if it is about to give up a table.
    pub async fn with_contents(&self) -> anyhow::Result<Survey> {
        let (mut survey, slot) = (self.bookkeeping().await?, (self.names, self.facts));
        if self.is_readable() && left_out(&former_tables(self.facts, self.names)).is_some() {
            survey.contents = slot_contents::count(self.session, self.config, slot, None).await?;
        }
        Ok(survey)
    }

    /// Returns the recorded tables that have left the names of missing ones, and what waits under their new names.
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

    /// Returns the name of the recorded publication, if the configuration has another one. A foreign record has stale OIDs.
    pub async fn former_publication(&self) -> anyhow::Result<Option<String>> {
        let former = fingerprint::former_name(self.session.client(), self.names).await;
        Ok(former
            .map_err(explain)?
            .filter(|_| self.facts.state.foreign().is_none()))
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
