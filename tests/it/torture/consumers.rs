//! The two processes of one consumer, which are killed, stopped and paused. They reach server and brokers by the publishers' wires.

use std::{path::PathBuf, time::Duration};

use rustix::process::Signal;

use super::{history::History, keeper::tail, report};
use crate::harness::{Dice, Run, Walpost};

pub const COUNT: usize = 2;

/// With everything well some event is applied within this: a member that was killed is missed for the session's timeout.
pub const MOVES_WITHIN: Duration = Duration::from_secs(75);

pub struct Consumers<'a> {
    /// Names the processes in the history and in the kept logs.
    name: &'static str,
    history: &'a History,
    walposts: Vec<Walpost>,
    runs: Vec<Run>,
}

impl<'a> Consumers<'a> {
    pub fn start(
        name: &'static str,
        walposts: Vec<Walpost>,
        history: &'a History,
    ) -> Consumers<'a> {
        let runs = walposts.iter().map(start).collect();
        Consumers {
            name,
            history,
            walposts,
            runs,
        }
    }

    /// Returns the configuration for an operator's commands.
    pub fn walpost(&self) -> &Walpost {
        &self.walposts[0]
    }

    /// Until the run is over.
    pub fn keep(&mut self, mut dice: Dice) {
        loop {
            for _ in 0..dice.between(5, 40) {
                if !self.history.pass(200) {
                    return;
                }
                self.look();
            }
            let n = dice.between(0, COUNT as u64) as usize;
            let name = format!("{} {}", self.name, n + 1);
            match dice.between(0, 6) {
                0..3 => {
                    self.history.fault(&name, "killed", "");
                    self.runs[n].kill();
                    self.runs[n] = start(&self.walposts[n]);
                }
                3 => {
                    self.history.fault(&name, "stopped", "");
                    self.runs[n].terminate();
                    let ended = self.runs[n].ended_within(60);
                    if !matches!(ended.and_then(|status| status.code()), Some(0 | 6)) {
                        let text =
                            format!("SIGTERM ended it with {ended:?}: {}", tail(&self.runs[n]));
                        self.history.found("consumer's exit code", None, text);
                    }
                    self.runs[n] = start(&self.walposts[n]);
                }
                // Beyond the session's timeout too: the others have its partitions then.
                _ => {
                    let hold = dice.between(100, 15_000);
                    self.history
                        .fault(&name, "frozen", &format!(" for {hold} ms"));
                    self.runs[n].signal(Signal::STOP);
                    self.history.pass(hold);
                    self.runs[n].signal(Signal::CONT);
                }
            }
        }
    }

    /// They run, or how one ended is a finding.
    pub fn look(&mut self) {
        for (run, walpost) in self.runs.iter_mut().zip(&self.walposts) {
            if let Some(status) = run.ended_within(0) {
                let text = format!("it ended by itself ({status}) and said:\n{}", tail(run));
                self.history.found("a consumer ended", None, text);
                *run = start(walpost);
            }
        }
    }

    /// Stops them when nothing is left to apply.
    pub fn stop(&mut self) {
        for run in &mut self.runs {
            run.terminate();
            let ended = run.ended_within(60);
            if ended.and_then(|status| status.code()) != Some(0) {
                let text = format!(
                    "SIGTERM with nothing open ended it with {ended:?}: {}",
                    tail(run)
                );
                self.history.found("consumer's exit code", None, text);
            }
        }
    }

    /// Returns the last lines of their logs.
    pub fn tails(&self) -> String {
        let tails: Vec<_> = self.runs.iter().map(tail).collect();
        tails.join("\n")
    }

    /// Returns a name and the path of each of their files.
    pub fn logs(&self) -> Vec<(String, PathBuf)> {
        let files = self.walposts.iter().zip(1..).flat_map(|(walpost, n)| {
            report::logs(walpost).filter_map(move |file| {
                Some((
                    format!("{}-{n}-{}", self.name, file.file_name()?.display()),
                    file,
                ))
            })
        });
        files.collect()
    }
}

fn start(walpost: &Walpost) -> Run {
    walpost.spawn(&["consume"])
}
