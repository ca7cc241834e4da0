//! The first lines of the report: what needs a person, and the command to run next.
//!
//! | first words | meaning |
//! |---|---|
//! | `NOT READY` | The process is not ready, or an operator must repair something |
//! | `WAITING` | The publisher is still ready, but something holds up its events or its slot |
//! | `unknown` | No process answers |
//! | `ready, but` | Events flow, and something else needs a person |
//! | `ready`, `standby` | Nothing needs a person |

use super::rows::Rows;
use crate::{
    base::command_line::{dead_letters_of, walpost},
    core::dead_letter::messages::DeadLetterCounts,
    observe::{
        backlog::Backlog,
        delayed::DelayedStatus,
        lag::{Direction, Lag},
        marking::MarkingStatus,
        status::{StatusObject, WaitingTopic},
        wal::duration,
    },
    os::terminal::{one_line, quantity},
    tools::status::{Report, consumers::ConsumerReport},
};

/// The width of the longest label and a space.
const INDENT: usize = "ready, but ".len();

/// A consumer sees new records only every five seconds, so under steady load its backlog often seems to grow.
const LATE_SECONDS: f64 = 10.0;

const CHECK: &str = "`walpost check`";
const INCIDENTS: &str = "`walpost docs incidents`";

/// The gravest comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    NotReady,
    Waiting,
    Unknown,
    Notice,
}

impl Severity {
    fn label(self) -> &'static str {
        match self {
            Severity::NotReady => "NOT READY",
            Severity::Waiting => "WAITING",
            Severity::Unknown => "unknown",
            Severity::Notice => "ready, but",
        }
    }
}

/// Something that needs a person.
pub(super) struct Concern {
    severity: Severity,
    text: String,
    /// `None` if the text names the command, or nothing is to be done.
    next: Option<Next>,
}

#[derive(PartialEq, Eq)]
enum Next {
    Advice(String),
    /// A command of the broker's tools.
    Fix(String),
}

impl Concern {
    /// `next` applies unless the text names a command of its own.
    fn new(severity: Severity, text: impl Into<String>, next: impl Into<String>) -> Concern {
        let text = text.into();
        let next = (!text.contains("`walpost ")).then(|| Next::Advice(next.into()));
        Concern {
            severity,
            text,
            next,
        }
    }

    fn notice(text: impl Into<String>, next: impl Into<String>) -> Concern {
        Concern::new(Severity::Notice, text, next)
    }
}

/// Returns the lines of a publisher with these concerns. Those of its consumers follow them.
pub(super) fn publisher_rows(report: &Report, mut concerns: Vec<Concern>) -> Rows {
    let mut rows = Rows::with_indent(INDENT);
    let status = &report.status;
    // A consumer beside a publisher listens at another address, so its silence means nothing.
    let of_consumers = report.consumers.iter().flat_map(of_consumer);
    let of_consumers = of_consumers.filter(|it| it.severity != Severity::Unknown);
    concerns.extend(of_consumers.map(|it| Concern {
        severity: Severity::Notice,
        ..it
    }));
    if report.has_error {
        // Any other command would distract from the repair, which the error names.
        concerns.iter_mut().for_each(|it| it.next = None);
    }
    let mut label = concerns.first().map(|it| it.severity.label());
    if report.is_healthy_standby {
        let reason = status.reason.as_deref().unwrap_or_default();
        rows.add("standby", reason.trim_start_matches("standby: "));
        label = None;
    } else if concerns.is_empty() {
        rows.add("ready", describe_flow(status));
    }
    add_concerns(&mut rows, label, &concerns);
    rows
}

pub(super) fn consumer_rows(reports: &[ConsumerReport]) -> Rows {
    let mut rows = Rows::with_indent(INDENT);
    let mut concerns = Vec::from_iter(reports.iter().flat_map(of_consumer));
    concerns.sort_by_key(|it| it.severity);
    if reports.is_empty() {
        let text = "no topic of a consumer's pattern has been read yet";
        concerns.push(Concern::new(Severity::Unknown, text, CHECK));
    }
    if concerns.is_empty() {
        let lag: Option<u64> = reports.iter().map(ConsumerReport::lag).sum();
        let text = match lag {
            Some(0) => "nothing is waiting".into(),
            Some(lag) => format!("{} behind", quantity(lag, "record")),
            None => "the lag is unknown".into(),
        };
        rows.add("ready", text);
    }
    let label = concerns.first().map(|it| it.severity.label());
    add_concerns(&mut rows, label, &concerns);
    rows
}

/// `label` is that of the first concern, if it begins the report.
fn add_concerns(rows: &mut Rows, mut label: Option<&'static str>, concerns: &[Concern]) {
    for (at, concern) in concerns.iter().enumerate() {
        rows.add(label.take().unwrap_or("also"), &concern.text);
        // Several with one command have it once.
        let is_repeated = concerns
            .get(at + 1)
            .is_some_and(|it| it.next == concern.next);
        match concern.next.as_ref().filter(|_| !is_repeated) {
            Some(Next::Advice(advice)) => rows.add("next", advice),
            Some(Next::Fix(command)) => rows.add_command("fix", command),
            None => {}
        }
    }
}

fn describe_flow(status: &StatusObject) -> String {
    let rate = status.events_per_second.unwrap_or_default();
    let age = status.oldest_unpublished_seconds;
    let behind = age.filter(|age| *age >= 0.001).map(duration);
    let outlook = status.lag.as_ref().and_then(Lag::outlook);
    let waiting = match (behind, outlook) {
        (Some(behind), Some(outlook)) => format!("{behind} behind; {outlook}"),
        (Some(behind), None) => format!("{behind} behind"),
        (None, Some(outlook)) => outlook,
        (None, None) => "nothing is waiting".into(),
    };
    format!("{rate:.0} events/s, {waiting}")
}

/// Returns what needs a person, the gravest first.
pub(super) fn of_publisher(report: &Report) -> Vec<Concern> {
    let status = &report.status;
    let reason = status.reason.as_deref().unwrap_or("for an unknown reason");
    let mut concerns = Vec::from_iter(match status.ready {
        _ if report.is_healthy_standby => None,
        Some(true) => delay(status, report.absent_standbys.is_some()),
        Some(false) => Some(not_ready(status, reason)),
        None => {
            let next = "`walpost status` where the publisher runs";
            Some(Concern::new(Severity::Unknown, reason, next))
        }
    });
    if let Some(absent) = &report.absent_standbys {
        concerns.push(Concern::new(Severity::Waiting, absent.to_string(), CHECK));
    }
    if report.is_near_limit {
        concerns.push(Concern::notice("the slot will soon be lost", INCIDENTS));
    }
    let counts = status.dead_letters.as_ref();
    if let Some(events) = counts.and_then(DeadLetterCounts::unpublished) {
        concerns.push(Concern::notice(events, "`walpost dead-letters list`"));
    }
    if status.later_checks.iter().any(|it| it.found_rows > 0) {
        concerns.push(Concern::notice(
            "old rows may be unpublished",
            "`walpost recover`",
        ));
    }
    if status.delayed.iter().any(DelayedStatus::is_stuck) {
        concerns.push(Concern::notice(
            "delayed events are held up",
            "`walpost docs delayed`",
        ));
    }
    if status.marking.iter().any(MarkingStatus::is_stuck) {
        concerns.push(Concern::notice("rows stay unsent", "`walpost docs relay`"));
    }
    concerns
}

/// Returns why a ready publisher is behind, unless it is catching up. A lag that an absent standby explains needs no line.
fn delay(status: &StatusObject, has_absent_standby: bool) -> Option<Concern> {
    let lag = status.lag.as_ref();
    let large = status.wal.large_transaction.as_deref();
    let obstacle = lag.and_then(Lag::obstacle).filter(|it| Some(*it) != large);
    if let Some(obstacle) = obstacle.or(status.stall.as_deref()) {
        return Some(Concern::new(Severity::Waiting, one_line(obstacle), CHECK));
    }
    if has_absent_standby {
        return None;
    }
    if let Some(large) = large {
        return Some(Concern::notice(large, CHECK));
    }
    let lag = lag?;
    if let Some(slot) = &lag.awaited_standby {
        let text = format!("the slot waits for the standby of physical slot {slot}");
        return Some(Concern::notice(text, "`walpost docs failover`"));
    }
    let outlook = lag
        .outlook()
        .filter(|_| lag.trend != Some(Direction::Shrinks))?;
    Some(Concern::notice(outlook, INCIDENTS))
}

fn not_ready(status: &StatusObject, reason: &str) -> Concern {
    let rate = status.events_per_second;
    let rate = rate.filter(|rate| *rate > 0.0 && only_topics_wait(status));
    let others = rate.map(|rate| format!("; other topics flow, at {rate:.0} events/s"));
    let text = one_line(reason) + &others.unwrap_or_default();
    let next = if status.backfill.is_some() {
        "`walpost status --watch`"
    } else {
        CHECK
    };
    let mut concern = Concern::new(Severity::NotReady, text, next);
    match status.waiting_topics.as_deref().unwrap_or_default() {
        [] => {}
        [WaitingTopic { fix: Some(fix), .. }, ..] => concern.next = Some(Next::Fix(fix.clone())),
        _ => concern.next = Some(Next::Advice(CHECK.into())),
    }
    concern
}

/// Returns whether the publisher would be ready but for some topics. Its reason names any outage before them.
pub(super) fn only_topics_wait(status: &StatusObject) -> bool {
    let first = status.waiting_topics.iter().flatten().next();
    let is_named = |(topic, reason): (&WaitingTopic, &String)| {
        reason.starts_with(&format!("topic {}: ", topic.topic))
    };
    first.zip(status.reason.as_ref()).is_some_and(is_named)
}

fn of_consumer(report: &ConsumerReport) -> Vec<Concern> {
    let name = &report.consumer;
    let mut concerns = Vec::new();
    let reason = report
        .gap
        .clone()
        .or(report.reason.as_deref().map(one_line));
    let is_late = report.oldest_unapplied_seconds >= Some(LATE_SECONDS);
    match (reason, report.backlog) {
        (Some(reason), _) => {
            let text = format!("consumer {name}: {reason}");
            concerns.push(Concern::new(Severity::NotReady, text, CHECK));
        }
        (None, _) if report.ready.is_none() => {
            let text = format!("consumer {name}: no process answers at http.listen");
            let start = walpost("consume").words_if(report.is_one_of_several, "--all");
            let next = format!("{}, unless it runs elsewhere", start.inline());
            concerns.push(Concern::new(Severity::Unknown, text, next));
        }
        (None, Some(backlog @ (Backlog::Stands | Backlog::Grows))) if is_late => {
            let text = format!("the backlog of consumer {name} {backlog}");
            concerns.push(Concern::notice(text, "`walpost docs consume-failures`"));
        }
        (None, _) => {}
    }
    let open = report.open_dead_letters();
    if open > 0 {
        let text = format!("consumer {name} has {}", quantity(open, "open dead letter"));
        let list = dead_letters_of(Some(name)).words("list");
        concerns.push(Concern::notice(text, list.inline()));
    }
    concerns
}
