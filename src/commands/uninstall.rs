//! `walpost uninstall`.

use std::io::{self, IsTerminal as _};

use super::output::{Out, agreed};
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    os::env::Env,
    postgres::client::conninfo::ConnInfo,
    stop,
    tools::slot::{Uninstall, plan::uninstall::Options},
};

/// `names_shard`: the configuration says which shard is meant, or that none is.
pub async fn uninstall(
    config: &Config,
    env: &Env,
    flags: &cli::Uninstall,
    names_shard: bool,
) -> anyhow::Result<Exit> {
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(flags.json);
    let options = Options {
        drop_schema: flags.drop_schema,
        assumes_rows_kept: flags.assume_rows_kept,
        names_shard,
    };
    let uninstall = Uninstall::plan(config, info, options, out.say()).await?;
    // A call that cannot be confirmed only shows the plan.
    let may_drop = flags.yes || (!flags.json && io::stdin().is_terminal());
    let admitted = uninstall.admit(flags.force || !may_drop);
    let shown = uninstall.show(admitted.is_err()).await?;
    let question = uninstall.question().filter(|_| !flags.yes);
    if admitted.is_err() || question.is_some() {
        out.object(&shown)?;
    }
    admitted?;
    if let Some(question) = question {
        let needs_force = flags.force || uninstall.admit(false).is_err();
        let force = if needs_force { " --force" } else { "" };
        let schema = if flags.drop_schema {
            " --drop-schema"
        } else {
            ""
        };
        let kept = if flags.assume_rows_kept {
            " --assume-rows-kept"
        } else {
            ""
        };
        let unasked = format!("walpost uninstall --yes{force}{kept}{schema}");
        if flags.json || !agreed(&question, "the slot's name", uninstall.slot(), &unasked)? {
            let exit = if flags.json { Exit::Usage } else { Exit::Error };
            return Err(stop!(exit, "nothing was dropped; `{unasked}` does not ask").into());
        }
    }
    out.object(&uninstall.apply(shown).await?)?;
    Ok(Exit::Done)
}
