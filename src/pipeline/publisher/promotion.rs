//! What a publisher says after a promotion: whether the failover has undone events that it has sent, and
//! whether the copy of the slot may have passed a lost dead letter.

use std::sync::Arc;

use tracing::{debug, error, warn};

use super::slot::SlotKeeper;
use crate::{
    base::command_line::walpost,
    config::Config,
    core::wal::position::Lsn,
    observe::metrics::Metrics,
    postgres::slot::{
        facts::SlotFacts,
        timeline::{FirstTakeOvers, Timelines},
    },
};

/// Remembers the newest event that this process has sent. The database cannot record it, because a
/// failover that loses the event loses that record too.
pub struct SentEvents {
    config: Arc<Config>,
    metrics: Arc<Metrics>,
    newest: Option<SentEvent>,
}

struct SentEvent {
    /// The system identifier and timeline of the server that it was read from.
    server: (String, u32),
    commit: Lsn,
}

impl SentEvents {
    pub fn new(config: Arc<Config>, metrics: Arc<Metrics>) -> Self {
        SentEvents {
            config,
            metrics,
            newest: None,
        }
    }

    /// Notes the newest event of a stream. A stream may end while it still repeats the one before it.
    pub fn add(&mut self, server: (String, u32), commit: Lsn) {
        let earlier = self.newest.take().filter(|it| it.server == server);
        let commit = earlier.map_or(commit, |it| it.commit.max(commit));
        self.newest = Some(SentEvent { server, commit });
    }

    /// Logs and counts a promotion, if the last check has found one, and the promoted server lacks the newest event.
    pub async fn report_if_undone(&mut self, slot: &SlotKeeper) {
        let (Some(sent), Some(facts)) = (&self.newest, slot.last_facts()) else {
            return;
        };
        let (cluster, timeline) = &sent.server;
        let server = &facts.server;
        if *cluster != server.system_identifier
            || *timeline >= server.timeline
            || server.in_recovery
        {
            return;
        }
        let history = match Timelines::read(slot.info(), server.timeline).await {
            Ok(history) => history,
            // The next attempt asks again.
            Err(failure) => return debug!("cannot read the server's history: {failure:#}"),
        };
        let end = history.and_then(|it| it.end_of(*timeline));
        if let Some(end) = end.filter(|end| *end <= sent.commit) {
            self.metrics.add_lossy_failover();
            error!(
                "a failover has undone published events: timeline {timeline} ended at {end}, and this publisher had sent \
                 events up to {}. The broker has events that the database lacks: {}",
                sent.commit,
                how_to_find_undone(slot, &self.config)
            );
        }
        self.newest = None;
    }
}

/// Advises an audit at the first take-over after a promotion. Another process may have sent undone
/// events, so even a publisher whose own events have survived cannot exclude them.
pub fn advise_audit(slot: &SlotKeeper, config: &Config, facts: &SlotFacts) {
    // `recover` has recorded the new timeline already, but not as that of a take-over.
    let taken_on = FirstTakeOvers::of(facts).and_then(|it| it.taken_on);
    let former = taken_on.or(facts.former_timeline());
    if former.is_some_and(|former| former < facts.server.timeline) {
        warn!(
            "the server was promoted to timeline {}. If it lagged behind the former primary, {}",
            facts.server.timeline,
            how_to_find_undone(slot, config)
        );
    }
}

/// Returns the end of a sentence.
fn how_to_find_undone(slot: &SlotKeeper, config: &Config) -> String {
    let has_positions = slot.mappings().iter().any(|it| it.includes_position());
    if config.rabbitmq.is_none() && has_positions {
        format!("{} names the keys to repair", walpost("audit").inline())
    } else {
        "compare the consumers' data with the database".into()
    }
}

/// Warns if the slot may have passed a lost dead letter. Call it before the take-over, which records the new timeline.
///
/// The position in `walpost.slot` is written after the dead letters, so the new primary has all of
/// them up to there. Beyond it, a healthy standby and one that the slot had ignored look the same.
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
