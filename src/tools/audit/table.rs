//! One table's part of `walpost audit`: reads its rows, has them judged, and reports. [`super::pass`] has the order of the steps.

use std::sync::Arc;

use super::{
    gather::{
        Database,
        dead_letters::TableDeadLetters,
        fault_rows::read_fault_rows,
        id_headers::IdHeaders,
        pass_rows::PassRows,
        records::{RecordReader, RecordSettings},
        replay_scope::ReplayScope,
        slot::SlotSnapshot,
        table::{AuditedTable, RowsRead},
        topic_reads::TopicReads,
        topics::Topics,
        undone::{Harm, RecordsWithRows, TopicsLeft, UndoneSearch},
        why_unreadable,
        window::Window,
    },
    judge::{
        comparison::{BYTES_PER_ROW, Comparison},
        event::{Event, TopicIndex},
        fault::Fault,
        findings::{Detail, Finding, Findings},
        undone::Failovers,
        verdict::InSlot,
    },
    report::{
        audit::{self, Report, Totals},
        examples::{Example, Examples, describe},
        repair::Repair,
    },
};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::{Config, Outbox},
    core::{
        record::mapping::{Mapping, Role},
        sink::kafka::partitioner::Partitioner,
        wal::position::Lsn,
    },
    kafka::{Scan, reader::Record},
    postgres::outbox::audited::is_numbered,
    stop,
    tools::progress::ShowsProgress,
};

/// Receives each fault in words.
pub type OnFault<'a> = &'a mut dyn FnMut(&Example) -> anyhow::Result<()>;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// `None`: the default window.
    pub window: Option<Window>,
    pub compares_values: bool,
    pub examples: usize,
    /// Every fault is put into words, and not only the examples.
    pub lists_all_faults: bool,
    /// For the rows of one pass.
    pub memory_bytes: u64,
}

impl Options {
    /// Returns how many rows fit into the memory.
    pub(super) fn most_rows(&self) -> u64 {
        let findings_per_row = usize::from(self.lists_all_faults);
        let row_bytes = BYTES_PER_ROW + findings_per_row * size_of::<Finding>();
        (self.memory_bytes / row_bytes as u64).min(u32::MAX.into())
    }
}

/// Refuses what cannot be audited, without asking a server.
pub fn check_possible(config: &Config, mapping: &Mapping, options: &Options) -> Result<(), Stop> {
    let table = &mapping.table;
    let refusal = if let Some(why) = why_unreadable(config) {
        format!("cannot audit: {why}. `walpost find` tells what the slot proves about one event")
    } else if mapping.column(Role::EventId).is_none() {
        format!(
            "cannot audit table {table}: its records have no event id. Set `outbox.columns.event_id`, or \
             name another table with --table"
        )
    } else if options.compares_values && mapping.schemas.is_some() {
        format!(
            "cannot compare the values of table {table}: its events may have been published with other \
             versions of their schemas. Leave out --values"
        )
    } else {
        return Ok(());
    };
    Err(stop!(Exit::Usage, "{refusal}"))
}

pub struct TableAudit<'a> {
    config: &'a Config,
    outbox: &'a Outbox,
    options: Options,
    table: AuditedTable,
    topics: Topics,
    /// `None` if the server was never promoted or restored, and has not crashed.
    failovers: Option<Arc<Failovers>>,
    with_rows: RecordsWithRows,
    /// The first hash of the next pass, if rows are left.
    next_pass: Option<u64>,
    /// What the last pass has seen of the table.
    read: RowsRead,
    totals: Totals,
    examples: Examples,
    repair: Repair,
    /// The scope of any event that must be published again.
    scope_of_one: Option<ReplayScope>,
}

impl<'a> TableAudit<'a> {
    pub fn new(
        config: &'a Config,
        outbox: &'a Outbox,
        table: AuditedTable,
        options: Options,
        partitioner: Partitioner,
        failovers: Option<Arc<Failovers>>,
    ) -> TableAudit<'a> {
        TableAudit {
            config,
            outbox,
            options,
            topics: Topics::new(partitioner, table.window),
            repair: Repair::of(config, &table.mapping),
            table,
            failovers,
            with_rows: RecordsWithRows::default(),
            next_pass: Some(0),
            read: RowsRead::default(),
            totals: Totals::default(),
            examples: Examples::new(options.examples),
            scope_of_one: None,
        }
    }

    pub fn name(&self) -> &TableName {
        &self.table.mapping.table
    }

    pub fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Returns the names of its topics, each with the timestamp from which it must be read.
    pub fn wanted_topics(&self) -> impl Iterator<Item = (&str, Option<i64>)> {
        let named = self.topics.named();
        named.map(|(_, name)| (name, self.read.records_from_ms))
    }

    pub fn has_rows_left(&self) -> bool {
        self.next_pass.is_some()
    }

    /// Returns the rows to plan memory for. More may commit after they were counted.
    pub fn expected_rows(&self) -> u64 {
        self.table.rows_in_window + self.table.rows_in_window / 4 + 2
    }

    /// Reads the dead letters, and then at most `most` of the rows that no earlier pass has taken.
    pub async fn read_rows(
        &mut self,
        database: Database<'_>,
        slot: &SlotSnapshot<'_>,
        most: u64,
        progress: &mut dyn ShowsProgress,
    ) -> anyhow::Result<Vec<Event>> {
        self.totals.slot_position = self.totals.slot_position.or(slot.position);
        self.totals.slot_health = slot.health();
        self.totals.is_backfilling |= slot.is_backfilling(&self.table.mapping.table);
        let slot_name = &self.config.postgres.slot;
        let dead_letters =
            TableDeadLetters::load(database.client, slot_name, &self.outbox.into()).await?;

        let first_hash = self.next_pass.unwrap_or_default();
        let mut rows = PassRows::new(first_hash, most as usize, self.expected_rows() as usize);
        progress.begin(self.table.rows_in_window, "rows", "reading the table")?;
        let read = self.table.read_rows(
            slot,
            &dead_letters,
            self.options.compares_values,
            &mut self.topics,
            &mut rows,
            |done| progress.set_done(done),
        );
        self.read = read.await?;
        if self.totals.passes == 0 {
            self.totals.counts.rows = self.read.without_id;
            self.totals.counts.undecided.without_id = self.read.without_id;
        }
        self.totals.passes += 1;
        self.next_pass = rows.next_pass();
        Ok(rows.into_events())
    }

    /// Prepares the comparison of these rows with the records of a pass that `reads` has begun.
    pub fn begin_comparison(
        &mut self,
        rows: Vec<Event>,
        slot: &SlotSnapshot<'_>,
        reads: &TopicReads<'_>,
    ) -> (RecordReader, Comparison) {
        let options = self.options;
        self.topics.begin_pass(reads);
        let records = RecordReader::new(RecordSettings {
            id_headers: IdHeaders::of(&self.table.mapping),
            from_ms: self.read.records_from_ms,
            before_ms: self.table.window.end_ms(),
            window_from_ms: self.read.window_from_ms,
            compared_format: options.compares_values.then_some(self.table.mapping.format),
            generation_positions: slot.generation_positions(),
            watched_key: None,
            failovers: self.failovers.clone(),
        });
        let findings =
            Findings::new((!options.lists_all_faults).then_some(options.examples as u64))
                .with_undecided(self.examples.room_for_undecided());
        let comparison = Comparison::new(rows, self.topics.facts(), findings);
        (records, comparison)
    }

    pub fn count_record(&mut self, topic: TopicIndex, record: &Record<'_>, has_row: bool) {
        self.topics.count(topic, record, has_row);
        if has_row && let Some(failovers) = &self.failovers {
            self.with_rows
                .add(record, failovers, self.options.memory_bytes);
        }
    }

    /// Answers for the rows that were not found in the slot's copy. `failure`: why that was not read to its end.
    pub fn end_slot_search(&mut self, comparison: &mut Comparison, failure: Option<String>) {
        if failure.is_some() {
            comparison.set_slot_of_rest(InSlot::Unreadable);
            self.totals.slot_failure = failure;
        } else {
            comparison.set_slot_of_rest(self.totals.slot_health.of_passed_rows());
        }
    }

    /// Reads from the table what shows whether Kafka has removed records, after `reads` has ended its pass.
    pub async fn explain_absences(
        &mut self,
        reads: &TopicReads<'_>,
        records: &RecordReader,
        lacking: impl Iterator<Item = TopicIndex>,
        comparison: &mut Comparison,
    ) -> anyhow::Result<()> {
        self.topics.copy_facts(reads);
        self.table
            .mark_deleted_rows(&self.topics, comparison)
            .await?;
        let table = self.table.selection.reader();
        for topic in lacking {
            let facts = &self.topics.facts()[usize::from(topic)];
            records.look_up_rows(table, topic, facts, comparison).await;
        }
        Ok(())
    }

    /// Judges the rows of a pass, and puts the faults into words. `slot_position` is that of the pass.
    pub async fn judge(
        &mut self,
        comparison: Comparison,
        slot_position: Option<Lsn>,
        progress: &mut dyn ShowsProgress,
        on_fault: OnFault<'_>,
    ) -> anyhow::Result<()> {
        let findings =
            comparison.judge(self.topics.facts(), slot_position, &mut self.totals.counts);
        for (fault, count) in findings.counts() {
            *self.totals.faults.entry(*fault).or_default() += count;
        }
        let findings = findings.into_sorted_by_event();
        if findings.is_empty() {
            return Ok(());
        }
        let (table, topics) = (&self.table, &self.topics);
        let is_numbered = is_numbered(table.selection.reader());
        let doing = "reading the ids of the faults";
        progress.begin(table.rows_in_window, "rows", doing)?;
        let on_progress = |done| progress.set_done(done);
        let read = read_fault_rows(table, topics, &findings, on_progress, |finding, row| {
            if let (Detail::Repair { .. }, Some(row)) = (&finding.detail, &row) {
                self.scope_of_one.get_or_insert_with(|| row.scope.clone());
            }
            let example = describe(finding, row, topics.all(), &self.repair, is_numbered);
            if let Detail::Undecided(_) = finding.detail {
                self.examples.add_undecided(example);
            } else {
                on_fault(&example)?;
                self.examples.add(finding.fault, example);
            }
            Ok(())
        });
        read.await
    }

    /// Moves the records that were found with a row into `all`, because tables can share a topic.
    pub fn move_records_with_rows(&mut self, all: &mut RecordsWithRows) {
        all.append(&mut self.with_rows);
    }

    /// Reports the records that a failover or a restore has undone. Only `on_fault` can make it fail.
    pub fn search_undone(
        &mut self,
        scan: &mut Scan,
        topics_left: &mut TopicsLeft,
        with_rows: &RecordsWithRows,
        on_fault: OnFault<'_>,
    ) -> anyhow::Result<()> {
        let from_ms = self.read.records_from_ms;
        let AuditedTable {
            mapping, window, ..
        } = &self.table;
        let Some(failovers) = self.failovers.as_deref() else {
            return Ok(());
        };
        let start_ms = window.start_ms().or(from_ms).unwrap_or(i64::MIN);
        let has_promotion = !failovers.is_after_last_promotion(start_ms);
        if !has_promotion && failovers.last_start_ms() < Some(start_ms) {
            return Ok(());
        }
        let Totals { undone, faults, .. } = &mut self.totals;
        if has_promotion && let Err(why) = &failovers.history {
            undone.set_obstacle(why.clone());
            return Ok(());
        }
        let mut written = Ok(());
        let topics = topics_left.take(scan, self.config, mapping);
        let searched = topics.and_then(|topics| {
            let search = UndoneSearch {
                failovers,
                id_headers: IdHeaders::of(mapping),
                from_ms,
                before_ms: window.end_ms(),
                window_start_ms: window.start_ms(),
                with_rows,
                memory_bytes: self.options.memory_bytes,
            };
            let has_rows = |topic: &str| self.topics.contains(topic);
            search.run(scan, &topics, has_rows, |record| {
                let harm = record.harm;
                let example = undone.add(record);
                if written.is_ok() {
                    written = on_fault(&example);
                }
                if let Harm::Undone(_) = harm {
                    self.examples.add(Fault::Undone, example);
                    *faults.entry(Fault::Undone).or_default() += 1;
                }
            })
        });
        undone.end_search(searched);
        written
    }

    pub fn add_to(self, report: &mut Report) {
        audit::add_table(
            report,
            &self.table,
            &self.topics,
            self.totals,
            self.examples,
            &self.repair,
            self.scope_of_one.unwrap_or_default(),
        );
    }
}
