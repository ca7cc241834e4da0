//! Decides where `find` searches for an undone event that had the id of a later one.
//!
//! A promoted standby gives the numbers of the lost transactions to new rows. The records of those transactions are the last ones
//! from before the promotion, so only that period is read. `audit` also covers the earlier promotions.

use tokio_postgres::Client;

use super::{facts::EventFacts, search::FoundRecord, spelling::uuid_in};
use crate::{
    postgres::slot::horizon::{self, Horizon},
    tools::audit::{gather::address::CLOCK_SKEW_MS, judge::undone::Failovers},
};

/// Whether an undone event had the id of this one.
#[derive(Default)]
pub enum IdReuse {
    #[default]
    NotFound,
    Found(FoundRecord),
    /// Why the search was not finished.
    Unknown(String),
}

/// The period in which the records lie that the last promotion has undone.
pub struct LostPeriod {
    /// The last horizon that the promoted server has of the former timeline.
    horizon: Option<Horizon>,
    from_ms: i64,
    /// `None`: no publisher has run since.
    pub before_ms: Option<i64>,
}

impl LostPeriod {
    /// `None`: the server's history cannot be read, so no record can be called undone.
    pub async fn read(client: &Client, failovers: &Failovers) -> anyhow::Result<Option<Self>> {
        let Ok(history) = &failovers.history else {
            return Ok(None);
        };
        let mut earlier = (1..failovers.current_timeline).rev();
        let Some(end) = earlier.find_map(|timeline| history.end_of(timeline)) else {
            return Ok(None);
        };
        let horizon = horizon::newest(client, end).await?;
        let from_ms = match &horizon {
            Some(it) => horizon::time_before(client, it).await?.as_millisecond(),
            None => 0,
        };
        Ok(Some(LostPeriod {
            horizon,
            from_ms,
            before_ms: failovers.timeline_since_ms,
        }))
    }

    /// Returns whether the event may have been written after the promotion, with an id from a sequence.
    pub fn may_have_id_of(&self, facts: &EventFacts) -> bool {
        let row_and_horizon = facts.tables.row.as_ref().zip(self.horizon.as_ref());
        let is_older = row_and_horizon.is_some_and(|(row, horizon)| row.facts.xid < horizon.xid);
        !is_older && facts.spellings.iter().all(|id| uuid_in(id).is_none())
    }

    /// Returns the earliest timestamp of an undone record of this event's table. A time without a zone can be hours behind.
    pub fn start_ms(&self, facts: &EventFacts) -> i64 {
        let row = facts.tables.row.as_ref();
        let zone_ms = row.map_or(0, |row| row.expected.skew_ms - CLOCK_SKEW_MS);
        (self.from_ms - zone_ms).max(0)
    }
}
