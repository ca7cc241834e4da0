//! Runs with `auto_recover`. The publishers pause where those of other runs exit, so the verdict judges each pause instead.
//!
//! | the slot is lost, and | who recovers it |
//! |---|---|
//! | Neither a promotion nor an invalidation is the cause | The operator. A publisher may, if a promotion has come in between |
//! | It is invalidated, and the publishers have recovered it from three invalidations | The operator |
//! | An earlier backfill is unfinished | The operator |
//! | `recover` asks which rows to publish, because the table was rewritten | The operator |
//! | Any other | A publisher |

use std::{
    fs,
    ops::Range,
    thread::sleep,
    time::{Duration, Instant},
};

use super::{
    history::{Moment, now},
    keeper::{Keeper, SEES_WITHIN},
    operator::PATIENCE,
    report,
};
use crate::harness::Dice;

/// The keeper's turns in which the server loses the slot. A long run can thus reach the limit of invalidations.
pub(super) const LOSING_TURNS: [u64; 4] = [2, 4, 5, 7];

const MOST_RECOVERIES: u64 = 3;
const RECOVERIES: &str = "SELECT count(*) FROM walpost.audit_log WHERE verb = 'auto-recover'";
const INVALIDATIONS: &str = "SELECT count(*) FROM walpost.audit_log WHERE verb = 'auto-recover' AND detail ->> 'cause' = 'invalidation'";

/// The rule takes no dice, and its period has no factor in common with those of the other choices by seed.
pub fn is_drawn(seed: u64) -> bool {
    seed % 7 > 3
}

/// What took the slot.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Culprit {
    /// By a promotion or an invalidation.
    Server,
    Person,
}

/// The state before a slot is lost.
pub(super) struct Baseline {
    recoveries: u64,
    invalidations: u64,
    /// The timeline of the last take-over.
    timeline: u64,
}

enum Outcome {
    Recovered,
    /// The publishers rightly wait for an operator, for this reason.
    Paused(&'static str),
}

/// A publisher may pause in this period, with a reason that has these words.
pub(super) struct AllowedPause {
    pub during: Range<Moment>,
    pub words: &'static str,
}

impl Keeper<'_> {
    /// Waits for a take-over, because without one a promoted server counts as a copy.
    pub(super) fn take_baseline(&mut self) -> Baseline {
        let query = format!(
            "SELECT timeline FROM walpost.timeline WHERE slot = '{}' AND hosts IS NOT NULL",
            self.slot
        );
        let timeline = self.wait_through_faults("no take-over", |it| it.ask_primary(&query));
        Baseline {
            recoveries: self.ask_primary(RECOVERIES).unwrap_or_default(),
            invalidations: self.ask_primary(INVALIDATIONS).unwrap_or_default(),
            timeline: timeline.unwrap_or_default(),
        }
    }

    /// Applies the table at the top of this file, until the slot is recovered.
    pub(super) fn recover_or_wait(&mut self, culprit: Culprit, before: &Baseline, dice: &mut Dice) {
        let began = Instant::now();
        self.start_all();
        // The next process has to continue an interrupted recovery.
        for _ in 0..*dice.pick(&[0, 0, 1, 2]) {
            sleep(Duration::from_millis(dice.between(50, 4_000)));
            let n = self.victim(dice);
            self.fault(n, "killed", " after the slot's loss");
            self.kill(n);
            self.start(n);
        }
        let text = match self.wait_through_faults("not recovered", |it| it.outcome(culprit, before))
        {
            None => return,
            Some(Outcome::Recovered) => format!("recovered within {:.1?}", began.elapsed()),
            Some(Outcome::Paused(why)) => {
                self.recover(dice);
                format!("needed an operator: {why}")
            }
        };
        println!("  auto_recover {text}");
        self.history.note("auto_recover", &text);
        self.judge_recoveries(culprit, before);
    }

    fn outcome(&self, culprit: Culprit, before: &Baseline) -> Option<Outcome> {
        let slot = &self.slot;
        let is_recovered = format!(
            "SELECT 1 FROM walpost.slot s JOIN pg_replication_slots r ON r.slot_name = s.slot
             WHERE s.slot = '{slot}' AND s.state = 'ready' AND r.wal_status <> 'lost' AND ({RECOVERIES}) > {}
               AND NOT EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND b.rows_left IS NULL AND b.read_to IS NULL)",
            before.recoveries
        );
        if self.ask_primary(&is_recovered).is_some() {
            return Some(Outcome::Recovered);
        }
        let reasons: Vec<String> = (0..self.publishers.len()).map(|n| self.reason(n)).collect();
        let one_says = |words: &str| reasons.iter().any(|reason| reason.contains(words));
        let backfill = format!(
            "SELECT 1 FROM walpost.backfill WHERE slot = '{slot}' AND (read_to IS NULL OR reads_again)"
        );
        let why = if culprit == Culprit::Person {
            let all_ask = reasons.iter().all(|it| it.contains("walpost recover"));
            all_ask.then_some("somebody has taken the slot")?
        } else if one_says("three times") && self.invalidations >= MOST_RECOVERIES {
            "the limit is reached"
        } else if one_says("backfill is unfinished") && self.ask_primary(&backfill).is_some() {
            "a backfill is unfinished"
        } else {
            one_says("would begin at an old row").then_some("the table was rewritten")?
        };
        Some(Outcome::Paused(why))
    }

    /// One loss allows at most one entry in the audit log.
    fn judge_recoveries(&mut self, culprit: Culprit, before: &Baseline) {
        let logged = self.ask_primary(RECOVERIES).unwrap_or_default();
        let count = logged.saturating_sub(before.recoveries);
        let timeline = self.ask_primary(
            "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int",
        );
        let is_within_limit = culprit == Culprit::Server && self.invalidations < MOST_RECOVERIES;
        let allowed = u64::from(is_within_limit || timeline > Some(before.timeline));
        if count > allowed {
            let text = format!("{count} recoveries, of {allowed} allowed; {}", self.tell());
            self.history.found("recovered unasked", None, text);
        }
        let invalidations = self.ask_primary(INVALIDATIONS).unwrap_or_default();
        self.invalidations += invalidations.saturating_sub(before.invalidations);
    }

    /// Waits until a publisher is paused with a reason that has these words. Returns `false` after a finding.
    pub(super) fn pauses(&mut self, n: usize, words: &[&str]) -> bool {
        self.start_all();
        let is_paused = |keeper: &Self| {
            let reason = keeper.reason(n);
            words.iter().all(|word| reason.contains(word)).then_some(())
        };
        self.wait_through_faults("not refused", is_paused).is_some()
    }

    /// After the repair of a fault that began at `since`, exited publishers are started. Paused ones have to resume by themselves.
    pub(super) fn resume_all(&mut self, since: Moment) {
        self.start_all();
        if !self.kinds.auto_recover {
            return;
        }
        for n in 0..self.publishers.len() {
            self.wait_through_faults("not resumed", |keeper| {
                keeper.publishers[n].role().filter(|role| role != "none")
            });
        }
        self.allowed_pauses.push(AllowedPause {
            during: since..now(),
            words: "",
        });
    }

    /// A pause that no fault explains is a violation, as an exit is, even if it has ended by itself.
    pub fn judge_pauses(&self) {
        for publisher in &self.publishers {
            for file in report::logs(publisher.walpost) {
                let log = fs::read(file).unwrap_or_default();
                if let Some((at, text)) =
                    unexplained_pause(&String::from_utf8_lossy(&log), &self.allowed_pauses)
                {
                    let kind = format!("{} paused", publisher.name);
                    self.history.found(&kind, Some(at), text);
                }
            }
        }
    }

    /// Returns why a publisher is not ready. The text is empty if it is ready, or does not answer.
    fn reason(&self, n: usize) -> String {
        let (_, body) = self.publishers[n].walpost.get("/ready").unwrap_or_default();
        let answer: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
        answer["reason"].as_str().unwrap_or_default().to_owned()
    }

    /// Returns the number that a query gives. A server that replays its WAL has old rows, so the second column fails there.
    fn ask_primary(&self, query: &str) -> Option<u64> {
        let number = self.ask(&format!(
            "SELECT (SELECT * FROM ({query}) AS q LIMIT 1), pg_current_wal_lsn()"
        ))?;
        number.parse().ok()
    }

    /// Waits for a result, even beyond the end of the run. After a while the faults pause for it, as for an operator's command.
    /// Returns `None` after a finding.
    fn wait_through_faults<T>(
        &mut self,
        finding: &str,
        probe: impl Fn(&Self) -> Option<T>,
    ) -> Option<T> {
        let (began, mut truces) = (Instant::now(), 0);
        let result = loop {
            self.look();
            let result = probe(self);
            if result.is_some() || !self.history.is_clean() {
                break result;
            }
            if began.elapsed() > SEES_WITHIN {
                let text = format!("waited {SEES_WITHIN:?}; {}", self.tell());
                self.history.found(finding, None, text);
                break None;
            }
            if began.elapsed().as_secs() / PATIENCE.1 > truces {
                truces += 1;
                self.let_through();
            }
            sleep(Duration::from_millis(200));
        };
        self.history.truce(false);
        result
    }
}

/// Returns the time and the text of the log's first pause that is not allowed.
fn unexplained_pause(log: &str, allowed: &[AllowedPause]) -> Option<(Moment, String)> {
    // An entry may have several lines, of which only the first has the time.
    let mut entries: Vec<(Moment, String)> = Vec::new();
    for line in log.lines() {
        let first_word = line.split(' ').next().unwrap_or_default();
        match (first_word.parse::<jiff::Timestamp>(), entries.last_mut()) {
            (Ok(at), _) => entries.push((at.as_millisecond(), line.to_owned())),
            (Err(_), Some((_, text))) => text.push_str(line),
            (Err(_), None) => {}
        }
    }
    entries.into_iter().find(|(at, text)| {
        let covers = |it: &AllowedPause| it.during.contains(at) && text.contains(it.words);
        text.contains("Publishing is paused") && !allowed.iter().any(covers)
    })
}

#[test]
fn a_pause_needs_a_fault_at_its_time_and_with_its_words() {
    let log = "1970-01-01T00:00:01.000Z ERROR the table does not exist.\n  Publishing is paused\n";
    for (during, words, expected) in [
        (500..1_500, "does not exist", None),
        (500..1_500, "is missing", Some(1_000)),
        (1_001..1_500, "", Some(1_000)),
    ] {
        let found = unexplained_pause(log, &[AllowedPause { during, words }]);
        assert_eq!(found.map(|(at, _)| at), expected);
    }
}
