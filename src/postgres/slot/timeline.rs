//! After a promotion: where the server's timeline left the one that the slot was last read on. A slot
//! that stands beyond that place was made or moved on the new server, by somebody else.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Deserialize;
use tokio_postgres::{
    Client,
    types::{Json, Type},
};
use tracing::{debug, warn};

use crate::{
    base::error::Failure,
    core::wal::position::Lsn,
    postgres::{
        client::{conninfo::ConnInfo, error::explain, script::sql_file, server_error::ServerError},
        replication::connect,
        slot::facts::SlotFacts,
    },
};

/// The server's timeline, as SQL. Aurora has no `pg_walfile_name`, so it is read from the control
/// file. A promotion writes the new timeline there as the end of recovery, and the next checkpoint
/// moves it to its own field: read in this order, it is always in one of them.
pub const TIMELINE: &str = sql_file!("parts/timeline");

/// The starts of the server at which its WAL may have gone back without a new timeline.
#[derive(Clone, Debug, Deserialize)]
pub struct ServerStarts {
    pub started_at: Timestamp,
    /// Where the replay of the WAL ended at that start. `None`: it followed a clean shutdown.
    pub replayed_to: Option<Lsn>,
    /// `None` on a standby.
    pub wal_end: Option<Lsn>,
    pub restores: Vec<Restore>,
}

/// A start after which the slot was missing on the same timeline, as `recover` has recorded it.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Restore {
    pub timeline: u32,
    /// The last change of the slot's row that the backup has.
    pub seen_at: Timestamp,
    pub started_at: Timestamp,
    /// The backup's WAL has ended between these two. They are equal if the server has replayed it.
    pub kept_below: Lsn,
    pub lost_from: Lsn,
}

impl ServerStarts {
    pub async fn read(client: &Client, slot: &str) -> anyhow::Result<ServerStarts> {
        let text = sql_file!("slot/read_starts");
        let row = client.query_typed_one(text, &[(&slot, Type::TEXT)]).await;
        let Json(starts) = row.map_err(explain)?.try_get("starts")?;
        Ok(starts)
    }
}

/// When publishers that send header `wal_timeline` began to read the slot, as `walpost.timeline` records it.
#[derive(Clone, Debug, Deserialize)]
pub struct FirstTakeOvers {
    /// The system identifier at the last take-over.
    cluster: Option<String>,
    /// The first take-over on that cluster.
    pub cluster_since: Option<Timestamp>,
    /// The timeline of the last take-over, and the first take-over on it.
    pub taken_on: Option<u32>,
    taken_since: Option<Timestamp>,
}

impl FirstTakeOvers {
    /// Returns `None` if no such publisher has taken the slot over on this cluster.
    pub fn of(facts: &SlotFacts) -> Option<&FirstTakeOvers> {
        let recorded = &facts.state.record()?.take_overs;
        let cluster = recorded.cluster.as_ref()?;
        (*cluster == facts.server.system_identifier).then_some(recorded)
    }

    pub fn on_timeline(&self, timeline: u32) -> Option<Timestamp> {
        self.taken_since.filter(|_| self.taken_on == Some(timeline))
    }
}

/// The last answer: it never changes, and there may be no free connection to ask again.
#[derive(Default)]
pub struct History(Option<(u32, u32, Answer)>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// Where the former timeline ended. `None`: the server's timeline does not descend from it.
    Parted(Option<Lsn>),
    /// Some managed services do not allow the command.
    Refused,
}

impl History {
    /// Completes the facts, where it matters: until a publisher has taken the slot over on the new
    /// timeline. Only a replication connection gives the history.
    pub async fn complete(
        &mut self,
        info: &ConnInfo,
        facts: &mut SlotFacts,
    ) -> Result<(), Failure> {
        let (Some(was), true) = (facts.former_timeline(), facts.slot.is_some()) else {
            return Ok(());
        };
        let now = facts.server.timeline;
        let known = self.0.filter(|(from, to, _)| (*from, *to) == (was, now));
        let answer = match known {
            Some((_, _, answer)) => answer,
            None => ask(info, was, now).await?,
        };
        self.0 = Some((was, now, answer));
        match answer {
            Answer::Parted(parted) => facts.parted = parted,
            Answer::Refused => facts.is_history_refused = true,
        }
        Ok(())
    }

    /// Like [`History::complete`], for a command whose role need not be allowed to replicate.
    pub async fn complete_or_warn(info: &ConnInfo, facts: &mut SlotFacts) {
        if let Err(failure) = History::default().complete(info, facts).await {
            warn!("cannot compare the slot's position with the timelines: {failure}");
        }
    }
}

async fn ask(info: &ConnInfo, was: u32, now: u32) -> Result<Answer, Failure> {
    Ok(match Timelines::read(info, now).await? {
        Some(timelines) => Answer::Parted(timelines.end_of(was)),
        None => Answer::Refused,
    })
}

/// The timelines from which a server's own descends, each with the LSN at which the next one left it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timelines {
    current: u32,
    ends: BTreeMap<u32, Lsn>,
    /// The last timeline that was left at a recovery target, as by a point-in-time restore.
    last_restored: Option<u32>,
}

impl Timelines {
    /// Reads the history of a server that is on timeline `current`. Returns `None` if the server refuses that.
    pub async fn read(info: &ConnInfo, current: u32) -> Result<Option<Timelines>, Failure> {
        // The first timeline has no history file.
        if current == 1 {
            return Ok(Some(Timelines::parse(current, "")));
        }
        let mut connection = connect::connect(info, "walpost:timeline").await?;
        let history = format!("TIMELINE_HISTORY {current}");
        let rows = match connection.simple_query(&history).await {
            Err(Failure::Transient(error)) if error.downcast_ref().is_some_and(is_refusal) => {
                debug!("the server refuses {history}: {error:#}");
                return Ok(None);
            }
            rows => rows?,
        };
        let file = rows.first().and_then(|row| row.get(1)?.as_deref());
        Ok(Some(Timelines::parse(current, file.unwrap_or_default())))
    }

    /// Parses a history file. Each line has a former timeline: its number, where it ended, and why.
    /// <https://www.postgresql.org/docs/current/continuous-archiving.html#BACKUP-TIMELINES>
    pub fn parse(current: u32, file: &str) -> Timelines {
        let entry = |line: &str| -> Option<(u32, Lsn)> {
            let mut words = line.split_whitespace();
            Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?))
        };
        let with_target = file
            .lines()
            .filter(|line| !line.trim_end().ends_with("no recovery target specified"));
        Timelines {
            current,
            last_restored: with_target
                .filter_map(entry)
                .map(|(timeline, _)| timeline)
                .max(),
            ends: file.lines().filter_map(entry).collect(),
        }
    }

    /// Returns where a former timeline ended, or `None` if the current one does not descend from it.
    pub fn end_of(&self, timeline: u32) -> Option<Lsn> {
        self.ends.get(&timeline).copied()
    }

    /// Returns whether the current timeline descends from this one by promotions alone.
    pub fn is_promoted_from(&self, timeline: u32) -> bool {
        self.end_of(timeline).is_some() && self.last_restored < Some(timeline)
    }

    /// Returns whether the current timeline began with a promotion, and not at a recovery target.
    pub fn ends_with_promotion(&self) -> bool {
        let former = self.ends.range(..self.current).next_back();
        former.is_some_and(|(timeline, _)| self.is_promoted_from(*timeline))
    }

    /// Returns where the current timeline began, unless it is the first.
    pub fn last_promotion(&self) -> Option<Lsn> {
        self.ends
            .range(..self.current)
            .next_back()
            .map(|(_, end)| *end)
    }
}

/// Services have their own codes, so each error counts, except a lost connection, a lack of resources and a cancellation.
fn is_refusal(error: &ServerError) -> bool {
    error.severity == "ERROR" && !matches!(error.code.code().get(..2), Some("08" | "53" | "57"))
}

#[tokio::test]
async fn a_history_that_is_known_takes_no_connection() {
    // Nothing listens there.
    let url = crate::os::env::Secret::new("postgres://nobody@127.0.0.1:1/none");
    let (limit, env) = (std::time::Duration::from_secs(1), Default::default());
    let info = ConnInfo::new(Some(&url), None, limit, &env).unwrap();
    let mut facts = crate::postgres::slot::facts::tests::facts();
    facts.server.timeline = 2;
    facts.state = super::facts::tests::state_with(serde_json::json!({"timeline": 1}));
    let parted = Some(Lsn::new(0x300_0148));
    let mut history = History(Some((1, 2, Answer::Parted(parted))));
    history.complete(&info, &mut facts).await.unwrap();
    assert_eq!(facts.parted, parted);
    // Another promotion is another history.
    facts.server.timeline = 3;
    assert!(history.complete(&info, &mut facts).await.is_err());
}

#[test]
fn each_former_timeline_has_its_end() {
    let file = "1\t0/3000148\tno recovery target specified\n\n2\t0/50000A0\tbefore 2026-01-02 03:04:05+00\n";
    let timelines = Timelines::parse(3, file);
    assert_eq!(timelines.last_promotion(), timelines.end_of(2));
    assert_eq!(timelines.end_of(1), Some(Lsn::new(0x300_0148)));
    assert_eq!(timelines.end_of(2), Some(Lsn::new(0x500_00A0)));
    assert_eq!(timelines.end_of(3), None);
}
