//! The part of `walpost check` that compares `consumer.columns` with sampled records. Each event must have its key's
//! whole state, because a path that finds nothing writes NULL over the earlier value.

mod proposal;

use std::collections::{BTreeMap, HashMap};

use tokio_postgres::Client;

use crate::{
    base::finding::Findings,
    config::columns::ColumnSource,
    consume::{
        consumer::{Consumer, TableTarget, Target},
        core::ConsumerRecord,
        event::row::TextForm,
        store::table::layout::TableDefinition,
    },
    core::codec::json::Tape,
};

/// `records` are parsed and decoded. A queue has none, because reading would take its messages.
pub async fn check(
    client: Option<&Client>,
    consumer: &Consumer,
    records: &[ConsumerRecord],
    findings: &mut Findings,
) {
    let Target::Table(target) = &consumer.target else {
        return;
    };
    let name = &consumer.name;
    check_faults(name, target, records, findings);
    if !target.columns.is_empty() {
        check_paths(name, target, records, findings);
        check_versions(name, target, records, findings);
    } else if let Some(client) = client {
        match TableDefinition::read(client, &target.name).await {
            Ok(Some(definition)) => {
                let fix = proposal::advice(consumer, target.mode, &definition.columns, records);
                findings.fail(
                    "consumer.columns",
                    name,
                    format!("consumer {name} has no `columns`"),
                    &fix,
                );
            }
            // The check of the database reports a missing table.
            Ok(None) => {}
            Err(error) => findings.error("consumer.columns", name, &error),
        }
    }
}

/// Warns of records that become dead letters whatever the table's columns are.
fn check_faults(
    name: &str,
    target: &TableTarget,
    records: &[ConsumerRecord],
    findings: &mut Findings,
) {
    let first_scope = records
        .iter()
        .find_map(|it| it.row_version().and(it.scope.as_ref()));
    let columns = Vec::from_iter((0..target.columns.len()).map(|index| (index, TextForm::Plain)));
    let cause = |record: &ConsumerRecord| match &record.fault {
        // Another check reports a missing id.
        Some(fault) => (fault.code != "no_event_id").then(|| fault.summary.clone()),
        None if first_scope.is_some()
            && record.scope.is_some()
            && record.scope.as_ref() != first_scope =>
        {
            Some(
                "the topic has several aggregate types, and a table with versions takes one".into(),
            )
        }
        None => Some(target.reader.read(&[record], &columns).err()?.summary),
    };
    let causes = Vec::from_iter(records.iter().filter_map(cause));
    if let Some(first) = causes.first() {
        let message = format!(
            "consumer {name}: {} of {} sampled records would become dead letters: {first}",
            causes.len(),
            records.len()
        );
        let fix = "correct this [[consumer]] or the producer, or use a function; see `walpost docs projections`";
        findings.warn("consumer.rows", name, message, fix);
    }
}

fn check_paths(
    name: &str,
    target: &TableTarget,
    records: &[ConsumerRecord],
    findings: &mut Findings,
) {
    let mut tape = Tape::default();
    let mut lacking = BTreeMap::<&str, usize>::new();
    let mut sampled = 0;
    for record in records {
        let Some(value) = &record.value else { continue };
        sampled += 1;
        let paths = tape
            .parse(value)
            .map(|json| target.reader.missing_paths(json.root()));
        let lacks_header = |source: &ColumnSource| matches!(source, ColumnSource::Header(name) if record.headers.iter().all(|(it, _)| it != name));
        let headers = target
            .columns
            .iter()
            .filter(|(_, source)| lacks_header(source));
        for column in paths
            .into_iter()
            .flatten()
            .chain(headers.map(|(column, _)| column.as_str()))
        {
            *lacking.entry(column).or_default() += 1;
        }
    }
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
    let message = format!(
        "consumer {name}: some of {sampled} sampled events lack the path or the header of a column, and would write NULL there: {}",
        columns.join(", ")
    );
    let fix = "correct `columns` if it is misspelled. If events have only a part of the state, use a function. If NULL is meant, nothing is wrong";
    findings.warn("consumer.columns", name, message, fix);
}

/// Warns if one version of a key has two states, of which a late repeat would bring the earlier one back.
fn check_versions(
    name: &str,
    target: &TableTarget,
    records: &[ConsumerRecord],
    findings: &mut Findings,
) {
    // Id, type, time and headers describe the event, and several events may have one state.
    let in_value = target
        .columns
        .values()
        .enumerate()
        .filter(|(_, source)| matches!(source, ColumnSource::Payload(_)));
    let columns = Vec::from_iter(in_value.map(|(index, _)| (index, TextForm::Json)));
    let state = |record: &ConsumerRecord| {
        let rows = target.reader.read(&[record], &columns).ok()?;
        // Two publishers can send one value with different spaces and orders of members.
        let parse = |text: &[u8]| {
            serde_json::from_slice::<serde_json::Value>(text).map_err(|_| text.to_vec())
        };
        let cells = (0..rows.width()).map(|index| rows.column(index).next().flatten().map(parse));
        Some((record.value.is_some(), Vec::from_iter(cells)))
    };
    let mut firsts = HashMap::new();
    for record in records {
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
