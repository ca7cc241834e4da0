//! The figures of the consumers.

use bytesize::ByteSize;
use comfy_table::{Table, presets};

use super::{
    publisher::list_counts,
    rows::{Layout, Rows},
};
use crate::{
    observe::wal::duration,
    os::terminal::{one_line, quantity},
    tools::status::consumers::{ConsumerReport, PartitionLag},
};

/// Returns a paragraph for each consumer. Those of which nothing is to be said share one, with a line each.
pub(super) fn paragraphs(reports: &[ConsumerReport], layout: Layout) -> Vec<String> {
    let (mut paragraphs, mut quiet) = (Vec::new(), Vec::new());
    for report in reports {
        let text = rows(report).render(layout);
        let is_shown = |one: &&PartitionLag| layout.is_verbose || one.lag > Some(0);
        let partitions = Vec::from_iter(report.partitions.iter().filter(is_shown));
        if !partitions.is_empty() {
            paragraphs.push(format!("{text}\n{}", table(&partitions)));
        } else if text.contains('\n') {
            paragraphs.push(text);
        } else {
            quiet.push(text);
        }
    }
    if !quiet.is_empty() {
        paragraphs.push(quiet.join("\n"));
    }
    let inbox = reports.iter().find_map(|report| report.inbox_bytes);
    if let Some(size) = inbox.filter(|_| layout.is_verbose).map(ByteSize) {
        paragraphs.push(format!(
            "inbox: {size} with its indexes, for all consumers of the database"
        ));
    }
    paragraphs
}

fn rows(report: &ConsumerReport) -> Rows {
    let mut rows = Rows::new();
    let (name, source) = (&report.consumer, &report.topic);
    let kind = report.queue.as_ref().map_or("topic", |_| "queue");
    let state = match (report.ready, &report.gap) {
        (Some(true), None) => "running",
        (None, None) => "no process answers at http.listen",
        _ => "not ready",
    };
    rows.add("consumer", format!("{name} of {kind} {source}: {state}"));
    if let Some(backlog) = report.backlog {
        rows.add("backlog", backlog.to_string());
    }
    if let Some(waited) = report.oldest_unapplied_seconds.map(duration) {
        rows.add("oldest unapplied", format!("has waited for {waited}"));
    }
    if let Some(window) = report.request_window {
        rows.add_detail("request window", window.to_string());
    }
    let has_open = report.open_dead_letters() > 0;
    rows.add_detail_unless(has_open, "dead letters", list_counts(&report.dead_letters));
    for (column, events) in &report.missing_members {
        let (column, events) = (one_line(column), quantity(*events, "event"));
        let text = format!("column {column} got NULL for {events} since the process began");
        rows.add("missing member", text);
    }
    rows
}

fn table(partitions: &[&PartitionLag]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["PARTITION", "POSITION", "END", "LAG"]);
    let number = |number: Option<i64>| number.map_or_else(|| "-".into(), |n| n.to_string());
    for one in partitions {
        let (partition, position) = (one.partition.to_string(), one.position.to_string());
        table.add_row([partition, position, number(one.end), number(one.lag)]);
    }
    table.trim_fmt()
}
