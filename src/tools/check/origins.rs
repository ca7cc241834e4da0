//! Which values are in force, and where each came from.

use crate::{
    base::{error::Stop, finding::Findings},
    config::Config,
    observe::spans,
    os::env::{Env, Setting},
    postgres::client::conninfo::ConnInfo,
};

pub fn report(
    config: &Config,
    env: &Env,
    settings: &[Setting],
    info: &ConnInfo,
    findings: &mut Findings,
) -> Result<(), Stop> {
    for setting in settings {
        let message = format!("{} = {setting}", setting.key);
        findings.pass("config.value", &setting.key, message);
    }
    findings.pass(
        "config.default",
        "all other settings",
        "all other settings have their defaults",
    );
    for setting in info.settings(config.postgres.url.as_ref(), env)? {
        let message = format!("connection parameter {} = {setting}", setting.key);
        findings.pass("config.connection", &setting.key, message);
    }
    spans::check(config, env, findings);
    Ok(())
}
