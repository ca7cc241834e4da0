//! How many records the next call takes while a table's transaction searches for the events that fail. A call for many
//! rows costs little more than one for a single row, so the search halves instead of going one by one.

/// Positions count the records of the transaction.
pub struct Search {
    most: usize,
    /// A call has failed that ended before this position, and no event explains that yet.
    suspects_end: usize,
    /// The position after the last event that has failed.
    last_failure: usize,
}

impl Search {
    pub fn new(records: usize) -> Self {
        Search {
            most: records.div_ceil(2),
            suspects_end: 0,
            last_failure: 0,
        }
    }

    pub fn most(&self) -> usize {
        self.most
    }

    /// A call has succeeded, and ended before `end`.
    pub fn record_success(&mut self, end: usize) {
        self.most = match self.suspects_end.checked_sub(end) {
            Some(suspects @ 1..) => suspects.div_ceil(2),
            _ => self.most.saturating_mul(2),
        };
    }

    /// The call for `count` records from `start` on has failed.
    pub fn record_failure(&mut self, start: usize, count: usize) {
        if count > 1 {
            self.suspects_end = start + count;
            self.most = count.div_ceil(2);
        } else {
            // After a bad deploy most events fail, and a search for each would be in vain.
            self.most = (start - self.last_failure).max(1);
            self.suspects_end = 0;
            self.last_failure = start + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_calls(fails: impl Fn(usize) -> bool) -> usize {
        let (mut search, mut at, mut calls) = (Search::new(500), 0, 0);
        while at < 500 {
            let count = search.most().min(500 - at);
            calls += 1;
            if (at..at + count).any(&fails) {
                search.record_failure(at, count);
                at += usize::from(count == 1);
            } else {
                at += count;
                search.record_success(at);
            }
        }
        calls
    }

    #[test]
    fn one_bad_event_takes_few_calls_and_many_take_about_one_each() {
        for bad in 0..500 {
            assert!(count_calls(|it| it == bad) <= 20, "{bad}");
        }
        assert!(count_calls(|_| true) <= 510);
    }
}
