//! Decides whether a committed transaction has reached its partitions.
//!
//! Kafka answers a commit when it has *decided* it, and then writes a marker to each partition. Kafka 4.3 and 4.4 drop the
//! marker of a partition that has no leader at that moment (KAFKA-20734). The records stay open there, and the next marker
//! of the same transactional id decides about them. If that is an abort, they are lost.
//!
//! The evidence is the partition's last stable offset, at which its oldest open transaction begins:
//!
//! | the last stable offset | means | the check |
//! |---|---|---|
//! | is beyond our first offset | the marker is there | is done with this partition |
//! | equals it | our transaction is open | waits, and then fails |
//! | is before it, in the leader epoch from before the commit | an older transaction hides ours | succeeds after unbroken such answers |
//! | is before it, in another epoch, or that one is unknown | the marker may have been dropped | waits, and then fails |
//! | is unknown | nothing | waits, and then fails |
//!
//! A partition that loses its leader gets a new epoch. The receipt has the epochs, so any process can judge the commit.
//!
//! # Invariant
//!
//! No transaction begins before the last one has passed its check, or a doubt has been announced. So no abort of ours can
//! reach a committed record that is not sent again.
//!
//! # Example
//!
//! A transaction wrote offsets 70 to 74 of a partition, whose broker then stopped. The commit succeeds. The broker returns,
//! and its last stable offset stays at 70. The check fails, and ends the stream with the rows unconfirmed. The next start
//! finds the same by the receipt's header, announces a doubt, and sends the rows again.

use std::time::{Duration, Instant};

use super::leaders::PartitionLeaders;
use crate::{core::receipt::offsets::FirstOffset, fault};

/// How long a stream waits for a marker, and any check for an answer. A dead follower delays a marker for up to
/// `replica.lag.time.max.ms`, whose default this is.
const PATIENCE: Duration = Duration::from_secs(30);

/// How long a start waits for a marker. Fencing has already waited until the coordinator was done with all of them.
pub const PATIENCE_AFTER_FENCE: Duration = Duration::from_secs(3);

/// How long a start waits for the end of a transaction that may hide a dropped marker. That of a killed shard lasts for a
/// minute, and the coordinator looks for expired ones every 10 s.
const PATIENCE_WITH_OTHERS: Duration = Duration::from_secs(75);

/// How long a leader must keep its epoch while it hides a commit: many times as long as a marker takes.
const HIDDEN_FOR: Duration = Duration::from_millis(50);

/// The same if it may have been frozen. A deposed leader that wakes up answers with its old epoch for about half a second.
const HIDDEN_AFTER_SILENCE: Duration = Duration::from_secs(3);

/// A leader that took a record this recently was not deposed for silence, which takes `broker.session.timeout.ms`, 9 s.
const RECENT: Duration = Duration::from_secs(3);

/// The pause between two questions is this fraction of the wait so far, within these bounds.
const PAUSE_DIVISOR: u32 = 4;
const PAUSE: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(250));

/// What the brokers say of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StableOffset {
    /// Brokers that have no leader epochs always answer -1. They are not those that drop markers.
    At {
        offset: i64,
        epoch: i32,
    },
    NoLeader,
    /// The partition is deleted, or the login may not describe it.
    Gone,
    /// With the name of the error.
    Unknown(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// Each partition has its marker, as far as that can be seen.
    Arrived,
    /// A partition keeps the transaction open, or may do so.
    Open,
    /// A partition does not answer. That is an outage, and no evidence.
    Unanswered,
}

/// Why a partition is not done, from the mildest reason to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Hidden,
    HiddenInOtherEpoch,
    Open,
    NoAnswer,
    NoLeader,
}

pub struct CommitCheck {
    pending: Vec<FirstOffset>,
    is_at_start: bool,
    /// When the transaction began, as long as each question since has been answered.
    answered_since: Option<Instant>,
    /// The worst obstacle in the last answers, and the arrival of the first answers in which it was the worst.
    obstacle: Option<(Obstacle, Instant)>,
    /// The index in `pending` of a partition that has it, and its error.
    worst: usize,
    error: String,
}

impl CommitCheck {
    /// Checks a stream's own commit. `answered_since`: when the transaction began; `None` if a question about its epochs
    /// has failed.
    pub fn after_commit(offsets: Vec<FirstOffset>, answered_since: Option<Instant>) -> Self {
        CommitCheck {
            pending: offsets,
            is_at_start: false,
            answered_since,
            obstacle: None,
            worst: 0,
            error: String::new(),
        }
    }

    /// Checks the commit of the newest receipt, after a fence.
    pub fn at_start(offsets: Vec<FirstOffset>) -> Self {
        CommitCheck {
            is_at_start: true,
            ..Self::after_commit(offsets, None)
        }
    }

    /// Returns the partitions to ask about.
    pub fn pending(&self) -> &[FirstOffset] {
        &self.pending
    }

    /// Takes an answer for each pending partition. Returns the result, or `None` if they must be asked again.
    pub fn on_answers(
        &mut self,
        asked_at: Instant,
        arrived_at: Instant,
        answers: &[StableOffset],
        leaders: &mut PartitionLeaders,
    ) -> Option<CheckResult> {
        assert_eq!(answers.len(), self.pending.len());
        let mut worst = None;
        for (mut first, answer) in std::mem::take(&mut self.pending).into_iter().zip(answers) {
            let obstacle = self.judge(&mut first, answer);
            if obstacle > worst {
                worst = obstacle;
                self.worst = self.pending.len();
                if let StableOffset::Unknown(error) = answer {
                    self.error.clone_from(error);
                }
            }
            if obstacle.is_some() {
                self.pending.push(first);
            } else if let StableOffset::At { epoch, .. } = answer {
                leaders.on_marker(asked_at, first, *epoch);
            }
        }
        let Some(worst) = worst else {
            return Some(CheckResult::Arrived);
        };
        self.answered_since.take_if(|began| {
            worst >= Obstacle::NoAnswer || arrived_at.duration_since(*began) >= RECENT
        });
        let since = match self.obstacle {
            Some((before, since)) if before == worst || plants_counted_silence(before) => since,
            _ => arrived_at,
        };
        self.obstacle = Some((worst, since));
        // A broker may have answered at any moment in between, so only this span is certain.
        let (limit, result) = self.limit_of(worst);
        (asked_at.duration_since(since) >= limit || plants_haste(worst)).then_some(result)
    }

    /// Applies the table at the top of this file. Returns `None` if the partition is done. An epoch that has ended is
    /// forgotten, because its deposed leader may still answer.
    fn judge(&self, first: &mut FirstOffset, answer: &StableOffset) -> Option<Obstacle> {
        if let Some(verdict) = self.planted_verdict(first, answer) {
            return verdict;
        }
        Some(match *answer {
            StableOffset::At { offset, .. } if offset > first.offset => return None,
            StableOffset::At { offset, .. } if offset == first.offset => Obstacle::Open,
            StableOffset::At { epoch, .. } => {
                first.epoch.take_if(|before| *before != epoch);
                first
                    .epoch
                    .map_or(Obstacle::HiddenInOtherEpoch, |_| Obstacle::Hidden)
            }
            StableOffset::Gone => return None,
            StableOffset::NoLeader => {
                first.epoch = None;
                Obstacle::NoLeader
            }
            StableOffset::Unknown(_) => Obstacle::NoAnswer,
        })
    }

    /// Planted faults, which the simulator must find. Returns the wrong result of [`Self::judge`], if
    /// one of them applies.
    fn planted_verdict(
        &self,
        first: &FirstOffset,
        answer: &StableOffset,
    ) -> Option<Option<Obstacle>> {
        let trusts_any_epoch = if self.is_at_start {
            fault!(TrustHiddenAtStart)
        } else {
            fault!(TrustHidden) && first.epoch.is_some()
        };
        match *answer {
            StableOffset::At { .. } if fault!(TrustCommit) => Some(None),
            StableOffset::At { offset, .. } if offset >= first.offset => None,
            StableOffset::At { .. } if fault!(WaitForOthers) => Some(Some(Obstacle::Open)),
            StableOffset::At { .. } if trusts_any_epoch => Some(Some(Obstacle::Hidden)),
            StableOffset::NoLeader | StableOffset::Unknown(_) if fault!(TrustSilence) => Some(None),
            _ => None,
        }
    }

    /// Returns how long an obstacle may last, and the result after that time.
    fn limit_of(&self, obstacle: Obstacle) -> (Duration, CheckResult) {
        use CheckResult::{Arrived, Open, Unanswered};
        match obstacle {
            Obstacle::Hidden if self.answered_since.is_some() || fault!(TrustDeposed) => {
                (HIDDEN_FOR, Arrived)
            }
            Obstacle::Hidden => (HIDDEN_AFTER_SILENCE, Arrived),
            Obstacle::HiddenInOtherEpoch if self.is_at_start => (PATIENCE_WITH_OTHERS, Open),
            Obstacle::Open if self.is_at_start => (PATIENCE_AFTER_FENCE, Open),
            // That only ends the stream. The next start decides about a doubt.
            Obstacle::HiddenInOtherEpoch | Obstacle::Open => (PATIENCE, Open),
            Obstacle::NoAnswer | Obstacle::NoLeader => (PATIENCE, Unanswered),
        }
    }

    /// Returns the pause before the next question.
    pub fn pause(&self, now: Instant) -> Duration {
        let waited = self.obstacle.map(|(_, since)| now.duration_since(since));
        (waited.unwrap_or_default() / PAUSE_DIVISOR).clamp(PAUSE.0, PAUSE.1)
    }

    /// Says what the check waits for, or why it has failed. Must follow answers that left a partition pending.
    pub fn explain(&self) -> String {
        let first = &self.pending[self.worst];
        match self.obstacle.map(|(obstacle, _)| obstacle) {
            Some(Obstacle::NoLeader) => format!("{first} has no leader"),
            Some(Obstacle::NoAnswer) => {
                format!("{first} does not answer with its offset: {}", self.error)
            }
            Some(Obstacle::HiddenInOtherEpoch) => format!(
                "{first} does not show the last commit: an older open transaction hides it, and the leader may have changed"
            ),
            _ => format!("{first} does not show the last commit"),
        }
    }
}

/// A planted fault, which the simulator must find: the time without an answer counts for the next obstacle.
fn plants_counted_silence(before: Obstacle) -> bool {
    fault!(CountSilence) && before == Obstacle::NoAnswer
}

/// A planted fault, which the simulator must find: a hidden commit counts as arrived at once.
fn plants_haste(obstacle: Obstacle) -> bool {
    fault!(TrustHiddenAtOnce) && obstacle == Obstacle::Hidden
}

#[cfg(test)]
mod tests {
    use super::{
        CheckResult::{Arrived, Open, Unanswered},
        StableOffset::{Gone, NoLeader},
        *,
    };

    const MARKED: StableOffset = at(76, 9);
    const OPEN: StableOffset = at(70, 5);
    const HIDDEN: StableOffset = at(3, 5);
    const NEW_LEADER: StableOffset = at(3, 7);
    const ERROR: StableOffset = StableOffset::Unknown(String::new());

    const fn at(offset: i64, epoch: i32) -> StableOffset {
        StableOffset::At { offset, epoch }
    }

    fn first(partition: i32) -> FirstOffset {
        FirstOffset {
            epoch: Some(5),
            ..FirstOffset::new("orders", partition, 70)
        }
    }

    /// Asks each millisecond. Each answer is given from its time on. Returns the result and its time.
    fn run(
        make: impl Fn(Instant) -> CommitCheck,
        answers: &[(u64, StableOffset)],
    ) -> (CheckResult, u64) {
        let began = Instant::now();
        let mut check = make(began);
        let ask = |millis| {
            let (_, answer) = answers.iter().rfind(|(from, _)| *from <= millis)?;
            let now = began + Duration::from_millis(millis);
            let result = check.on_answers(
                now,
                now,
                std::slice::from_ref(answer),
                &mut Default::default(),
            );
            Some((result?, millis))
        };
        (0..100_000).find_map(ask).expect("a result")
    }

    #[test]
    fn each_answer_has_its_wait_and_its_result() {
        let own = |began| CommitCheck::after_commit(vec![first(0)], Some(began));
        let cases: [(&[_], _); 10] = [
            (&[(0, OPEN), (29_000, MARKED)], (Arrived, 29_000)),
            (&[(0, OPEN)], (Open, 30_000)),
            (&[(0, HIDDEN)], (Arrived, 50)),
            (&[(9000, HIDDEN)], (Arrived, 12_000)),
            (&[(0, HIDDEN), (40, ERROR), (90, HIDDEN)], (Arrived, 3090)),
            (&[(9000, HIDDEN), (9500, NEW_LEADER)], (Open, 39_500)),
            (&[(0, NEW_LEADER), (9, HIDDEN)], (Open, 30_000)),
            (&[(0, NoLeader), (9, HIDDEN)], (Open, 30_009)),
            (&[(0, ERROR)], (Unanswered, 30_000)),
            (&[(0, ERROR), (1, Gone)], (Arrived, 1)),
        ];
        for (answers, result) in cases {
            assert_eq!(run(own, answers), result, "{answers:?}");
        }
    }

    #[test]
    fn a_start_judges_by_the_epoch_of_the_receipt() {
        let start = |_| CommitCheck::at_start(vec![first(0)]);
        assert_eq!(run(start, &[(0, HIDDEN)]), (Arrived, 3000));
        assert_eq!(run(start, &[(0, OPEN)]), (Open, 3000));
        assert_eq!(run(start, &[(0, NEW_LEADER)]), (Open, 75_000));
        let without = |_| CommitCheck::at_start(vec![FirstOffset::new("orders", 0, 70)]);
        assert_eq!(run(without, &[(0, HIDDEN)]), (Open, 75_000));
        assert_eq!(
            run(without, &[(0, HIDDEN), (70_000, MARKED)]),
            (Arrived, 70_000)
        );
    }

    #[test]
    fn a_cached_epoch_counts_for_five_seconds() {
        for (seconds, expected) in [(4, Some(9)), (5, None)] {
            let mut offsets = [first(0)];
            let mut leaders = PartitionLeaders::default();
            let now = Instant::now();
            CommitCheck::at_start(offsets.to_vec()).on_answers(now, now, &[MARKED], &mut leaders);
            leaders.take_epochs(now + Duration::from_secs(seconds), &mut offsets);
            assert_eq!(offsets[0].epoch, expected);
        }
    }

    #[test]
    fn the_wait_for_an_answer_does_not_count() {
        let mut check = CommitCheck::at_start(vec![first(0)]);
        let began = Instant::now();
        let time = |seconds| began + Duration::from_secs(seconds);
        let results = [(0, 8), (8, 20), (20, 20)].map(|(asked, arrived)| {
            check.on_answers(
                time(asked),
                time(arrived),
                &[HIDDEN],
                &mut Default::default(),
            )
        });
        assert_eq!(results, [None, None, Some(Arrived)]);
    }

    #[test]
    fn the_worst_partition_is_named_and_only_a_marker_caches_an_epoch() {
        let mut offsets = [0, 1, 2, 3].map(first);
        let mut check = CommitCheck::at_start(offsets.to_vec());
        let mut leaders = PartitionLeaders::default();
        let error = StableOffset::Unknown("FENCED_LEADER_EPOCH".into());
        let now = Instant::now();
        check.on_answers(now, now, &[MARKED, OPEN, error, HIDDEN], &mut leaders);
        assert_eq!(check.pending(), &offsets[1..]);
        assert_eq!(
            check.explain(),
            "partition 2 of topic orders does not answer with its offset: FENCED_LEADER_EPOCH"
        );
        for expected in [[Some(9), None, None, None], [None; 4]] {
            leaders.take_epochs(now, &mut offsets);
            assert_eq!(offsets.each_ref().map(|it| it.epoch), expected);
        }
    }
}
