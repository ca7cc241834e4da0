//! The state of each table of delayed events, as `status`, `/metrics` and the page report it.

use std::{fmt, sync::atomic::AtomicU64};

use jiff::Timestamp;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use serde::{Deserialize, Serialize};

use super::wal::duration;
use crate::{config::Delayed, core::ledger::row_count, postgres::outbox::delayed::Backlog};

/// A row is overdue for up to a second before each round. People hear of it after this many.
const LATE_SECONDS: f64 = 10.0;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DelayedStatus {
    pub outbox: String,
    pub table: String,
    /// For how long the oldest row that was not refused has been due; 0 without one.
    pub overdue_seconds: f64,
    /// Due rows that the outbox has refused.
    pub failed_rows: u64,
    pub next_due_at: Option<Timestamp>,
    /// Why no row moves.
    pub error: Option<String>,
}

impl DelayedStatus {
    pub fn of(delayed: &Delayed, backlog: Backlog) -> Self {
        DelayedStatus {
            outbox: delayed.outbox.to_string(),
            table: delayed.table.to_string(),
            overdue_seconds: backlog.overdue_seconds.unwrap_or_default(),
            failed_rows: backlog.failed_rows,
            next_due_at: backlog.next_due_at,
            error: None,
        }
    }

    /// Returns whether events that are due stay in the table.
    pub fn is_stuck(&self) -> bool {
        self.error.is_some() || self.failed_rows > 0 || self.overdue_seconds >= LATE_SECONDS
    }
}

impl fmt::Display for DelayedStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::from_iter(self.error.clone());
        if self.overdue_seconds >= LATE_SECONDS {
            parts.push(format!("{} overdue", duration(self.overdue_seconds)));
        }
        if self.failed_rows > 0 {
            let rows = row_count(self.failed_rows as usize);
            parts.push(format!("the outbox refused {rows}, see column error"));
        }
        if let Some(at) = self.next_due_at {
            parts.push(format!("the next is due at {at:.0}"));
        }
        if parts.is_empty() {
            parts.push("none is waiting".into());
        }
        write!(f, "{}: {}", self.table, parts.join("; "))
    }
}

/// Adds the gauges of these tables to a scrape.
pub(super) fn register(tables: &[DelayedStatus], registry: &mut Registry) {
    type Labels = [(&'static str, String); 1];
    let overdue = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    let failed = Family::<Labels, Gauge>::default();
    for table in tables {
        let labels = [("outbox", table.outbox.clone())];
        let (seconds, rows) = (table.overdue_seconds, table.failed_rows.cast_signed());
        overdue.get_or_create_owned(&labels).set(seconds);
        failed.get_or_create_owned(&labels).set(rows);
    }
    let help = "For how long the oldest delayed event that the outbox has not refused has been due";
    registry.register("delayed_overdue_seconds", help, overdue);
    let help = "Delayed events that the outbox has refused, counted among the 100,000 oldest events that are due";
    registry.register("delayed_failed_rows", help, failed);
}
