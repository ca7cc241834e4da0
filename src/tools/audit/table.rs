//! `walpost audit` for one table: gathers the evidence in its order, has it judged, and reports.
//!
//! Each pass is a whole audit of the rows that fit into memory, with its own copy of the slot. The copy
//! is older than each read of the table, so a row that commits meanwhile still waits in it.

use std::sync::Arc;

use tokio::sync::OnceCell;

use super::{
    gather::{
        Database,
        dead_letters::TableDeadLetters,
        fault_rows::read_fault_rows,
        id_headers::IdHeaders,
        pass_rows::PassRows,
        records::{RecordReader, RecordSettings},
        replay_scope::ReplayScope,
        slot::{SlotSnapshot, WaitingEvent},
        table::{APPLICATION, AuditedTable, RowsRead},
        topics::Topics,
        undone::{Harm, TopicsLeft, UndoneSearch, read_failovers},
        why_unreadable,
        window::Window,
    },
    judge::{
        comparison::{BYTES_PER_ROW, Comparison},
        fault::Fault,
        findings::{Detail, Finding, Findings},
        undone::Failovers,
        verdict::{InSlot, Source},
    },
    report::{
        audit::{self, Report, Totals},
        examples::{Example, Examples, describe},
        repair::Repair,
    },
};
use crate::{
    base::error::{Exit, Stop},
    config::{Config, Outbox},
    core::record::mapping::{Mapping, Role},
    kafka::Scan,
    postgres::{
        client::conninfo::ConnInfo,
        outbox::{audited::is_numbered, reader::SharedSession},
    },
    stop,
    tools::progress::ShowsProgress,
    tools::slot_copy::Spare,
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

/// The connections that the audits of all tables share.
pub struct Connections {
    scan: Scan,
    session: SharedSession,
    /// A connection whose copy of the slot was read cannot make another one.
    replication: Option<Spare>,
    /// `None` if the server was never promoted.
    failovers: OnceCell<Option<Arc<Failovers>>>,
    topics_left: TopicsLeft,
}

impl Connections {
    pub fn new(info: &ConnInfo, scan: Scan) -> Connections {
        Connections {
            scan,
            session: SharedSession::new(info, APPLICATION),
            replication: None,
            failovers: OnceCell::new(),
            topics_left: TopicsLeft::default(),
        }
    }
}

pub struct Audit<'a> {
    config: &'a Config,
    info: &'a ConnInfo,
    outbox: &'a Outbox,
    options: Options,
    progress: &'a mut dyn ShowsProgress,
    table: AuditedTable,
    topics: Topics<'a>,
    session: &'a SharedSession,
    replication: &'a mut Option<Spare>,
    failovers: Option<Arc<Failovers>>,
    topics_left: &'a mut TopicsLeft,
    totals: Totals,
}

impl<'a> Audit<'a> {
    pub async fn open(
        config: &'a Config,
        info: &'a ConnInfo,
        outbox: &'a Outbox,
        mapping: &Arc<Mapping>,
        options: Options,
        connections: &'a mut Connections,
        progress: &'a mut dyn ShowsProgress,
    ) -> anyhow::Result<Audit<'a>> {
        let Connections {
            scan,
            session,
            replication,
            failovers,
            topics_left,
        } = connections;
        let client = session.get().await?;
        let table =
            AuditedTable::open(config, info, client.clone(), mapping, options.window).await?;
        let database = Database {
            config,
            info,
            client: &client,
        };
        let failovers = failovers
            .get_or_try_init(|| read_failovers(database))
            .await?
            .clone();
        Ok(Audit {
            config,
            info,
            outbox,
            options,
            progress,
            topics: Topics::new(scan, table.window),
            table,
            session,
            replication,
            failovers,
            topics_left,
            totals: Totals::default(),
        })
    }

    /// Audits the table, and adds the result to `report`.
    pub async fn run(mut self, report: &mut Report, on_fault: OnFault<'_>) -> anyhow::Result<()> {
        let is_numbered = is_numbered(self.table.selection.reader());
        let repair = Repair::of(self.config, &self.table.mapping);
        let mut examples = Examples::new(self.options.examples);
        let mut scope_of_one: Option<ReplayScope> = None;
        let mut records_from_ms = None;
        let mut next_pass = Some(0);
        while let Some(first_hash) = next_pass {
            let pass = self.run_pass(first_hash).await?;
            next_pass = pass.next_pass;
            records_from_ms = pass.records_from_ms;
            if pass.findings.is_empty() {
                continue;
            }
            let Audit {
                table,
                topics,
                progress,
                ..
            } = &mut self;
            progress.begin(
                table.rows_in_window,
                "rows",
                "reading the ids of the faults",
            )?;
            let on_progress = |done| progress.set_done(done);
            let read = read_fault_rows(
                table,
                topics,
                &pass.findings,
                on_progress,
                |finding, row| {
                    if let (Detail::Repair { .. }, Some(row)) = (&finding.detail, &row) {
                        scope_of_one.get_or_insert_with(|| row.scope.clone());
                    }
                    let example = describe(finding, row, topics.all(), &repair, is_numbered);
                    on_fault(&example)?;
                    examples.add(finding.fault, example);
                    Ok(())
                },
            );
            read.await?;
        }
        self.search_undone(records_from_ms, &mut examples, on_fault)?;
        // A signal ends the reading of Kafka as a failure does. This lets the caller notice it first.
        tokio::task::yield_now().await;
        audit::add_table(
            report,
            &self.table,
            &self.topics,
            self.totals,
            examples,
            &repair,
            scope_of_one.unwrap_or_default(),
        );
        Ok(())
    }

    /// Reports the records from `from_ms` on that a failover has undone. Only `on_fault` can make it fail.
    fn search_undone(
        &mut self,
        from_ms: Option<i64>,
        examples: &mut Examples,
        on_fault: OnFault<'_>,
    ) -> anyhow::Result<()> {
        let AuditedTable {
            mapping, window, ..
        } = &self.table;
        let Some(failovers) = self.failovers.as_deref() else {
            return Ok(());
        };
        let start_ms = window.start_ms().or(from_ms);
        if start_ms.is_some_and(|start| failovers.is_after_last_promotion(start)) {
            return Ok(());
        }
        let Totals { undone, faults, .. } = &mut self.totals;
        let obstacle = match &failovers.history {
            _ if !mapping.includes_position() => Some("its records have no `wal_position`".into()),
            Err(why) => Some(why.clone()),
            Ok(_) => None,
        };
        if let Some(why) = obstacle {
            undone.set_obstacle(why);
            return Ok(());
        }
        let (scan, with_rows) = self.topics.scan_and_names();
        let mut written = Ok(());
        let topics = self.topics_left.take(scan, self.config, mapping);
        let searched = topics.and_then(|topics| {
            let search = UndoneSearch {
                failovers,
                id_headers: IdHeaders::of(mapping),
                from_ms,
                before_ms: window.end_ms(),
                memory_bytes: self.options.memory_bytes,
            };
            let has_rows = |topic: &str| with_rows.contains_key(topic);
            search.run(scan, &topics, has_rows, |record| {
                let harm = record.harm;
                let example = undone.add(record);
                if written.is_ok() {
                    written = on_fault(&example);
                }
                if let Harm::Undone(_) = harm {
                    examples.add(Fault::Undone, example);
                    *faults.entry(Fault::Undone).or_default() += 1;
                }
            })
        });
        undone.end_search(searched);
        written
    }

    /// Audits the rows whose hash is `first_hash` or higher, as far as they fit into memory.
    async fn run_pass(&mut self, first_hash: u64) -> anyhow::Result<PassResult> {
        let Audit {
            config,
            info,
            options,
            ..
        } = *self;
        let client = &*self.session.get().await?;
        let database = Database {
            config,
            info,
            client,
        };
        let slot = SlotSnapshot::take_with(database, APPLICATION, self.replication.take()).await?;
        let slot_position = slot.position;
        self.totals.slot_position = self.totals.slot_position.or(slot_position);
        self.totals.slot_health = slot.health();
        self.totals.is_backfilling |= slot.is_backfilling(&self.table.mapping.table);
        let dead_letters =
            TableDeadLetters::load(client, &config.postgres.slot, &self.outbox.into()).await?;

        let mut rows = self.empty_pass(first_hash);
        self.progress
            .begin(self.table.rows_in_window, "rows", "reading the table")?;
        let read = self.table.read_rows(
            &slot,
            &dead_letters,
            options.compares_values,
            &mut self.topics,
            &mut rows,
            |done| self.progress.set_done(done),
        );
        let read = read.await?;
        if self.totals.passes == 0 {
            self.totals.counts.rows = read.without_id;
            self.totals.counts.undecided.without_id = read.without_id;
        }
        self.totals.passes += 1;
        let next_pass = rows.next_pass();

        let comparison = self.compare_with_topics(rows, read, slot).await?;
        // A signal ends the reading of Kafka as a failure does. This lets the caller notice it first.
        tokio::task::yield_now().await;
        let findings =
            comparison.judge(self.topics.facts(), slot_position, &mut self.totals.counts);
        for (fault, count) in findings.counts() {
            *self.totals.faults.entry(*fault).or_default() += count;
        }
        Ok(PassResult {
            findings: findings.into_sorted_by_event(),
            records_from_ms: read.records_from_ms,
            next_pass,
        })
    }

    fn empty_pass(&self, first_hash: u64) -> PassRows {
        let findings_per_row = usize::from(self.options.lists_all_faults);
        let row_bytes = BYTES_PER_ROW + findings_per_row * size_of::<Finding>();
        let most = (self.options.memory_bytes / row_bytes as u64).min(u32::MAX.into());
        // More rows may commit after they were counted.
        let expected = self.table.rows_in_window + self.table.rows_in_window / 4;
        PassRows::new(first_hash, most as usize, expected as usize)
    }

    /// Reads the topics from the window on, and then what the verdicts of rows without a record ask for.
    async fn compare_with_topics(
        &mut self,
        rows: PassRows,
        read: RowsRead,
        slot: SlotSnapshot<'_>,
    ) -> anyhow::Result<Comparison> {
        let options = self.options;
        let mut records = RecordReader::new(RecordSettings {
            id_headers: IdHeaders::of(&self.table.mapping),
            from_ms: read.records_from_ms,
            before_ms: self.table.window.end_ms(),
            window_from_ms: read.window_from_ms,
            compared_format: options.compares_values.then_some(self.table.mapping.format),
            generation_positions: slot.generation_positions(),
            watched_key: None,
            failovers: self.failovers.clone(),
        });
        let total = self.topics.begin_pass(read.records_from_ms);
        let findings =
            Findings::new((!options.lists_all_faults).then_some(options.examples as u64));
        let mut comparison = Comparison::new(rows.into_events(), self.topics.facts(), findings);
        self.progress
            .begin(total, "records", "reading the topics")?;
        let mut done = 0;
        self.topics.read_window(|topic, record| {
            count_record(&mut done, self.progress);
            records.add(topic, record, &mut comparison)
        });

        self.read_slot(slot, &mut comparison).await?;
        let lacking = comparison.topics_lacking_records();
        for &topic in &lacking {
            let total = self.topics.records_before_window(topic);
            if total > 0 {
                let doing = "looking in older records for the rows without one";
                self.progress.begin(total, "records", doing)?;
                let mut done = 0;
                self.topics.read_before_window(topic, |record| {
                    count_record(&mut done, self.progress);
                    records.add(topic, record, &mut comparison);
                });
            }
        }
        self.topics.end_pass();
        self.table
            .mark_deleted_rows(&self.topics, &mut comparison)
            .await?;
        let table = self.table.selection.reader();
        for topic in lacking {
            let facts = &self.topics.facts()[usize::from(topic)];
            records
                .look_up_rows(table, topic, facts, &mut comparison)
                .await;
        }
        Ok(comparison)
    }

    /// Reads the slot's copy as far as verdicts need it, and drops it.
    async fn read_slot(
        &mut self,
        slot: SlotSnapshot<'_>,
        comparison: &mut Comparison,
    ) -> anyhow::Result<()> {
        let needed = comparison.needing(Source::Slot).count() as u64;
        if needed == 0 {
            *self.replication = slot.release().await;
            return Ok(());
        }
        let doing = "looking in the slot for the rows without a record";
        self.progress.begin(needed, "rows", doing)?;
        let mut found = 0;
        let wants_more = |event: WaitingEvent<'_>| {
            if *event.table == self.table.mapping.table
                && let Some(identity) = self.topics.identify(&event.address)
            {
                found += u64::from(comparison.set_waiting(identity));
                self.progress.set_done(found);
            }
            found < needed
        };
        match slot.read_waiting(wants_more).await {
            Ok(()) => comparison.set_slot_of_rest(self.totals.slot_health.of_passed_rows()),
            Err(error) => {
                comparison.set_slot_of_rest(InSlot::Unreadable);
                self.totals.slot_failure = Some(format!("{error:#}"));
            }
        }
        Ok(())
    }
}

struct PassResult {
    findings: Vec<Finding>,
    /// The timestamp from which the topics were read.
    records_from_ms: Option<i64>,
    /// The first hash of the next pass, if rows are left.
    next_pass: Option<u64>,
}

fn count_record(done: &mut u64, progress: &mut dyn ShowsProgress) {
    *done += 1;
    if done.is_multiple_of(4096) {
        progress.set_done(*done);
    }
}
