//! The warning after a promotion whose copy of the slot may have passed a lost dead letter.
//!
//! The position in `walpost.slot` is written after the dead letters, so the new primary has all of
//! them up to there. Beyond it, a healthy standby and one that the slot had ignored look the same.

use tracing::warn;

use super::slot::SlotKeeper;
use crate::{
    base::command_line::walpost, config::Config, core::wal::position::Lsn,
    postgres::slot::facts::SlotFacts,
};

/// Call it before the take-over, which records the new timeline.
pub async fn warn_if_unverified(slot: &mut SlotKeeper, config: &Config, facts: &SlotFacts) {
    let Some((recorded, stands)) = unverified_range(facts) else {
        return;
    };
    let advice = if config.rabbitmq.is_some() {
        let recover = walpost("recover").option("--since", recorded).inline();
        format!("In that case, {recover} publishes their rows again")
    } else {
        let time = slot.monitor().time_before(recorded).await;
        let has_times = slot.mappings().iter().all(|it| it.time_column().is_some());
        let since = time.filter(|_| has_times);
        let since = since.map(|time| format!("{time:.0}"));
        let audit = walpost("audit").option_if("--since", since).inline();
        format!("{audit} shows whether any is missing")
    };
    let risk = if facts.is_history_refused {
        "the server refuses TIMELINE_HISTORY, so it is unknown whether another program has moved the slot past them"
    } else {
        "a failover that lost transactions may have lost their dead letters"
    };
    warn!(
        "after this promotion, slot {} stands at {stands}, beyond the recorded position {recorded}. That is usual, but \
         the events in between are unverified: {risk}. {advice}",
        slot.names().slot
    );
}

/// Returns the recorded position and the slot's, if a program other than PostgreSQL may have put the slot beyond the record.
fn unverified_range(facts: &SlotFacts) -> Option<(Lsn, Lsn)> {
    facts.former_timeline()?;
    let slot = facts
        .slot
        .as_ref()
        .filter(|it| it.failover != Some(true) || facts.is_history_refused)?;
    let recorded = facts.state.published_to()?;
    let stands = slot.confirmed_flush_lsn?;
    (stands > recorded).then_some((recorded, stands))
}
