//! An operator who does what walpost prints first, and never adds `--force`.

use regex::Regex;

use super::condition::HELD;
use crate::harness::{Run, Scene, Walpost, sql::Sql, until};

pub const NEW_PUBLICATION: &str = "renamed";

const COMMAND: &str = "`(walpost|ALTER|BEGIN|CREATE)[^`]*`";
/// Begins advice of several steps. Other advice lists alternatives.
const PROCEDURE: &str = "To publish them first";
/// The steps that are no commands.
const IN_WORDS: &str =
    r"back to \w+|start the publisher|It stops|stop it|`[^`]*` with the new name";
/// With more commands than this, the advice goes in circles.
const MOST_COMMANDS: usize = 12;

pub fn run_as_owner(scene: &Scene, statements: &str) {
    let role = scene.server.publisher_name();
    scene
        .sql
        .run(&format!("SET ROLE {role}; {statements}; RESET ROLE"));
}

fn matches<'a>(pattern: &str, text: &'a str) -> Vec<&'a str> {
    let pattern = Regex::new(pattern).expect("a pattern");
    pattern.find_iter(text).map(|one| one.as_str()).collect()
}

/// An open transaction. It commits when it is dropped.
pub struct Job(pub Sql);

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.0.try_rows("COMMIT");
    }
}

pub struct Publisher {
    /// It outlasts the first `recover` that does not ask a question.
    pub job: Option<Job>,
    pub walpost: Walpost,
    /// Its `[[outbox]]` before the trouble.
    outbox: String,
    run: Option<Run>,
    /// Each command of the repair with its output, and whether it succeeded.
    commands: Vec<(String, bool)>,
}

impl Publisher {
    pub fn new(scene: &Scene, topic: &str, mapping: &str) -> Publisher {
        let topic = scene.topic(topic);
        let outbox = format!("[[outbox]]\ntable = 'public.outbox'\ntopic = '{topic}'\n{mapping}\n");
        let mut walpost = scene.walpost();
        walpost
            .outbox(&outbox)
            .set("cleanup.mode", "delete")
            .set("cleanup.keep", "0s")
            .set("cleanup.every", "");
        Publisher {
            job: None,
            walpost,
            outbox,
            run: None,
            commands: Vec::new(),
        }
    }

    pub fn map(&mut self, lines: &str) {
        self.walpost.outbox(format!("{}{lines}\n", self.outbox));
    }

    pub fn follow_rename(&mut self, table: &str) {
        self.outbox = self.outbox.replace("public.outbox", table);
        self.map("");
    }

    /// Returns what the commands that succeeded have printed.
    pub fn announcements(&self) -> String {
        let done = self.commands.iter().filter(|(_, is_done)| *is_done);
        done.map(|(text, _)| text.as_str()).collect()
    }

    pub fn transcript(&self) -> String {
        self.commands
            .iter()
            .map(|(text, _)| text.as_str())
            .collect()
    }

    /// Whether a command that succeeded has printed a line with this pattern.
    pub fn has_announced(&self, pattern: &str) -> bool {
        !matches(pattern, &self.announcements()).is_empty()
    }

    /// Runs the publisher until nothing waits.
    pub fn publish(&mut self) {
        self.start();
        self.drain_and_stop();
    }

    pub fn start(&mut self) {
        let mut run = self.walpost.start();
        until("the publisher is ready, or has ended", 60, || {
            (self.walpost.ready() == Some(200) || !run.alive()).then_some(())
        });
        self.run = Some(run);
    }

    pub fn drain_and_stop(&mut self) {
        let mut run = self.run.take().expect("a publisher");
        let drained = self.walpost.command(&["drain", "--timeout", "50s"]);
        assert_eq!(
            drained.code,
            Some(0),
            "{}{}{}",
            self.transcript(),
            run.log(),
            drained.err
        );
        run.stop(0);
    }

    /// Follows the advice until the slot is fit and every event is published.
    pub fn repair(&mut self, scene: &Scene) {
        loop {
            let status = self.walpost.command(&["status"]);
            assert!(!status.err.contains("no slot is recorded"), "{status:?}");
            if !matches!(status.code, Some(2 | 4)) {
                break;
            }
            let said = status.out + &status.err;
            self.record("walpost status", &said, false);
            self.follow(scene, &said);
        }
        self.job = None;
        let check = self.walpost.command(&["check", "--json"]).out;
        assert!(!check.contains("shard.differs"), "{check}");
        self.publish();
        let errors = format!(
            "SELECT error_text FROM walpost.dead_letter WHERE status IN ('pending', 'dead') AND key <> '{HELD}'"
        );
        if let Some(error) = scene.sql.value(&errors) {
            assert!(error.contains("map the earlier column"), "{error}");
            self.map("");
            self.start();
            self.walpost
                .command(&["dead-letters", "replay", "--all"])
                .expect(0, &[]);
            let open = "SELECT count(*) FROM walpost.open_event";
            until("no dead letter is open", 60, || {
                (scene.sql.number(open) == 0).then_some(())
            });
            self.drain_and_stop();
        }
    }

    fn follow(&mut self, scene: &Scene, advice: &str) {
        let steps = match advice.split_once(PROCEDURE) {
            Some((_, steps)) => matches(&format!("{IN_WORDS}|{COMMAND}"), steps),
            None => matches(COMMAND, advice).into_iter().take(1).collect(),
        };
        assert!(!steps.is_empty(), "no advice:\n{}", self.transcript());
        for step in steps {
            self.take(scene, step);
        }
    }

    fn take(&mut self, scene: &Scene, step: &str) {
        if let Some(name) = step.strip_prefix("back to ") {
            self.walpost.set("postgres.publication", name);
        } else if let Some(command) = step.strip_suffix(" with the new name") {
            self.walpost.set("postgres.publication", NEW_PUBLICATION);
            self.take(scene, command);
        } else if step == "start the publisher" {
            self.start();
        } else if step == "It stops" {
            self.run.take().expect("a publisher").expect_end(4, &[], 60);
        } else if step == "stop it" {
            self.run.take().expect("a publisher").stop(0);
        } else if step.starts_with("`walpost ") {
            // This shell has neither the file nor the shard.
            let mut line = step.trim_matches('`').to_owned();
            let meets_job = self.job.is_some() && line.starts_with("walpost recover");
            if meets_job {
                line += " --timeout 3s";
            }
            let output = Walpost::new().in_shell(&line);
            self.job.take_if(|_| meets_job && output.code != Some(2));
            let (said, is_done) = (output.out + &output.err, output.code == Some(0));
            self.record(step, &said, is_done);
            // No command saves a deleted row that was streamed under a partition's name. This operator gives it up.
            if !is_done && said.contains("under the name of a partition, which no publisher") {
                return self.take(scene, &format!("`{line} --force`"));
            }
            if !is_done && said.contains("or else read the events from a copy of the slot") {
                // Nor does one save a row that was deleted after a restore in place, or an event without a row.
                let has_kept_rows = said.contains("--assume-rows-kept")
                    && !said.contains("Events may be lost: at most");
                let flag = if has_kept_rows {
                    "--assume-rows-kept"
                } else {
                    "--force"
                };
                return self.take(scene, &format!("`{line} {flag}`"));
            }
            if !is_done {
                return self.follow(scene, &said);
            }
            for statement in matches("`SELECT setval[^`]*`", &said) {
                self.take(scene, statement);
            }
        } else {
            self.record(step, "", true);
            run_as_owner(scene, step.trim_matches('`'));
        }
    }

    fn record(&mut self, command: &str, output: &str, is_done: bool) {
        let text = format!("$ {command}\n{output}");
        eprintln!(
            "{}: {text}",
            std::thread::current().name().unwrap_or_default()
        );
        self.commands.push((text, is_done));
        assert!(
            self.commands.len() <= MOST_COMMANDS,
            "the advice goes in circles:\n{}",
            self.transcript()
        );
    }
}
