//! `walpost import-debezium`: translates the configuration of a Debezium connector with the outbox event
//! router into a walpost.toml. It works offline, and gives each key that it read exactly one finding.

mod chain;
mod constant_headers;
mod converters;
mod delivery;
mod document;
mod fields;
mod input;
mod kafka;
mod keys;
mod new_topics;
mod outbox;
mod patterns;
mod postgres;
mod registry;
mod remaining;
mod syntax;
mod tables;
mod topic;

use std::path::Path;

use serde::Serialize;

use self::{converters::Converters, document::Section, keys::Keys};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        finding::{Finding, Level},
    },
    config::{self, Config},
    os::terminal::quantity,
    stop,
    tools::check::lines,
};

/// The output of `--json`.
#[derive(Serialize)]
pub struct Import {
    /// The text of walpost.toml.
    pub config: String,
    findings: Vec<Finding>,
    /// The connector's slot, if the file names it.
    #[serde(skip)]
    slot: Option<String>,
    /// `walpost shadow` refuses a format with a registry.
    #[serde(skip)]
    has_schemas: bool,
}

pub fn import(connector: &Path, worker: Option<&Path>) -> anyhow::Result<Import> {
    Ok(translate(input::read(connector, worker)?))
}

fn translate(mut keys: Keys) -> Import {
    let (postgres, slot) = postgres::translate(&mut keys);
    let converters = Converters::read(&mut keys);
    let outboxes = tables::outboxes(&mut keys);
    let mut sections = vec![postgres];
    for outbox in &outboxes {
        sections.extend(outbox.sections(&converters, &mut keys));
    }
    let is_covered = |outbox| registry::covers(outbox, &converters);
    let has_schemas = outboxes.iter().any(is_covered);
    sections.push(registry::translate(&converters, has_schemas, &mut keys));
    let has_open_topics = outboxes.iter().any(|one| one.topic.depends_on_row());
    let new_topics = new_topics::translate(&mut keys);
    let brokers_create = has_open_topics && new_topics.is_none();
    sections.extend(kafka::translate(&mut keys, brokers_create));
    sections.extend(new_topics.into_iter().flatten());
    sections.push(delivery::translate(&mut keys));
    remaining::judge(&mut keys, &converters);

    let mut config = String::from("# Written by `walpost import-debezium`.\n");
    config.extend(sections.iter().map(Section::text));
    if let Err(refusal) = verify(&config) {
        let fix = "correct that setting in the written configuration";
        keys.fail("import.config", "walpost.toml", &refusal.to_string(), fix);
    }
    Import {
        config,
        findings: keys.into_findings(),
        slot,
        has_schemas,
    }
}

/// Reads the text as the other commands will.
fn verify(text: &str) -> Result<(), Stop> {
    let config: Config =
        config::parse(text).map_err(|error| stop!(Exit::Usage, "{}", error.message()))?;
    config
        .check()
        .map_err(|problem| stop!(Exit::Usage, "{problem}"))?;
    // Judges the login as for a producer, without logging the warnings that `check` gives later.
    config::kafka::consumer_settings(&config.kafka).map(drop)
}

impl Import {
    pub fn count(&self, level: Level) -> u64 {
        let findings = self.findings.iter();
        findings.filter(|one| one.level == level).count() as u64
    }

    /// Lists the findings with the worst last, where a terminal shows them.
    pub fn report(&self) -> String {
        let mut findings = self.findings.clone();
        findings.sort_by_key(|one| std::cmp::Reverse(one.level));
        let next = match self.count(Level::Fail) {
            0 => format!(
                "`walpost check` and {}; then stop the connector, and run {}",
                if self.has_schemas {
                    "`walpost preview --from-table`"
                } else {
                    "`walpost shadow`"
                },
                walpost("init")
                    .option("--from-slot", self.slot.as_deref().unwrap_or("SLOT"))
                    .inline()
            ),
            _ => "settle the failures; until then the records would differ from Debezium's".into(),
        };
        format!(
            "{}\n{}, {}, {} passed. Next: {next}\n",
            lines(&findings),
            quantity(self.count(Level::Fail), "failure"),
            quantity(self.count(Level::Warn), "warning"),
            self.count(Level::Pass),
        )
    }
}

#[cfg(test)]
mod tests;
