//! What is removed from the outbox tables, and when: `[cleanup]`, and each table's `keep`.

use std::time::Duration;

use serde::Deserialize;

use super::{Outbox, Problem, units};

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Cleanup {
    pub mode: Mode,
    /// How long rows stay after every slot of their table confirmed them.
    #[serde(deserialize_with = "units::duration")]
    pub keep: Duration,
    /// Between two passes of the publisher; `None` leaves it to `walpost cleanup`.
    #[serde(deserialize_with = "units::duration_or_empty")]
    pub every: Option<Duration>,
    /// Rows that one transaction removes, at most.
    pub batch_rows: u32,
    /// A batch waits no longer for rows that others have locked.
    #[serde(deserialize_with = "units::duration")]
    pub lock_timeout: Duration,
    /// No UPDATE changes whether a row meets `where`. Otherwise a table with `where`
    /// is not cleaned up, because the stream saw its rows as they were inserted.
    pub where_is_constant: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Rows stay, or somebody else removes them.
    #[default]
    None,
    Delete,
}

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

impl Default for Cleanup {
    fn default() -> Self {
        Cleanup {
            mode: Mode::None,
            // Longer than it takes to notice that a consumer missed something.
            keep: 14 * DAY,
            every: Some(Duration::from_secs(600)),
            batch_rows: 5000,
            lock_timeout: Duration::from_secs(1),
            where_is_constant: false,
        }
    }
}

impl Cleanup {
    /// Whether an UPDATE of this table could make an unpublished row look like an event.
    pub fn where_may_change(&self, outbox: &Outbox) -> bool {
        !outbox.condition.is_empty() && !self.where_is_constant
    }

    /// The limits that types don't express.
    pub fn check(&self, outboxes: &[Outbox]) -> Result<(), Problem> {
        // Positions are remembered for ten years.
        let longest = 3600 * DAY;
        let keeps = outboxes.iter().enumerate();
        let keeps = keeps.filter_map(|(n, one)| Some((format!("outbox.{n}.keep"), one.keep?)));
        for (path, keep) in keeps.chain([("cleanup.keep".to_owned(), self.keep)]) {
            if keep > longest {
                return Err(Problem::new(path, "must be at most 3600d"));
            }
        }
        let is_unsafe = |one: &Outbox| one.marks_rows() && self.where_may_change(one);
        if let Some(n) = outboxes.iter().position(is_unsafe) {
            let message = "cannot be used with `where`, because a row that meets it only since an UPDATE would be marked unpublished: \
                if no UPDATE changes the columns of `where`, set `cleanup.where_is_constant = true`";
            return Err(Problem::new(format!("outbox.{n}.unsent"), message));
        }
        if self
            .every
            .is_some_and(|every| every < Duration::from_millis(100))
        {
            let message = "must be at least 100ms, or \"\" to leave it to `walpost cleanup`";
            return Err(Problem::new("cleanup.every", message));
        }
        if !(1..=100_000).contains(&self.batch_rows) {
            return Err(Problem::new("cleanup.batch_rows", "1 to 100000 rows"));
        }
        let timeouts = Duration::from_millis(10)..=Duration::from_secs(60);
        if !timeouts.contains(&self.lock_timeout) {
            return Err(Problem::new("cleanup.lock_timeout", "must be 10ms to 1m"));
        }
        Ok(())
    }
}
