//! The identity of a PostgreSQL server. Both connections of a publisher must reach the same server,
//! and never a former primary.

use anyhow::anyhow;

use crate::{
    base::error::Failure,
    postgres::{replication::session::ReplicationSession, slot::facts::SlotFacts},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerId {
    system_identifier: String,
    timeline: u32,
}

impl ServerId {
    /// Identifies the server of the monitor connection.
    pub fn of(facts: &SlotFacts) -> Self {
        ServerId {
            system_identifier: facts.server.system_identifier.clone(),
            timeline: facts.server.timeline,
        }
    }

    /// Identifies the server of the replication connection.
    pub async fn query(session: &mut ReplicationSession) -> Result<Self, Failure> {
        let (system_identifier, timeline) = session.identify_system().await?;
        Ok(ServerId {
            system_identifier,
            timeline,
        })
    }

    /// Fails if the servers differ. With several hosts, each connection chooses its own.
    pub fn ensure_same(&self, other: &ServerId) -> Result<(), Failure> {
        if self == other {
            return Ok(());
        }
        Err(Failure::Transient(anyhow!(
            "two connections reached different servers: system identifier {}, timeline {}, and system identifier {}, timeline {}",
            self.system_identifier,
            self.timeline,
            other.system_identifier,
            other.timeline
        )))
    }

    /// Fails if this server is on an earlier timeline than `last`. A primary that returns after a
    /// promotion has diverged: its rows are not those that the application relies on.
    pub fn ensure_not_older(&self, last: Option<&ServerId>) -> Result<(), Failure> {
        let Some(newer) = last.filter(|last| {
            last.system_identifier == self.system_identifier && last.timeline > self.timeline
        }) else {
            return Ok(());
        };
        Err(Failure::Transient(anyhow!(
            "the server is on timeline {}, but the slot was last read on timeline {}: this is a former primary. Nothing is read from it; stop it, \
             or connect to the new primary. If the application uses this server, as after a drill, restart walpost",
            self.timeline,
            newer.timeline
        )))
    }
}
