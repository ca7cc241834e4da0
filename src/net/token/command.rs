//! A program that prints a secret.

use std::{fmt, io, path::Path, process::Stdio};

use anyhow::{Context as _, anyhow, ensure};
use rustix::process::{Pid, Signal, kill_process_group};

use super::read_bounded;

/// Only the program is ever printed, because an argument may be a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Command {
    program: String,
    arguments: Vec<String>,
}

impl Command {
    /// Returns `None` for no words.
    pub fn new(words: Vec<String>) -> Option<Command> {
        let mut words = words.into_iter();
        Some(Command {
            program: words.next()?,
            arguments: words.collect(),
        })
    }

    /// Runs it without a shell and returns its standard output. Standard error is discarded, because
    /// a trace there may contain the secret. Dropping the future kills the program and its children.
    pub(super) async fn output(&self) -> anyhow::Result<Vec<u8>> {
        let mut child = tokio::process::Command::new(&self.program)
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|error| self.not_started(&error))?;
        let mut group = Group(child.id().and_then(|id| Pid::from_raw(id as i32)));
        let output = read_bounded(child.stdout.take().context("no output")?).await?;
        let status = child.wait().await?;
        // The number may belong to another process from now on.
        group.0 = None;
        ensure!(
            status.success(),
            "failed ({status}); run it by hand to see its error"
        );
        Ok(output)
    }

    /// The system has one error for a missing program and for a missing interpreter.
    fn not_started(&self, error: &io::Error) -> anyhow::Error {
        let fix = if error.kind() != io::ErrorKind::NotFound {
            ""
        } else if Path::new(&self.program).exists() {
            "; the interpreter in its first line is missing, or that line ends with CRLF"
        } else if self.program.contains(is_separator) {
            "; no shell runs it, so give the program first, and each argument an element of its own"
        } else {
            "; give a program on walpost's PATH, or an absolute path"
        };
        anyhow!("cannot start it: {error}{fix}")
    }
}

/// Ends the first word of a shell's command line, or the name of a variable before it.
fn is_separator(c: char) -> bool {
    c.is_whitespace() || c == '='
}

/// Kills a process group when dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // It fails only if all have ended.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A whole command line may have been written as one word.
        let mut words = self.program.trim().split(is_separator);
        f.write_str(words.next().unwrap_or_default())?;
        match words.next() {
            Some(_) => f.write_str(" …"),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({self})")
    }
}
