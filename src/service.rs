//! The long-running process: signals and the HTTP server, around the pipeline or consumers.
//! Imports nothing from `commands`.

mod http;
mod process;

use std::sync::Arc;

use self::{
    http::{consumer::ConsumerApi, publisher::PublisherApi},
    process::Process,
};
use crate::{
    config::Config,
    consume::launcher::Launcher,
    env::Env,
    pipeline::{OnStop, Pipeline},
};

/// Runs the pipeline until a signal or a fatal error.
pub async fn publish(config: Config, env: &Env, on_stop: OnStop) -> anyhow::Result<()> {
    let config = Arc::new(config);
    let pipeline = Pipeline::new(config.clone(), env)?;
    let (handle, not_ready_after) = (pipeline.handle(), config.http.not_ready_after);
    let routes = |guard| PublisherApi::new(handle, guard, not_ready_after).routes();
    let process = Process::start(&config.http, routes).await?;
    let result = pipeline.run(process.shutdown(), on_stop).await;
    process.end().await?;
    result
}

/// Runs consumers until a signal or a fatal error.
pub async fn consume(
    config: &Config,
    env: &Env,
    names: &[String],
    accept_gap: bool,
) -> anyhow::Result<()> {
    let launcher = Launcher::new(config, env, names, accept_gap)?;
    let (roster, not_ready_after) = (launcher.roster(), config.http.not_ready_after);
    let routes = |guard| ConsumerApi::new(roster, guard, not_ready_after).routes();
    let process = Process::start(&config.http, routes).await?;
    let result = launcher.run(process.shutdown()).await;
    process.end().await?;
    result
}
