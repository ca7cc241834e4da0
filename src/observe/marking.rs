//! The state of each table whose rows are marked as sent, as `status` and `/metrics` report it.

use std::{fmt, sync::atomic::AtomicU64};

use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use serde::{Deserialize, Serialize};

use super::wal::duration;
use crate::{base::command_line::walpost, os::terminal::quantity};

/// An entry is due for some seconds before each round. People hear of it after this many.
const LATE_SECONDS: f64 = 120.0;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MarkingStatus {
    pub outbox: String,
    /// Settled rows that wait for their marks, including those with an open dead letter.
    pub queued_entries: u64,
    /// For how long the oldest of them has been due.
    pub overdue_seconds: f64,
    /// Unsent rows that walpost will neither publish nor mark, up to 10,000. `None`: they were not counted yet.
    pub stray_rows: Option<u64>,
    /// The first of those, by its `order_by`.
    pub first_stray: Option<String>,
    /// Another publisher's slot, which has not passed the rows for over a minute.
    pub awaited_slot: Option<String>,
    /// Why a mark or a whole round has failed.
    pub error: Option<String>,
}

impl MarkingStatus {
    /// Returns whether rows stay unsent that an operator would expect to be marked.
    pub fn is_stuck(&self) -> bool {
        self.troubles().next().is_some()
    }

    pub fn describe_strays(&self) -> Option<String> {
        let rows = self.stray_rows.filter(|rows| *rows > 0)?;
        let first = self.first_stray.as_ref();
        Some(format!(
            "{}{} will be neither published nor marked; see {}",
            quantity(rows, "stray row"),
            first.map_or_default(|first| format!(", from {first} on,")),
            walpost("docs relay").inline()
        ))
    }

    pub fn describe_wait(&self) -> Option<String> {
        let slot = self.awaited_slot.as_ref()?;
        Some(format!(
            "rows stay unsent until slot {slot} has passed them; run its publisher, or uninstall it with its configuration"
        ))
    }

    fn troubles(&self) -> impl Iterator<Item = String> {
        let is_late = self.overdue_seconds >= LATE_SECONDS;
        let late = is_late.then(|| format!("{} overdue", duration(self.overdue_seconds)));
        let all = [
            self.error.clone(),
            self.describe_strays(),
            self.describe_wait(),
            late,
        ];
        all.into_iter().flatten()
    }
}

impl fmt::Display for MarkingStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let queued = quantity(self.queued_entries, "row");
        write!(f, "{}: {queued} queued", self.outbox)?;
        self.troubles().try_for_each(|text| write!(f, "; {text}"))
    }
}

/// Adds the gauges of these tables to a scrape.
pub(super) fn register(tables: &[MarkingStatus], registry: &mut Registry) {
    let mut add = |name: &str, help: &str, value_of: fn(&MarkingStatus) -> Option<f64>| {
        let family = Family::<[(&str, String); 1], Gauge<f64, AtomicU64>>::default();
        for table in tables {
            if let Some(value) = value_of(table) {
                let labels = [("outbox", table.outbox.clone())];
                family.get_or_create_owned(&labels).set(value);
            }
        }
        registry.register(name, help, family);
    };
    add(
        "marking_failing",
        "1 while rows cannot be marked as sent, as when a trigger or a constraint refuses a mark",
        |it| Some(it.error.is_some().into()),
    );
    add(
        "marking_overdue_seconds",
        "For how long the oldest published row has been due for its mark",
        |it| Some(it.overdue_seconds),
    );
    add(
        "marking_queued_entries",
        "Published rows and dead letters whose rows wait for their marks",
        |it| Some(it.queued_entries as f64),
    );
    add(
        "marking_stray_rows",
        "Unsent rows that walpost will neither publish nor mark, up to 10,000; counted once a minute",
        |it| it.stray_rows.map(|rows| rows as f64),
    );
}
