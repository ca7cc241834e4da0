//! The part of `walpost check` for a consumer's RabbitMQ queue: it may be read, is durable, keeps the order,
//! and drops no message. The check takes no message, because returning one counts as a delivery.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};

use crate::{
    base::{finding::Findings, problem::Problem},
    consume::{
        consumer::{Consumer, QueueSettings},
        source::rabbitmq::{
            IS_STREAM, QUEUES_AT_ONCE, QueueArguments, QueueDepth, STORE_AFTER_RETURNS, arguments,
            depth, is_stream,
        },
        store::queue_gap::QueueDeleted,
    },
};

const CREATE: &str = "create the queue as `walpost docs consume-rabbitmq` shows; the arguments of an existing queue cannot change";

/// Checks the queues of these consumers side by side. Returns the findings by the consumers' names.
pub async fn check_all(consumers: Vec<&Consumer>) -> BTreeMap<String, Findings> {
    let checks: Vec<_> = consumers.into_iter().map(findings_of).collect();
    let checks = stream::iter(checks).buffered(QUEUES_AT_ONCE);
    checks.collect().await
}

async fn findings_of(consumer: &Consumer) -> (String, Findings) {
    let mut findings = Findings::default();
    if let Some(queue) = &consumer.queue {
        check(&consumer.name, queue, &mut findings).await;
    }
    (consumer.name.clone(), findings)
}

/// `name` is that of the consumer.
async fn check(name: &str, queue: &QueueSettings, findings: &mut Findings) {
    let what = format!("consumer {name}: queue {}", queue.name);
    let found = depth(queue).await.map_err(problem);
    // The depth is `None` if the login may not count the messages.
    let passed = |depth: &Option<QueueDepth>| match depth {
        Some(depth) => format!("{what} has {} messages ready", depth.ready),
        None => format!("{what}: RabbitMQ accepts the login"),
    };
    // `judge` adds a failure and returns `None` for an error. Otherwise it adds a pass and returns the
    // value.
    let Some(depth) = findings.judge("consumer.queue", name, found, passed) else {
        return;
    };
    // This probe subscribes in a way that RabbitMQ refuses. It fails if the login may not read the queue.
    let probed = is_stream(queue).await.map_err(problem);
    let may_read = |_: &bool| format!("{what} may be read");
    match findings.judge("consumer.queue_read", name, probed, may_read) {
        None => return,
        Some(true) => {
            let message = format!("{what} {IS_STREAM}");
            return findings.fail("consumer.queue_type", name, message, CREATE);
        }
        Some(false) => {}
    }
    if let Some(consumers @ 2..) = depth.map(|depth| depth.consumers) {
        let message = format!(
            "{what} has {consumers} consumers, and walpost subscribes once: the messages that the others get do not reach this database"
        );
        let fix = "give each service a queue of its own";
        findings.warn("consumer.queue_shared", name, message, fix);
    }
    // This returns the queue's declared arguments, with `durable` and `auto_delete`, as text. It needs the
    // permission `configure`, which a consumer can do without, so an error is only a warning.
    match arguments(queue).await {
        Ok(arguments) => check_arguments(name, &what, &arguments, findings),
        Err(error) => {
            let message =
                format!("{what}: cannot tell whether it has a single active consumer: {error:#}");
            let fix =
                "look for x-single-active-consumer in `rabbitmqctl list_queues name arguments`";
            findings.warn("consumer.queue_order", name, message, fix);
        }
    }
}

fn check_arguments(name: &str, what: &str, arguments: &QueueArguments, findings: &mut Findings) {
    let has = |key: &str, value: &str| arguments.get(key).is_some_and(|found| found == value);
    if has("x-queue-type", "stream") {
        let message = format!("{what} {IS_STREAM}");
        return findings.fail("consumer.queue_type", name, message, CREATE);
    }
    if has("x-single-active-consumer", "true") {
        let message = format!("{what} has a single active consumer");
        findings.pass("consumer.queue_order", name, message);
    } else {
        let message = format!(
            "{what} lacks x-single-active-consumer: after a crash or a lost connection, later events of a key can be applied before earlier ones"
        );
        findings.warn("consumer.queue_order", name, message, CREATE);
    }
    if !has("durable", "true") || has("auto_delete", "true") {
        let message =
            format!("{what} is transient or auto-delete: a restart removes it with its messages");
        findings.warn("consumer.queue_type", name, message, CREATE);
    }
    let limit = arguments
        .get("x-delivery-limit")
        .and_then(|text| text.parse::<i64>().ok());
    let fix = "switch the limit off, as walpost has dead letters of its own: `walpost docs consume-rabbitmq` shows the argument and a policy. \
               Not needed if a policy does that already";
    let message = match limit {
        // A negative limit means none, and only a quorum queue has one by default.
        Some(..0) => return,
        None if !has("x-queue-type", "quorum") => return,
        // walpost saves a message as a dead letter after `STORE_AFTER_RETURNS` returns, and needs a margin.
        Some(limit) if limit < 2 * STORE_AFTER_RETURNS => format!(
            "{what} has x-delivery-limit = {limit}: a few restarts during an outage can make RabbitMQ drop messages"
        ),
        _ => format!(
            "{what} lacks x-delivery-limit = -1: RabbitMQ 4 drops a message that is returned too often, and walpost stops reading before that"
        ),
    };
    findings.warn("consumer.queue_limit", name, message, fix);
}

/// Returns an error's cause and advice. `QueueDeleted` wraps them, so they are taken out.
fn problem(error: anyhow::Error) -> Problem {
    match error.downcast() {
        Ok(QueueDeleted(problem)) => problem,
        Err(error) => Problem::of(&error),
    }
}
