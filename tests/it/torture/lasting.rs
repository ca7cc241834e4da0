//! Faults that last while everything else has to go on: the phase ends when rows that have nothing to
//! do with it are in Kafka, not when the fault does.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use super::{
    is_exactly_once,
    keeper::Keeper,
    world::{self, REMOTE, TIGHT, WIDE},
};
use crate::harness::{Dice, load::rows, sql::Sql};

/// Rows of other topics are in Kafka within this, on a busy machine.
const ARRIVES_WITHIN: Duration = Duration::from_secs(20);

/// A Kafka client may ask the frozen broker for metadata. It turns to another one after `socket.timeout.ms` and
/// `api.version.request.timeout.ms`.
const CLIENT_GIVES_UP: Duration = Duration::from_secs(20);

/// What does not work.
#[derive(Clone, Copy, Debug, PartialEq)]
#[cfg_attr(not(feature = "rabbitmq"), expect(dead_code))]
pub enum Lasting {
    /// The only broker of a topic does not answer.
    FrozenBroker,
    /// It is gone, so its topic has no leader.
    NoLeader,
    /// No queue is bound to the exchange of a topic.
    NoBinding,
    NoExchange,
    /// Rows of a topic that is created only afterwards.
    NoTopic,
    /// Somebody's transaction has locked an open dead letter.
    LockedLetter,
    /// The same with the publisher's own row.
    LockedSlot,
    /// Commits wait for a standby that is not there.
    AbsentStandby,
}

impl Keeper<'_> {
    /// Begins and ends at rest.
    pub(super) fn last(&mut self, dice: &mut Dice) {
        use Lasting::{AbsentStandby, LockedLetter, LockedSlot, NoTopic};
        let of_topics = [&self.brokers.hindrances()[..], &[NoTopic]].concat();
        let mut kinds = of_topics.clone();
        // Events whose letters cannot be written stay on their way, and fill a small room.
        if self.is_roomy {
            kinds.extend([LockedLetter, LockedSlot, AbsentStandby]);
        }
        let fault = *dice.pick(&kinds);
        let count = dice.between(1, 5);
        self.history.fault("lasting", &format!("{fault:?}"), "");
        let locker = Sql::new(self.scene.server.superuser(&self.scene.tag));
        let mut kind = REMOTE.to_owned();
        match fault {
            NoTopic => kind = format!("late{}", self.scene.topics().len()),
            LockedLetter => {
                let letter = "SELECT id FROM walpost.dead_letter WHERE status IN ('pending', 'dead', 'held') ORDER BY random() LIMIT 1 FOR UPDATE";
                let locked = locker.try_rows(&format!("BEGIN; {letter}"));
                let locked = locked.ok().and_then(|rows| rows.into_iter().next());
                self.history
                    .note("lasting", &format!("letter {locked:?} is locked"));
            }
            LockedSlot => {
                let _ = locker.try_rows("BEGIN; SELECT 1 FROM walpost.slot FOR UPDATE");
            }
            AbsentStandby => self.set_standby("absent"),
            _ => self.brokers.hinder(self.scene, fault, true),
        }
        if of_topics.contains(&fault) {
            self.write(world::KEYS + 2, &kind, count);
        }
        if is_exactly_once() && self.brokers.hindrances().contains(&fault) {
            // A transaction waits for all its partitions. The rest that follows shows that it goes on.
            self.history.pass(dice.between(1_000, 15_000));
        } else {
            self.others_arrive(fault);
        }
        match fault {
            NoTopic => self.brokers.create_topic(self.scene, &kind),
            LockedLetter | LockedSlot => {
                let _ = locker.try_rows("ROLLBACK");
            }
            AbsentStandby => self.set_standby(""),
            _ => self.brokers.hinder(self.scene, fault, false),
        }
        self.history.note("lasting", "over");
    }

    fn set_standby(&self, name: &str) {
        self.surely(
            &format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'"),
            &format!("SELECT pg_reload_conf() WHERE '{name}' = (SELECT setting FROM pg_file_settings WHERE name = 'synchronous_standby_names' ORDER BY seqno DESC LIMIT 1)"),
        );
    }

    /// Rows of a key that nobody else writes; their events.
    fn write(&self, key: u64, kind: &str, count: u64) -> Vec<String> {
        self.sql.run(&format!(
            "INSERT INTO keys VALUES ('key-{key}') ON CONFLICT DO NOTHING"
        ));
        self.sql.column(&rows(key, kind, count, "lasting"))
    }

    fn others_arrive(&mut self, fault: Lasting) {
        let kinds = [(WIDE, world::KEYS), (TIGHT, world::KEYS + 1)];
        let (brokers, scene) = (self.brokers, self.scene);
        let mut tails = kinds.map(|(kind, _)| brokers.follow(scene, scene.topic(kind)));
        let within = match fault {
            Lasting::FrozenBroker => ARRIVES_WITHIN + CLIENT_GIVES_UP,
            _ => ARRIVES_WITHIN,
        };
        // The second time all that the fault holds back has come to its place.
        for _ in 0..2 {
            let written = kinds.map(|(kind, key)| self.write(key, kind, 3));
            let began = Instant::now();
            let mut missing: HashSet<String> = written.into_iter().flatten().collect();
            while !missing.is_empty() && !self.history.is_over() {
                self.look();
                for id in tails.iter_mut().flat_map(|tail| tail()) {
                    missing.remove(&id);
                }
                if !missing.is_empty() && began.elapsed() > within {
                    let text = format!(
                        "{fault:?} has nothing to do with events {missing:?}, but they have not arrived after {within:?}; {}",
                        self.tell()
                    );
                    return self.history.found("all wait for one", None, text);
                }
            }
            self.history.pass(2_000);
        }
    }
}
