//! `walpost drain`: waits until everything that was committed before is confirmed.
//!
//! The rules are in [`super::slot::plan::drain`], where the simulator runs them too.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::Client;

use super::slot::plan::drain::{is_drained, may_wait};
use crate::{
    base::error::Exit,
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
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The state of the slot when it was drained, or when the time ran out. Its JSON is that of the command.
#[derive(Serialize)]
pub struct Report {
    pub slot: String,
    drained: bool,
    /// The end of the WAL when the command began. It does not wait for later writes.
    pub target_lsn: Lsn,
    confirmed_lsn: Option<Lsn>,
    /// The bytes of WAL between these two LSNs.
    remaining_bytes: u64,
    /// `null` if no publisher answers at `http.listen`.
    in_flight: Option<InFlight>,
    /// The events that are confirmed but not published. `null` until the slot is drained, and without
    /// the right to count them.
    pub open_dead_letters: Option<i64>,
    /// Why the slot is not drained.
    #[serde(skip)]
    pub obstacle: Option<String>,
}

/// Waits for at most `timeout`. Fails if waiting cannot help, or if the slot could not be read even once.
pub async fn drain(config: &Config, env: &Env, timeout: Duration) -> anyhow::Result<Report> {
    let deadline = Instant::now() + timeout;
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    // The last observation lives outside the future, which the deadline can drop in the middle of a poll.
    let mut last = None;
    let waiting = wait_until_drained(&names, &info, &config.http.listen, &mut last);
    let drained = match timeout_at(deadline, waiting).await {
        Ok(ended) => ended.map(|()| true)?,
        Err(_) => false,
    };
    let slot = names.slot;
    let Some((target, observation)) = last else {
        return Err(stop!(
            Exit::Grace,
            "the state of slot {slot} could not be read within {timeout:?}"
        )
        .into());
    };
    Ok(Report {
        slot,
        drained,
        target_lsn: target,
        confirmed_lsn: observation.confirmed(),
        remaining_bytes: observation.remaining_bytes(target),
        in_flight: observation
            .publisher
            .as_ref()
            .and_then(|it| it.in_flight.clone()),
        open_dead_letters: observation.open_dead_letters,
        obstacle: (!drained)
            .then(|| observation.describe_remainder(target) + &observation.describe_cause()),
    })
}

/// Polls the slot until it is drained. It keeps the target and each observation in `last`.
async fn wait_until_drained(
    names: &Names,
    info: &ConnInfo,
    listen: &str,
    last: &mut Option<(Lsn, Observation)>,
) -> anyhow::Result<()> {
    let observer = SlotObserver {
        names,
        listen,
        info,
        client: sql::connect(info, "walpost:drain").await?,
    };
    let target = observer.fix_target().await?;
    loop {
        let mut observation = observer.observe().await?;
        if is_drained(&observation.facts, names, target).is_err() {
            // The slot is read a moment later than the reserve, and a publisher may have raised both in between.
            observation = observer.observe().await?;
        }
        let done = is_drained(&observation.facts, names, target)?;
        if done {
            let count = operator::open_of(&observer.client, &names.slot).await;
            observation.open_dead_letters = count.map_err(explain)?;
        }
        *last = Some((target, observation));
        if done {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

struct SlotObserver<'a> {
    names: &'a Names,
    listen: &'a str,
    info: &'a ConnInfo,
    client: Client,
}

/// The state of the slot and its publisher at one poll.
struct Observation {
    facts: SlotFacts,
    publisher: Option<PublisherPart>,
    /// A publisher is connected. It does not read the slot during a backfill.
    has_session: bool,
    /// The events in open dead letters. They are counted once the slot is drained.
    open_dead_letters: Option<i64>,
}

impl SlotObserver<'_> {
    /// Returns the current end of the WAL, or fails if no publisher runs. The target is fixed once,
    /// because a busy server would never let the slot reach a moving one.
    async fn fix_target(&self) -> anyhow::Result<Lsn> {
        let mut observation = self.observe().await?;
        if observation.facts.former_timeline().is_some() && observation.facts.holder.is_none() {
            History::complete_or_warn(self.info, &mut observation.facts).await;
            unmoved(&observation.facts, self.names)?;
        }
        if observation.is_idle() {
            return Err(stop!(
                Exit::Error,
                "no publisher reads slot {}, which is at {}, {} bytes behind; start `walpost run`, then drain",
                self.names.slot,
                observation.confirmed().unwrap_or(Lsn::ZERO),
                observation.facts.confirmed_lag_bytes().unwrap_or(0)
            )
            .into());
        }
        slot_position::after_all_commits(&self.client, &self.names.slot).await
    }

    async fn observe(&self) -> anyhow::Result<Observation> {
        let facts = query_facts(&self.client, self.names, &self.info.user).await?;
        may_wait(&facts, self.names)?;
        let publisher = publisher(self.listen, self.names, &facts).await;
        Ok(Observation {
            facts,
            publisher,
            has_session: has_publisher(&self.client, &self.names.slot).await?,
            open_dead_letters: None,
        })
    }
}

impl Observation {
    /// Returns whether no publisher reads the slot, and none is about to read it again.
    fn is_idle(&self) -> bool {
        let active = self.facts.slot.as_ref().is_some_and(|slot| slot.active);
        !active && !self.has_session && self.publisher.is_none()
    }

    fn confirmed(&self) -> Option<Lsn> {
        self.facts.slot.as_ref()?.confirmed_flush_lsn
    }

    /// Returns the bytes of WAL that are still to be confirmed.
    fn remaining_bytes(&self, target: Lsn) -> u64 {
        let confirmed = self.confirmed().unwrap_or(Lsn::ZERO);
        target.bytes().saturating_sub(confirmed.bytes())
    }

    /// Describes what still keeps the slot from being drained.
    fn describe_remainder(&self, target: Lsn) -> String {
        match self.remaining_bytes(target) {
            _ if self.facts.to_publish().is_some() => {
                "rows of the table are still to be published".into()
            }
            0 => format!(
                "it has passed {target}, but only a running `walpost run` can tell who confirmed that"
            ),
            bytes => format!("{bytes} bytes of WAL up to {target} are not confirmed"),
        }
    }

    /// Describes what holds the slot back now, for the end of a sentence.
    fn describe_cause(&self) -> String {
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

    fn describe_cause(state: Option<&State>) -> String {
        let mut facts = good();
        facts["standbys"] = json!({"pg2": "0/1"});
        let observation = Observation {
            facts: serde_json::from_value(facts).unwrap(),
            publisher: state.map(|it| PublisherPart::of(&it.lock(), Duration::from_secs(60))),
            has_session: true,
            open_dead_letters: None,
        };
        observation.describe_cause()
    }

    #[test]
    fn an_error_is_quoted_only_while_it_lasts() {
        let state = State::default();
        state.lock().stream = Some(Streaming::begin(std::time::Instant::now()));
        state.set_role(Role::Publisher, Some("too many connections".into()));
        assert!(describe_cause(Some(&state)).ends_with("too many connections"));
        state.set_role(Role::Publisher, None);
        assert_eq!(describe_cause(Some(&state)), ", 0 rows are in flight");
    }

    #[test]
    fn without_the_active_publisher_the_database_shows_the_standby_servers() {
        let standby = State::default();
        standby.set_role(Role::Standby, None);
        for state in [None, Some(&standby)] {
            assert!(
                describe_cause(state).starts_with("; the standby of physical slot pg2 has flushed")
            );
        }
    }
}
