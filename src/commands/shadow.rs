//! `walpost shadow`: prints how a connector's records differ from ours.

use super::output::{Out, print};
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    debezium::{self, ShadowOptions},
    os::env::Env,
    stop,
};

pub async fn shadow(config: &Config, env: &Env, flags: cli::Shadow) -> anyhow::Result<Exit> {
    let options = ShadowOptions {
        slot: flags.slot,
        within: flags.within,
        limit: flags.limit,
        settle: flags.settle,
        ignore: flags.ignore,
        examples: flags.examples,
        out: flags.out,
    };
    let summary = debezium::shadow(config, env, &options).await?;
    if flags.json {
        Out::new(true).object(&summary)?;
    } else {
        print(&summary.text())?;
    }
    if summary.is_interrupted {
        let text = "interrupted: the report has only the events that were judged until then";
        return Err(stop!(Exit::Grace, "{text}").into());
    }
    Ok(match summary.different() {
        0 => Exit::Done,
        _ => Exit::Findings,
    })
}
