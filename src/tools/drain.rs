//! `walpost drain`: waits until everything that was committed before is confirmed.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::Client;

use super::output::Out;
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    core::wal::position::Lsn,
    dead_letters::operator,
    observe::{
        lag::{Lag, LaggingStandby},
        remote::publisher,
        status::{InFlight, PublisherPart, RoleName},
    },
    os::env::Env,
    postgres::{
        admin::{activity::has_publisher, slot_position},
        client::{conninfo::ConnInfo, error::explain, sql},
        slot::{
            facts::{Names, SlotFacts},
            health::unmoved,
            query::query_facts,
            timeline::History,
        },
    },
    stop,
    tools::slot::plan::drain::{is_drained, may_wait},
};

const POLL_EVERY: Duration = Duration::from_millis(200);

/// What `--json` prints, when it is done and when the time is over.
#[derive(Serialize)]
struct Drained<'a> {
    slot: &'a str,
    drained: bool,
    /// The end of the WAL when the command began; later writes are not waited for.
    target_lsn: Lsn,
    confirmed_lsn: Option<Lsn>,
    /// Bytes of WAL between the two.
    remaining_bytes: u64,
    /// `null` when no publisher answers at `http.listen`.
    in_flight: Option<InFlight>,
    /// Events that are confirmed but not published; `null` before all is confirmed, and without the
    /// right to look.
    open_dead_letters: Option<i64>,
}

pub async fn drain(config: &Config, env: &Env, options: &cli::Drain) -> anyhow::Result<Exit> {
    let deadline = Instant::now() + options.timeout;
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    // What was seen last, also when the time ends in the middle of a look.
    let mut seen = None;
    let waiting = wait(&names, &info, &config.http.listen, &mut seen);
    let drained = match timeout_at(deadline, waiting).await {
        Ok(ended) => ended.map(|()| true)?,
        Err(_) => false,
    };
    let Some((target, seen)) = seen else {
        let slot = &names.slot;
        let within = options.timeout;
        return Err(stop!(
            Exit::Grace,
            "the state of slot {slot} could not be read within {within:?}"
        )
        .into());
    };
    let out = Out::new(options.json);
    out.object(&Drained {
        slot: &names.slot,
        drained,
        target_lsn: target,
        confirmed_lsn: seen.confirmed(),
        remaining_bytes: seen.left(target),
        in_flight: seen.publisher.as_ref().and_then(|p| p.in_flight.clone()),
        open_dead_letters: seen.letters,
    })?;
    if !drained {
        let missing = match seen.left(target) {
            _ if seen.facts.to_publish().is_some() => {
                "rows of the table are still to be published".into()
            }
            0 => format!(
                "it has passed {target}, but only a running `walpost run` can tell who confirmed that"
            ),
            bytes => format!("{bytes} bytes of WAL up to {target} are not confirmed"),
        };
        return Err(stop!(
            Exit::Grace,
            "slot {} is not drained after {:?}: {missing}{}. `walpost status` shows the progress",
            names.slot,
            options.timeout,
            seen.trouble()
        )
        .into());
    }
    out.print_line(&format!(
        "slot {} is drained: everything committed up to {target} is confirmed",
        names.slot
    ))?;
    if let Some(count @ 1..) = seen.letters {
        let are = if count == 1 {
            "is a dead letter"
        } else {
            "are dead letters"
        };
        out.print_line(&format!(
            "{count} of its events {are} and not published: see `walpost dead-letters list`. Dead letters stay in walpost.dead_letter, \
             also after `walpost uninstall`, an upgrade and `walpost init`"
        ))?;
    }
    Ok(Exit::Done)
}

/// Ends when nothing is left.
async fn wait(
    names: &Names,
    info: &ConnInfo,
    listen: &str,
    last: &mut Option<(Lsn, Seen)>,
) -> anyhow::Result<()> {
    let drain = Drain {
        names,
        listen,
        info,
        client: sql::connect(info, "walpost:drain").await?,
    };
    let target = drain.begin().await?;
    loop {
        let mut seen = drain.observe().await?;
        if is_drained(&seen.facts, names, target).is_err() {
            // The slot is read a moment later than the reserve, and a publisher may have raised both in between.
            seen = drain.observe().await?;
        }
        let done = is_drained(&seen.facts, names, target)?;
        if done {
            let letters = operator::open_of(&drain.client, &names.slot).await;
            seen.letters = letters.map_err(explain)?;
        }
        *last = Some((target, seen));
        if done {
            return Ok(());
        }
        sleep(POLL_EVERY).await;
    }
}

struct Drain<'a> {
    names: &'a Names,
    listen: &'a str,
    info: &'a ConnInfo,
    client: Client,
}

/// One look at the slot and its publisher.
struct Seen {
    facts: SlotFacts,
    publisher: Option<PublisherPart>,
    /// A publisher is connected. It does not read the slot while it publishes rows of the table.
    has_session: bool,
    /// Events in open dead letters, counted once nothing else is left.
    letters: Option<i64>,
}

impl Drain<'_> {
    /// Where the WAL ends now. Taken once: on a server where anything at all goes on, a target that
    /// moves along would never be reached.
    async fn begin(&self) -> anyhow::Result<Lsn> {
        let mut seen = self.observe().await?;
        if seen.facts.former_timeline().is_some() && seen.facts.holder.is_none() {
            History::complete_or_warn(self.info, &mut seen.facts).await;
            unmoved(&seen.facts, self.names)?;
        }
        if seen.is_idle() {
            return Err(stop!(
                Exit::Error,
                "no publisher reads slot {}, which is at {}, {} bytes behind; start `walpost run`, then drain",
                self.names.slot,
                seen.confirmed().unwrap_or(Lsn::ZERO),
                seen.facts.confirmed_lag_bytes().unwrap_or(0)
            )
            .into());
        }
        slot_position::after_all_commits(&self.client, &self.names.slot).await
    }

    async fn observe(&self) -> anyhow::Result<Seen> {
        let facts = query_facts(&self.client, self.names, &self.info.user).await?;
        may_wait(&facts, self.names)?;
        let publisher = publisher(self.listen, self.names, &facts).await;
        Ok(Seen {
            facts,
            publisher,
            has_session: has_publisher(&self.client, &self.names.slot).await?,
            letters: None,
        })
    }
}

impl Seen {
    /// No publisher reads the slot, and none is about to read it again.
    fn is_idle(&self) -> bool {
        let active = self.facts.slot.as_ref().is_some_and(|slot| slot.active);
        !active && !self.has_session && self.publisher.is_none()
    }

    fn confirmed(&self) -> Option<Lsn> {
        self.facts.slot.as_ref()?.confirmed_flush_lsn
    }

    /// Bytes of WAL that are still to be confirmed.
    fn left(&self, target: Lsn) -> u64 {
        let confirmed = self.confirmed().unwrap_or(Lsn::ZERO);
        target.bytes().saturating_sub(confirmed.bytes())
    }

    /// Describes what holds the slot back now, for the end of a sentence.
    fn trouble(&self) -> String {
        if self.is_idle() {
            return ", and no publisher reads the slot".into();
        }
        let publisher = self.publisher.as_ref();
        let in_flight = publisher.and_then(|it| it.in_flight.as_ref());
        let mut clauses = vec![match in_flight.map(|it| it.rows) {
            None => String::new(),
            Some(1) => ", 1 row is in flight".into(),
            Some(rows) => format!(", {rows} rows are in flight"),
        }];
        let lag = publisher.and_then(|it| it.lag.as_ref());
        let cause = lag.and_then(|lag| lag.cause.as_ref());
        let active = publisher.filter(|it| it.role != RoleName::Standby);
        let cause = cause.or_else(|| active?.not_ready.as_ref());
        clauses.extend(cause.map(|cause| format!("the publisher reports: {cause}")));
        clauses.extend(lag.into_iter().flat_map(Lag::ignored));
        if !publisher.is_some_and(PublisherPart::reports_standbys) {
            let standbys = LaggingStandby::all(&self.facts);
            clauses.extend(standbys.iter().map(ToString::to_string));
        }
        clauses.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        observe::snapshot::{Role, State, Streaming},
        postgres::slot::facts::tests::good,
    };

    fn trouble(state: Option<&State>) -> String {
        let mut facts = good();
        facts["standbys"] = json!({"pg2": "0/1"});
        let seen = Seen {
            facts: serde_json::from_value(facts).unwrap(),
            publisher: state.map(|it| PublisherPart::of(&it.lock(), Duration::from_secs(60))),
            has_session: true,
            letters: None,
        };
        seen.trouble()
    }

    #[test]
    fn an_error_is_quoted_only_while_it_lasts() {
        let state = State::default();
        state.lock().stream = Some(Streaming::begin(std::time::Instant::now()));
        state.set_role(Role::Publisher, Some("too many connections".into()));
        assert!(trouble(Some(&state)).ends_with("too many connections"));
        state.set_role(Role::Publisher, None);
        assert_eq!(trouble(Some(&state)), ", 0 rows are in flight");
    }

    #[test]
    fn without_the_active_publisher_the_database_shows_the_standby_servers() {
        let standby = State::default();
        standby.set_role(Role::Standby, None);
        for state in [None, Some(&standby)] {
            assert!(trouble(state).starts_with("; the standby of physical slot pg2 has flushed"));
        }
    }
}
