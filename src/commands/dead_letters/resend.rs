//! `walpost dead-letters resend`.

use std::collections::HashMap;

use tokio_postgres::error::SqlState;

use super::{Operator, choose::no_letter, fates::report_fates, report::Report};
use crate::{
    base::error::Exit,
    cli::dead_letters::Resend,
    config::Config,
    consume::source::topic_set::TopicSet,
    dead_letters::operator::{
        ActionOutcome, DeadLetterOwner, Refusal, Verb, act_together, in_event_order, one,
        resend_from_table,
    },
    tools::replay_guard::resend_refusal,
};

/// An event that the operator has named.
struct Event {
    id: String,
    /// Empty: only one table has it.
    outbox: String,
    /// The dead letter by which it was named.
    letter: Option<i64>,
}

pub(super) async fn resend(
    operator: &Operator,
    config: &Config,
    options: &Resend,
) -> anyhow::Result<Exit> {
    let mut report = Report::new(options.json);
    let mut events = Vec::new();
    for event in find_events(operator, config, options, &mut report).await? {
        if !options.force
            && let Some(why) =
                resend_refusal(config, &operator.info, &event.id, &event.outbox).await
        {
            report.refused(event.letter, why);
        } else {
            events.push(event);
        }
    }
    let created = request(operator, &events, options.from_table, &mut report).await;
    let created = created.map_err(|error| operator.trouble(error))?;
    report_fates(operator, created, &HashMap::new(), &mut report).await?;
    report.end()
}

/// Returns the events in their order, because a held one is accepted only after the first of its key.
async fn find_events(
    operator: &Operator,
    config: &Config,
    options: &Resend,
    report: &mut Report,
) -> anyhow::Result<Vec<Event>> {
    let trouble = |error| operator.trouble(error);
    let ids = in_event_order(&operator.client, &options.ids).await;
    let mut events = Vec::new();
    for id in ids.map_err(trouble)? {
        let found = one(&operator.client, &operator.owner, id, false).await;
        let Some(found) = found.map_err(trouble)? else {
            report.refused(Some(id), no_letter(operator, id));
            continue;
        };
        let Some(event_id) = found.letter.event_id else {
            let error = format!("dead letter {id} cannot be resent: its event has no id");
            report.refused(Some(id), error);
            continue;
        };
        if means_another_event(operator, config, id, &event_id).await? {
            let error = format!(
                "dead letter {id} was not resent: with this configuration it is the consumer's, and the publisher's \
                 dead letter {id} is another event. Use replay for the consumer's, or the publisher's configuration"
            );
            report.refused(Some(id), error);
            continue;
        }
        events.push(Event {
            id: event_id,
            outbox: found.letter.outbox,
            letter: Some(id),
        });
    }
    events.extend(options.event_id.iter().map(|id| Event {
        id: id.clone(),
        outbox: options.table.clone().unwrap_or_default(),
        letter: None,
    }));
    Ok(events)
}

/// Whether `list` and `show` give this number to another event than the publisher does. Without an outbox they
/// show the dead letters of the only consumer, which are numbered separately.
async fn means_another_event(
    operator: &Operator,
    config: &Config,
    id: i64,
    event_id: &str,
) -> anyhow::Result<bool> {
    let consumer = TopicSet::one_topic(config, None).ok();
    let Some(consumer) = consumer.filter(|_| config.outbox.is_empty()) else {
        return Ok(false);
    };
    let owner = DeadLetterOwner::Consumer(consumer.name);
    match one(&operator.client, &owner, id, false).await {
        Ok(found) => Ok(found.is_some_and(|it| it.letter.event_id.as_deref() != Some(event_id))),
        // Such a role cannot list the consumer's dead letters either.
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(false),
        Err(error) => Err(operator.trouble(error)),
    }
}

/// Returns the dead letters that the publisher is to send, and reports the refusals.
///
/// The resends of dead letters commit together. Otherwise the first of a key could be published before the second is requested,
/// and the publisher would release the second one's original.
async fn request(
    operator: &Operator,
    events: &[Event],
    from_table: bool,
    report: &mut Report,
) -> Result<Vec<i64>, tokio_postgres::Error> {
    let client = &operator.client;
    if from_table {
        resend_from_table(client).await?;
    }
    let verbs = events.iter().map(|event| Verb::Resend {
        event_id: &event.id,
        outbox: &event.outbox,
    });
    let outcomes = act_together(client, &operator.owner, verbs).await?;
    let mut created = Vec::new();
    for (event, outcome) in events.iter().zip(outcomes) {
        match outcome {
            ActionOutcome::Done { id, .. } => {
                let original = match event.letter {
                    Some(letter) => format!("dead letter {letter}"),
                    None => format!("event {}", event.id),
                };
                report.name_resend(id, original);
                created.push(id);
            }
            ActionOutcome::Refused(refusal) => {
                report.refused(event.letter, explain(event, refusal))
            }
        }
    }
    Ok(created)
}

/// The database names the dead letter that is in the way, which can be an earlier resend of the event.
fn explain(event: &Event, Refusal { text, letter }: Refusal) -> String {
    match (event.letter, letter.map(|letter| letter.id)) {
        (Some(given), Some(other)) if given != other => {
            format!("dead letter {given} has the same event as {other}, and {text}")
        }
        _ => text,
    }
}
