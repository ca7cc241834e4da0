//! The part of `walpost check` that compares `consumer.columns` with sampled records. Each event must have its key's
//! whole state, because a path that finds nothing writes NULL over the earlier value.

mod proposal;
mod sources;
mod trial;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use tokio_postgres::Client;

use self::trial::{NULL_VALUE, Trial};
use super::{
    failures::{self, Failure, IS_PAST},
    sample::Sample,
};
use crate::{
    base::finding::Findings,
    config::columns::ColumnSource,
    consume::{
        consumer::{Consumer, TableMode, TableTarget, Target},
        core::{ConsumerRecord, TypeRole},
        event::{
            row::WantedColumn,
            value::{ColumnType, Scalar, TextForm},
        },
        store::{
            statement::statement,
            table::{
                layout::{TableDefinition, TableLayout},
                lookup,
            },
        },
    },
    core::dead_letter::messages::Fault,
    os::terminal::shown,
};

/// Reads each member whatever its kind is.
const ANY: ColumnType = ColumnType {
    form: TextForm::Json,
    scalar: Scalar::Other,
};

/// A queue's sample is empty, because reading would take its messages.
pub async fn check(
    client: Option<&Client>,
    consumer: &Consumer,
    sample: &Sample,
    findings: &mut Findings,
) {
    let Target::Table(target) = &consumer.target else {
        return;
    };
    let name = &consumer.name;
    let records = sample
        .records()
        .iter()
        .filter(|it| it.role != TypeRole::Unlisted);
    let records = Vec::from_iter(records);
    let is_row = |it: &&ConsumerRecord| it.value.is_some() && !it.is_tombstone();
    let rows = Vec::from_iter(records.iter().copied().filter(is_row));
    let mut faults = find_faults(target, &records);
    let excuses = records
        .iter()
        .map(|it| (!sample.is_pending(it)).then_some(IS_PAST));
    let mut excuses = Vec::from_iter(excuses);
    if let Some(client) = client {
        let mut ask = async || {
            // The check of the database reports a table that is missing or does not fit.
            let Some(definition) = TableDefinition::read(client, &target.name).await? else {
                return Ok(());
            };
            if target.columns.is_empty() {
                proposal::propose(consumer, target.mode, &definition.columns, &rows, findings);
                return Ok(());
            }
            let has_trigger = definition.has_trigger;
            let layout = &TableLayout::new(target, definition)?;
            check_sequences(client, name, target, findings).await?;
            let trial = Trial {
                client,
                target,
                layout,
            };
            let tried = trial.find_faults(&records).await?;
            for (fault, tried) in faults.iter_mut().zip(tried) {
                *fault = fault.take().or(tried);
            }
            let fitting = Vec::from_iter(without_faults(&records, &faults));
            let is_replaced = |record: &ConsumerRecord| {
                let is_newer = |it: &&ConsumerRecord| {
                    it.key == record.key && it.row_version() > record.row_version()
                };
                record.row_version().is_some() && fitting.iter().any(is_newer)
            };
            for ((record, fault), excuse) in records.iter().zip(&faults).zip(&mut excuses) {
                let Some(fault) = fault.as_ref().filter(|_| excuse.is_none()) else {
                    continue;
                };
                if is_replaced(record) {
                    *excuse = Some("until a newer sampled state replaces them");
                } else if has_trigger && fault.code == NULL_VALUE {
                    *excuse = Some("unless a trigger fills the column");
                } else if is_stale(&trial, name, record).await {
                    *excuse = Some(IS_PAST);
                }
            }
            let rows = fitting.iter().filter(|it| !trial.deletes(it));
            if let Some(newest) = rows.max_by_key(|it| (!is_replaced(it), it.at)) {
                report_trial(&trial, name, newest, findings).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = ask().await {
            findings.error("consumer.columns", name, &error);
        }
    }
    let all = records.iter().zip(&faults).zip(excuses);
    let failed = all.filter_map(|((&record, fault), excuse)| {
        // Another check reports a missing id.
        let fault = fault.clone().filter(|it| it.code != "no_event_id")?;
        Some(Failure {
            record,
            fault,
            excuse,
        })
    });
    failures::report(name, &Vec::from_iter(failed), records.len(), findings);
    if !target.columns.is_empty() {
        let rows = without_faults(&records, &faults).filter(|it| !it.is_tombstone());
        check_paths(name, target, &Vec::from_iter(rows), findings);
        check_versions(name, target, &records, findings);
    }
}

fn without_faults<'a>(
    records: &[&'a ConsumerRecord],
    faults: &[Option<Fault>],
) -> impl Iterator<Item = &'a ConsumerRecord> {
    let all = records.iter().zip(faults);
    all.filter(|(_, fault)| fault.is_none())
        .map(|(record, _)| *record)
}

fn any_columns(target: &TableTarget) -> Vec<WantedColumn> {
    let plain = ColumnType {
        form: TextForm::Plain,
        ..ANY
    };
    (0..target.columns.len())
        .map(|index| (index, plain))
        .collect()
}

/// Returns for each record why it becomes a dead letter whatever the types of the table's columns are.
fn find_faults(target: &TableTarget, records: &[&ConsumerRecord]) -> Vec<Option<Fault>> {
    let first_scope = records
        .iter()
        .find_map(|it| it.row_version().and(it.scope.as_ref()));
    let columns = any_columns(target);
    let find = |record: &&ConsumerRecord| match &record.fault {
        Some(fault) => Some(fault.clone()),
        None if first_scope
            .zip(record.scope.as_ref())
            .is_some_and(|(first, own)| first != own) =>
        {
            let text = "the topic has several aggregate types, and a table with versions takes one";
            Some(Fault::event("other_scope", text.into()))
        }
        None if target.mode == TableMode::State && record.is_tombstone() => None,
        None => target.reader.read_rows(&[record], &columns).err(),
    };
    records.iter().map(find).collect()
}

/// Whether the consumer will skip the record, so that its values do not matter. In doubt it will not.
async fn is_stale(trial: &Trial<'_>, name: &str, record: &ConsumerRecord) -> bool {
    let Some(version) = record.row_version() else {
        return false;
    };
    let found = lookup::find_all(trial.client, name, trial.target, trial.layout, &[record]).await;
    found.is_ok_and(|it| it[0].versions.is_stale(record, version))
}

async fn report_trial(
    trial: &Trial<'_>,
    name: &str,
    record: &ConsumerRecord,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let table = &trial.target.name;
    let unique = trial.layout.unique_name();
    let mut untried = Vec::<String>::new();
    for row in statement!("check/untried", table.schema, table.name, unique)
        .query(trial.client)
        .await?
    {
        untried.push(row.try_get("what")?);
    }
    let mut row = trial.show(name, record).await?;
    let mut message = format!(
        "consumer {name}: the sampled values were tried against the types of table {table}"
    );
    if !untried.is_empty() {
        message += &format!(", but not against {}", untried.join(", "));
        row += &format!(
            "  Not tried: {}
",
            shown(&untried.join(", "))
        );
    }
    findings.pass("consumer.trial", name, message);
    findings.show_privately(row);
    Ok(())
}

/// `ON CONFLICT` draws a number for each update too.
async fn check_sequences(
    client: &Client,
    name: &str,
    target: &TableTarget,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let table = &target.name;
    for row in statement!("check/narrow_sequences", table.schema, table.name)
        .query(client)
        .await?
    {
        let column: &str = row.try_get("name")?;
        if target.mode == TableMode::State && !target.columns.contains_key(column) {
            let message = format!(
                "consumer {name}: column {column} of table {table} uses up a number at each update of a row, and the consumer \
                 stops when its 32 or fewer bits are spent"
            );
            findings.warn(
                "consumer.sequence",
                name,
                message,
                "change the column and its sequence to bigint",
            );
        }
    }
    Ok(())
}

fn check_paths(
    name: &str,
    target: &TableTarget,
    records: &[&ConsumerRecord],
    findings: &mut Findings,
) {
    let columns = any_columns(target);
    let mut lacking = BTreeMap::<&str, usize>::new();
    let mut types = BTreeSet::new();
    for record in records {
        let rows = target.reader.read(&[record], &columns).unwrap_or_default();
        for (_, column) in rows.missing() {
            *lacking
                .entry(target.reader.column_name(*column))
                .or_default() += 1;
            types.extend(record.event_type.as_deref());
        }
    }
    let sampled = records.len();
    if lacking.is_empty() {
        if sampled > 0 {
            findings.pass(
                "consumer.columns",
                name,
                format!("consumer {name}: no column lacks its source in {sampled} sampled events"),
            );
        }
        return;
    }
    let columns = Vec::from_iter(
        lacking
            .iter()
            .map(|(column, count)| format!("{column} ({count})")),
    );
    let mut message = format!(
        "consumer {name}: some of {sampled} sampled events lack the path or the header of a column, and would write NULL there: {}",
        columns.join(", ")
    );
    if !types.is_empty() {
        message += &format!(". Their types are {}", Vec::from_iter(types).join(", "));
    }
    let fix = "correct `columns` if it is misspelled, or list a renamed member under both names. Leave a type that is no whole \
        state out of `types`, put one that deletes into `delete_types`, or use a function. If NULL is meant, nothing is wrong";
    findings.warn("consumer.columns", name, message, fix);
}

/// Warns if one version of a key has two states, of which a late repeat would bring the earlier one back.
fn check_versions(
    name: &str,
    target: &TableTarget,
    records: &[&ConsumerRecord],
    findings: &mut Findings,
) {
    // Id, type, time and headers describe the event, and several events may have one state.
    let in_value = target.columns.values().enumerate().filter(|(_, sources)| {
        sources
            .alternatives()
            .iter()
            .all(|it| matches!(it.source, ColumnSource::Payload(_)))
    });
    let columns = Vec::from_iter(in_value.map(|(index, _)| (index, ANY)));
    let state = |record: &ConsumerRecord| {
        let rows = target.reader.read(&[record], &columns).ok()?;
        // Two publishers can send one value with different spaces and orders of members.
        let parse = |text: &[u8]| {
            serde_json::from_slice::<serde_json::Value>(text).map_err(|_| text.to_vec())
        };
        let cells = (0..rows.width()).map(|index| rows.column(index).next().flatten().map(parse));
        Some((record.is_tombstone(), Vec::from_iter(cells)))
    };
    let mut firsts = HashMap::new();
    for &record in records {
        let Some(version) = record.row_version() else {
            continue;
        };
        let first: &ConsumerRecord = firsts
            .entry((&record.key, &record.scope, version))
            .or_insert(record);
        if first.offset != record.offset || first.partition != record.partition {
            if state(first) == state(record) {
                continue;
            }
            let message = format!(
                "consumer {name}: records {}/{} and {}/{} have the same key and version, but different values, so a repeat of the \
                 first would undo the second",
                first.partition, first.offset, record.partition, record.offset
            );
            let fix = "let the producer raise the version with each change, and send the whole state in each event";
            return findings.warn("consumer.versions", name, message, fix);
        }
    }
}
