//! The result of an audit for people.

use indicatif::HumanCount;
use jiff::Timestamp;
use tracing::warn;

use crate::{
    base::command_line::dead_letters_of,
    base::{command_line::walpost, time::in_utc},
    cli,
    commands::output,
    os::terminal::{one_line, quantity},
    tools::audit::{
        Fault, Window,
        report::{
            audit::{Report, TableReport},
            consumer::ConsumerReport,
            examples::{Example, FAULTS, name_in_json},
            repair::RESEND_IS_LATE,
            undone::UndoneKey,
        },
    },
};

/// With `--json` only the warnings, which go to the log.
pub fn print(report: &Report, flags: &cli::Audit) -> anyhow::Result<()> {
    warn_of_future(flags);
    for outbox in &report.outboxes {
        if !flags.json {
            output::print(&lines(outbox, flags).join("\n"))?;
        }
        for note in &outbox.notes {
            warn!("{}: {note}", outbox.outbox);
        }
    }
    Ok(())
}

pub fn print_consumer(report: &ConsumerReport, flags: &cli::Audit) -> anyhow::Result<()> {
    warn_of_future(flags);
    if !flags.json {
        output::print(&consumer_lines(report, flags).join("\n"))?;
    }
    for note in &report.notes {
        warn!("consumer {}: {note}", report.consumer);
    }
    Ok(())
}

fn warn_of_future(flags: &cli::Audit) {
    if let Some(from) = flags.from.filter(|from| *from > Timestamp::now()) {
        warn!(
            "the window begins in the future, at {}: a time without an offset is UTC",
            in_utc(from)
        );
    }
}

fn consumer_lines(report: &ConsumerReport, flags: &cli::Audit) -> Vec<String> {
    let counts = report.counts;
    let mut lines = vec![format!(
        "consumer {}, {}: {}",
        report.consumer,
        window(report.window),
        quantity(counts.events, "event")
    )];
    lines.extend(count_lines([
        (counts.applied, "applied, or skipped as stale"),
        (counts.skipped, "skipped: `types` does not list them"),
        (counts.pending, "pending: the consumer has not come to them"),
        (counts.with_open_letter, "with an open dead letter"),
        (
            counts.with_letter - counts.with_open_letter,
            "with an ignored dead letter",
        ),
        (counts.undecided, "undecided"),
        (counts.missing, "missing"),
    ]));
    lines.extend(
        report
            .examples
            .iter()
            .chain(&report.undecided_examples)
            .map(example),
    );
    lines.extend(unlisted_line(
        counts.missing - report.examples.len() as u64,
        flags,
    ));
    let open = format!(
        "{} not applied: {} lists the open dead letters",
        quantity(counts.with_open_letter, "event"),
        dead_letters_of(Some(report.consumer_with_letters()))
            .words("list")
            .inline()
    );
    let last = if counts.missing > 0 {
        "`walpost docs consume-failures` says how to apply events again"
    } else if counts.with_open_letter > 0 {
        &open
    } else if counts.events == counts.undecided {
        "no event was checked"
    } else if counts.undecided > 0 || report.incomplete.is_some() {
        "no fault among the decided events"
    } else {
        "no fault"
    };
    lines.push(last.into());
    lines
}

fn count_lines<'a>(
    counts: impl IntoIterator<Item = (u64, &'a str)>,
) -> impl Iterator<Item = String> {
    let counts = counts.into_iter().filter(|(count, _)| *count > 0);
    counts.map(|(count, what)| format!("{:>12} {what}", HumanCount(count).to_string()))
}

fn unlisted_line(faults: u64, flags: &cli::Audit) -> Option<String> {
    (faults > 0).then(|| match &flags.out {
        Some(path) => format!("{faults} more in {}", path.display()),
        None => format!("{faults} more: --out FILE lists all"),
    })
}

fn lines(outbox: &TableReport, flags: &cli::Audit) -> Vec<String> {
    let mut lines = vec![format!(
        "{}, {}: {}",
        outbox.outbox,
        window(outbox.window),
        quantity(outbox.rows, "row")
    )];
    let repeats = format!(
        "more than once, with {} too many",
        quantity(outbox.duplicates.records, "record")
    );
    let others = match outbox.not_in_table {
        1 => "record whose row is deleted or outside this period",
        _ => "records whose rows are deleted or outside this period",
    };
    let counts = [
        (outbox.found, "found in their topics"),
        (outbox.pending, "pending: the slot has not confirmed them"),
        (outbox.with_letter, "with an open or ignored dead letter"),
        (
            outbox.expired,
            "expired: Kafka may have removed their records",
        ),
        (outbox.undecided, "undecided"),
        (outbox.duplicates.events, &format!("arrived {repeats}")),
        (outbox.not_in_table, others),
    ];
    let names = FAULTS.map(|fault| name_in_json(fault).replace('_', " "));
    let count_of = |fault| outbox.faults.get(&fault).copied().unwrap_or(0);
    let faults = FAULTS
        .map(count_of)
        .into_iter()
        .zip(names.iter().map(String::as_str));
    lines.extend(count_lines(counts.into_iter().chain(faults)));
    if outbox.order != "checked" {
        lines.push("the order is unknown: the records have no position, and no aggregate_version orders their keys".into());
    }
    let faults: u64 = outbox.faults.values().sum();
    let missing = count_of(Fault::Lost);
    lines.extend(outbox.examples.iter().map(example));
    lines.extend(outbox.undecided_examples.iter().map(example));
    let unlisted = faults - outbox.examples.len() as u64;
    lines.extend(unlisted_line(unlisted, flags));
    if faults == 0 {
        lines.push(without_fault(outbox).into());
    }
    if !outbox.undone_keys.is_empty() {
        let has_reused_ids = outbox.undone_keys.iter().any(|it| it.reused_ids > 0);
        let or_dropped = if has_reused_ids {
            ", or dropped events that reuse the id of an undone one"
        } else {
            ""
        };
        lines.push(format!("consumers may have applied undone events of these keys{or_dropped}; `walpost docs find` says how to repair them:"));
        lines.extend(outbox.undone_keys.iter().map(undone_key));
    }
    if missing > 0 && outbox.needs_recovery {
        let recover = walpost("recover");
        lines.push(format!("no publisher can run until the slot is repaired: `{recover}` also publishes the rows that it left out"));
    }
    if missing > 0 {
        lines.push(RESEND_IS_LATE.into());
        lines.push("rows that were inserted after walpost.quiet(), or published under another configuration, also look missing".into());
    }
    // The commands of the examples repeat less, unless they overlap in one key. But they repair only those.
    let mut keys = outbox.examples.iter().map(|it| (&it.topic, &it.key));
    let first = keys.next().filter(|(_, key)| key.is_some());
    let share_a_key = faults > 1 && first.is_some() && keys.all(|key| Some(key) == first);
    let needs_replay_of_all = unlisted > 0 || share_a_key;
    if let Some(replay) = outbox.replay.as_ref().filter(|_| needs_replay_of_all) {
        lines.push(format!(
            "to publish all rows from the first of these to the newest again: {replay}"
        ));
    }
    lines
}

/// Says no more than the rows that were seen can prove.
fn without_fault(outbox: &TableReport) -> &'static str {
    if outbox.may_have_undone {
        return "no decided row lacks its record, but some records may be of undone events";
    }
    match (
        outbox.rows - outbox.undecided,
        outbox.undecided,
        outbox.cleaned_up,
    ) {
        (0, 0, true) => {
            "no row was checked: clean-up has removed rows, and none is left in the window"
        }
        (0, ..) => "no row was checked",
        (_, 0, false) => "no fault",
        (_, 0, true) => "no fault among the rows that clean-up has left",
        (_, _, false) => "no fault among the decided rows",
        (_, _, true) => "no fault among the decided rows that clean-up has left",
    }
}

fn window(window: Window) -> String {
    let second = |time: Timestamp| in_utc(Timestamp::from_second(time.as_second()).unwrap_or(time));
    let bounds = match window {
        Window::Times { from, to } => [
            from.map(|from| format!("since {}", second(from))),
            to.map(|to| format!("before {}", second(to))),
        ],
        Window::Numbers { from, to } => [
            from.map(|from| format!("from number {from}")),
            to.map(|to| format!("up to number {to}")),
        ],
    };
    let bounds: Vec<_> = bounds.into_iter().flatten().collect();
    match bounds.is_empty() {
        true => "whole table".into(),
        false => bounds.join(" and "),
    }
}

fn example(example: &Example) -> String {
    let key = example.key.as_ref().map(|key| format!(", key {key:?}"));
    let place = example.partition.zip(example.offset);
    let place =
        place.map(|(partition, offset)| format!(", partition {partition}, offset {offset}"));
    let line = format!(
        "{}: event {}{}, topic {}{}: {}",
        example.fault.replace('_', " "),
        example.event_id.as_deref().unwrap_or("without a row"),
        key.unwrap_or_default(),
        example.topic,
        place.unwrap_or_default(),
        example.text
    );
    one_line(&line)
}

fn undone_key(undone: &UndoneKey) -> String {
    let key = undone.key.as_ref().map(|key| format!("key {key:?}"));
    let version = undone.version.map(|it| format!(", up to version {it}"));
    let records = (undone.records > 0).then(|| quantity(undone.records, "record"));
    let reused = (undone.reused_ids > 0).then(|| quantity(undone.reused_ids, "reused id"));
    let line = format!(
        "topic {}, {}: {}{}",
        undone.topic,
        key.as_deref().unwrap_or("no key"),
        Vec::from_iter(records.into_iter().chain(reused)).join(" and "),
        version.unwrap_or_default()
    );
    format!("  {}", one_line(&line))
}
