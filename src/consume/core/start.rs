//! The plan of a consumer's start: where it begins, and whether the topic still has what comes next.
//!
//! A *gap* here is an offset gap: Kafka no longer has the record at a partition's position, because of
//! retention, a truncated log or a recreated topic. The consumer stops until an operator accepts the loss.
//!
//! - A position passes unread records only at a first start with `from = "latest"`, or with `--accept-gap`.
//! - `latest` means the end that the topic had at the first attempt, which can be long before the first success.
//! - A position counts only in the topic that has its id. Without ids, no position counts once a partition is shortened.
//!
//! For example, the position is 5, and the topic is recreated and gets 9 records. The plan is to stop,
//! although offset 5 exists. With `--accept-gap` it is to move the position to 0.

use std::collections::BTreeMap;

/// Why a partition with `has_gap` is not read. The text follows "partition N".
pub const TRUNCATED_EARLIER: &str =
    ": Kafka did not have the next record earlier, so the log was truncated";

/// What `--accept-gap` does about a gap.
pub const SKIP_THE_GAP: &str = "To go on with what the topic has";

/// What to do about [`TopicFacts::describe_lost_beginning`].
pub const GET_THE_HISTORY: &str =
    "if the consumer needs them, follow \"Begin with the whole history\" in `walpost docs consume`";

/// Where a partition of the topic begins and ends now.
#[derive(Clone, Copy, Debug)]
pub struct PartitionRange {
    pub partition: i32,
    pub beginning: i64,
    pub end: i64,
}

/// The topic as it is now.
#[derive(Clone, Debug)]
pub struct TopicFacts {
    /// Changes when the topic is recreated. `None`: a broker has described the topic without one.
    pub id: Option<String>,
    pub partitions: Vec<PartitionRange>,
}

impl TopicFacts {
    /// Describes what a first start with `from = "earliest"` cannot get. `None`: each partition has its first record.
    pub fn describe_lost_beginning(&self, consumer: &str, topic: &str) -> Option<String> {
        // Transactions leave offsets without an event.
        let most: i64 = self.partitions.iter().map(|range| range.beginning).sum();
        (most > 0).then(|| {
            format!(
                "consumer {consumer}: the beginning of topic {topic} was removed, so a first start never gets its oldest events, up to {most}"
            )
        })
    }

    fn ends_of(&self, partition: i32) -> Option<&PartitionRange> {
        self.partitions
            .iter()
            .find(|ends| ends.partition == partition)
    }
}

/// A row of `walpost.consumer_position`.
#[derive(Clone, Debug, Default)]
pub struct StoredPosition {
    /// The offset of the next record to apply.
    pub position: i64,
    /// The id of the topic in which the position counts. `None`: it is not known, and matches any.
    pub topic_id: Option<String>,
    /// A gap was found earlier, and is not accepted yet.
    pub has_gap: bool,
    /// How often `--accept-gap` has moved this position.
    pub gaps_accepted: i64,
}

/// By partition.
pub type StoredPositions = BTreeMap<i32, StoredPosition>;

/// This process's attempts to start the consumer. Times are milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct StartAttempts {
    /// When this process made its first attempt.
    pub since: i64,
    /// An attempt has failed, so the topic may have grown since the first one.
    pub has_failed: bool,
}

/// A row of `walpost.consumer_first_start`.
#[derive(Clone, Copy, Debug)]
pub struct FirstStart {
    /// The `since` of the first process that tried to start the consumer.
    pub started_at: i64,
    /// An attempt has found that the topic does not exist, so all its records are newer than the first start.
    pub was_topic_missing: bool,
}

impl FirstStart {
    /// Returns where `from = "latest"` begins.
    pub fn beginning(self, attempts: StartAttempts) -> StartPoint {
        if self.was_topic_missing {
            // A search by time would skip events: a publisher that has waited for the topic sends older ones.
            StartPoint::First
        } else if attempts.has_failed || self.started_at != attempts.since {
            // This process or another has tried before. A search by time finds the end that the topic had then.
            StartPoint::Since(self.started_at)
        } else {
            StartPoint::End
        }
    }
}

/// The record of each partition at which the consumer begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPoint {
    First,
    /// The first one of this time or later.
    Since(i64),
    End,
}

/// The stored positions before and after Kafka was asked about the topic. Other members may apply
/// events meanwhile, so `before` is compared with the topic's end, and `after` with its beginning.
#[derive(Clone, Debug)]
pub struct StartFacts {
    pub before: StoredPositions,
    pub topic: TopicFacts,
    /// Whether the group has committed offsets in Kafka. That is asked only with `from = "latest"`, and
    /// only if `before` is empty.
    pub has_group_offsets: bool,
    pub after: StoredPositions,
}

/// A partition that cannot be read from its position.
#[derive(Debug)]
pub struct OffsetGap {
    pub partition: i32,
    pub position: i64,
    /// Where the topic goes on.
    pub beginning: i64,
    /// Other records may have the offsets of those that were read: the topic was recreated, or the log truncated.
    pub is_recreated: bool,
    /// Set if the partition ends before the position, or without topic ids any does. Such a gap must be stored, because it no longer shows
    /// once the partition has grown. The value is the row's `gaps_accepted`: if that has changed, an
    /// operator has accepted the gap meanwhile, and it is not stored.
    pub truncated_after: Option<i64>,
    why: String,
}

/// Events that the consumer cannot get.
#[derive(Debug)]
pub struct MissingEvents {
    /// Empty if the database has no positions although the group has offsets.
    pub gaps: Vec<OffsetGap>,
    pub why: String,
    /// What `--accept-gap` does.
    pub remedy: &'static str,
    /// Only a partition that is not listed suggests a new topic.
    rests_on_listing: bool,
}

/// Why no stored position counts any more.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewTopic {
    /// Some position has another topic id.
    OtherId,
    /// The brokers have no ids, and this partition ends before its position, or did so earlier.
    Shortened(i32),
    /// The brokers have no ids, and do not list this partition, which has been read.
    Unlisted(i32),
}

impl MissingEvents {
    /// Whether a running consumer must stop although Kafka reported no error. A recreated topic may look
    /// like the old one, and a rebalance drops an unread error.
    ///
    /// `idle_at` returns a partition's position if its worker has no records. Only then is a loss to
    /// retention certain, because a busy worker may have read the records before Kafka removed them.
    pub fn is_final(&self, topic: &TopicFacts, idle_at: impl Fn(i32) -> Option<i64>) -> bool {
        self.gaps.iter().any(|gap| {
            // A broker may not list yet a partition that was added.
            let is_listed = topic.ends_of(gap.partition).is_some();
            gap.is_recreated && !self.rests_on_listing
                || is_listed && idle_at(gap.partition) == Some(gap.position)
        })
    }
}

#[derive(Debug)]
pub enum StartPlan {
    /// Read from the stored positions.
    Resume,
    /// Write the first positions.
    Begin(StartPoint),
    /// Store the gaps of truncated partitions, and end the process.
    Stop(MissingEvents),
    /// Move the positions with a gap. If the database has no positions, first write them at the start point.
    Accept(MissingEvents, Option<StartPoint>),
    /// The positions appeared or vanished between two reads, so the facts do not belong together.
    AskAgain,
}

impl StartFacts {
    /// Decides how the consumer starts. `beginning` is where a first start would begin. It is `None` if the
    /// database had positions when it was asked for that. `accepts_gap` is the flag `--accept-gap`.
    pub fn plan(&self, beginning: Option<StartPoint>, accepts_gap: bool) -> StartPlan {
        let is_first = self.after.is_empty();
        match (self.missing(), beginning) {
            // The operator has accepted that the real first start is not known.
            (Some(missing), _) if accepts_gap => {
                StartPlan::Accept(missing, is_first.then_some(StartPoint::End))
            }
            (Some(missing), _) => StartPlan::Stop(missing),
            (None, _) if !is_first => StartPlan::Resume,
            (None, Some(beginning)) if self.before.is_empty() => StartPlan::Begin(beginning),
            (None, _) => StartPlan::AskAgain,
        }
    }

    /// Returns `None` if the consumer can start without losing an event.
    pub fn missing(&self) -> Option<MissingEvents> {
        if self.has_group_offsets && self.after.is_empty() {
            // A new first start would pass over what came since the real one.
            let why = "the database has no positions, but the group in Kafka has offsets: the database was put back to before the first start, \
                       or another program used the group";
            return Some(MissingEvents {
                gaps: Vec::new(),
                why: why.into(),
                remedy: "To begin at the end of the topic",
                rests_on_listing: false,
            });
        }
        let new_topic = self.new_topic();
        let gap = |(partition, stored): (&i32, _)| self.find_gap(*partition, stored, new_topic);
        let gaps: Vec<_> = self.after.iter().filter_map(gap).collect();
        let whys: Vec<_> = gaps.iter().map(|gap| gap.why.as_str()).collect();
        let why = whys.join("; ");
        (!gaps.is_empty()).then_some(MissingEvents {
            gaps,
            why,
            remedy: SKIP_THE_GAP,
            rests_on_listing: matches!(new_topic, Some(NewTopic::Unlisted(_))),
        })
    }

    /// Without ids, a new topic cannot be told from a truncated partition. Its other partitions may already have grown
    /// beyond their positions, so all are read again.
    fn new_topic(&self) -> Option<NewTopic> {
        if let Some(id) = &self.topic.id {
            let mut stored = self.after.values().filter_map(|it| it.topic_id.as_ref());
            return stored
                .any(|stored| stored != id)
                .then_some(NewTopic::OtherId);
        }
        let mut unlisted = None;
        for (&partition, stored) in &self.after {
            let was = self.earlier_position(partition);
            let ends = self.topic.ends_of(partition);
            // A running worker also records a gap when retention has passed its position.
            let is_removed = ends.is_some_and(|ends| stored.position < ends.beginning);
            if (stored.has_gap && !is_removed) || ends.is_some_and(|ends| was > ends.end) {
                return Some(NewTopic::Shortened(partition));
            }
            if ends.is_none() && was > 0 {
                unlisted = Some(NewTopic::Unlisted(partition));
            }
        }
        unlisted
    }

    /// Returns the position before Kafka was asked. The later one may have passed the partition's end without any gap.
    fn earlier_position(&self, partition: i32) -> i64 {
        self.before.get(&partition).map_or(0, |it| it.position)
    }

    /// Returns the partition's gap, if it has one. `stored` is its row in `after`.
    fn find_gap(
        &self,
        partition: i32,
        stored: &StoredPosition,
        new_topic: Option<NewTopic>,
    ) -> Option<OffsetGap> {
        let position = stored.position;
        let gap = |beginning, is_recreated, why: &str| OffsetGap {
            partition,
            position,
            beginning,
            is_recreated,
            truncated_after: None,
            why: format!("partition {partition}{why}"),
        };
        // Stores the gap, unless one has been accepted since the position was read.
        let to_store = self.before.get(&partition).map(|it| it.gaps_accepted);
        let was = self.earlier_position(partition);
        let is_other_topic = new_topic == Some(NewTopic::OtherId);
        let Some(&PartitionRange { beginning, end, .. }) = self.topic.ends_of(partition) else {
            // The topic lacks this partition. Accepting that gap leaves the row at position 0 with the
            // topic's current id, so such a row is no gap.
            let is_gap = was > 0 || stored.has_gap || is_other_topic;
            let beginning = 0;
            return is_gap.then(|| gap(beginning, is_other_topic, " doesn't exist any more"));
        };
        if is_other_topic {
            let why = format!(": the topic was recreated since record {position}");
            let is_recreated = true;
            Some(gap(beginning, is_recreated, &why))
        } else if was > end {
            let why = format!(
                ": the next record is {was}, but the partition ends at {end}: the log was truncated, or the topic recreated"
            );
            let is_recreated = true;
            Some(OffsetGap {
                truncated_after: to_store,
                ..gap(beginning, is_recreated, &why)
            })
        } else if let Some(NewTopic::Shortened(other) | NewTopic::Unlisted(other)) = new_topic
            && other != partition
        {
            let why = format!(
                ": partition {other} has lost records, and without topic ids that may mean a recreated topic"
            );
            let is_recreated = true;
            Some(OffsetGap {
                truncated_after: to_store.filter(|_| new_topic == Some(NewTopic::Shortened(other))),
                ..gap(beginning, is_recreated, &why)
            })
        } else if position < beginning {
            let last = beginning - 1;
            let why =
                format!(": records {position} to {last} were removed before they were applied");
            let is_recreated = false;
            Some(gap(beginning, is_recreated, &why))
        } else {
            // With `has_gap`, a truncated partition has grown to the position again, with other records.
            let is_recreated = true;
            stored
                .has_gap
                .then(|| gap(beginning, is_recreated, TRUNCATED_EARLIER))
        }
    }
}
