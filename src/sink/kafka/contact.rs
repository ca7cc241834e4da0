//! Whether this process can reach the brokers and log in. A standby sends nothing and neither does an idle publisher, so
//! nothing else would show a wrong address or password.

use std::time::Duration;

use super::{cluster::reach, factory::Factory};

/// Of one attempt. Less than the client library's longest pause between two connections, so brokers that come back are
/// noticed soon.
const ATTEMPT: Duration = Duration::from_secs(8);

const PAUSE: Duration = Duration::from_millis(500);

/// Returns once a broker has answered. Each attempt has a new client, which reads the files of credentials again.
pub async fn wait_for_answer(
    settings: impl Fn() -> anyhow::Result<Factory> + Clone + Send + 'static,
    mut failed: impl FnMut(String),
) {
    loop {
        let settings = settings.clone();
        let attempt = tokio::task::spawn_blocking(move || reach(&settings()?, ATTEMPT));
        match attempt.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => return,
            Err(error) => failed(format!("{error:#}")),
        }
        tokio::time::sleep(PAUSE).await;
    }
}
