//! Asks the brokers about topics, off the loop.
//!
//! A broker serves one request of a connection at a time, so a producer's question may wait behind
//! its stalled records, or go to a silent broker. All producers therefore ask side by side, and the
//! first to have all answers counts. The probe producer, which seldom has a record, is among them.
//! An answer also lets each of them give up a broker that the cluster has lost.
//!
//! New topics wait a moment for the other producers too. A producer that lacks their leaders sends a
//! request at each topic's first record, and each of those requests repeats the topics before it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use tokio::sync::mpsc;

use super::inquiry::Inquiry;
use crate::{
    base::growing_timeout::GrowingTimeout,
    core::sink::{
        LaneId,
        kafka::{TopicMetadata, TopicQuestion, TopicState},
    },
    kafka::settings::LONGEST_REQUEST,
    os::shutdown::Vital,
};

/// How long one question waits at first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Once one client has all answers, new topics wait as long again for the others, within these bounds. A client that
/// needs longer has met a slow broker, which must not delay the topics of the other brokers.
const OTHERS_WITHIN: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// What was said of the topics of these lanes; `None`: no broker answered.
pub type Answers = Vec<(LaneId, Option<TopicMetadata>)>;

pub enum Response {
    Topics(Answers),
    /// Nothing was asked about a topic: whether a broker answered.
    Reached(bool),
}

pub struct Metadata {
    answers: mpsc::Receiver<Response>,
    answer: mpsc::Sender<Response>,
    /// The most brokers that an answer has shown. One about a missing topic lacks those that are down.
    brokers: Arc<AtomicUsize>,
    timeout: Arc<GrowingTimeout>,
}

impl Default for Metadata {
    fn default() -> Self {
        let (answer, answers) = mpsc::channel(1);
        Metadata {
            answers,
            answer,
            brokers: Arc::default(),
            timeout: Arc::new(GrowingTimeout::new(ANSWER_TIMEOUT, LONGEST_REQUEST)),
        }
    }
}

impl Metadata {
    /// `clients`: the members of the main producer, if there is one, and then the probe producer.
    /// Without `topics`, a question about `open_topic` shows whether a broker answers.
    pub fn ask(
        &self,
        clients: Vec<Inquiry>,
        topics: Vec<TopicQuestion>,
        open_topic: Option<String>,
    ) {
        let send = self.answer.clone();
        let count = self.brokers.clone();
        let timeout = self.timeout.clone();
        let limit = timeout.get();
        let ask = move |client: &Inquiry, names: &[&str]| {
            let answers = client.ask_with_ids(names, limit).into_iter();
            let topics = answers.map(|answer| {
                count.fetch_max(answer.brokers, Relaxed);
                answer.topic
            });
            topics.collect()
        };
        tokio::task::spawn_blocking(move || {
            let _vital = Vital;
            let began = Instant::now();
            let response = if topics.is_empty() {
                Response::Reached(clients[0].reaches(open_topic.as_deref(), limit))
            } else {
                let answers = first_answers(&clients, &topics, &ask);
                Response::Topics(confirm(&clients, &topics, answers, &ask, limit))
            };
            let is_complete = match &response {
                Response::Topics(answers) => answers.iter().all(|(_, answer)| answer.is_some()),
                Response::Reached(is_reached) => *is_reached,
            };
            timeout.record(began.elapsed(), is_complete);
            // No one receives it when the publisher is gone.
            let _ = send.blocking_send(response);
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

/// Returns the answers of the client that first has one for each topic, or else the most that any
/// has. A client that is still busy with earlier questions is left out.
fn first_answers(
    clients: &[Inquiry],
    topics: &[TopicQuestion],
    ask: &(impl Fn(&Inquiry, &[&str]) -> Vec<TopicMetadata> + Clone + Send + 'static),
) -> Vec<TopicMetadata> {
    // Closed topics are asked about every few seconds, and one client is enough for that.
    let are_closed = topics.iter().all(|topic| topic.is_closed);
    let free = clients.iter().rev().filter(|client| client.reserve());
    let began = Instant::now();
    let (send, received) = std::sync::mpsc::channel();
    let questions: Arc<[TopicQuestion]> = topics.into();
    for client in free.take(if are_closed { 1 } else { clients.len() }) {
        let (own, questions, ask, send) =
            (client.clone(), questions.clone(), ask.clone(), send.clone());
        let work = move || {
            let names: Vec<_> = questions.iter().map(|topic| &*topic.name).collect();
            let answers = ask(&own, &names);
            own.release();
            // No one receives them after another client's.
            let _ = send.send(answers);
        };
        if thread::Builder::new()
            .name("kafka-metadata".into())
            .spawn(work)
            .is_err()
        {
            client.release();
        }
    }
    drop(send);
    let mut most = Vec::new();
    while most.len() < topics.len()
        && let Ok(answers) = received.recv()
    {
        most = std::cmp::max_by_key(most, answers, Vec::len);
    }
    if topics.iter().any(|topic| !topic.again) {
        let deadline = Instant::now() + began.elapsed().clamp(OTHERS_WITHIN.0, OTHERS_WITHIN.1);
        let left = || deadline.saturating_duration_since(Instant::now());
        while received.recv_timeout(left()).is_ok() {}
    }
    most
}

/// Checks the answers that would change where records go, and pairs each with its lane.
fn confirm(
    clients: &[Inquiry],
    topics: &[TopicQuestion],
    answers: Vec<TopicMetadata>,
    ask: &(impl Fn(&Inquiry, &[&str]) -> Vec<TopicMetadata> + Sync),
    limit: Duration,
) -> Answers {
    // The topics behind the first one without an answer stay as they are.
    let answers = answers.into_iter().map(Some).chain([None]);
    let lanes = topics.iter().map(|topic| topic.lane);
    let mut confirmed: Answers = lanes.zip(answers).collect();
    // Each client remembers that a topic was missing or denied, and how many partitions it had, until it asks again.
    let (names, changed): (Vec<&str>, Vec<_>) = topics
        .iter()
        .zip(&mut confirmed)
        .filter(|(topic, (_, answer))| {
            let is_news = |it: &TopicMetadata| {
                it.state == TopicState::Open && it.partitions != topic.partitions
            };
            topic.again && answer.as_ref().is_some_and(is_news)
        })
        .map(|(topic, (_, answer))| (&*topic.name, answer))
        .unzip();
    if !names.is_empty() {
        let mut agreed = least(clients, |client| ask(client, &names)).into_iter();
        changed
            .into_iter()
            .for_each(|answer| *answer = agreed.next());
    }
    let probe = clients.last().expect("there is a probe producer");
    apply_rights(probe, topics, &mut confirmed, limit);
    confirmed
}

/// Asks for the right to write to the open topics that need it, and marks those that lack it as denied.
/// Without an answer, a denied topic stays denied, and any other loses its answer.
fn apply_rights(probe: &Inquiry, topics: &[TopicQuestion], answers: &mut Answers, limit: Duration) {
    let is_open = |answer: &Option<TopicMetadata>| {
        answer
            .as_ref()
            .is_some_and(|it| it.state == TopicState::Open)
    };
    let unsure: Vec<_> = topics
        .iter()
        .zip(answers)
        .filter(|(topic, (_, answer))| is_open(answer) && (topic.is_denied || topic.needs_right))
        .collect();
    let names: Vec<_> = unsure.iter().map(|(topic, _)| &*topic.name).collect();
    let rights = probe.may_write(&names, limit);
    for (index, (topic, (_, answer))) in unsure.into_iter().enumerate() {
        let is_denied = match &rights {
            Ok(rights) => rights.get(index) == Some(&Some(false)),
            Err(_) => topic.is_denied,
        };
        match answer {
            Some(found) if is_denied => found.state = TopicState::Denied,
            _ if rights.is_err() => *answer = None,
            _ => {}
        }
    }
}

/// Asks all clients at once, and returns for each topic the answer that promises least: a record may go to any of
/// them. The list ends before the first topic for which a client has no answer.
fn least(
    clients: &[Inquiry],
    ask: impl Fn(&Inquiry) -> Vec<TopicMetadata> + Sync,
) -> Vec<TopicMetadata> {
    let lesser = |(a, b)| std::cmp::min_by_key(a, b, |it: &TopicMetadata| it.partitions);
    thread::scope(|scope| {
        let asking: Vec<_> = clients.iter().map(|one| scope.spawn(|| ask(one))).collect();
        let answers = asking.into_iter().map(|one| one.join().unwrap_or_default());
        let least = answers.reduce(|a, b| a.into_iter().zip(b).map(lesser).collect());
        least.unwrap_or_default()
    })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::{
        core::sink::kafka::ProducerRole,
        kafka::{Factory, settings::probe_producer},
        sink::kafka::producer::Producer,
    };

    #[tokio::test]
    async fn only_a_new_number_of_partitions_needs_an_answer_for_each_producer() {
        let kafka = MockCluster::new(1).unwrap();
        kafka.create_topic("t", 2, 1).unwrap();
        kafka.create_topic("u", 2, 1).unwrap();
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let addresses = [
            silent.local_addr().unwrap().to_string(),
            kafka.bootstrap_servers(),
        ];
        let producers = addresses.map(|address| {
            let factory = Factory::without_token(probe_producer(&address, &[], "test"));
            Producer::new(&factory, ProducerRole::Probe, &Arc::default()).unwrap()
        });
        let question = |name: &str, partitions| TopicQuestion {
            lane: LaneId::new(0),
            name: name.into(),
            again: true,
            is_closed: false,
            partitions,
            is_denied: false,
            needs_right: false,
            is_awaited: false,
        };
        let mut metadata = Metadata::default();
        let clients = producers.iter().map(Producer::inquiry).collect();
        metadata.ask(clients, vec![question("t", 1), question("u", 2)], None);
        let Response::Topics(answers) = metadata.answered().await else {
            panic!("topics were asked about");
        };
        let health = |(_, answer): &(_, Option<TopicMetadata>)| Some(answer.as_ref()?.health.len());
        assert!(answers.iter().map(health).eq([None, Some(2)]));
        assert!(answers[1].1.as_ref().unwrap().id.is_some());
    }

    #[test]
    fn without_an_answer_about_rights_no_topic_that_needs_one_opens() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let factory = Factory::without_token(probe_producer(&address, &[], "test"));
        let probe = Producer::new(&factory, ProducerRole::Probe, &Arc::default()).unwrap();
        let topics =
            [(false, false), (true, false), (false, true)].map(|(is_denied, needs_right)| {
                TopicQuestion {
                    lane: LaneId::new(0),
                    name: format!("{is_denied}-{needs_right}").into(),
                    again: false,
                    is_closed: is_denied,
                    partitions: 0,
                    is_denied,
                    needs_right,
                    is_awaited: false,
                }
            });
        let open =
            |topic: &TopicQuestion| (topic.lane, Some(TopicMetadata::new(TopicState::Open, 1)));
        let mut answers = topics.iter().map(open).collect();
        apply_rights(
            &probe.inquiry(),
            &topics,
            &mut answers,
            Duration::from_millis(50),
        );
        let states = answers
            .iter()
            .map(|(_, answer)| Some(answer.as_ref()?.state));
        assert!(states.eq([Some(TopicState::Open), Some(TopicState::Denied), None]));
    }
}
