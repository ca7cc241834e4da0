//! `walpost status`: what the server says, and what the publisher says if one answers.

pub mod consumers;
mod live;

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use anyhow::Context;
use bytesize::ByteSize;
use comfy_table::{Table, presets};
use serde::Serialize;
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use crate::{
    base::{
        command_line::{complete, complete_in_json},
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
        problem::{Problem, warn_of},
    },
    cli,
    commands::output::{Out, TO_STDOUT},
    config::{Config, Delayed, Guarantee},
    core::{dead_letter::messages::DeadLetterCounts, ledger::row_count},
    dead_letters::operator::{self, Sizes, count},
    observe::{
        delayed::DelayedStatus,
        lag::Lag,
        remote::{ASK_TIMEOUT, ask, is_healthy_standby, publisher},
        snapshot::{NOT_DELIVERED, ReceiptDoubt},
        status::{RoleName, StatusObject, WaitingTopic, object},
        wal::duration,
    },
    os::{
        env::Env,
        terminal::{one_line, shown},
    },
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote::ident, sql},
        outbox::delayed,
        schema_version,
        slot::{
            diagnosis::fit_to_run,
            facts::{Names, SlotFacts},
            query::query_facts,
            timeline::History,
        },
    },
    tools::check::missing_shards,
};

/// Between two looks of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(2);

/// A server that has not answered all by then is as good as away.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn status(config: &Config, env: &Env, options: &cli::Status) -> anyhow::Result<Exit> {
    if options.live {
        return live::live(&config.http.listen).await;
    }
    if config.outbox.is_empty() {
        return consumers::status(config, env, options).await;
    }
    let names = Names::of(config)?;
    let conninfo = ConnInfo::resolve(&config.postgres, env)?;
    let (mut client, mut has_seen) = (None, false);
    let kafka = consumers::topic_client(config);
    loop {
        let queried = timeout(QUERY_TIMEOUT, query(&mut client, &names, &conninfo, config)).await;
        let queried = queried.unwrap_or_else(|_| {
            let seconds = QUERY_TIMEOUT.as_secs();
            Err(anyhow::anyhow!(
                "PostgreSQL did not answer within {seconds} s"
            ))
        });
        let (seen, health) = match queried {
            Ok((facts, mut seen)) => {
                let health = check_health(&facts, &names);
                if let Err(stop) = &health {
                    seen.show_stop(stop, options.json);
                }
                seen.facts = Some(facts);
                has_seen = true;
                (Some(seen), health.map_err(anyhow::Error::from))
            }
            Err(error) => {
                client = None;
                let alone = alone(&config.http.listen, &names, &error).await;
                if alone.is_none() && !has_seen {
                    Out::new(options.json).print_steps(&error);
                }
                has_seen |= alone.is_some();
                (alone, Err(error))
            }
        };
        if let Some(seen) = &seen {
            let consumers = consumers::query(config, &conninfo, &kafka).await;
            let consumers = consumers.inspect_err(|error| tracing::warn!("consumers: {error:#}"));
            print(seen, &consumers.unwrap_or_default(), options).context(TO_STDOUT)?;
            let wal = &seen.object.wal;
            if let Some(danger) = wal.danger(&names.slot, config.wal.warn_before) {
                tracing::warn!("{danger}");
            }
            if let Some(danger) = wal.idle_danger(&names.slot, config.wal.warn_before) {
                tracing::warn!("{danger}");
            }
        }
        match health {
            Ok(()) if options.watch => {}
            Err(error) if options.watch && has_seen => tracing::warn!("{error:#}"),
            health => return health.map(|()| Exit::Done),
        }
        sleep(WATCH_EVERY).await;
    }
}

/// PostgreSQL does not answer: what a publisher knows, if one does. Its slot may be one of another cluster with the same name.
async fn alone(listen: &str, names: &Names, error: &anyhow::Error) -> Option<Seen> {
    let mut answer: StatusObject = timeout(ASK_TIMEOUT, ask(listen)).await.ok()?.ok()?;
    answer.ready = None;
    answer.reason = Some(format!(
        "{error:#}. All else is what the publisher at {listen} says, which may be one of another server"
    ));
    (answer.slot == names.slot).then_some(Seen {
        facts: None,
        object: answer,
        sizes: None,
        is_healthy_standby: false,
        problems: vec![Problem::of(error)],
    })
}

/// What is shown.
struct Seen {
    /// `None`: PostgreSQL does not answer.
    facts: Option<SlotFacts>,
    object: StatusObject,
    /// Of the tables of letters; `None` where there are none.
    sizes: Option<Sizes>,
    problems: Vec<Problem>,
    /// The process at `http.listen` waits behind another publisher, and could take its place.
    is_healthy_standby: bool,
}

impl Seen {
    fn headline(&self) -> String {
        match &self.object.reason {
            Some(reason) if self.is_healthy_standby => {
                format!("standby    {}", reason.trim_start_matches("standby: "))
            }
            _ => headline(&self.object),
        }
    }

    /// Shows that an operator must act. The command ends with the whole error, so the text has only
    /// its cause, and that once.
    fn show_stop(&mut self, stop: &Stop, is_json: bool) {
        self.problems.push(stop.problem());
        self.is_healthy_standby = false;
        let object = &mut self.object;
        let mut reason = stop.to_string();
        if !is_json {
            reason = stop.problem().cause;
            object
                .last_error
                .take_if(|error| error.starts_with(&reason));
        }
        (object.ready, object.reason) = (Some(false), Some(reason));
    }
}

async fn query(
    client: &mut Option<Client>,
    names: &Names,
    info: &ConnInfo,
    config: &Config,
) -> anyhow::Result<(SlotFacts, Seen)> {
    if client.is_none() {
        *client = Some(sql::connect(info, "walpost:status").await?);
    }
    let client = client.as_ref().expect("connected above");
    let mut facts = query_facts(client, names, &info.user).await?;
    History::complete_or_warn(info, &mut facts).await;
    let mut problems = Vec::new();
    let (mut letters, mut sizes) = (None, None);
    if let Some(version) = facts.schema_version {
        schema_version::check(version, &facts.database)?;
        letters = count(client, &names.slot, &operator::holding(config), true)
            .await
            .map_err(explain)?;
        sizes = Some(operator::sizes(client).await.map_err(explain)?);
        if letters.is_none() {
            let role = ident(&info.user);
            let cause = format!("role {role} may not count the dead letters");
            let fix = Fix::steps(FixId::GrantDeadLetterCounts)
                .text("their owner runs: ")
                .sql(
                    RunAs::SchemaOwner,
                    format!(
                        "GRANT SELECT (slot, outbox, topic, key, status, position_lsn, \
                         held_behind) ON walpost.dead_letter TO {role}"
                    ),
                );
            problems.push(warn_of(Problem::new(cause, "; ", fix)));
        }
    }
    problems.extend(missing_shards(client, names, &facts).await.map(warn_of));
    let publisher = publisher(&config.http.listen, names, &facts).await;
    let mut object = object(names, Some(&facts), letters, publisher.as_ref());
    if object.delayed.is_empty() {
        object.delayed = query_delayed(client, config).await;
    }
    let is_healthy_standby = object.role == RoleName::Standby
        && has_active_publisher(&facts)
        && is_healthy_standby(&config.http.listen).await;
    let seen = Seen {
        facts: None,
        is_healthy_standby,
        object,
        sizes,
        problems,
    };
    Ok((facts, seen))
}

/// A standby also waits while another program reads the slot, or none does. That is not healthy.
fn has_active_publisher(facts: &SlotFacts) -> bool {
    let reader = facts.holder.as_ref().and_then(|it| it.application.as_ref());
    reader.is_some_and(|name| name.starts_with("walpost:")) || facts.to_publish().is_some()
}

/// Reads the delayed tables, for want of a publisher that reports them.
async fn query_delayed(client: &Client, config: &Config) -> Vec<DelayedStatus> {
    let mut tables = Vec::new();
    for one in config.outbox.iter().filter_map(Delayed::of) {
        match timeout(ASK_TIMEOUT, delayed::backlog(client, &one)).await {
            Ok(Ok(backlog)) => tables.push(DelayedStatus::of(&one, backlog)),
            Ok(Err(error)) => tracing::warn!("cannot read {}: {:#}", one.table, explain(error)),
            Err(_) => {
                tracing::warn!("cannot read {} in time: it may be locked", one.table);
                break;
            }
        }
    }
    tables
}

/// Ends as `run` would: with 4 when the operator must act on slot or publication.
fn check_health(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    if facts.server.in_recovery {
        tracing::warn!(
            "the server is a standby: slot and schema walpost show an earlier state of the primary"
        );
        return Ok(());
    }
    for warning in fit_to_run(facts, names)? {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// The object of `--json`.
#[derive(Serialize)]
struct Object<'a> {
    #[serde(flatten)]
    publisher: &'a StatusObject,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    problems: &'a [Problem],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    consumers: &'a [consumers::Seen],
}

fn print(seen: &Seen, consumers: &[consumers::Seen], options: &cli::Status) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if options.json {
        let object = Object {
            publisher: &seen.object,
            problems: &seen.problems,
            consumers,
        };
        let json = serde_json::to_string(&object)?;
        return writeln!(out, "{}", shown(&complete_in_json(&json)));
    }
    if options.watch && out.is_terminal() {
        // Clear the screen, go to its corner.
        write!(out, "\x1b[2J\x1b[H")?;
    }
    writeln!(out, "{}\n", shown(&complete(&seen.headline())))?;
    writeln!(out, "{}", shown(&complete(&table(seen).trim_fmt())))?;
    if !consumers.is_empty() {
        writeln!(out, "\n{}", shown(&complete(&consumers::text(consumers))))?;
    }
    // A file or a pipe keeps every table: a line between them.
    if options.watch { writeln!(out) } else { Ok(()) }
}

/// Is it well? Everything else is below.
fn headline(o: &StatusObject) -> String {
    let reason = o.reason.as_deref().unwrap_or("for an unknown reason");
    match o.ready {
        Some(true) => {
            let rate = o.events_per_second.unwrap_or_default();
            let age = o.oldest_unpublished_seconds.filter(|age| *age >= 0.001);
            let behind = age.map(|age| format!(", {} behind", duration(age)));
            let parked = o
                .dead_letters
                .as_ref()
                .and_then(DeadLetterCounts::unpublished);
            let parked =
                parked.map(|events| format!(", but {events}: `walpost dead-letters list`"));
            let is_stuck = o.delayed.iter().any(DelayedStatus::is_stuck);
            let stuck = is_stuck.then(|| "; delayed events are held up".to_owned());
            let stall = o.stall.as_ref().map(|stall| format!("; {stall}"));
            let large = o.wal.large_transaction.as_ref();
            let large = large.map(|text| format!("; {text}"));
            let outlook = o.lag.as_ref().and_then(Lag::outlook);
            let outlook = outlook.map(|text| format!("; {text}"));
            let standby = o.lag.as_ref().and_then(|lag| lag.awaited_standby.as_ref());
            let standby = standby
                .map(|slot| format!("; the slot waits for the standby of physical slot {slot}"));
            let waiting: String = [behind, parked, stuck, stall, large, standby, outlook]
                .into_iter()
                .flatten()
                .collect();
            if waiting.is_empty() {
                format!("ready      {rate:.0} events/s, nothing is waiting")
            } else {
                format!("ready      {rate:.0} events/s{waiting}")
            }
        }
        Some(false) => {
            let next = match o.waiting_topics.as_deref().unwrap_or_default() {
                [] => String::new(),
                [WaitingTopic { fix: Some(fix), .. }, ..] => format!("\nfix        {fix}"),
                _ => "; `walpost check` prints the command that helps".into(),
            };
            let rate = o
                .events_per_second
                .filter(|rate| *rate > 0.0 && only_topics_wait(o));
            let others = rate.map(|rate| format!("; other topics flow, at {rate:.0} events/s"));
            format!(
                "NOT READY  {}{}{next}",
                one_line(reason),
                others.unwrap_or_default()
            )
        }
        None => format!("unknown    {reason}"),
    }
}

/// Returns whether the publisher would be ready but for some topics. Its reason names any outage before them.
fn only_topics_wait(o: &StatusObject) -> bool {
    let first = o.waiting_topics.iter().flatten().next();
    let is_named = |(topic, reason): (&WaitingTopic, &String)| {
        reason.starts_with(&format!("topic {}: ", topic.topic))
    };
    first.zip(o.reason.as_ref()).is_some_and(is_named)
}

fn table(seen: &Seen) -> Table {
    let Seen {
        facts,
        object: o,
        sizes,
        ..
    } = seen;
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    let mut row = |name: &str, value: String| {
        table.add_row([name, &value]);
    };
    row("slot", o.slot.clone());
    if let Some(facts) = facts {
        row("  state", slot_state(facts));
        row(
            "  initialised",
            match facts.state.record() {
                // The first line has the advice, which depends on shards and on other databases.
                None => "no".into(),
                Some(_) if facts.state.is_created() => "yes".into(),
                Some(_) => {
                    "not completely: `walpost init` or `walpost recover` has not ended".into()
                }
            },
        );
    }
    row(
        "  held by",
        match &o.holder {
            Some(h) => format!(
                "pid {}, {} at {}, since {}",
                h.pid,
                h.application.as_deref().unwrap_or("an unknown application"),
                h.client
                    .as_deref()
                    .unwrap_or("a local socket or unknown address"),
                or_unknown(h.since)
            ),
            None if facts.is_none() => "unknown".into(),
            None if o.backfill.is_some() => "no process: rows of the table come first".into(),
            None => "no process".into(),
        },
    );
    let is_missing = |facts: &SlotFacts| facts.publication.is_none();
    let missing = match facts.as_ref().is_some_and(is_missing) {
        true => " (missing)",
        false => "",
    };
    row("publication", format!("{}{missing}", o.publication));
    if let Some(server) = &o.server {
        let is_standby = |facts: &SlotFacts| facts.server.in_recovery;
        let standby = match facts.as_ref().is_some_and(is_standby) {
            true => ", standby",
            false => "",
        };
        row(
            "server",
            format!(
                "PostgreSQL {}, system {}, timeline {}{standby}",
                server.version, server.system_identifier, server.timeline
            ),
        );
    }
    if let Some(confirmed) = o.confirmed_lsn {
        let lag = size(o.confirmed_lag_bytes);
        let outlook = o.lag.as_ref().and_then(Lag::outlook);
        let outlook = outlook.map_or_else(String::new, |text| format!("; {text}"));
        row("confirmed", format!("{confirmed}, {lag} behind{outlook}"));
    }
    if let Some(cause) = lag_cause(o) {
        row(cause_label(o.confirmed_lsn.is_some()), cause.into());
    }
    for ignored in o.lag.iter().flat_map(Lag::ignored) {
        row("  standby", ignored);
    }
    for standby in &o.lagging_standbys {
        row("  standby", standby.to_string());
    }
    if let Some(retained) = o.retained_bytes {
        let safe = o.safe_wal_size.map_or_else(String::new, |left| {
            let at_this_rate = o
                .wal
                .seconds_until_limit
                .map_or_else(String::new, |seconds| {
                    format!(", in about {} at this rate", duration(seconds))
                });
            let left = size(Some(left.max(0) as u64));
            format!(", {left} more until it is lost{at_this_rate}")
        });
        row("retained WAL", format!("{}{safe}", ByteSize(retained)));
    }
    if let Some(cause) = &o.wal.cause {
        row(cause_label(o.retained_bytes.is_some()), cause.clone());
    }
    if let Some(left) = o.wal.seconds_until_idle_timeout.map(duration) {
        let text = format!("the slot is lost in about {left}, unless a publisher reads it");
        row("idle timeout", text);
    }
    if let Some(large) = &o.wal.large_transaction {
        row("decoding", format!("{large}; see `walpost check`"));
    }
    row(
        "publisher",
        match o.role {
            RoleName::Publisher if o.holder.is_none() && o.backfill.is_some() => {
                "publishes rows of the table".into()
            }
            RoleName::Publisher => "holds the slot".into(),
            RoleName::Standby => "standby, waits for the slot".into(),
            RoleName::None if facts.is_none() => "runs without a connection to PostgreSQL".into(),
            RoleName::None if o.started_at.is_some() => "runs, but does not read the slot".into(),
            RoleName::None => "no answer at http.listen".into(),
        },
    );
    if o.guarantee == Some(Guarantee::ExactlyOnce) {
        row("guarantee", "exactly-once".into());
    }
    for ReceiptDoubt {
        at,
        since_lsn,
        cause,
    } in &o.receipt_doubts
    {
        let text = format!("{at:.0}: events since {since_lsn} may arrive twice, because {cause}");
        row("  doubt", text);
    }
    if let Some(received) = o.received_lsn {
        row("received", received.to_string());
    }
    if let Some(in_flight) = &o.in_flight {
        row(
            "in flight",
            format!(
                "{}, {}",
                row_count(in_flight.rows),
                size(Some(in_flight.bytes))
            ),
        );
    }
    if let Some(rate) = o.events_per_second {
        row("throughput", format!("{rate:.0} events/s"));
    }
    if let Some(age) = o.oldest_unpublished_seconds.filter(|age| *age > 0.0) {
        row("oldest unpublished", duration(age));
    }
    for topic in o.waiting_topics.iter().flatten() {
        row(
            "waiting topic",
            format!(
                "{}: {}, {} since {:.0}",
                topic.topic,
                topic.reason,
                row_count(topic.rows),
                topic.since
            ),
        );
    }
    for error in &o.schema_errors {
        row("schemas", error.clone());
    }
    for delayed in &o.delayed {
        row("delayed events", delayed.to_string());
    }
    if let Some(letters) = &o.dead_letters {
        row("dead letters", counts(letters));
        if let Some(keys) = o.held_keys.filter(|keys| *keys > 0) {
            let for_ever = match letters.dead {
                0 => "",
                _ => "; a dead letter holds its key until it is replayed or ignored",
            };
            row("  held keys", format!("{keys}{for_ever}"));
        }
    }
    if let Some(sizes) = sizes {
        row(
            "  on disk",
            format!(
                "{}, audit log {}",
                ByteSize(sizes.letters),
                ByteSize(sizes.audit_log)
            ),
        );
    }
    if let Some(error) = &o.last_error {
        let at = o
            .last_error_at
            .map_or(String::new(), |at| format!("{at:.0}: "));
        // Its text may ask for a repair that was done.
        // A record that was not delivered may be one of the topics that wait.
        let is_of_outage = !error.starts_with(NOT_DELIVERED);
        let name = if o.ready == Some(true) || (only_topics_wait(o) && is_of_outage) {
            "last error (over)"
        } else {
            "last error"
        };
        row(name, format!("{at}{error}"));
    }
    if let Some(names) = table.column_mut(0) {
        names.set_padding((0, 2));
    }
    table
}

/// Without PostgreSQL the figure that a cause explains is unknown, and has no row above it.
fn cause_label(follows_figure: bool) -> &'static str {
    if follows_figure {
        "  because of"
    } else {
        "slot held back by"
    }
}

/// Returns what holds the slot back, unless the headline or the retained WAL has the same cause.
fn lag_cause(o: &StatusObject) -> Option<&str> {
    let cause = o.lag.as_ref()?.cause.as_deref()?;
    let mut shown = [&o.reason, &o.wal.cause].into_iter().flatten();
    (!shown.any(|text| cause.contains(text))).then_some(cause)
}

/// Letters by status, without those that there are none of.
fn counts(letters: &DeadLetterCounts) -> String {
    let counts = [
        (letters.pending, "pending"),
        (letters.replaying, "replaying"),
        (letters.held, "held"),
        (letters.dead, "dead"),
        (letters.resolved, "resolved"),
        (letters.ignored, "ignored"),
    ];
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let counts: Vec<_> = counts.map(|(n, name)| format!("{n} {name}")).collect();
    match counts.is_empty() {
        true => "none".into(),
        false => counts.join(", "),
    }
}

fn slot_state(facts: &SlotFacts) -> String {
    let Some(slot) = &facts.slot else {
        return "missing".into();
    };
    let active = if slot.active { "active" } else { "not active" };
    let wal = slot.wal_status.as_deref().unwrap_or("not reserved");
    format!("{active}, WAL {wal}")
}

fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "unknown".into(), |value| value.to_string())
}

fn size(bytes: Option<u64>) -> String {
    or_unknown(bytes.map(ByteSize))
}

#[cfg(test)]
mod tests;
