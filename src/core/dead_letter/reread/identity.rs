//! Recognises the event of a dead letter in a row that is read again, at another position.

use std::collections::HashMap;

use crate::core::{
    record::{
        event_time::{is_later, own_time},
        row::OutboxRow,
    },
    wal::position::PgTime,
};

/// Events with an open or ignored dead letter.
#[derive(Debug, Default)]
pub struct EventsWithDeadLetter(HashMap<Box<[u8]>, Vec<KnownEvent>>);

/// The dead letter that stands in for a row that is read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandIn {
    Ignored,
    /// A resend was published in its place. The row in the WAL is outdated, and the one in the table counts as published.
    Resent,
    /// An open one, by its id.
    Open(i64),
}

impl StandIn {
    pub fn open(self) -> Option<i64> {
        match self {
            StandIn::Open(id) => Some(id),
            StandIn::Ignored | StandIn::Resent => None,
        }
    }
}

/// What distinguishes events with the same id. Ids can start again (`TRUNCATE … RESTART IDENTITY`).
#[derive(Debug)]
pub struct KnownEvent {
    pub left: StandIn,
    /// The table, with its schema.
    pub outbox: Box<str>,
    pub order_by: Option<Box<str>>,
    pub record_ms: Option<i64>,
    pub committed_at: PgTime,
}

impl EventsWithDeadLetter {
    /// Adds an event by its id, or by its value of `order_by` if it has no id.
    pub fn add(&mut self, id: &[u8], known: KnownEvent) {
        self.0.entry(id.into()).or_default().push(known);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the dead letter that stands in for a row of the table.
    pub fn of(&self, row: &OutboxRow<'_>) -> Option<StandIn> {
        self.of_streamed(row)
            .filter(|left| *left != StandIn::Resent)
    }

    /// Returns the dead letter that stands in for a row of the stream.
    pub fn of_streamed(&self, row: &OutboxRow<'_>) -> Option<StandIn> {
        if self.0.is_empty() {
            return None;
        }
        let order_by = row.order_by();
        let mut known = self.0.get(row.event_id().or(order_by)?)?.iter();
        known
            .find(|known| known.is(row, order_by))
            .map(|known| known.left)
    }
}

impl KnownEvent {
    fn is(&self, row: &OutboxRow<'_>, order_by: Option<&[u8]>) -> bool {
        let differs = |letter: &str| order_by.is_some_and(|row| row != letter.as_bytes());
        // The time that the row's record would have had at the dead letter's commit, if a column gives it.
        let own = own_time(row, self.committed_at);
        let is_other_time = own.is_some_and(|own| self.record_ms.is_some_and(|ms| ms != own));
        row.shape.mapping.table.is(&self.outbox)
            && !self.order_by.as_deref().is_some_and(differs)
            && !is_other_time
            && !is_later(row, self.committed_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{
        dispatch::tests::tuple,
        record::{column_types::Types, mapping::Role, shape::Shape, tests::mapping},
        wal::pgoutput::{Column, Relation, Tuple},
    };

    #[test]
    fn an_id_that_came_again_is_another_event() {
        let column = |role: Role| Column {
            name: role.name().into(),
            type_oid: 25,
        };
        let relation = Relation {
            id: 1,
            namespace: "s".into(),
            name: "t".into(),
            columns: Role::ALL.into_iter().map(column).collect(),
        };
        let mapping = mapping(
            "table = \"s.t\"\ntopic = \"x\"\norder_by = \"payload\"\ntimestamp_column = \"aggregate_id\"",
        );
        let shape = Shape::new(&relation, &mapping, &Types::default());
        let mut with_letter = EventsWithDeadLetter::default();
        let known = |id, order_by: &str| KnownEvent {
            left: StandIn::Open(id),
            outbox: "s.t".into(),
            order_by: Some(order_by.into()),
            record_ms: None,
            committed_at: PgTime::new(0),
        };
        let row = tuple("x", None, "3");
        let row = OutboxRow::new(&shape, Tuple::from_bytes(&row)).unwrap();
        with_letter.add(b"3", known(1, "another number"));
        assert_eq!(with_letter.of(&row), None);
        with_letter.add(b"3", known(2, "3"));
        assert_eq!(with_letter.of(&row), Some(StandIn::Open(2)));
        // All numbers began again ten minutes after the dead letter's commit.
        let row = tuple("x", Some("2000-01-01 00:10:00+00"), "3");
        let row = OutboxRow::new(&shape, Tuple::from_bytes(&row)).unwrap();
        assert_eq!(with_letter.of(&row), None);
    }
}
