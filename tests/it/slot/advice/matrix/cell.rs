//! One database with its application and publishers, and the verdict on its topics.

use std::sync::Arc;

use super::{
    condition::{Condition, HELD},
    operator::Publisher,
};
use crate::{
    checker::{Committed, consumer::as_consumer, judge},
    harness::{Scene, kafka::Kafka, postgres::Server, until, uuid},
};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    TwoGroups,
    TwoShards,
    /// The application also calls `walpost.emit`, and deletes some rows at once.
    WithoutRows,
    /// One slot, and a sequence fills the event id.
    SerialIds,
    /// As an ORM has it: a random primary key, `now()` as the order, and two events of a key in a transaction.
    EqualTimes,
}

impl Layout {
    pub const ALL: [Layout; 5] = [
        Self::TwoGroups,
        Self::TwoShards,
        Self::WithoutRows,
        Self::SerialIds,
        Self::EqualTimes,
    ];
}

/// Each of two shards has some of them.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Source {
    Row,
    Emitted,
    DeletedRow,
}

#[derive(Debug)]
struct Event {
    id: String,
    key: &'static str,
    payload: String,
    source: Source,
    /// Neither a table nor a usable slot need have it.
    may_be_lost: bool,
}

pub struct Cell {
    pub layout: Layout,
    pub conditions: Vec<Condition>,
    pub publishers: Vec<Publisher>,
    /// The application writes the payload into each of them.
    pub payload_columns: &'static [&'static str],
    /// The slots lack no event, so no announcement excuses anything.
    pub has_whole_slots: bool,
    /// The database lacks events that are published, and the application waits for the repair.
    pub went_back: bool,
    /// The rows that waited during the trouble are known to be published afterwards.
    pub cleans_waiting_rows: bool,
    /// The table with the rows from before `init`.
    pub first_table: &'static str,
    /// All that were committed since `init`, in their order.
    events: Vec<Event>,
    /// How many of them were published before the trouble.
    published: usize,
    pub scene: Scene,
}

impl Cell {
    pub fn new(server: Arc<Server>, layout: Layout, conditions: &[Condition]) -> Cell {
        let scene = Scene::on(server, Kafka::shared());
        scene.create_table("jsonb, unused boolean");
        scene.create_topic("order", 1, &[]);
        if layout == Layout::EqualTimes {
            scene.sql.run("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey, ADD PRIMARY KEY (event_id); CREATE INDEX ON outbox (occurred_at)");
        }
        let mapping = match layout {
            Layout::WithoutRows => "messages = true",
            Layout::SerialIds => "columns.event_id = 'seq'",
            Layout::EqualTimes => "order_by = 'occurred_at'",
            _ => "",
        };
        let publisher = |topic| Publisher::new(&scene, topic, mapping);
        let mut publishers = vec![publisher("order")];
        if layout == Layout::TwoGroups {
            scene.create_topic("copy", 1, &[]);
            publishers.push(publisher("copy"));
            let second = &mut publishers[1].walpost;
            second
                .set("postgres.group", "copy")
                .set("postgres.slot", "copy");
        }
        // Shards need PostgreSQL 15.
        if layout == Layout::TwoShards && scene.sql.number("SHOW server_version_num") >= 150_000 {
            publishers.push(publisher("order"));
            for (publisher, shard) in publishers.iter_mut().zip(["1/2", "2/2"]) {
                publisher
                    .walpost
                    .environment("WALPOST_POSTGRES__SHARD", shard);
            }
        }
        Cell {
            layout,
            conditions: conditions.to_vec(),
            publishers,
            payload_columns: &["payload"],
            has_whole_slots: false,
            went_back: false,
            cleans_waiting_rows: false,
            first_table: "outbox",
            events: Vec::new(),
            published: 0,
            scene,
        }
    }

    /// Leaves rows from before `init`, published events whose rows are removed, and waiting events.
    pub fn prepare(&mut self) {
        for key in KEYS {
            let key = format!("'{key}'");
            self.scene
                .insert_row(&[("aggregate_id", &key), ("event_type", "'Old'")]);
        }
        for publisher in &self.publishers {
            publisher.walpost.init();
        }
        self.write("Published");
        self.publish_and_clean_up("Published");
        self.meet_conditions();
        self.leave_waiting();
    }

    /// Publishes all events and some more, and leaves further ones waiting.
    pub fn go_on(&mut self) {
        self.write("Published");
        self.publish_and_clean_up("Published");
        self.leave_waiting();
    }

    fn leave_waiting(&mut self) {
        self.published = self.events.len();
        self.scene.wait_no_walsender();
        self.write("Waiting");
    }

    /// Publishes events that the restore of an earlier dump undoes.
    pub fn publish_past_the_dump(&mut self) {
        self.write("Undone");
        self.publishers.iter_mut().for_each(Publisher::publish);
        self.published = self.events.len();
        self.scene.wait_no_walsender();
        self.went_back = true;
    }

    pub fn repair_and_judge(&mut self) {
        let in_gap = self.events.len();
        if !self.went_back {
            self.write("InGap");
            if self.has(Condition::HeldKey) {
                self.write_event("InGap", HELD, Source::Row);
            }
        }
        if !self.has_whole_slots {
            self.allow_loss_from(in_gap);
        }
        self.start_job();
        // Each one cleans up before the next is repaired.
        for publisher in &mut self.publishers {
            publisher.repair(&self.scene);
            publisher.walpost.command(&["cleanup"]).expect(0, &[]);
        }
        self.release_held_key();
        // Now, because later events would hide an old one that has become the last of its key.
        if !self.went_back {
            self.judge();
        }
        self.write("Later");
        self.publish_and_clean_up("Later");
        self.judge();
        if self.cleans_waiting_rows {
            assert_eq!(self.rows("Waiting"), 0, "{}", self.transcript());
        }
        let old = format!(
            "SELECT count(*) FROM {} WHERE event_type = 'Old'",
            self.first_table
        );
        assert_eq!(
            self.scene.sql.number(&old),
            KEYS.len() as i64,
            "{}",
            self.transcript()
        );
    }

    /// Commits an event of each key.
    pub(super) fn write(&mut self, kind: &str) {
        if self.layout == Layout::WithoutRows {
            self.write_event(kind, KEYS[0], Source::Emitted);
            self.write_event(kind, KEYS[1], Source::DeletedRow);
        }
        for key in KEYS {
            self.scene.sql.run("BEGIN");
            self.write_event(kind, key, Source::Row);
            if self.layout == Layout::EqualTimes {
                self.write_event(kind, key, Source::Row);
            }
            self.scene.sql.run("COMMIT");
        }
    }

    pub(super) fn write_event(&mut self, kind: &str, key: &'static str, source: Source) {
        self.write_padded(kind, key, source, None);
    }

    pub(super) fn write_padded(
        &mut self,
        kind: &str,
        key: &'static str,
        source: Source,
        pad: Option<&str>,
    ) {
        let id = uuid();
        let pad = pad.map_or(String::new(), |pad| format!("\"pad\": \"{pad}\", "));
        let payload = format!("{{{pad}\"seq\": {}}}", self.events.len());
        let insert = format!(
            "INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type, {}) VALUES ('{id}', 'order', '{key}', '{kind}'{}) RETURNING seq",
            self.payload_columns.join(", "),
            format!(", '{payload}'").repeat(self.payload_columns.len())
        );
        let emit = format!(
            "SELECT walpost.emit('order', '{key}', '{kind}', '{payload}', event_id => '{id}')"
        );
        let number = self.scene.sql.value(&match source {
            Source::Row => insert,
            Source::Emitted => emit,
            Source::DeletedRow => format!("{insert}; DELETE FROM outbox WHERE event_id = '{id}'"),
        });
        self.events.push(Event {
            id: number
                .filter(|_| self.layout == Layout::SerialIds)
                .unwrap_or(id),
            key,
            payload,
            source,
            may_be_lost: false,
        });
    }

    /// Repeats both while a transaction of another cell holds clean-up back.
    fn publish_and_clean_up(&mut self, kind: &str) {
        until(
            format!("clean-up removes the rows of type {kind}"),
            90,
            || {
                self.publishers.iter_mut().for_each(Publisher::publish);
                for publisher in &self.publishers {
                    publisher.walpost.command(&["cleanup"]).expect(0, &[]);
                }
                (self.rows(kind) == 0).then_some(())
            },
        );
    }

    fn rows(&self, kind: &str) -> i64 {
        let text = format!("SELECT count(*) FROM outbox WHERE event_type = '{kind}'");
        self.scene.sql.number(&text)
    }

    fn allow_loss_from(&mut self, first: usize) {
        for event in &mut self.events[first..] {
            event.may_be_lost = event.source != Source::Row;
        }
    }

    /// Drops the slots, and with them the only copy of the waiting events without a row.
    pub fn lose_slots(&mut self) {
        self.as_owner("SELECT pg_drop_replication_slot(slot) FROM walpost.slot");
        self.allow_loss_from(self.published);
    }

    pub fn dump(&self, option: &str) -> String {
        self.scene
            .server
            .dump(&self.scene.tag, &[option])
            .expect("a dump")
    }

    pub fn oid(&self) -> i64 {
        self.scene.sql.number("SELECT 'outbox'::regclass::oid")
    }

    pub fn as_owner(&self, statements: &str) {
        super::operator::run_as_owner(&self.scene, statements);
    }

    /// Adds these lines to the `[[outbox]]` of each publisher.
    pub fn map(&mut self, lines: &str) {
        self.publishers.iter_mut().for_each(|one| one.map(lines));
    }

    fn transcript(&self) -> String {
        self.publishers.iter().map(Publisher::transcript).collect()
    }

    /// Judges each topic as a consumer that drops duplicates. A row from before `init` counts as invented.
    fn judge(&self) {
        let said = self.transcript();
        let excusing = self.publishers.iter().filter(|_| !self.has_whole_slots);
        let announced: String = excusing.map(Publisher::announcements).collect();
        for topic in self.scene.topics() {
            let records = self.scene.kafka.read(&topic);
            let has_arrived = |event: &Event| records.iter().any(|one| one.event_id() == event.id);
            let owed = self
                .events
                .iter()
                .filter(|event| has_arrived(event) || !self.is_given_up(event));
            let owed = owed.zip(0..).map(|(event, seq)| Committed {
                id: event.id.clone(),
                key: Some(event.key.into()),
                seq,
                value: Some(event.payload.clone().into()),
            });
            let arrived = Vec::from_iter(records.iter().map(|record| record.arrived()));
            let verdict = as_consumer(judge(&Vec::from_iter(owed), &arrived), &announced);
            assert!(verdict.is_clean(), "{topic}: {verdict}\n{said}");
            // What is announced for events without a row does not excuse the last record of other keys.
            for key in KEYS[2..]
                .iter()
                .filter(|_| self.layout == Layout::WithoutRows)
            {
                let last = records
                    .iter()
                    .rfind(|one| one.key.as_deref() == Some(key.as_bytes()));
                let newest = self.events.iter().rfind(|event| event.key == *key);
                assert_eq!(
                    last.map(|one| one.event_id()),
                    newest.map(|event| &*event.id),
                    "{said}"
                );
            }
        }
    }

    /// The event could not be saved, and a command that succeeded has said so.
    fn is_given_up(&self, event: &Event) -> bool {
        let words = match event.source {
            Source::Emitted => "walpost.emit.* lost",
            _ => "deleted.*(lost|cannot be published)|lost.*deleted",
        };
        event.may_be_lost && self.publishers.iter().any(|one| one.has_announced(words))
    }
}
