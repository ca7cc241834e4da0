//! Tries a guessed mapping on the table's rows, so that no proposal contradicts its own sample.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;

use super::{Table, guess};
use crate::{
    config::Outbox,
    core::{
        record::mapping::{Mapping, Role},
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
    /// A column gives the topic's name.
    Topic,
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
            Refuted::Topic => "no sampled row gives a valid topic name".into(),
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
    // One topic for all rows is no repair for a few bad ones.
    if tried.rows > 0 && rows_without_topic == tried.rows {
        refuted.push(Refuted::Topic);
    }
    Ok(refuted)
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
