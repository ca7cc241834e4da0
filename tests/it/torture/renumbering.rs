//! Changes the number of shards under load, by the steps of docs/how-to/shards.md.

use super::{
    history::{History, Moment, now},
    keeper::{Keeper, SEES_WITHIN},
    letters, shards,
};
use crate::harness::{Dice, Scene, load::Load, sql::Sql};

/// Faults go on, so a drain can fail, or an old shard get a dead letter just before it stops.
const ATTEMPTS: usize = 20;

/// The most seconds that the change adds to a run.
pub const LONGEST: u64 = 600;

/// The backlog at which [`limit_backlog`] pauses: a slot's lag in bytes, which hold about 6,000 events, or held events.
const MOST_LAG: u64 = 16 << 20;
const MOST_HELD: u64 = 1_000;

const HANDED_OVER: &str = "SELECT 1 FROM walpost.audit_log WHERE verb = 'hand-over'";

/// Returns a moment at which the new shards had taken over. `None`: a finding has ended the run before.
pub fn change(old: &mut [Keeper], new: &mut [Keeper], dice: &mut Dice) -> Option<Moment> {
    let history = old[0].history;
    if history.is_over() {
        return None;
    }
    history.fault(
        "operator",
        &format!("went from {} shards to {}", old.len(), new.len()),
        "",
    );
    for keeper in &mut *new {
        keeper.command(&["init"], *dice.pick(&[0, 0, 1]), dice);
    }
    history.set_renumbering(true);
    new.iter_mut().for_each(Keeper::start_all);
    if !(0..ATTEMPTS).any(|_| !history.is_over() && hand_over(old, dice)) {
        history.found("no hand-over", None, new[0].tell());
        new.iter_mut().for_each(|keeper| keeper.end_all(false));
        old.iter_mut().for_each(Keeper::start_all);
        return None;
    }
    let handed_over = now();
    for keeper in new {
        keeper.command(&["drain"], 0, dice);
    }
    for keeper in old {
        // Without its comment the publication stays, and the observer goes on reading it.
        keeper.ask(&format!("COMMENT ON PUBLICATION {} IS NULL", keeper.slot));
        keeper.free_slot();
        keeper.command(&["uninstall", "--yes"], 0, dice);
    }
    history.set_renumbering(false);
    Some(handed_over)
}

/// Pauses the bulk transactions whenever the publishers have a backlog, until the run is over.
///
/// The change waits until the old shards have caught up and released their held events, and the load runs meanwhile. RabbitMQ
/// confirms one message of a key at a time, which is about ten a second on a busy machine. The full load outruns that, so the
/// change would never end. The other transactions go on, so a slot that moves only while nothing is written is still found.
pub fn limit_backlog(scene: &Scene, load: &Load, history: &History) {
    let sql = Sql::new(scene.server.superuser(&scene.tag));
    while history.pass(500) {
        // During the change, the slots that nobody reads wait for their turn or their removal.
        let is_renumbering = history.is_renumbering();
        let backlog = format!(
            "SELECT 1 FROM pg_replication_slots
             WHERE {} AND (active OR NOT {is_renumbering}) AND pg_current_wal_lsn() - confirmed_flush_lsn > {MOST_LAG}
             UNION ALL SELECT 1 FROM walpost.dead_letter WHERE status = 'held' HAVING count(*) > {MOST_HELD}",
            shards::is_published(scene)
        );
        if let Ok(found) = sql.try_rows(&backlog) {
            load.pause_bulk(!found.is_empty());
        }
    }
}

/// Does steps 3 and 4. Returns whether the new shards have taken over.
fn hand_over(old: &mut [Keeper], dice: &mut Dice) -> bool {
    let (scene, history) = (old[0].scene, old[0].history);
    old.iter_mut().for_each(Keeper::start_all);
    old[0].wait(SEES_WITHIN, |_| history.is_calm());
    for keeper in &mut *old {
        let mut drain = keeper.publishers[0].walpost.spawn(&["drain"]);
        let calm_since = history.is_calm().then(now);
        // The new shards take over early if the old ones lose their connections.
        keeper.wait(SEES_WITHIN, |keeper| {
            !drain.alive() || keeper.ask(HANDED_OVER).is_some()
        });
        if let Some(since) = calm_since {
            history.record_calm(since);
        }
        if drain.alive() && keeper.ask(HANDED_OVER).is_none() {
            return false;
        }
    }
    if old[0].kinds.poison {
        letters::close(scene, &mut old[0], history);
    }
    for keeper in &mut *old {
        keeper.end_all(*dice.pick(&[true, false]));
    }
    let slots: Vec<_> = old.iter().map(|keeper| keeper.slot.as_str()).collect();
    let decided = format!(
        "{HANDED_OVER} UNION SELECT 1 FROM walpost.dead_letter WHERE slot IN ('{}') AND {}",
        slots.join("', '"),
        letters::OPEN
    );
    old[0].wait(SEES_WITHIN, |keeper| keeper.ask(&decided).is_some());
    if old[0].ask(&decided).is_none() {
        // Nothing explains the wait, so no further attempt may hide it.
        history.end();
    }
    old[0].ask(HANDED_OVER).is_some()
}
