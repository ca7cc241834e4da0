//! Counts the events that a slot has and no other of its group does.

use tracing::debug;

use crate::{
    config::mappings,
    postgres::{
        admin::slot_contents,
        client::conninfo::ConnInfo,
        outbox::{
            extent::{count_from, find_start},
            reader::Reader,
        },
        slot::{
            backfill::Since, horizon, outboxes::former_tables, position::lost_position,
            shards::Slots,
        },
    },
    tools::slot::{
        plan::uninstall::{Backlog, needs_recovery, shared},
        survey::Surveyor,
    },
};

pub(super) async fn count(surveyor: &Surveyor<'_>, info: &ConnInfo) -> anyhow::Result<Backlog> {
    let Surveyor {
        client,
        config,
        names,
        facts,
    } = *surveyor;
    let former = former_tables(facts, names).into_iter();
    let tables: Vec<_> = facts.oids().chain(former.map(|table| table.oid)).collect();
    let mut peers = Vec::new();
    if facts.record.is_some() {
        let slots = Slots::query(client, names).await?;
        peers.extend(tables.iter().map(|&oid| (oid, slots.of_table(oid))));
    }
    let mut backlog = Backlog {
        shared: shared(&names.slot, &peers),
        ..Backlog::default()
    };
    if needs_recovery(facts, names) {
        // A role without rights on the table must still be able to uninstall.
        let counted = rows_in_gap(surveyor, info).await;
        let counted = counted.inspect_err(|error| debug!("cannot count the gap's rows: {error:#}"));
        backlog.rows_in_gap = counted.unwrap_or(0);
    }
    if !surveyor.is_readable() {
        return Ok(backlog);
    }
    let shared = &backlog.shared;
    let own = tables.iter().filter(|oid| !shared.tables.contains(oid));
    let own: Vec<_> = own.copied().collect();
    let has_messages = (names.messages || facts.took_messages()) && !shared.has_messages;
    let mut parts = Vec::new();
    if !own.is_empty() || has_messages {
        parts.push((None, &own, has_messages));
    }
    if !shared.tables.is_empty() && facts.start() < Some(shared.from) {
        parts.push((Some(shared.from), &shared.tables, false));
    }
    let (mut events, mut is_partial) = (0, false);
    for (until, tables, with_messages) in parts {
        let Some(contents) = slot_contents::count(client, config, (names, facts), until).await?
        else {
            return Ok(backlog);
        };
        events += contents.rows_of(tables.iter().copied());
        events += if with_messages { contents.messages } else { 0 };
        is_partial |= contents.is_partial;
    }
    (backlog.events, backlog.is_partial) = (Some(events), is_partial);
    Ok(backlog)
}

/// Counts the rows from the last mark before the lost position on; 0 without such a mark.
async fn rows_in_gap(surveyor: &Surveyor<'_>, info: &ConnInfo) -> anyhow::Result<u64> {
    let Surveyor { client, facts, .. } = *surveyor;
    let lost = facts.record.as_ref().map(|it| lost_position(facts, it));
    let Some(mark) = horizon::newest(client, lost.unwrap_or_default()).await? else {
        return Ok(0);
    };
    let (since, mut rows) = (Since::transaction(mark.xid), 0);
    for mapping in &mappings(surveyor.config)? {
        let reader = Reader::open(info, mapping, "walpost:uninstall").await?;
        rows += count_from(&reader, find_start(&reader, since, false).await?, since).await?;
    }
    Ok(rows)
}
