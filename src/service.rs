//! The long-running process: signals and the HTTP server, around the pipeline or a consumer.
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
    consume::supervisor::Supervisor,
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

/// Runs one consumer until a signal or a fatal error.
pub async fn consume(
    config: &Config,
    env: &Env,
    name: Option<&str>,
    accept_gap: bool,
) -> anyhow::Result<()> {
    let supervisor = Supervisor::new(config, env, name, accept_gap)?;
    let (handle, not_ready_after) = (supervisor.handle(), config.http.not_ready_after);
    let routes = |guard| ConsumerApi::new(handle, guard, not_ready_after).routes();
    let process = Process::start(&config.http, routes).await?;
    let result = supervisor.run(process.shutdown()).await;
    process.end().await?;
    result
}
