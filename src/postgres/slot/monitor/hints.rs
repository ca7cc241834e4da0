//! Announces take-overs of a slot by NOTIFY, and listens for those of other publishers.
//!
//! The announcement lets a replaced publisher learn of it before its next regular check. But any role
//! can send such a notification, so it is only a *hint* to check at once. A role could also send so many
//! that the connection's replies wait behind them. After such a *flood* the process listens no more.

use tokio::sync::watch;
use tokio_postgres::{Client, Error, Notification, error::SqlState};

use super::statements::{ignore_lock_timeout, with_lock_timeout};
use crate::postgres::client::quote::literal;

/// The channel of all take-overs in a database. The payload is the slot, a blank and the new epoch.
const CHANNEL: &str = "walpost.slot";

/// More hints than this on one connection cannot all be real take-overs.
const FLOOD: u64 = 100;

/// A summary of the hints that have arrived.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Hints {
    /// The highest epoch that they name. Each take-over raises the slot's epoch.
    pub epoch: i64,
    /// How many have arrived on the present connection.
    count: u64,
}

/// Collects the hints of one connection after another.
pub(super) struct HintListener {
    hints: watch::Sender<Hints>,
    /// A flood clears this until the process ends.
    is_listening: bool,
}

impl HintListener {
    pub fn new(hints: watch::Sender<Hints>) -> Self {
        HintListener {
            hints,
            is_listening: true,
        }
    }

    /// Restarts the count for a new connection, and returns the callback for its notifications.
    pub fn on_new_connection(&self, slot: String) -> impl Fn(Notification) + Clone + Send + use<> {
        let hints = self.hints.clone();
        if self.is_listening {
            hints.send_if_modified(|hints| {
                hints.count = 0;
                false
            });
        }
        move |notification| {
            if let Some(epoch) = announced_epoch(&notification, &slot) {
                hints.send_if_modified(|hints| {
                    hints.epoch = hints.epoch.max(epoch);
                    hints.count += 1;
                    // Receivers are woken up to the hint that makes it a flood, and not after that.
                    hints.count <= FLOOD + 1
                });
            }
        }
    }

    /// Subscribes the connection to the announcements, unless there has been a flood.
    pub async fn listen(&self, client: &Client) -> Result<(), Error> {
        if !self.is_listening {
            return Ok(());
        }
        match client.batch_execute(&format!("LISTEN \"{CHANNEL}\"")).await {
            // A standby in recovery takes no listeners, and has no publishers.
            Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => Ok(()),
            other => other,
        }
    }

    /// Returns a future that yields `true` when the present connection is flooded.
    pub fn flood(&self) -> impl Future<Output = bool> + use<> {
        let mut hints = self.hints.subscribe();
        let is_listening = self.is_listening;
        async move {
            let is_flood = |hints: &Hints| is_listening && hints.count > FLOOD;
            hints.wait_for(is_flood).await.is_ok()
        }
    }

    /// Gives up listening if a flood has begun. It then returns the number of hints, once.
    pub fn give_up_if_flooded(&mut self) -> Option<u64> {
        let count = self.hints.borrow().count;
        if !self.is_listening || count <= FLOOD {
            return None;
        }
        self.is_listening = false;
        Some(count)
    }
}

/// Returns the epoch that a notification announces for this slot.
fn announced_epoch(notification: &Notification, slot: &str) -> Option<i64> {
    let (announced_slot, epoch) = notification.payload().rsplit_once(' ')?;
    if notification.channel() != CHANNEL || announced_slot != slot {
        return None;
    }
    epoch.parse().ok()
}

/// Announces a take-over in a transaction of its own, and only if that is possible at once. A commit
/// with a notification waits for every other such commit of the server, which may wait for a standby.
/// A publisher that misses the announcement detects the take-over by its next check.
pub(super) async fn announce_take_over(
    client: &Client,
    slot: &str,
    epoch: i64,
) -> Result<(), Error> {
    let payload = literal(&format!("{slot} {epoch}"));
    let notify = format!("SELECT pg_catalog.pg_notify('{CHANNEL}', {payload})");
    ignore_lock_timeout(client.batch_execute(&with_lock_timeout(&notify)).await)
}
