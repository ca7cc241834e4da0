//! The steps that exactly-once delivery adds to a start, as in `src/pipeline/publisher/receipts.rs`.

use walpost::{
    core::{
        receipt::{Delivered, Doubt, Found, Search, Subject},
        sink::kafka::transaction::commit_check::{CheckResult, CommitCheck},
    },
    fault,
};

use super::{table::Opened, transactions::ask_offsets, *};

/// What a start has learned so far.
pub struct Opening {
    subject: Subject,
    table: Option<Opened>,
    /// Of its producer.
    epoch: u64,
    search: Option<Search>,
    /// Of the newest receipt's commit, with the time of its next question.
    check: Option<(CommitCheck, Duration)>,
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
            search: None,
            check: None,
            found: None,
        });
        self.phase = Phase::Starting(Stage::Fence);
    }

    /// Fences, reads the receipts, or checks the newest one. All go on although the slot's locks may be lost. `false`: it
    /// waits.
    pub(super) fn ask_kafka(&mut self, outside: &mut Outside, stage: Stage) -> bool {
        if self.cut_off.is_none() {
            outside.postgres.ping(self.link.pid, outside.clock);
        }
        if stage == Stage::CheckCommit {
            return self.check_commit(outside);
        }
        if !outside.kafka.borrow().is_reachable() {
            self.pause(outside);
            return true;
        }
        let mut kafka = outside.kafka.borrow_mut();
        let opening = self.opening.as_mut().expect("a start");
        if (stage == Stage::Fence) != fault!(ReadBeforeFencing) {
            opening.epoch = kafka.fence(Some(self.number), outside.dice);
            self.leaders.on_fence(kafka.leaderless());
        } else {
            let Some(search) = kafka.receipts.search(&opening.subject) else {
                return false;
            };
            if search.relies_on_newest() {
                let offsets = search.newest_offsets().to_vec();
                let check = CommitCheck::at_start(offsets);
                opening.check = Some((check, outside.clock));
            }
            opening.search = Some(search);
        }
        drop(kafka);
        self.phase = Phase::Starting(match stage {
            Stage::Fence => Stage::Search,
            _ => Stage::CheckCommit,
        });
        if stage == Stage::Search {
            self.judge_search(outside);
        }
        true
    }

    /// Ends a search that needs no check.
    fn judge_search(&mut self, outside: &mut Outside) {
        let opening = self.opening.as_mut().expect("a start");
        let Some(mut search) = opening.search.take_if(|_| opening.check.is_none()) else {
            return;
        };
        let mut kafka = outside.kafka.borrow_mut();
        kafka.receipts.read_uncommitted(&mut search);
        let mut newest = search.newest_offsets().iter();
        let may_be_open = newest.any(|first| kafka.may_fail_check(first));
        let found = search.finish();
        if opening.epoch == kafka.coordinator.epoch {
            kafka.expect_watched(&found.may_be_open);
        }
        let has_cause = found.doubt.is_none_or(|doubt| match doubt {
            Doubt::Unmarked => may_be_open,
            doubt => kafka.receipts.has_cause(doubt, &opening.subject),
        });
        if !has_cause {
            outside.blame(format!("doubt: {:?} has no cause", found.doubt));
        }
        outside.say(self.number, || {
            let (rows, doubt) = (found.delivered.events(), found.doubt);
            format!("finds receipts for {rows} rows, doubt: {doubt:?}")
        });
        opening.found = Some(found);
        self.phase = Phase::Starting(Stage::Resolve);
    }

    fn check_commit(&mut self, outside: &mut Outside) -> bool {
        let opening = self.opening.as_mut().expect("a start");
        let (check, due) = opening.check.as_mut().expect("a check");
        if outside.clock < *due {
            return false;
        }
        let mut kafka = outside.kafka.borrow_mut();
        let asked = ask_offsets(check, &mut kafka, self.number, &mut self.leaders);
        drop(kafka);
        match asked {
            Err(next) => *due = next,
            Ok(CheckResult::Unanswered) => self.pause(outside),
            Ok(result) => {
                if result == CheckResult::Open {
                    let search = opening.search.as_mut().expect("a search");
                    search.distrust(Doubt::Unmarked);
                }
                opening.check = None;
                self.judge_search(outside);
            }
        }
        true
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
            outside.postgres.disk.resolved_at = outside.postgres.disk.end;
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
        let transactions = Transactions::new(self.number, opening.epoch, opens, found.may_be_open);
        self.handle_sink(outside, [transactions.started(outside, found.chain)]);
        self.transactions = Some(transactions);
        Some(found.delivered)
    }
}
