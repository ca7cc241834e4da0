//! Requests resends. Each is stored as a new dead letter, which the publisher then sends.

use std::collections::HashMap;

use futures_util::future::{BoxFuture, join};
use tokio_postgres::{Client, Error, types::Type};

use super::{
    Operator,
    actor::{Actor, begin_for, end_for},
    others::consumer_with_another_event,
    owner::DeadLetterOwner,
    report::{Done, Refusal, Report},
    request::{ACT_FOR, Request},
    select::{Pages, Selection},
};
use crate::{
    base::table_name::TableName, dead_letters::store::Values, postgres::client::script::sql_file,
};

/// Returns for each event why it must not be resent. It asks Kafka, so a higher layer supplies it.
pub type ResendGuard =
    for<'a> fn(Operator<'a>, &'a [ResentEvent]) -> BoxFuture<'a, Vec<Option<String>>>;

#[derive(Default)]
pub struct ResendOptions {
    /// An event to resend besides those of the selected ids.
    pub event_id: Option<String>,
    /// That event's table, as in the configuration or as dead letters store it.
    pub table: Option<String>,
    /// Publish the rows in the outbox tables, and no stored copy.
    pub from_table: bool,
    pub guard: Option<ResendGuard>,
}

pub struct ResentEvent {
    pub id: String,
    /// Empty if the publisher must find the table.
    pub outbox: String,
    /// The dead letter by which the operator has named it.
    letter: Option<i64>,
    /// That dead letter is open, and is no resend. With `hold-key`, the later events of its key wait for it.
    pub is_open_original: bool,
}

pub(super) async fn resend(
    operator: Operator<'_>,
    request: &Request,
    options: &ResendOptions,
    mut report: Report,
) -> Result<Report, Error> {
    let client = operator.client;
    let ids = request.selection.ids.as_deref().unwrap_or_default();
    let mut named = find_events(operator, ids, &mut report).await?;
    if let Some(typed) = &options.event_id {
        // Under another spelling the table finds the row, but the event's dead letter would stay open.
        let text = sql_file!("dead_letters/operator/stored_event_id");
        let stored = client.query_typed_one(text, &[(typed, Type::TEXT)]).await?;
        let id: String = stored.try_get("event_id")?;
        let typed_table = options.table.as_deref().unwrap_or_default();
        if let Some(outbox) = stored_table_name(operator, typed_table, &id).await? {
            named.push(ResentEvent {
                id,
                outbox,
                letter: None,
                is_open_original: false,
            });
        } else {
            let tables = operator.config.outbox.iter().map(|it| it.table.to_string());
            let why = format!(
                "event {id} was not resent: table {typed_table:?} is unknown. The configuration has {}",
                tables.collect::<Vec<_>>().join(", ")
            );
            report.refused.push(Refusal::new(None, Some(id), why));
        }
    }
    let events = pass_guard(operator, options, named, &mut report).await;
    if let [event] = &events[..] {
        let actor = request.actor.as_ref();
        call_alone(client, actor, event, options, &mut report).await?;
        return Ok(report);
    }
    // They commit together. Otherwise the first of a key could be published before the second is
    // requested, and the publisher would release the second one's original.
    client.batch_execute("BEGIN; SAVEPOINT action").await?;
    for event in &events {
        let next = if call(client, event, options, &mut report).await? {
            "RELEASE action; SAVEPOINT action"
        } else {
            "ROLLBACK TO action"
        };
        client.batch_execute(next).await?;
    }
    client.batch_execute("COMMIT").await?;
    Ok(report)
}

/// Resends the events of ignored dead letters that a client has listed, within a limit of time. They hold no key, so
/// each is committed by itself.
pub(super) async fn resend_ignored(
    operator: Operator<'_>,
    actor: Option<&Actor>,
    options: &ResendOptions,
    ids: &[i64],
    mut report: Report,
) -> Result<Report, Error> {
    let matches = report.matches;
    let ids = without_earlier_resend(operator, ids, &mut report).await?;
    let named = find_events(operator, &ids, &mut report).await?;
    // The plan has counted the selection already.
    report.matches = matches;
    for event in pass_guard(operator, options, named, &mut report).await {
        if actor.is_some_and(|it| it.asked_at.elapsed() >= ACT_FOR) {
            report.untried.extend(event.letter);
        } else {
            call_alone(operator.client, actor, &event, options, &mut report).await?;
        }
    }
    Ok(report)
}

/// Refuses the dead letters whose resend would repeat an event. A resend leaves its original ignored, so a list has them too.
async fn without_earlier_resend(
    operator: Operator<'_>,
    ids: &[i64],
    report: &mut Report,
) -> Result<Vec<i64>, Error> {
    let mut kept = Vec::new();
    let mut pages = Pages::new(Selection::of(ids), false);
    while let Some(page) = pages.next(operator).await? {
        for letter in page.into_iter().map(|listed| listed.letter) {
            let id = letter.id;
            let why = match letter.resends.published.or(letter.resends.open) {
                _ if letter.is_resend() => format!("dead letter {id} is itself a resend"),
                Some(resend) => format!("dead letter {id} was resent as {resend}"),
                None => {
                    kept.push(id);
                    continue;
                }
            };
            let refusal = Refusal::new(Some(id), letter.event_id, why);
            report.refused.push(refusal);
        }
    }
    Ok(kept)
}

/// Returns the events that the guard allows, and adds its refusals to the report.
async fn pass_guard(
    operator: Operator<'_>,
    options: &ResendOptions,
    named: Vec<ResentEvent>,
    report: &mut Report,
) -> Vec<ResentEvent> {
    let mut events = Vec::new();
    let mut refusals = match options.guard {
        Some(guard) => guard(operator, &named).await.into_iter(),
        None => Vec::new().into_iter(),
    };
    for event in named {
        if let Some(why) = refusals.next().flatten() {
            let refusal = Refusal::new(event.letter, Some(event.id), why);
            report.refused.push(refusal);
        } else {
            events.push(event);
        }
    }
    events
}

/// Returns a typed table's name as dead letters store it. `None`: it is unknown, so the resend could only fail.
async fn stored_table_name(
    operator: Operator<'_>,
    typed: &str,
    event_id: &str,
) -> Result<Option<String>, Error> {
    if typed.is_empty() {
        return Ok(Some(String::new()));
    }
    // Stored names are not quoted, so those of unusual tables do not parse, or parse as other tables.
    let parsed = TableName::parse(typed).ok();
    let mut tables = operator.config.outbox.iter().map(|it| &it.table);
    if let Some(table) = tables.find(|table| Some(*table) == parsed.as_ref()) {
        return Ok(Some(table.to_string()));
    }
    // The publisher's configuration may have tables that the command's lacks.
    let text = sql_file!("dead_letters/operator/is_known_table");
    let values: Values = &[(&typed, Type::TEXT), (&event_id, Type::TEXT)];
    let known = operator.client.query_typed(text, values).await?;
    Ok((!known.is_empty()).then(|| typed.to_owned()))
}

/// Returns the events in their order, because a held one is accepted only after the first of its key.
async fn find_events(
    operator: Operator<'_>,
    ids: &[i64],
    report: &mut Report,
) -> Result<Vec<ResentEvent>, Error> {
    let text = sql_file!("dead_letters/operator/in_event_order");
    let values: Values = &[(&ids, Type::INT8_ARRAY)];
    let mut letters = HashMap::new();
    let mut pages = Pages::new(Selection::of(ids), false);
    while let Some(page) = pages.next(operator).await? {
        letters.extend(page.into_iter().map(|found| (found.letter.id, found)));
    }
    let mut events = Vec::new();
    for row in operator.client.query_typed(text, values).await? {
        let id: i64 = row.try_get("id")?;
        let Some(found) = letters.remove(&id) else {
            report.refused.push(Refusal::missing(operator.owner, id));
            continue;
        };
        report.matches += 1;
        let letter = Some(id);
        let Some(event) = found.letter.event_id else {
            let why = format!("dead letter {id} cannot be resent: its event has no id");
            report.refused.push(Refusal::new(letter, None, why));
            continue;
        };
        if let Some(consumer) = consumer_with_another_event(operator, id, &event).await? {
            let why = format!(
                "dead letter {id} was not resent: with this configuration it is that of {consumer}, and the publisher's \
                 dead letter {id} is another event. Run `{}`, or use the publisher's configuration",
                consumer.command("replay").value(id)
            );
            report.refused.push(Refusal::new(letter, Some(event), why));
            continue;
        }
        events.push(ResentEvent {
            id: event,
            outbox: found.letter.outbox,
            letter,
            is_open_original: found.letter.status.is_open() && found.letter.position_lsn.is_some(),
        });
    }
    Ok(events)
}

/// Requests one resend in a transaction of its own. A savepoint would hide its audit entry from the signature.
async fn call_alone(
    client: &Client,
    actor: Option<&Actor>,
    event: &ResentEvent,
    options: &ResendOptions,
    report: &mut Report,
) -> Result<(), Error> {
    let signature = begin_for(client, actor).await?;
    let is_done = call(client, event, options, report).await?;
    end_for(client, signature, is_done).await
}

/// Calls `walpost.resend`, and adds the result to the report. Returns whether the resend was accepted.
async fn call(
    client: &Client,
    event: &ResentEvent,
    options: &ResendOptions,
    report: &mut Report,
) -> Result<bool, Error> {
    let values: Values = &[
        (&event.outbox, Type::TEXT),
        (&options.from_table, Type::BOOL),
    ];
    let text = sql_file!("dead_letters/operator/set_resend_options");
    client.query_typed(text, values).await?;
    let event_id = Some(event.id.clone());
    let values: Values = &[(&event.id, Type::TEXT)];
    let text = "SELECT walpost.resend($1) AS status";
    let newest = sql_file!("dead_letters/operator/newest_resend");
    // The two statements share a round trip. The second one's result counts only after a success.
    let (called, created) = join(
        client.query_typed_one(text, values),
        client.query_typed_one(newest, values),
    )
    .await;
    let status = match called {
        Ok(row) => row.try_get("status")?,
        Err(error) => {
            let mut refusal = Refusal::raised(event.letter, error)?;
            // The obstacle can be an earlier resend of the event.
            if let (Some(given), Some(other)) = (event.letter, &refusal.obstacle)
                && given != other.id
            {
                let cause = format!(
                    "dead letter {given} has the same event as {}, and ",
                    other.id
                );
                refusal.error.insert_str(0, &cause);
            }
            refusal.event_id = event_id;
            report.refused.push(refusal);
            return Ok(false);
        }
    };
    let created = created?;
    // The function chooses the slot if the configured one does not exist.
    report.owner = DeadLetterOwner::Slot(created.try_get("slot")?);
    report.done.push(Done {
        id: created.try_get("id")?,
        status,
        event_id,
        resend_of: event.letter,
        ..Done::default()
    });
    Ok(true)
}
