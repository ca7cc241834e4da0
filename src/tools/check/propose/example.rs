//! The record that one row becomes under a proposed mapping, as TOML comments.
//!
//! The output of `check` is pasted into tickets and logs. So the key and the value appear only by
//! their size, and headers by their names.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;

use crate::{
    core::{
        record::{
            mapper::Mapper,
            mapping::Mapping,
            row::{Origin, OutboxRow, Unmappable},
            shape::Shape,
        },
        wal::{
            pgoutput::Tuple,
            position::{Lsn, PgTime, Position},
        },
    },
    os::terminal::quantity,
    postgres::{
        client::conninfo::ConnInfo,
        outbox::reader::{Reader, SAMPLE_BYTES},
    },
    tools::check::APPLICATION,
};

const READ_WITHIN: Duration = Duration::from_secs(2);

/// At most this many headers are named.
const MAX_HEADERS: usize = 12;

/// Returns `None` if the table has no row.
pub async fn example(info: &ConnInfo, mapping: &Arc<Mapping>) -> anyhow::Result<Option<String>> {
    let reader = Reader::describe(info, mapping, APPLICATION)
        .await?
        .giving_up(true);
    let Some(tuple) = reader.some_rows(1, SAMPLE_BYTES, READ_WITHIN).await?.pop() else {
        return Ok(None);
    };
    let lines = describe(reader.shape(), Tuple::from_bytes(&tuple))
        .unwrap_or_else(|fault| vec![format!("a row cannot be published like this: {fault}")]);
    // A control character would end the comment, or make the block invalid TOML.
    let comment = |line: &String| format!("\n# {}", line.replace(char::is_control, " "));
    Ok(Some(lines.iter().map(comment).collect()))
}

fn describe(shape: &Shape, tuple: Tuple<'_>) -> Result<Vec<String>, Unmappable> {
    let row = OutboxRow::new(shape, tuple)?;
    let nowhere = Position {
        commit: Lsn::ZERO,
        ordinal: 0,
    };
    let (mut mapper, now) = (Mapper::default(), PgTime::from(Timestamp::now()));
    let record = mapper.record(&row, Origin::Stream, nowhere, now)?;
    let size = |part: Option<&[u8]>, null: &str| {
        part.map_or(null.to_owned(), |part| quantity(part.len() as u64, "byte"))
    };
    let event = row.event_id().map_or("a row".to_owned(), |id| {
        format!("event {}", String::from_utf8_lossy(id))
    });
    let names = record.headers.iter().take(MAX_HEADERS);
    let names: Vec<_> = names
        .map(|(name, _)| String::from_utf8_lossy(name))
        .collect();
    let timestamp = Timestamp::from_millisecond(record.timestamp).unwrap_or_default();
    Ok(vec![
        format!("{event} becomes this record (`walpost preview --from-table` shows the contents):"),
        format!("  topic      {}", record.topic),
        format!(
            "  key        {}",
            size(record.key, "none, so it has no order")
        ),
        format!(
            "  value      {}",
            size(record.payload, "none (a tombstone)")
        ),
        format!("  timestamp  {timestamp}"),
        format!("  headers    {}", names.join(", ")),
    ])
}
