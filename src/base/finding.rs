//! What was found: each finding with what repairs it, and what comes next.

use serde::Serialize;

use super::{
    command_line::walpost,
    fix::{Fix, FixId, Procedure, RunAs},
    problem::{Problem, ToProblem},
};

/// For an error that has no fix of its own.
const GENERAL_FIX: &str = "repair the cause that the message names";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// It does not work.
    Fail,
    /// It works, and may do harm.
    Warn,
    /// Nothing is wrong: the next command makes it.
    #[serde(rename = "warn")]
    Next,
    Pass,
}

/// The message stands for itself; the subject is for filters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Stable, one for each kind of finding.
    pub id: &'static str,
    pub level: Level,
    /// Whom it concerns: a slot, a table, a topic, a key of the configuration.
    pub subject: String,
    pub message: String,
    /// What repairs it, commands in back-quotes; always there unless it passes.
    pub fix: Option<String>,
    #[serde(flatten)]
    pub procedure: Option<Procedure>,
    #[serde(skip)]
    pub run_as: Option<RunAs>,
}

/// What comes after `check`, if nothing is wrong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Then {
    /// PostgreSQL was not seen, or is a standby.
    #[default]
    Unknown,
    Init,
    /// The slot is that of a connector which walpost replaces.
    TakeOver,
    /// The slot is idle and has no record, so it may be that of a stopped connector.
    InitOrTakeOver,
    Run,
    /// A publisher is at work.
    Nothing,
    /// There are only consumers.
    Consume,
    /// There are only consumers, and more than one.
    ConsumeAll,
}

/// Collects the findings of `walpost check`, in the order in which they were made.
#[derive(Default)]
pub struct Findings {
    found: Vec<Finding>,
    /// Paragraphs with values of events, which only the report for people has.
    private: Vec<String>,
    then: Then,
}

impl Findings {
    pub fn found(&self) -> &[Finding] {
        &self.found
    }

    pub fn private(&self) -> &[String] {
        &self.private
    }

    pub fn show_privately(&mut self, paragraph: String) {
        self.private.push(paragraph);
    }

    /// Whether something does not work.
    pub fn has_failure(&self) -> bool {
        self.found.iter().any(|one| one.level == Level::Fail)
    }

    /// Returns the operator's next step.
    pub fn then(&self) -> Then {
        self.then
    }

    pub fn set_then(&mut self, then: Then) {
        self.then = then;
    }

    /// Adds the findings of a part that ran beside others.
    pub fn append(&mut self, other: Findings) {
        self.found.extend(other.found);
        self.private.extend(other.private);
    }

    fn add(
        &mut self,
        id: &'static str,
        level: Level,
        subject: &str,
        message: String,
        fix: Option<Fix>,
    ) {
        self.found.push(Finding {
            id,
            level,
            subject: subject.into(),
            message,
            fix: fix.as_ref().map(Fix::to_string),
            procedure: fix.as_ref().and_then(Fix::procedure).cloned(),
            run_as: fix.and_then(|fix| fix.run_as),
        });
    }

    pub fn pass(&mut self, id: &'static str, subject: &str, message: impl Into<String>) {
        self.add(id, Level::Pass, subject, message.into(), None);
    }

    pub fn warn(
        &mut self,
        id: &'static str,
        subject: &str,
        message: impl Into<String>,
        fix: impl Into<Fix>,
    ) {
        self.add(id, Level::Warn, subject, message.into(), Some(fix.into()));
    }

    pub fn fail(
        &mut self,
        id: &'static str,
        subject: &str,
        message: impl Into<String>,
        fix: impl Into<Fix>,
    ) {
        self.add(id, Level::Fail, subject, message.into(), Some(fix.into()));
    }

    /// Adds a problem that is no failure, because `walpost init` is there to solve it.
    pub fn init(&mut self, id: &'static str, subject: &str, problem: Problem) {
        self.then = Then::Init;
        self.add(id, Level::Next, subject, problem.cause, problem.fix);
    }

    /// The same where `init` must begin at the position of a connector's slot.
    pub fn take_over(&mut self, id: &'static str, slot: &str, message: String) {
        self.then = Then::TakeOver;
        let message = format!("{message}, and belongs to another program");
        let fix = Fix::steps(FixId::TakeOver)
            .text("if walpost replaces it, run ")
            .command(walpost("init").option("--from-slot", slot))
            .text("; otherwise set `postgres.slot` to another name");
        self.add(id, Level::Next, slot, message, Some(fix));
    }

    pub fn error(&mut self, id: &'static str, subject: &str, error: &impl ToProblem) {
        let Problem { cause, fix, .. } = error.to_problem();
        self.fail(
            id,
            subject,
            cause,
            fix.unwrap_or_else(|| GENERAL_FIX.into()),
        );
    }

    pub fn warning(&mut self, id: &'static str, subject: &str, warning: &impl ToProblem) {
        let Problem { cause, fix, .. } = warning.to_problem();
        self.warn(
            id,
            subject,
            cause,
            fix.unwrap_or_else(|| GENERAL_FIX.into()),
        );
    }

    /// Warns that `what` could not be read, so that silence about it is not taken for a pass.
    pub fn unread(&mut self, id: &'static str, subject: &str, what: &str, error: &impl ToProblem) {
        let Problem { cause, fix, .. } = error.to_problem();
        let fix = fix.unwrap_or_else(|| "repair that cause, and run `walpost check` again".into());
        self.warn(id, subject, format!("cannot check {what}: {cause}"), fix);
    }

    /// The error, or that all is well.
    pub fn judge<T, E: ToProblem>(
        &mut self,
        id: &'static str,
        subject: &str,
        result: Result<T, E>,
        well: impl FnOnce(&T) -> String,
    ) -> Option<T> {
        match result {
            Ok(value) => {
                let message = well(&value);
                self.pass(id, subject, message);
                Some(value)
            }
            Err(error) => {
                self.error(id, subject, &error);
                None
            }
        }
    }
}
