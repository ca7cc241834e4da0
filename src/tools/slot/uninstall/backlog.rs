//! Counts the events that a slot has and no other does.

use crate::{
    postgres::{
        admin::slot_contents,
        slot::{outboxes::former_tables, shards::Peers},
    },
    tools::slot::{
        plan::uninstall::{Backlog, shared},
        survey::Surveyor,
    },
};

pub(super) async fn count(surveyor: &Surveyor<'_>) -> anyhow::Result<Backlog> {
    let Surveyor {
        client,
        config,
        names,
        facts,
    } = *surveyor;
    let former = former_tables(facts, names).into_iter();
    let tables: Vec<_> = facts.oids().chain(former.map(|table| table.oid)).collect();
    let mut peers = Vec::new();
    for &oid in tables.iter().filter(|_| facts.record.is_some()) {
        peers.push((oid, Peers::query(client, names, oid).await?));
    }
    let mut backlog = Backlog {
        shared: shared(&names.slot, &peers),
        ..Backlog::default()
    };
    if !surveyor.is_readable() {
        return Ok(backlog);
    }
    let shared = &backlog.shared;
    let own = tables.iter().filter(|oid| !shared.tables.contains(oid));
    let own: Vec<_> = own.copied().collect();
    let has_messages = names.messages && !shared.has_messages;
    let mut parts = Vec::new();
    if !own.is_empty() || has_messages {
        parts.push((None, &own, has_messages));
    }
    if !shared.tables.is_empty() && facts.start() < Some(shared.from) {
        parts.push((Some(shared.from), &shared.tables, false));
    }
    let (mut events, mut is_partial) = (0, false);
    for (until, tables, with_messages) in parts {
        let Some(contents) = slot_contents::count(client, config, names, until).await? else {
            return Ok(backlog);
        };
        events += contents.rows_of(tables.iter().copied());
        events += if with_messages { contents.messages } else { 0 };
        is_partial |= contents.is_partial;
    }
    (backlog.events, backlog.is_partial) = (Some(events), is_partial);
    Ok(backlog)
}
