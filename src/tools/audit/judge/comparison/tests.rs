//! Each test compares a few rows of one key with records, which get their offsets in the given order.

use super::*;
use crate::tools::audit::judge::{
    event::{Digest, PackedOption},
    record::{Location, Relation},
};

const KEY: Option<Digest> = Digest::new(7);
const OTHER_KEY: Option<Digest> = Digest::new(8);

/// A confirmed row of [`KEY`], whose id is also its number and its version.
fn row(id: u64) -> Event {
    Event {
        id: Digest::new(id).unwrap(),
        topic: 0,
        key: KEY,
        partitioning: Partitioning::ByHash(6),
        row_order: PackedOption::new(Some(id.cast_signed())),
        version: PackedOption::new(Some(id.cast_signed())),
        aggregate_type: 0,
        content: ContentDigests::default(),
        state: RowState::Slot(InSlot::Confirmed),
        is_before_slot: false,
        is_tombstone: false,
        is_deleted: false,
        time_ms: PackedOption::new(None),
        record_count: 0,
        is_partly_unchecked: false,
    }
}

fn record(id: u64, partition: i32) -> TopicRecord {
    TopicRecord {
        id: Digest::new(id),
        key: KEY,
        location: Location {
            topic: 0,
            partition,
            offset: 0,
            position: None,
        },
        is_replay: false,
        is_of_other_producer: false,
        is_of_former_slot: false,
        by_timestamp: Relation::Unknown,
        is_before_window: false,
    }
}

fn replay(id: u64) -> TopicRecord {
    TopicRecord {
        is_replay: true,
        ..record(id, 0)
    }
}

fn topic(partitions: usize) -> TopicFacts {
    TopicFacts {
        start_offsets: vec![0; partitions],
        is_compacted: Some(false),
        is_read_to_end: true,
        ..TopicFacts::default()
    }
}

fn compacted() -> TopicFacts {
    TopicFacts {
        is_compacted: Some(true),
        has_gaps: true,
        ..topic(1)
    }
}

struct Judged {
    counts: RowCounts,
    faults: Vec<Fault>,
}

fn audit(topic: TopicFacts, rows: &[Event], records: &[TopicRecord]) -> Judged {
    let topics = [topic];
    let mut comparison = Comparison::new(rows.to_vec(), &topics, Findings::new(None));
    for (mut record, offset) in records.iter().copied().zip(0..) {
        record.location.offset = offset;
        comparison.add_record(record, || None);
    }
    let mut counts = RowCounts::default();
    let findings = comparison.judge(&topics, None, &mut counts);
    let faults = findings.counts().keys().copied().collect();
    Judged { counts, faults }
}

fn faults(topic: TopicFacts, rows: &[Event], records: &[TopicRecord]) -> Vec<Fault> {
    audit(topic, rows, records).faults
}

#[test]
fn an_event_without_a_key_does_not_join_the_key_that_equals_its_id() {
    let rows = [
        row(1),
        Event {
            key: None,
            ..row(7)
        },
    ];
    let records = [
        TopicRecord {
            key: None,
            ..record(7, 0)
        },
        record(1, 0),
    ];
    assert!(faults(topic(1), &rows, &records).is_empty());
}

#[test]
fn a_topic_that_was_read_in_part_shows_no_stale_or_split_key() {
    let rows = [row(1), row(2)];
    let repeating = [record(1, 0), record(2, 0), record(1, 0)];
    let moved = [record(1, 0), record(2, 1)];
    assert_eq!(faults(topic(2), &rows, &repeating), [Fault::Stale]);
    assert_eq!(faults(topic(2), &rows, &moved), [Fault::Split]);
    let part = || TopicFacts {
        is_read_to_end: false,
        ..topic(2)
    };
    assert!(faults(part(), &rows, &repeating).is_empty());
    assert!(faults(part(), &rows, &moved).is_empty());
}

#[test]
fn an_event_that_came_from_its_dead_letter_may_be_repeated_by_the_stream() {
    let rows = [row(1), row(2)];
    let released = [replay(1), record(2, 0), record(1, 0), record(2, 0)];
    assert!(faults(topic(1), &rows, &released).is_empty());
    let replayed_later = [record(2, 0), record(1, 0), replay(1)];
    assert_eq!(
        faults(topic(1), &rows, &replayed_later),
        [Fault::OutOfOrder]
    );
}

#[test]
fn any_rising_series_of_partition_counts_explains_a_key() {
    for hash in 0..60 {
        let rows = [1, 2, 3, 4].map(|id| Event {
            partitioning: Partitioning::ByHash(hash),
            ..row(id)
        });
        let records = [(1, 2), (2, 3), (3, 4), (4, 6)].map(|(id, count)| {
            let mut record = record(id, (hash % count).cast_signed());
            record.location.position = Some(format!("0/{id}:1").parse().unwrap());
            record
        });
        assert!(faults(topic(6), &rows, &records).is_empty(), "hash {hash}");
    }
}

#[test]
fn an_older_replay_that_ends_a_compacted_key_is_stale() {
    let rows = [row(1), row(2)];
    let before_cleaning = [record(1, 0), record(2, 0), replay(1)];
    assert_eq!(faults(compacted(), &rows, &before_cleaning), [Fault::Stale]);
    assert_eq!(faults(compacted(), &rows, &[replay(1)]), [Fault::Stale]);
    let out_of_window = TopicRecord {
        by_timestamp: Relation::Earlier,
        ..replay(1)
    };
    assert_eq!(
        faults(compacted(), &rows[1..], &[out_of_window]),
        [Fault::Stale]
    );

    assert!(faults(topic(1), &rows, &before_cleaning).is_empty());
    assert!(faults(compacted(), &rows, &[replay(1), replay(2)]).is_empty());
    let waiting = Event {
        state: RowState::Slot(InSlot::Waiting),
        ..row(3)
    };
    assert!(faults(compacted(), &[row(1), row(2), waiting], &before_cleaning).is_empty());
}

#[test]
fn a_tombstone_is_missing_while_the_value_before_it_is_there() {
    let rows = [
        row(1),
        Event {
            is_tombstone: true,
            ..row(2)
        },
    ];
    assert_eq!(faults(compacted(), &rows, &[record(1, 0)]), [Fault::Lost]);
    assert_eq!(audit(compacted(), &rows, &[]).counts.expired, 2);
    assert_eq!(faults(compacted(), &rows[..1], &[]), [Fault::Lost]);
}

#[test]
fn a_record_without_a_row_is_placed_by_its_neighbours() {
    let other_row = |id| Event {
        key: OTHER_KEY,
        ..row(id)
    };
    let [of_earlier, of_later] = [2, 4].map(|id| TopicRecord {
        key: OTHER_KEY,
        ..record(id, 0)
    });
    let rows = [other_row(2), row(3), other_row(4)];
    // Record 9 has no row. Is row 3 missing, compacted away by it, or undecided?
    let judge = |records: &[TopicRecord]| {
        let Judged { counts, faults } = audit(compacted(), &rows, records);
        (faults.len(), counts.expired, counts.undecided.unexplained)
    };
    assert_eq!(judge(&[record(9, 0), of_earlier, of_later]), (1, 0, 0));
    assert_eq!(judge(&[of_earlier, of_later, record(9, 0)]), (0, 1, 0));
    assert_eq!(judge(&[of_earlier, record(9, 0), of_later]), (0, 0, 1));
}

#[test]
fn a_replay_does_not_show_how_far_retention_has_come() {
    let cut = || TopicFacts {
        start_offsets: vec![1],
        retained_since_ms: Some(1),
        ..topic(1)
    };
    let rows = [1, 2, 3].map(|id| Event {
        time_ms: PackedOption::new(Some(0)),
        ..row(id)
    });
    let Judged { counts, faults } = audit(cut(), &rows, &[replay(1), record(3, 0)]);
    assert_eq!((counts.expired, faults.len()), (1, 0));
    assert_eq!(
        audit(cut(), &rows, &[record(1, 0), record(3, 0)]).faults,
        [Fault::Lost]
    );
}

#[test]
fn an_equal_time_proves_a_compaction_only_with_gaps() {
    let rows = [
        row(1),
        Event {
            row_order: row(1).row_order,
            ..row(2)
        },
    ];
    assert_eq!(audit(compacted(), &rows, &[record(1, 0)]).counts.expired, 1);
    let uncleaned = TopicFacts {
        has_gaps: false,
        ..compacted()
    };
    assert_eq!(faults(uncleaned, &rows, &[record(1, 0)]), [Fault::Lost]);
}
