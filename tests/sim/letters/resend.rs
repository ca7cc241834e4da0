//! Letters of `walpost.resend`. They have no position, and hold no key.

use walpost::core::record::{mapping::Role, row::Reread, stored::KeptRow};

use super::*;

#[derive(Clone, Debug)]
pub struct Resend {
    pub event: usize,
    pub status: Status,
    /// `None`: clean-up has removed the row.
    pub row: Option<Vec<u8>>,
}

impl Resend {
    pub(super) fn wanted(&self, id: i64) -> Option<DueDeadLetter> {
        (self.status == Status::Replaying).then(|| DueDeadLetter {
            id,
            outbox: String::new(),
            topic: String::new(),
            key: None,
            place: None,
            original_place: None,
        })
    }

    pub(super) fn letter(&self, id: i64) -> Option<DeadLetter> {
        let row = |tuple| DeadLetterBody::Row {
            row: KeptRow::of_table(
                Role::ALL.map(|role| (role.name().into(), TEXT)).into(),
                tuple,
            ),
            origin: Origin::Table(Reread::Resend),
        };
        (self.status == Status::Replaying).then(|| DeadLetter {
            id,
            outbox: OUTBOX.into(),
            topic: String::new(),
            key: None,
            place: None,
            event_id: Some(self.event.to_string()),
            committed_at: PgTime::new(0),
            attempts: 0,
            failed: false,
            resend: true,
            body: self
                .row
                .clone()
                .map_or(DeadLetterBody::Broken(String::new()), row),
        })
    }
}

impl Letters {
    /// The new letter's id.
    pub fn resend(&mut self, event: usize, row: Option<Vec<u8>>) -> i64 {
        self.last += 1;
        let status = Status::Replaying;
        self.resends
            .insert(self.last, Resend { event, status, row });
        self.last
    }
}
