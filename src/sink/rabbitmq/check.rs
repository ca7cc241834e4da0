//! RabbitMQ's part of `walpost check`: the login at each host, and the route of each topic.
//!
//! AMQP cannot ask for a permission, so a message is published in a transaction that is rolled
//! back; it reaches no queue. Nor can it ask for a binding: only a running publisher shows one missing.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use anyhow::{anyhow, bail};
use futures_util::{StreamExt, future::join_all};
use lapin::{
    BasicProperties, Channel, Connection,
    options::{BasicPublishOptions, QueueDeclareOptions},
    types::FieldTable,
};
use tokio::time::timeout;

use super::{
    connect::{Client, connect, connect_to, describe, reply_code},
    profile::section,
    tools::Tools,
};
use crate::{
    base::{
        finding::{Findings, Then},
        fix::{Fix, FixId},
    },
    config::{Config, RabbitMq},
    core::sink::{
        ClosureKind,
        rabbitmq::{
            Routing,
            outcome::{ACCESS_REFUSED, NOT_FOUND, refuses_routing_key},
            routing::SHORT_STRING,
        },
    },
    sink::{ClosedDestination, sample::Sample},
};

const CONNECTION_NAME: &str = "walpost:check";

/// The limit for the questions on one channel.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// So many routes are tried one by one. For more, a second login costs fewer round trips.
const FEW_ROUTES: usize = 4;

/// Logs in at each host, and returns the first connection.
pub async fn check_connection(config: &RabbitMq, findings: &mut Findings) -> Option<Client> {
    let hosts = &config.url.hosts;
    let attempts = (0..hosts.len()).map(|index| connect_to(config, CONNECTION_NAME, index));
    let attempts = join_all(attempts).await;
    let is_reachable = attempts.iter().any(Result::is_ok);
    let mut first = None;
    for (host, attempt) in hosts.iter().map(ToString::to_string).zip(attempts) {
        match attempt {
            Ok(client) => {
                let message = format!("broker {host}: connected to vhost {}", config.vhost());
                findings.pass("rabbitmq.connect", &host, message);
                match first {
                    None => first = Some(client),
                    Some(_) => client.close().await,
                }
            }
            Err(error) => {
                let message = format!("broker {host}: no connection: {error}");
                let fix = if error.is_refused {
                    "correct `[rabbitmq]` as the message says"
                } else {
                    "correct `rabbitmq.url`, start the broker, or open the network to it"
                };
                if is_reachable {
                    findings.warn("rabbitmq.connect", &host, message, fix);
                } else {
                    findings.fail("rabbitmq.connect", &host, message, fix);
                }
            }
        }
    }
    first
}

pub(super) async fn check(config: &Config, sample: &Sample, findings: &mut Findings) {
    let rabbitmq = section(config);
    let routing = rabbitmq.routing().expect("`Config::check` has parsed it");
    let Some(client) = check_connection(rabbitmq, findings).await else {
        return;
    };
    let routes = Routes {
        config: rabbitmq,
        connection: client.connection(),
        tools: Tools::new(rabbitmq, routing.clone()),
        routing,
    };
    if let Err(reason) = routes.check(config, sample, findings).await {
        let (host, is_blocked) = (client.host(), client.connection().status().blocked());
        if is_blocked {
            let message =
                format!("broker {host}: it blocks publishers because of a resource alarm");
            let fix =
                "free memory or disk space on the node that `rabbitmq-diagnostics alarms` names";
            findings.fail("rabbitmq.alarm", host, message, fix);
        } else {
            let message = format!("broker {host}: the routes could not be checked: {reason:#}");
            findings.fail(
                "rabbitmq.connect",
                host,
                message,
                "run `walpost check` again",
            );
        }
    }
    client.close().await;
}

/// Returns those of the topics whose exchange or queue is missing, or whose exchange the user may not write to.
pub(super) async fn closed_destinations(
    config: &RabbitMq,
    topics: Vec<String>,
) -> anyhow::Result<BTreeMap<String, ClosedDestination>> {
    let routing = config.routing().map_err(|problem| anyhow!("{problem}"))?;
    if routing.exchange.varies() {
        bail!("rabbitmq.exchange depends on each event");
    }
    let client = connect(config, CONNECTION_NAME, 0).await;
    let client = client.map_err(|error| anyhow!("brokers {}: {error}", config.address()))?;
    let routes = Routes {
        config,
        connection: client.connection(),
        tools: Tools::new(config, routing.clone()),
        routing,
    };
    let mut closed = BTreeMap::new();
    let names: Vec<_> = topics.iter().map(String::as_str).collect();
    let obstacles = routes.obstacles(&names).await?;
    for (topic, obstacle) in topics.into_iter().zip(obstacles) {
        // A topic permission can refuse the key that was tried, and accept those of the rows.
        let Some((kind, _)) = obstacle.filter(|(_, text)| !refuses_routing_key(text)) else {
            continue;
        };
        let fix = routes.tools.command(&topic, kind);
        let why = fix.map(|fix| match kind {
            ClosureKind::Denied => ClosedDestination::Denied(fix.to_string()),
            _ => ClosedDestination::Missing(fix.to_string()),
        });
        closed.extend(why.map(|why| (topic, why)));
    }
    client.close().await;
    Ok(closed)
}

/// What keeps a message from being published, and the broker's words for it.
type Obstacle = Option<(ClosureKind, String)>;

/// Where the messages of a topic go.
struct Route {
    exchange: String,
    routing_key: String,
    /// The routing key is the name of a queue, which must exist.
    names_queue: bool,
}

impl Route {
    fn new(exchange: &str, routing_key: &str, names_queue: bool) -> anyhow::Result<Route> {
        if exchange.len().max(routing_key.len()) > SHORT_STRING {
            bail!(
                "exchange {exchange:?} or routing key {routing_key:?} is over {SHORT_STRING} bytes"
            );
        }
        Ok(Route {
            exchange: exchange.into(),
            routing_key: routing_key.into(),
            names_queue,
        })
    }

    /// `channel` must be in a transaction. The broker answers only if it refuses the message.
    async fn publish(&self, channel: &Channel) -> lapin::Result<()> {
        let exchange = self.exchange.as_str().into();
        let routing_key = self.routing_key.as_str().into();
        let options = BasicPublishOptions::default();
        let properties = BasicProperties::default();
        let written = channel.basic_publish(exchange, routing_key, options, b"", properties);
        written.await.map(drop)
    }

    /// With `nowait`, the broker answers only if it refuses.
    async fn look_up_queue(&self, channel: &Channel, nowait: bool) -> lapin::Result<()> {
        let options = QueueDeclareOptions {
            passive: true,
            nowait,
            ..QueueDeclareOptions::default()
        };
        let name = self.routing_key.as_str().into();
        let found = channel.queue_declare(name, options, FieldTable::default());
        found.await.map(drop)
    }
}

struct Routes<'c> {
    config: &'c RabbitMq,
    connection: &'c Connection,
    routing: Routing,
    tools: Tools,
}

impl Routes<'_> {
    async fn check(
        &self,
        config: &Config,
        sample: &Sample,
        findings: &mut Findings,
    ) -> anyhow::Result<()> {
        let exchange = &self.routing.exchange;
        if exchange.varies() {
            let (name, fix) = (exchange.show("{topic}"), "create each of them");
            let message = format!("exchanges {name}: not checked, as each event chooses its own");
            findings.warn("rabbitmq.exchange", &name, message, fix);
        } else if !sample.is_route_proposed() {
            // An exchange that all topics share is needed whatever rows will come.
            let is_shared = !exchange.uses_topic() && !exchange.show("").is_empty();
            let known = sample.topics().iter();
            let known = known.map(|(topic, seen)| (&**topic, seen.waiting, !seen.is_guessed));
            let examples = sample.unknown().iter().map(|one| (&*one.topic, 0, false));
            let mut topics: Vec<_> = known.chain(examples).collect();
            if topics.is_empty() && is_shared {
                topics.push(("TOPIC", 0, true));
            }
            let names: Vec<_> = topics.iter().map(|(topic, ..)| *topic).collect();
            let obstacles = self.obstacles(&names).await?;
            for ((topic, waiting, is_certain), obstacle) in topics.into_iter().zip(obstacles) {
                self.judge_topic(topic, obstacle, waiting, is_certain || is_shared, findings);
            }
        }
        let queue = &config.dead_letters.topic;
        if !queue.is_empty()
            && let Some((kind, text)) = self.obstacle(&Route::new("", queue, true)?).await?
        {
            let fix = match kind {
                ClosureKind::Denied => Fix::from(&format!("`{}`", self.tools.permit(""))),
                _ => Fix::steps(FixId::DeclareQueue).command(self.tools.declare_queue(queue)),
            };
            let message = format!("queue {queue} (dead_letters.topic) takes no copies: {text}");
            findings.fail("rabbitmq.queue", queue, message, fix);
        }
        Ok(())
    }

    /// `waiting`: the events that wait for it in the running publisher. `is_certain`: rows need it.
    fn judge_topic(
        &self,
        topic: &str,
        mut obstacle: Obstacle,
        waiting: usize,
        is_certain: bool,
        findings: &mut Findings,
    ) {
        let route = format!(
            "topic {topic} (exchange {:?}, routing key {:?})",
            self.routing.exchange.show(topic),
            self.routing.routing_key.show(topic)
        );
        let fix = |kind| format!("`{}`", self.tools.open(topic, kind).unwrap_or_default());
        let permit_keys = format!("`{}`", self.tools.permit_routing_keys(topic));
        // The key that was tried has placeholders, so its refusal says nothing about real ones.
        let varies = self.routing.routing_key.varies();
        if obstacle
            .take_if(|(_, text)| varies && refuses_routing_key(text))
            .is_some()
        {
            let message = format!(
                "{route}: the user has a topic permission, and an event whose routing key it refuses becomes a dead letter"
            );
            let fix = format!("if that happens: {permit_keys}");
            findings.warn("rabbitmq.topic_permission", topic, message, &fix);
        }
        let Some((kind, text)) = obstacle else {
            let message = format!(
                "{route}: the exchange exists and may be written to; bindings were not tested"
            );
            findings.pass("rabbitmq.exchange", topic, message);
            let bind = format!(
                "{}, with the queue of its consumers",
                fix(ClosureKind::Unbound)
            );
            if waiting > 0 {
                let wait = if waiting == 1 {
                    "event waits"
                } else {
                    "events wait"
                };
                let message = format!("{route}: {waiting} {wait}, as no queue is bound for it");
                findings.fail("rabbitmq.binding", topic, message, &bind);
            } else if matches!(
                findings.then(),
                Then::Init | Then::TakeOver | Then::InitOrTakeOver
            ) {
                let message = format!(
                    "{route}: its events wait unless a queue is bound for it, which AMQP cannot show"
                );
                let fix = format!("if none is: {bind}");
                findings.warn("rabbitmq.binding", topic, message, &fix);
            }
            return;
        };
        let id = match kind {
            ClosureKind::Unbound => "rabbitmq.queue",
            _ => "rabbitmq.exchange",
        };
        let message = format!("{route}: its events would wait: {text}");
        // A command for permissions replaces the present ones, so the operator has to adapt it.
        let fix = match (kind, self.tools.command(topic, kind)) {
            _ if refuses_routing_key(&text) => Fix::from(&permit_keys),
            (ClosureKind::Missing, Some(open)) => Fix::steps(FixId::DeclareExchange).command(open),
            (ClosureKind::Unbound, Some(open)) => Fix::steps(FixId::DeclareQueue).command(open),
            _ => Fix::from(&fix(kind)),
        };
        if is_certain {
            findings.fail(id, topic, message, fix);
        } else {
            findings.warn(id, topic, message, fix);
        }
    }

    /// Returns the obstacle of each topic.
    async fn obstacles(&self, topics: &[&str]) -> anyhow::Result<Vec<Obstacle>> {
        let routing_key = &self.routing.routing_key;
        let mut routes = Vec::new();
        for topic in topics {
            let exchange = self.routing.exchange.show(topic);
            let names_queue = exchange.is_empty() && !routing_key.varies();
            routes.push(Route::new(
                &exchange,
                &routing_key.show(topic),
                names_queue,
            )?);
        }
        if routes.len() > FEW_ROUTES && self.are_all_open(&routes).await {
            return Ok(vec![None; routes.len()]);
        }
        let mut obstacles = Vec::new();
        for route in &routes {
            obstacles.push(self.obstacle(route).await?);
        }
        Ok(obstacles)
    }

    /// Tries all routes in one transaction, and returns whether the broker has refused none.
    ///
    /// This takes a connection of its own. A refusal closes the channel while further messages are
    /// being written, and a message on a closed channel makes the broker close the connection.
    async fn are_all_open(&self, routes: &[Route]) -> bool {
        let Ok(client) = connect(self.config, CONNECTION_NAME, 0).await else {
            return false;
        };
        let try_all = async {
            let channel = client.connection().create_channel().await?;
            channel.tx_select().await?;
            for route in routes {
                route.publish(&channel).await?;
                if route.names_queue {
                    route.look_up_queue(&channel, true).await?;
                }
            }
            channel.tx_rollback().await?;
            channel.close(200, "OK".into()).await
        };
        let answer = timeout(ANSWER_WITHIN, try_all).await;
        client.close().await;
        matches!(answer, Ok(Ok(())))
    }

    async fn obstacle(&self, route: &Route) -> anyhow::Result<Obstacle> {
        let publish = async {
            let channel = self.connection.create_channel().await?;
            channel.tx_select().await?;
            route.publish(&channel).await?;
            channel.tx_rollback().await?;
            channel.close(200, "OK".into()).await
        };
        match self.refusal(publish).await? {
            Some((NOT_FOUND, text)) => return Ok(Some((ClosureKind::Missing, text))),
            Some((ACCESS_REFUSED, text)) => return Ok(Some((ClosureKind::Denied, text))),
            Some((_, text)) => bail!(text),
            None if !route.names_queue => return Ok(None),
            None => {}
        }
        let look_up = async {
            let channel = self.connection.create_channel().await?;
            route.look_up_queue(&channel, false).await?;
            channel.close(200, "OK".into()).await
        };
        // Another refusal says only that this user may not ask.
        let refusal = self.refusal(look_up).await?;
        let missing = refusal.filter(|(code, _)| *code == NOT_FOUND);
        Ok(missing.map(|(_, text)| (ClosureKind::Unbound, text)))
    }

    /// Returns the code and text with which the broker closed the channel of `work`, if it did.
    async fn refusal(
        &self,
        work: impl Future<Output = lapin::Result<()>>,
    ) -> anyhow::Result<Option<(u16, String)>> {
        // A call on a channel that is closed already fails without the reason; the event has it.
        let mut news = pin!(self.connection.events_listener());
        let answer = async {
            let failed = work.await.err()?;
            while let Some(event) = news.next().await {
                if let lapin::Event::Error(error) = event {
                    return Some(error);
                }
            }
            Some(failed)
        };
        let answer = timeout(ANSWER_WITHIN, answer).await;
        match answer.map_err(|_| anyhow!("no answer within {} s", ANSWER_WITHIN.as_secs()))? {
            None => Ok(None),
            Some(error) => match reply_code(&error) {
                Some(code) => Ok(Some((code, describe(&error)))),
                None => bail!(describe(&error)),
            },
        }
    }
}
