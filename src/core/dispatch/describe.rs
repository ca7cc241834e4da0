//! Says what an open row waits for, for the status and the log.

use crate::core::{
    ledger::{RowState, Seq},
    rows::{self, Address, Context},
    sink::Sink,
};

/// Names an open row and what it waits for.
pub fn describe(cx: &mut Context<'_>, sink: &impl Sink, seq: Seq) -> Option<String> {
    let row = cx.ledger.window().row(seq)?;
    let event = format!("event {} at {}", rows::event_name(row), row.position);
    if row.is_converting() {
        return Some(format!("{event} waits for the conversion of its payload"));
    }
    let Address {
        topic,
        key,
        partition,
    } = rows::address(cx.mapper, row);
    let lane = cx.lanes.id(&topic);
    // Only a row that was dispatched is known to have no giant value left.
    let is_queued = row.lane.is_some() && cx.ledger.window().state(seq) == Some(RowState::Waiting);
    if is_queued && rows::lacks_schema(cx.mapper, row) {
        let waits = format!("{event} of topic {topic} waits for its schema");
        return Some(match cx.mapper.schemas().trouble() {
            Some((reason, _)) => format!("{waits}: {reason}"),
            None => waits,
        });
    }
    let part = sink.locate(lane, key.as_deref(), partition);
    Some(match part.filter(|_| !rows::encodes_key(row)) {
        Some(part) => format!("{event} waits for {part} of topic {topic}"),
        None => format!("{event} waits for topic {topic}"),
    })
}
