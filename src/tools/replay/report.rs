//! The result of a replay or of its dry run, as lines for people and as JSON.

use serde::Serialize;

use super::{
    failures::{FailedRow, Failures},
    filter::{Counts, Filter},
    select::SelectionFacts,
    topics::{self, TopicReport},
};
use crate::{
    base::error::{Exit, Stop},
    config::Config,
    os::terminal::{one_line, quantity},
    postgres::outbox::unpublished::missing_numbers::MissingNumbers,
    stop,
    tools::missing_numbers::{MissingNumbersReport, list_ranges},
};

pub struct Report {
    selection: SelectionFacts,
    counts: Counts,
    /// The topics of the rows that were not left out.
    topics: Vec<TopicReport>,
    /// Describes the rows that a consumer may have forgotten.
    old_rows: Option<String>,
    outcome: Outcome,
}

pub enum Outcome {
    DryRun,
    Published { rows: u64, failures: Failures },
}

/// The object of `--json`.
#[derive(Serialize)]
struct JsonReport<'a> {
    table: &'a str,
    outcome: &'static str,
    /// The rows that were found.
    rows: u64,
    /// `null` after a dry run.
    published: Option<u64>,
    topics: &'a [TopicReport],
    /// The rows that were left out because their keys are held.
    held: u64,
    /// The rows that were left out because they have an open or ignored dead letter.
    dead_letters: u64,
    /// The rows that were left out for a NULL in the column of the range, or in `order_by`.
    without_value: u64,
    /// The rows that were left out because they may never have been events. `rows` does not include them.
    doubtful: u64,
    /// The rows that a consumer's inbox may have forgotten.
    older_than_keep: u64,
    failed: u64,
    /// The first of the failed rows.
    failures: Vec<JsonFailure<'a>>,
    /// The numbers that no row has. `null` if they cannot be counted.
    numbers: Option<MissingNumbersReport>,
}

#[derive(Serialize)]
struct JsonFailure<'a> {
    event_id: Option<&'a str>,
    topic: &'a str,
    error_class: &'a str,
    error_code: &'a str,
    error_text: &'a str,
}

impl Report {
    /// `filter` has counted all selected rows.
    pub(super) fn new(selection: SelectionFacts, filter: Filter, outcome: Outcome) -> Report {
        let counts = filter.counts();
        Report {
            selection,
            counts,
            old_rows: filter.describe_old_rows(&quantity(counts.older_than_keep, "row")),
            topics: topics::list(filter.into_topics()),
            outcome,
        }
    }

    /// Asks the brokers which of the topics exist and may be written to.
    pub async fn look_up_topics(&mut self, config: &Config) {
        topics::look_up(config, &mut self.topics).await;
    }

    pub fn headline(&self) -> String {
        let published = match self.outcome {
            Outcome::DryRun => format!("`walpost replay` would publish {}", self.passed_rows()),
            Outcome::Published { rows, .. } => format!("published {rows}"),
        };
        format!(
            "{published} of {} found in {}{}",
            quantity(self.counts.rows, "row"),
            self.selection.table,
            self.describe_left_out()
        )
    }

    /// Returns the lines below the headline.
    pub fn details(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(self.topics.iter().map(ToString::to_string));
        let listed: u64 = self.topics.iter().map(|topic| topic.rows).sum();
        let unlisted = self.passed_rows() - listed;
        if unlisted > 0 {
            lines.push(format!(
                "further topics, or none: {}",
                quantity(unlisted, "row")
            ));
        }
        lines.push(self.describe_deleted_rows());
        lines.extend(self.old_rows.clone());
        match &self.outcome {
            Outcome::DryRun => lines.push("nothing was published".into()),
            Outcome::Published { failures, .. } => {
                lines.extend(failures.first.iter().map(describe_failure));
            }
        }
        lines
    }

    pub fn to_json(&self) -> impl Serialize {
        let (outcome, published, failures) = match &self.outcome {
            Outcome::DryRun => ("would_publish", None, &[][..]),
            Outcome::Published { rows, failures } => {
                ("published", Some(*rows), &failures.first[..])
            }
        };
        let failures = failures.iter().map(|row| JsonFailure {
            event_id: row.event_id.as_deref(),
            topic: &row.topic,
            error_class: row.fault.class.name(),
            error_code: &row.fault.code,
            error_text: &row.fault.text,
        });
        let table = &self.selection.table;
        let numbers = self.selection.numbers.clone().ok();
        JsonReport {
            table,
            outcome,
            rows: self.counts.rows,
            published,
            topics: &self.topics,
            held: self.counts.held,
            dead_letters: self.counts.dead_letters,
            without_value: self.selection.null_rows,
            doubtful: self.selection.doubtful_rows,
            older_than_keep: self.counts.older_than_keep,
            failed: self.failed_rows(),
            failures: failures.collect(),
            numbers: numbers.map(|numbers| MissingNumbersReport::new(table.clone(), numbers)),
        }
    }

    /// Fails if a row could not be published, or if the one key that was asked for is held.
    pub fn check_complete(&self) -> Result<(), Stop> {
        if self.failed_rows() > 0 {
            return Err(stop!(
                Exit::Error,
                "{} of {} could not be published; all others were",
                quantity(self.failed_rows(), "row"),
                self.selection.table
            ));
        }
        if self.selection.has_key && self.counts.held > 0 {
            return Err(stop!(
                Exit::Error,
                "a dead letter holds this key, so {} cannot be published again. Replay or ignore it first: `walpost dead-letters list` shows it",
                quantity(self.counts.held, "row")
            ));
        }
        Ok(())
    }

    pub(super) fn failed_rows(&self) -> u64 {
        match &self.outcome {
            Outcome::DryRun => 0,
            Outcome::Published { failures, .. } => failures.rows,
        }
    }

    /// Returns the number of rows that passed the filter.
    fn passed_rows(&self) -> u64 {
        self.counts.rows - self.counts.left_out()
    }

    fn describe_left_out(&self) -> String {
        let columns = &self.selection.range_columns;
        [
            (self.counts.held, "of held keys".to_owned()),
            (self.counts.dead_letters, "with dead letters".into()),
            (
                self.selection.doubtful_rows,
                "from before the slot that may have been cancelled".into(),
            ),
            (
                self.selection.null_rows,
                format!("with NULL in column {columns}"),
            ),
        ]
        .iter()
        .filter(|(rows, _)| *rows > 0)
        .map(|(rows, why)| format!("; left out: {rows} {why}"))
        .collect()
    }

    fn describe_deleted_rows(&self) -> String {
        let is_empty = self.counts.rows + self.selection.doubtful_rows == 0;
        match &self.selection.numbers {
            _ if is_empty && self.counts.other_topics > 0 => {
                "no selected row goes to this topic; --dry-run without --topic lists theirs".into()
            }
            Err(_) if is_empty && self.selection.has_condition => {
                "no selected row meets the condition; deleted rows cannot be counted".into()
            }
            Err(_) if is_empty && self.selection.has_key => {
                "no selected row has this key; deleted rows cannot be counted".into()
            }
            Err(_) if is_empty => "no row is in this range; deleted rows cannot be counted".into(),
            Err(why) => format!("deleted rows cannot be counted: {why}"),
            Ok(MissingNumbers {
                column,
                from,
                to,
                missing: 0,
                ..
            }) => format!(
                "deleted rows: none, every number of column {column} from {from} to {to} has a row"
            ),
            Ok(MissingNumbers {
                column,
                from,
                to,
                missing,
                ranges,
                ..
            }) => format!(
                "deleted rows: at most {missing}. These numbers of column {column} from {from} to {to} have no row: {}. Transactions that were \
                 rolled back leave the same gaps",
                list_ranges(ranges, *missing)
            ),
        }
    }
}

fn describe_failure(row: &FailedRow) -> String {
    let event = row.event_id.as_deref().unwrap_or("without an id");
    one_line(&format!(
        "event {event} for topic {:?} was not published: {} ({})",
        row.topic, row.fault.text, row.fault.code
    ))
}
