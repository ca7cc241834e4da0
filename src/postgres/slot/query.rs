//! Queries the [`SlotFacts`].

use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use tokio_postgres::{
    Client, Statement,
    error::SqlState,
    types::{ToSql, Type},
};
use tracing::debug;

use super::{
    condition,
    facts::{Names, SlotFacts, can_decode},
    fingerprint, origin,
    outboxes::{fate, former_tables},
    position, publication,
    timeline::TIMELINE,
};
use crate::{
    base::fix::{Fix, FixId, RunAs},
    postgres::{
        client::{
            error::{explain, unless_denied},
            quote::ident,
            script::sql_file,
            sql::FromJson,
        },
        schema_version,
    },
};

/// [`facts`] for a command that ends when it may not look.
pub async fn query_facts(client: &Client, names: &Names, role: &str) -> anyhow::Result<SlotFacts> {
    let error = match facts(client, names).await {
        Ok(facts) => return Ok(facts),
        Err(error) => error,
    };
    let grant = match error.code() {
        Some(&SqlState::INSUFFICIENT_PRIVILEGE) => missing_system_grants(client, role).await,
        _ => None,
    };
    let doing = format!("read the state of slot {}", names.slot);
    Err(unless_denied(error, &doing, || {
        if let Some(grant) = grant {
            return Fix::steps(FixId::GrantSystemFunctions)
                .text("let a superuser run ")
                .sql(RunAs::Superuser, grant)
                .text(" in this database");
        }
        let role = ident(role);
        Fix::steps(FixId::GrantStatus)
            .text("connect as the role that ran init, or let it run ")
            .sql(
                RunAs::SchemaOwner,
                format!(
                    "GRANT USAGE ON SCHEMA walpost TO {role}; GRANT SELECT ON walpost.meta, \
                     walpost.slot, walpost.timeline, walpost.backfill TO {role}"
                ),
            )
            .text("; `walpost check` then prints what else a publisher needs")
    }))
}

/// The server lets go of a slot a moment after its reader ended.
const AT_REST_WITHIN: Duration = Duration::from_secs(3);

/// `query_facts` for a command that needs a slot which no process reads. One that is read for longer is shown
/// so.
pub async fn query_facts_at_rest(
    client: &Client,
    names: &Names,
    role: &str,
) -> anyhow::Result<SlotFacts> {
    let deadline = Instant::now() + AT_REST_WITHIN;
    loop {
        let facts = query_facts(client, names, role).await?;
        let active = facts.slot.as_ref().is_some_and(|slot| slot.active);
        if !active || Instant::now() >= deadline {
            return Ok(facts);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Reads the facts: two round trips, and more to compare a condition with its row filter.
pub async fn facts(client: &Client, names: &Names) -> Result<SlotFacts, tokio_postgres::Error> {
    let variant = variant(client, names, None).await?;
    facts_in(client, names, &variant, None).await
}

/// The second round trip of [`facts`]. `prepared`: by [`prepare`], for this variant and connection.
pub async fn facts_in(
    client: &Client,
    names: &Names,
    variant: &QueryVariant,
    prepared: Option<&Prepared>,
) -> Result<SlotFacts, tokio_postgres::Error> {
    let (schemas, tables) = names.schemas_and_tables();
    let values: [&(dyn ToSql + Sync); 4] = [&names.slot, &names.publication, &schemas, &tables];
    let row = async {
        match prepared {
            Some(prepared) => client.query_one(&prepared.facts, &values).await,
            None => {
                let typed: Vec<_> = values.into_iter().zip(PARAMETERS).collect();
                client.query_typed_one(&query(variant), &typed).await
            }
        }
    };
    let spill = variant
        .reads_spill
        .then_some(sql_file!("slot/spilled_bytes"));
    let writer = variant
        .reads_transactions
        .then_some(sql_file!("slot/oldest_writer"));
    let (spilled_bytes, oldest_transaction, row) = tokio::join!(
        biased;
        read_for_report(client, spill, &names.slot),
        read_for_report(client, writer, &names.slot),
        row,
    );
    let FromJson(mut facts) = row?.try_get::<_, FromJson<SlotFacts>>(0)?;
    facts.spilled_bytes = spilled_bytes;
    facts.oldest_transaction = oldest_transaction;
    facts.is_changing = variant.is_changing;
    condition::compare_all(client, names, &mut facts).await?;
    origin::set_aside_backfills(&mut facts);
    let former = former_tables(&facts, names);
    if !former.is_empty() {
        let configured = Vec::from_iter(facts.oids());
        facts.fates = fate::query(client, &names.publication, &former, &configured).await?;
    }
    if variant.has_record && (!former.is_empty() || publication::covers(&facts, names).is_err()) {
        facts.publication_readers = fingerprint::current_readers(client, names).await?;
    }
    Ok(facts)
}

/// Reads a fact that only `status` and the metrics show. It is left out if its statement fails, because
/// a failed check would stop the publisher.
async fn read_for_report<T: DeserializeOwned>(
    client: &Client,
    statement: Option<&str>,
    slot: &str,
) -> Option<T> {
    match client
        .query_typed_opt(statement?, &[(&slot, Type::TEXT)])
        .await
    {
        Ok(row) => row?.try_get("value").ok().map(|FromJson(value)| value),
        Err(error) => {
            debug!("cannot read statistics: {:#}", explain(error));
            None
        }
    }
}

/// Returns the statements that grant `role`, the session's own, the functions and views behind the facts
/// that hardened servers revoke from `PUBLIC`. `None`: it has them all.
async fn missing_system_grants(client: &Client, role: &str) -> Option<String> {
    let text = sql_file!("slot/missing_privileges");
    let mut grants = Vec::new();
    for row in client.query_typed(text, &[]).await.ok()? {
        let privileges: &str = row.try_get("privileges").ok()?;
        grants.push(format!("GRANT {privileges} TO {}", ident(role)));
    }
    (!grants.is_empty()).then(|| grants.join("; "))
}

const PARAMETERS: [Type; 4] = [Type::TEXT, Type::TEXT, Type::TEXT_ARRAY, Type::TEXT_ARRAY];

/// For regular checks: the server takes longer to plan each of these statements than to run it.
#[derive(Clone)]
pub struct Prepared {
    variant: Statement,
    facts: Statement,
}

pub async fn prepare(
    client: &Client,
    variant: &QueryVariant,
) -> Result<Prepared, tokio_postgres::Error> {
    let (of_variant, of_facts) = (variant_query(), query(variant));
    let (variant, facts) = tokio::try_join!(
        client.prepare_typed(&of_variant, &[Type::TEXT]),
        client.prepare_typed(&of_facts, &PARAMETERS)
    )?;
    Ok(Prepared { variant, facts })
}

/// The tables and functions that the query may name on this server and in this database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryVariant {
    version_num: i32,
    can_decode: bool,
    has_meta: bool,
    has_record: bool,
    has_backfill: bool,
    is_changing: bool,
    reads_spill: bool,
    reads_transactions: bool,
}

impl QueryVariant {
    /// Returns whether the role may list the open transactions, including the prepared ones.
    pub fn reads_transactions(&self) -> bool {
        self.reads_transactions
    }
}

/// A row of the publication, or one that ties something to it or a partition to a table of it, that is visible and was changed by a
/// transaction that did not fail: that one has not ended for others. Asked before the facts are
/// read: what ends in between is in the facts. Numbers of transactions have 32 bits in a row. Other changes
/// lock the table until they are visible, so that no row comes in between.
///
/// `DROP TABLE` has that lock too, so the ties that it deletes do not count. It is recognised by the table's system column `ctid`,
/// whose row the same transaction deletes. The row in `pg_class` would not do, because `GRANT` replaces it without that lock.
const IS_CHANGING: &str = "EXISTS (
    SELECT FROM (
        SELECT xmax, NULL::pg_catalog.oid FROM pg_catalog.pg_publication WHERE pubname = $1
        UNION ALL SELECT d.xmax, (SELECT r.prrelid FROM pg_catalog.pg_publication_rel r
            WHERE d.classid = 'pg_catalog.pg_publication_rel'::pg_catalog.regclass AND r.oid = d.objid)
        FROM pg_catalog.pg_publication p
          JOIN pg_catalog.pg_depend d ON d.refclassid = 'pg_catalog.pg_publication'::pg_catalog.regclass AND d.refobjid = p.oid
        WHERE p.pubname = $1
        UNION ALL SELECT i.xmax, i.inhrelid FROM pg_catalog.pg_publication p JOIN pg_catalog.pg_publication_rel r ON r.prpubid = p.oid
          JOIN pg_catalog.pg_inherits i ON i.inhparent = r.prrelid
        WHERE p.pubname = $1) c (short, relation),
      pg_catalog.pg_current_snapshot() s,
      LATERAL (SELECT pg_catalog.pg_snapshot_xmax(s)::text::bigint AS next) n,
      LATERAL (SELECT n.next + ((c.short::text::bigint - n.next + 2147483648) & 4294967295) - 2147483648 AS xid) x
    WHERE c.short::text <> '0' AND CASE WHEN x.xid >= pg_catalog.pg_snapshot_xmin(s)::text::bigint
      THEN pg_catalog.pg_xact_status(x.xid::text::pg_catalog.xid8) <> 'aborted' AND NOT EXISTS (
        SELECT FROM pg_catalog.pg_attribute a WHERE a.attrelid = c.relation AND a.attnum = -1 AND a.xmax = c.short OFFSET 0) END)";

/// The first round trip of [`facts`].
pub async fn variant(
    client: &Client,
    names: &Names,
    prepared: Option<&Prepared>,
) -> Result<QueryVariant, tokio_postgres::Error> {
    let name = &names.publication;
    let row = match prepared {
        Some(prepared) => client.query_one(&prepared.variant, &[name]).await?,
        None => {
            let text = variant_query();
            client.query_typed_one(&text, &[(name, Type::TEXT)]).await?
        }
    };
    let tables: Vec<String> = row.try_get::<_, Option<_>>(1)?.unwrap_or_default();
    let has = |name: &str| tables.iter().any(|t| t == name);
    let version_num = row.try_get(0)?;
    Ok(QueryVariant {
        version_num,
        can_decode: can_decode(row.try_get(3)?, version_num),
        has_meta: has("meta"),
        has_record: has("slot"),
        has_backfill: has("backfill"),
        is_changing: row.try_get(2)?,
        // Version 14 answers through its statistics collector, for which a check could wait 10 s.
        reads_spill: version_num >= 150_000 && row.try_get("may_read_spill")?,
        reads_transactions: row.try_get("may_read_prepared")?,
    })
}

/// Returns SQL that tests the privileges for a system view and its function. A refused statement would
/// put an error into the server's log at each check.
fn may_read(view: &str, function: &str) -> String {
    format!(
        "(pg_catalog.has_table_privilege(pg_catalog.to_regclass('pg_catalog.{view}'), 'SELECT')
          AND pg_catalog.has_function_privilege(pg_catalog.to_regprocedure('pg_catalog.{function}'), 'EXECUTE')) IS TRUE"
    )
}

/// By the catalogue and not by to_regclass, which is an error without USAGE on the schema.
fn variant_query() -> String {
    let spill = may_read(
        "pg_stat_replication_slots",
        "pg_stat_get_replication_slot(text)",
    );
    let prepared = may_read("pg_prepared_xacts", "pg_prepared_xact()");
    format!(
        "SELECT pg_catalog.current_setting('server_version_num')::int,
           (SELECT pg_catalog.array_agg(c.relname::text) FROM pg_catalog.pg_class c
            JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
            WHERE n.nspname = 'walpost' AND c.relname IN ('meta', 'slot', 'backfill') AND c.relkind = 'r'),
           {IS_CHANGING}, pg_catalog.current_setting('wal_level'), {spill} AS may_read_spill, {prepared} AS may_read_prepared"
    )
}

fn query(variant: &QueryVariant) -> String {
    let (filter, columns, schemas) = if variant.version_num >= 150_000 {
        (
            "pg_catalog.pg_get_expr(r.prqual, r.prrelid)",
            "(SELECT pg_catalog.jsonb_agg(a.attname ORDER BY a.attnum) FROM pg_catalog.pg_attribute a
              WHERE a.attrelid = r.prrelid AND a.attnum = ANY (r.prattrs::int2[]))",
            "SELECT DISTINCT n.* FROM line, LATERAL (SELECT oid, xmin::text AS version, pnnspid AS schema
               FROM pg_catalog.pg_publication_namespace WHERE pnnspid = line.relnamespace AND pnpubid = (SELECT oid FROM pub) OFFSET 0) n",
        )
    } else {
        (
            "NULL::text",
            "NULL::jsonb",
            "SELECT NULL::oid AS oid, NULL::text AS version, NULL::oid AS schema WHERE false",
        )
    };
    // Older servers do not notice that a table became a partition: those that were not made as one
    // are listed. Attaching rewrites every column, so none is of the command that made the
    // table, as its system columns are. `cmin` is overwritten as soon as a DETACH begins to replace
    // the row, so it counts only where `xmax` is not set.
    let attached = match variant.version_num {
        150_000.. => "",
        _ => {
            ", 'attached', (SELECT pg_catalog.json_object_agg(a.attrelid, a.attrelid::pg_catalog.regclass::text)
               FROM tab, below b, LATERAL (SELECT attrelid, xmin, cmin FROM pg_catalog.pg_attribute WHERE attrelid = b.oid AND attnum = -1 OFFSET 0) a
               WHERE tab.relkind = 'p' AND b.relispartition AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute c
                 WHERE c.attrelid = a.attrelid AND c.attnum > 0 AND c.xmin = a.xmin AND (c.cmin = a.cmin OR c.xmax <> 0)))"
        }
    };
    // Without logical decoding Aurora refuses these functions, and the error would hide the cause. Its readers also
    // refuse `pg_last_wal_receive_lsn`, so the position of a standby stays unknown.
    let wal_lsn = if variant.can_decode {
        "CASE WHEN NOT pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_current_wal_lsn() END"
    } else {
        "NULL"
    };
    let generated = match variant.version_num {
        180_000.. => "pubgencols = 's'",
        _ => "false",
    };
    let version = match variant.has_meta {
        true => format!("({})", schema_version::version()),
        false => "NULL".into(),
    };
    let record = if variant.has_record {
        let (noted, is_foreign) = (position::noted(), origin::is_foreign());
        format!(
            "(SELECT j || coalesce(pg_catalog.to_jsonb(t), '{{}}') || pg_catalog.jsonb_build_object('noted_lsn', {noted}, 'is_foreign', {is_foreign}, 'messages_go_elsewhere',
                EXISTS (SELECT FROM walpost.slot o, pg_catalog.to_jsonb(o) k
                  WHERE o.slot <> $1 AND k -> 'takes_messages' = 'true' AND k -> 'group_name' = j -> 'group_name'))
              FROM walpost.slot s LEFT JOIN walpost.timeline t USING (slot), pg_catalog.to_jsonb(s) j WHERE s.slot = $1)"
        )
    } else {
        "NULL".into()
    };
    let backfill = if variant.has_backfill {
        "(SELECT pg_catalog.jsonb_agg(pg_catalog.to_jsonb(b) ORDER BY b.outbox) FROM walpost.backfill b WHERE b.slot = $1)"
    } else {
        "NULL"
    };
    format!(
        sql_file!("facts"),
        timeline = TIMELINE,
        wal_lsn = wal_lsn,
        filter = filter,
        columns = columns,
        schemas = schemas,
        generated = generated,
        attached = attached,
        version = version,
        backfill = backfill,
        record = record
    )
}
