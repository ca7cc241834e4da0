//! Finds the arguments of a queue without the management API.
//!
//! AMQP has no request for them. But a declaration with other arguments is refused, with the name
//! and the value of the first that differs, and one with equal arguments changes nothing.

use anyhow::{Context as _, bail};
use lapin::{
    Connection,
    options::QueueDeclareOptions,
    types::{AMQPValue, FieldTable, ShortString},
};

use super::{ACCESS_REFUSED, await_reply, count_messages, open};
use crate::{
    consume::{consumer::QueueSettings, source::rabbitmq::QueueArguments},
    sink::rabbitmq::connect::{describe, reply_code},
};

/// Each declaration corrects one argument, and the broker compares fewer arguments than this.
const MOST_ATTEMPTS: usize = 20;

/// The first guess, as the manual recommends it: each refusal is a line in the broker's log.
const USUAL: [(&str, &str); 4] = [
    ("durable", "true"),
    ("auto_delete", "false"),
    ("x-queue-type", "quorum"),
    ("x-single-active-consumer", "true"),
];

const NOT_ALLOWED: &str = "this user lacks the permission `configure` on it";

pub async fn arguments(queue: &QueueSettings) -> anyhow::Result<QueueArguments> {
    let client = open(queue, "walpost:check", 0).await?;
    let found = find(client.connection(), queue).await;
    client.close().await;
    found
}

async fn find(connection: &Connection, queue: &QueueSettings) -> anyhow::Result<QueueArguments> {
    // A declaration would create a queue that is missing, so count its messages first, which fails then. The count
    // is `None` if the user may not access the queue.
    await_reply(queue, count_messages(connection, queue))
        .await?
        .context(NOT_ALLOWED)?;
    let mut guess = QueueArguments::from(USUAL.map(|(name, value)| (name.into(), value.into())));
    for _ in 0..MOST_ATTEMPTS {
        let Some(refusal) = await_reply(queue, declare(connection, queue, &guess)).await? else {
            return Ok(guess);
        };
        if reply_code(&refusal) == Some(ACCESS_REFUSED) {
            bail!(NOT_ALLOWED);
        }
        let text = describe(&refusal);
        match difference(&text) {
            Some((name, Some(value))) => guess.insert(name.into(), value.into()),
            Some((name, None)) => guess.remove(name),
            None => bail!("{text}"),
        };
    }
    bail!("RabbitMQ refuses each declaration of it")
}

/// Declares the queue with the guessed arguments. Returns the broker's refusal, or `None` if they match.
async fn declare(
    connection: &Connection,
    queue: &QueueSettings,
    guess: &QueueArguments,
) -> lapin::Result<Option<lapin::Error>> {
    let is_set = |name: &str| guess.get(name).is_some_and(|value| value == "true");
    let options = QueueDeclareOptions {
        durable: is_set("durable"),
        auto_delete: is_set("auto_delete"),
        ..QueueDeclareOptions::default()
    };
    let mut table = FieldTable::default();
    for (name, text) in guess.iter().filter(|(name, _)| name.starts_with("x-")) {
        let value = (text.parse().ok().map(AMQPValue::Boolean))
            .or_else(|| text.parse().ok().map(AMQPValue::LongLongInt))
            .unwrap_or_else(|| AMQPValue::LongString(text.as_str().into()));
        // The name fits in a short string, because it comes from a reply text, which is one itself.
        table.insert(ShortString::from(name.as_str()), value);
    }
    let channel = connection.create_channel().await?;
    let declared = channel.queue_declare(queue.name.as_str().into(), options, table);
    Ok(declared.await.err())
}

/// Returns the argument that differs, with its value or `None` if the queue lacks it. The refusal reads
/// `inequivalent arg 'NAME' for queue …: received … but current is the value 'VALUE' …`.
fn difference(refusal: &str) -> Option<(&str, Option<&str>)> {
    let (_, rest) = refusal.split_once("inequivalent arg '")?;
    let (name, rest) = rest.split_once('\'')?;
    let (_, current) = rest.rsplit_once(" but current is ")?;
    if current.starts_with("none") {
        return Some((name, None));
    }
    let (_, quoted) = current.split_once('\'')?;
    Some((name, Some(quoted.split_once('\'')?.0)))
}
