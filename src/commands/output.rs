//! What a command prints on stdout: lines for people, or with `--json` one object.

use std::io::{self, BufRead, IsTerminal, Write};

use anyhow::Context as _;
use jiff::Timestamp;
use serde::Serialize;

use crate::{
    base::{
        command_line::{complete, complete_in_json},
        error::Exit,
        problem::Problem,
        time::TimeRange,
    },
    os::terminal::shown,
    stop,
    tools::slot::Say,
};

/// Where the lines go while a command works.
#[derive(Clone, Copy)]
pub struct Out {
    json: bool,
}

impl Out {
    pub fn new(json: bool) -> Out {
        Out { json }
    }

    /// A line for people. With `--json` stdout is the object's alone, and the line goes to the log.
    pub fn print_line(self, line: &str) -> anyhow::Result<()> {
        self.say()(line)
    }

    /// Returns [`Out::print_line`] for a tool.
    pub fn say(self) -> Say {
        if self.json {
            return |line| {
                tracing::info!("{line}");
                Ok(())
            };
        }
        |line| print(&complete(line))
    }

    /// Prints how the times of the command line were understood, if there are any.
    pub fn print_time_range(
        self,
        start: Option<Timestamp>,
        end: Option<Timestamp>,
    ) -> anyhow::Result<()> {
        match TimeRange::new(start, end).map_err(|why| stop!(Exit::Usage, "{why}"))? {
            Some(range) => self.print_line(&range.to_string()),
            None => Ok(()),
        }
    }

    /// With `--json`, prints an error whose fix has steps. It takes the place of the command's object.
    pub fn print_steps(self, error: &anyhow::Error) {
        let problem = Problem::of(error);
        if self.json && problem.has_steps() {
            let json = serde_json::json!({"problems": [problem]}).to_string();
            // The command ends with the first error.
            let _ = print(&complete_in_json(&json));
        }
    }

    /// What all the lines say together, with `--json` alone.
    pub fn object(self, facts: &impl Serialize) -> anyhow::Result<()> {
        match self.json {
            true => print(&serde_json::to_string(facts)?),
            false => Ok(()),
        }
    }
}

pub fn print(line: &str) -> anyhow::Result<()> {
    writeln!(io::stdout(), "{}", shown(line)).context(TO_STDOUT)
}

/// Asks for confirmation: the user types a word. Without a terminal this is an error.
pub fn agreed(question: &str, what: &str, word: &str, unasked: &str) -> anyhow::Result<bool> {
    let input = io::stdin();
    if !input.is_terminal() {
        return Err(stop!(
            Exit::Usage,
            "cannot ask for confirmation, as standard input is not a terminal: nothing was changed; `{unasked}` does not ask"
        )
        .into());
    }
    let mut out = io::stdout();
    write!(out, "{question} Type {what} ({word}) to confirm: ")?;
    out.flush()?;
    let mut answer = String::new();
    input.lock().read_line(&mut answer)?;
    Ok(answer.trim() == word)
}

/// What an error of output begins with.
pub const TO_STDOUT: &str = "write to stdout";

/// Whoever reads the output, such as `head`, has enough of it. A connection that breaks has the same
/// error, so it counts only where output was written.
pub fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let kind = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref::<io::Error>().map(io::Error::kind)
    };
    error.chain().any(|cause| cause.to_string() == TO_STDOUT)
        && error
            .chain()
            .any(|cause| kind(cause) == Some(io::ErrorKind::BrokenPipe))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_pipe_is_one_of_the_output_alone() {
        let pipe = || anyhow::Error::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(is_closed_pipe(&pipe().context(TO_STDOUT)));
        assert!(!is_closed_pipe(&pipe().context("connect")));
        let full = anyhow::Error::from(io::Error::from(io::ErrorKind::StorageFull));
        assert!(!is_closed_pipe(&full.context(TO_STDOUT)));
    }
}
