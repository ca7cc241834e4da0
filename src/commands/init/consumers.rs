//! `walpost init` of a database that only has consumers: the schema, and nothing that replication needs.

use serde_json::json;
use tokio::time::Instant;

use crate::{
    cli,
    commands::output::Out,
    config::Config,
    env::Env,
    error::Exit,
    postgres::{
        admin::install::{Place, make_schema},
        client::{
            conninfo::ConnInfo,
            error::explain,
            quote::{ident, table},
            sql,
        },
        slot::{lock, schema_version},
    },
    stop,
};

pub async fn init(config: &Config, env: &Env, options: &cli::Init) -> anyhow::Result<Exit> {
    let of_publishers = [
        ("--create-table", options.create_table),
        ("--accept-publication", options.accept_publication),
        ("--include-existing", options.include_existing),
        ("--failover", options.failover),
        ("--from-slot", options.from_slot.is_some()),
    ];
    if let Some((flag, _)) = of_publishers.iter().find(|(_, is_set)| *is_set) {
        return Err(stop!(
            Exit::Usage,
            "{flag} is for a table that is published, and the configuration has no `[[outbox]]`"
        )
        .into());
    }
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(options.json);
    let role = ident(&info.user);
    if options.print_sql {
        out.print_line(&script(&role, &ident(&info.database), options.print_as))?;
        return Ok(Exit::Done);
    }
    let client = sql::connect(&info, "walpost:init").await?;
    let lock_timeout = format!("SET lock_timeout = {}", options.timeout.as_millis());
    client.batch_execute(&lock_timeout).await.map_err(explain)?;
    lock::take_for_setup(&client, Instant::now() + options.timeout, "--timeout").await?;
    let there = "SELECT pg_catalog.to_regclass('walpost.meta') IS NOT NULL";
    let row = client.query_typed_one(there, &[]).await.map_err(explain)?;
    let version = match row.try_get(0)? {
        true => {
            let row = client
                .query_typed_one(&schema_version::version(), &[])
                .await;
            Some(row.map_err(explain)?.try_get(0)?)
        }
        false => None,
    };
    let place = Place {
        role: &info.user,
        database: &info.database,
    };
    let made = make_schema(&client, version, &place).await?;
    match &made {
        Some(made) => out.print_line(made)?,
        None => out.print_line("schema walpost is ready; nothing was changed")?,
    }
    for consumer in &config.consumer {
        let Some(function) = &consumer.function else {
            continue;
        };
        let (schema, function) = (ident(&function.schema), table(function));
        out.print_line(&format!(
            "consumer {}: the owner of {function}(walpost.event) needs `GRANT USAGE ON SCHEMA walpost`, and role {role} `GRANT USAGE ON SCHEMA {schema}`",
            consumer.name
        ))?;
    }
    out.object(&json!({ "changed": made.is_some() }))?;
    Ok(Exit::Done)
}

fn script(role: &str, database: &str, print_as: Option<cli::Who>) -> String {
    let dba = format!(
        "CREATE ROLE {role} LOGIN;   -- then, in psql: \\password {role}\nGRANT {role} TO CURRENT_USER;   -- the next statement needs it, unless you are a superuser\nCREATE SCHEMA walpost AUTHORIZATION {role};"
    );
    let tables = format!(
        "-- The schema's tables and functions, run by the role of walpost.\nSET ROLE {role};\n{}\nRESET ROLE;",
        schema_version::migration(schema_version::MIGRATIONS, 0, true)
    );
    match print_as {
        Some(cli::Who::Walpost) => tables,
        Some(cli::Who::Owner) => format!("GRANT CONNECT ON DATABASE {database} TO {role};"),
        Some(cli::Who::Dba) | None => dba,
    }
}
