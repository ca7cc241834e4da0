//! The consumers that a process runs, for `/ready`, `/metrics` and the API. A pattern adds to them.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use super::supervisor::ConsumerHandle;

pub struct RunningConsumers {
    /// The process runs one consumer of one topic, and never more.
    is_single: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    handles: Vec<ConsumerHandle>,
    /// Why the topics of a pattern are not known, by the name of its consumer.
    searches: BTreeMap<String, String>,
}

impl RunningConsumers {
    pub fn new(is_single: bool) -> Self {
        RunningConsumers {
            is_single,
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_single(&self) -> bool {
        self.is_single
    }

    pub fn handles(&self) -> Vec<ConsumerHandle> {
        self.state().handles.clone()
    }

    /// Returns whether it was added: no consumer runs twice in a process.
    pub fn add(&self, handle: ConsumerHandle) -> bool {
        let handles = &mut self.state().handles;
        let is_new = handles
            .iter()
            .all(|other| other.consumer.name != handle.consumer.name);
        if is_new {
            handles.push(handle);
        }
        is_new
    }

    /// Records why a pattern's topics are not known. Returns whether that is new.
    pub fn search_fails(&self, name: &str, why: &str) -> bool {
        let before = self
            .state()
            .searches
            .insert(name.to_owned(), why.to_owned());
        before.as_deref() != Some(why)
    }

    pub fn search_works(&self, name: &str) {
        self.state().searches.remove(name);
    }

    /// Returns each pattern's consumer whose topics are not known, with the reason.
    pub fn failed_searches(&self) -> BTreeMap<String, String> {
        self.state().searches.clone()
    }

    /// Returns why the process is not ready. It is ready if all its consumers are.
    pub fn trouble(&self, not_ready_after: Duration) -> Option<String> {
        let of_consumer = self.handles().into_iter().find_map(|handle| {
            let why = handle.status.lock().trouble(not_ready_after)?;
            if self.is_single {
                return Some(why);
            }
            Some(format!("consumer {}: {why}", handle.consumer.name))
        });
        of_consumer.or_else(|| self.failed_searches().into_values().next())
    }
}
