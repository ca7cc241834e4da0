//! `walpost check`: prints the findings.

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::Context as _;

use super::output::TO_STDOUT;
use crate::{
    base::{
        command_line::{complete, complete_in_json},
        error::Exit,
        finding::Findings,
    },
    cli,
    config::Config,
    os::{
        env::{Env, Setting},
        terminal::shown,
    },
    tools::check::{self, report},
};

pub async fn check(
    config: &Config,
    env: &Env,
    settings: &[Setting],
    options: &cli::Check,
) -> anyhow::Result<Exit> {
    let findings = check::check(config, env, settings, |server| announce(server, options)).await?;
    print(&findings, config, options)?;
    Ok(if findings.has_failure() {
        Exit::Findings
    } else {
        Exit::Done
    })
}

fn print(findings: &Findings, config: &Config, options: &cli::Check) -> anyhow::Result<()> {
    let mut out = anstream::stdout();
    let printed = if options.json {
        let json = serde_json::to_string(findings.found())?;
        writeln!(out, "{}", shown(&complete_in_json(&json)))
    } else {
        let mut text = report(findings.found(), findings.then(), config, options.all);
        // What needs a person comes first, and the sum stays the last line.
        let last_line = text.trim_end().rfind('\n').map_or(0, |it| it + 1);
        let rows = findings.private().iter().map(|it| format!("{it}\n"));
        text.insert_str(last_line, &String::from_iter(rows));
        write!(out, "{}", complete(&text))
    };
    printed.context(TO_STDOUT)
}

/// Names the server that is checked now. Findings are printed at the end, and a server that does not
/// answer takes time.
fn announce(server: &str, options: &cli::Check) {
    let mut err = io::stderr();
    if !options.json && err.is_terminal() {
        // The report does not depend on this line.
        let _ = writeln!(err, "checking {server} …");
    }
}
