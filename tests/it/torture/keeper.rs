//! Runs the publishers: starts them, looks how they are, stops them.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    brokers::Brokers,
    history::{History, now},
    kinds::Kinds,
    publication::Gap,
    shards,
    unattended::{AllowedPause, LOSING_TURNS},
    world::Wires,
};
use crate::harness::{Dice, Run, Scene, Walpost, postgres::Cluster, sql::Sql, terms::Ended};

/// More than `delivery.shutdown_grace`: the machine is busy.
const STOPS_WITHIN: u64 = 15;

/// A publisher that lives on publishes something, and confirms what is settled, within this once its surroundings are well:
/// it waits for a connection that hangs, and for its next attempt.
pub(super) const MOVES_WITHIN: Duration = Duration::from_secs(75);

/// If all goes well, a phase without faults takes no longer.
const RESTS: Duration = Duration::from_secs(20);

/// One of the publishers.
pub(super) struct Publisher<'a> {
    pub name: String,
    pub walpost: &'a Walpost,
    pub wires: &'a Wires,
    pub run: Option<Run>,
}

impl Publisher<'_> {
    /// As it says itself.
    pub(super) fn role(&self) -> Option<String> {
        let (_, body) = self.walpost.get("/api/status")?;
        let status: serde_json::Value = serde_json::from_str(&body).ok()?;
        status["role"].as_str().map(str::to_owned)
    }
}

pub struct Keeper<'a> {
    pub(super) publishers: Vec<Publisher<'a>>,
    pub(super) scene: &'a Scene,
    /// The slot that its publishers read.
    pub(super) slot: String,
    /// The operator's session.
    pub(super) sql: Sql,
    pub(super) history: &'a History,
    pub(super) brokers: &'a dyn Brokers,
    pub(super) kinds: Kinds,
    /// Thousands of rows may be on their way.
    pub(super) is_roomy: bool,
    /// Its faults end then, before the run does.
    pub(super) until: Option<Instant>,
    /// Rows that the publication left out.
    pub gaps: Vec<Gap>,
    /// With exit code 0.
    pub ended: Vec<Ended>,
    /// Until then a publisher may have seen that the table was missing.
    pub(super) table_was_missing: Option<Instant>,
    pub(super) allowed_pauses: Vec<AllowedPause>,
    /// How often the publishers have replaced an invalidated slot since it was installed.
    pub(super) invalidations: u64,
    /// The most memory that any of their processes ever had resident, in bytes.
    pub peak: u64,
    pub starts: usize,
}

impl<'a> Keeper<'a> {
    pub fn new(
        scene: &'a Scene,
        walposts: &'a [Walpost],
        wires: &'a [Wires],
        brokers: &'a dyn Brokers,
        kinds: Kinds,
        history: &'a History,
    ) -> Keeper<'a> {
        let publisher = |(n, (walpost, wires))| Publisher {
            name: format!("walpost {}", n + 1),
            walpost,
            wires,
            run: None,
        };
        Keeper {
            publishers: walposts
                .iter()
                .zip(wires)
                .enumerate()
                .map(publisher)
                .collect(),
            scene,
            slot: shards::slot(scene, kinds.shard),
            sql: Sql::new(scene.server.superuser(&scene.tag)),
            history,
            brokers,
            kinds,
            is_roomy: false,
            until: None,
            gaps: Vec::new(),
            ended: Vec::new(),
            table_was_missing: None,
            allowed_pauses: Vec::new(),
            invalidations: 0,
            peak: 0,
            starts: 0,
        }
    }

    /// Gives it another slot than the chosen shard's.
    pub fn assign(&mut self, slot: String) {
        let suffix = slot[self.scene.tag.len()..].replace('_', " ");
        for publisher in &mut self.publishers {
            publisher.name = format!("other {}{suffix}", publisher.name);
        }
        self.slot = slot;
    }

    pub(super) fn is_time_up(&self) -> bool {
        self.until.is_some_and(|until| until < Instant::now())
    }

    pub(super) fn note(&self, n: usize, what: &str) {
        self.history.note(&self.publishers[n].name, what);
    }

    pub(super) fn fault(&self, n: usize, what: &str, how: &str) {
        self.history.fault(&self.publishers[n].name, what, how);
    }

    /// Starts those that don't run.
    pub fn start_all(&mut self) {
        for n in 0..self.publishers.len() {
            if self.publishers[n].run.is_none() {
                self.start(n);
            }
        }
    }

    pub(super) fn start(&mut self, n: usize) {
        let publisher = &mut self.publishers[n];
        publisher.run = Some(publisher.walpost.start());
        self.starts += 1;
        self.note(n, "started");
    }

    /// Looks after them until the run is over.
    pub fn keep(&mut self, cluster: &Mutex<Cluster>, mut dice: Dice) {
        self.start_all();
        if let Some(occasion) = self.kinds.occasion {
            return self.provoke(occasion, &mut dice);
        }
        for n in 1_u64.. {
            if !self.pause(&mut dice) {
                return;
            }
            self.set_row_back();
            // What stands still would be cured by the next fault.
            if n.is_multiple_of(3) {
                self.history.truce(true);
                let lasts = *dice.pick(&[true, true, false]);
                if self.rest() && lasts {
                    self.last(&mut dice);
                    self.rest();
                }
                self.history.truce(false);
                continue;
            }
            if self.kinds.commands {
                self.operate(&mut dice);
                if self.history.is_over() {
                    return;
                }
            }
            let must_lose = self.kinds.auto_recover && LOSING_TURNS.contains(&n);
            match dice.between(0, 20) {
                _ if must_lose && self.kinds.slot_loss => {
                    self.let_server_lose_slot(cluster, &mut dice);
                }
                0..2 if self.kinds.slot_loss => self.lose_slot(cluster, &mut dice),
                2..4 if self.kinds.publication => self.change_publication(&mut dice),
                4..6 if self.kinds.schema => self.change_table(&mut dice),
                6..9 => self.operate(&mut dice),
                _ => {
                    let n = self.victim(&mut dice);
                    self.harm(n, &mut dice);
                }
            }
        }
    }

    /// Between two faults. `false`: the run is over.
    pub(super) fn pause(&mut self, dice: &mut Dice) -> bool {
        for _ in 0..dice.between(4, 50) {
            if !self.history.pass(200) || self.is_time_up() {
                return false;
            }
            self.look();
        }
        true
    }

    pub(super) fn publishing(&self) -> Option<usize> {
        let publishes = |one: &Publisher| one.role().as_deref() == Some("publisher");
        self.publishers.iter().position(publishes)
    }

    /// Mostly the one that publishes: what happens to a standby shows little.
    pub(super) fn victim(&self, dice: &mut Dice) -> usize {
        let any = dice.between(0, self.publishers.len() as u64) as usize;
        match *dice.pick(&[true, true, true, false]) {
            true => self.publishing().unwrap_or(any),
            false => any,
        }
    }

    /// Nothing new is done, and all that is committed by now arrives: no restart and no new connection of ours
    /// helps. `false`: it goes on well, but there is more than can arrive in a short time.
    pub(super) fn rest(&mut self) -> bool {
        self.history.note("everybody", "rests");
        while !self.history.is_calm() && self.history.pass(100) {
            self.look();
        }
        let target = self.ask("SELECT pg_current_wal_lsn()");
        let is_through = format!(
            "SELECT 1 FROM pg_replication_slots WHERE {} HAVING bool_and(confirmed_flush_lsn >= '{}')",
            shards::is_published(self.scene),
            target.unwrap_or_default()
        );
        let (began, mut moved_at, mut last) = (Instant::now(), Instant::now(), None);
        let calm_since = now();
        let mut slot_moved_at = began;
        let mut is_done = false;
        while !is_done && self.history.pass(100) {
            self.look();
            let now = self.progress();
            if now.as_ref().map(|(slot, _)| slot) != last.as_ref().map(|(slot, _)| slot) {
                slot_moved_at = Instant::now();
            }
            if now != last {
                (last, moved_at) = (now, Instant::now());
            }
            if moved_at.elapsed() > MOVES_WITHIN {
                let text = format!(
                    "servers and wires are well, and for {MOVES_WITHIN:?} nothing was published or confirmed; {}",
                    self.tell()
                );
                self.history.found("stands still", None, text);
            }
            is_done = self.ask(&is_through).is_some();
            // The next fault would excuse a slot that stands while records arrive.
            let is_decided =
                slot_moved_at.elapsed() < RESTS / 2 || began.elapsed() > 2 * MOVES_WITHIN;
            if began.elapsed() > RESTS && moved_at.elapsed() < RESTS / 10 && is_decided {
                break;
            }
        }
        self.history.record_calm(calm_since);
        let outcome = if is_done {
            "all is confirmed"
        } else {
            "not all is confirmed"
        };
        let text = format!("rested {:?}, {outcome}", began.elapsed());
        self.history.note("everybody", &text);
        is_done
    }

    /// Where the slot stands, and how much was published.
    pub(super) fn progress(&self) -> Option<(String, i64)> {
        let places = self.ask(&format!(
            "SELECT concat(confirmed_flush_lsn, ' ', (SELECT sum(rows_sent) FROM walpost.backfill)) FROM pg_replication_slots WHERE slot_name = '{}'",
            self.slot
        ));
        let topics = self.scene.topics();
        let records = topics
            .chunks(1)
            .filter_map(|topic| self.brokers.count(self.scene, topic));
        Some((places?, records.sum()))
    }

    /// They run, or how one ended is a finding.
    pub fn look(&mut self) {
        for n in 0..self.publishers.len() {
            let Some(run) = &mut self.publishers[n].run else {
                continue;
            };
            self.peak = self.peak.max(run.try_peak_memory().unwrap_or_default());
            let Some(status) = run.ended_within(0) else {
                continue;
            };
            let (log, tail) = (run.log(), tail(run));
            self.publishers[n].run = None;
            if self.is_excused(status.code(), &log) {
                self.note(n, &format!("ended with {:?}", status.code()));
                self.start(n);
                continue;
            }
            let text = format!("it ended by itself ({status}) and said:\n{tail}");
            let name = &self.publishers[n].name;
            self.history.found(&format!("{name} ended"), None, text);
        }
    }

    /// Ends that may come any time, and after which it has to be started again.
    pub(super) fn is_excused(&self, code: Option<i32>, log: &str) -> bool {
        let saw_no_table = self
            .table_was_missing
            .is_some_and(|until| Instant::now() < until);
        match code {
            Some(2) => saw_no_table && log.contains("does not exist"),
            _ => false,
        }
    }

    pub(super) fn signal(&mut self, n: usize, signal: Signal) {
        self.look();
        if let Some(run) = &mut self.publishers[n].run {
            run.signal(signal);
        }
    }

    pub(super) fn kill(&mut self, n: usize) {
        self.look();
        if let Some(mut run) = self.publishers[n].run.take() {
            run.kill();
        }
    }

    /// SIGTERM: it ends in time, with everything confirmed or with a word about what isn't.
    pub(super) fn stop(&mut self, n: usize) -> Option<i32> {
        let session = self.session();
        self.look();
        let mut run = self.publishers[n].run.take()?;
        run.terminate();
        let code = match run.ended_within(STOPS_WITHIN) {
            None => {
                let text = format!(
                    "SIGTERM did not end it within {STOPS_WITHIN} s:\n{}",
                    tail(&run)
                );
                self.history.found("walpost did not stop", None, text);
                return None;
            }
            Some(status) => status.code(),
        };
        self.note(n, &format!("ended with {code:?}"));
        if !matches!(code, Some(0 | 6)) && !self.is_excused(code, &run.log()) {
            let text = format!("SIGTERM ended it with {code:?}:\n{}", tail(&run));
            self.history.found("walpost's exit code", None, text);
        }
        // A server that crashed meanwhile may have the slot at an earlier place.
        if code == Some(0) && session.is_some() {
            let at = now() * 1_000;
            let confirmed = self.scene.slot_named(&self.slot).map(|slot| slot.confirmed);
            if let (Some(confirmed), true) = (confirmed, self.session() == session) {
                let log = run.log.clone();
                self.ended.push(Ended { log, at, confirmed });
            }
        }
        code
    }

    /// A name of our session, which no crash of the server outlives.
    fn session(&self) -> Option<String> {
        let query = "SELECT concat(pid, ' ', backend_start) FROM pg_stat_activity WHERE pid = pg_backend_pid()";
        let rows = self.sql.try_rows(query).ok()?;
        rows.into_iter().next()?.into_iter().next()?
    }

    /// One publishes and the others know it. What was swallowed before is noticed by then.
    pub fn wait_roles(&mut self) {
        let began = Instant::now();
        loop {
            self.look();
            let roles = self.publishers.iter().map(Publisher::role);
            let roles: Vec<String> = roles.map(Option::unwrap_or_default).collect();
            let count = |role: &str| roles.iter().filter(|r| *r == role).count();
            if count("publisher") == 1 && count("standby") + 1 == roles.len() {
                return;
            }
            if began.elapsed() > SEES_WITHIN {
                let text = format!("they are {roles:?}; {}", self.tell());
                return self.history.found("roles", None, text);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// SIGTERM when nothing is open: each confirms all and ends with 0.
    pub fn stop_drained(&mut self) {
        for n in 0..self.publishers.len() {
            if let Some(code) = self.stop(n).filter(|code| *code != 0) {
                let text = format!("SIGTERM with nothing open ended it with {code}");
                self.history.found("walpost's exit code", None, text);
            }
        }
    }

    /// What they said last, for people.
    pub fn tell(&self) -> String {
        let tell = |publisher: &Publisher| match &publisher.run {
            Some(run) => format!("{} runs and said:\n{}", publisher.name, tail(run)),
            None => format!("{} does not run", publisher.name),
        };
        let told: Vec<String> = self.publishers.iter().map(tell).collect();
        told.join("\n")
    }

    /// The first one ends by itself with this code; what it said.
    pub fn wait_end(&mut self, code: i32, seconds: u64) -> Option<String> {
        let mut run = self.publishers[0].run.take()?;
        let status = run.ended_within(seconds);
        if status.and_then(|status| status.code()) != Some(code) {
            let text = format!(
                "{status:?} instead of exit code {code} within {seconds} s:\n{}",
                tail(&run)
            );
            self.history.found("walpost's exit code", None, text);
            return None;
        }
        Some(run.log())
    }
}

/// Time for a publisher that is hindered to see what happened.
pub(super) const SEES_WITHIN: Duration = Duration::from_secs(90);

/// The last words that are for people.
pub(super) fn tail(run: &Run) -> String {
    let log = run.log();
    let lines: Vec<&str> = log.lines().filter(|line| !line.contains("DEBUG")).collect();
    lines[lines.len().saturating_sub(12)..].join("\n")
}
