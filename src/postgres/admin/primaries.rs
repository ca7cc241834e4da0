//! Asks all hosts of `postgres.url` whether they are primaries with the slot.
//!
//! Nothing on two primaries shows which of them the application uses. The higher timeline is that of the new primary after a
//! failover, but also that of a standby which was promoted as a drill. So walpost names both, and an operator stops one.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use super::standby::Node;
use crate::{
    base::error::{Exit, Stop},
    postgres::client::conninfo::ConnInfo,
};

/// The `grace` of a [`Survey`] that no event waits for.
pub const FULL_GRACE: Duration = Duration::from_secs(3);

/// The limit for the first answer of a [`Survey`].
const FIRST_ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// A host that has answered as a primary.
#[derive(Clone, Debug)]
pub struct Primary {
    /// Its place among the hosts of `postgres.url`.
    pub host: usize,
    pub name: String,
    pub has_slot: bool,
    /// When its server started. That tells two servers from two names of one, and even from a copy on the same timeline.
    started_at: String,
}

impl Primary {
    pub fn new(info: &ConnInfo, host: usize, node: Node) -> Primary {
        Primary {
            host,
            name: info.hosts[host].to_string(),
            has_slot: node.slot.is_some(),
            started_at: node.started_at,
        }
    }
}

/// Two hosts that lead to different primaries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "servers {first} and {second} are both primaries, and walpost publishes the events of only one"
)]
pub struct TwoPrimaries {
    pub first: String,
    pub second: String,
}

impl TwoPrimaries {
    pub const FIX: &str =
        "stop the one that the application does not use, or make it a standby again";

    pub fn among<'a>(primaries: impl IntoIterator<Item = &'a Primary>) -> Option<TwoPrimaries> {
        let mut primaries = primaries.into_iter();
        let first = primaries.next()?;
        let second = primaries.find(|it| it.started_at != first.started_at)?;
        Some(TwoPrimaries {
            first: first.name.clone(),
            second: second.name.clone(),
        })
    }
}

#[derive(Clone, Debug)]
pub enum Answer {
    Primary(Primary),
    Standby,
    /// The server refuses the role's login.
    Refused,
    /// The connection or the query has failed.
    Down,
    /// The time ran out.
    Silent,
}

/// The answer of each host, in the order of `postgres.url`. With only one host, none is asked.
#[derive(Clone, Debug, Default)]
pub struct Survey(Vec<Answer>);

impl Survey {
    /// Asks all hosts at once. After the first answer, the others get as much time again, and `grace`. So a vanished machine
    /// costs little, and a slow link or login does not hide a server.
    pub async fn take(info: &ConnInfo, slot: &str, grace: Duration) -> Survey {
        if info.hosts.len() < 2 {
            return Survey::default();
        }
        let began = Instant::now();
        let mut answers = vec![Answer::Silent; info.hosts.len()];
        let mut pending: FuturesUnordered<_> = (0..info.hosts.len())
            .map(|host| async move { (host, ask(info, host, slot).await) })
            .collect();
        let mut deadline = None;
        while let Ok(Some((host, answer))) = timeout_at(
            deadline.unwrap_or(began + FIRST_ANSWER_WITHIN),
            pending.next(),
        )
        .await
        {
            if matches!(answer, Answer::Primary(_) | Answer::Standby) {
                deadline.get_or_insert_with(|| began + 2 * began.elapsed() + grace);
            }
            answers[host] = answer;
        }
        Survey(answers)
    }

    pub fn answers(&self) -> &[Answer] {
        &self.0
    }

    pub fn primaries(&self) -> impl Iterator<Item = &Primary> {
        self.0.iter().filter_map(|answer| match answer {
            Answer::Primary(primary) => Some(primary),
            _ => None,
        })
    }
}

async fn ask(info: &ConnInfo, host: usize, slot: &str) -> Answer {
    match Node::query_host(info, &info.hosts[host], slot, "walpost:hosts").await {
        Ok(node) if node.in_recovery => Answer::Standby,
        Ok(node) => Answer::Primary(Primary::new(info, host, node)),
        Err(error) => {
            debug!("cannot ask whether a host is a primary: {error:#}");
            if error.is::<Stop>() {
                Answer::Refused
            } else {
                Answer::Down
            }
        }
    }
}

/// Fails if two hosts are primaries with the slot. A command that reads one of them cannot vouch for the application's events.
pub async fn ensure_one_primary(info: &ConnInfo, slot: &str) -> Result<(), Stop> {
    let survey = Survey::take(info, slot, FULL_GRACE).await;
    match TwoPrimaries::among(survey.primaries().filter(|it| it.has_slot)) {
        Some(two) => Err(Stop::new(Exit::Slot, two).with_fix(": ", TwoPrimaries::FIX)),
        None => Ok(()),
    }
}
