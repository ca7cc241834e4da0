//! After a promotion: where the server's timeline left the one that the slot was last read on. A slot
//! that stands beyond that place was made or moved on the new server, by somebody else.

use tracing::{debug, warn};

use crate::{
    base::error::Failure,
    core::wal::position::Lsn,
    postgres::{
        client::{conninfo::ConnInfo, server_error::ServerError},
        replication::connect,
        slot::facts::SlotFacts,
    },
};

/// The server's timeline, as SQL. Aurora has no `pg_walfile_name`, so it is read from the control
/// file. A promotion writes the new timeline there as the end of recovery, and the next checkpoint
/// moves it to its own field: read in this order, it is always in one of them.
pub const TIMELINE: &str = "greatest((pg_catalog.pg_control_recovery()).min_recovery_end_timeline, \
    (pg_catalog.pg_control_checkpoint()).timeline_id)";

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
    let mut connection = connect::connect(info, "walpost:timeline").await?;
    let history = format!("TIMELINE_HISTORY {now}");
    let rows = match connection.simple_query(&history).await {
        Err(Failure::Transient(error)) if error.downcast_ref().is_some_and(is_refusal) => {
            debug!("the server refuses {history}: {error:#}");
            return Ok(Answer::Refused);
        }
        rows => rows?,
    };
    let file = rows.first().and_then(|row| row.get(1)?.as_deref());
    Ok(Answer::Parted(file.and_then(|file| end_of(was, file))))
}

/// Services have their own codes, so each error counts, except a lost connection, a lack of resources and a cancellation.
fn is_refusal(error: &ServerError) -> bool {
    error.severity == "ERROR" && !matches!(error.code.code().get(..2), Some("08" | "53" | "57"))
}

/// Each line of such a file is of a former timeline: its number, where it ended, and why.
/// <https://www.postgresql.org/docs/current/continuous-archiving.html#BACKUP-TIMELINES>
fn end_of(timeline: u32, file: &str) -> Option<Lsn> {
    file.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let is_it = words.next()?.parse() == Ok(timeline);
        words.next().filter(|_| is_it)?.parse().ok()
    })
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
    assert_eq!(end_of(1, file), Some(Lsn::new(0x300_0148)));
    assert_eq!(end_of(2, file), Some(Lsn::new(0x500_00A0)));
    assert_eq!(end_of(3, file), None);
}
