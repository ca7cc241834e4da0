//! Keeps payloads alive that librdkafka reads in place, because they are too large to copy. Such a
//! payload is *lent*. Its row cannot keep it alive, because rows are dropped when their stream ends.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

#[derive(Default)]
pub struct Loans(Mutex<Vec<Bytes>>);

impl Loans {
    /// Keeps the payload until it is taken back, or until the producer is destroyed.
    pub fn lend(&self, payload: &Bytes) {
        self.lock().push(payload.clone());
    }

    /// Ends one loan of the bytes at this address, if there is one.
    pub fn take_back(&self, payload: *const [u8]) {
        let mut lent = self.lock();
        if let Some(index) = lent
            .iter()
            .position(|lent| std::ptr::eq(&lent[..], payload))
        {
            lent.swap_remove(index);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Bytes>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
