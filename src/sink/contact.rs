//! Asks a broker regularly whether it answers. A client that sends nothing never notices a connection that has fallen silent.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

/// One question waits so long for its answer.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(8);

/// The time from an answer to the next question, and from a failure.
const ASK_AFTER: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A shorter silence is not reported, as the restart of a broker may take that long.
const SILENT_AFTER: Duration = Duration::from_secs(15);

const REPORT_EVERY: Duration = Duration::from_millis(500);

/// What is known of the brokers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact<'a> {
    Answered,
    /// No broker has answered this process yet, for this reason.
    Never(&'a str),
    /// They have stopped answering. `cause` is `None` if nothing at all comes back.
    Silent {
        seconds: u64,
        cause: Option<&'a str>,
    },
}

/// Is called with each answer, and repeatedly while there is none.
pub type OnContact = Box<dyn Fn(Contact<'_>) + Send + Sync>;

/// Asks for ever. `ask` receives the client that got the last answer, or `None` to make a new one, and its error is the cause.
/// `answered` is notified when another client of the process gets an answer, which counts as well.
pub async fn watch<C, F>(ask: impl Fn(Option<C>) -> F, answered: Arc<Notify>, report: OnContact)
where
    F: Future<Output = Result<C, Option<String>>>,
{
    let (mut client, mut pause) = (None, Duration::ZERO);
    let mut silence = Silence::default();
    loop {
        let (ask, kept) = (&ask, client.take());
        let mut attempt = pin!(async move {
            sleep(pause).await;
            ask(kept).await
        });
        let mut has_ended = false;
        while !has_ended {
            let mut has_answer = false;
            if let Ok(result) = timeout(REPORT_EVERY, &mut attempt).await {
                (has_ended, has_answer) = (true, result.is_ok());
                match result {
                    Ok(working) => (client, pause) = (Some(working), ASK_AFTER),
                    Err(cause) => {
                        silence.on_failure(cause);
                        pause = RETRY_AFTER;
                    }
                }
            }
            if answered.notified().now_or_never().is_some() || has_answer {
                silence.on_answer(Instant::now());
                report(Contact::Answered);
            } else if let Some(contact) = silence.report(Instant::now()) {
                report(contact);
            }
        }
    }
}

/// Decides when failures are reported.
#[derive(Default)]
struct Silence {
    answered_at: Option<Instant>,
    /// The last failure since then, with its cause.
    failure: Option<Option<String>>,
}

impl Silence {
    fn on_answer(&mut self, now: Instant) {
        (self.answered_at, self.failure) = (Some(now), None);
    }

    fn on_failure(&mut self, cause: Option<String>) {
        self.failure = Some(cause);
    }

    /// Time alone is no silence, as the process may have been paused.
    fn report(&self, now: Instant) -> Option<Contact<'_>> {
        let cause = self.failure.as_ref()?.as_deref();
        let Some(answered_at) = self.answered_at else {
            return Some(Contact::Never(cause.unwrap_or("nothing comes back")));
        };
        let silence = now.duration_since(answered_at);
        let seconds = silence.as_secs();
        (silence >= SILENT_AFTER).then_some(Contact::Silent { seconds, cause })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_counts_at_once_before_the_first_answer_and_later_after_15_seconds() {
        let (mut silence, began) = (Silence::default(), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        silence.on_failure(Some("refused".into()));
        assert_eq!(silence.report(at(0)), Some(Contact::Never("refused")));
        silence.on_answer(at(1));
        assert_eq!(silence.report(at(100)), None);
        silence.on_failure(None);
        assert_eq!(silence.report(at(15)), None);
        let silent = Contact::Silent {
            seconds: 15,
            cause: None,
        };
        assert_eq!(silence.report(at(16)), Some(silent));
        assert!(ASK_AFTER + ANSWER_WITHIN < SILENT_AFTER);
    }
}
