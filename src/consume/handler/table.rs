//! Handler `table`: writes the records' rows inside the partition's transaction, with one array of text for each column.
//!
//! A batch without tombstones leaves the comparison with each row to `ON CONFLICT`, and reads no row. Any other call
//! reads first, so an event that is stale or a duplicate is skipped even if its values no longer fit.
//!
//! Only an error of an event's data can make a dead letter. After any other the partition waits.

use std::{collections::HashSet, time::Instant};

use futures_util::future::{OptionFuture, join, join4};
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
        event::row::Rows,
        store::{
            client::{PipelinedClient, StoreError},
            connection::StoreConnection,
            statement::{ColumnValues, parameter, statement},
            table::OpenTable,
        },
    },
    core::dead_letter::messages::Fault,
    postgres::client::quote::table,
};

/// SQLSTATE classes that are permanent for a function, but here describe the table or the server: an unsupported
/// feature, the state of a transaction or an object, a missing schema, and system or internal errors.
const TABLE_CLASSES: [&str; 6] = ["0A", "25", "3F", "55", "58", "XX"];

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
    let mut from_first_state = records.iter().skip_while(|it| it.value.is_none());
    if target.mode == TableMode::State
        && writer.open.layout().has_own_cascade
        && from_first_state.any(|it| it.value.is_none())
    {
        let text = "a tombstone follows a state, and the table's deletions cascade";
        return Ok(CallResult::Permanent(Fault::event("order", text.into())));
    }
    if on_failure == OnFailure::UndoCall {
        writer.client.run(OnFailure::SAVE).await?;
    }
    let written = match target.mode {
        TableMode::State => writer.write_states(records).await.map(SkippedInCall::Stale),
        TableMode::Events => writer
            .write_events(records)
            .await
            .map(SkippedInCall::Duplicates),
    };
    let result = match written {
        Ok(skipped) => {
            store.record_call(EventTimes::even(records.len(), began.elapsed()), skipped);
            return Ok(CallResult::Applied);
        }
        Err(WriteError::Event(fault)) => CallResult::Permanent(fault),
        Err(WriteError::Statement(error)) => {
            if error.code() == Some(&SqlState::T_R_DEADLOCK_DETECTED) {
                store.record_deadlock();
            }
            writer.judge(error, records.len())?
        }
        Err(WriteError::Store(error)) => return Err(error),
    };
    if on_failure == OnFailure::UndoCall {
        writer.client.run(OnFailure::UNDO).await?;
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

    /// Returns the indexes of the duplicates.
    async fn write_events(&self, records: &[&ConsumerRecord]) -> Result<Vec<usize>, WriteError> {
        if self.on_failure == OnFailure::UndoCall
            && self.read_rows(records).await?.len() == records.len()
        {
            self.change(&[], &[]).await?;
            return Ok((0..records.len()).collect());
        }
        self.change(&[], records).await
    }

    /// Returns the indexes of the stale records.
    async fn write_states(&self, records: &[&ConsumerRecord]) -> Result<Vec<usize>, WriteError> {
        let keyed = KeyedRecords::new(records);
        // After an earlier call, this transaction itself may have kept a tombstone's version.
        let reads_all =
            self.on_failure == OnFailure::UndoCall || records.iter().any(|it| it.value.is_none());
        let mut stored = vec![StoredVersions::default(); keyed.firsts().len()];
        let rows = OptionFuture::from(reads_all.then(|| self.read_rows(keyed.firsts())));
        let reads_tombstones = reads_all || self.open.had_tombstones();
        let tombstones =
            OptionFuture::from(reads_tombstones.then(|| self.read_tombstones(keyed.firsts())));
        let (rows, tombstones) = join(rows, tombstones).await;
        for row in rows.transpose()?.unwrap_or_default() {
            stored[index_of(&row)?].row = row.try_get("version")?;
        }
        for row in tombstones.transpose()?.unwrap_or_default() {
            stored[index_of(&row)?].tombstone = row.try_get("version")?;
        }
        let mut changes = keyed.changes(&stored, self.client.rewound(records[0].partition));
        let dropped = self.change(&changes.deleted, &changes.written).await?;
        if !changes.tombstones.is_empty() {
            let (keys, versions): (Vec<_>, Vec<_>) = changes.tombstones.into_iter().unzip();
            let name = &self.client.consumer().name;
            self.client
                .defer(statement!("table/keep_tombstones", name, keys, versions))?;
        }
        if !dropped.is_empty() {
            // The row is newer than the key's newest event, so all its events are stale.
            let keys: HashSet<_> = dropped.iter().map(|it| key(changes.written[*it])).collect();
            changes
                .stale
                .extend((0..records.len()).filter(|it| keys.contains(key(records[*it]))));
            changes.stale.sort_unstable();
            changes.stale.dedup();
        }
        Ok(changes.stale)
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

    async fn read_tombstones(&self, records: &[&ConsumerRecord]) -> Result<Vec<Row>, WriteError> {
        let keys = Vec::from_iter(records.iter().map(|it| key(it)));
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
    /// the table has dropped.
    async fn change(
        &self,
        deleted: &[&ConsumerRecord],
        written: &[&ConsumerRecord],
    ) -> Result<Vec<usize>, WriteError> {
        let layout = self.open.layout();
        let keys = self.unique_values(deleted)?;
        let rows = self.target.reader.read(written, &layout.all_columns())?;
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
        Ok(dropped.iter().map(index_of).collect::<Result<_, _>>()?)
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
            Some(CallResult::Permanent(fault))
                if !is_unfilled && !TABLE_CLASSES.contains(&&fault.code[..2]) =>
            {
                Ok(CallResult::Permanent(fault))
            }
            // The applier blames no event for this, and makes the calls smaller.
            Some(CallResult::Transient(fault)) if records > 1 => Ok(CallResult::Transient(fault)),
            _ => {
                let StoreError(error) = error.into();
                let table = table(&self.target.name);
                Err(StoreError(
                    error.context(format!("cannot write table {table}")),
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
