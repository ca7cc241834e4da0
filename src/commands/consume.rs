//! `walpost consume`: makes sure of tables, function and positions, and applies events until told to stop.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use rdkafka::consumer::{BaseConsumer, DefaultConsumerContext};
use tokio::{
    sync::mpsc::{Sender, channel},
    task::block_in_place,
    time::{sleep, timeout},
};
use tracing::info;

use crate::service::process::Service;
use crate::{
    backoff::Backoff,
    cli,
    config::Config,
    consume::{
        cleanup::Cleanup,
        consumer::{Consumer, reader},
        driver::{Driver, Ended},
        guard::persist,
        progress::{Progress, Source},
        start::{self, agree, check, connect},
    },
    core::dead_letter::circuit_breaker::Guard,
    dead_letters::operator_session::OperatorSession,
    env::Env,
    error::{Exit, Failure},
    postgres::client::conninfo::ConnInfo,
    retry::{Attempted, Retried, keep_trying},
    service::http::consumer::routes,
    sink::kafka::{credential_files::Files, factory::Factory, log_line::with_login_hint},
};

/// librdkafka's own.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

const LOOK_AT_FILES_EVERY: Duration = Duration::from_secs(5);

pub async fn consume(config: &Config, env: &Env, options: &cli::Consume) -> anyhow::Result<Exit> {
    let consumer = Arc::new(Consumer::of(config, options.name.as_deref())?);
    let info = ConnInfo::resolve(&config.postgres, env)?;
    // A file that is missing at the start is no outage.
    reader(config, &consumer)?;
    let mut service = Service::start(&config.http).await?;
    let shutdown = service.shutdown.clone();
    let progress = Arc::new(Progress::default());
    info!(
        version = env!("CARGO_PKG_VERSION"),
        consumer = consumer.name,
        topic = consumer.topic,
        brokers = config.kafka.brokers,
        "walpost consume starts"
    );
    let after = config.http.not_ready_after;
    let operator = OperatorSession::of_consumer(info.clone(), consumer.name.clone());
    service.serve(|guard| routes(consumer.clone(), progress.clone(), operator, guard, after));
    let mut start = Start {
        config,
        info: &info,
        consumer: &consumer,
        progress: &progress,
        accept_gap: options.accept_gap,
    };
    let pauses = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
    let begun = keep_trying(&mut start, pauses, &shutdown.requested);
    // Nothing is under way yet, so a signal also ends an attempt.
    if !shutdown.until_requested(begun).await.unwrap_or(Ok(false))? {
        return Ok(Exit::Done);
    }
    let cleanup = Cleanup {
        info: info.clone(),
        consumer: consumer.clone(),
        progress: progress.clone(),
        keep_letters: config.dead_letters.keep_resolved,
    };
    service.background.spawn(cleanup.work());
    let files = Files::of(&config.kafka);
    let mut kafka = reader(config, &consumer)?;
    let (settings, mut renewed) = channel(1);
    let renewing = renews(config.clone(), consumer.clone(), files, settings);
    service.background.spawn(renewing);
    let guard = config.dead_letters.guard;
    let mut guard = Guard::new(guard.count, guard.within);
    let result = loop {
        let session = kafka
            .settings
            .get("session.timeout.ms")
            .and_then(|ms| ms.parse().ok());
        let session = session.map_or(SESSION_TIMEOUT, Duration::from_millis);
        let driver = Driver {
            consumer: consumer.clone(),
            info: info.clone(),
            kafka,
            progress: progress.clone(),
            guard: &mut guard,
            max_held: config.dead_letters.max_held_rows,
            not_ready_after: config.http.not_ready_after,
            revoke_within: session / 3,
            stop_within: config.delivery.shutdown_grace,
        };
        match driver.run(&shutdown, &mut renewed).await {
            Ok(Ended::Outdated(settings)) => kafka = *settings,
            Ok(Ended::Signal) => break Ok(()),
            Err(stop) => break Err(persist(stop, &info, &consumer).await),
        }
    };
    service.end().await?;
    result.map(|()| Exit::Done).map_err(Into::into)
}

/// Settings for another Kafka client, once files that the last one has read have changed. They are changed one after the other:
/// the client that works is given up once another one can be made.
async fn renews(
    config: Config,
    consumer: Arc<Consumer>,
    mut files: Files,
    settings: Sender<Factory>,
) {
    let mut has_changed = false;
    loop {
        sleep(LOOK_AT_FILES_EVERY).await;
        let made = block_in_place(|| {
            has_changed |= files.changed();
            let settings = has_changed.then(|| reader(&config, &consumer).ok())??;
            let client = settings.create::<BaseConsumer, _>(DefaultConsumerContext);
            client.ok().map(|_| settings)
        });
        if let Some(made) = made {
            has_changed = false;
            if settings.send(made).await.is_err() {
                return;
            }
        }
    }
}

/// The checks before the group is joined.
struct Start<'a> {
    config: &'a Config,
    info: &'a ConnInfo,
    consumer: &'a Consumer,
    progress: &'a Progress,
    accept_gap: bool,
}

impl Retried for Start<'_> {
    async fn attempt(&mut self, _: &mut Backoff) -> Attempted {
        let (info, consumer) = (self.info, self.consumer);
        let begun = async {
            let client = connect(info, consumer).await?;
            check(&client, info, consumer).await?;
            let kafka = reader(self.config, consumer)?;
            agree(&client, &kafka, consumer, self.accept_gap).await
        };
        let begun = timeout(start::PATIENCE, begun).await;
        let begun = begun.unwrap_or_else(|elapsed| Err(elapsed.into()));
        begun.map_err(|error| match start::sorted(error) {
            Failure::Passing(error) => {
                let text = with_login_hint(format!("{error:#}"), &self.config.kafka);
                Failure::Passing(anyhow::Error::msg(text))
            }
            stop => stop,
        })?;
        self.progress.works(Source::Start);
        Ok(ControlFlow::Break(()))
    }

    fn failed(&mut self, error: &str) -> bool {
        self.progress.fails(Source::Start, error.into())
    }
}
