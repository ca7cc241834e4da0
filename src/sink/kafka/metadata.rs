//! Asks the brokers about topics, off the loop.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use tokio::sync::mpsc;
use tracing::debug;

use super::inquiry::Inquiry;
use crate::{
    core::sink::{
        LaneId,
        kafka::{Answer, TopicQuestion, TopicState},
    },
    os::shutdown::Vital,
};

/// One question waits no longer for its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// What was said of the topics of these lanes; `None`: no broker answered.
pub type Answers = Vec<(LaneId, Option<Answer>)>;

pub enum Response {
    Topics(Answers),
    /// Nothing was asked about a topic: whether a broker answered.
    Reached(bool),
}

pub struct Metadata {
    answers: mpsc::Receiver<Response>,
    answer: mpsc::Sender<Response>,
    /// How many brokers the cluster had at the last answer.
    brokers: Arc<AtomicUsize>,
}

impl Default for Metadata {
    fn default() -> Self {
        let (answer, answers) = mpsc::channel(1);
        Metadata {
            answers,
            answer,
            brokers: Arc::default(),
        }
    }
}

impl Metadata {
    /// Asks with the first client. The others ask too where their own metadata may be out of date.
    pub fn ask(&self, clients: Vec<Inquiry>, topics: Vec<TopicQuestion>) {
        let send = self.answer.clone();
        let count = self.brokers.clone();
        let ask = move |client: &Inquiry, name: &str| {
            let answer = client.ask(name, ANSWER_TIMEOUT);
            let answer = answer.inspect_err(|error| debug!(%error, "no topic metadata received"));
            let (answer, brokers) = answer.ok()?;
            count.store(brokers, Relaxed);
            Some(answer)
        };
        tokio::task::spawn_blocking(move || {
            let _vital = Vital;
            let (main, others) = clients.split_first().expect("there is a probe producer");
            if topics.is_empty() {
                let _ = send.blocking_send(Response::Reached(main.reaches(ANSWER_TIMEOUT)));
                return;
            }
            let mut answers = Answers::new();
            let mut right = Ok(None);
            for topic in topics {
                let mut answer = ask(main, &topic.name);
                // Each client remembers that a topic was missing or denied, and how many partitions it had, until it asks again.
                let is_open = answer.as_ref().is_some_and(|a| a.state == TopicState::Open);
                if is_open && topic.again {
                    answer = least(others, |client| ask(client, &topic.name)).unwrap_or(answer);
                }
                if let Some(answer) = &mut answer
                    && answer.state == TopicState::Open
                    && topic.is_denied
                {
                    // After one time-out the other denied topics stay so, and delay no question.
                    right = right.and_then(|_| main.may_write(&topic.name, ANSWER_TIMEOUT));
                    if !matches!(right, Ok(None | Some(true))) {
                        answer.state = TopicState::Denied;
                    }
                }
                let is_answered = answer.is_some();
                answers.push((topic.lane, answer));
                if !is_answered {
                    break;
                }
            }
            // No one receives it when the publisher is gone.
            let _ = send.blocking_send(Response::Topics(answers));
        });
    }

    pub fn brokers(&self) -> Arc<AtomicUsize> {
        self.brokers.clone()
    }

    /// The next answers; cancel-safe.
    pub async fn answered(&mut self) -> Response {
        match self.answers.recv().await {
            Some(answers) => answers,
            // Our own end of the channel keeps it open.
            None => std::future::pending().await,
        }
    }
}

/// Asks all clients at once, and returns the answer that promises least: a record may go to any of
/// them. `None` if there is no client.
fn least(
    clients: &[Inquiry],
    ask: impl Fn(&Inquiry) -> Option<Answer> + Sync,
) -> Option<Option<Answer>> {
    let (first, rest) = clients.split_first()?;
    thread::scope(|scope| {
        let asking: Vec<_> = rest.iter().map(|one| scope.spawn(|| ask(one))).collect();
        let first = ask(first);
        let answers = asking.into_iter().map(|one| one.join().ok().flatten());
        let answers = answers.chain([first]);
        answers.min_by_key(|answer| answer.as_ref().map(|answer| answer.partitions))
    })
}
