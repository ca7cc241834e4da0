//! Tries a guessed mapping on the table's rows, so that no proposal contradicts its own sample.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;

use super::{Table, guess};
use crate::{
    config::Outbox,
    core::{
        record::{
            column_types::Form,
            mapping::{Mapping, Role},
        },
        wal::{pgoutput::Tuple, position::PgTime},
    },
    postgres::{
        client::conninfo::ConnInfo,
        outbox::{
            contents,
            reader::{Reader, SAMPLE_BYTES},
        },
    },
    sink::sample::Sample,
    tools::check::{
        APPLICATION,
        rows::{Trial, is_of_route},
        within,
    },
};

const SAMPLE_ROWS: u32 = 200;
const READ_WITHIN: Duration = Duration::from_secs(2);

/// A row shows only its first fault, so each round may refute just one guess.
const MAX_ROUNDS: usize = 8;

/// A guess that the sampled rows contradict.
#[derive(Debug, PartialEq, Eq)]
pub enum Refuted {
    /// This column has this role.
    Role(Role, String),
    /// The payload is base64.
    Base64,
    /// These columns, separated by commas, give the topic's name.
    Topic(String),
    /// This column has only uuids of version 7.
    Version7(String),
    /// The uuids of version 7 in this column rise within each millisecond too.
    Monotonic(String),
}

impl Refuted {
    /// Returns a comment for the proposal.
    pub fn reason(&self) -> String {
        match self {
            Refuted::Role(role, column) => {
                let why = match role {
                    Role::AggregateVersion => "it does not rise within each key",
                    Role::Headers => {
                        "some values are neither an object nor a list with `key` and `value`"
                    }
                    _ => "some values do not convert",
                };
                format!("{} is not {}: {why}", column.escape_debug(), role.name())
            }
            Refuted::Base64 => "some payloads are not base64, so they are sent as text".into(),
            Refuted::Topic(columns) => format!(
                "most sampled rows give no valid topic name with {}",
                columns.escape_debug()
            ),
            Refuted::Version7(column) => format!(
                "not all uuids of {} have version 7, so they do not order the rows",
                column.escape_debug()
            ),
            Refuted::Monotonic(column) => format!(
                "the uuids of {} are random within a millisecond, so they do not order the rows",
                column.escape_debug()
            ),
        }
    }
}

/// Guesses until the rows refute nothing more, and notes in `table` what they have refuted. Rows only
/// improve a proposal, so a failure to read them ends this silently.
pub async fn try_guesses(info: &ConnInfo, outbox: &Outbox, table: &mut Table) {
    for _ in 0..MAX_ROUNDS {
        let block = guess::block(outbox, table);
        let Some(mapping) = block.and_then(|block| table.mapping(&block)) else {
            return;
        };
        let refuted = within(refute(info, &Arc::new(mapping), table)).await;
        let mut refuted = refuted.unwrap_or_default();
        // The user's own choices stay, so they are refuted again.
        refuted.retain(|guess| !table.is_refuted(guess));
        if refuted.is_empty() {
            return;
        }
        table.refuted.extend(refuted);
    }
}

async fn refute(
    info: &ConnInfo,
    mapping: &Arc<Mapping>,
    table: &Table,
) -> anyhow::Result<Vec<Refuted>> {
    let reader = Reader::describe(info, mapping, APPLICATION)
        .await?
        .giving_up(true);
    let of_role = |role| Some(Refuted::Role(role, mapping.column(role)?.to_owned()));
    let mut refuted = Vec::new();
    if !version_rises(&reader, mapping, table).await? {
        refuted.extend(of_role(Role::AggregateVersion));
    }
    if has_other_uuids(&reader, table).await? {
        refuted.push(Refuted::Version7(mapping.order_by.clone()));
    }
    if uuids_contradict_time(&reader, mapping, table).await? {
        refuted.push(Refuted::Monotonic(mapping.order_by.clone()));
    }
    let (mut trial, now) = (Trial::default(), PgTime::from(Timestamp::now()));
    let mut topics = Sample::default();
    for tuple in reader
        .some_rows(SAMPLE_ROWS, SAMPLE_BYTES, READ_WITHIN)
        .await?
    {
        trial.row(reader.shape(), Tuple::from_bytes(&tuple), now, &mut topics);
    }
    let tried = trial.finish();
    let mut rows_without_topic = 0;
    for (code, fault) in &tried.faults {
        match code.as_str() {
            "headers_not_an_object" => refuted.extend(of_role(Role::Headers)),
            "timestamp_invalid" => refuted.extend(of_role(Role::OccurredAt)),
            "base64_invalid" => refuted.push(Refuted::Base64),
            code if is_of_route(code) => rows_without_topic += fault.rows,
            _ => {}
        }
    }
    // Another topic for all rows is no repair for a few bad ones.
    if rows_without_topic * 2 > tried.rows {
        let columns: Vec<_> = mapping.route.template.columns().collect();
        refuted.push(Refuted::Topic(columns.join(", ")));
    }
    Ok(refuted)
}

/// Returns whether `order_by` has uuids of version 7 in the table's first rows, and others too.
///
/// This sample has the highest values, by the index. Nearly all random uuids sort above those of
/// version 7, so it finds them anywhere in a large table.
async fn has_other_uuids(reader: &Reader, table: &Table) -> anyhow::Result<bool> {
    let column = reader.order_by().name.as_str();
    if !table.contents.get(column).is_some_and(|it| it.is_version_7) {
        return Ok(false);
    }
    let highest = contents::sample(reader, [(column, Form::Text)]).await?;
    Ok(highest.values().any(|contents| !contents.is_version_7))
}

/// Returns whether `order_by` has uuids of version 7 that put a key's events out of their times' order.
async fn uuids_contradict_time(
    reader: &Reader,
    mapping: &Mapping,
    table: &Table,
) -> anyhow::Result<bool> {
    let id = reader.order_by().name.as_str();
    let column = |role| mapping.column(role).filter(|name| table.has_column(name));
    let is_version_7 = table.contents.get(id).is_some_and(|it| it.is_version_7);
    match (column(Role::AggregateId), column(Role::OccurredAt)) {
        (Some(key), Some(time)) if is_version_7 => {
            contents::uuids_contradict_time(reader, id, key, time).await
        }
        _ => Ok(false),
    }
}

/// Returns true also if the mapping has no version, or no column that identifies the aggregate.
async fn version_rises(reader: &Reader, mapping: &Mapping, table: &Table) -> anyhow::Result<bool> {
    let column = |role| mapping.column(role).filter(|name| table.has_column(name));
    let Some((version, id)) = column(Role::AggregateVersion).zip(column(Role::AggregateId)) else {
        return Ok(true);
    };
    let key = Vec::from_iter(column(Role::AggregateType).into_iter().chain([id]));
    contents::rises_within_keys(reader, version, &key).await
}
