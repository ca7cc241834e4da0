//! The long-running process: signals and the HTTP server, around the pipeline or consumers.
//! Imports nothing from `commands`.

mod auto_recover;
mod http;
mod process;

use std::sync::Arc;

use self::{
    auto_recover::AutoRecover,
    http::{
        consumer::ConsumerApi,
        find,
        history::{self, ConsumerSampler, PublisherSampler},
        publisher::PublisherApi,
    },
    process::Process,
};
use crate::{
    config::Config,
    consume::process::ConsumerProcess,
    observe::spans,
    os::env::Env,
    pipeline::{OnFatal, Pipeline},
};

/// Runs the pipeline until a signal or a fatal error.
pub async fn publish(config: Config, env: &Env, on_fatal: OnFatal) -> anyhow::Result<()> {
    let config = Arc::new(config);
    let exporter = spans::start(&config, env);
    let pipeline = Pipeline::new(config.clone(), env)?;
    let handle = pipeline.handle();
    let info = handle.operator.info().clone();
    let routes = |guard| {
        let sampler = PublisherSampler::new(handle.state.clone(), handle.metrics.clone());
        let api = PublisherApi::new(handle, guard, config.clone());
        let find = find::routes(api.clone(), config.clone(), info);
        api.routes().merge(find).merge(history::routes(sampler))
    };
    let process = Process::start(&config.http, routes).await?;
    let auto_recover = AutoRecover::new(&config, pipeline.handle());
    // With `--exit-on-stop` the publisher never pauses, so nothing is recovered.
    let result = tokio::select! {
        biased;
        result = pipeline.run(process.shutdown(), on_fatal) => result,
        never = Box::pin(auto_recover.watch()), if config.postgres.auto_recover => match never {},
    };
    exporter.finish().await;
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
    let exporter = spans::start(config, env);
    let launcher = ConsumerProcess::new(config, env, names, accept_gap)?;
    let roster = launcher.running();
    let info = launcher.info().clone();
    let routes = |guard| {
        let sampler = ConsumerSampler::new(roster.clone());
        let api = ConsumerApi::new(roster, guard, config);
        let find = find::routes(api.clone(), Arc::new(config.clone()), info);
        api.routes().merge(find).merge(history::routes(sampler))
    };
    let process = Process::start(&config.http, routes).await?;
    let result = launcher.run(process.shutdown()).await;
    exporter.finish().await;
    process.end().await?;
    result
}
