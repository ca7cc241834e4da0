//! The operator: what a publisher that stopped asks for is done, by the command that it names.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use super::keeper::{Keeper, SEES_WITHIN, tail};
use crate::harness::Dice;

/// One attempt of a command takes no longer, in seconds.
const COMMAND_ENDS_WITHIN: u64 = 600;

/// So often a command may fail, and an attempt of it may take so many seconds, before the faults
/// pause for it.
pub(super) const PATIENCE: (usize, u64) = (2, 15);

/// An act on the server succeeds within this, whatever happens to the server.
const DONE_WITHIN: Duration = Duration::from_secs(120);

impl Keeper<'_> {
    /// Does it, through all trouble of the server, until `is_done` has a row.
    pub(super) fn surely(&self, act: &str, is_done: &str) {
        let began = Instant::now();
        loop {
            match self.sql.try_rows(is_done) {
                Ok(rows) if !rows.is_empty() => return,
                _ => {}
            }
            if began.elapsed() > DONE_WITHIN {
                let text = format!("not done within {DONE_WITHIN:?}: {act}");
                return self.history.found("harness", None, text);
            }
            if self.sql.try_rows(act).is_err() {
                // Perhaps in the middle of a transaction.
                let _ = self.sql.try_rows("ROLLBACK");
                sleep(Duration::from_millis(100));
            }
            sleep(Duration::from_millis(20));
        }
    }

    /// The only cell of the only row, through all trouble.
    pub(super) fn ask(&self, query: &str) -> Option<String> {
        let began = Instant::now();
        loop {
            match self.sql.try_rows(query) {
                Ok(rows) => return rows.into_iter().next()?.into_iter().next()?,
                Err(error) if began.elapsed() > DONE_WITHIN => {
                    let text = format!("{query}: {error}");
                    self.history.found("harness", None, text);
                    return None;
                }
                Err(_) => sleep(Duration::from_millis(100)),
            }
        }
    }

    /// Each publisher stops with exit code 4 and says these words, whether it ran or is started
    /// now. With `auto_recover` it pauses instead. `false`: one didn't.
    pub(super) fn all_refuse(&mut self, words: &[&str]) -> bool {
        (0..self.publishers.len()).all(|n| {
            if self.kinds.auto_recover {
                self.pauses(n, words)
            } else {
                self.refuses(n, words)
            }
        })
    }

    fn refuses(&mut self, n: usize, words: &[&str]) -> bool {
        let began = Instant::now();
        let (mut last, mut code) = (String::new(), None);
        // One that ran may have stopped for what was wrong before.
        while began.elapsed() < SEES_WITHIN {
            if self.publishers[n].run.is_none() {
                self.start(n);
            }
            let Some(run) = &mut self.publishers[n].run else {
                return false;
            };
            let left = SEES_WITHIN.saturating_sub(began.elapsed());
            let Some(status) = run.ended_within(left.as_secs() + 1) else {
                last = format!("it runs and said:\n{}", tail(run));
                continue;
            };
            (last, code) = (tail(run), status.code());
            let log = run.log();
            self.publishers[n].run = None;
            self.note(n, &format!("ended with {code:?}"));
            let is_said = words.iter().all(|word| last.contains(word));
            match code {
                Some(4) if is_said => return true,
                Some(4) => {}
                _ if self.is_excused(code, &log) => {}
                _ => break,
            }
        }
        let text = format!(
            "{} has to stop with exit code 4 and say {words:?}; code {code:?}, {last}",
            self.publishers[n].name
        );
        self.history.found("not refused", None, text);
        false
    }

    /// The server may not have noticed yet that the slot's reader is gone.
    pub(super) fn free_slot(&self) {
        let slot = format!(
            "FROM pg_replication_slots WHERE slot_name = '{}' AND active",
            self.slot
        );
        self.surely(
            &format!("SELECT pg_terminate_backend(active_pid) {slot}"),
            &format!("SELECT 1 WHERE NOT EXISTS (SELECT {slot})"),
        );
    }

    /// `walpost recover`, killed now and then, until it is done.
    pub(super) fn recover(&mut self, dice: &mut Dice) {
        self.history.distrust_slot(true);
        self.free_slot();
        if *dice.pick(&[true, false, false]) {
            self.command(&["recover", "--dry-run"], 0, dice);
        }
        let kills = *dice.pick(&[0, 0, 1, 2]);
        self.command(&["recover"], kills, dice);
        self.history.distrust_slot(false);
    }

    /// Commands that no publisher has asked for.
    pub(super) fn operate(&mut self, dice: &mut Dice) {
        match dice.between(0, 4) {
            // Publishing the whole table can take most of a run, so it has to be asked for.
            _ if !self.kinds.commands => {}
            // With few rows in flight, the whole table of a long run takes longer than the last drain may.
            _ if !self.is_roomy => {}
            0 if self.kinds.slot_loss => self.reinstall(dice),
            1 => {
                self.history.fault("operator", "all rows again", "");
                self.command(&["init", "--include-existing", "--detach"], 0, dice);
                // The slot stands still meanwhile, before records that were sent: the verdict could not judge a clean stop.
                let unread = "SELECT 1 FROM walpost.backfill WHERE read_to IS NULL";
                self.wait(DONE_WITHIN, |keeper| keeper.ask(unread).is_none());
            }
            _ => {}
        }
        for _ in 0..dice.between(2, 7) {
            if !self.history.is_over() {
                self.try_command(dice);
            }
        }
    }

    /// A command that breaks no promise, whatever the moment: at most it is refused.
    fn try_command(&mut self, dice: &mut Dice) {
        let last = self.ask("SELECT coalesce(max(seq), 0) FROM public.outbox");
        let last: u64 = last.and_then(|text| text.parse().ok()).unwrap_or_default();
        let [from, to] = [last.saturating_sub(dice.between(1, 400)), last].map(|n| n.to_string());
        let transaction = self
            .ask("SELECT confirmed_flush_lsn FROM pg_replication_slots ORDER BY 1 DESC LIMIT 1");
        let transaction = transaction.unwrap_or_else(|| "0/1".into());
        let replay = [
            "replay",
            "--table",
            *dice.pick(self.kinds.layout.tables()),
            "--from-seq",
            &from,
            "--to-seq",
            &to,
        ];
        // Most letters are held, and `resend` refuses those.
        let letter =
            self.ask("SELECT max(id) FROM walpost.dead_letter WHERE status IN ('pending', 'dead')");
        let letter = letter.unwrap_or_else(|| "1".into());
        let event = self.ask(&format!(
            "SELECT event_id FROM public.outbox WHERE seq >= {from} ORDER BY seq LIMIT 1"
        ));
        let event = event.unwrap_or_else(|| "none".into());
        let all: [&[&str]; 18] = [
            &replay,
            &replay,
            &["recover"],
            &["recover", "--dry-run"],
            &["init"],
            &["check"],
            &["status", "--json"],
            &["preview", "--limit", "9"],
            &["drain", "--timeout", "3s"],
            &[
                "skip",
                "--transaction",
                &transaction,
                "--reason",
                "at random",
            ],
            &["dead-letters", "replay", "--all", "--limit", "3"],
            &["dead-letters", "ignore", &letter, "--reason", "at random"],
            &["dead-letters", "resend", &letter],
            &["dead-letters", "resend", "--event-id", &event],
            &["cleanup", "--for", "3s"],
            &["cleanup", "--dry-run"],
            &["resume"],
            // Without --yes it must drop nothing.
            &["uninstall", "--json"],
        ];
        let arguments = *dice.pick(&all);
        self.history.fault("operator", arguments[0], "");
        let mut run = dice.pick(&self.publishers).walpost.spawn(arguments);
        let ended = run.ended_within(PATIENCE.1);
        let said = format!("{}{}", run.out(), tail(&run));
        let code = ended.map(|status| status.code());
        self.history
            .note("operator", &format!("{arguments:?} ended with {code:?}"));
        // It may wait for a server that is away: then somebody gives it up.
        if code.is_some_and(|code| !matches!(code, Some(0..=6))) {
            let text = format!("{arguments:?} ended with {code:?}: {said}");
            self.history.found("walpost's exit code", None, text);
        }
    }

    /// Begins a truce, and resets swallowed connections. A command waits for its connection, or for the lock of a killed one's,
    /// as long as that seems to live.
    pub(super) fn let_through(&self) {
        self.history.truce(true);
        for publisher in &self.publishers {
            publisher.wires.postgres.reset_swallowed();
        }
    }

    /// A command to its end, again after each kill and after what passes.
    pub(super) fn command(&mut self, arguments: &[&str], mut kills: usize, dice: &mut Dice) {
        let line = arguments.join(" ");
        let began = Instant::now();
        let mut failures = 0;
        loop {
            let publisher = dice.pick(&self.publishers);
            let mut run = publisher.walpost.spawn(arguments);
            self.history.note("operator", &line);
            if kills > 0 {
                kills -= 1;
                sleep(Duration::from_millis(dice.between(50, 3_000)));
                run.kill();
                self.history.note("operator", &format!("{line} was killed"));
                continue;
            }
            let ended = run.ended_within(PATIENCE.1).or_else(|| {
                let began = Instant::now();
                loop {
                    self.let_through();
                    let ended = run.ended_within(PATIENCE.1);
                    if ended.is_some() || began.elapsed().as_secs() > COMMAND_ENDS_WITHIN {
                        break ended;
                    }
                }
            });
            let code = ended.and_then(|status| status.code());
            let said = format!("{}{}", run.out(), tail(&run));
            let last = run.out().lines().last().unwrap_or_default().to_owned();
            self.history
                .note("operator", &format!("{line} ended with {code:?}: {last}"));
            failures += 1;
            match code {
                Some(0) => break,
                // The server went away, or a grace ended: what it says is to run it again.
                Some(1 | 6) if began.elapsed().as_secs() < 2 * COMMAND_ENDS_WITHIN => {}
                // The table was rewritten. The advised position repeats the old rows, which the verdict allows.
                Some(2) if advised_position(&said).is_some() => {
                    let since = advised_position(&said).expect("a position");
                    return self.command(&[arguments, &["--since", since]].concat(), 0, dice);
                }
                _ => {
                    let text = format!("`walpost {line}` ended with {code:?}: {said}");
                    self.history.found("walpost's exit code", None, text);
                    break;
                }
            }
            if failures >= PATIENCE.0 {
                self.history.truce(true);
            }
            sleep(Duration::from_millis(300));
        }
        self.history.truce(false);
    }
}

/// The WAL position that `recover` offers when it asks about rewritten rows.
fn advised_position(said: &str) -> Option<&str> {
    let commands = said.split('`');
    let options = commands.filter_map(|text| text.strip_prefix("walpost recover --since "));
    // The path after `--config` has slashes too.
    let mut values = options.filter_map(|text| text.split(' ').next());
    values.find(|value| value.contains('/'))
}
