//! Delayed events in a mixed run. Each one enters the outbox once and not early, unless it was cancelled.
//! From then on it has the verdict of any row.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use super::{
    history::History,
    keeper::{Keeper, SEES_WITHIN},
    world::{ALL_ROWS, WIDE, WRITTEN_BY},
};
use crate::harness::{Dice, Scene, sql::Sql};

pub const TABLE: &str = "public.outbox_delayed";

/// The application's own record. `due_at` is NULL for a cancelled event.
pub const SCHEDULED: &str =
    "CREATE TABLE public.scheduled (event_id uuid PRIMARY KEY, due_at timestamptz)";

/// Schedules, postpones and cancels events until the run is over.
pub fn schedule(scene: &Scene, history: &History, mut dice: Dice) {
    let sql = Sql::new(scene.server.superuser(&scene.tag));
    // The next one to move, so that the application races with the publishers.
    let next = format!("no = (SELECT no FROM {TABLE} ORDER BY due_at LIMIT 1)");
    let note = "UPDATE scheduled s SET due_at = e.due_at FROM e WHERE s.event_id = e.event_id";
    while history.pass(dice.between(0, 300)) {
        let due = format!("now() + interval '{} ms'", dice.between(0, 4_000));
        let statement = match dice.between(0, 4) {
            0 => format!("WITH e AS (DELETE FROM {TABLE} WHERE {next} RETURNING event_id, NULL::timestamptz AS due_at) {note}"),
            1 => format!("WITH e AS (UPDATE {TABLE} SET due_at = {due} WHERE {next} RETURNING event_id, due_at) {note}"),
            // A move does not lock the writers' keys, so these events have others.
            _ => format!(
                "WITH e AS (INSERT INTO {TABLE} (aggregate_type, aggregate_id, event_type, payload, due_at)
                   SELECT '{WIDE}', 'delayed-' || i % 5, 'T', jsonb_build_object('text', i::text), {due}
                   FROM generate_series(1, {}) i RETURNING event_id, due_at)
                 INSERT INTO scheduled SELECT * FROM e",
                dice.between(1, 12)
            ),
        };
        // The server may be away.
        let _ = sql.try_rows(&statement);
    }
}

/// Waits until all events have moved, and judges the moves.
pub fn finish(keeper: &mut Keeper) {
    let (began, waiting) = (Instant::now(), format!("SELECT 1 FROM {TABLE} LIMIT 1"));
    while keeper.ask(&waiting).is_some() && began.elapsed() < SEES_WITHIN {
        keeper.look();
        sleep(Duration::from_millis(200));
    }
    let moved_at = format!("min(pg_xact_commit_timestamp({WRITTEN_BY}::xid))");
    let wrong = keeper.ask(&format!(
        "SELECT format('event %s, due at %L, has %s rows from %L', event_id, due_at, count(seq), {moved_at})
         FROM scheduled LEFT JOIN {ALL_ROWS} USING (event_id) GROUP BY event_id, due_at
         HAVING count(seq) <> (due_at IS NOT NULL)::int OR {moved_at} < due_at"
    ));
    if let Some(text) = wrong {
        keeper
            .history
            .found("delayed event", None, format!("{text}; {}", keeper.tell()));
    }
    let counts = "SELECT format('%s of %s', count(due_at), count(*)) FROM scheduled HAVING count(due_at) > 0";
    match keeper.ask(counts) {
        Some(counts) => println!("  delayed events: {counts} were not cancelled"),
        None => keeper
            .history
            .found("harness", None, "no event was delayed".into()),
    }
}
