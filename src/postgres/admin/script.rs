//! The set-up as a script for psql, which `walpost init --print-sql` prints.

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::types::Type;

use crate::{
    base::{command_line, error::Stop},
    config::{Config, Delayed, mappings},
    core::record::mapping::{Mapping, Preset},
    postgres::{
        admin::{install::outbox_sql, repeatable},
        client::{
            conninfo::ConnInfo,
            quote::{ident, literal, table},
            sql,
        },
        outbox::delayed,
        schema_version,
        slot::{
            condition,
            facts::{Names, SlotFacts, can_decode},
            generated, query,
        },
    },
};

/// The script is also printed without a server, so a silent one must not delay it.
const ASKED_WITHIN: Duration = Duration::from_secs(3);

/// The role that has the rights for a part of the script.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Runner {
    Dba,
    Owner,
    Walpost,
    /// An application's migration, which creates schema `walpost` alone.
    Migration,
}

pub struct Options {
    /// Prints only the part of this role. Otherwise it prints all that `walpost init` cannot do.
    pub runner: Option<Runner>,
    pub create_table: bool,
    pub include_existing: bool,
}

/// What the script needs to know of the server; empty where there is no connection yet.
#[derive(Default)]
struct Server {
    /// Set only if it allows no logical decoding.
    wal_level: Option<String>,
    /// Of the outbox tables that are there.
    owners: Vec<String>,
    /// Read only to judge conditions, and where the server can publish generated columns.
    facts: Option<SlotFacts>,
}

async fn query_server(names: &Names, conninfo: &ConnInfo) -> Server {
    let text = "SELECT pg_catalog.current_setting('wal_level'), (SELECT pg_catalog.array_agg(DISTINCT pg_catalog.pg_get_userbyid(c.relowner)::text)
        FROM ROWS FROM (pg_catalog.unnest($1), pg_catalog.unnest($2)) AS w (schema, name)
          JOIN pg_catalog.pg_namespace n ON n.nspname = w.schema
          JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = w.name),
        pg_catalog.current_setting('server_version_num')::int";
    let (schemas, tables) = names.schemas_and_tables();
    let asked = async {
        let client = sql::connect(conninfo, "walpost:init").await.ok()?;
        let values = [
            (&schemas as _, Type::TEXT_ARRAY),
            (&tables as _, Type::TEXT_ARRAY),
        ];
        let row = client.query_typed_one(text, &values).await.ok()?;
        let level: String = row.try_get(0).ok()?;
        let version_num = row.try_get(2).ok()?;
        let has_condition = names.tables.iter().any(|one| one.condition.is_some());
        let facts = if has_condition || version_num >= generated::FIRST_VERSION {
            query::facts(&client, names).await.ok()
        } else {
            None
        };
        Some(Server {
            facts,
            wal_level: (!can_decode(&level, version_num)).then_some(level),
            owners: row.try_get::<_, Option<_>>(1).ok()?.unwrap_or_default(),
        })
    };
    timeout(ASKED_WITHIN, asked)
        .await
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// A script for psql, in the order that matters: a slot knows only publications that were there
/// when it was made. `walpost init` afterwards takes over what the script made, and makes the rest: the
/// part of role walpost is printed only where it is asked for.
pub async fn for_publisher(
    config: &Config,
    names: &Names,
    conninfo: &ConnInfo,
    options: &Options,
) -> Result<String, Stop> {
    if options.runner == Some(Runner::Migration) {
        return Ok(repeatable::schema(&conninfo.user));
    }
    let server = query_server(names, conninfo).await;
    if let Some(facts) = &server.facts {
        for (outbox, found) in names.tables.iter().zip(&facts.tables) {
            condition::possible(facts, outbox, found)?;
        }
    }
    let mut schemas: Vec<_> = names
        .tables
        .iter()
        .map(|outbox| ident(&outbox.table.schema))
        .collect();
    schemas.sort();
    schemas.dedup();
    let owners: Vec<_> = server.owners.iter().map(|owner| ident(owner)).collect();
    let owners = match owners.is_empty() {
        true => "table_owner".to_owned(),
        false => owners.join(", "),
    };
    let roles = format!(
        include_str!("../../../sql/templates/roles.sql"),
        owner = owners,
        role = ident(&conninfo.user),
        database = ident(&conninfo.database),
        table = names.listed()
    );
    let mut parts = vec![(
        Runner::Dba,
        format!("-- Role and schema.\n{}", roles.trim_end()),
    )];
    if let Some(level) = &server.wal_level {
        let text = format!(
            "-- wal_level is {level}. After this statement, restart the server:\nALTER SYSTEM SET wal_level = 'logical';"
        );
        parts.push((Runner::Dba, text));
    }
    for mapping in mappings(config)?.iter().filter(|_| options.create_table) {
        let statements = outbox_sql(mapping, None)?;
        parts.push((
            Runner::Owner,
            repeatable::new_table(&mapping.table, &statements),
        ));
    }
    let grants = format!(
        include_str!("../../../sql/templates/table-grants.sql"),
        role = ident(&conninfo.user),
        schema = schemas.join(", "),
        table = names.listed()
    );
    let mut grants = grants.trim_end().to_owned();
    for mapping in mappings(config)?.iter() {
        grants += &format!("\n{}", application_grants(mapping));
    }
    for one in config.outbox.iter().filter_map(Delayed::of) {
        let text = format!(
            "-- The table of delayed events, unless it exists. The application needs SELECT, INSERT, UPDATE and DELETE on it.\n{}",
            delayed::create_sql(&one),
        );
        parts.push((Runner::Owner, text));
        grants += "\n  -- To move delayed events. The triggers of both tables then run with the rights of this role:\n  ";
        grants += &delayed::grants_sql(&one, &conninfo.user).join("\n  ");
    }
    let grants = repeatable::grants(&conninfo.user, &format!("\n{grants}"));
    parts.push((Runner::Owner, format!("-- Rights.\n{grants}")));
    parts.push((
        Runner::Owner,
        format!(
            "-- The publication, run by the table's owner, who needs CREATE on the database.\n{}",
            repeatable::publication(names, server.facts.as_ref())
        ),
    ));
    parts.push((Runner::Walpost, schema(&ident(&conninfo.user))));
    parts.push((
        Runner::Walpost,
        include_str!("../../../sql/templates/operators.sql")
            .trim_end()
            .to_owned(),
    ));
    // On older servers the parameter does not exist.
    let failover = match names.failover {
        true => ", failover => true",
        false => "",
    };
    parts.push((
        Runner::Walpost,
        format!(
            "-- The slot, after the publication, run by the role of walpost; waits for open transactions.\nSELECT \
             pg_catalog.pg_create_logical_replication_slot({}, 'pgoutput'{failover});",
            literal(&names.slot)
        ),
    ));
    let init = command_line::walpost(match options.include_existing {
        true => "init --include-existing",
        false => "init",
    });
    parts.push((
        Runner::Walpost,
        format!("-- Last, in a shell, to record these objects: {init}"),
    ));
    let wanted = |(runner, text)| match options.runner {
        Some(only) => (only == runner).then_some(text),
        None => (runner != Runner::Walpost).then_some(text),
    };
    let mut parts: Vec<String> = parts.into_iter().filter_map(wanted).collect();
    if options.runner.is_none() {
        parts.push(format!(
            "-- Then, as the role that runs walpost: `{init}` creates its tables and the slot (plugin pgoutput). `--as walpost` prints that SQL."
        ));
    }
    Ok(parts.join("\n\n"))
}

/// Returns the grants for the role that writes events. They are comments, because the configuration does not name that role.
fn application_grants(mapping: &Mapping) -> String {
    let key = match mapping.preset {
        Preset::Walpost => "seq",
        Preset::Debezium => "id",
    };
    let text = format!(
        include_str!("../../../sql/templates/application-grants.sql"),
        key = key,
        schema = ident(&mapping.table.schema),
        table = table(&mapping.table)
    );
    text.trim_end().to_owned()
}

/// Returns the script for a database that only has consumers, which needs no replication.
pub fn for_consumers(conninfo: &ConnInfo, runner: Option<Runner>) -> String {
    let role = ident(&conninfo.user);
    match runner {
        Some(Runner::Walpost) => schema(&role),
        Some(Runner::Owner) => repeatable::grants(&conninfo.user, ""),
        Some(Runner::Migration) => repeatable::schema(&conninfo.user),
        Some(Runner::Dba) | None => format!(
            "CREATE ROLE {role} LOGIN;   -- then, in psql: \\password {role}\nGRANT {role} TO CURRENT_USER;   -- the next statement needs it, unless you are a superuser\nCREATE SCHEMA walpost AUTHORIZATION {role};"
        ),
    }
}

/// The role that creates the tables owns them, and the publisher must write to them.
fn schema(role: &str) -> String {
    format!(
        "-- The schema's tables and functions, run by the role of walpost.\nSET ROLE {role};\n{}\nRESET ROLE;",
        schema_version::migration(schema_version::MIGRATIONS, 0, true)
    )
}
