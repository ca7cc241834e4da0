//! The steps that exactly-once delivery adds to a start, as in `src/pipeline/publisher/receipts.rs`.

use walpost::{
    core::receipt::{Delivered, Found, Subject},
    fault,
};

use super::{table::Opened, *};

/// What a start has learned so far.
pub struct Opening {
    subject: Subject,
    table: Option<Opened>,
    /// Of its producer.
    epoch: u64,
    found: Option<Found>,
}

impl Process {
    pub(super) fn open_receipts(&mut self, outside: &Outside, table: Option<Opened>) {
        let (disk, start) = (&outside.postgres.disk, outside.postgres.confirmed);
        let subject = Subject {
            transactional_id: outside.postgres.cluster().to_string(),
            publication: "walpost".into(),
            generation: disk.generation,
            topics: vec![outside.kafka.borrow().once.topic_rule.to_string()],
            other_epochs: self.taken.0 - disk.once_epochs,
            is_backfill: table.is_some(),
            start,
            repeats_to: disk.repeats_to.filter(|to| *to > start),
        };
        self.opening = Some(Opening {
            subject,
            table,
            epoch: 0,
            found: None,
        });
        self.phase = Phase::Starting(Stage::Fence);
    }

    /// Fences, or reads the receipts. Both go on although the slot's locks may be lost.
    pub(super) fn ask_kafka(&mut self, outside: &mut Outside, stage: Stage) {
        if self.cut_off.is_none() {
            outside.postgres.ping(self.link.pid, outside.clock);
        }
        if !outside.kafka.borrow().is_reachable() {
            return self.pause(outside);
        }
        let mut kafka = outside.kafka.borrow_mut();
        let opening = self.opening.as_mut().expect("a start");
        if (stage == Stage::Fence) != fault!(ReadBeforeFencing) {
            opening.epoch = kafka.fence(outside.dice);
        } else {
            let found = kafka.receipts.search(&opening.subject);
            if let Some(doubt) = found.doubt
                && !kafka.receipts.has_cause(doubt, &opening.subject)
            {
                outside.blame(format!("doubt: {doubt:?} has no cause"));
            }
            outside.say(self.number, || {
                let (rows, doubt) = (found.delivered.events(), found.doubt);
                format!("finds receipts for {rows} rows, doubt: {doubt:?}")
            });
            opening.found = Some(found);
        }
        self.phase = Phase::Starting(match stage {
            Stage::Fence => Stage::Search,
            _ => Stage::Resolve,
        });
    }

    /// Resolves the dead letters that the receipts name, if the epoch is still ours, and loads the others.
    pub(super) fn resolve(&mut self, outside: &mut Outside) {
        if outside.postgres.disk.term() != self.taken {
            return self.pause(outside);
        }
        let opening = self.opening.as_mut().expect("a start");
        let (subject, table) = (opening.subject.clone(), opening.table.take());
        let found = opening.found.as_ref().expect("a search");
        let resolved = outside.postgres.disk.letters.resolve_named(&found.letters);
        if !resolved.is_empty() {
            outside.postgres.disk.end += 200;
            outside.say(self.number, || format!("resolves letters {resolved:?}"));
        }
        if found.doubt.is_some() {
            outside.announce_doubt(subject.start, table.as_ref().map(Opened::first_row));
        }
        if let Some(table) = table {
            return self.begin_table(outside, table);
        }
        self.load(
            outside,
            subject.generation,
            subject.start,
            subject.repeats_to,
        );
        self.phase = Phase::Starting(Stage::Stream);
    }

    /// Gives the sink the stream's first producer, and returns the rows to skip. `None` without the mode.
    pub(super) fn hand_over(&mut self, outside: &Outside) -> Option<Delivered> {
        let opening = self.opening.take()?;
        let found = opening.found.expect("a search");
        let cluster = outside.kafka.borrow().receipts.cluster;
        let opens = found.doubt.map(|_| (opening.subject, cluster));
        let transactions = Transactions::new(self.number, opening.epoch, opens);
        self.handle_sink(outside, [transactions.started(outside, found.chain)]);
        self.transactions = Some(transactions);
        Some(found.delivered)
    }
}
