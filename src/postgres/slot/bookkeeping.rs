//! Our row in `walpost.slot`, as `init` writes it.

use serde_json::{Value, json};
use tokio_postgres::{
    Client,
    types::{ToSql, Type},
};

use super::backfill::{self, REQUEST, Request, Since, VISIBLE};
use crate::{
    base::fix::Fix,
    core::wal::position::Lsn,
    postgres::{
        client::error::{ASK_CHECK, explain, unless_denied},
        slot::{
            condition::has_new_filters,
            facts::{Names, SlotFacts},
            health::has_kept_coverage,
            horizon,
            origin::DATABASE,
            outboxes, position,
        },
    },
};

/// Letters outlive the slot's row (`uninstall`) and its cluster (an upgrade). They come before all
/// that a new slot brings, so its generation is above theirs; above those of other slots too, whose letters
/// an operator may hand over.
pub(in crate::postgres) const NEW_GENERATION: &str =
    "(SELECT coalesce(pg_catalog.max(life), 0) + 1 FROM walpost.dead_letter)";

/// Above those of an earlier row of this name: a publisher of then must not take it for its own.
const NEW_EPOCH: &str = "(extract(epoch FROM pg_catalog.clock_timestamp()) * 1000)::bigint";

/// From here on the slot counts as half-made until `made`. What `run` is to publish before it reads the slot
/// is written down with that: whatever ends this, the next `init` or `recover` goes on with it. `None`:
/// leaves the requests as they are.
pub async fn creating(
    client: &Client,
    names: &Names,
    requests: Option<&[Request]>,
) -> anyhow::Result<()> {
    // Another generation: positions of an earlier slot of this name may come again. Another epoch: a publisher that connects again
    // compares the new slot with nothing of the old one.
    let text = format!(
        "WITH {REQUEST}, {}
        INSERT INTO walpost.slot AS s (slot, state, life, epoch, group_name) VALUES ($1, 'creating', {NEW_GENERATION}, {NEW_EPOCH}, $3)
        ON CONFLICT (slot) DO UPDATE SET state = 'creating', life = greatest(s.life + 1, excluded.life, (SELECT pg_catalog.max(life) + 1 FROM ranked)),
          confirmed_lsn = NULL, committed_at = NULL, epoch = s.epoch + 1, updated_at = pg_catalog.now()",
        backfill::rank_unfinished()
    );
    let requests = requests.map(backfill::as_json);
    let values: &[(&(dyn ToSql + Sync), Type)] = &[
        (&names.slot, Type::TEXT),
        (&requests, Type::TEXT),
        (&names.group, Type::TEXT),
    ];
    execute(client, &text, values).await
}

/// Undoes `creating` where there was no row before.
pub async fn forget(client: &Client, slot: &str) -> anyhow::Result<()> {
    let text = "WITH gone AS (DELETE FROM walpost.slot WHERE slot = $1 AND state = 'creating' RETURNING slot)
        DELETE FROM walpost.backfill b USING gone WHERE b.slot = gone.slot";
    execute(client, text, &[(&slot, Type::TEXT)]).await
}

/// After the slot was dropped on purpose.
pub async fn remove(client: &Client, slot: &str) -> anyhow::Result<()> {
    let sequence = format!("DROP SEQUENCE IF EXISTS {}", position::sequence(slot));
    execute(client, &sequence, &[]).await?;
    let group = "UPDATE walpost.dead_letter d SET former_group = nullif(s.group_name, '') FROM walpost.slot s
        WHERE s.slot = $1 AND d.slot = $1 AND coalesce(d.former_group, '') <> s.group_name";
    execute(client, group, &[(&slot, Type::TEXT)]).await?;
    let text = format!(
        "WITH {}, line AS (DELETE FROM walpost.timeline WHERE slot = $1), backfill AS (DELETE FROM walpost.backfill WHERE slot = $1),
          passed AS (DELETE FROM walpost.passed WHERE slot = $1), covered AS (DELETE FROM walpost.covered WHERE slot = $1)
        DELETE FROM walpost.slot WHERE slot = $1",
        backfill::rank_unfinished()
    );
    execute(client, &text, &[(&slot, Type::TEXT)]).await
}

/// From which transaction on the slot in `$1`, which was just made or whose publication was accepted, brings
/// the rows of each table: every younger one began behind the slot's beginning. `tables`: an array of names. A
/// table that is published again from a horizon on keeps its beginning; one that is published from its first row on
/// has none. `moves`: whether a beginning that is recorded is replaced. Another row filter always replaces it: older rows
/// may meet only the new one.
fn covers(tables: &str, moves: bool, facts: &SlotFacts) -> String {
    let has_new_filters = has_new_filters(facts);
    format!(
        "covers AS (INSERT INTO walpost.covered AS c (slot, outbox, since_xid)
          SELECT $1, t.name, CASE WHEN b.since_xid IS NULL AND b.since_time IS NULL AND b.requested_at IS NOT NULL THEN '0' ELSE pg_catalog.pg_current_xact_id() END
          FROM pg_catalog.unnest({tables}::text[]) AS t (name) LEFT JOIN walpost.backfill b ON b.slot = $1 AND b.outbox = t.name AND b.read_to IS NULL
          ON CONFLICT (slot, outbox) DO UPDATE SET since_xid = excluded.since_xid, above = NULL
          WHERE {has_new_filters} OR {moves} AND NOT EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = c.slot AND b.outbox = c.outbox AND b.read_to IS NULL
            AND b.since_xid IS NOT NULL AND b.since_time IS NULL))"
    )
}

/// An operator named the place from where on rows are published again: what lies before it may never have been.
pub async fn begin_anew(client: &Client, slot: &str) -> anyhow::Result<()> {
    let text = "UPDATE walpost.covered SET since_xid = pg_catalog.pg_current_xact_id(), above = NULL WHERE slot = $1";
    execute(client, text, &[(&slot, Type::TEXT)]).await
}

/// The slot's identity, and its state. Nothing was confirmed in this generation yet. `again`: the
/// requested tables that are read once more after the slot.
pub async fn made(
    client: &Client,
    facts: &SlotFacts,
    names: &Names,
    consistent_point: Lsn,
    again: &[String],
) -> anyhow::Result<()> {
    let fingerprint = facts.fingerprint().map(|print| print.to_string());
    let (database, system) = (&facts.database, &facts.server.system_identifier);
    // There is no row yet for a slot that was made by hand.
    let text = format!("WITH line AS (INSERT INTO walpost.timeline (slot, timeline) VALUES ($1, $6)
          ON CONFLICT (slot) DO UPDATE SET timeline = $6), {VISIBLE}, {}
        INSERT INTO walpost.slot AS s (slot, state, system_identifier, database, plugin, consistent_point, publication, reserved_lsn, life, epoch, outboxes,
          group_name, database_oid)
        VALUES ($1, 'ready', $2, $3, 'pgoutput', $4::pg_catalog.pg_lsn, $5::jsonb, $4::pg_catalog.pg_lsn, {NEW_GENERATION}, {NEW_EPOCH}, $8::jsonb, $9, {DATABASE})
        ON CONFLICT (slot) DO UPDATE SET state = 'ready', system_identifier = $2, database = $3, plugin = 'pgoutput',
          consistent_point = $4::pg_catalog.pg_lsn, publication = $5::jsonb, outboxes = $8::jsonb,
          confirmed_lsn = NULL, committed_at = NULL, database_oid = excluded.database_oid, published_before = NULL, repeats_to = NULL,
          reserved_lsn = $4::pg_catalog.pg_lsn, holder = NULL, updated_at = pg_catalog.now()", covers("$7", true, facts));
    let timeline = facts.server.timeline.cast_signed();
    let at = consistent_point.to_string();
    let values: &[(&(dyn ToSql + Sync), Type)] = &[
        (&names.slot, Type::TEXT),
        (system, Type::TEXT),
        (database, Type::TEXT),
        (&at, Type::TEXT),
        (&fingerprint, Type::TEXT),
        (&timeline, Type::INT4),
        (&tables(names), Type::TEXT_ARRAY),
        (&outboxes::as_json(facts, names), Type::TEXT),
        (&names.group, Type::TEXT),
        (&again, Type::TEXT_ARRAY),
    ];
    execute(client, &text, values).await
}

/// Runs [`creating`] and [`made`] in one transaction, because `init` replaces a half-made slot.
pub async fn keep(
    client: &Client,
    (facts, names): (&SlotFacts, &Names),
    at: Lsn,
    requests: &[Request],
    again: &[String],
) -> anyhow::Result<()> {
    execute(client, "BEGIN", &[]).await?;
    creating(client, names, Some(requests)).await?;
    made(client, facts, names, at, again).await?;
    if requests.is_empty() {
        // The slot may stand before the rows of dead letters. In the new generation their positions do
        // not identify them, so the stream begins with a repeat, as it does after a backfill.
        let text = "UPDATE walpost.slot SET repeats_to = pg_catalog.pg_current_wal_insert_lsn()
            WHERE slot = $1 AND EXISTS (SELECT FROM walpost.dead_letter WHERE slot = $1)";
        execute(client, text, &[(&names.slot, Type::TEXT)]).await?;
    }
    execute(client, "COMMIT", &[]).await
}

/// Tells clean-up of the tables whose names others have taken. Returns those whose values of `order_by` mean nothing in the new
/// table. They still do after a restore, which has replaced the horizons too, and if the former table is now a partition.
pub async fn record_replaced(
    client: &Client,
    facts: &SlotFacts,
    names: &Names,
) -> anyhow::Result<Vec<String>> {
    let mut former = outboxes::former_tables(facts, names);
    former.retain(|table| table.is_replaced);
    let mut renumbered = Vec::new();
    if former.is_empty() || horizon::of_slot(client, facts, None).await?.is_none() {
        return Ok(renumbered);
    }
    let oids = Vec::from_iter(facts.oids());
    for table in former {
        let text = include_str!("../../../sql/queries/slot/continue_coverage.sql");
        let values = [(&table.oid as _, Type::OID), (&oids as _, Type::OID_ARRAY)];
        if query(client, text, &values).await?.is_empty() {
            let text = "DELETE FROM walpost.cleanup WHERE outbox = $1";
            execute(client, text, &[(&table.name, Type::TEXT)]).await?;
            renumbered.push(table.name);
        }
    }
    Ok(renumbered)
}

/// Records the options of `init` that chose where the slot begins.
pub async fn record_options(client: &Client, slot: &str, options: &str) -> anyhow::Result<()> {
    let text = "UPDATE walpost.slot SET init_options = $2 WHERE slot = $1";
    execute(client, text, &[(&slot, Type::TEXT), (&options, Type::TEXT)]).await
}

/// What an operator accepts that may cost events. Written before it is done: an entry for what was
/// not done in the end does no harm.
pub async fn audit(client: &Client, verb: &str, detail: &Value) -> anyhow::Result<()> {
    let text = "INSERT INTO walpost.audit_log (verb, detail) VALUES ($1, $2::text::jsonb)";
    let detail = detail.to_string();
    let values: &[(&(dyn ToSql + Sync), Type)] = &[(&verb, Type::TEXT), (&detail, Type::TEXT)];
    execute(client, text, values).await
}

/// The publication as it is now was reviewed by an operator. After a mere rewrite, clean-up still counts
/// the rows that were published before it.
pub async fn accept(client: &Client, facts: &SlotFacts, names: &Names) -> anyhow::Result<()> {
    let was = facts.record.as_ref().map(|record| &record.publication);
    let detail = json!({
        "slot": names.slot, "publication": names.publication, "was": was, "is": facts.fingerprint(),
        "confirmed_lsn": facts.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn),
    });
    audit(client, "accept-publication", &detail).await?;
    record_publication(client, facts, names, !has_kept_coverage(facts, names)).await
}

/// Lets a slot go on that has all rows of these requests, which clean-up therefore counts as covered.
pub async fn resume(
    client: &Client,
    facts: &SlotFacts,
    names: &Names,
    requests: &[Request],
) -> anyhow::Result<()> {
    let whole = requests.iter().filter(|it| it.since == Since::ALL);
    let whole = Vec::from_iter(whole.map(|request| &request.outbox));
    execute(client, "BEGIN", &[]).await?;
    record_publication(client, facts, names, false).await?;
    let text = "UPDATE walpost.covered SET since_xid = '0', above = NULL WHERE slot = $1 AND outbox = ANY ($2)";
    execute(
        client,
        text,
        &[(&names.slot, Type::TEXT), (&whole, Type::TEXT_ARRAY)],
    )
    .await?;
    execute(client, "COMMIT", &[]).await
}

async fn record_publication(
    client: &Client,
    facts: &SlotFacts,
    names: &Names,
    may_lack_rows: bool,
) -> anyhow::Result<()> {
    let fingerprint = facts.fingerprint().map(|print| print.to_string());
    let text = format!(
        "WITH {}, given_up AS (DELETE FROM walpost.backfill WHERE slot = $1 AND outbox <> ALL ($3))
         UPDATE walpost.slot SET publication = $2::jsonb, outboxes = $4::jsonb, updated_at = pg_catalog.now() WHERE slot = $1",
        covers("$3", may_lack_rows, facts)
    );
    let values: &[(&(dyn ToSql + Sync), Type)] = &[
        (&names.slot, Type::TEXT),
        (&fingerprint, Type::TEXT),
        (&tables(names), Type::TEXT_ARRAY),
        (&outboxes::as_json(facts, names), Type::TEXT),
    ];
    execute(client, &text, values).await
}

fn tables(names: &Names) -> Vec<String> {
    let tables = names.tables.iter();
    tables.map(|outbox| outbox.table.to_string()).collect()
}

/// Drops the slot if it is there and no process reads it.
pub async fn drop_slot(client: &Client, slot: &str) -> anyhow::Result<()> {
    let text =
        "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots
        WHERE slot_name = $1 AND NOT active";
    client
        .query_typed(text, &[(&slot, Type::TEXT)])
        .await
        .map_err(explain)?;
    Ok(())
}

pub(in crate::postgres) async fn execute(
    client: &Client,
    text: &str,
    values: &[(&(dyn ToSql + Sync), Type)],
) -> anyhow::Result<()> {
    query(client, text, values).await.map(drop)
}

async fn query(
    client: &Client,
    text: &str,
    values: &[(&(dyn ToSql + Sync), Type)],
) -> anyhow::Result<Vec<tokio_postgres::Row>> {
    client.query_typed(text, values).await.map_err(|error| {
        unless_denied(error, "write to schema walpost", || {
            Fix::from(&format!(
                "its owner is another role: let that role run this command, or {ASK_CHECK}"
            ))
        })
    })
}
