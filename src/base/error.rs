//! Sorts failures into transient ones, which are retried, and fatal ones, which have an exit code.

use std::fmt;

use super::{fix::Fix, problem::Problem};

/// How the process ends; the numbers are the contract with scripts and service managers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Done.
    Done = 0,
    /// Unexpected error, cannot connect, missing rights, fenced by another writer.
    Error = 1,
    /// Usage or configuration, or a `walpost` schema of another version.
    Usage = 2,
    /// `check` or `audit` found failures.
    Findings = 3,
    /// The operator must act on the slot or the publication.
    Slot = 4,
    /// Stopped by policy: a poison event.
    Policy = 5,
    /// A grace or a timeout ended first.
    Grace = 6,
}

/// A fatal error: its cause, its fix, and the exit code of the process. It can be part of an `anyhow`
/// chain, where [`Exit::of`] finds it.
#[derive(Debug)]
pub struct Stop {
    pub exit: Exit,
    pub cause: anyhow::Error,
    /// The fix, after its separator. Boxed, because a `Stop` is in the result of hot functions.
    fix: Option<Box<(&'static str, Fix)>>,
}

impl Stop {
    pub fn new(exit: Exit, cause: impl Into<anyhow::Error>) -> Self {
        Stop {
            exit,
            cause: cause.into(),
            fix: None,
        }
    }

    /// Adds the fix, which is printed after the cause and `separator`.
    pub fn with_fix(self, separator: &'static str, fix: impl Into<Fix>) -> Self {
        let fix = Some(Box::new((separator, fix.into())));
        Stop { fix, ..self }
    }

    pub fn problem(&self) -> Problem {
        match self.fix.as_deref() {
            Some((separator, fix)) => {
                Problem::new(format!("{:#}", self.cause), separator, fix.clone())
            }
            None => Problem::of(&self.cause),
        }
    }
}

/// A `Stop` from a formatted message: `stop!(Exit::Slot, "slot {slot} is missing; …")`.
#[macro_export]
macro_rules! stop {
    ($exit:expr, $($message:tt)+) => {
        $crate::base::error::Stop::new($exit, anyhow::anyhow!($($message)+))
    };
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.problem().fmt(f)
    }
}

impl std::error::Error for Stop {}

impl Exit {
    /// The exit code that an error asks for; 1 when it asks for none.
    pub fn of(error: &anyhow::Error) -> Exit {
        error
            .chain()
            .find_map(|e| e.downcast_ref::<Stop>())
            .map_or(Exit::Error, |stop| stop.exit)
    }
}

/// A failure of the stream or of a connection, sorted by what to do. An unknown error is transient.
#[derive(Debug)]
pub enum Failure {
    /// The caller waits and tries again, without a limit.
    Transient(anyhow::Error),
    /// Another attempt cannot help, so the process ends with this exit code.
    Fatal(Stop),
}

impl From<Stop> for Failure {
    fn from(stop: Stop) -> Self {
        Failure::Fatal(stop)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Transient(error) => write!(f, "{error:#}"),
            Failure::Fatal(stop) => stop.fmt(f),
        }
    }
}

impl From<Failure> for anyhow::Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Transient(error) => error,
            Failure::Fatal(stop) => stop.into(),
        }
    }
}
