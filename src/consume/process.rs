//! The process of `walpost consume`. It starts a supervisor for each topic or queue of the selected
//! `[[consumer]]` sections, also for topics that a `topic_pattern` finds later. A fatal error of one
//! stops all, so that its exit code reaches the service manager.

mod broker_watch;
mod maintenance;
pub mod running;
mod supervisor;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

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

use self::{running::RunningConsumers, supervisor::ConsumerSupervisor};
use super::{
    consumer::Consumer,
    handler::Handler,
    source::{self, topic_set::TopicSet},
    worker::{
        budget::ReadBudget,
        runtime::{ConsumerRuntime, ProcessResources, SectionConnections},
    },
};
use crate::{
    base::error::Exit,
    config::Config,
    kafka::TopicClient,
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
pub struct ConsumerProcess {
    resources: Arc<ProcessResources>,
    running: Arc<RunningConsumers>,
    /// By the name of the `[[consumer]]`.
    sections: BTreeMap<String, Arc<SectionConnections>>,
    /// Listed as running, and not started yet.
    waiting: Vec<ConsumerSupervisor>,
    /// The sections with a `topic_pattern`, whose topics are searched for while the process runs.
    patterns: Vec<TopicSet>,
    /// A barrier, which has a receiver for each consumer that has yet to attempt its checks. A queue's
    /// consumer waits for it before it subscribes. Otherwise another consumer's failed check would stop the
    /// process and return the messages, and RabbitMQ drops a message that is returned too often.
    unchecked: watch::Sender<()>,
}

impl ConsumerProcess {
    /// `names`: each `NAME` or `NAME:TOPIC`. Without any, the only `[[consumer]]` runs. `accept_gap`: the
    /// operator lets the consumer go on although the broker has lost events that it has not applied.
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
        let sets = names.iter().map(|name| TopicSet::named(config, *name));
        let mut sets = sets.collect::<Result<Vec<_>, _>>()?;
        TopicSet::share_connections(&mut sets, config)?;
        let templates = Vec::from_iter(sets.iter().map(|it| it.template().clone()));
        let read_budget = ReadBudget::new(templates.iter().map(|it| it.configured_name.clone()));
        for (name, topics) in names.into_iter().zip(sets) {
            source::check_credentials(config, topics.template())?;
            // The flag gives up events, so it must name exactly one topic. `one_topic` fails otherwise.
            if accept_gap {
                consumers.extend(topics.with_handler(vec![TopicSet::one_topic(config, name)?]));
                continue;
            }
            consumers.extend(topics.with_handler(topics.listed()));
            if topics.has_pattern() {
                patterns.push(topics);
            }
        }
        let is_single = consumers.len() == 1 && patterns.is_empty();
        let running = RunningConsumers::new(is_single);
        // This keeps the process unready until the first search for each pattern has succeeded.
        for topics in &patterns {
            let name = &topics.template().name;
            running
                .record_search_failure(name, &format!("looking for the topics of consumer {name}"));
        }
        let mut process = ConsumerProcess {
            resources: Arc::new(ProcessResources {
                config: config.clone(),
                database: ConnInfo::resolve(&config.postgres, env)?,
                read_budget,
                topic_client: TopicClient::new(&config.kafka, &templates[0].name),
            }),
            running: Arc::new(running),
            sections: BTreeMap::new(),
            waiting: Vec::new(),
            patterns,
            unchecked: watch::Sender::new(()),
        };
        for template in templates {
            let name = template.configured_name.clone();
            let section = SectionConnections::new(process.info(), template);
            process.sections.insert(name, Arc::new(section));
        }
        process.add(consumers, accept_gap);
        Ok(process)
    }

    pub fn info(&self) -> &ConnInfo {
        &self.resources.database
    }

    pub fn running(&self) -> Arc<RunningConsumers> {
        self.running.clone()
    }

    /// Applies events until a signal or a fatal error.
    pub async fn run(mut self, shutdown: &Shutdown) -> anyhow::Result<()> {
        let (sender, mut found) = channel(1);
        // Dropping the set aborts its tasks.
        let mut background = JoinSet::new();
        // One watch reports a silent broker to all consumers. Its client is named after the first.
        let names = self.waiting.iter().map(ConsumerSupervisor::name);
        let mut names = names.chain(self.patterns.iter().map(|it| it.template().name.as_str()));
        // There is always a name, because each section has a listed topic, a queue or a pattern.
        let name = names.next().unwrap_or_default().to_owned();
        drop(names);
        let resources = &self.resources;
        background.spawn(broker_watch::watch(resources.clone(), name, self.running()));
        for topics in std::mem::take(&mut self.patterns) {
            let search = search(resources.clone(), topics, self.running(), sender.clone());
            background.spawn(search);
        }
        for section in self.sections.values() {
            background.spawn(section.clone().run());
        }
        let mut tasks = JoinSet::new();
        let mut result = loop {
            self.start_waiting(&mut tasks, shutdown);
            tokio::select! {
                () = shutdown.requested.cancelled() => break Ok(()),
                // A consumer ends only after a signal or with a fatal error.
                Some(ended) = tasks.join_next() => break outcome(ended),
                Some((name, consumers)) = found.recv() => {
                    let accept_gap = false;
                    self.add(consumers, accept_gap);
                    // This follows `add`, so that the process is not ready before the new consumers are.
                    self.running.clear_search_failure(&name);
                }
            }
        };
        // Stop the other consumers as a signal would. The first error decides the exit code.
        shutdown.requested.cancel();
        while let Some(ended) = tasks.join_next().await {
            match outcome(ended) {
                Err(later) if result.is_err() => error!("{later:#}"),
                ended => result = result.and(ended),
            }
        }
        result
    }

    fn add(&mut self, consumers: Vec<(Consumer, Handler)>, accept_gap: bool) {
        for (consumer, handler) in consumers {
            // Each search returns the known topics too.
            if !self.running.contains(&consumer.name) {
                let section = self.sections[&consumer.configured_name].clone();
                let runtime =
                    ConsumerRuntime::new(self.resources.clone(), section, consumer, handler);
                self.running.add(&runtime);
                let supervisor = ConsumerSupervisor::new(runtime, accept_gap, &self.unchecked);
                self.waiting.push(supervisor);
            }
        }
    }

    /// Starts the waiting consumers. If the process has several, log lines and errors name their consumer.
    fn start_waiting(&mut self, tasks: &mut JoinSet<anyhow::Result<()>>, shutdown: &Shutdown) {
        for supervisor in self.waiting.drain(..) {
            let name = (!self.running.is_single()).then(|| supervisor.name().to_owned());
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
            tasks.spawn(run.instrument(span));
        }
    }
}

fn outcome(ended: Result<anyhow::Result<()>, JoinError>) -> anyhow::Result<()> {
    ended.context("run a consumer")?
}

/// Periodically sends the section's name, and a consumer for each topic that matches its pattern.
async fn search(
    resources: Arc<ProcessResources>,
    topics: TopicSet,
    running: Arc<RunningConsumers>,
    found: Sender<(String, Vec<(Consumer, Handler)>)>,
) {
    // If this task panics, the process ends.
    let _vital = Vital;
    let name = &topics.template().name;
    let config = &resources.config;
    let every = (config.http.not_ready_after).clamp(SEARCH_AGAIN, SEARCH_EVERY);
    loop {
        let pause = match topics.discover(&resources.topic_client).await {
            Ok(consumers) => {
                let consumers = topics.with_handler(consumers);
                if found.send((name.clone(), consumers)).await.is_err() {
                    return;
                }
                every
            }
            Err(error) => {
                let why = format!("{error:#}");
                let is_new = running.record_search_failure(name, &why);
                if is_new {
                    warn!(consumer = name, "{why}; trying again");
                }
                SEARCH_AGAIN
            }
        };
        sleep(pause).await;
    }
}
