//! The content type for JSON in a column of type text or bytea. RabbitMQ's messages would otherwise have that of the
//! column, and Spring's converter reads no JSON from `text/plain`.

use std::{sync::Arc, time::Duration};

use serde::de::IgnoredAny;

use super::{GUESSED, Table};
use crate::{
    base::toml_string::toml_string,
    config::Outbox,
    core::{
        record::{
            mapper::Mapper,
            mapping::{Encoding, Format, Mapping},
            row::{Origin, OutboxRow},
        },
        sink::rabbitmq::message::CONTENT_TYPE,
        wal::{
            pgoutput::Tuple,
            position::{Lsn, PgTime, Position},
        },
    },
    postgres::{
        client::conninfo::ConnInfo,
        outbox::reader::{Reader, SAMPLE_BYTES},
    },
    tools::check::{APPLICATION, within},
};

const JSON: &str = "application/json";
const SAMPLE_ROWS: u32 = 200;
const READ_WITHIN: Duration = Duration::from_secs(2);

/// Adds key `constant_headers` to the lines below `[[outbox]]` if the sampled rows need it. The user's own entries stay.
pub async fn amend(info: &ConnInfo, outbox: &Outbox, table: &Table, block: String) -> String {
    let Some(mapping) = table.mapping(&block) else {
        return block;
    };
    let is_payload_the_body = [outbox.format, mapping.format] == [Format::Raw; 2]
        && outbox.value_encoding == Encoding::Text;
    let has_type = mapping.adds_header(CONTENT_TYPE.as_bytes())
        || outbox.constant_headers.contains_key(CONTENT_TYPE);
    // Rows only improve a proposal, so a failure to read them is not reported.
    if !is_payload_the_body
        || has_type
        || !within(is_unlabelled_json(info, mapping))
            .await
            .unwrap_or_default()
    {
        return block;
    }
    let own = outbox.constant_headers.iter();
    let mut entries = Vec::from_iter(
        own.map(|(name, value)| format!("{} = {}", toml_string(name), toml_string(value))),
    );
    entries.push(format!("{CONTENT_TYPE} = {}", toml_string(JSON)));
    let lines = format!(
        "\nconstant_headers = {{ {} }}{GUESSED}\n[outbox.columns]\n",
        entries.join(", ")
    );
    block.replacen("\n[outbox.columns]\n", &lines, 1)
}

/// Returns whether all sampled payloads are JSON objects or arrays, and their messages would not say so. A constant
/// header replaces a row's own, so no row may have one.
async fn is_unlabelled_json(info: &ConnInfo, mut mapping: Mapping) -> anyhow::Result<bool> {
    mapping.names_content_type = true;
    let reader = Reader::describe(info, &Arc::new(mapping), APPLICATION)
        .await?
        .giving_up(true);
    let nowhere = Position {
        commit: Lsn::ZERO,
        ordinal: 0,
    };
    let now = PgTime::from(jiff::Timestamp::now());
    let mut mapper = Mapper::default();
    let mut is_unlabelled = false;
    for tuple in reader
        .some_rows(SAMPLE_ROWS, SAMPLE_BYTES, READ_WITHIN)
        .await?
    {
        let Ok(row) = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple)) else {
            continue;
        };
        if mapper
            .headers(&row, Origin::Stream, nowhere)
            .get(CONTENT_TYPE)
            .is_some()
        {
            return Ok(false);
        }
        if let Ok(record) = mapper.record(&row, Origin::Stream, nowhere, now)
            && let Some(payload) = record.payload
        {
            let is_json = matches!(payload.trim_ascii_start(), [b'{' | b'[', ..])
                && serde_json::from_slice::<IgnoredAny>(payload).is_ok();
            if !is_json {
                return Ok(false);
            }
            is_unlabelled |= record.headers.get(CONTENT_TYPE) != Some(JSON.as_bytes());
        }
    }
    Ok(is_unlabelled)
}
