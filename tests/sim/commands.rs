//! Commands that take several statements. Publishers and other commands go on between two of them, and a command may be
//! killed before each. Each runs the real plan of `src/tools/slot/plan` or `src/tools/recover/decide`.

mod drain;
mod init;
mod recover;
mod skip;
mod steps;
mod uninstall;

use std::{fmt::Debug, time::Duration};

use walpost::base::error::Stop;

use self::{drain::Drain, init::Init, recover::Recover, skip::Skip, uninstall::Uninstall};
use crate::{
    dice::Dice,
    history::{What, World},
    postgres::{Row, Server},
};

/// No more run at a time.
const MOST: usize = 3;

/// `POLL_EVERY` of the commands.
const POLL_EVERY: Duration = Duration::from_millis(200);

enum Then {
    Next,
    /// The same statement again, after a pause.
    Wait,
    /// Exit code 0.
    Done,
}

trait Command: Debug {
    fn step(&mut self, world: &mut World) -> Result<Then, Stop>;

    /// It begins with the lock `walpost.init`.
    fn takes_lock(&self) -> bool {
        false
    }

    /// No repair waits for its end.
    fn only_watches(&self) -> bool {
        false
    }

    /// Its replication connection, which ends with it.
    fn session(&self) -> Option<i32> {
        None
    }
}

struct Running {
    command: Box<dyn Command>,
    /// Its own, so that it takes the same course when steps are removed from a history.
    dice: Dice,
    next_at: Duration,
    has_lock: bool,
    is_mortal: bool,
    /// Its statement is in the trace already.
    repeats: bool,
}

#[derive(Default)]
pub struct Commands {
    running: Vec<Running>,
    /// When an operator next looks at what a command has left.
    repairs_at: Option<Duration>,
    /// Faults have ended.
    pub are_spared: bool,
}

impl Commands {
    pub fn are_idle(&self) -> bool {
        self.running.is_empty() && self.repairs_at.is_none()
    }
}

impl World {
    /// An operator starts a command, whether that makes sense or not, and now and then twice.
    pub fn command(&mut self, what: What) {
        if what == What::Uninstall && self.dice.one_in(2) {
            self.kill_all();
        }
        if what == What::Recover && self.dice.one_in(2) {
            self.restore_table();
        }
        for _ in 0..1 + usize::from(self.dice.one_in(4)) {
            let command: Box<dyn Command> = match what {
                What::Init => Box::new(Init::new(self.dice.one_in(2), self.dice.one_in(4))),
                What::Recover => Box::new(Recover::any(&mut self.dice)),
                What::Uninstall => Box::new(Uninstall::Plan {
                    force: !self.dice.one_in(3),
                }),
                _ => Box::new(Drain::default()),
            };
            if self.commands.running.len() < MOST {
                self.start(command);
            }
        }
    }

    pub fn start_skip(&mut self, at: u64) {
        let skip = Skip::new(self, at);
        self.start(Box::new(skip));
    }

    /// The command that the messages name for what is wrong.
    pub fn repair(&mut self) {
        let mut running = self.commands.running.iter();
        if !running.all(|running| running.command.only_watches()) || self.postgres.is_sound() {
            return;
        }
        self.restore_table();
        let postgres = &mut self.postgres;
        let (row, has_request) = (postgres.disk.installed.row, postgres.disk.request.is_some());
        let has_publication = postgres.disk.installed.has_publication;
        let is_useless = postgres.ruin.is_some() || !has_publication;
        let command: Box<dyn Command> = match row {
            Row::None if postgres.is_there() && is_useless => {
                Box::new(Uninstall::Plan { force: false })
            }
            Row::None => Box::new(Init::new(self.dice.one_in(2), false)),
            Row::Creating if !has_request || self.dice.one_in(2) => {
                Box::new(Init::new(false, false))
            }
            _ if !has_publication && self.dice.one_in(2) => {
                Box::new(Uninstall::Plan { force: true })
            }
            _ => {
                if !has_publication {
                    postgres.publish();
                }
                Box::new(Recover::default())
            }
        };
        self.start(command);
    }

    pub fn restore_table(&mut self) {
        let disk = &self.postgres.disk;
        if disk.unpublished.is_some() && disk.installed.has_publication {
            self.postgres.publish();
        }
    }

    fn start(&mut self, command: Box<dyn Command>) {
        let mut dice = Dice::new(self.dice.number());
        self.commands.running.push(Running {
            command,
            is_mortal: dice.one_in(2),
            dice,
            next_at: self.clock,
            has_lock: false,
            repeats: false,
        });
    }

    /// Time has passed: each command that is due runs its next statement.
    pub fn proceed(&mut self) {
        let (clock, is_up) = (self.clock, self.postgres.server == Server::Up);
        if self
            .commands
            .repairs_at
            .take_if(|at| is_up && clock >= *at)
            .is_some()
        {
            self.repair();
        }
        let is_due = |running: &Running| !is_up || clock >= running.next_at;
        while let Some(place) = self.commands.running.iter().position(is_due) {
            let mut running = self.commands.running.remove(place);
            std::mem::swap(&mut self.dice, &mut running.dice);
            let pause = self.statement(&mut running);
            std::mem::swap(&mut self.dice, &mut running.dice);
            match pause {
                Some(pause) => {
                    running.next_at = clock + pause;
                    self.commands.running.push(running);
                }
                None => self.ended(running),
            }
        }
    }

    /// The pause before the next one; `None`: the command has ended.
    fn statement(&mut self, running: &mut Running) -> Option<Duration> {
        let command = &mut running.command;
        let is_killed = running.is_mortal && !self.commands.are_spared && self.dice.one_in(6);
        if is_killed || self.postgres.server != Server::Up {
            self.trace
                .say(self.clock, "command", || format!("killed: {command:?}"));
            return None;
        }
        if command.takes_lock() && !running.has_lock {
            if self.commands.running.iter().any(|other| other.has_lock) {
                return Some(POLL_EVERY);
            }
            running.has_lock = true;
        }
        if !running.repeats {
            self.trace
                .say(self.clock, "command", || format!("{command:?}"));
        }
        let then = command.step(self);
        running.repeats = matches!(then, Ok(Then::Wait));
        let ended = match then {
            Ok(Then::Wait) => return Some(POLL_EVERY),
            // Often none, so that a command can end while a publisher waits to connect again.
            Ok(Then::Next) => {
                let longest = Duration::from_millis(self.dice.pick(&[0, 0, 20, 20, 20, 1500]));
                return Some(self.dice.between(Duration::ZERO, longest));
            }
            Ok(Then::Done) => Ok(()),
            Err(stop) => Err(stop),
        };
        self.trace.say(self.clock, "command", || match ended {
            Ok(()) => format!("done: {command:?}"),
            Err(stop) => format!("exit {}: {stop}", stop.exit as i32),
        });
        None
    }

    fn ended(&mut self, mut running: Running) {
        if let Some(pid) = running.command.session() {
            self.postgres.end(pid);
        }
        let needs_repair = self.setup.commands_take_steps && !self.postgres.is_sound();
        if needs_repair && !running.dice.one_in(4) {
            let pause = running.dice.between(Duration::ZERO, Duration::from_secs(2));
            self.commands.repairs_at = Some(self.clock + pause);
        }
    }
}
