//! Histories for deliberate faults that random ones rarely bring out. Each takes place under the usual load and gets
//! the usual verdict; a publisher without the fault passes it.

use std::time::{Duration, Instant};

use walpost::base::faults::Planted;

use super::{
    keeper::{Keeper, SEES_WITHIN},
    kinds::Kinds,
    world::{self, WIDE},
};
use crate::harness::{
    Dice, Run,
    load::{noise, rows},
    sql::Sql,
};

/// Neither the writers nor the lasting faults use this key and this type.
const KEY: u64 = world::KEYS + 3;
const KIND: &str = "occasion";

/// Time for a publisher to do what it must not. A correct one lets all of it pass.
const TEMPTED: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Occasion {
    /// Gaps of the publication, which the operator accepts. The verdict excuses rows next to their edges.
    Gaps,
    /// A topic refuses its first record while more of that key follow, and takes it later.
    RefusedFirst,
    /// A record is refused while the table of dead letters is locked.
    LockedLetters,
    /// The publisher is killed when it has read rows of the table that have not reached Kafka.
    KilledInTable,
    /// The publisher loses the slot unnoticed, with rows that its Kafka client does not have yet.
    Superseded,
}

impl Occasion {
    /// `None`: most random histories bring it out.
    pub fn of(fault: &str) -> Option<Occasion> {
        match Planted::named(fault)? {
            Planted::LoseAtChange => Some(Occasion::Gaps),
            Planted::DropOutcome | Planted::PassHeld | Planted::TrustBrokers => {
                Some(Occasion::RefusedFirst)
            }
            Planted::ConfirmUnwritten => Some(Occasion::LockedLetters),
            Planted::NoteEarly => Some(Occasion::KilledInTable),
            Planted::SendUnverified => Some(Occasion::Superseded),
            _ => None,
        }
    }

    pub fn kinds(self) -> Kinds {
        Kinds {
            occasion: Some(self),
            poison: matches!(self, Occasion::RefusedFirst | Occasion::LockedLetters),
            take_overs: self == Occasion::Superseded,
            ..Kinds::none()
        }
    }
}

impl Keeper<'_> {
    /// Ends the run.
    pub(super) fn provoke(&mut self, occasion: Occasion, dice: &mut Dice) {
        self.sql
            .run(&format!("INSERT INTO keys VALUES ('key-{KEY}')"));
        self.wait_roles();
        self.rest();
        self.history.fault("occasion", &format!("{occasion:?}"), "");
        match occasion {
            Occasion::Gaps => {
                while self.pause(dice) {
                    self.change_publication(dice);
                }
            }
            Occasion::RefusedFirst => self.refuse_first(dice),
            Occasion::LockedLetters => self.refuse_while_locked(dice),
            Occasion::KilledInTable => self.kill_in_table(dice),
            Occasion::Superseded => self.supersede(),
        }
        self.history.end();
    }

    fn refuse_first(&mut self, dice: &mut Dice) {
        self.scene
            .create_topic_at(KIND, &[&[1]], &world::limited_to("500000"));
        // The first row fills a batch. The delay lets the next batch leave before the refusal is back.
        let refused = rows(KEY, KIND, 1, &noise(dice, 995_000));
        let behind = rows(KEY, KIND, 3, &noise(dice, 10_000));
        let wire = &self.publishers[0].wires.broker;
        wire.delay(20);
        self.sql.run(&format!("BEGIN; {refused} {behind} COMMIT"));
        self.rest();
        wire.forward();
        self.rest();
        self.scene
            .kafka
            .configure(&self.scene.topic(KIND), &world::topic_settings(KIND));
    }

    fn refuse_while_locked(&mut self, dice: &mut Dice) {
        self.scene
            .create_topic_at(KIND, &[&[1]], &world::limited_to("500000"));
        let locker = Sql::new(self.scene.server.superuser(&self.scene.tag));
        locker.run("BEGIN; LOCK TABLE walpost.dead_letter IN SHARE MODE");
        self.sql.run(&rows(KEY, KIND, 1, &noise(dice, 995_000)));
        self.wait(TEMPTED, |_| false);
        locker.run("ROLLBACK");
        self.rest();
        self.scene
            .kafka
            .configure(&self.scene.topic(KIND), &world::topic_settings(KIND));
    }

    fn kill_in_table(&mut self, dice: &mut Dice) {
        self.history.distrust_slot(true);
        self.stop(0);
        self.drop_slot();
        self.sql.run(&rows(KEY, WIDE, 500, "only in the table"));
        self.recover(dice);
        let wire = &self.publishers[0].wires.broker;
        wire.swallow();
        self.start(0);
        let has_logged = |keeper: &Self, words| {
            let log = keeper.publishers[0].run.as_ref().map(Run::log);
            log.is_some_and(|log| log.contains(words))
        };
        self.wait(SEES_WITHIN, |k| {
            has_logged(k, "publishing rows of the table")
        });
        self.wait(TEMPTED, |k| has_logged(k, "replication started"));
        self.kill(0);
        wire.forward();
        wire.reset_swallowed();
        self.start(0);
    }

    fn supersede(&mut self) {
        const ROWS: i64 = 2_000;
        self.scene
            .create_topic_at(KIND, &[&[1]], &world::topic_settings(KIND));
        let wires = self.publishers[self.publishing().unwrap_or_default()].wires;
        // Rows of a new topic stay out of the client until the brokers have described the topic.
        wires.broker.delay(600_000);
        self.sql
            .run(&rows(KEY, KIND, ROWS.cast_unsigned(), "waits"));
        let is_received = format!(
            "SELECT 1 FROM pg_stat_replication WHERE write_lsn >= '{}'",
            self.scene.current_lsn()
        );
        self.wait(TEMPTED, |keeper| keeper.ask(&is_received).is_some());
        wires.postgres.swallow();
        let scene = self.scene;
        let arrived = || scene.kafka.count(&scene.topic(KIND));
        self.wait(SEES_WITHIN, |_| arrived() >= Some(ROWS));
        self.history
            .note("occasion", "the former publisher reaches Kafka again");
        wires.broker.forward();
        self.wait(TEMPTED, |_| arrived() >= Some(2 * ROWS));
        wires.postgres.forward();
        wires.postgres.reset_swallowed();
    }

    /// Goes on after `longest` in any case: only the verdict says what is wrong.
    pub(super) fn wait(&mut self, longest: Duration, mut is_done: impl FnMut(&Self) -> bool) {
        let began = Instant::now();
        while !is_done(self) && began.elapsed() < longest && self.history.pass(100) {
            self.look();
        }
    }
}
