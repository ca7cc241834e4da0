//! An error or a warning whose cause and fix are separate fields.

use std::fmt;

use serde::Serialize;

use super::{error::Stop, fix::Fix};

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    #[serde(rename = "message")]
    pub cause: String,
    /// Stands between cause and fix where they are printed as one message.
    #[serde(skip)]
    separator: &'static str,
    #[serde(flatten)]
    pub fix: Option<Fix>,
}

impl Problem {
    pub fn new(cause: impl Into<String>, separator: &'static str, fix: impl Into<Fix>) -> Problem {
        Problem {
            cause: cause.into(),
            separator,
            fix: Some(fix.into()),
        }
    }

    pub fn without_fix(cause: impl Into<String>) -> Problem {
        Problem {
            cause: cause.into(),
            separator: "",
            fix: None,
        }
    }

    /// Finds the fix in an error's chain. The contexts around it become part of the cause.
    pub fn of(error: &anyhow::Error) -> Problem {
        let mut context = String::new();
        for link in error.chain() {
            let stop = link.downcast_ref::<Stop>().map(Stop::problem);
            if let Some(mut problem) = stop.or_else(|| link.downcast_ref().cloned()) {
                problem.cause.insert_str(0, &context);
                return problem;
            }
            context += &format!("{link}: ");
        }
        Problem::without_fix(format!("{error:#}"))
    }

    pub fn has_steps(&self) -> bool {
        self.fix.as_ref().and_then(Fix::procedure).is_some()
    }
}

impl From<&str> for Problem {
    fn from(cause: &str) -> Problem {
        Problem::without_fix(cause)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        match &self.fix {
            Some(fix) => write!(f, "{}{fix}", self.separator),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Problem {}

/// An error that `check` can report.
pub trait ToProblem {
    fn to_problem(&self) -> Problem;
}

impl ToProblem for anyhow::Error {
    fn to_problem(&self) -> Problem {
        Problem::of(self)
    }
}

impl ToProblem for Stop {
    fn to_problem(&self) -> Problem {
        self.problem()
    }
}

impl ToProblem for Problem {
    fn to_problem(&self) -> Problem {
        self.clone()
    }
}

/// Logs the problem, and returns it for `--json`.
pub fn warn_of(problem: Problem) -> Problem {
    tracing::warn!("{problem}");
    problem
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        base::{
            error::Exit,
            fix::{FixId, RunAs},
        },
        stop,
    };

    #[test]
    fn a_fix_is_found_under_any_context_whatever_the_names_contain() {
        let fix = Fix::steps(FixId::Init).sql(RunAs::Superuser, "SELECT 1");
        let fix = fix.text(", then ").walpost("init");
        let stop = stop!(Exit::Slot, "table \"a: `b`\" is gone").with_fix("; ", fix);
        let error = anyhow::Error::from(stop).context("cannot start");
        let problem = Problem::of(&error);
        assert_eq!(problem.to_string(), format!("{error:#}"));
        assert_eq!(
            json!(problem),
            json!({
                "message": "cannot start: table \"a: `b`\" is gone",
                "fix": "`SELECT 1`, then `walpost init`",
                "fix_id": "init",
                "steps": [{"sql": "SELECT 1", "role": "superuser"}, {"command": "walpost init"}],
            })
        );
        assert_eq!(Problem::of(&anyhow::anyhow!("a: run `b`")).fix, None);
    }
}
