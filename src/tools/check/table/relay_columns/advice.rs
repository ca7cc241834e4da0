//! Puts the proposal of keys `unsent` and `mark_sent` into words. All but the two keys are TOML comments, so that
//! the whole text can be pasted.

use super::verdicts::{Condition, Doubt, SENT_VALUE, Verdict};
use crate::{
    base::toml_string::toml_string, os::terminal::quantity, postgres::outbox::relay_values::Group,
};

/// Stands for `unsent` while a question is open. The server refuses it, so nobody can overlook the question.
const YOUR_ANSWER: &str = "YOUR_ANSWER";

/// Why the rows do not confirm a condition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Question {
    Unread,
    OnlySampled,
    NoSentRow,
    SentStatus,
    Unclear(Doubt),
}

impl Question {
    fn words(self) -> String {
        match self {
            Question::Unread => "The rows could not be read. Which of them does the relay select?".into(),
            Question::OnlySampled => "Counting all rows took too long, so these are a sample. Do other rows have another state?".into(),
            Question::NoSentRow => "No row is marked as sent. Does the relay mark its rows in this way?".into(),
            Question::SentStatus => format!("Which status means sent? Replace {SENT_VALUE} by it."),
            Question::Unclear(Doubt::Status) => {
                "What does each unclear status mean? With NOT IN, leave out those that are sent or withdrawn, but none that is waiting or failed.".into()
            }
            Question::Unclear(Doubt::Disagreement) => "The columns of the unclear rows disagree. Which one does the relay test?".into(),
            Question::Unclear(Doubt::Error) => "The unclear rows have an error. Did a retry send them, or did the relay give them up?".into(),
            Question::Unclear(Doubt::Withdrawal) => "All rows seem to be withdrawn. Does the relay skip them?".into(),
        }
    }
}

/// The rows of one line of the proposal.
pub struct Line {
    pub rows: u64,
    pub description: String,
    pub verdict: Verdict,
}

pub struct Advice {
    pub lines: Vec<Line>,
    /// Without any, the first condition is proposed.
    pub questions: Vec<Question>,
    /// There is at least one.
    pub conditions: Vec<Condition>,
    pub mark_sent: String,
    /// Sentences on what the user must verify or add.
    pub notes: Vec<String>,
}

impl Advice {
    /// Returns the end of a sentence about the table.
    pub fn summary(&self) -> String {
        if !self.questions.is_empty() {
            return "but the rows do not show which of them are unsent".into();
        }
        let unsent = self.lines.iter().filter(|it| it.verdict == Verdict::Unsent);
        let rows = unsent.map(|line| line.rows).sum::<u64>();
        format!("and it has {}", quantity(rows, "unsent row"))
    }

    /// Returns the lines to paste. The conditions select among `groups`.
    pub fn block(&self, groups: &[Group]) -> String {
        let mut comments = Vec::from_iter(self.lines.iter().map(Line::words));
        comments.extend(self.questions.iter().map(|question| question.words()));
        let unsent = match self
            .conditions
            .first()
            .filter(|_| self.questions.is_empty())
        {
            Some(condition) => format!("{}  # guessed", toml_string(&condition.sql)),
            None => {
                comments.push(format!(
                    "Replace {YOUR_ANSWER} by a condition for the rows that must still be published, such as:"
                ));
                comments.extend(self.conditions.iter().map(|it| offer(it, groups)));
                toml_string(YOUR_ANSWER)
            }
        };
        comments.extend(self.notes.iter().cloned());
        // A line break in a name would end the comment.
        let comment = |text: &String| format!("# {}\n", text.replace(char::is_control, " "));
        format!(
            "{}unsent = {unsent}\nmark_sent = {}  # guessed",
            String::from_iter(comments.iter().map(comment)),
            toml_string(&self.mark_sent)
        )
    }
}

impl Line {
    fn words(&self) -> String {
        let verdict = match self.verdict {
            Verdict::Sent => "sent",
            Verdict::Unsent => "unsent",
            Verdict::Withdrawn => "withdrawn",
            Verdict::Unclear(_) => "unclear",
        };
        format!(
            "{} {}: {verdict}",
            quantity(self.rows, "row"),
            self.description
        )
    }
}

fn offer(condition: &Condition, groups: &[Group]) -> String {
    let mut words = format!("  {}", toml_string(&condition.sql));
    if let Some(selects) = condition.selects.as_ref().filter(|_| !groups.is_empty()) {
        let selected = groups
            .iter()
            .zip(selects)
            .filter(|(_, is_selected)| **is_selected);
        let rows = selected.map(|(group, _)| group.rows).sum::<u64>();
        words += &format!(" selects {}", quantity(rows, "row"));
    }
    if let Some(assignment) = &condition.assignment {
        words += &format!(", and needs {} in `mark_sent`", toml_string(assignment));
    }
    words
}
