//! The list of the consumers that a process runs, for `/ready`, `/metrics` and the API. It grows when a
//! `topic_pattern` finds a new topic. While the search for such topics fails, the process is not ready.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use crate::{
    consume::{
        consumer::Consumer, handler::Handler, status::ConsumerStatus,
        worker::runtime::ConsumerRuntime,
    },
    dead_letters::operator_session::OperatorSession,
};

/// What the HTTP server needs to report on a consumer and to manage its dead letters.
#[derive(Clone)]
pub struct ConsumerHandle {
    pub consumer: Arc<Consumer>,
    pub handler: Handler,
    pub status: Arc<ConsumerStatus>,
    /// Runs the API's requests on the consumer's dead letters.
    pub operator: Arc<OperatorSession>,
}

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

    pub fn contains(&self, name: &str) -> bool {
        let handles = &self.state().handles;
        handles.iter().any(|it| it.consumer.name == name)
    }

    pub fn add(&self, runtime: &ConsumerRuntime) {
        let name = &runtime.consumer.name;
        let operator = OperatorSession::of_consumer(runtime.process.database.clone(), name.clone());
        self.state().handles.push(ConsumerHandle {
            consumer: runtime.consumer.clone(),
            handler: runtime.handler.clone(),
            status: runtime.status.clone(),
            operator: Arc::new(operator),
        });
    }

    /// Records why a pattern's topics are not known. Returns whether that is new.
    pub fn record_search_failure(&self, name: &str, why: &str) -> bool {
        let before = self.state().searches.insert(name.into(), why.into());
        before.as_deref() != Some(why)
    }

    pub fn clear_search_failure(&self, name: &str) {
        self.state().searches.remove(name);
    }

    /// Returns each pattern's consumer whose topics are not known, with the reason.
    pub fn failed_searches(&self) -> BTreeMap<String, String> {
        self.state().searches.clone()
    }

    /// Returns why the process is not ready, or `None` if all its consumers are ready and no search fails.
    /// `not_ready_after` is how long a partition with waiting events may stand still.
    pub fn trouble(&self, not_ready_after: Duration) -> Option<String> {
        let of_consumer = self.handles().into_iter().find_map(|handle| {
            let why = handle.status.snapshot().trouble(not_ready_after)?;
            if self.is_single {
                return Some(why);
            }
            Some(format!("consumer {}: {why}", handle.consumer.name))
        });
        of_consumer.or_else(|| self.failed_searches().into_values().next())
    }
}
