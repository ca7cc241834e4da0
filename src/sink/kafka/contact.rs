//! Asks Kafka whether it answers, for [`crate::sink::contact`]. The client sends no records, so a quota does not hold it back.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use tokio::{sync::Notify, task::spawn_blocking};

use crate::{
    base::growing_timeout::GrowingTimeout,
    config::Kafka,
    kafka::{
        Caller, Factory,
        log_line::{with_login_hint, without_guess},
        settings::LONGEST_REQUEST,
    },
    sink::contact::{self, ANSWER_WITHIN, OnContact},
};

/// Watches the brokers for ever. `settings` makes those of a producer. It is called after each failure, so that the files of
/// credentials are read again.
pub async fn watch(
    kafka: Kafka,
    settings: impl Fn() -> anyhow::Result<Factory> + Send + Sync + 'static,
    answered: Arc<Notify>,
    report: OnContact,
) {
    let has_worked = AtomicBool::new(false);
    let timeout = GrowingTimeout::new(ANSWER_WITHIN, LONGEST_REQUEST);
    let caller = Mutex::new(Caller::default());
    let call = Arc::new(move || {
        let mut caller = caller.lock().unwrap_or_else(PoisonError::into_inner);
        let began = Instant::now();
        let called = caller.call(&settings, timeout.get());
        // A failure with a cause is no slowness, and only the next attempt reads new credentials.
        if !matches!(called, Err(Some(_))) {
            timeout.record(began.elapsed(), called.is_ok());
        }
        let has_worked = has_worked.fetch_or(called.is_ok(), Relaxed);
        let explain = |cause: String| {
            with_login_hint(
                if has_worked {
                    without_guess(cause)
                } else {
                    cause
                },
                &kafka,
            )
        };
        called.map_err(|cause| cause.map(explain))
    });
    // The caller keeps its own client, because what it has learned outlives a failure.
    let ask = move |_: Option<()>| {
        let call = call.clone();
        async move {
            let called = spawn_blocking(move || call()).await;
            called.unwrap_or_else(|error| Err(Some(error.to_string())))
        }
    };
    contact::watch(ask, answered, report).await;
}
