//! A PostgreSQL server: its log, the slot, walsenders, and what is in schema `walpost`.

mod commits;
mod facts;
mod installation;
mod recovery;
mod restore;
mod standby;
mod undecodable;

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    rc::Rc,
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use jiff::SignedDuration;
use walpost::core::{
    Checked, Note,
    record::mapping::Role,
    wal::{
        pgoutput::message::StatusUpdate,
        position::{Lsn, PgTime},
    },
};

use self::{
    commits::Commits,
    installation::{Installed, Ruin},
    standby::Standby,
};
pub use self::{
    facts::NAMES,
    installation::{Row, Rows},
    recovery::Request,
    standby::Copier,
};
use crate::{
    history::Setup,
    kafka::{Event, Harm, KEYS, TOPICS},
    letters::Letters,
};

/// The outbox table.
pub const OUTBOX: &str = "s.t";
pub const TABLE: u32 = 16_387;
/// A table that is published and not configured.
const OTHER: u32 = 16_400;

/// Where the WAL of a new cluster begins.
const FIRST_POSITION: u64 = 1 << 20;

/// A walsender writes no further ahead of its client, in messages.
const BUFFER: usize = 100;

/// A session without a stream may be silent for so long: `HOLDS_LOCKS` of `src/commands/run.rs`.
const IDLE: Duration = Duration::from_secs(30);

pub enum Change {
    Row(usize, Event),
    Other,
    /// An operator acted on a letter.
    Action(i64),
}

pub struct Transaction {
    at: u64,
    pub end: u64,
    /// Its messages, one behind the other.
    bytes: Bytes,
    frames: Vec<Frame>,
    pub events: Vec<usize>,
}

enum Frame {
    /// A part of the transaction's bytes.
    Ready(Range<usize>),
    /// It is left out for a client that has it.
    Relation(Description),
}

/// A table as of one transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Description {
    id: u32,
    /// The type of its added column.
    added: Option<u32>,
    /// How often walsenders had to forget what they knew, as after an `ANALYZE`.
    invalidations: usize,
    /// The publication's version. Each change makes walsenders forget too.
    publication: u32,
}

/// What a backup or a standby has, too.
#[derive(Clone)]
pub struct Disk {
    pub log: Vec<Rc<Transaction>>,
    /// Where the log ends.
    pub end: u64,
    pub letters: Letters,
    /// The end of the last write that resolved a dead letter.
    pub resolved_at: u64,
    /// Rows that were inserted into the outbox table.
    pub events: usize,
    /// Those that clean-up removed.
    pub removed: BTreeSet<usize>,
    pub installed: Installed,
    /// Of `walpost.slot`.
    pub epoch: i64,
    pub once_epochs: i64,
    pub generation: i32,
    pub reserved: Lsn,
    /// The epoch in which the unlogged sequence counts.
    noted_epoch: Option<i64>,
    noted: Option<Lsn>,
    /// Where the slot began.
    consistent: Lsn,
    pub timeline: u32,
    /// Positions, and how many rows were committed below each.
    horizons: Vec<(Lsn, usize)>,
    pub request: Option<Request>,
    /// What was read from the table comes again from the slot, up to here.
    pub repeats_to: Option<Lsn>,
    /// Where the WAL ended when the table was last read to its end.
    read_to: Lsn,
    /// The rows from this one on are read once more when the slot has passed that.
    pub again: Option<usize>,
    /// The table has left the publication; other sessions see that from this time on.
    pub unpublished: Option<Duration>,
    /// The type of a column that was added to the table, and the length of its value in the next row.
    pub added: Option<(u32, usize)>,
    /// Where transactions commit that the server cannot decode.
    undecodable: BTreeSet<u64>,
}

impl Disk {
    /// Epoch and timeline. A publisher writes only on the server that it took over on.
    pub fn term(&self) -> (i64, u32) {
        (self.epoch, self.timeline)
    }

    /// What was confirmed behind this position comes again.
    pub fn repeats_from(&mut self, stands: Lsn) {
        self.noted = self.noted.map(|noted| noted.min(stands));
    }

    /// The first row of an unfinished request.
    pub fn requested_from(&self) -> Option<usize> {
        self.request.map(|request| request.since).or(self.again)
    }

    /// Above that of each letter.
    fn new_generation(&self) -> i32 {
        self.letters.last_generation().max(self.generation) + 1
    }
}

/// A replication connection, as the server has it.
struct Session {
    pid: i32,
    /// The next transaction to be sent, and which of its messages; `None`: no stream yet.
    next: Option<(usize, usize)>,
    /// When the client last said something.
    heard: Duration,
    /// When it was last told something.
    said: Duration,
    wants_reply: bool,
    /// What its stream last said of each table.
    described: Vec<Description>,
}

/// A replication connection, as the client has it.
#[derive(Default)]
pub struct Link {
    pub pid: i32,
    pub buffer: VecDeque<Bytes>,
    /// The server has ended it: nothing follows what is in the buffer.
    pub is_closed: bool,
    /// It could not decode a transaction.
    pub by_content: bool,
    /// When something last came.
    pub heard: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    Up,
    /// Ordinary connections are refused; walsenders wait for their clients.
    Stopping,
    Down(Duration),
}

pub struct Postgres {
    /// The first event of each cluster that a dump was restored into.
    restores: Vec<usize>,
    pub disk: Disk,
    pub server: Server,
    pub commits: Commits,
    /// A publisher has begun this epoch, and nobody has heard of it.
    pub announced: Option<i64>,
    pub confirmed: Lsn,
    /// The slot's position on disk: a crash goes back to it.
    pub saved: Lsn,
    /// The unlogged sequence with the settled position.
    sequence: Option<Lsn>,
    clock: Duration,
    /// Walsenders are behind: they send no transaction that commits after this position.
    pub decoded_to: u64,
    copier: Copier,
    standby: Option<Standby>,
    /// Where the standby's copy of the slot stands.
    synced: Lsn,
    /// The process that reads the slot.
    active: Option<i32>,
    /// It has ended, and its locks are free already.
    leaves: bool,
    /// The connection that holds walpost's locks.
    lock: Option<i32>,
    sessions: Vec<Session>,
    last_pid: i32,
    /// Transactions that the slot has passed.
    passed: usize,
    pub has_slot: bool,
    /// How often a slot was made.
    pub slots: usize,
    pub ruin: Option<Ruin>,
    pub was_lost: bool,
    /// Statements of publishers wait until then, for a disk or a lock.
    pub stalls_until: Duration,
    /// Letters of older events may be gone.
    oldest: usize,
    /// Rows were requested so often.
    requests: u32,
    timeout: Duration,
    between_invalidations: usize,
}

fn time(clock: Duration) -> i64 {
    PgTime::from(crate::process::wall(clock, SignedDuration::ZERO)).micros()
}

/// Appends a message of the stream, and returns where it is.
fn frame(bytes: &mut Vec<u8>, at: u64, time: i64, data: impl FnOnce(&mut Vec<u8>)) -> Range<usize> {
    let start = bytes.len();
    bytes.push(b'w');
    bytes.extend([at, at, time as u64].map(u64::to_be_bytes).as_flattened());
    data(bytes);
    start..bytes.len()
}

/// Returns a message of the stream with the time of its sending, which shows a backlog.
fn sent_at(frame: &[u8], clock: Duration) -> Bytes {
    let mut frame = frame.to_vec();
    frame[17..25].copy_from_slice(&time(clock).to_be_bytes());
    frame.into()
}

fn keepalive(end: u64, wants_reply: bool) -> Bytes {
    let mut frame = BytesMut::with_capacity(18);
    frame.put_u8(b'k');
    frame.put_u64(end);
    frame.put_i64(0);
    frame.put_u8(wants_reply.into());
    frame.freeze()
}

fn relation(bytes: &mut Vec<u8>, Description { id, added, .. }: Description) {
    bytes.put_u8(b'R');
    bytes.put_u32(id);
    bytes.put_slice(b"s\0");
    bytes.put_slice(if id == TABLE { b"t" } else { b"other" });
    bytes.put_slice(b"\0d");
    bytes.put_u16(Role::ALL.len() as u16 + u16::from(added.is_some()));
    for role in Role::ALL {
        bytes.put_u8(0);
        bytes.put_slice(role.name().as_bytes());
        bytes.put_slice(b"\0\0\0\0\x19\xff\xff\xff\xff");
    }
    if let Some(oid) = added {
        bytes.put_slice(b"\0added\0");
        bytes.put_u32(oid);
        bytes.put_i32(-1);
    }
}

/// `added`: the length of the added column's value.
fn row(bytes: &mut Vec<u8>, id: u32, number: usize, event: &Event, added: Option<usize>) {
    bytes.put_u8(b'I');
    bytes.put_u32(id);
    bytes.put_u8(b'N');
    bytes.put_u16(Role::ALL.len() as u16 + u16::from(added.is_some()));
    put_values(bytes, &values(itoa::Buffer::new().format(number), event));
    if let Some(length) = added {
        bytes.put_u8(b't');
        bytes.put_u32(length as u32);
        bytes.put_bytes(b'x', length);
    }
}

/// The columns of an event's row.
pub fn tuple(number: usize, event: &Event) -> Vec<u8> {
    let mut digits = itoa::Buffer::new();
    let values = values(digits.format(number), event);
    // Of the exact size: to shrink it to a box takes longer than to fill it.
    let texts: usize = values.iter().flatten().map(|text| 4 + text.len()).sum();
    let mut bytes = Vec::with_capacity(2 + values.len() + texts);
    bytes.put_u16(values.len() as u16);
    put_values(&mut bytes, &values);
    bytes
}

fn values<'a>(number: &'a str, event: &Event) -> [Option<&'a str>; Role::ALL.len()] {
    Role::ALL.map(|role| match role {
        Role::EventId | Role::Payload => Some(number),
        Role::AggregateType => Some(TOPICS[event.topic]),
        Role::AggregateId => event.key.map(|key| KEYS[key]),
        Role::Headers if event.harm == Harm::Unmappable => Some("{"),
        _ => None,
    })
}

fn put_values(bytes: &mut Vec<u8>, values: &[Option<&str>]) {
    for text in values {
        match text {
            None => bytes.push(b'n'),
            Some(text) => {
                bytes.push(b't');
                bytes.put_u32(text.len() as u32);
                bytes.put_slice(text.as_bytes());
            }
        }
    }
}

impl Postgres {
    pub fn new(setup: &Setup) -> Self {
        let start = FIRST_POSITION;
        Postgres {
            disk: Disk {
                log: Vec::new(),
                end: start,
                letters: Letters::default(),
                resolved_at: 0,
                events: 0,
                removed: BTreeSet::new(),
                installed: Installed::new(),
                epoch: 0,
                once_epochs: 0,
                generation: 1,
                reserved: Lsn::new(start),
                noted_epoch: None,
                noted: None,
                consistent: Lsn::new(start),
                timeline: 1,
                horizons: vec![(Lsn::new(start), 0)],
                request: None,
                repeats_to: None,
                read_to: Lsn::ZERO,
                again: None,
                unpublished: None,
                added: None,
                undecodable: BTreeSet::new(),
            },
            server: Server::Up,
            commits: Commits::new(),
            announced: None,
            confirmed: Lsn::new(start),
            saved: Lsn::new(start),
            sequence: None,
            clock: Duration::ZERO,
            decoded_to: u64::MAX,
            copier: setup.copier,
            standby: None,
            synced: Lsn::new(start),
            active: None,
            leaves: false,
            lock: None,
            sessions: Vec::new(),
            last_pid: 0,
            passed: 0,
            has_slot: true,
            slots: 1,
            ruin: None,
            was_lost: false,
            stalls_until: Duration::ZERO,
            oldest: 0,
            requests: 0,
            timeout: setup.timeout(),
            between_invalidations: setup.between_invalidations,
            restores: Vec::new(),
        }
    }

    pub fn commit(&mut self, clock: Duration, changes: &[Change], other_wal: u64) {
        let begins = self.disk.end + other_wal;
        let at = begins + 100 * (1 + changes.len() as u64);
        let end = at + 8;
        let time = time(clock);
        let giant = self.disk.added.map_or(0, |(_, length)| length);
        let mut bytes = Vec::with_capacity(100 + 100 * changes.len() + giant);
        let mut frames = Vec::with_capacity(changes.len() + 4);
        frames.push(Frame::Ready(frame(&mut bytes, begins, time, |bytes| {
            bytes.put_u8(b'B');
            bytes.put_u64(at);
            bytes.put_i64(time);
            bytes.put_u32(self.commits.next_xid());
        })));
        let mut events = Vec::with_capacity(changes.len());
        let added = self.disk.added.map(|(oid, _)| oid);
        let invalidations = self.disk.log.len() / (self.between_invalidations + 1);
        for (id, added) in [(TABLE, added), (OTHER, None)] {
            let is_its = |change: &Change| match change {
                Change::Row(..) => id == TABLE && self.disk.unpublished.is_none(),
                Change::Other => id == OTHER,
                Change::Action(_) => false,
            };
            if changes.iter().any(is_its) {
                frames.push(Frame::Relation(Description {
                    id,
                    added,
                    invalidations,
                    publication: self.disk.installed.publication,
                }));
            }
        }
        for (n, change) in changes.iter().enumerate() {
            if let Change::Row(number, _) = change {
                events.push(*number);
                if self.disk.unpublished.is_some() {
                    self.disk.installed.missed.push(*number);
                    continue;
                }
            }
            let data = |bytes: &mut Vec<u8>| match change {
                Change::Row(number, event) => {
                    let added = self.disk.added.as_mut();
                    let added = added.map(|(_, length)| std::mem::take(length));
                    row(bytes, TABLE, *number, event, added);
                }
                Change::Other => {
                    let event = Event {
                        topic: 0,
                        key: None,
                        harm: Harm::None,
                        has_arrived: false,
                        is_ignored: false,
                    };
                    row(bytes, OTHER, 0, &event, None);
                }
                Change::Action(id) => {
                    bytes.put_slice(b"M\x01");
                    bytes.put_u64(begins);
                    bytes.put_slice(b"walpost.command\0");
                    let content = format!("{{\"id\":{id}}}");
                    bytes.put_u32(content.len() as u32);
                    bytes.put_slice(content.as_bytes());
                }
            };
            let start = begins + 100 * n as u64;
            frames.push(Frame::Ready(frame(&mut bytes, start, time, data)));
        }
        frames.push(Frame::Ready(frame(&mut bytes, end, time, |bytes| {
            bytes.put_slice(b"C\0");
            bytes.put_u64(at);
            bytes.put_u64(end);
            bytes.put_i64(time);
        })));
        self.commits.commit(clock, &events);
        self.disk.end = end;
        self.disk.events += events.len();
        self.disk.log.push(Rc::new(Transaction {
            at,
            end,
            bytes: bytes.into(),
            frames,
            events,
        }));
    }

    /// The slot is written to disk.
    pub fn checkpoint(&mut self) {
        self.saved = self.confirmed;
    }

    pub fn connect(&mut self, clock: Duration) -> i32 {
        self.last_pid += 1;
        self.sessions.push(Session {
            pid: self.last_pid,
            next: None,
            heard: clock,
            said: clock,
            wants_reply: false,
            described: Vec::new(),
        });
        self.last_pid
    }

    /// The client says something; `false`: the session has ended.
    pub fn ping(&mut self, pid: i32, clock: Duration) -> bool {
        let session = self.sessions.iter_mut().find(|session| session.pid == pid);
        session.map(|session| session.heard = clock).is_some()
    }

    pub fn is_connected(&self, pid: i32) -> bool {
        self.sessions.iter().any(|session| session.pid == pid)
    }

    /// `pg_try_advisory_lock`.
    pub fn try_lock(&mut self, pid: i32) -> bool {
        *self.lock.get_or_insert(pid) == pid
    }

    /// `START_REPLICATION`; `false`: the slot is in use.
    pub fn start(&mut self, pid: i32, clock: Duration) -> bool {
        if self.active.is_some() || !self.has_slot {
            return false;
        }
        self.active = Some(pid);
        let from = self.confirmed.bytes();
        let next = self
            .disk
            .log
            .partition_point(|transaction| transaction.at < from);
        let session = self.sessions.iter_mut().find(|session| session.pid == pid);
        let session = session.expect("a connection that is open");
        (session.next, session.heard, session.said) = (Some((next, 0)), clock, clock);
        session.described.clear();
        true
    }

    /// The session ends: its locks are free at once, its slot a moment later.
    pub fn end(&mut self, pid: i32) {
        self.sessions.retain(|session| session.pid != pid);
        self.lock.take_if(|holder| *holder == pid);
        self.leaves |= self.active == Some(pid);
    }

    /// What the server does by itself, from time to time. `true`: it has come up again.
    pub fn tend(&mut self, clock: Duration) -> bool {
        self.clock = clock;
        self.commits.tend(clock);
        if std::mem::take(&mut self.leaves) {
            self.active = None;
        }
        let is_silent = |session: &&Session| {
            let longest = session.next.map_or(IDLE, |_| self.timeout);
            clock.saturating_sub(session.heard) >= longest
        };
        if let Some(pid) = self
            .sessions
            .iter()
            .find(is_silent)
            .map(|session| session.pid)
        {
            self.end(pid);
        }
        match self.server {
            Server::Stopping => {
                let end = Lsn::new(self.disk.log.last().map_or(0, |last| last.end));
                if self.sessions.iter().all(|session| session.next.is_none())
                    || self.confirmed >= end
                {
                    self.checkpoint();
                    let kept = self.sequence;
                    self.crash(clock + Duration::from_secs(1));
                    self.sequence = kept;
                }
                false
            }
            Server::Down(until) if clock >= until => {
                self.server = Server::Up;
                true
            }
            _ => false,
        }
    }

    /// All connections end; the slot stands where it was last written to disk.
    pub fn crash(&mut self, until: Duration) {
        self.server = Server::Down(until);
        self.commits.release_all();
        self.sessions.clear();
        (self.lock, self.active, self.leaves) = (None, None, false);
        (self.confirmed, self.sequence) = (self.saved, None);
    }

    /// The settled position, if the publisher of this epoch has noted one.
    pub fn settled(&self) -> Option<Lsn> {
        let is_valid = self.disk.noted_epoch == Some(self.disk.epoch);
        self.sequence.filter(|_| is_valid)
    }

    /// A publisher has taken the slot over.
    pub fn begin_notes(&mut self) {
        (self.disk.noted_epoch, self.sequence) = (Some(self.disk.epoch), Some(self.confirmed));
    }

    /// The walsender writes what its client has room for.
    pub fn write(&mut self, link: &mut Link, clock: Duration, most: usize) {
        let end = self.disk.end;
        let session = self
            .sessions
            .iter_mut()
            .find(|session| session.pid == link.pid);
        let Some(session) = session else {
            link.is_closed = true;
            return;
        };
        let Some((mut next, mut message)) = session.next else {
            return;
        };
        let before = link.buffer.len();
        while link.buffer.len() < BUFFER.min(before + most)
            && let Some(transaction) = self.disk.log.get(next)
            && transaction.at < self.decoded_to
        {
            if message > 0 && self.disk.undecodable.contains(&transaction.at) {
                // The session goes on, with its locks.
                (link.is_closed, link.by_content) = (true, true);
                (session.next, self.active) = (None, None);
                return;
            }
            match &transaction.frames[message] {
                Frame::Ready(at) => link
                    .buffer
                    .push_back(sent_at(&transaction.bytes[at.clone()], clock)),
                Frame::Relation(table) if session.described.contains(table) => {}
                Frame::Relation(table) => {
                    session.described.retain(|known| known.id != table.id);
                    session.described.push(*table);
                    let mut bytes = Vec::with_capacity(300);
                    frame(&mut bytes, 0, time(clock), |bytes| relation(bytes, *table));
                    link.buffer.push_back(bytes.into());
                }
            }
            message += 1;
            if message == transaction.frames.len() {
                (next, message) = (next + 1, 0);
            }
        }
        session.next = Some((next, message));
        let read = self
            .disk
            .log
            .get(next)
            .map_or(end, |transaction| transaction.at);
        let is_quiet = clock.saturating_sub(session.said) >= self.timeout / 4;
        if link.buffer.len() < BUFFER && (std::mem::take(&mut session.wants_reply) || is_quiet) {
            let is_late = clock.saturating_sub(session.heard) >= self.timeout / 2;
            link.buffer.push_back(keepalive(read, is_late));
        }
        if link.buffer.len() > before {
            (session.said, link.heard) = (clock, clock);
        }
    }

    /// A status update. Events that the slot passes with it.
    pub fn hear(&mut self, pid: i32, update: &StatusUpdate, clock: Duration) -> Vec<usize> {
        let session = self.sessions.iter_mut().find(|session| session.pid == pid);
        let Some(session) = session else {
            return Vec::new();
        };
        session.heard = clock;
        session.wants_reply |= update.reply_requested;
        match update.confirmed {
            Some(confirmed) if session.next.is_some() => self.confirm(confirmed.lsn()),
            _ => Vec::new(),
        }
    }

    /// Slot and publication are as `init` left them.
    pub fn is_sound(&self) -> bool {
        self.has_slot && self.disk.installed.is_whole() && self.disk.unpublished.is_none()
    }

    /// What a check finds: a change of the publication may not be visible yet.
    pub fn looks_sound(&self, clock: Duration) -> bool {
        self.has_slot
            && self.disk.installed.is_whole()
            && self.disk.unpublished.is_none_or(|visible| clock < visible)
    }

    /// How far the checks of a take-over cover the WAL.
    pub fn unchanged_to(&self) -> Lsn {
        Lsn::new(if self.is_sound() { self.disk.end } else { 0 })
    }

    fn confirm(&mut self, to: Lsn) -> Vec<usize> {
        self.confirmed = self.confirmed.max(to);
        self.sync_slot();
        let mut events = Vec::new();
        while let Some(next) = self.disk.log.get(self.passed)
            && next.at < self.confirmed.bytes()
        {
            events.extend(&next.events);
            self.passed += 1;
        }
        events
    }

    /// A check of the slot, with what is to be noted first.
    pub fn check(&mut self, note: &Note, timeline: u32) -> Checked {
        let disk = &mut self.disk;
        if note.epoch == disk.epoch {
            self.sequence = self.sequence.max(note.settled);
        }
        if (note.epoch, timeline) == disk.term() {
            if let Some(progress) = &note.progress {
                disk.noted = Some(progress.confirmed);
            }
            disk.reserved = disk.reserved.max(note.reserve.unwrap_or(Lsn::ZERO));
            if note.horizon {
                disk.horizons.push((Lsn::new(disk.end), disk.events));
            }
            disk.end += if note.is_empty() { 0 } else { 80 };
        }
        Checked {
            server: ("1".into(), disk.timeline),
            walsender_pid: self.active,
            is_walsender_busy: false,
            epoch: Some(disk.epoch),
            reserved: Some(disk.reserved),
            stored_progress: disk.noted,
            confirmed_flush_lsn: Some(self.confirmed),
            wal_end: Some(Lsn::new(disk.end)),
            is_publication_changing: disk.unpublished.is_some(),
            has_synchronous_standby: self.commits.is_synchronous(),
            has_backfill: self.disk.request.is_some() || self.is_due_again(),
            copies: self.copies(),
        }
    }
}
