//! Reports whether the brokers answer, and logs each change once.

use std::sync::Arc;

use tracing::{info, warn};

use crate::{
    observe::snapshot::{State, UNANSWERED},
    sink::contact::Contact,
};

pub struct ContactReport {
    state: Arc<State>,
    address: String,
}

impl ContactReport {
    pub fn begin(state: Arc<State>, address: &str) -> Self {
        state.lock().sink_unanswered = Some(UNANSWERED.into());
        let address = address.to_owned();
        ContactReport { state, address }
    }

    pub fn report(&self, contact: Contact<'_>) {
        let address = &self.address;
        let (text, silence) = match contact {
            Contact::Answered => (None, None),
            Contact::Never(cause) => (Some(format!("{address}: {UNANSWERED}: {cause}")), None),
            Contact::Silent { seconds, cause } => {
                let cause = cause.map_or_else(String::new, |cause| format!(": {cause}"));
                (
                    Some(format!("{address}: no answer for {seconds} s{cause}")),
                    Some(seconds),
                )
            }
        };
        let mut state = self.state.lock();
        // The sink logs its own errors.
        let (sink, is_logged) = (state.sink_name, state.sink_error.is_some());
        let before = std::mem::replace(&mut state.sink_unanswered, text.clone());
        state.sink_silent_seconds = silence;
        drop(state);
        match (before.is_some_and(|before| before != UNANSWERED), text) {
            (false, Some(text)) if !is_logged => warn!("{sink} {text}; waiting"),
            (true, None) => info!(brokers = address, "a broker has answered"),
            _ => {}
        }
    }
}
