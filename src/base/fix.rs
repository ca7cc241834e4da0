//! Fixes: the text that tells an operator what to do, and the same as steps that can be run.
//!
//! The text is built from the steps, so the two cannot differ. Alternatives and commands with a
//! placeholder are only text. `tests/it/slot/advice` runs the steps of each [`FixId`].

mod id;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::id::FixId;
use super::command_line::{self, CommandLine};

/// The role that runs a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunAs {
    Superuser,
    DatabaseOwner,
    /// The owner of the outbox tables, their schema and their publication.
    TableOwner,
    /// The owner of schema `walpost`.
    SchemaOwner,
    /// The role of `postgres.url`.
    Walpost,
}

/// A step whose command depends on the deployment, or that needs a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManualAction {
    ConfirmOldDatabaseRetired,
    DrainEarlierConfiguration,
    StopPublisher,
    RestartPublisher,
    RestartServer,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum FixStep {
    Sql { sql: String, role: RunAs },
    Command { command: String },
    Manual { action: ManualAction },
}

/// The part of a fix that can be run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Procedure {
    pub fix_id: FixId,
    pub steps: Vec<FixStep>,
}

/// A fix without steps is made from a string; one with steps by [`Fix::steps`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Fix {
    #[serde(rename = "fix")]
    text: String,
    #[serde(flatten)]
    procedure: Option<Procedure>,
    /// The role that runs its first statement or command of walpost, or else the one given to [`Fix::by`].
    #[serde(skip)]
    pub run_as: Option<RunAs>,
}

impl Fix {
    /// Begins a fix with steps, as in [`Fix::init`]. Adding a step to any other fix panics.
    pub fn steps(fix_id: FixId) -> Fix {
        let steps = Vec::new();
        let procedure = Some(Procedure { fix_id, steps });
        Fix {
            procedure,
            ..Fix::default()
        }
    }

    pub fn init() -> Fix {
        Fix::steps(FixId::Init).text("run ").walpost("init")
    }

    /// Appends words that are no step.
    pub fn text(mut self, text: &str) -> Fix {
        self.text += text;
        self
    }

    /// Says who runs the fix, unless an earlier step has.
    pub fn by(mut self, role: RunAs) -> Fix {
        self.run_as.get_or_insert(role);
        self
    }

    /// Appends SQL that can be sent as one query.
    pub fn sql(self, role: RunAs, sql: impl Into<String>) -> Fix {
        let sql = sql.into();
        self.by(role)
            .text(&format!("`{sql}`"))
            .step(FixStep::Sql { sql, role })
    }

    /// Appends a command of walpost that has no values.
    pub fn walpost(self, words: &'static str) -> Fix {
        self.command(command_line::walpost(words))
    }

    /// Appends a command. The step of one of walpost has this process's `--config` and shard.
    pub fn command(mut self, command: CommandLine) -> Fix {
        if command.is_walpost() {
            self = self.by(RunAs::Walpost);
        }
        let text = command.inline();
        let command = command.to_string();
        self.text(&text).step(FixStep::Command { command })
    }

    /// Appends a command of another program without backticks, for a line of its own.
    pub fn line(self, command: CommandLine) -> Fix {
        let command = command.to_string();
        self.text(&command).step(FixStep::Command { command })
    }

    pub fn manual(self, action: ManualAction) -> Fix {
        let text = match action {
            ManualAction::ConfirmOldDatabaseRetired => {
                "confirm that the old database is out of use and drained"
            }
            ManualAction::DrainEarlierConfiguration => {
                "drain the slot with the earlier configuration"
            }
            ManualAction::StopPublisher => "stop the publisher",
            ManualAction::RestartPublisher => "restart the publisher",
            ManualAction::RestartServer => "restart the server",
        };
        self.text(text).step(FixStep::Manual { action })
    }

    fn step(mut self, step: FixStep) -> Fix {
        let procedure = self.procedure.as_mut();
        procedure.expect("begun with Fix::steps").steps.push(step);
        self
    }

    /// Drops the steps unless they are complete, and so have no placeholder.
    pub fn runnable_if(mut self, is_complete: bool) -> Fix {
        self.procedure.take_if(|_| !is_complete);
        self
    }

    pub fn procedure(&self) -> Option<&Procedure> {
        self.procedure.as_ref()
    }
}

impl<T: AsRef<str> + ?Sized> From<&T> for Fix {
    fn from(text: &T) -> Fix {
        Fix::default().text(text.as_ref())
    }
}

impl fmt::Display for Fix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
