//! Handler `table`: writes the records' rows inside the partition's transaction, with one array of text for each column.
//!
//! A batch without tombstones leaves the comparison with each row to `ON CONFLICT`, and reads no row. Any other call
//! reads first, so an event that is stale or a duplicate is skipped even if its values no longer fit.
//!
//! Only an error of an event's data can make a dead letter. After any other the partition waits.

use std::time::Instant;

use futures_util::future::{OptionFuture, join, join_all, join4};
use tokio_postgres::{Error, Row, error::SqlState};

use super::failure::{OnFailure, result_of};
use crate::{
    consume::{
        consumer::{TableMode, TableTarget},
        core::{
            CallResult, ConsumerRecord, EventTimes, SkippedInCall,
            identity::may_equal,
            table::{KeyedRecords, StoredVersions, key},
        },
        event::row::{Rows, refusal},
        store::{
            client::{PipelinedClient, StoreError},
            connection::StoreConnection,
            statement::{ColumnValues, parameter, statement},
            table::{OpenTable, TableResults},
            tombstones::{TombstoneArrays, TombstoneNames},
        },
    },
    core::dead_letter::messages::Fault,
    postgres::client::quote::table,
};

/// SQLSTATE classes that are permanent for a function, but here describe the table or the server: an unsupported
/// feature, the state of a transaction or an object, a missing schema, and system or internal errors.
const TABLE_CLASSES: [&str; 6] = ["0A", "25", "3F", "55", "58", "XX"];

type Written = (SkippedInCall, TableResults);

enum WriteError {
    /// walpost has found that an event cannot become a row.
    Event(Fault),
    Statement(Error),
    Store(StoreError),
}

impl From<Fault> for WriteError {
    fn from(fault: Fault) -> Self {
        WriteError::Event(fault)
    }
}

impl From<Error> for WriteError {
    fn from(error: Error) -> Self {
        WriteError::Statement(error)
    }
}

impl From<StoreError> for WriteError {
    fn from(error: StoreError) -> Self {
        WriteError::Store(error)
    }
}

pub(super) async fn call(
    store: &mut StoreConnection,
    target: &TableTarget,
    records: &[&ConsumerRecord],
    on_failure: OnFailure,
) -> Result<CallResult, StoreError> {
    store.prepare_table(target, records).await?;
    let began = Instant::now();
    let writer = TableWriter {
        client: store.client(),
        target,
        open: store.table()?,
        on_failure,
    };
    if let Some(fault) = writer.find_other_scope(records) {
        return Ok(CallResult::Permanent(fault));
    }
    // A call deletes before it writes, so a cascade would take rows that an earlier event has moved away. The applier
    // answers this failure with smaller calls, and a single record never has it.
    let mut from_first_state = records.iter().skip_while(|it| it.is_tombstone());
    if target.mode == TableMode::State
        && writer.open.layout().has_own_cascade
        && from_first_state.any(|it| it.is_tombstone())
    {
        let text = "a tombstone follows a state, and the table's deletions cascade";
        return Ok(CallResult::Permanent(Fault::event("order", text.into())));
    }
    if on_failure == OnFailure::UndoCall {
        writer.client.run(OnFailure::SAVE).await?;
    }
    let written = match target.mode {
        TableMode::State => writer.write_states(records).await,
        TableMode::Events => writer.write_events(records).await,
    };
    let mut may_be_of_column = false;
    let mut result = match written {
        Ok((skipped, results)) => {
            store.record_call(EventTimes::even(records.len(), began.elapsed()), skipped);
            store.table_mut()?.add_results(results);
            return Ok(CallResult::Applied);
        }
        Err(WriteError::Event(fault)) => CallResult::Permanent(fault),
        Err(WriteError::Statement(error)) => {
            if error.code() == Some(&SqlState::T_R_DEADLOCK_DETECTED) {
                store.record_deadlock();
            }
            // The layout may be the cause, as after a change of a domain's base type, which the probe does not see.
            store.forget_layout();
            may_be_of_column = error.as_db_error().is_some_and(|it| it.table().is_none());
            writer.judge(error, records.len())?
        }
        Err(WriteError::Store(error)) => return Err(error),
    };
    if on_failure == OnFailure::UndoCall {
        writer.client.run(OnFailure::UNDO).await?;
        if let ([record], CallResult::Permanent(fault) | CallResult::Transient(fault)) =
            (records, &mut result)
            && may_be_of_column
            && let Some(column) = writer.find_refusing_column(record, &fault.code).await?
        {
            fault.text = format!("column {column}: {}", fault.text);
            fault.summary = format!("column {column}: {}", fault.summary);
        }
    }
    if let [record] = records {
        store.table_mut()?.add_failure(record);
    }
    Ok(result)
}

struct TableWriter<'a> {
    client: &'a PipelinedClient,
    target: &'a TableTarget,
    open: &'a OpenTable,
    on_failure: OnFailure,
}

impl TableWriter<'_> {
    fn find_other_scope(&self, records: &[&ConsumerRecord]) -> Option<Fault> {
        let own = self.open.scope()?;
        let other = records
            .iter()
            .find(|it| !may_equal(it.scope.as_deref(), Some(own)))?;
        let summary =
            "the event has another aggregate type than the table's, and their keys could collide";
        let other = other.scope.as_deref()?;
        let text =
            format!("{summary}: {other} instead of {own}; give each aggregate type its own topic");
        Some(Fault::quoting("other_scope", text, summary.into()))
    }

    /// Finds the column whose type refuses the record's value with this SQLSTATE. The server's error names none.
    async fn find_refusing_column(
        &self,
        record: &ConsumerRecord,
        code: &str,
    ) -> Result<Option<&str>, StoreError> {
        let layout = self.open.layout();
        let wanted = match self.target.mode {
            TableMode::State if record.is_tombstone() => vec![layout.unique_column()],
            _ => layout.all_columns(),
        };
        let Ok(rows) = self.target.reader.read(&[record], &wanted) else {
            return Ok(None);
        };
        let columns = Vec::from_iter(wanted.iter().map(|(index, _)| &layout.columns()[*index]));
        self.client.run(OnFailure::SAVE).await?;
        let (raw, rows) = (self.client.raw(), &rows);
        let trials = columns.iter().enumerate().map(async |(at, column)| {
            let values = ColumnValues(rows, at);
            raw.send(&column.trial_statement(), &[parameter(&values)])
                .await
        });
        let slow_statements = 1;
        let results = self
            .client
            .with_deadline(slow_statements, join_all(trials))
            .await?;
        self.client.run(OnFailure::UNDO).await?;
        let refuses = |result: &Result<_, Error>| {
            (result.as_ref().err().and_then(Error::code)).is_some_and(|it| it.code() == code)
        };
        Ok(results
            .iter()
            .position(refuses)
            .map(|at| columns[at].name.as_str()))
    }

    async fn write_events(&self, records: &[&ConsumerRecord]) -> Result<Written, WriteError> {
        let are_known = self.on_failure == OnFailure::UndoCall
            && self.read_rows(records).await?.len() == records.len();
        let new = if are_known { &[] } else { records };
        let (mut duplicates, missing) = self.change(&[], new).await?;
        duplicates.extend(new.len()..records.len());
        let skipped = SkippedInCall {
            duplicates,
            ..SkippedInCall::default()
        };
        Ok((
            skipped,
            TableResults {
                missing,
                ..TableResults::default()
            },
        ))
    }

    async fn write_states(&self, records: &[&ConsumerRecord]) -> Result<Written, WriteError> {
        let layout = self.open.layout();
        let keyed = KeyedRecords::new(records, layout.key_kind());
        let keyed = keyed.map_err(|why| refusal(layout.unique_name(), why))?;
        let stored = self.read_versions(&keyed, records).await?;
        let mut changes = keyed.changes(&stored, self.client.rewound(records[0].partition));
        let states = Vec::from_iter(changes.written.iter().map(|it| records[*it]));
        let (dropped, missing) = self.change(&changes.deleted, &states).await?;
        if !changes.tombstones.is_empty() {
            let keys = Vec::from_iter(changes.tombstones.iter().map(|it| keyed.identity(it.0)));
            let TombstoneArrays {
                versions,
                positions,
                timelines,
            } = changes.tombstones.iter().map(|it| &it.1).collect();
            let name = &self.client.consumer().name;
            self.client.defer(statement!(
                "table/keep_tombstones",
                name,
                keys,
                versions,
                positions,
                timelines
            ))?;
        }
        // Such a row is newer than its key's newest event, so all its events are stale.
        let mut is_dropped = vec![false; stored.len()];
        for at in &dropped {
            is_dropped[keyed.key_of(changes.written[*at])] = true;
        }
        if !dropped.is_empty() {
            let is_late =
                |index: &usize| changes.late.binary_search_by_key(index, |it| it.0).is_ok();
            let stale =
                (0..records.len()).filter(|it| is_dropped[keyed.key_of(*it)] && !is_late(it));
            changes.stale.extend(stale);
            changes.stale.sort_unstable();
            changes.stale.dedup();
        }
        let mut written = Vec::new();
        // Otherwise no dead letter that holds no key is open, and this transaction makes none.
        if self.open.has_failed_keys()
            || self.on_failure == OnFailure::UndoCall
            || !changes.late.is_empty()
        {
            let rows = changes
                .written
                .iter()
                .filter(|it| !is_dropped[keyed.key_of(**it)]);
            written.extend(
                rows.filter_map(|it| Some((key(records[*it]).into(), records[*it].row_version()?))),
            );
            let raised = changes.tombstones.iter();
            written.extend(raised.map(|(at, it)| (key(keyed.firsts()[*at]).into(), it.version)));
        }
        let skipped = SkippedInCall {
            stale: changes.stale,
            hidden: changes.late,
            ..SkippedInCall::default()
        };
        Ok((skipped, TableResults { written, missing }))
    }

    /// Returns an entry for each key. It leaves out the rows where `ON CONFLICT` can compare their versions.
    async fn read_versions(
        &self,
        keyed: &KeyedRecords<'_>,
        records: &[&ConsumerRecord],
    ) -> Result<Vec<StoredVersions>, WriteError> {
        // After an earlier call, this transaction itself may have kept a tombstone's version.
        let reads_all =
            self.on_failure == OnFailure::UndoCall || records.iter().any(|it| it.is_tombstone());
        let claimed = self.open.claimed_tombstones().filter(|_| !reads_all);
        let reads_tombstones = reads_all || (self.open.had_tombstones() && claimed.is_none());
        let names = reads_tombstones.then(|| TombstoneNames::of(keyed));
        let rows = OptionFuture::from(reads_all.then(|| self.read_rows(keyed.firsts())));
        let tombstones = OptionFuture::from(names.as_ref().map(|it| self.read_tombstones(it)));
        let (rows, tombstones) = join(rows, tombstones).await;
        let stored = keyed
            .firsts()
            .iter()
            .enumerate()
            .map(|(at, it)| StoredVersions {
                row: None,
                tombstone: claimed.and_then(|all| all.get(keyed.identity(at)).copied()),
                failed: self.open.failed_tombstone(it),
            });
        let mut stored = Vec::from_iter(stored);
        for row in rows.transpose()?.unwrap_or_default() {
            stored[index_of(&row)?].row = row.try_get("version")?;
        }
        if let Some((names, rows)) = names.as_ref().zip(tombstones.transpose()?) {
            names.fill(&mut stored, &rows)?;
        }
        Ok(stored)
    }

    fn unique_values(&self, records: &[&ConsumerRecord]) -> Result<Rows, Fault> {
        self.target
            .reader
            .read(records, &[self.open.layout().unique_column()])
    }

    async fn read_rows(&self, records: &[&ConsumerRecord]) -> Result<Vec<Row>, WriteError> {
        let text = self.open.layout().read_statement();
        let values = self.unique_values(records)?;
        let slow_statements = 1;
        Ok(self
            .client
            .with_deadline(slow_statements, self.send(&text, &values))
            .await??)
    }

    async fn read_tombstones(&self, names: &TombstoneNames<'_>) -> Result<Vec<Row>, WriteError> {
        let keys = &names.names;
        let read = statement!("table/read_tombstones", self.client.consumer().name, keys);
        let slow_statements = 1;
        let rows = self.client.raw().send(read.text, read.parameters);
        Ok(self.client.with_deadline(slow_statements, rows).await??)
    }

    async fn send(&self, text: &str, rows: &Rows) -> Result<Vec<Row>, Error> {
        let columns = Vec::from_iter((0..rows.width()).map(|index| ColumnValues(rows, index)));
        let parameters = Vec::from_iter(columns.iter().map(parameter));
        self.client.raw().send(text, &parameters).await
    }

    /// Deletes and writes in one round trip, and ends the call. Returns the indexes in `written` of the rows that
    /// the table has dropped, and the column of each missing member in the other rows.
    async fn change(
        &self,
        deleted: &[&ConsumerRecord],
        written: &[&ConsumerRecord],
    ) -> Result<(Vec<usize>, Vec<usize>), WriteError> {
        let layout = self.open.layout();
        let keys = self.unique_values(deleted)?;
        let rows = self
            .target
            .reader
            .read_rows(written, &layout.all_columns())?;
        let raw = self.client.raw();
        // Each statement leaves the role's planner settings in force.
        let is_local = true;
        let planner = statement!("set_planner", is_local);
        let delete = async {
            if deleted.is_empty() {
                return Ok(false);
            }
            let text = layout.delete_statement();
            let (done, set) = join(
                self.send(&text, &keys),
                raw.send(planner.text, planner.parameters),
            )
            .await;
            done.and_then(|kept| set.map(|_| !kept.is_empty()))
        };
        let write = async {
            if written.is_empty() {
                return Ok(Vec::new());
            }
            self.send(&layout.write_statement(), &rows).await
        };
        let check = raw
            .client()
            .batch_execute(self.on_failure.check_constraints());
        let pipeline = join4(
            delete,
            write,
            check,
            raw.send(planner.text, planner.parameters),
        );
        let slow_statements = 3;
        let (has_kept_rows, dropped, checked, set) =
            self.client.with_deadline(slow_statements, pipeline).await?;
        if has_kept_rows? {
            let table = table(&self.target.name);
            return Err(WriteError::Store(StoreError(anyhow::anyhow!(
                "row-level security keeps a tombstone from deleting its row in table {table}: add a policy for DELETE"
            ))));
        }
        let dropped = dropped?;
        checked?;
        set?;
        let mut dropped = dropped
            .iter()
            .map(index_of)
            .collect::<Result<Vec<_>, _>>()?;
        dropped.sort_unstable();
        let missing = rows
            .missing()
            .iter()
            .filter(|(row, _)| dropped.binary_search(row).is_err());
        let missing = missing.map(|(_, column)| *column).collect();
        Ok((dropped, missing))
    }

    /// Returns the result of a call for so many `records` that has failed, or the error for which the partition waits.
    fn judge(&self, error: Error, records: usize) -> Result<CallResult, StoreError> {
        let column = error.as_db_error().and_then(|db| db.column());
        let is_unfilled = column.is_some_and(|name| self.open.layout().is_left_to_trigger(name));
        match result_of(&error) {
            // The applier blames the event once others succeed, as it does for a function.
            Some(CallResult::Permanent(fault) | CallResult::Transient(fault))
                if may_be_of_value(&error) =>
            {
                Ok(CallResult::Transient(fault))
            }
            // A sequence that is used up refuses every row.
            Some(CallResult::Permanent(fault))
                if !is_unfilled
                    && error.code() != Some(&SqlState::SEQUENCE_GENERATOR_LIMIT_EXCEEDED)
                    && !TABLE_CLASSES.contains(&&fault.code[..2]) =>
            {
                Ok(CallResult::Permanent(fault))
            }
            // The applier blames no event for this, and makes the calls smaller.
            Some(CallResult::Transient(fault)) if records > 1 => Ok(CallResult::Transient(fault)),
            _ => {
                let why = match error.code() {
                    Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                        ", because another transaction keeps a row locked"
                    }
                    Some(&SqlState::SEQUENCE_GENERATOR_LIMIT_EXCEEDED) => {
                        ", because a sequence has reached its maximum value: change it and its column to bigint"
                    }
                    _ => "",
                };
                let StoreError(error) = error.into();
                let table = table(&self.target.name);
                Err(StoreError(
                    error.context(format!("cannot write table {table}{why}")),
                ))
            }
        }
    }
}

/// Whether one event's value can cause this error, although its SQLSTATE usually describes the table or the server.
/// Types such as `ltree`, `tsvector` and `hstore` reject a text with the two codes, and a policy rejects single rows.
fn may_be_of_value(error: &Error) -> bool {
    error.as_db_error().is_some_and(|db| {
        let is_of_input = [SqlState::SYNTAX_ERROR, SqlState::INTERNAL_ERROR].contains(db.code());
        // A trigger's error has a context.
        db.where_().is_none() && (is_of_input || db.routine() == Some("ExecWithCheckOptions"))
    })
}

/// Reads column `number`, which counts from 1.
fn index_of(row: &Row) -> Result<usize, Error> {
    Ok(row.try_get::<_, i64>("number")? as usize - 1)
}
