//! Reports the attempts to reach a broker until the first one succeeds.

use std::sync::Arc;

use tracing::{info, warn};

use crate::observe::snapshot::{State, UNANSWERED};

pub struct Contact {
    state: Arc<State>,
    address: String,
}

impl Contact {
    pub fn begin(state: Arc<State>, address: &str) -> Self {
        state.lock().sink_unanswered = Some(UNANSWERED.into());
        let address = address.to_owned();
        Contact { state, address }
    }

    /// Reports a failed attempt, and logs the first one.
    pub fn on_failure(&self, reason: &str) {
        let mut state = self.state.lock();
        // The sink logs its own errors.
        let (sink, is_logged) = (state.sink_name, state.sink_error.is_some());
        let Some(reported) = &mut state.sink_unanswered else {
            return;
        };
        let text = format!("{}: {UNANSWERED}: {reason}", self.address);
        let is_first = std::mem::replace(reported, text.clone()) == UNANSWERED;
        drop(state);
        if is_first && !is_logged {
            warn!("{sink} {text}; waiting");
        }
    }

    /// Reports the first reply, and logs it if an attempt had failed.
    pub fn on_reply(&self) {
        let reported = self.state.lock().sink_unanswered.take();
        if reported.is_some_and(|reported| reported != UNANSWERED) {
            info!(brokers = self.address, "a broker has answered");
        }
    }
}
