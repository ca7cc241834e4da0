//! `walpost dead-letters`: turns the flags into a request to `dead_letters::operator`, and prints its report.

mod act;
mod list;
mod show;

use crate::{
    base::error::Exit,
    cli::dead_letters::{DeadLetters, Selectors, Verb},
    commands::output::Out,
    config::Config,
    dead_letters::operator::{
        Action, Operator, ReplayReach, Request, ResendOptions, Scope, Selection,
        warn_of_other_owners,
    },
    os::env::Env,
    tools::{
        dead_letters::{OwnerConnection, OwnerOptions, refuse_forgotten_shard},
        replay_guard::RESEND_GUARD,
    },
};

/// `names_shard`: the configuration says which shard is meant, or that none is.
pub async fn dead_letters(
    config: &Config,
    env: &Env,
    options: &DeadLetters,
    names_shard: bool,
) -> anyhow::Result<Exit> {
    if !names_shard && options.consumer.is_none() {
        refuse_forgotten_shard(config, env).await?;
    }
    if let Some(selectors) = options.verb.selectors() {
        Out::new(options.verb.prints_json()).print_time_range(selectors.since, selectors.until)?;
    }
    let owner = OwnerOptions {
        consumer: options.consumer.as_deref(),
        is_resend: matches!(options.verb, Verb::Resend(_)),
    };
    let connection = OwnerConnection::open(config, env, owner).await?;
    let operator = connection.operator();
    let exit = run(operator, options).await;
    exit.map_err(|error| operator.explain(error))
}

async fn run(operator: Operator<'_>, options: &DeadLetters) -> anyhow::Result<Exit> {
    let verb = &options.verb;
    let json = verb.prints_json();
    let selection = match verb {
        Verb::Show(show) => Selection::of(&[show.id]),
        Verb::Resend(resend) => Selection::of(&resend.ids),
        _ => verb.selectors().map(selection).unwrap_or_default(),
    };
    if selection.ids.is_some() || options.consumer.is_none() {
        // The command does not depend on the others' dead letters.
        match warn_of_other_owners(operator, selection.ids.as_deref()).await {
            Ok(warnings) => warnings.iter().for_each(|it| tracing::warn!("{it}")),
            Err(error) => tracing::debug!(%error, "other owners' dead letters not read"),
        }
    }
    let is_named = selection.reach(operator.owner) == ReplayReach::Named;
    let asks = matches!(verb, Verb::Ignore(it) if !(it.yes || json || is_named));
    let action = match verb {
        Verb::List(list) => return list::list(operator, selection, list).await,
        Verb::Show(show) => return show::show(operator, show).await,
        Verb::Replay(_) => Action::Replay,
        Verb::Ignore(ignore) => Action::Ignore {
            reason: ignore.reason.clone(),
        },
        Verb::Resend(resend) => Action::Resend(ResendOptions {
            event_id: resend.event_id.clone(),
            table: resend.table.clone(),
            from_table: resend.from_table,
            guard: (!resend.force).then_some(RESEND_GUARD),
        }),
    };
    let scope = match verb.selectors() {
        Some(selectors) if selectors.all => Scope::All,
        _ if json => Scope::Each,
        _ => Scope::Any,
    };
    let request = Request {
        action,
        selection,
        scope,
        actor: None,
    };
    act::act(operator, &request, json, asks).await
}

fn selection(selectors: &Selectors) -> Selection {
    Selection {
        ids: (!selectors.ids.is_empty()).then(|| selectors.ids.clone()),
        event_id: selectors.event_id.clone(),
        key: selectors.key.clone(),
        topic: selectors.topic.clone(),
        code: selectors.code.clone(),
        statuses: (!selectors.status.is_empty()).then(|| selectors.status.clone()),
        since: selectors.since,
        until: selectors.until,
        limit: selectors.limit,
    }
}
