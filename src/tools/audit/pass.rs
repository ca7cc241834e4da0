//! One pass of `walpost audit` over some tables: gathers the evidence in its order, and has it judged.
//!
//! A pass is a whole audit of the rows that fit into memory. Its tables share one copy of the slot, and one read of each
//! topic. The copy is older than each read of a table, so a row that commits meanwhile still waits in it.

use std::collections::{BTreeSet, HashMap};

use super::{
    gather::{
        Database,
        records::RecordReader,
        slot::{SlotSnapshot, WaitingEvent},
        table::APPLICATION,
        topic_reads::TopicReads,
    },
    judge::{comparison::Comparison, event::TopicIndex, verdict::Source},
    table::{OnFault, TableAudit},
};
use crate::{
    kafka::reader::Record,
    tools::{progress::ShowsProgress, slot_copy::Spare},
};

/// A table whose rows of this pass are in memory.
struct ComparedTable<'p, 'a> {
    audit: &'p mut TableAudit<'a>,
    records: RecordReader,
    comparison: Comparison,
    /// The topics that lack the record of a confirmed row after the window was read.
    lacking: BTreeSet<TopicIndex>,
}

/// For each topic of [`TopicReads`], the indexes of the tables that get its records, each with its own index of the topic.
type Receivers = Vec<Vec<(usize, TopicIndex)>>;

/// Audits the next rows of each table that has some left, and at most `most_rows` in all.
/// `replication` is a connection for the slot's copy: one whose copy was read cannot make another one.
pub async fn run(
    database: Database<'_>,
    audits: &mut [TableAudit<'_>],
    most_rows: u64,
    reads: &mut TopicReads<'_>,
    replication: &mut Option<Spare>,
    progress: &mut dyn ShowsProgress,
    on_fault: OnFault<'_>,
) -> anyhow::Result<()> {
    let slot = SlotSnapshot::take_with(database, APPLICATION, replication.take()).await?;
    let slot_position = slot.position;
    let mut audits = Vec::from_iter(audits.iter_mut().filter(|it| it.has_rows_left()));
    let expected: u64 = audits.iter().map(|it| it.expected_rows()).sum();
    let mut all_rows = Vec::new();
    for audit in &mut audits {
        let share =
            u128::from(most_rows) * u128::from(audit.expected_rows()) / u128::from(expected);
        all_rows.push(
            audit
                .read_rows(database, &slot, share as u64, progress)
                .await?,
        );
    }

    let total = reads.begin_pass(audits.iter().flat_map(|it| it.wanted_topics()));
    let mut tables = Vec::new();
    for (audit, rows) in audits.into_iter().zip(all_rows) {
        let (records, comparison) = audit.begin_comparison(rows, &slot, reads);
        tables.push(ComparedTable {
            audit,
            records,
            comparison,
            lacking: BTreeSet::new(),
        });
    }
    progress.begin(total, "records", "reading the topics")?;
    read_window(&mut tables, reads, progress);
    *replication = read_slot(slot, &mut tables, progress).await?;
    read_older_records(&mut tables, reads, progress)?;
    reads.end_pass();

    for table in &mut tables {
        let lacking = table.lacking.iter().copied();
        let audit = &mut table.audit;
        audit
            .explain_absences(reads, &table.records, lacking, &mut table.comparison)
            .await?;
    }
    // A signal ends the reading of Kafka as a failure does. This lets the caller notice it first.
    tokio::task::yield_now().await;
    for table in tables {
        let ComparedTable {
            audit, comparison, ..
        } = table;
        audit
            .judge(comparison, slot_position, progress, on_fault)
            .await?;
    }
    Ok(())
}

fn read_window(
    tables: &mut [ComparedTable<'_, '_>],
    reads: &mut TopicReads<'_>,
    progress: &mut dyn ShowsProgress,
) {
    let receivers = receivers(tables, reads, |_, _| true);
    let mut done = 0;
    reads.read_window(|topic, record| {
        count_record(&mut done, progress);
        add_record(
            tables,
            &receivers[topic],
            record,
            |audit, topic, has_row| {
                audit.count_record(topic, record, has_row);
            },
        );
    });
}

/// Reads the topics before the window, if the verdicts of rows without a record ask for that.
fn read_older_records(
    tables: &mut [ComparedTable<'_, '_>],
    reads: &mut TopicReads<'_>,
    progress: &mut dyn ShowsProgress,
) -> anyhow::Result<()> {
    for table in &mut *tables {
        table.lacking = table.comparison.topics_lacking_records();
    }
    let receivers = receivers(tables, reads, |table, topic| table.lacking.contains(&topic));
    let topics = BTreeSet::from_iter((0..receivers.len()).filter(|it| !receivers[*it].is_empty()));
    let total = reads.records_before_window(&topics);
    if total > 0 {
        let doing = "looking in older records for the rows without one";
        progress.begin(total, "records", doing)?;
        let mut done = 0;
        reads.read_before_window(&topics, |topic, record| {
            count_record(&mut done, progress);
            add_record(tables, &receivers[topic], record, |_, _, _| {});
        });
    }
    Ok(())
}

fn receivers(
    tables: &[ComparedTable<'_, '_>],
    reads: &TopicReads<'_>,
    is_wanted: impl Fn(&ComparedTable<'_, '_>, TopicIndex) -> bool,
) -> Receivers {
    let mut receivers = vec![Vec::new(); reads.all().len()];
    for (index, table) in tables.iter().enumerate() {
        for (topic, name) in table.audit.topics().named() {
            if is_wanted(table, topic) {
                receivers[reads.index_of(name)].push((index, topic));
            }
        }
    }
    receivers
}

/// Passes a record to each of its `receivers`. `on_added` learns whether it has a row in that table.
fn add_record(
    tables: &mut [ComparedTable<'_, '_>],
    receivers: &[(usize, TopicIndex)],
    record: &Record<'_>,
    mut on_added: impl FnMut(&mut TableAudit<'_>, TopicIndex, bool),
) {
    let mut last: Option<(usize, _)> = None;
    for &(index, topic) in receivers {
        let records = &tables[index].records;
        let parsed = match last {
            Some((other, parsed)) if records.parses_like(&tables[other].records) => parsed,
            _ => records.parse(record),
        };
        last = Some((index, parsed));
        let table = &mut tables[index];
        let has_row = (table.records).add_parsed(topic, record, parsed, &mut table.comparison);
        on_added(table.audit, topic, has_row);
    }
}

/// Reads the slot's copy as far as verdicts need it, and drops it. Returns its connection if it was not read.
async fn read_slot(
    slot: SlotSnapshot<'_>,
    tables: &mut [ComparedTable<'_, '_>],
    progress: &mut dyn ShowsProgress,
) -> anyhow::Result<Option<Spare>> {
    let mut needed = 0;
    let mut by_name = HashMap::new();
    for table in tables {
        let rows = table.comparison.needing(Source::Slot).count() as u64;
        if rows > 0 {
            needed += rows;
            by_name.insert(table.audit.name().clone(), table);
        }
    }
    if needed == 0 {
        return Ok(slot.release().await);
    }
    let doing = "looking in the slot for the rows without a record";
    progress.begin(needed, "rows", doing)?;
    let mut found = 0;
    let wants_more = |event: WaitingEvent<'_>| {
        if let Some(table) = by_name.get_mut(event.table)
            && let Some(identity) = table.audit.topics().identify(&event.address)
        {
            found += u64::from(table.comparison.set_waiting(identity));
            progress.set_done(found);
        }
        found < needed
    };
    let failure = slot.read_waiting(wants_more).await.err();
    let failure = failure.map(|error| format!("{error:#}"));
    for table in by_name.into_values() {
        (table.audit).end_slot_search(&mut table.comparison, failure.clone());
    }
    Ok(None)
}

pub fn count_record(done: &mut u64, progress: &mut dyn ShowsProgress) {
    *done += 1;
    if done.is_multiple_of(4096) {
        progress.set_done(*done);
    }
}
