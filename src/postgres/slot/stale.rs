//! A *stale* slot is one that predates the last recovery. A former primary keeps its slot as a standby, and offers it again at
//! its next promotion. Before PostgreSQL 16, that slot looks healthy even if VACUUM has removed catalogue rows that it needs.
//!
//! A slot's `restart_lsn` only rises. So a slot is stale if that is below the one that the recorded slot had when it became
//! ready. The confirmed LSN cannot show it, because a hand-over of shards also records a start beyond that.
//!
//! | the slot | is |
//! |---|---|
//! | It is stale, `auto_recover` is set, and no publisher has taken it over since the promotion | [`Abandoned::Unread`] |
//! | The server has failed to decode WAL that it replayed as a standby | [`Abandoned::Undecodable`] |
//! | Any other | Read as usual |
//!
//! The second row needs no recovery in between. Without `auto_recover`, two servers can each keep a slot and take turns.

use super::facts::{Names, SlotFacts};
use crate::postgres::client::{conninfo::ConnInfo, error::explain, script::script, sql};

/// Why no publisher reads a slot that a promoted server has kept. It still has its WAL, and may have the only copy of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abandoned {
    Unread,
    Undecodable,
}

impl Abandoned {
    /// Applies the table at the top of this file.
    pub fn of(facts: &SlotFacts, names: &Names) -> Option<Abandoned> {
        let confirmed = facts.confirmed()?;
        if names.auto_recover && is_back_by_promotion(facts) {
            Some(Abandoned::Unread)
        } else if Some(confirmed) <= facts.state.positions().undecodable_after {
            Some(Abandoned::Undecodable)
        } else {
            None
        }
    }

    pub fn describe(self, slot: &str) -> String {
        match self {
            Abandoned::Unread => format!(
                "slot {slot} predates the last recovery: this server has kept it from its earlier time as the primary"
            ),
            Abandoned::Undecodable => format!(
                "slot {slot} cannot be decoded: while this server was a standby, it removed catalogue rows that the slot needs"
            ),
        }
    }
}

/// Returns whether a promoted server has a stale slot, which no publisher has taken over yet.
pub fn is_back_by_promotion(facts: &SlotFacts) -> bool {
    let restart = facts.slot.as_ref().and_then(|slot| slot.restart_lsn);
    let first = facts.state.positions().first_restart_lsn;
    facts.former_timeline().is_some() && restart.is_some() && restart < first
}

/// Returns whether the slot was taken over after a promotion, and has yet to pass the WAL from before that.
pub fn is_catching_up(facts: &SlotFacts) -> bool {
    let confirmed = facts.confirmed();
    confirmed.is_some() && confirmed < facts.state.positions().stale_until
}

/// Records on a connection of its own that the server has failed to decode a slot that [`is_catching_up`].
pub async fn record_undecodable(info: &ConnInfo, slot: &str) -> anyhow::Result<()> {
    let client = sql::connect(info, "walpost:halt").await?;
    let record = script!("slot/record_undecodable", slot = slot);
    record.run(&client).await.map(drop).map_err(explain)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::postgres::slot::facts::tests::{good, names};

    /// Judges a promoted server whose slot restarts at 0/100 and has confirmed 0/200.
    fn abandoned(record: &Value, auto_recover: bool) -> Option<Abandoned> {
        let mut facts = good();
        facts["server"]["timeline"] = json!(3);
        facts["slot"]["restart_lsn"] = json!("0/100");
        facts["slot"]["confirmed_flush_lsn"] = json!("0/200");
        facts["record"]["timeline"] = json!(2);
        facts["record"]["consistent_point"] = json!("0/900");
        for (column, value) in record.as_object().unwrap() {
            facts["record"][column] = value.clone();
        }
        let names = Names {
            auto_recover,
            ..names()
        };
        Abandoned::of(&serde_json::from_value(facts).unwrap(), &names)
    }

    #[test]
    fn only_auto_recover_gives_up_a_stale_slot_unread() {
        let stale = json!({"first_restart_lsn": "0/101"});
        assert_eq!(abandoned(&stale, true), Some(Abandoned::Unread));
        assert_eq!(abandoned(&stale, false), None);
        let taken_over = json!({"first_restart_lsn": "0/101", "timeline": 3});
        let after_hand_over = json!({"first_restart_lsn": "0/100"});
        for record in [taken_over, after_hand_over, json!({})] {
            assert_eq!(abandoned(&record, true), None, "{record}");
        }
    }

    #[test]
    fn a_failure_counts_until_the_slot_has_passed_it() {
        let failed_after = |lsn| abandoned(&json!({"undecodable_after": lsn}), false);
        assert_eq!(failed_after("0/200"), Some(Abandoned::Undecodable));
        assert_eq!(failed_after("0/1FF"), None);
    }
}
