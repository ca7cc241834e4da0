//! What the database must have before a consumer begins: its tables, its function, and no stored stop.

use tokio_postgres::{Client, error::SqlState, types::Type};

use crate::{
    base::{error::Exit, fix::Fix},
    consume::{
        consumer::{Consumer, Handler},
        source::rabbitmq,
        worker::guard,
    },
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote::table},
        slot::schema_version,
    },
    stop,
};

/// The schema is ours, the guard has not stopped the consumer, and the function is one that can be called.
pub async fn check(client: &Client, info: &ConnInfo, consumer: &Consumer) -> anyhow::Result<()> {
    let database = &info.database;
    let version = match client.query_typed(&schema_version::version(), &[]).await {
        Ok(rows) => rows.first().map(|row| row.try_get(0)).transpose()?,
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => None,
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            let why = format!("database {database} has no schema walpost that this role can read");
            return Err(stop!(Exit::Slot, "{why}")
                .with_fix(": ", "`walpost check` prints the grants")
                .into());
        }
        Err(error) => return Err(explain(error)),
    };
    let Some(version) = version else {
        return Err(
            stop!(Exit::Slot, "database {database} has no schema walpost")
                .with_fix(": ", Fix::init())
                .into(),
        );
    };
    schema_version::check(version, database)?;
    let text = "SELECT pg_catalog.getdatabaseencoding()";
    let row = client.query_typed_one(text, &[]).await.map_err(explain)?;
    let encoding: String = row.try_get(0)?;
    if encoding != "UTF8" {
        return Err(stop!(
            Exit::Usage,
            "database {database} has encoding {encoding}, and events may have any character"
        )
        .with_fix(": ", "walpost consume needs UTF8")
        .into());
    }
    match consumer.queue {
        Some(_) => rabbitmq::check_name(client, consumer).await?,
        None => check_name(client, consumer).await?,
    }
    guard::check(client, consumer).await?;
    let Handler::Sql { function, .. } = &consumer.handler else {
        return Ok(());
    };
    let text = "SELECT (SELECT p.prorettype = 'pg_catalog.void'::pg_catalog.regtype
        FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace
        WHERE n.nspname = $1 AND p.proname = $2 AND p.prokind = 'f' AND p.pronargs = 1
          AND p.proargtypes[0] = 'walpost.event'::pg_catalog.regtype)";
    let values = [
        (&function.schema as _, Type::TEXT),
        (&function.name as _, Type::TEXT),
    ];
    let row = client.query_typed_one(text, &values).await;
    let row = row.map_err(explain)?;
    let name = table(function);
    match row.try_get(0)? {
        Some(true) => Ok(()),
        Some(false) => Err(stop!(
            Exit::Usage,
            "function {name}(walpost.event) returns a value, which nobody would read"
        )
        .with_fix(": ", "let it return void")
        .into()),
        None => Err(stop!(
            Exit::Usage,
            "there is no function {name}(walpost.event) in database {database}"
        )
        .with_fix(
            ": ",
            "create it, returning void, or change consumer.function",
        )
        .into()),
    }
}

/// Fails if the topic was moved between `topic` and `topics` or `topic_pattern`. Under its new name
/// it would have an empty inbox, so its events would be applied again.
async fn check_name(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let (name, topic) = (&consumer.name, &consumer.topic);
    let (other, fix) = if *name == consumer.configured_name {
        (
            consumer.name_with(topic),
            format!("move it from `topic` to `topics = [\"{topic}\"]`"),
        )
    } else {
        (
            consumer.configured_name.clone(),
            format!("keep `topic = \"{topic}\"`, and add only the other topics to `topics`"),
        )
    };
    let text = "SELECT FROM walpost.consumer_position WHERE consumer = $1 AND topic = $2 LIMIT 1";
    let values = [(&other as _, Type::TEXT), (topic as _, Type::TEXT)];
    if client
        .query_typed(text, &values)
        .await
        .map_err(explain)?
        .is_empty()
    {
        return Ok(());
    }
    Err(stop!(
        Exit::Usage,
        "topic {topic} was read under the name {other}, and as {name} its events would be applied \
         again"
    )
    .with_fix(": ", &fix)
    .into())
}
