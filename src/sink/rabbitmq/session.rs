//! The task that executes the sink's commands. It has one connection at a time, and exchanges
//! whole batches with the event loop.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::{
    sync::{
        Notify,
        mpsc::{UnboundedReceiver, UnboundedSender},
    },
    time::{Instant, MissedTickBehavior, interval, sleep},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{
    channel::Channels,
    connect::{Client, ConnectError, connect, connect_to, describe},
};
use crate::{
    config::RabbitMq,
    core::sink::rabbitmq::{Command, Event, Outcome, outcome::ACCESS_REFUSED},
};

/// How often connection and channels are inspected for an end of which lapin sends no event.
const INSPECT_EVERY: Duration = Duration::from_millis(250);

/// The pause after a login with a changed password has failed. Publishing waits during each attempt.
const LOGIN_AGAIN_AFTER: Duration = Duration::from_secs(15);

/// The sink's windows bound both queues.
pub struct Session {
    config: RabbitMq,
    name: String,
    commands: UnboundedReceiver<Command>,
    events: UnboundedSender<Vec<Event>>,
    /// When a changed password was last tried in vain.
    login_failed_at: Option<Instant>,
}

impl Session {
    pub fn new(
        config: RabbitMq,
        name: String,
        commands: UnboundedReceiver<Command>,
        events: UnboundedSender<Vec<Event>>,
    ) -> Self {
        Session {
            config,
            name,
            commands,
            events,
            login_failed_at: None,
        }
    }

    /// Runs until `stop`. Notifies `logged_in` of each connection.
    pub async fn run(mut self, stop: CancellationToken, logged_in: Arc<Notify>) {
        let mut first_host = 0;
        while let Some(Some(client)) = stop.run_until_cancelled(self.connect(first_host)).await {
            logged_in.notify_one();
            if stop
                .run_until_cancelled(self.serve(&client))
                .await
                .is_none()
            {
                return client.close().await;
            }
            // A node that has just failed is the least likely one to answer.
            first_host = client.host_index() + 1;
        }
    }

    fn send(&self, events: Vec<Event>) {
        // The receiver goes only when this task is aborted.
        let _ = self.events.send(events);
    }

    /// Executes commands until one of them has made a connection.
    async fn connect(&mut self, first_host: usize) -> Option<Client> {
        loop {
            match self.commands.recv().await? {
                Command::Publish(batch) => {
                    let seqs = batch.iter().map(|outgoing| outgoing.seq);
                    self.send(seqs.map(|seq| Event::Outcome(seq, Outcome::Lost)).collect());
                }
                Command::Connect { after } => {
                    sleep(after).await;
                    match connect(&self.config, &self.name, first_host).await {
                        Ok(client) => return Some(client),
                        Err(ConnectError { reason, is_refused }) => {
                            self.send(vec![Event::Disconnected { reason, is_refused }]);
                        }
                    }
                }
            }
        }
    }

    /// Returns whether `password_file` has a new password that the broker accepts. RabbitMQ answers an
    /// expired token like a missing permission, and keeps the connection. That may still serve other
    /// topics, so it is not given up for a wrong password.
    async fn can_renew_login(&mut self, client: &Client) -> bool {
        let is_paused = self
            .login_failed_at
            .is_some_and(|at| at.elapsed() < LOGIN_AGAIN_AFTER);
        if is_paused || !client.has_old_password(&self.config).await {
            return false;
        }
        match connect_to(&self.config, &self.name, client.host_index()).await {
            Ok(trial) => {
                trial.close().await;
                true
            }
            Err(error) => {
                if self.login_failed_at.replace(Instant::now()).is_none() {
                    warn!("rabbitmq.password_file has changed, but a login with it fails: {error}");
                }
                false
            }
        }
    }

    /// Publishes until the connection ends.
    async fn serve(&mut self, client: &Client) {
        let connection = client.connection();
        let mut news = pin!(connection.events_listener());
        info!(host = client.host(), "connected to rabbitmq");
        let frame_max = connection.configuration().frame_max() as usize;
        self.send(vec![Event::Connected { frame_max }]);

        let mut channels = Channels::new(connection);
        let mut inspections = interval(INSPECT_EVERY);
        inspections.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut cause, mut last_outcomes) = (None, Vec::new());
        let mut renews_login = false;
        self.login_failed_at = None;
        while connection.status().connected() {
            tokio::select! {
                biased; // Commands come before outcomes, so that one pass serves both.
                Some(event) = news.next() => match event {
                    lapin::Event::ConnectionBlocked(reason) => self.send(vec![Event::Blocked(reason)]),
                    lapin::Event::ConnectionUnblocked => self.send(vec![Event::Unblocked]),
                    lapin::Event::Error(error) if !error.is_amqp_soft_error() => cause = Some(error),
                    _ => {}
                },
                _ = inspections.tick() => channels.tick(),
                Some(command) = self.commands.recv() => match command {
                    Command::Publish(batch) => channels.publish(batch),
                    Command::Connect { .. } => unreachable!("the sink connects only after a loss"),
                },
                outcomes = poll_fn(|cx| channels.poll(cx)) => {
                    renews_login = outcomes.iter().any(is_denied) && self.can_renew_login(client).await;
                    if renews_login || outcomes.iter().any(|event| matches!(event, Event::Outcome(_, Outcome::Lost))) {
                        last_outcomes = outcomes;
                        break;
                    }
                    self.send(outcomes);
                }
            }
        }
        // lapin fails the confirms and changes the status a moment before it names the cause.
        while cause.is_none()
            && let Ok(Some(event)) = tokio::time::timeout(INSPECT_EVERY, news.next()).await
        {
            if let lapin::Event::Error(error) = event {
                cause = Some(error).filter(|error| !error.is_amqp_soft_error());
            }
        }
        let cause = match &cause {
            Some(error) => describe(error),
            None if renews_login => {
                "access was refused, and rabbitmq.password_file has changed".into()
            }
            None if connection.status().connected() => "a channel could not be used".into(),
            None => "closed".into(),
        };
        let mut events = vec![Event::Disconnected {
            reason: format!("the connection to {} was lost: {cause}", client.host()),
            is_refused: false,
        }];
        events.append(&mut last_outcomes);
        events.append(&mut channels.abandon());
        // A refusal of the old login must not close a topic or make a dead letter.
        for event in events.iter_mut().filter(|it| renews_login && is_denied(it)) {
            if let Event::Outcome(_, outcome) = event {
                *outcome = Outcome::Lost;
            }
        }
        self.send(events);
    }
}

fn is_denied(event: &Event) -> bool {
    matches!(event, Event::Outcome(_, Outcome::ChannelClosed { code, .. }) if *code == ACCESS_REFUSED)
}
