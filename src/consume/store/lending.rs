//! Decides which topic gets the next connection of a pool.
//!
//! # Invariants
//!
//! - A loan begins only while fewer than `limit` exist.
//! - The last third goes only to topics that have no loan, so a few topics whose calls hang do not stop the others.
//! - Of the requests that these rules allow, the oldest comes first.
//!
//! # Example
//!
//! The limit is 12, and topics a and b have four loans each. Topic c gets one at once, and its second must wait.

use std::collections::VecDeque;

use tokio::sync::oneshot;

/// Identifies a request, and then its loan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LoanId {
    topic: usize,
    number: u64,
}

#[derive(Default)]
pub struct LoanQueue {
    limit: usize,
    lent: usize,
    lent_by_topic: Vec<usize>,
    /// Each topic has at most `consumer.workers` requests.
    waiting: VecDeque<(LoanId, oneshot::Sender<()>)>,
    requests: u64,
}

impl LoanQueue {
    /// Returns the number under which the new topic makes its requests.
    pub fn add_topic(&mut self) -> usize {
        self.lent_by_topic.push(0);
        self.lent_by_topic.len() - 1
    }

    pub fn lent(&self) -> usize {
        self.lent
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
        self.grant();
    }

    /// Queues a request. The receiver gets a value when the loan begins.
    pub fn request(&mut self, topic: usize) -> (LoanId, oneshot::Receiver<()>) {
        self.requests += 1;
        let id = LoanId {
            topic,
            number: self.requests,
        };
        let (sender, granted) = oneshot::channel();
        self.waiting.push_back((id, sender));
        self.grant();
        (id, granted)
    }

    /// Ends a loan, or withdraws its request.
    pub fn end(&mut self, id: LoanId) {
        if let Some(at) = self.waiting.iter().position(|(it, _)| *it == id) {
            self.waiting.remove(at);
            return;
        }
        self.lent -= 1;
        self.lent_by_topic[id.topic] -= 1;
        self.grant();
    }

    fn may_lend(&self, topic: usize) -> bool {
        let has_loan = self.lent_by_topic[topic] > 0;
        let reserve = if has_loan { self.limit / 3 } else { 0 };
        self.lent + reserve < self.limit
    }

    fn grant(&mut self) {
        while let Some(at) = (self.waiting.iter()).position(|(id, _)| self.may_lend(id.topic))
            && let Some((id, sender)) = self.waiting.remove(at)
        {
            self.lent += 1;
            self.lent_by_topic[id.topic] += 1;
            let _ = sender.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_third_goes_to_topics_without_a_loan_in_their_order() {
        let mut queue = LoanQueue::default();
        queue.set_limit(3);
        let [a, b, c, d] = [(); 4].map(|()| queue.add_topic());
        let mut requests = [a, a, a, b, c, d, c].map(|topic| queue.request(topic));
        let ids = requests.each_ref().map(|(id, _)| *id);
        let mut granted = || Vec::from_iter((0..7).filter(|at| requests[*at].1.try_recv().is_ok()));
        assert_eq!(granted(), [0, 1, 3]);
        // A withdrawn request frees no connection.
        queue.end(ids[4]);
        queue.end(ids[3]);
        assert_eq!(granted(), [5]);
        queue.set_limit(1);
        queue.end(ids[0]);
        queue.end(ids[1]);
        assert!(granted().is_empty());
        queue.end(ids[5]);
        assert_eq!(granted(), [2]);
    }
}
