//! What the database must have before a consumer begins: the current schema `walpost`, encoding UTF8,
//! no conflicting use of its name, no stop stored by `dead_letters.guard`, and its function or table. Each start and
//! `walpost check` verify this.

use tokio_postgres::{Client, error::SqlState};

use crate::{
    base::{error::Exit, fix::Fix, table_name::TableName},
    consume::{
        consumer::{Consumer, TableTarget, Target},
        source::rabbitmq,
        store::{
            halt,
            statement::{Statement, statement},
            table::{
                layout::{TableDefinition, TableLayout},
                missing,
            },
        },
    },
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote::table},
        schema_version,
    },
    stop,
};

pub async fn check(client: &Client, info: &ConnInfo, consumer: &Consumer) -> anyhow::Result<()> {
    check_schema(client, &info.database).await?;
    check_encoding(client, &info.database).await?;
    match consumer.queue {
        Some(_) => check_queue_name(client, consumer).await?,
        None => check_topic_name(client, consumer).await?,
    }
    halt::check(client, &consumer.name).await?;
    check_handler_kind(client, consumer).await?;
    match &consumer.target {
        Target::Function(function) => check_function(client, &info.database, function).await,
        Target::Table(target) => check_table(client, target).await,
        Target::Service => Ok(()),
    }
}

/// Fails for a table without `consumer.columns`. Only a start calls this, because `walpost check` proposes them.
pub fn require_columns(consumer: &Consumer) -> anyhow::Result<()> {
    if matches!(&consumer.target, Target::Table(target) if target.columns.is_empty()) {
        let why = format!("consumer {} has no `columns`", consumer.configured_name);
        return fail(Exit::Usage, &why, "`walpost check` proposes them");
    }
    Ok(())
}

/// Fails if the handler has changed to or from `table`. The inbox and the versions of one mean nothing to the other.
pub async fn check_handler_kind(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let name = &consumer.name;
    let row = statement!("check/handler_kind", name)
        .query_one(client)
        .await?;
    let is_table = matches!(consumer.target, Target::Table(_));
    let why = match (row.try_get("writes_table")?, is_table) {
        (true, false) => "has run with handler \"table\", so its inbox lacks the applied events",
        (false, true) if row.try_get("has_started")? => {
            "has run with another handler, so its table may lack earlier events"
        }
        _ => return Ok(()),
    };
    fail(
        Exit::Usage,
        &format!("consumer {name} {why}"),
        "give it a new name, or change its handler back",
    )
}

/// The error for a missing table is transient, so a start waits for the migration that creates it.
async fn check_table(client: &Client, target: &TableTarget) -> anyhow::Result<()> {
    let definition = TableDefinition::read(client, &target.name).await?;
    match TableLayout::new(target, definition.ok_or_else(|| missing(target))?) {
        Err(misfit) if !target.columns.is_empty() => fail(Exit::Usage, &misfit.why, misfit.fix),
        _ => Ok(()),
    }
}

fn fail(exit: Exit, why: &str, fix: impl Into<Fix>) -> anyhow::Result<()> {
    Err(stop!(exit, "{why}").with_fix(": ", fix).into())
}

/// Fails if schema `walpost` is missing, unreadable or of another version. A consumer has no slot, but
/// shares `Exit::Slot` (4) with the publisher: it means that an operator must act on the database.
pub async fn check_schema(client: &Client, database: &str) -> anyhow::Result<()> {
    let why = format!("database {database} has no schema walpost");
    // `version()` is the SQL that reads the schema's version. `schema_version::check` below fails unless this
    // program can work with it.
    let row = match client.query_typed(&schema_version::version(), &[]).await {
        Ok(rows) => rows.into_iter().next(),
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => None,
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            let why = format!("{why} that this role can read");
            return fail(Exit::Slot, &why, "`walpost check` prints the grants");
        }
        Err(error) => return Err(explain(error)),
    };
    match row {
        Some(row) => Ok(schema_version::check(row.try_get(0)?, database)?),
        None => fail(Exit::Slot, &why, Fix::init()),
    }
}

async fn check_encoding(client: &Client, database: &str) -> anyhow::Result<()> {
    let read = Statement::command("SELECT pg_catalog.getdatabaseencoding() AS encoding");
    let encoding: String = read.query_one(client).await?.try_get("encoding")?;
    if encoding == "UTF8" {
        return Ok(());
    }
    let why =
        format!("database {database} has encoding {encoding}, and events may have any character");
    fail(Exit::Usage, &why, "walpost consume needs UTF8")
}

async fn check_function(client: &Client, database: &str, name: &TableName) -> anyhow::Result<()> {
    let read = statement!("check/function", name.schema, name.name);
    let function = format!("function {}(walpost.event)", table(name));
    // The column is NULL if the function does not exist.
    let (why, fix) = match read.query_one(client).await?.try_get("returns_void")? {
        Some(true) => return Ok(()),
        Some(false) => (
            format!("{function} returns a value, which nobody would read"),
            "let it return void",
        ),
        None => (
            format!("there is no {function} in database {database}"),
            "create it, returning void, or change consumer.function",
        ),
    };
    fail(Exit::Usage, &why, fix)
}

/// Fails if the topic was moved between `topic` and `topics` or `topic_pattern`. That changes the
/// consumer's name between `NAME` and `NAME:TOPIC`, so it would begin with an empty inbox.
async fn check_topic_name(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let Consumer { name, topic, .. } = consumer;
    // `other` is the name that this topic would have under the other kind of setting.
    let (other, fix) = if *name == consumer.configured_name {
        let fix = format!("move it from `topic` to `topics = [\"{topic}\"]`");
        (consumer.name_with(topic), fix)
    } else {
        let fix = format!("keep `topic = \"{topic}\"`, and add only the other topics to `topics`");
        (consumer.configured_name.clone(), fix)
    };
    let read = statement!("check/has_read_topic", other, topic);
    if read.query(client).await?.is_empty() {
        return Ok(());
    }
    let why = format!(
        "topic {topic} was read under the name {other}, and as {name} its events would be applied again"
    );
    fail(Exit::Usage, &why, &fix)
}

/// Fails if the consumer's name belongs to a topic or to another queue. Only one of them would be read.
async fn check_queue_name(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let Consumer { name, topic, .. } = consumer;
    // A queue's position has the constant `TOPIC_ID` where a topic's has its id from Kafka.
    let read = statement!("check/other_source", name, topic, rabbitmq::TOPIC_ID);
    let Some(row) = read.query(client).await?.pop() else {
        return Ok(());
    };
    let other: &str = row.try_get("source")?;
    let why = format!("consumer {name} belongs to {other}");
    let fix = format!("give the one of queue {topic} another name");
    fail(Exit::Usage, &why, &fix)
}
