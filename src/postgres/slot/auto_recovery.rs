//! The record of a recovery that a publisher has made by itself. The last few are in `walpost.timeline`.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoRecovery {
    /// When its first attempt began, by the server's clock.
    pub at: Timestamp,
    pub cause: Cause,
    /// The epoch in which its last attempt creates the slot. An operator's command begins another one.
    pub epoch: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The server had invalidated the slot, without a promotion.
    Invalidation,
    /// A promoted standby lacked the slot, or had an invalidated or a stale one.
    Promotion,
}

/// What one attempt records when it marks the slot as half made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoAttempt {
    /// Newest first, so the first one is this attempt's.
    pub recoveries: Vec<AutoRecovery>,
    /// An earlier attempt has written the entry of the audit log.
    pub is_retry: bool,
}

impl Cause {
    /// Returns the end of a sentence.
    pub fn describe(self) -> &'static str {
        match self {
            Cause::Invalidation => "after the server had invalidated it",
            Cause::Promotion => "after a promotion",
        }
    }
}

impl AutoAttempt {
    /// Continues the last of these recoveries. Each attempt to create the slot raises its epoch by one.
    pub fn continuing(earlier: &[AutoRecovery]) -> AutoAttempt {
        let mut recoveries = earlier.to_vec();
        if let Some(last) = recoveries.first_mut() {
            last.epoch += 1;
        }
        AutoAttempt {
            recoveries,
            is_retry: true,
        }
    }
}
