//! One file per command.

mod audit;
pub mod cleanup;
pub mod consume;
mod dead_letters;
pub mod drain;
mod find;
mod generate;
pub mod init;
pub(crate) mod output;
pub mod preview;
mod progress;
pub mod recover;
pub mod replay;
pub mod resume;
mod run;
pub mod skip;
pub mod status;
pub mod uninstall;

pub use output::is_closed_pipe;

use crate::{
    base::{command_line, error::Exit},
    cli::{Cli, Command, docs},
    config,
    os::env::Env,
    stop,
    tools::{
        check::{self, shards},
        debezium::{import as import_debezium, shadow},
    },
};

/// Runs the command that was asked for. Its results are on stdout; the caller prints the error.
pub async fn execute(cli: Cli, env: Env) -> anyhow::Result<Exit> {
    match &cli.command {
        Command::Docs { page } => {
            let text = page.map_or_else(docs::list, docs::Page::wrapped);
            return output::print(&text).map(|()| Exit::Done);
        }
        Command::Completions { shell } => {
            return generate::completions(*shell).map(|()| Exit::Done);
        }
        Command::Man { dir } => return generate::man(dir.as_deref()).map(|()| Exit::Done),
        Command::ImportDebezium(options) => return import_debezium::import_debezium(options),
        _ => {}
    }
    let env = match &cli.shard {
        Some(shard) => env.with("WALPOST_POSTGRES__SHARD", shard),
        None => env,
    };
    let (config, settings) = config::load(cli.config.as_deref(), &env)?;
    let shard = shards::named(&config, &settings);
    command_line::repeat(
        cli.config.as_deref(),
        shard.clone(),
        config.outbox.is_empty(),
    );
    shards::announce(&config, &cli.command)?;
    match cli.command {
        Command::Init(options) => init::init(&config, &env, &options, shard.is_some()).await,
        Command::Recover(options) => recover::recover(&config, &env, &options).await,
        Command::Preview(options) => preview::preview(&config, &env, &options).await,
        Command::Shadow(_) if config.rabbitmq.is_some() => Err(stop!(
            Exit::Usage,
            "`walpost shadow` reads another publisher's records from Kafka, so it cannot work with \
             [rabbitmq]; `walpost preview` shows what walpost would send"
        )
        .into()),
        Command::Shadow(options) => shadow::shadow(&config, &env, &options).await,
        Command::Check(options) => check::check(&config, &env, &settings, &options).await,
        Command::Run(options) => run::run(config, &env, &options).await,
        Command::Consume(options) => consume::consume(&config, &env, &options).await,
        Command::Resume(options) => resume::resume(&config, &env, &options).await,
        Command::Status(options) => status::status(&config, &env, &options).await,
        Command::Find(options) => find::find(&config, &env, &options).await,
        Command::Audit(options) => audit::audit(&config, &env, &options).await,
        Command::Drain(options) => drain::drain(&config, &env, &options).await,
        Command::DeadLetters(options) => {
            if shard.is_none() && options.consumer.is_none() {
                shards::refuse_forgotten(&config, &env).await?;
            }
            dead_letters::dead_letters(&config, &env, &options).await
        }
        Command::Replay(options) => replay::replay(&config, &env, &options).await,
        Command::Cleanup(options) => cleanup::cleanup(&config, &env, &options).await,
        Command::Skip(options) => skip::skip(&config, &env, &options).await,
        Command::Docs { .. }
        | Command::Completions { .. }
        | Command::Man { .. }
        | Command::ImportDebezium(_) => {
            unreachable!("printed above")
        }
        Command::Uninstall(options) => {
            uninstall::uninstall(&config, &env, &options, shard.is_some()).await
        }
    }
}
