//! Starts a supervisor for each consumer and topic of the process, also for topics that a pattern
//! finds later. A fatal error of one stops all, so that its exit code reaches the service manager.

mod broker_watch;
mod maintenance;
pub mod running;
pub mod supervisor;

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use tokio::{
    sync::{
        mpsc::{Sender, channel},
        watch,
    },
    task::{JoinError, JoinSet},
    time::sleep,
};
use tracing::{Instrument as _, Span, error, error_span, warn};

use self::{running::RunningConsumers, supervisor::Supervisor};
use super::{
    consumer::Consumer,
    source::{kafka::client_settings, rabbitmq, subscription::TopicSet},
};
use crate::{
    base::error::Exit,
    config::Config,
    os::{
        env::Env,
        shutdown::{Shutdown, Vital},
    },
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// The longest and the shortest pause between two searches for a pattern's topics.
const SEARCH_EVERY: Duration = Duration::from_secs(60);
const SEARCH_AGAIN: Duration = Duration::from_secs(5);

/// The consumers of a process, whose configuration is valid, before any connects to a server.
pub struct Launcher {
    config: Arc<Config>,
    info: ConnInfo,
    roster: Arc<RunningConsumers>,
    /// In the roster, and not started yet.
    waiting: Vec<Supervisor>,
    patterns: Vec<TopicSet>,
    /// Has a receiver for each consumer that has yet to check itself.
    unchecked: watch::Sender<()>,
}

impl Launcher {
    /// `names`: each `NAME` or `NAME:TOPIC`. Without any it is the only `[[consumer]]`.
    pub fn new(
        config: &Config,
        env: &Env,
        names: &[String],
        accept_gap: bool,
    ) -> anyhow::Result<Self> {
        let mut names: Vec<_> = names.iter().map(|name| Some(name.as_str())).collect();
        if names.is_empty() {
            names.push(None);
        }
        if accept_gap && names.len() > 1 {
            return Err(stop!(Exit::Usage, "--accept-gap gives up events, so it takes one consumer: name the one that has the gap").into());
        }
        let (mut consumers, mut patterns) = (Vec::new(), Vec::new());
        for name in names {
            let subscription = TopicSet::named(config, name)?;
            // A file that is missing at the start is a configuration error, not an outage.
            match &subscription.template().queue {
                None => drop(client_settings(config, subscription.template())?),
                Some(queue) => rabbitmq::check_files(&queue.broker)
                    .map_err(|error| stop!(Exit::Usage, "{error:#}"))?,
            }
            if accept_gap {
                consumers.push(TopicSet::one_topic(config, name)?);
                continue;
            }
            consumers.extend(subscription.listed());
            if subscription.has_pattern() {
                patterns.push(subscription);
            }
        }
        let roster = RunningConsumers::new(consumers.len() == 1 && patterns.is_empty());
        for subscription in &patterns {
            let name = &subscription.template().name;
            roster.search_fails(name, &format!("looking for the topics of consumer {name}"));
        }
        let mut launcher = Launcher {
            config: Arc::new(config.clone()),
            info: ConnInfo::resolve(&config.postgres, env)?,
            roster: Arc::new(roster),
            waiting: Vec::new(),
            patterns,
            unchecked: watch::Sender::new(()),
        };
        launcher.add(consumers, accept_gap);
        Ok(launcher)
    }

    pub fn info(&self) -> &ConnInfo {
        &self.info
    }

    pub fn roster(&self) -> Arc<RunningConsumers> {
        self.roster.clone()
    }

    /// Applies events until a signal or a fatal error.
    pub async fn run(mut self, shutdown: &Shutdown) -> anyhow::Result<()> {
        let (sender, mut found) = channel(1);
        // Dropping the set aborts its tasks.
        let mut searches = JoinSet::new();
        let names = self.waiting.iter().map(Supervisor::name);
        let mut names = names.chain(self.patterns.iter().map(|it| it.template().name.as_str()));
        let name = names.next().unwrap_or_default().to_owned();
        drop(names);
        searches.spawn(broker_watch::watch(
            self.config.clone(),
            name,
            self.roster(),
        ));
        for subscription in std::mem::take(&mut self.patterns) {
            searches.spawn(search(
                self.config.clone(),
                subscription,
                self.roster(),
                sender.clone(),
            ));
        }
        let mut running = JoinSet::new();
        let mut result = loop {
            self.start_waiting(&mut running, shutdown);
            tokio::select! {
                () = shutdown.requested.cancelled() => break Ok(()),
                Some(ended) = running.join_next() => break outcome(ended),
                Some((name, consumers)) = found.recv() => {
                    self.add(consumers, false);
                    // Only now: the process is not ready before these consumers are.
                    self.roster.search_works(&name);
                }
            }
        };
        shutdown.requested.cancel();
        while let Some(ended) = running.join_next().await {
            match outcome(ended) {
                Err(later) if result.is_err() => error!("{later:#}"),
                ended => result = result.and(ended),
            }
        }
        result
    }

    fn add(&mut self, consumers: Vec<Consumer>, accept_gap: bool) {
        for consumer in consumers {
            let supervisor = Supervisor::new(
                self.config.clone(),
                self.info.clone(),
                consumer,
                accept_gap,
                &self.unchecked,
            );
            if self.roster.add(supervisor.handle()) {
                self.waiting.push(supervisor);
            }
        }
    }

    /// Where there are several, log lines and errors name their consumer.
    fn start_waiting(&mut self, running: &mut JoinSet<anyhow::Result<()>>, shutdown: &Shutdown) {
        for supervisor in self.waiting.drain(..) {
            let name = (!self.roster.is_single()).then(|| supervisor.name().to_owned());
            // At this level the span is also shown when only warnings are logged.
            let span = name
                .as_deref()
                .map_or_else(Span::none, |name| error_span!("consumer", consumer = name));
            let shutdown = shutdown.clone();
            let run = async move {
                let result = supervisor.run(&shutdown).await;
                match name {
                    Some(name) => result.with_context(|| format!("consumer {name}")),
                    None => result,
                }
            };
            running.spawn(run.instrument(span));
        }
    }
}

fn outcome(ended: Result<anyhow::Result<()>, JoinError>) -> anyhow::Result<()> {
    ended.context("run a consumer")?
}

/// Sends the subscription's name and the consumers of all topics that match, again and again.
async fn search(
    config: Arc<Config>,
    subscription: TopicSet,
    roster: Arc<RunningConsumers>,
    found: Sender<(String, Vec<Consumer>)>,
) {
    let _vital = Vital;
    let name = &subscription.template().name;
    let every = config
        .http
        .not_ready_after
        .clamp(SEARCH_AGAIN, SEARCH_EVERY);
    loop {
        let pause = match subscription.discover(&config).await {
            Ok(consumers) => {
                if found.send((name.clone(), consumers)).await.is_err() {
                    return;
                }
                every
            }
            Err(error) => {
                let why = format!("{error:#}");
                if roster.search_fails(name, &why) {
                    warn!(consumer = name, "{why}; trying again");
                }
                SEARCH_AGAIN
            }
        };
        sleep(pause).await;
    }
}
