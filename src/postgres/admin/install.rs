//! What `init` makes by plain SQL: table, publication, schema, our row. Each statement's missing
//! right becomes the command that gives it.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_postgres::{Client, error::SqlState};

use super::{activity, dump, schema_owner::SchemaOwner};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
    },
    core::record::mapping::{Mapping, Preset},
    postgres::{
        client::{
            error::{explain, unless_denied},
            quote::{ident, literal, table},
        },
        dead_letter_status::OPEN,
        schema_version,
        slot::{
            condition,
            facts::{Names, SlotFacts},
            publication::create_publication,
            sequence,
        },
    },
    stop,
};

/// A uuid of version 7, as SQL: 48 bits of milliseconds, the version, 12 bits within the millisecond, and the end of a
/// random uuid. It calls no function of ours, on which the table and its writers would then depend.
const UUID_V7: &str = "(overlay(pg_catalog.lpad(pg_catalog.to_hex((extract(epoch FROM pg_catalog.clock_timestamp()) * 4096000)::bigint), 15, '0')
    PLACING '7' FROM 13 FOR 0) || pg_catalog.substr(pg_catalog.gen_random_uuid()::text, 20))::uuid";

/// Whoever uses a table queues behind a migration that waits for it, so each attempt waits only this long, and then
/// pauses as long. It exceeds the default `deadlock_timeout`, after which a waiting lock cancels autovacuum.
const MIGRATION_LOCK_WAIT: Duration = Duration::from_millis(1500);

/// Who we are there, for the commands in messages.
pub struct Place<'a> {
    pub role: &'a str,
    pub database: &'a str,
}

/// The statements that make this table as its preset has it. An error where columns are mapped that
/// it would not have.
pub fn outbox_sql(mapping: &Mapping, version_num: Option<i32>) -> Result<String, Stop> {
    // Time-ordered ids keep the unique index's writes together.
    let event_id = match version_num {
        Some(180_000..) => "pg_catalog.uuidv7()",
        _ => UUID_V7,
    };
    let name = table(&mapping.table);
    let text = match mapping.preset {
        Preset::Walpost => format!(
            include_str!("../../../sql/templates/outbox.sql"),
            table = name,
            event_id = event_id
        ),
        Preset::Debezium => format!(
            include_str!("../../../sql/templates/outbox-debezium.sql"),
            table = name,
            event_id = event_id
        ),
    };
    let makes = |column: &str| text.contains(&format!("\n  {column} "));
    if let Some(column) = mapping.lacking(makes).next() {
        return Err(stop!(
            Exit::Usage,
            "table {name} does not exist, and its preset's table has no column {column}, which is mapped: create the table yourself"
        ));
    }
    Ok(text)
}

pub async fn create_table(
    client: &Client,
    mapping: &Mapping,
    version_num: i32,
    place: &Place<'_>,
) -> anyhow::Result<()> {
    let (outbox, statements) = (&mapping.table, outbox_sql(mapping, Some(version_num))?);
    if let Some(condition) = &mapping.condition {
        condition::has_row_filters(version_num, outbox, condition)?;
        condition::try_as_filter(client, outbox, condition, &statements).await?;
    }
    let made = client.batch_execute(&statements).await;
    let schema = ident(&outbox.schema);
    let role = ident(place.role);
    made.map_err(|error| match error.code() {
        Some(&SqlState::INVALID_SCHEMA_NAME) => stop!(
            Exit::Usage,
            "schema {} of `outbox.table` does not exist in database {}",
            outbox.schema,
            place.database
        )
        .with_fix(
            ": ",
            Fix::steps(FixId::CreateTableSchema)
                .text("create it with ")
                .sql(RunAs::DatabaseOwner, format!("CREATE SCHEMA {schema}")),
        )
        .into(),
        _ => unless_denied(error, &format!("create table {}", table(outbox)), || {
            Fix::steps(FixId::GrantCreateTable)
                .text("let its owner create it, or ")
                .sql(
                    RunAs::TableOwner,
                    format!(
                        "GRANT USAGE ON SCHEMA {schema} TO {role}; GRANT CREATE ON SCHEMA \
                         {schema} TO {role}"
                    ),
                )
        }),
    })
}

/// The comment on a publication that `init` made, so that `uninstall` drops no other. It lasts as long
/// as the publication does, through upgrades and attempts of `init` that ended half-way.
pub const MADE_BY_US: &str = "made by walpost init";

pub async fn make_publication(
    client: &Client,
    names: &Names,
    facts: &SlotFacts,
    place: &Place<'_>,
) -> anyhow::Result<()> {
    for outbox in &names.tables {
        if let Some(condition) = outbox.condition() {
            condition::try_as_filter(client, &outbox.table, condition, "").await?;
        }
    }
    let statement = create_publication(names, Some(facts));
    let comment = format!(
        "COMMENT ON PUBLICATION {} IS {}",
        ident(&names.publication),
        literal(MADE_BY_US)
    );
    let both = format!("{statement}; {comment}");
    client.batch_execute(&both).await.map_err(|error| {
        unless_denied(
            error,
            &format!("create publication {}", names.publication),
            || {
                let tables = names.listed();
                let database = ident(place.database);
                Fix::steps(FixId::CreatePublication)
                    .text(&format!(
                        "let the owner of {tables}, who also needs `GRANT CREATE ON DATABASE \
                         {database}`, run "
                    ))
                    .sql(RunAs::TableOwner, &statement)
                    .text(", then run ")
                    .walpost("init")
                    .text(" again")
            },
        )
    })
}

/// Brings the schema to our version; returns what was done, or `None` if it had that version.
pub async fn make_schema(
    client: &Client,
    recorded: Option<i32>,
    place: &Place<'_>,
    command: &str,
    timeout: Duration,
) -> anyhow::Result<Option<String>> {
    let owner = SchemaOwner::query(client).await?;
    let exists = owner.is_some();
    if let Some(owner) = owner.filter(|owner| !owner.is_us && !owner.is_superuser) {
        // Its owner could put functions into it, which would run with our rights.
        let stop = stop!(
            Exit::Error,
            "schema walpost belongs to role {}, which could have this role run its code",
            owner.name
        );
        return Err(stop.with_fix(": ", owner.fix(command, place.role)).into());
    }
    let from = match recorded {
        Some(version) => version,
        None => dump::restore_version(client).await?.unwrap_or(0),
    };
    if !schema_version::can_migrate(from) {
        schema_version::check(from, place.database)?;
    }
    if from == schema_version::VERSION {
        let restored = || format!("took over the empty schema walpost, version {from}");
        return Ok(recorded.is_none().then(restored));
    }
    // If this role may not read the slots, the migration fails too, and names the fix.
    if from != 0
        && from < schema_version::OLDEST_ADMITTED
        && let Ok(Some(slots)) = activity::slots_with_publisher(client).await
    {
        tracing::warn!(
            "slot {slots} has a publisher of a release before 0.10.0, which cannot use the migrated schema: stop it, and start this \
             release instead. Its events wait in the slot until then"
        );
    }
    let migration = schema_version::migration(schema_version::MIGRATIONS, from, exists);
    if let Err(error) = migrate(client, &migration, timeout).await {
        if is_lock_conflict(&error) {
            let holders = activity::holders_in_schema(client, MIGRATION_LOCK_WAIT).await?;
            return Err(stop!(
                Exit::Grace,
                "cannot migrate schema walpost, because other sessions held its tables for longer than --timeout{}. Nothing was \
                 changed; repeat this command when they have ended",
                activity::blamed(&holders)
            )
            .into());
        }
        let role = ident(place.role);
        let (doing, fix) = match (from, exists) {
            (0, false) => (
                "create",
                Fix::steps(FixId::CreateSchema)
                    .text(&format!("let a superuser or a member of {role} run "))
                    .sql(
                        RunAs::Superuser,
                        format!("CREATE SCHEMA walpost AUTHORIZATION {role}"),
                    )
                    .text(", then run ")
                    .walpost("init")
                    .text(" again"),
            ),
            (0, true) => (
                "create",
                Fix::steps(FixId::TakeOverSchema)
                    .text("give the schema to this role: ")
                    .sql(
                        RunAs::Superuser,
                        format!("ALTER SCHEMA walpost OWNER TO {role}"),
                    )
                    .text(", then run ")
                    .walpost("init")
                    .text(" again"),
            ),
            _ => (
                "migrate",
                "run `walpost init` as the role that owns its tables".into(),
            ),
        };
        return Err(unless_denied(
            error,
            &format!("{doing} schema walpost"),
            || fix,
        ));
    }
    // The `init` of a consumer also migrates for the publishers of its database.
    sequence::provide(client, None).await?;
    let version = schema_version::VERSION;
    Ok(Some(match from {
        0 => format!("created schema walpost, version {version}"),
        _ => format!(
            "migrated schema walpost from {} to version {version}",
            schema_version::name(from)
        ),
    }))
}

/// Repeats the migration until it gets its locks, or until `timeout` has passed.
async fn migrate(
    client: &Client,
    migration: &str,
    timeout: Duration,
) -> Result<(), tokio_postgres::Error> {
    let deadline = Instant::now() + timeout;
    let wait = MIGRATION_LOCK_WAIT.min(timeout).as_millis().max(1);
    let attempt = format!("SET LOCAL lock_timeout = {wait}; {migration}");
    let mut is_logged = false;
    while let Err(error) = client.batch_execute(&attempt).await {
        // The connection is left in the failed transaction.
        let _ = client.batch_execute("ROLLBACK").await;
        if !is_lock_conflict(&error) || Instant::now() >= deadline {
            return Err(error);
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::info!(
                "the migration waits for other sessions that hold a table of schema walpost, such as a pg_dump"
            );
        }
        sleep(MIGRATION_LOCK_WAIT).await;
    }
    Ok(())
}

/// Running publishers and consumers lock the tables in another order, so a deadlock is as transient as a timeout.
fn is_lock_conflict(error: &tokio_postgres::Error) -> bool {
    matches!(
        error.code(),
        Some(&SqlState::LOCK_NOT_AVAILABLE | &SqlState::T_R_DEADLOCK_DETECTED)
    )
}

/// Returns the version of schema `walpost`; `None` if none is recorded.
pub async fn installed_version(client: &Client) -> anyhow::Result<Option<i32>> {
    let exists = "SELECT pg_catalog.to_regclass('walpost.meta') IS NOT NULL";
    let row = client.query_typed_one(exists, &[]).await.map_err(explain)?;
    if !row.try_get::<_, bool>(0)? {
        return Ok(None);
    }
    let rows = client.query_typed(&schema_version::version(), &[]).await;
    let row = rows.map_err(explain)?.pop();
    Ok(row.map(|row| row.try_get(0)).transpose()?)
}

/// Returns the slots whose open dead letters `group` must not take: those that have a row in
/// `walpost.slot`, and former ones of other groups.
pub async fn slots_in_use(client: &Client, group: &str) -> anyhow::Result<Vec<String>> {
    let text = format!(
        "SELECT slot FROM walpost.slot UNION SELECT slot FROM walpost.dead_letter WHERE {OPEN} AND coalesce(former_group, '') <> {}",
        literal(group)
    );
    let rows = client.query_typed(&text, &[]).await.map_err(explain)?;
    rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
}
