//! An audit, which keeps digests and takes several passes, counts the same faults as the verdict on whole records. No servers.

use std::collections::BTreeMap;

use walpost::{
    core::wal::position::{Lsn, Position},
    tools::audit::{
        Fault, PassRows,
        judge::{
            comparison::Comparison,
            event::{ContentDigests, Event, PackedOption, Partitioning, RowState, digest},
            findings::{Findings, RowCounts},
            record::{Location, Relation, TopicFacts, TopicRecord},
            verdict::InSlot,
        },
    },
};

use crate::{
    checker::{Arrived, Committed, judge},
    harness::Dice,
};

const PARTITIONS: u32 = 4;
const TOPICS: [&str; 2] = ["own", "stray"];

fn hash(key: &Option<Vec<u8>>) -> u32 {
    digest(key).get() as u32
}

/// Events of several keys, and their records with repeats and faults.
fn history(dice: &mut Dice) -> (Vec<Committed>, Vec<Arrived>) {
    let (mut committed, mut arrived) = (Vec::new(), Vec::new());
    for key in 0..dice.between(5, 25) {
        let key = (key > 0).then(|| format!("key {key}").into_bytes());
        let mut own = Vec::new();
        for seq in 1..=dice.between(2, 9) {
            let number = committed.len() as u64 + 1;
            let (id, value) = (
                format!("event {number}"),
                Some(number.to_string().into_bytes()),
            );
            own.push(Arrived {
                id: Some(id.clone()),
                key: key.clone(),
                value: value.clone(),
                topic: TOPICS[0].into(),
                partition: (hash(&key) % PARTITIONS) as i32,
                offset: 0,
                position: Some(Position {
                    commit: Lsn::new(number * 10),
                    ordinal: 1,
                }),
            });
            committed.push(Committed {
                id,
                key: key.clone(),
                seq,
                value,
            });
        }
        let mut any = |all: &[Arrived]| dice.between(0, all.len() as u64) as usize;
        let (at, other, newest) = (any(&own), any(&own), own[own.len() - 1].clone());
        let mut records = own.clone();
        if dice.between(0, 3) == 0 {
            records.extend_from_slice(&own[other..]);
        }
        match dice.between(0, 24) {
            0 => records.retain(|record| record.id != own[at].id),
            1 => records[at].value = None,
            2 => records.swap(at, other),
            3 => records.push(own[at].clone()),
            4 => records.extend([own[at].clone(), newest]),
            5 => {
                let moved = records.iter_mut().filter(|record| record.id == newest.id);
                // No rising series of counts leads there: none has the partition, or only the first.
                let is_unused = |partition: &u32| {
                    (1..=PARTITIONS).all(|count| hash(&key) % count != *partition)
                };
                let stray = (0..PARTITIONS).find(is_unused).unwrap_or(0);
                moved.for_each(|record| record.partition = stray as i32);
            }
            6 => records.push(Arrived {
                topic: TOPICS[1].into(),
                ..newest
            }),
            7 => {
                let position = Some(Position {
                    commit: Lsn::new(1),
                    ordinal: 1,
                });
                records.push(Arrived { position, ..newest });
            }
            _ => {}
        }
        arrived.extend(records);
    }
    for (record, offset) in arrived.iter_mut().zip(0..) {
        record.offset = offset;
    }
    (committed, arrived)
}

/// The faults, and the number of repeats.
fn audit(
    committed: &[Committed],
    arrived: &[Arrived],
    rows_in_a_pass: usize,
) -> (BTreeMap<Fault, usize>, usize) {
    let topic = TopicFacts {
        start_offsets: vec![0; PARTITIONS as usize],
        is_compacted: Some(false),
        retained_since_ms: None,
        limited_by_size: Default::default(),
        has_gaps: false,
        is_read_to_end: true,
        may_have_later_rows: false,
        window_start_ms: None,
    };
    let topics = [topic.clone(), topic];
    let key = |key: &Option<Vec<u8>>| key.as_ref().map(digest);
    let content = |value: &Option<Vec<u8>>| ContentDigests {
        value: digest(value).get() as u32,
        headers: 0,
    };
    let (mut faults, mut repeats, mut next) = (BTreeMap::new(), 0, Some(0));
    while let Some(first) = next {
        let mut pass = PassRows::new(first, rows_in_a_pass, committed.len());
        for (row, number) in committed.iter().zip(0..) {
            let event = Event {
                id: digest(&row.id),
                topic: 0,
                key: key(&row.key),
                partitioning: Partitioning::ByHash(hash(&row.key)),
                row_order: PackedOption::new(Some(number)),
                version: PackedOption::new(None),
                aggregate_type: 0,
                content: content(&row.value),
                state: RowState::Slot(InSlot::Confirmed),
                is_before_slot: false,
                is_tombstone: false,
                is_deleted: false,
                time_ms: PackedOption::new(None),
                record_count: 0,
                is_partly_unchecked: false,
            };
            if pass.wants(event.identity()) {
                pass.add(event);
            }
        }
        next = pass.next_pass();
        let mut comparison = Comparison::new(pass.into_events(), &topics, Findings::new(Some(0)));
        for record in arrived {
            let arrival = TopicRecord {
                id: record.id.as_ref().map(digest),
                key: key(&record.key),
                location: Location {
                    topic: u16::from(record.topic != TOPICS[0]),
                    partition: record.partition,
                    offset: record.offset,
                    position: record.position,
                },
                is_replay: false,
                is_of_other_producer: false,
                is_of_former_slot: false,
                by_timestamp: Relation::Unknown,
                is_before_window: false,
            };
            comparison.add_record(arrival, || Some(content(&record.value)));
        }
        let mut counts = RowCounts::default();
        let findings = comparison.judge(&topics, Some(Lsn::new(u64::MAX)), &mut counts);
        repeats += counts.duplicate_records as usize;
        for (fault, count) in findings.counts() {
            *faults.entry(*fault).or_default() += *count as usize;
        }
    }
    (faults, repeats)
}

#[test]
fn audit_and_verdict_agree_on_200_seeds() {
    let mut kinds = BTreeMap::new();
    for seed in 0..200 {
        let (committed, arrived) = history(&mut Dice::from_seed(seed));
        let verdict = judge(&committed, &arrived);
        // To an audit a record in another topic is no repeat.
        let repeats = verdict.repeats
            - arrived
                .iter()
                .filter(|record| record.topic != TOPICS[0])
                .count();
        for rows_in_a_pass in [1000, 20] {
            let expected = (verdict.faults.clone(), repeats);
            assert_eq!(
                audit(&committed, &arrived, rows_in_a_pass),
                expected,
                "seed {seed}: {verdict}"
            );
        }
        kinds.extend(verdict.faults);
    }
    assert_eq!(
        kinds.len(),
        7,
        "each fault but an invented record: {kinds:?}"
    );
}
