//! Finds the events that a slot has and no other of its group does.

use std::{collections::BTreeMap, sync::Arc};

use tokio_postgres::Client;
use tracing::warn;

use crate::{
    config::{Config, mappings},
    core::{
        record::mapping::Mapping,
        wal::pgoutput::{Relation, Tuple, Value},
    },
    postgres::{
        admin::slot_contents,
        client::{conninfo::ConnInfo, quote::table},
        outbox::{
            presence::RowLookup, read_only, reader::Reader, unpublished::missing_numbers::Allowance,
        },
        slot::{
            facts::{Names, SlotFacts},
            horizon,
            outboxes::former_tables,
            shards::Slots,
        },
    },
    tools::slot::{
        deletes::Deletes,
        plan::uninstall::{Backlog, Unsearched, WaitingRows, shared, why_unchecked},
        survey::Surveyor,
    },
};

/// One transaction can have any number of rows. Those beyond this many are only counted.
const MOST_LOOKUPS: u64 = 200_000;

pub(super) async fn count(
    surveyor: &Surveyor<'_>,
    info: &ConnInfo,
    assumes_rows_kept: bool,
) -> anyhow::Result<Backlog> {
    let Surveyor {
        config,
        names,
        facts,
        ..
    } = *surveyor;
    let mut backlog = search(surveyor, info).await?;
    // No table shows that an event without a row is missing.
    let has_messages = names.messages || facts.took_messages();
    let mappings = mappings_by_oid(config, facts)?;
    let relayed = mappings.values().filter(|it| it.unsent.is_some());
    backlog.relayed_tables = relayed.map(|it| it.table.to_string()).collect();
    backlog.is_all_relayed = !has_messages
        && !backlog.relayed_tables.is_empty()
        && unrelayed_oids(names, facts, &mappings).is_empty();
    let is_in_doubt = facts.state.is_created() && why_unchecked(facts, &backlog).is_some();
    if has_messages {
        backlog.unsearched = Unsearched::MayBeMessages;
    } else if assumes_rows_kept {
        backlog.unsearched = Unsearched::Kept;
    } else if is_in_doubt {
        match has_each_number_a_row(surveyor, info).await {
            Ok(true) => backlog.unsearched = Unsearched::Kept,
            Ok(false) => {}
            Err(error) => warn!("cannot find out whether rows were deleted: {error:#}"),
        }
    }
    Ok(backlog)
}

/// Returns whether the numbers of each table prove that no unsent row was deleted since the slot's position.
async fn has_each_number_a_row(surveyor: &Surveyor<'_>, info: &ConnInfo) -> anyhow::Result<bool> {
    let Surveyor {
        session,
        config,
        names,
        facts,
    } = *surveyor;
    let Some(horizon) = horizon::of_gap(session.client(), facts).await? else {
        return Ok(false);
    };
    let mappings = mappings_by_oid(config, facts)?;
    let reading = Reader::connect(info, "walpost:uninstall").await?;
    let oids = unrelayed_oids(names, facts, &mappings);
    for oid in &oids {
        // A table that the configuration no longer has lacks an `order_by`.
        let Some(mapping) = mappings.get(oid) else {
            return Ok(false);
        };
        let reader = Reader::describe_on(reading.clone(), info, mapping).await?;
        if reader.check(&info.user).await.is_err() {
            return Ok(false);
        }
        let deletes = Deletes::count(&reader, Some(&horizon), Allowance::default()).await?;
        if !deletes.are_ruled_out() {
            return Ok(false);
        }
    }
    Ok(!oids.is_empty())
}

/// Returns the configured tables, and those that the slot published before.
fn all_oids(names: &Names, facts: &SlotFacts) -> Vec<u32> {
    let former = former_tables(facts, names).into_iter();
    facts.oids().chain(former.map(|table| table.oid)).collect()
}

/// Returns those of [`all_oids`] that lack key `unsent`.
fn unrelayed_oids(
    names: &Names,
    facts: &SlotFacts,
    mappings: &BTreeMap<u32, Arc<Mapping>>,
) -> Vec<u32> {
    let mut oids = all_oids(names, facts);
    oids.retain(|oid| mappings.get(oid).is_none_or(|it| it.unsent.is_none()));
    oids
}

fn mappings_by_oid(
    config: &Config,
    facts: &SlotFacts,
) -> anyhow::Result<BTreeMap<u32, Arc<Mapping>>> {
    let tables = facts.tables.iter().zip(mappings(config)?);
    Ok(tables
        .filter_map(|(found, mapping)| Some((found.table.as_ref()?.oid, mapping)))
        .collect())
}

/// Decodes the first part of the slot, and looks its rows up in their tables.
async fn search(surveyor: &Surveyor<'_>, info: &ConnInfo) -> anyhow::Result<Backlog> {
    let Surveyor {
        session,
        config,
        names,
        facts,
    } = *surveyor;
    let client = session.client();
    let oids = all_oids(names, facts);
    let mut peers = Vec::new();
    if !facts.state.is_absent() {
        let slots = Slots::query(client, names).await?;
        peers.extend(oids.iter().map(|&oid| (oid, slots.of_table(oid))));
    }
    let mut backlog = Backlog {
        shared: shared(&names.slot, &peers),
        ..Backlog::default()
    };
    if !surveyor.is_readable() {
        return Ok(backlog);
    }
    let shared = backlog.shared.clone();
    let own = oids.iter().filter(|oid| !shared.tables.contains(oid));
    let own: Vec<_> = own.copied().collect();
    let has_messages = (names.messages || facts.took_messages()) && !shared.has_messages;
    let mut parts = Vec::new();
    if !own.is_empty() || has_messages {
        parts.push((None, own, has_messages));
    }
    if !shared.tables.is_empty() && facts.start() < Some(shared.from) {
        parts.push((Some(shared.from), shared.tables, false));
    }
    let mappings = mappings_by_oid(config, facts)?;
    for (until, oids, with_messages) in parts {
        let mut tables = BTreeMap::new();
        for oid in oids {
            let mapping = mappings.get(&oid);
            tables.insert(oid, RowsInSlot::new(client, oid, mapping).await?);
        }
        let mut visit = |relation: &Relation, tuple: Tuple<'_>| {
            if let Some(rows) = tables.get_mut(&relation.id) {
                rows.add(relation, tuple);
            }
        };
        let contents = slot_contents::read(session, config, (names, facts), until, &mut visit);
        let Some(contents) = contents.await? else {
            return Ok(backlog);
        };
        for rows in tables.into_values().filter(|rows| rows.waiting.rows > 0) {
            backlog.tables.push(rows.look_up(client, info).await);
        }
        backlog.messages += if with_messages { contents.messages } else { 0 };
        backlog.is_partial |= contents.is_partial;
    }
    backlog.is_decoded = true;
    Ok(backlog)
}

/// Collects the unpublished rows of one table.
struct RowsInSlot {
    /// `None`: the table was dropped.
    lookup: Option<RowLookup>,
    order_by: Option<String>,
    waiting: WaitingRows,
}

impl RowsInSlot {
    async fn new(
        client: &Client,
        oid: u32,
        mapping: Option<&Arc<Mapping>>,
    ) -> anyhow::Result<Self> {
        Ok(RowsInSlot {
            lookup: RowLookup::find(client, oid, mapping.map(Arc::as_ref), false).await?,
            order_by: mapping.map(|mapping| mapping.order_by.clone()),
            waiting: WaitingRows {
                has_sent_marks: mapping.is_some_and(|mapping| mapping.unsent.is_some()),
                ..WaitingRows::default()
            },
        })
    }

    fn add(&mut self, relation: &Relation, tuple: Tuple<'_>) {
        let index = |name: &str| relation.columns.iter().position(|one| one.name == name);
        let order_by = self.order_by.as_deref().and_then(index);
        let seq = order_by.and_then(|index| match tuple.values().nth(index)? {
            Value::Text(text) => str::from_utf8(text).ok()?.parse().ok(),
            _ => None,
        });
        let waiting = &mut self.waiting;
        if waiting.rows == 0 {
            waiting.table = format!("{}.{}", relation.namespace, relation.name);
            waiting.from_seq = seq;
        }
        // `None` is the least, so one row without a number leaves no range.
        waiting.from_seq = waiting.from_seq.min(seq);
        waiting.rows += 1;
        if let Some(lookup) = &mut self.lookup
            && waiting.rows <= MOST_LOOKUPS
        {
            lookup.seek(tuple, index);
        }
    }

    async fn look_up(self, client: &Client, info: &ConnInfo) -> WaitingRows {
        let mut waiting = self.waiting;
        let Some(mut lookup) = self.lookup else {
            waiting.deleted = Some(waiting.rows);
            return waiting;
        };
        waiting.table = table(lookup.table());
        if read_only::may_read(client, lookup.table()).await {
            match lookup.look_up(client, info, None).await {
                Ok(rows) if rows.missing > 0 || rows.found == waiting.rows => {
                    waiting.deleted = Some(rows.missing)
                }
                Ok(_) => {}
                Err(error) => warn!("the rows of {} cannot be counted: {error:#}", waiting.table),
            }
        }
        waiting
    }
}
