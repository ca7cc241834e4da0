//! Connects [`RabbitMqSink`] to the task that has the connection.

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use tokio::{
    sync::{
        Notify,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    },
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use super::{
    check,
    connect::check_files,
    contact,
    copies::Copies,
    profile::{PROFILE, section},
    session::Session,
    tools::Tools,
};
use crate::{
    base::{
        error::{Exit, Stop},
        finding::Findings,
    },
    config::Config,
    core::{
        Now,
        dead_letter::copy::DeadLetterCopy,
        sink::rabbitmq::{Command, Event, RabbitMqSink, Settings},
    },
    sink::{
        ClosedDestination, Fixes, OnFailure, SinkIo, contact::OnContact, profile::Profile,
        sample::Sample,
    },
    stop,
};

/// How long a publisher that stops waits for copies of dead letters.
const COPIES_WITHIN: Duration = Duration::from_secs(2);

pub struct RabbitMqIo {
    config: Arc<Config>,
    tools: Tools,
    commands: UnboundedSender<Command>,
    events: UnboundedReceiver<Vec<Event>>,
    batch: std::vec::IntoIter<Event>,
    session: JoinSet<()>,
    stop: CancellationToken,
    /// Is notified whenever the session has logged in.
    logged_in: Arc<Notify>,
    /// Exists if a queue for copies of dead letters is configured.
    copies: Option<Copies>,
}

/// Returns the name under which the broker lists a connection.
fn connection_name(config: &Config) -> String {
    format!("walpost:{}", config.postgres.slot)
}

impl SinkIo for RabbitMqIo {
    type Sink = RabbitMqSink;

    const PROFILE: &'static Profile = &PROFILE;

    fn address(config: &Config) -> &str {
        section(config).address()
    }

    fn validate(config: &Config) -> Result<(), Stop> {
        check_files(section(config)).map_err(|error| stop!(Exit::Usage, "{error:#}"))
    }

    fn open(
        config: Arc<Config>,
        now: Now,
        on_copy_failure: OnFailure,
    ) -> anyhow::Result<(Self::Sink, Self)> {
        let (rabbitmq, name) = (section(&config), connection_name(&config));
        let routing = rabbitmq.routing();
        let routing = routing.map_err(|problem| stop!(Exit::Usage, "{problem}"))?;
        let settings = Settings {
            address: rabbitmq.address().to_owned(),
            routing: routing.clone(),
            max_message_size: rabbitmq.max_message_size as usize,
        };
        let queue = &config.dead_letters.topic;
        let copies = (!queue.is_empty()).then(|| {
            let name = format!("{name}:copies");
            Copies::start(rabbitmq.clone(), name, queue.clone(), on_copy_failure)
        });
        let (commands, commanded) = unbounded_channel();
        let (reporter, events) = unbounded_channel();
        let (stop, logged_in) = (CancellationToken::new(), Arc::new(Notify::new()));
        let mut session = JoinSet::new();
        let task = Session::new(rabbitmq.clone(), name, commanded, reporter);
        session.spawn(task.run(stop.clone(), logged_in.clone()));
        let io = RabbitMqIo {
            tools: Tools::new(rabbitmq, routing),
            commands,
            events,
            batch: Vec::new().into_iter(),
            session,
            stop,
            logged_in,
            copies,
            config,
        };
        Ok((RabbitMqSink::new(now, settings, rand::random()), io))
    }

    fn execute(&mut self, _: &Self::Sink, command: Command) {
        // The next tick reports a task that has ended.
        let _ = self.commands.send(command);
    }

    async fn next_event(&mut self) -> Event {
        loop {
            if let Some(event) = self.batch.next() {
                return event;
            }
            match self.events.recv().await {
                Some(batch) => self.batch = batch.into_iter(),
                None => std::future::pending().await,
            }
        }
    }

    fn buffered_event(&mut self) -> Option<Event> {
        self.batch.next()
    }

    fn tick(&mut self, _: &Self::Sink) -> Result<Option<Event>, Stop> {
        match self.session.try_join_next() {
            None => Ok(None),
            Some(_) => Err(stop!(
                Exit::Error,
                "internal error: the task that publishes to RabbitMQ ended"
            )),
        }
    }

    /// Unsent records are in the sink, which sends nothing between two streams.
    fn suspend(&mut self, _: &mut Self::Sink) {}

    async fn resume(&mut self) {}

    fn contact(&self, report: OnContact) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let (rabbitmq, name) = (section(&self.config).clone(), connection_name(&self.config));
        Box::pin(contact::watch(
            rabbitmq,
            name,
            self.logged_in.clone(),
            report,
        ))
    }

    fn fixes(&self) -> Fixes {
        let tools = self.tools.clone();
        Box::new(move |topic, kind| tools.open(topic, kind))
    }

    fn copy(&self, copy: DeadLetterCopy) {
        if let Some(copies) = &self.copies {
            copies.publish(copy);
        }
    }

    /// Also closes the connection, which takes a second at most.
    fn finish(&self) -> impl Future<Output = ()> + Send {
        self.stop.cancel();
        let (copies, commands) = (self.copies.as_ref(), &self.commands);
        async move {
            if let Some(copies) = copies {
                copies.finish(COPIES_WITHIN).await;
            }
            commands.closed().await;
        }
    }

    async fn closed_destinations(
        config: &Config,
        names: Vec<String>,
    ) -> anyhow::Result<BTreeMap<String, ClosedDestination>> {
        check::closed_destinations(section(config), names).await
    }

    async fn check(config: &Config, sample: &Sample, findings: &mut Findings) {
        check::check(config, sample, findings).await;
    }
}
