//! Decides for each group of rows whether the broker has its events, and which conditions could be key `unsent`.
//!
//! The *marks* of a row are its flag and its time of sending, as far as the table has such columns.
//!
//! | status | marks | verdict |
//! |---|---|---|
//! | The one word for sent | All are set | Sent |
//! | A word for waiting | None is set | Unsent |
//! | NULL | The table has some, and none is set | Unsent |
//! | A word for failed | Any, because some relays set them when they give up | Unsent |
//! | A word for withdrawn | Any | Withdrawn |
//! | The table has none | All are set, and the row has no error | Sent |
//! | The table has none | None is set | Unsent |
//! | Any other case | | Unclear |
//!
//! A row that is not sent is also withdrawn if a column such as `deleted_at` says so.

use std::collections::BTreeSet;

use super::{
    names::{Meaning, meaning},
    signs::{self, Signs},
};
use crate::{
    core::record::column_types::Form,
    postgres::{client::quote::ident, outbox::relay_values::Group},
};

/// Stands in the proposal where the rows do not show which status means sent.
pub const SENT_VALUE: &str = "SENT_VALUE";

/// So many unclear statuses get a condition that leaves them out.
const MOST_LEFT_OUT: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Sent,
    Unsent,
    Withdrawn,
    Unclear(Doubt),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// The status is neither clearly waiting nor clearly sent.
    Status,
    /// Of status, flag and time, one says sent and another does not.
    Disagreement,
    /// The rows are marked, and have an error.
    Error,
    /// Every row seems to be withdrawn, so that column may mean something else.
    Withdrawal,
}

/// A possible value of key `unsent`.
pub struct Condition {
    pub sql: String,
    /// For each group, whether it meets the condition. `None`: it has [`SENT_VALUE`].
    pub selects: Option<Vec<bool>>,
    /// An assignment that `mark_sent` needs besides the usual ones.
    pub assignment: Option<String>,
}

/// The groups of a table's rows, with the columns by which they were made.
pub struct Rows<'a> {
    signs: &'a Signs<'a>,
    groups: &'a [Group],
    /// The status that means sent, if a word or the marks single one out.
    sent_status: Option<&'a str>,
}

impl<'a> Rows<'a> {
    pub fn new(signs: &'a Signs<'a>, groups: &'a [Group]) -> Self {
        let mut rows = Rows {
            signs,
            groups,
            sent_status: None,
        };
        rows.sent_status = rows.find_sent_status();
        rows
    }

    fn statuses(&self, wanted: Meaning) -> BTreeSet<&'a str> {
        let statuses = self.groups.iter().filter_map(|it| it.status.as_deref());
        statuses.filter(|it| meaning(it) == wanted).collect()
    }

    /// Of two words for sent, one may only mean that the relay has tried.
    fn find_sent_status(&self) -> Option<&'a str> {
        let mut candidates = self.statuses(Meaning::Sent);
        if candidates.len() != 1 {
            if candidates.is_empty() {
                candidates = self.statuses(Meaning::Unknown);
            }
            let is_marked = |group: &Group| {
                let marks = self.signs.marks_of(group);
                !marks.is_empty() && !marks.contains(&false)
            };
            candidates.retain(|status| {
                let mut groups = self.groups.iter();
                groups.all(|it| it.status.as_deref() != Some(status) || is_marked(it))
            });
        }
        candidates.pop_first().filter(|_| candidates.is_empty())
    }

    pub fn sent_status(&self) -> Option<&'a str> {
        self.sent_status
    }

    /// Returns whether the relay has most likely sent these rows, although their status may be unclear.
    pub fn is_like_sent(&self, group: &Group) -> bool {
        self.verdict(group) == Verdict::Sent
            || self.sent_status.is_some() && group.status.as_deref() == self.sent_status
    }

    pub fn verdict(&self, group: &Group) -> Verdict {
        match self.verdict_of_relay(group) {
            Verdict::Sent => Verdict::Sent,
            verdict if !group.is_withdrawn => verdict,
            _ if self.groups.iter().all(|it| it.is_withdrawn) => {
                Verdict::Unclear(Doubt::Withdrawal)
            }
            _ => Verdict::Withdrawn,
        }
    }

    fn verdict_of_relay(&self, group: &Group) -> Verdict {
        let marks = self.signs.marks_of(group);
        let has_all = !marks.contains(&false);
        let has_none = !marks.contains(&true);
        let disagreement = Verdict::Unclear(Doubt::Disagreement);
        if self.signs.status.is_none() {
            return match (has_all, has_none) {
                (true, _) if group.has_error => Verdict::Unclear(Doubt::Error),
                (true, _) => Verdict::Sent,
                (_, true) => Verdict::Unsent,
                _ => disagreement,
            };
        }
        let status = group.status.as_deref();
        match status.map(meaning) {
            Some(Meaning::Sent) if status != self.sent_status => Verdict::Unclear(Doubt::Status),
            Some(Meaning::Sent) if has_all => Verdict::Sent,
            Some(Meaning::Failed) => Verdict::Unsent,
            Some(Meaning::Withdrawn) => Verdict::Withdrawn,
            Some(Meaning::Unknown) => Verdict::Unclear(Doubt::Status),
            None if marks.is_empty() => Verdict::Unclear(Doubt::Status),
            Some(Meaning::Waiting) | None if has_none => Verdict::Unsent,
            Some(Meaning::Sent | Meaning::Waiting) | None => disagreement,
        }
    }

    /// Returns the conditions that select different rows. Unless some rows are unclear, the first selects the unsent ones.
    pub fn conditions(&self) -> Vec<Condition> {
        let mut conditions = self.by_status();
        if let Some(flag) = self.signs.flag {
            conditions.push(self.by_mark(signs::lacks_flag(flag), |it| !it.is_flagged));
        }
        if let Some(time) = self.signs.time {
            let has_zeros = self.groups.iter().any(|it| it.has_zero_time);
            conditions.push(self.by_mark(signs::lacks_time(time, has_zeros), |it| !it.has_time));
        }
        if let Some((error, first)) = self.signs.error.zip(conditions.first()) {
            let groups = first.selects.iter().flatten().zip(self.groups);
            conditions.push(Condition {
                sql: format!("({} OR {})", first.sql, signs::has_error(error)),
                selects: Some(
                    groups
                        .map(|(is_selected, it)| *is_selected || it.has_error)
                        .collect(),
                ),
                assignment: Some(format!("{} = NULL", ident(&error.name))),
            });
        }
        let mut different: Vec<Condition> = Vec::new();
        for condition in conditions {
            let condition = self.without_withdrawn(condition);
            if different.iter().all(|it| it.selects != condition.selects) {
                different.push(condition);
            }
        }
        different
    }

    /// The condition names the statuses that are not to be published, so that a new one counts as unsent.
    fn by_status(&self) -> Vec<Condition> {
        let Some(column) = self.signs.status else {
            return Vec::new();
        };
        let leaving_out = |unclear: Option<&str>| {
            let withdrawn = self.statuses(Meaning::Withdrawn);
            let statuses = self.sent_status.into_iter().chain(withdrawn).chain(unclear);
            let statuses = Vec::from_iter(statuses);
            let missing = self.sent_status.is_none().then(|| SENT_VALUE.to_owned());
            let values = statuses.iter().map(|it| signs::value_of(column, it));
            let is_selected = |it: &Group| {
                it.status
                    .as_deref()
                    .is_none_or(|it| !statuses.contains(&it))
            };
            Condition {
                sql: signs::differs_from(
                    column,
                    &Vec::from_iter(missing.into_iter().chain(values)),
                ),
                selects: self
                    .sent_status
                    .map(|_| self.groups.iter().map(is_selected).collect()),
                assignment: None,
            }
        };
        let unclear = self
            .statuses(Meaning::Sent)
            .into_iter()
            .chain(self.statuses(Meaning::Unknown));
        // Nothing suggests leaving out one number rather than another.
        let unclear =
            unclear.filter(|it| Some(*it) != self.sent_status && column.form != Form::Integer);
        let left_out = [None]
            .into_iter()
            .chain(unclear.take(MOST_LEFT_OUT).map(Some));
        left_out.map(leaving_out).collect()
    }

    fn by_mark(&self, mut sql: String, lacks_mark: impl Fn(&Group) -> bool) -> Condition {
        let withdrawn = self.statuses(Meaning::Withdrawn);
        if let Some(column) = self.signs.status.filter(|_| !withdrawn.is_empty()) {
            let values = Vec::from_iter(withdrawn.iter().map(|it| signs::value_of(column, it)));
            sql += &format!(" AND {}", signs::differs_from(column, &values));
        }
        let is_selected = |group: &Group| {
            lacks_mark(group)
                && group
                    .status
                    .as_deref()
                    .is_none_or(|it| !withdrawn.contains(it))
        };
        Condition {
            sql,
            selects: Some(self.groups.iter().map(is_selected).collect()),
            assignment: None,
        }
    }

    fn without_withdrawn(&self, mut condition: Condition) -> Condition {
        let is_left_out = |it: &Group| it.is_withdrawn && self.verdict(it) == Verdict::Withdrawn;
        if let Some(column) = self.signs.withdrawal
            && self.groups.iter().any(is_left_out)
        {
            let has_zeros = self.groups.iter().any(|it| it.has_zero_withdrawal);
            condition.sql += &format!(" AND {}", signs::is_not_withdrawn(column, has_zeros));
            for (is_selected, group) in condition.selects.iter_mut().flatten().zip(self.groups) {
                *is_selected &= !group.is_withdrawn;
            }
        }
        condition
    }
}
