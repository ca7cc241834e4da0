//! Puts an audit's faults into words, and chooses those to show.

use serde::Serialize;

use super::{UNEXPLAINED, repair::Repair};
use crate::tools::audit::{
    gather::{fault_rows::FaultRow, topics::AuditedTopic},
    judge::{
        content::Part,
        event::TopicIndex,
        fault::Fault,
        findings::{Detail, Finding, UndecidedCause},
    },
};

/// The faults that an audit can find, the worst first.
pub const FAULTS: [Fault; 8] = [
    Fault::Lost,
    Fault::Undone,
    Fault::Altered,
    Fault::OutOfOrder,
    Fault::NoSuffix,
    Fault::Stale,
    Fault::Split,
    Fault::Misplaced,
];

/// Field `fault` of an example that is no fault.
pub const UNDECIDED: &str = "undecided";

pub fn name_in_json(fault: Fault) -> &'static str {
    match fault {
        Fault::Lost => "missing",
        Fault::Invented => "invented",
        Fault::Undone => "undone",
        Fault::Altered => "altered",
        Fault::OutOfOrder => "out_of_order",
        Fault::NoSuffix => "no_suffix",
        Fault::Stale => "stale",
        Fault::Split => "split",
        Fault::Misplaced => "misplaced",
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Example {
    pub fault: &'static str,
    /// `None`: the row was removed during the audit.
    pub event_id: Option<String>,
    pub key: Option<String>,
    pub topic: String,
    pub partition: Option<i32>,
    pub offset: Option<i64>,
    pub position: Option<String>,
    pub text: String,
}

/// Describes a fault. If `order_by` holds numbers, a repair can replay from the row's.
pub fn describe(
    finding: &Finding,
    row: Option<FaultRow>,
    topics: &[AuditedTopic],
    repair: &Repair,
    has_numbers: bool,
) -> Example {
    let name = |topic: TopicIndex| topics[usize::from(topic)].name.clone().unwrap_or_default();
    let record = finding.record;
    let topic_of_row = name(finding.event.topic);
    let topic = name(record.map_or(finding.event.topic, |it| it.topic));
    let text = match finding.detail {
        Detail::Undecided(cause) => why_undecided(cause).into(),
        Detail::Differs(Part::Key) => "the record has another key than the row".into(),
        Detail::Differs(Part::Value) => "the record has another value than the row".into(),
        Detail::Differs(Part::Headers) => "the record has other headers than the row".into(),
        Detail::OtherRecord { partition, offset } => {
            let other = format!("partition {partition}, offset {offset}");
            if topic == topic_of_row {
                with_other_record(finding.fault, &other)
            } else {
                format!("the same event is in topic {topic_of_row}, {other}")
            }
        }
        Detail::Repair {
            is_newest_of_key,
            row_order,
        } => {
            let what = if finding.fault == Fault::Lost {
                "the slot has passed its row, and it has no record"
            } else {
                "the last record of its key repeats an older event, and compaction keeps only that"
            };
            let number = row_order.get().filter(|_| has_numbers);
            match &row {
                Some(row) => {
                    let is_last = is_newest_of_key || row.key.is_none();
                    let command = repair.event(&row.id_in_table, &row.scope, is_last, number);
                    format!("{what}: {command}")
                }
                None => format!("{what}; the row was removed during the audit"),
            }
        }
    };
    Example {
        fault: match finding.detail {
            Detail::Undecided(_) => UNDECIDED,
            _ => name_in_json(finding.fault),
        },
        event_id: row.as_ref().and_then(|row| row.id_in_record.clone()),
        key: row.and_then(|row| row.key),
        topic,
        partition: record.map(|it| it.partition),
        offset: record.map(|it| it.offset),
        position: record.and_then(|it| Some(it.position?.to_string())),
        text,
    }
}

fn why_undecided(cause: UndecidedCause) -> &'static str {
    match cause {
        UndecidedCause::TopicUnreadable => "its topic was not read to its end",
        UndecidedCause::BeforeSlot => "it has no record, and its row is older than the slot",
        UndecidedCause::SlotUnreadable => {
            "it has no record, and the slot cannot tell whether it waits"
        }
        UndecidedCause::MaybeSkipped => "the slot may have passed its row without a publisher",
        UndecidedCause::TooYoungToExpire => "it has no record, and is too young for retention",
        UndecidedCause::Unexplained => UNEXPLAINED,
    }
}

fn with_other_record(fault: Fault, other: &str) -> String {
    match fault {
        Fault::OutOfOrder => {
            format!("it first arrived after a later event of its key, which is at {other}")
        }
        Fault::NoSuffix => {
            format!("a repeat of its key leaves out events between {other} and this one")
        }
        Fault::Stale => {
            format!("it is the last record of its key, whose newest event is at {other}")
        }
        Fault::Split => {
            format!("its key is also at {other}, which added partitions do not explain")
        }
        _ => format!("its position does not agree with that of the record at {other}"),
    }
}

/// Keeps at most `most` examples, so that each kind has one before any has a second. It keeps as many undecided events.
pub struct Examples {
    by_kind: [Vec<Example>; FAULTS.len()],
    undecided: Vec<Example>,
    most: usize,
}

impl Examples {
    pub fn new(most: usize) -> Examples {
        Examples {
            by_kind: Default::default(),
            undecided: Vec::new(),
            most,
        }
    }

    pub fn room_for_undecided(&self) -> usize {
        self.most - self.undecided.len()
    }

    pub fn add_undecided(&mut self, example: Example) {
        if self.room_for_undecided() > 0 {
            self.undecided.push(example);
        }
    }

    pub fn undecided(&self) -> &[Example] {
        &self.undecided
    }

    pub fn add(&mut self, fault: Fault, example: Example) {
        if let Some(kind) = FAULTS.iter().position(|it| *it == fault) {
            self.by_kind[kind].push(example);
        }
        // Among kinds with equally many, this takes the last, which is the least harmful.
        if self.by_kind.iter().map(Vec::len).sum::<usize>() > self.most
            && let Some(commonest) = self.by_kind.iter_mut().max_by_key(|kind| kind.len())
        {
            commonest.pop();
        }
    }

    pub fn into_worst_first(self) -> Vec<Example> {
        self.by_kind.into_iter().flatten().collect()
    }
}
