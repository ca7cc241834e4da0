//! The schemas that records name by their ids. In a context, an id never changes its schema.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use super::api::Api;
use crate::{
    codec::Schema,
    core::record::schemas::cache::{Failure, MAX_ENTRIES},
};

/// A failure is the answer for this long, so that a topic's records do not each cause a request.
const FAILURE_LASTS: Duration = Duration::from_secs(1);

/// By id, and the subject that it was asked for with.
type Entries = HashMap<(u32, Option<Arc<str>>), (Result<Schema, Failure>, Instant)>;

/// With more than [`MAX_ENTRIES`], the one that was fetched first is dropped, failures before schemas.
#[derive(Default)]
pub struct ById(Mutex<Entries>);

impl ById {
    pub async fn get(
        &self,
        api: &Api,
        id: u32,
        subject: Option<&Arc<str>>,
    ) -> Result<Schema, Failure> {
        if let Some((known, at)) = self.lock().get(&(id, subject.cloned()))
            && (known.is_ok() || at.elapsed() < FAILURE_LASTS)
        {
            return known.clone();
        }
        let found = api.schema(id, subject.map(|it| &**it)).await;
        self.put(id, subject, found.clone());
        found
    }

    pub fn put(&self, id: u32, subject: Option<&Arc<str>>, found: Result<Schema, Failure>) {
        let key = (id, subject.cloned());
        let mut entries = self.lock();
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(&key) {
            let first = entries.iter().min_by_key(|(_, (it, at))| (it.is_ok(), *at));
            if let Some(first) = first.map(|(key, _)| key.clone()) {
                entries.remove(&first);
            }
        }
        entries.insert(key, (found, Instant::now()));
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
