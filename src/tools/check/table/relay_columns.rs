//! Recognises the columns in which a polling relay marks rows as sent, and proposes `unsent` and `mark_sent`.
//!
//! 1. [`signs`] finds a status, a flag and a time of sending among the unmapped columns, by their [`names`].
//! 2. The server groups the rows by these columns.
//! 3. [`verdicts`] calls each group sent, unsent, withdrawn or unclear. A library's recipe takes the place of this step.
//! 4. [`advice`] proposes `unsent` only if some rows are sent and none is unclear, and asks otherwise.
//!
//! `mark_sent` leaves a row as the relay would have, with the [`times`] in the relay's unit and zone.

mod advice;
mod names;
mod signs;
mod times;
mod verdicts;

use std::collections::BTreeSet;

pub use self::names::is_claim;
use self::{
    advice::{Advice, Line, Question},
    names::{Meaning, meaning},
    signs::Signs,
    times::Clock,
    verdicts::{Condition, Rows, SENT_VALUE, Verdict},
};
use crate::{
    base::finding::Findings,
    config::Config,
    core::record::{column_types::Form, mapping::Mapping, path::column_of},
    postgres::{
        admin::{catalogue::Described, server_settings::default_time_zone},
        client::{conninfo::ConnInfo, quote::ident},
        outbox::{
            reader::Reader,
            relay_values::{self, Extent, Group, Grouping},
        },
    },
    tools::check::{
        APPLICATION,
        propose::{MarkingKeys, marking_recipe},
        within,
    },
};

/// A table that a relay seems to mark.
pub struct RelayColumns<'a> {
    /// `None`: the rows cannot be read.
    rows: Option<&'a Reader>,
    name: String,
    mapping: &'a Mapping,
    signs: Signs<'a>,
    /// The unmapped columns that are not marks.
    others: Vec<&'a Described>,
    occurred_at: Option<&'a Described>,
    recipe: Option<MarkingKeys>,
}

impl<'a> RelayColumns<'a> {
    /// Returns `None` if no column looks like a relay's.
    pub async fn find(
        reader: &'a Reader,
        mapping: &'a Mapping,
        columns: &'a [Described],
        may_read: bool,
    ) -> Option<RelayColumns<'a>> {
        let named = |name: &str| columns.iter().find(|column| column.name == name);
        let mapped = mapping.all_columns().chain([mapping.order_by.as_str()]);
        let mapped = Vec::from_iter(mapped.map(|name| column_of(name, |it| named(it).is_some())));
        let mut others = Vec::from_iter(columns.iter().filter(|it| !mapped.contains(&&*it.name)));
        let rows = may_read.then_some(reader);
        let signs = Signs::find(&others, rows).await?;
        others.retain(|column| signs.marked().all(|marked| marked != *column));
        Some(RelayColumns {
            rows,
            name: reader.table().quoted(),
            mapping,
            signs,
            others,
            occurred_at: mapping.time_column().and_then(named),
            recipe: marking_recipe(columns),
        })
    }

    /// Returns the likeliest SQL condition for the rows that the relay has not sent, from a sample.
    pub async fn unsent(&self) -> Option<String> {
        let groups = self.group(Extent::Sample).await.unwrap_or_default();
        likeliest(&self.conditions(&groups))
    }

    /// Warns that walpost would not mark the rows, and proposes the keys. Returns the same as [`Self::unsent`].
    pub async fn propose(
        &self,
        config: &Config,
        info: &ConnInfo,
        findings: &mut Findings,
    ) -> Option<String> {
        let (groups, gap) = match self.group(Extent::Table).await {
            Some(groups) => (groups, None),
            None => match self.group(Extent::Sample).await {
                Some(groups) => (groups, Some(Question::OnlySampled)),
                None => (Vec::new(), Some(Question::Unread)),
            },
        };
        let mut advice = Advice {
            lines: self.lines(&groups),
            questions: self.questions(&groups, gap),
            conditions: self.conditions(&groups),
            mark_sent: String::new(),
            notes: Vec::new(),
        };
        advice.mark_sent = self.mark_sent(info, &groups, &mut advice.notes).await;
        if self.mapping.table_condition.is_some() && !config.cleanup.where_is_constant {
            let note = "If no UPDATE changes whether a row meets `where`, also set `where_is_constant = true` in `[cleanup]`.";
            advice.notes.push(note.into());
        }
        let columns = Vec::from_iter(self.signs.marked().map(|column| ident(&column.name)));
        let message = format!(
            "table {}: a relay seems to mark its rows as sent in {}, {}. walpost would not mark new rows, and would not \
             publish those that the relay has left unsent",
            self.name,
            columns.join(" and "),
            advice.summary()
        );
        let source = match &self.recipe {
            Some(recipe) => format!(
                "they are the recipe for {} in `walpost docs libraries`",
                recipe.library
            ),
            None => "compare them with the relay's SELECT and UPDATE".into(),
        };
        let fix = format!(
            "if walpost replaces that relay, follow `walpost docs relay`, and add these settings to its `[[outbox]]` before \
             `walpost init` ({source}):\n{}",
            advice.block(&groups)
        );
        findings.warn("table.relay", &self.name, message, &fix);
        likeliest(&advice.conditions)
    }

    /// Returns `None` if the rows cannot be read in time.
    async fn group(&self, extent: Extent) -> Option<Vec<Group>> {
        let grouping = Grouping {
            is_unsent: self.recipe.as_ref().map(|recipe| recipe.unsent.clone()),
            counted: self.nullable().map(|it| it.name.as_str()).collect(),
            events: self.mapping.table_condition.as_deref(),
            ..self.signs.grouping()
        };
        within(relay_values::group(self.rows?, &grouping, extent))
            .await
            .ok()
    }

    fn nullable(&self) -> impl Iterator<Item = &'a Described> {
        self.others.iter().copied().filter(|it| it.is_nullable)
    }

    fn verdict(&self, rows: &Rows<'_>, group: &Group) -> Verdict {
        match self.recipe {
            Some(_) if group.is_unsent => Verdict::Unsent,
            Some(_) => Verdict::Sent,
            None => rows.verdict(group),
        }
    }

    fn lines(&self, groups: &[Group]) -> Vec<Line> {
        let rows = Rows::new(&self.signs, groups);
        let line = |group: &Group| Line {
            rows: group.rows,
            description: self.signs.describe(group),
            verdict: self.verdict(&rows, group),
        };
        groups.iter().map(line).collect()
    }

    /// `gap` says that not all rows were read.
    fn questions(&self, groups: &[Group], gap: Option<Question>) -> Vec<Question> {
        if self.recipe.is_some() {
            return Vec::new();
        }
        let rows = Rows::new(&self.signs, groups);
        let mut questions = BTreeSet::from_iter(gap);
        if self.signs.status.is_some() && rows.sent_status().is_none() {
            questions.insert(Question::SentStatus);
        }
        let mut has_sent_rows = false;
        for group in groups {
            match rows.verdict(group) {
                Verdict::Sent => has_sent_rows = true,
                Verdict::Unclear(doubt) => _ = questions.insert(Question::Unclear(doubt)),
                Verdict::Unsent | Verdict::Withdrawn => {}
            }
        }
        if !has_sent_rows && questions.is_empty() {
            questions.insert(Question::NoSentRow);
        }
        questions.into_iter().collect()
    }

    fn conditions(&self, groups: &[Group]) -> Vec<Condition> {
        match &self.recipe {
            Some(recipe) => vec![Condition {
                sql: recipe.unsent.clone(),
                selects: Some(groups.iter().map(|it| it.is_unsent).collect()),
                assignment: None,
            }],
            None => Rows::new(&self.signs, groups).conditions(),
        }
    }

    /// Returns the assignments that leave a row like the sent ones, and notes what they cannot reproduce.
    async fn mark_sent(
        &self,
        info: &ConnInfo,
        groups: &[Group],
        notes: &mut Vec<String>,
    ) -> String {
        if let Some(recipe) = &self.recipe {
            return recipe.mark_sent.clone();
        }
        let rows = Rows::new(&self.signs, groups);
        let mut values = Vec::new();
        if let Some(column) = self.signs.status {
            let status = rows.sent_status().map(|it| signs::value_of(column, it));
            if let Some(status) = rows.sent_status().filter(|it| meaning(it) != Meaning::Sent) {
                notes.push(format!("`mark_sent` assumes that {status} means sent, because all rows with that status are marked."));
            }
            values.push((column, status.unwrap_or_else(|| SENT_VALUE.into())));
        }
        if let Some(column) = self.signs.flag {
            let set = if column.form == Form::Boolean {
                "true"
            } else {
                "1"
            };
            values.push((column, set.into()));
        }
        values.extend(self.times(info, notes).await);
        let (sent, unsent): (Vec<_>, Vec<_>) = groups.iter().partition(|it| rows.is_like_sent(it));
        let mut left = Vec::new();
        for (index, column) in self.nullable().enumerate() {
            let is_empty = |group: &&Group| group.filled[index] == 0;
            let is_full = |group: &&Group| group.filled[index] == group.rows;
            let is_of_sent =
                !sent.is_empty() && sent.iter().all(is_full) && !unsent.iter().all(is_full);
            if names::is_claim(column)
                && sent.iter().all(is_empty)
                && groups.iter().any(|it| is_empty(&it))
            {
                values.push((column, "NULL".into()));
            } else if is_of_sent && values.iter().all(|(set, _)| *set != column) {
                left.push(ident(&column.name));
            }
        }
        if !left.is_empty() {
            notes.push(format!(
                "Each sent row also has {}. Add an assignment to `mark_sent` if a job or a constraint needs one.",
                left.join(" and ")
            ));
        }
        let assignment =
            |(column, value): &(&Described, String)| format!("{} = {value}", ident(&column.name));
        Vec::from_iter(values.iter().map(assignment)).join(", ")
    }

    /// Returns the time of sending and the time of the last update, each with the current time as SQL.
    async fn times(
        &self,
        info: &ConnInfo,
        notes: &mut Vec<String>,
    ) -> Vec<(&'a Described, String)> {
        let updated_at = self.others.iter().find(|it| names::is_time_of_update(it));
        let columns = Vec::from_iter(self.signs.time.into_iter().chain(updated_at.copied()));
        let mut clock = Clock {
            rows: self.rows,
            zone: "UTC".into(),
            occurred_at: self.occurred_at,
        };
        if columns.iter().any(|column| column.form == Form::LocalTime) {
            match within(default_time_zone(info, APPLICATION)).await {
                Ok(zone) => clock.zone = zone,
                Err(_) => notes.push(
                    "The database's time zone could not be read, and UTC stands in its place."
                        .into(),
                ),
            }
        }
        let mut values = Vec::new();
        for column in columns {
            let now = clock.now_for(column).await;
            notes.extend(now.doubt);
            values.push((column, now.sql));
        }
        values
    }
}

/// Returns the first condition that has no placeholder.
fn likeliest(conditions: &[Condition]) -> Option<String> {
    let mut complete = conditions.iter().filter(|it| it.selects.is_some());
    complete.next().map(|condition| condition.sql.clone())
}
