//! Ordinary things that a recovery meets besides its trouble. They are the third dimension of the matrix.

use super::{
    cell::{Cell, Source},
    operator::{Job, Publisher},
};
use crate::harness::{sql::Sql, until, uuid};

/// The key of [`Condition::HeldKey`].
pub const HELD: &str = "held";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Condition {
    /// A batch job of this database outlasts the first `recover`.
    JobHere,
    /// So does one that updates every row, also those that clean-up has kept from before `init`.
    Migration,
    /// Another database had a transaction open when the last events were published.
    JobElsewhere,
    /// The newest event of a key was corrected, resent and ignored.
    Resent,
    /// An event is too large for its topic, and later ones of its key wait.
    HeldKey,
}

impl Condition {
    pub const ALL: [Condition; 5] = [
        Self::JobHere,
        Self::Migration,
        Self::JobElsewhere,
        Self::Resent,
        Self::HeldKey,
    ];
}

impl Cell {
    pub(super) fn has(&self, condition: Condition) -> bool {
        self.conditions.contains(&condition)
    }

    /// Causes the conditions that need a publisher. Their rows stay in the table.
    pub(super) fn meet_conditions(&mut self) {
        if self.has(Condition::Resent) {
            self.correct_and_resend();
        }
        if self.has(Condition::HeldKey) {
            self.limit_records("20000");
            let pad = String::from_iter((0..1000).map(|_| uuid()));
            self.write_padded("Held", HELD, Source::Row, Some(&pad));
            self.write_event("Held", HELD, Source::Row);
            self.publishers.iter_mut().for_each(Publisher::publish);
        }
        if self.has(Condition::JobElsewhere) {
            let job = Sql::new(self.scene.server.superuser("postgres"));
            job.run("BEGIN; SELECT pg_current_xact_id()");
            self.write("BesideJob");
            self.publishers.iter_mut().for_each(Publisher::publish);
            job.run("COMMIT");
        }
    }

    fn correct_and_resend(&mut self) {
        self.write_event("Resent", "resent", Source::Row);
        self.scene
            .sql
            .run("ALTER TABLE outbox ALTER headers SET DEFAULT '[1]'");
        self.write_event("Resent", "resent", Source::Row);
        self.publishers.iter_mut().for_each(Publisher::publish);
        self.scene.sql.run(
            "ALTER TABLE outbox ALTER headers DROP DEFAULT; UPDATE outbox SET headers = NULL WHERE headers IS NOT NULL;
             SELECT set_config('walpost.slot', slot, true), walpost.resend(event_id) FROM walpost.dead_letter",
        );
        self.publish_until(
            "NOT EXISTS (SELECT FROM walpost.dead_letter WHERE status = 'replaying')",
        );
        let ignore = "SELECT set_config('walpost.slot', slot, true), walpost.ignore(id, 'resent') FROM walpost.dead_letter WHERE life IS NOT NULL";
        assert!(!self.scene.sql.rows(ignore).is_empty());
    }

    /// Gives the first publisher's operator the batch job, if there is one.
    pub(super) fn start_job(&mut self) {
        let statement = if self.has(Condition::Migration) {
            "UPDATE outbox SET schema_version = schema_version"
        } else if self.has(Condition::JobHere) {
            "SELECT pg_current_xact_id()"
        } else {
            return;
        };
        let session = Sql::new(self.scene.server.superuser(&self.scene.tag));
        session.run(&format!("BEGIN; {statement}"));
        self.publishers[0].job = Some(Job(session));
    }

    pub(super) fn release_held_key(&mut self) {
        if self.has(Condition::HeldKey) {
            self.limit_records("1000000");
            // Unlike AND, CASE fixes the order: the replay runs although events are open.
            self.publish_until(
                "CASE WHEN (SELECT count(walpost.replay(id))
                     FROM (SELECT id FROM walpost.dead_letter WHERE status IN ('pending', 'dead') FOR UPDATE) failed) = 0
                 THEN NOT EXISTS (SELECT FROM walpost.open_event) END",
            );
        }
    }

    fn limit_records(&self, bytes: &str) {
        for topic in self.scene.topics() {
            let limit = [("max.message.bytes", bytes)];
            self.scene.kafka.configure(&topic, &limit);
        }
    }

    fn publish_until(&mut self, condition: &str) {
        self.publishers.iter_mut().for_each(Publisher::start);
        until(condition, 60, || {
            self.scene.sql.value(&format!("SELECT 1 WHERE {condition}"))
        });
        self.publishers
            .iter_mut()
            .for_each(Publisher::drain_and_stop);
    }
}
