//! The operator runs the application's publisher, and replays ranges of its outbox. A function's operator also ignores bad events.

use std::path::PathBuf;

use super::{Handler, application::RESTARTING};
use crate::{
    harness::{Dice, Run, Scene, Walpost, sql::Sql, until},
    torture::{consumers::MOVES_WITHIN, history::History, keeper::tail, report},
};

/// True of a dead letter `d` whose event is bad and has a successor. To ignore a key's newest event would excuse a wrong row.
pub const IGNORABLE: &str = "d.status IN ('pending', 'dead') AND d.error_code = '22P02' AND EXISTS (
    SELECT FROM public.outbox bad JOIN public.outbox later ON later.aggregate_id = bad.aggregate_id AND later.seq > bad.seq
    WHERE bad.event_id = d.event_id::uuid AND bad.payload->>'total' LIKE '%EUR')";

/// The last row, and a row up to which all are published. The application has one session, so a transaction has committed
/// before the next one writes.
const EXTENT: &str = "SELECT max(seq), coalesce(max(seq) FILTER (WHERE written_by < (
      SELECT written_by FROM public.outbox JOIN pg_replication_slots ON slot_name = current_database()
      WHERE written_at <= confirmed_flush_lsn ORDER BY seq DESC LIMIT 1)), 0)
    FROM public.outbox";

pub struct Operator<'a> {
    history: &'a History,
    handler: Handler,
    sql: Sql,
    walpost: Walpost,
    publisher: Run,
}

impl<'a> Operator<'a> {
    pub fn start(
        scene: &Scene,
        walpost: Walpost,
        handler: Handler,
        history: &'a History,
    ) -> Operator<'a> {
        Operator {
            history,
            handler,
            sql: Sql::new(scene.server.superuser(&scene.tag)),
            publisher: walpost.start(),
            walpost,
        }
    }

    /// Acts until the run is over. A replay may fail, as the servers do.
    pub fn act(&mut self, mut dice: Dice) {
        while self.history.pass(dice.between(500, 4_000)) && self.is_publisher_running() {
            self.ignore_bad_events();
            // Without a publisher, a replay overtakes the stream.
            let overtakes = dice.between(0, 4) == 0;
            if overtakes {
                self.history.fault("application's publisher", "killed", "");
                self.publisher.kill();
                self.history.pass(1_000);
            }
            if let Some(mut replay) = self.start_replay(overtakes, &mut dice.fork()) {
                while replay.alive() && self.history.pass(100) {}
                let status = replay.ended_within(0);
                if status.is_some_and(|status| status.success()) {
                    self.history.fault("operator", "replayed a range", "");
                }
            }
            if overtakes {
                self.publisher = self.walpost.start();
            }
        }
    }

    /// Lets a function's keys go on. A table must not need this.
    pub fn ignore_bad_events(&self) {
        if self.handler == Handler::Function {
            // The server may be away, or a retry may be faster.
            let _ = self.sql.try_rows(&format!(
                "SELECT walpost.consumer_ignore(id, 'a bad release') FROM walpost.consumer_dead_letter d WHERE {IGNORABLE}"
            ));
        }
    }

    /// Waits until all rows are published.
    pub fn await_publisher(&mut self) {
        let end = self
            .sql
            .value("SELECT pg_current_wal_lsn()")
            .expect("a position");
        let passed = format!(
            "SELECT 1 FROM pg_replication_slots WHERE slot_name = current_database() AND confirmed_flush_lsn >= '{end}'"
        );
        until(
            "the application's events are published",
            MOVES_WITHIN.as_secs(),
            || {
                self.publisher.assert_alive();
                self.sql.value(&passed)
            },
        );
    }

    /// Replays a range, which has to work.
    pub fn replay_in_calm(&self, dice: &mut Dice) {
        let mut replay = self
            .start_replay(false, dice)
            .expect("the application has written events");
        replay.expect_end(0, &[], 60);
    }

    /// Returns a name and the path of each file of the publisher and the replays.
    pub fn logs(&self) -> Vec<(String, PathBuf)> {
        let named =
            |file: PathBuf| Some((format!("application-{}", file.file_name()?.display()), file));
        report::logs(&self.walpost).filter_map(named).collect()
    }

    fn is_publisher_running(&mut self) -> bool {
        let Some(status) = self.publisher.ended_within(0) else {
            return true;
        };
        let text = format!(
            "it ended by itself ({status}) and said:\n{}",
            tail(&self.publisher)
        );
        self.history
            .found("the application's publisher ended", None, text);
        false
    }

    /// Returns `None` if the server is away, or the outbox is empty.
    fn start_replay(&self, reaches_end: bool, dice: &mut Dice) -> Option<Run> {
        let extent = self.sql.try_rows(EXTENT).ok()?.pop()?;
        let last: u64 = extent[0].as_deref()?.parse().ok()?;
        let published = extent[1].as_deref()?;
        let to = if reaches_end {
            last
        } else {
            dice.between(0, last) + 1
        };
        let from = to.saturating_sub(dice.between(10, 400));
        self.history
            .note("operator", &format!("replays rows {from} to {to}"));
        // The promise does not cover a restarted version whose first record lacks a position.
        let covered =
            format!("NOT starts_with(aggregate_id, '{RESTARTING}') OR seq <= {published}");
        Some(self.walpost.spawn(&[
            "replay",
            "--from-seq",
            &from.to_string(),
            "--to-seq",
            &to.to_string(),
            "--where",
            &covered,
        ]))
    }
}
