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
//! | is before it | another producer's transaction hides ours | waits for [`HIDDEN_FOR`], and then succeeds |
//! | is before it, and the partition has lacked a leader or was long silent | the marker may have been dropped | waits, and then fails |
//! | is unknown | nothing | waits, and then fails |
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

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use crate::{core::receipt::offsets::FirstOffset, fault};

/// How long a stream waits for a marker, and any check for an answer. A dead follower delays a marker for up to
/// `replica.lag.time.max.ms`, whose default this is.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// How long a start waits for a marker. Fencing has already waited until the coordinator was done with all of them.
pub const PATIENCE_AFTER_FENCE: Duration = Duration::from_secs(3);

/// How long another producer's transaction may hide ours. A shard's usually ends sooner, which shows our marker. Otherwise the
/// partition has kept its leader for many times as long as a marker takes.
pub const HIDDEN_FOR: Duration = Duration::from_millis(50);

/// The pause between two questions is this fraction of the wait so far, within these bounds.
const PAUSE_DIVISOR: u32 = 4;
const PAUSE: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(250));

/// What the brokers say of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StableOffset {
    At(i64),
    NoLeader,
    /// The partition is deleted, or the login may not describe it.
    Gone,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// Each partition has its marker, as far as that can be seen.
    Arrived,
    /// A partition keeps the transaction open.
    Open,
    /// A partition does not answer. That is an outage, and no evidence.
    Unanswered,
}

/// Why a partition is not done, from the mildest reason to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Hidden,
    Open,
    NoAnswer,
    NoLeader,
}

/// The partitions that had no leader when they were due a marker, by topic and number. It outlives each stream.
#[derive(Default)]
pub struct LeaderlessPartitions {
    /// Since a commit last passed its check. Another publisher may have committed meanwhile, during the same outage.
    after_commit: BTreeSet<(String, i32)>,
    /// When a new producer aborted the open transaction.
    at_abort: BTreeSet<(String, i32)>,
}

fn partition_of(first: &FirstOffset) -> (String, i32) {
    (first.topic.clone(), first.partition)
}

impl LeaderlessPartitions {
    /// Notes the partitions that have no leader right after a fence.
    pub fn on_fence(&mut self, partitions: impl IntoIterator<Item = (String, i32)>) {
        self.at_abort.extend(partitions);
    }

    /// Returns, once, whether a commit in this partition may also reveal records that were aborted.
    pub fn take_abort(&mut self, first: &FirstOffset) -> bool {
        !self.at_abort.is_empty()
            && self.at_abort.remove(&partition_of(first))
            && !fault!(HideRevealed)
    }
}

pub struct CommitCheck {
    pending: Vec<FirstOffset>,
    patience: Duration,
    /// The worst obstacle in the last answers, and since when it is the worst.
    obstacle: Option<(Obstacle, Instant)>,
    /// The index in `pending` of a partition that has it.
    worst: usize,
}

impl CommitCheck {
    /// `patience`: how long a partition may keep the transaction open.
    pub fn new(offsets: Vec<FirstOffset>, patience: Duration) -> Self {
        CommitCheck {
            pending: offsets,
            patience,
            obstacle: None,
            worst: 0,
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
        answers: &[StableOffset],
        leaderless: &mut LeaderlessPartitions,
    ) -> Option<CheckResult> {
        assert_eq!(answers.len(), self.pending.len());
        let mut worst = None;
        for (first, answer) in std::mem::take(&mut self.pending).into_iter().zip(answers) {
            let obstacle = judge(&first, *answer, &mut leaderless.after_commit);
            if obstacle > worst {
                worst = obstacle;
                self.worst = self.pending.len();
            }
            self.pending.extend(obstacle.map(|_| first));
        }
        let result = match worst {
            Some(worst) => self.wait_for(asked_at, worst)?,
            None => CheckResult::Arrived,
        };
        // After so long a silence, nothing shows that the partitions have kept their leaders.
        if result == CheckResult::Unanswered {
            leaderless
                .after_commit
                .extend(self.pending.iter().map(partition_of));
        }
        if result == CheckResult::Arrived || fault!(ForgetLeaderless) {
            leaderless.after_commit.clear();
        }
        Some(result)
    }

    fn wait_for(&mut self, now: Instant, worst: Obstacle) -> Option<CheckResult> {
        self.obstacle.take_if(|(before, _)| *before != worst);
        let (_, since) = self.obstacle.get_or_insert((worst, now));
        let (limit, result) = match worst {
            Obstacle::Hidden if fault!(TrustHiddenAtOnce) => (Duration::ZERO, CheckResult::Arrived),
            Obstacle::Hidden => (HIDDEN_FOR, CheckResult::Arrived),
            Obstacle::Open => (self.patience, CheckResult::Open),
            Obstacle::NoAnswer | Obstacle::NoLeader => (PATIENCE, CheckResult::Unanswered),
        };
        (now.duration_since(*since) >= limit).then_some(result)
    }

    /// Returns the pause before the next question.
    pub fn pause(&self, now: Instant) -> Duration {
        let waited = self.obstacle.map(|(_, since)| now.duration_since(since));
        (waited.unwrap_or_default() / PAUSE_DIVISOR).clamp(PAUSE.0, PAUSE.1)
    }

    /// Says what the check waits for, or why it has failed. Must follow answers that left a partition pending.
    pub fn explain(&self) -> String {
        let what = match self.obstacle.map(|(obstacle, _)| obstacle) {
            Some(Obstacle::NoLeader) => "has no leader",
            Some(Obstacle::NoAnswer) => "does not answer",
            _ => "does not show the last commit",
        };
        format!("{} {what}", self.pending[self.worst])
    }
}

/// Applies the table at the top of this file. Returns `None` if the partition is done.
fn judge(
    first: &FirstOffset,
    answer: StableOffset,
    leaderless: &mut BTreeSet<(String, i32)>,
) -> Option<Obstacle> {
    Some(match answer {
        StableOffset::At(stable) if stable > first.offset => return None,
        StableOffset::At(_) if fault!(TrustCommit) => return None,
        StableOffset::At(stable) if stable == first.offset => Obstacle::Open,
        StableOffset::At(_)
            if leaderless.contains(&partition_of(first)) && !fault!(TrustHidden) =>
        {
            Obstacle::Open
        }
        StableOffset::At(_) if fault!(WaitForOthers) => Obstacle::Open,
        StableOffset::At(_) => Obstacle::Hidden,
        StableOffset::Gone => return None,
        StableOffset::NoLeader | StableOffset::Unknown if fault!(TrustSilence) => return None,
        StableOffset::NoLeader => {
            leaderless.insert(partition_of(first));
            Obstacle::NoLeader
        }
        StableOffset::Unknown => Obstacle::NoAnswer,
    })
}

#[cfg(test)]
mod tests {
    use super::{
        CheckResult::{Arrived, Open, Unanswered},
        StableOffset::{At, Gone, NoLeader, Unknown},
        *,
    };

    fn first(partition: i32) -> FirstOffset {
        FirstOffset {
            topic: "orders".into(),
            partition,
            offset: 70,
        }
    }

    /// Gives a check of one partition these answers, each at its time in milliseconds. Only the last may end it.
    fn run(
        answers: &[(u64, StableOffset)],
        leaderless: &mut LeaderlessPartitions,
    ) -> Option<CheckResult> {
        let start = Instant::now();
        let mut check = CommitCheck::new(vec![first(0)], PATIENCE);
        answers.iter().fold(None, |before, (millis, answer)| {
            assert_eq!(before, None, "{answers:?}");
            let now = start + Duration::from_millis(*millis);
            check.on_answers(now, &[*answer], leaderless)
        })
    }

    #[test]
    fn each_answer_has_its_wait_and_its_result() {
        let cases: [(&[_], _); 7] = [
            (&[(0, At(70)), (29_000, At(76))], Arrived),
            (&[(0, At(70)), (29_999, At(70)), (30_000, At(70))], Open),
            (&[(0, At(3)), (49, At(3)), (50, At(3))], Arrived),
            (
                &[(0, At(3)), (40, Unknown), (90, At(3)), (140, At(3))],
                Arrived,
            ),
            (
                &[(0, NoLeader), (9, At(3)), (99, At(3)), (30_009, At(3))],
                Open,
            ),
            (&[(0, Unknown), (30_000, Unknown)], Unanswered),
            (&[(0, Unknown), (1, Gone)], Arrived),
        ];
        for (answers, result) in cases {
            let found = run(answers, &mut LeaderlessPartitions::default());
            assert_eq!(found, Some(result), "{answers:?}");
        }
    }

    #[test]
    fn a_missing_leader_is_remembered_until_a_commit_has_arrived() {
        let mut leaderless = LeaderlessPartitions::default();
        let hidden = [(0, At(3)), (50, At(3))];
        assert_eq!(run(&[(0, NoLeader)], &mut leaderless), None);
        assert_eq!(run(&hidden, &mut leaderless), None);
        assert_eq!(run(&[(0, At(71))], &mut leaderless), Some(Arrived));
        assert_eq!(run(&hidden, &mut leaderless), Some(Arrived));
        run(&[(0, Unknown), (30_000, Unknown)], &mut leaderless);
        assert_eq!(run(&hidden, &mut leaderless), None);
    }

    #[test]
    fn a_missing_leader_also_counts_for_a_later_commit_to_the_partition() {
        let mut leaderless = LeaderlessPartitions::default();
        assert_eq!(run(&[(0, NoLeader)], &mut leaderless), None);
        let later = FirstOffset {
            offset: 75,
            ..first(0)
        };
        let (mut check, start) = (CommitCheck::new(vec![later], PATIENCE), Instant::now());
        let mut ask = |after| check.on_answers(start + after, &[At(70)], &mut leaderless);
        let results = [Duration::ZERO, HIDDEN_FOR, PATIENCE].map(&mut ask);
        assert_eq!(results, [None, None, Some(Open)]);
    }

    #[test]
    fn only_pending_partitions_are_asked_again_and_the_worst_is_named() {
        let mut check = CommitCheck::new((0..4).map(first).collect(), PATIENCE);
        let answers = [At(71), At(70), NoLeader, At(3)];
        check.on_answers(Instant::now(), &answers, &mut Default::default());
        assert_eq!(check.pending(), [1, 2, 3].map(first));
        assert_eq!(check.explain(), "partition 2 of topic orders has no leader");
    }
}
