//! Asks RabbitMQ whether it answers, for [`crate::sink::contact`]. The connection publishes nothing, so an alarm does not block it.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use lapin::{Channel, options::BasicQosOptions};
use tokio::{sync::Notify, time::timeout};

use super::connect::{Client, connect, describe};
use crate::{
    config::RabbitMq,
    sink::contact::{self, ANSWER_WITHIN, OnContact},
};

/// Watches the brokers for ever. `name` is that of the process's own connection.
pub async fn watch(config: RabbitMq, name: String, answered: Arc<Notify>, report: OnContact) {
    let (name, has_logged_in) = (format!("{name}:health"), Arc::new(AtomicBool::new(false)));
    let seen = has_logged_in.clone();
    let report: OnContact = Box::new(move |contact| {
        seen.fetch_or(contact == contact::Contact::Answered, Relaxed);
        report(contact);
    });
    let (config, name, has_logged_in) = (&config, &name, &has_logged_in);
    let ask = |kept: Option<Option<(Client, Channel)>>| async move {
        let (client, channel) = match kept.flatten() {
            Some((client, channel)) => (client, Some(channel)),
            None => match connect(config, name, 0).await {
                Ok(client) => (client, None),
                // A limit on connections, or a new password, does not end the connection that publishes.
                Err(error) if error.is_refused && has_logged_in.load(Relaxed) => return Ok(None),
                Err(error) => return Err(Some(error.reason)),
            },
        };
        let question = async {
            match channel {
                Some(channel) => channel
                    .basic_qos(0, BasicQosOptions::default())
                    .await
                    .map(|()| channel),
                None => client.connection().create_channel().await,
            }
        };
        match timeout(ANSWER_WITHIN, question).await {
            Ok(Ok(channel)) => Ok(Some((client, channel))),
            Ok(Err(error)) => Err(Some(describe(&error))),
            Err(_) => Err(None),
        }
    };
    contact::watch(ask, answered, report).await;
}
