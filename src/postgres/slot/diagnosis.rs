//! The one diagnosis of the slot, its publication and its tables, for every command.
//!
//! [`RULES`] lists each trouble with the rule that finds it. A publisher stops at the first failure,
//! so the order decides its exit code. `walpost check` prints all results.
//!
//! The results mean nothing on a standby, whose slots show an earlier state. Callers first look at
//! `server.in_recovery`.

use self::{Rule::*, Trouble::*};
use super::{
    changes,
    facts::{Names, SlotFacts},
    generated, health, publication, tables,
};
use crate::base::{error::Stop, problem::Problem};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    OtherSchemaVersion,
    UnusableRecord,
    UnusableSlot,
    MissingTable,
    TablesLeftOut,
    MissingPublication,
    MissingColumns,
    GeneratedColumn,
    UncoveredTable,
    ChangedPublication,
    CommitsWait,
    ImpossibleFailover,
    MovedSlot,
    NearWalLimit,
    NoFailoverSlot,
    AllTablesPublished,
    UncommittedChange,
    RewrittenTable,
}

enum Rule {
    Stops(fn(&SlotFacts, &Names) -> Result<(), Stop>),
    /// Runs once for the index of each configured table.
    StopsForTable(fn(&SlotFacts, &Names, usize) -> Result<(), Stop>),
    Warns(fn(&SlotFacts, &Names) -> Option<Problem>),
}

const RULES: &[(Trouble, Rule)] = &[
    (OtherSchemaVersion, Stops(health::check_schema_version)),
    (UnusableRecord, Stops(health::initialised)),
    (UnusableSlot, Stops(health::check_slot_usable)),
    (MissingTable, StopsForTable(tables::check_table_exists)),
    (TablesLeftOut, Stops(health::check_none_left_out)),
    (MissingPublication, Stops(health::check_publication_exists)),
    (MissingColumns, StopsForTable(publication::check_columns)),
    (GeneratedColumn, StopsForTable(generated::check_streamable)),
    (UncoveredTable, StopsForTable(publication::check_coverage)),
    (ChangedPublication, Stops(changes::check_unchanged)),
    (CommitsWait, Stops(health::check_reader_not_waited_for)),
    (ImpossibleFailover, Stops(health::check_failover_possible)),
    (MovedSlot, Stops(health::unmoved)),
    (NearWalLimit, Warns(health::warn_near_wal_limit)),
    (NoFailoverSlot, Warns(health::warn_no_failover_slot)),
    (AllTablesPublished, Warns(publication::warn_of_all_tables)),
    (UncommittedChange, Warns(health::warn_uncommitted_change)),
    (RewrittenTable, Warns(changes::warn_of_rewrite)),
];

impl Trouble {
    /// Returns whether this failure makes the rule for `later` pointless, or its advice wrong.
    fn explains(self, later: Trouble) -> bool {
        let needs_record = matches!(later, UnusableRecord | UnusableSlot | TablesLeftOut);
        let needs_slot = matches!(later, MovedSlot | NearWalLimit | NoFailoverSlot);
        let needs_table = matches!(later, TablesLeftOut | MissingColumns);
        let needs_publication = matches!(later, MissingPublication | UncoveredTable);
        // The fingerprint is compared only once all else is repaired.
        let compares = matches!(later, ChangedPublication | RewrittenTable);
        match self {
            OtherSchemaVersion | UnusableRecord => needs_record || needs_slot || compares,
            UnusableSlot => needs_slot || compares,
            MissingTable => needs_table || needs_publication || compares,
            TablesLeftOut | MissingPublication => needs_publication || compares,
            GeneratedColumn => later == UncoveredTable || compares,
            UncoveredTable | ChangedPublication => compares,
            _ => false,
        }
    }
}

/// The result of one rule.
pub struct Diagnosis {
    pub trouble: Trouble,
    /// The index of the configured table, if the rule looks at each.
    pub table: Option<usize>,
    /// A failure, a warning, or neither.
    pub result: Result<Option<Problem>, Stop>,
}

/// Returns the rules' results in order, without those that an earlier failure explains. The failure
/// of one table explains nothing about another table.
pub fn diagnose<'a>(facts: &'a SlotFacts, names: &'a Names) -> impl Iterator<Item = Diagnosis> {
    let cases = RULES.iter().flat_map(|(trouble, rule)| {
        let is_per_table = matches!(rule, StopsForTable(_));
        let runs = if is_per_table { facts.tables.len() } else { 1 };
        (0..runs).map(move |index| (*trouble, rule, is_per_table.then_some(index)))
    });
    let mut failures: Vec<(Trouble, Option<usize>)> = Vec::new();
    cases.filter_map(move |(trouble, rule, table)| {
        let is_related = |other: Option<usize>| table.zip(other).is_none_or(|(a, b)| a == b);
        let mut earlier = failures.iter();
        if earlier.any(|(failure, other)| failure.explains(trouble) && is_related(*other)) {
            return None;
        }
        let result = match rule {
            Stops(check) => check(facts, names).map(|()| None),
            StopsForTable(check) => check(facts, names, table?).map(|()| None),
            Warns(warn) => Ok(warn(facts, names)),
        };
        failures.extend(result.is_err().then_some((trouble, table)));
        Some(Diagnosis {
            trouble,
            table,
            result,
        })
    })
}

/// The publisher's regular check. Returns the warnings, or the first failure. It leaves out
/// [`MovedSlot`], because a publisher looks for that when it takes over, and then moves the slot itself.
pub fn health(facts: &SlotFacts, names: &Names) -> Result<Vec<String>, Stop> {
    first_failure(diagnose(facts, names).filter(|it| it.trouble != MovedSlot))
}

/// Like [`health`], but also fails for an idle slot that was moved, as a start of `run` would.
pub fn fit_to_run(facts: &SlotFacts, names: &Names) -> Result<Vec<String>, Stop> {
    let is_idle = facts.holder.is_none();
    first_failure(diagnose(facts, names).filter(|it| is_idle || it.trouble != MovedSlot))
}

fn first_failure(results: impl Iterator<Item = Diagnosis>) -> Result<Vec<String>, Stop> {
    let notable = results.filter_map(|it| it.result.transpose());
    notable.map(|result| Ok(result?.to_string())).collect()
}
