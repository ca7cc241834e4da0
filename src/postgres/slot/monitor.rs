//! The side connection: a task that checks slot and publication when asked, takes the slot over
//! and notes progress. The driver never waits for it; its answers arrive like any other event.

#[cfg(test)]
pub mod scripted;
mod statements;

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_postgres::{Client, Notification};
use tracing::{debug, warn};

use self::statements::{
    advance, end_waits, heard, holders, is_locked, listen, missed, record_fingerprint, release,
    take_over, write,
};
use super::{
    facts::{Names, SlotFacts},
    health::{health, rewritten},
    horizon::{self, PendingHorizon},
    query::{Prepared, Shape, facts_in, prepare, shape},
    timeline::History,
};
use crate::postgres::client::{
    conninfo::ConnInfo,
    error::{CannotConnectNow, of_statement},
    quote::ident,
    sql,
};
use crate::{
    core::{Note, RESERVE, ledger::ConfirmedLsn, wal::position::Lsn},
    error::{Exit, Failure, Stop},
};

/// What takes longer is given up and the connection with it, opening one included.
const TIMEOUT: Duration = Duration::from_secs(10);

/// What is given up here ends on the server too, and so does a session whose client it cannot hear:
/// otherwise each attempt would leave one behind, until no connection is left. No commit of this connection
/// lets a position pass, so none waits for a standby; if we were taken for one ourselves, it would wait
/// for us.
/// The check is planned once.
const SETTINGS: &str = "-c lock_timeout=5s -c statement_timeout=8s -c idle_session_timeout=60s -c synchronous_commit=local \
    -c plan_cache_mode=force_generic_plan -c jit=off";

/// Notifications of take-overs count once in this time: anybody may send them, and each one heeded stops
/// sending until a check is answered. The regular check finds out as well, a little later.
const HINT_INTERVAL: Duration = Duration::from_secs(1);

/// More of them on one connection are no take-overs. They would hold up the answers on it, too.
const FLOOD: u64 = 100;

/// The most horizons that are kept in memory. A clean stop writes one of them.
const PENDING_HORIZONS: usize = 100;

/// How soon the end of an idle side connection is noticed: a server that shuts down ends it first.
const CLOSED_POLL: Duration = Duration::from_millis(200);

/// What is asked of the task; one question at a time. Each may be asked twice.
#[derive(Clone, Debug)]
pub enum Question {
    /// Look, and note progress first if there is any.
    Check(Option<Note>),
    /// A clean stop: no position beyond this one is ours.
    Release { epoch: i64, confirmed: Lsn },
    /// What is settled, where the stream that would tell it broke. Standbys must have the log up to `letters_end`.
    Advance {
        epoch: i64,
        to: ConfirmedLsn,
        letters_end: Lsn,
    },
    /// The publication was missing somewhere in the stream behind this position, and the catalogue
    /// of now does not show it.
    Missed { after: Lsn },
    /// We hold the locks. The slot stands there, and the last epoch was this one.
    TakeOver { stands: Lsn, after: i64 },
    /// Nothing but a connection.
    Connect,
}

#[derive(Debug)]
pub enum Answer {
    /// Slot and publication are as they must be.
    Fine(Box<SlotFacts>),
    /// The new epoch.
    TakenOver {
        epoch: i64,
    },
    Released,
    Advanced,
    /// Not advanced: the standby with this slot is behind.
    StandbyBehind(String),
    Noted,
    /// Unasked: a notification of a take-over that began this epoch. Any role can send one.
    Heard(i64),
    /// Unasked: the connection was lost, and there is a new one.
    Reconnected,
    /// They aren't, or we may not read the catalogue: no position may move.
    Broken(Stop),
    /// Nothing is known: the connection failed. Also sent without a question.
    Lost(anyhow::Error),
    /// The server refuses new connections because it stops (or starts).
    ServerStopping,
}

/// Notifications of take-overs on one connection.
#[derive(Clone, Copy, Debug, Default)]
struct Hints {
    /// The newest epoch named.
    epoch: i64,
    count: u64,
}

/// The driver's end of the task.
pub struct Monitor {
    questions: mpsc::Sender<(u64, Question)>,
    answers: mpsc::Receiver<(Option<u64>, Answer)>,
    heard: watch::Receiver<Hints>,
    hinted: Option<Instant>,
    /// The number of the last question.
    asked: u64,
    waiting: bool,
}

/// Takes what each look at the server finds; `None`: the server says nothing any more.
pub type Seen = Box<dyn Fn(Option<&SlotFacts>) + Send + Sync>;

/// Anybody's way to fresh facts; the regular check isn't disturbed.
#[derive(Clone)]
pub struct Refresh {
    asks: mpsc::Sender<oneshot::Sender<SlotFacts>>,
    reconnect: Arc<Notify>,
}

impl Refresh {
    /// `None` when the side connection has no answer.
    pub async fn facts(&self) -> Option<SlotFacts> {
        let (ask, answer) = oneshot::channel();
        self.asks.send(ask).await.ok()?;
        answer.await.ok()
    }

    /// Closes the side connection and opens another. The driver learns the outcome as it does when
    /// the server ends the connection.
    pub fn reconnect(&self) {
        self.reconnect.notify_one();
    }
}

impl Monitor {
    pub fn spawn(info: ConnInfo, names: Names, seen: Seen) -> (Monitor, Refresh) {
        let (questions, questioned) = mpsc::channel(1);
        let (answer, answers) = mpsc::channel(4);
        let (asks, refreshes) = mpsc::channel(4);
        let reconnect = Arc::new(Notify::new());
        let (hear, heard) = watch::channel(Hints::default());
        let task = Task {
            info,
            names,
            seen,
            hear,
            client: None,
            opened: 0,
            verified: 0,
            is_deaf: false,
            history: History::default(),
            shape: None,
            prepared: None,
            unwritten: None,
            warned: Vec::new(),
            pending_horizons: VecDeque::new(),
        };
        tokio::spawn(task.run(questioned, answer, refreshes, reconnect.clone()));
        (
            Monitor {
                questions,
                answers,
                heard,
                hinted: None,
                asked: 0,
                waiting: false,
            },
            Refresh { asks, reconnect },
        )
    }

    /// Asks; `false` when an answer is still awaited.
    pub fn ask(&mut self, question: Question) -> bool {
        let next = self.asked + 1;
        let asked = !self.waiting && self.questions.try_send((next, question)).is_ok();
        if asked {
            (self.asked, self.waiting) = (next, true);
        }
        asked
    }

    pub fn is_waiting(&self) -> bool {
        self.waiting
    }

    /// The next answer, and whether it is to the question: a loss of the connection is told unasked
    /// too. Cancel-safe.
    pub async fn answer(&mut self) -> (bool, Answer) {
        let heeds = self.hinted.is_none_or(|at| at.elapsed() >= HINT_INTERVAL);
        let answer = tokio::select! {
            biased;
            Ok(()) = self.heard.changed(), if heeds => {
                self.hinted = Some(Instant::now());
                return (false, Answer::Heard(self.heard.borrow_and_update().epoch));
            }
            answer = self.answers.recv() => answer,
        };
        match answer {
            Some((None, answer)) => (false, answer),
            Some((Some(_), answer)) => {
                self.waiting = false;
                (true, answer)
            }
            None => {
                let ended = anyhow!("internal error: the task of the side connection ended");
                (false, Answer::Broken(Stop::new(Exit::Error, ended)))
            }
        }
    }

    /// Asks and waits; an answer to an older question is left aside.
    pub async fn ask_now(&mut self, question: Question) -> Answer {
        let mut question = Some(question);
        loop {
            if !self.waiting
                && let Some(question) = question.take()
            {
                self.ask(question);
            }
            match self.answer().await {
                (true, answer) if question.is_none() => return answer,
                (false, Answer::Broken(stop)) => return Answer::Broken(stop),
                _ => {}
            }
        }
    }
}

struct Task {
    info: ConnInfo,
    names: Names,
    seen: Seen,
    hear: watch::Sender<Hints>,
    client: Option<Client>,
    /// How often one was opened.
    opened: u64,
    /// The one that was last seen at the server of our stream. What we know of that server's log is never written over another
    /// one: it may lead to a promoted standby, or to a restored copy, whose log differs.
    verified: u64,
    /// Listens to no notifications any more.
    is_deaf: bool,
    history: History,
    /// What the last check found that facts may name.
    shape: Option<Shape>,
    /// The statements for that shape, on this connection.
    prepared: Option<Prepared>,
    /// Why the last notes could not be written.
    unwritten: Option<String>,
    /// What was warned of last, without its figures.
    warned: Vec<String>,
    /// Of the last checks, from the newest one on that the slot has passed.
    pending_horizons: VecDeque<PendingHorizon>,
}

impl Task {
    async fn run(
        mut self,
        mut questions: mpsc::Receiver<(u64, Question)>,
        answers: mpsc::Sender<(Option<u64>, Answer)>,
        mut refreshes: mpsc::Receiver<oneshot::Sender<SlotFacts>>,
        reconnect: Arc<Notify>,
    ) {
        let mut closed = interval(CLOSED_POLL);
        closed.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let answer = tokio::select! {
                question = questions.recv() => match question {
                    None => return,
                    Some((number, question)) => (Some(number), self.answer(question).await),
                },
                Some(ask) = refreshes.recv() => {
                    let before = self.opened;
                    match self.answer(Question::Check(None)).await {
                        Answer::Fine(facts) => {
                            // If the receiver is gone, the answer is not needed.
                            let _ = ask.send(*facts);
                            if self.opened == before {
                                continue;
                            }
                            (None, Answer::Reconnected)
                        }
                        lost @ (Answer::Lost(_) | Answer::ServerStopping) => (None, lost),
                        _ => continue,
                    }
                }
                () = reconnect.notified() => match self.client.take() {
                    Some(_) => (None, self.answer(Question::Connect).await),
                    None => continue,
                },
                _ = closed.tick() => match &self.client {
                    Some(client) if client.is_closed() => {
                        (None, self.answer(Question::Connect).await)
                    }
                    _ => continue,
                },
            };
            if answers.send(answer).await.is_err() {
                return;
            }
        }
    }

    /// What was seen before is not told on when the server says nothing any more.
    fn unseen(&self, answer: Answer) -> Answer {
        if matches!(answer, Answer::Lost(_) | Answer::ServerStopping) {
            (self.seen)(None);
        }
        answer
    }

    async fn answer(&mut self, question: Question) -> Answer {
        let again = question.clone();
        let (mut hints, is_deaf) = (self.hear.subscribe(), self.is_deaf);
        let is_flood = move |hints: &Hints| !is_deaf && hints.count > FLOOD;
        let flood = async move { hints.wait_for(is_flood).await.is_ok() };
        let answered = tokio::select! {
            answered = timeout(TIMEOUT, self.ask_server(question)) => Some(answered),
            true = flood => None,
        };
        let answered = match answered {
            Some(answered) => answered,
            // The answer would come behind all notifications: a new connection doesn't listen to them.
            None => {
                self.client = None;
                timeout(TIMEOUT, self.ask_server(again)).await
            }
        };
        let answer = match answered {
            Ok(Ok(answer)) => answer,
            Ok(Err(answer)) => {
                self.client = None;
                answer
            }
            Err(_) => {
                self.client = None;
                Answer::Lost(anyhow!(
                    "the check of slot {} had no answer within {} s",
                    self.names.slot,
                    TIMEOUT.as_secs()
                ))
            }
        };
        self.unseen(answer)
    }

    async fn ask_server(&mut self, question: Question) -> Result<Answer, Answer> {
        if self.is_flooded() || self.client.as_ref().is_none_or(Client::is_closed) {
            self.connect().await?;
        }
        let client = self.client.as_ref().expect("connected above");
        let is_verified = self.verified == self.opened;
        let answer = match question {
            // The next publisher finds a reserve that is too high, and no horizon of this moment.
            Question::Release { .. } if !is_verified => Ok(Answer::Released),
            Question::Advance { .. } if !is_verified => {
                return Err(Answer::Lost(anyhow!(
                    "the connection to the server of the stream was lost"
                )));
            }
            Question::Connect => return Ok(Answer::Reconnected),
            Question::TakeOver { stands, after } => {
                match take_over(client, &self.names.slot, stands, after).await {
                    Err(error) if is_locked(&error) => {
                        let ended = end_waits(client, &self.names.slot).await;
                        ended.map_err(|error| self.lost(error))?;
                        let holders = holders(client).await.map_err(|error| self.lost(error))?;
                        return Err(Answer::Lost(anyhow!(
                            "slot {} cannot be taken over, as its row in walpost.slot is locked by {holders}: end that transaction",
                            self.names.slot
                        )));
                    }
                    Ok(None) => {
                        return Err(Answer::Lost(anyhow!(
                            "another publisher took over slot {} meanwhile",
                            self.names.slot
                        )));
                    }
                    Ok(Some(epoch)) => {
                        self.verified = self.opened;
                        Ok(Answer::TakenOver { epoch })
                    }
                    Err(error) => Err(error),
                }
            }
            Question::Release { epoch, confirmed } => {
                let slot = &self.names.slot;
                let mut passed = self.pending_horizons.iter().filter(|m| m.lsn <= confirmed);
                release(client, slot, epoch, confirmed, passed.next_back().copied())
                    .await
                    .map(|()| Answer::Released)
            }
            Question::Advance {
                epoch,
                to,
                letters_end,
            } => {
                let slot = &self.names.slot;
                advance(client, slot, epoch, to, letters_end)
                    .await
                    .map(|behind| behind.map_or(Answer::Advanced, Answer::StandbyBehind))
            }
            Question::Missed { after } => missed(client, &self.names.slot, after)
                .await
                .map(|()| Answer::Noted),
            Question::Check(note) => {
                let stream = note.as_ref().map(|note| note.pid);
                let note = note.filter(|_| is_verified);
                // In one round trip, and in this order: the moment before the note, which writes WAL itself, and the
                // facts behind both. What they may name seldom changes.
                let names = &self.names;
                let noted = async {
                    match &note {
                        Some(note) => {
                            let pending = horizon::current(client);
                            let write = self.write(client, note);
                            let (pending, written) = tokio::join!(biased; pending, write);
                            Ok((Some(pending.map_err(|error| self.lost(error))?), written?))
                        }
                        None => Ok((None, None)),
                    }
                };
                let expected = async {
                    match &self.shape {
                        Some(shape) => facts_in(client, names, shape, self.prepared.as_ref())
                            .await
                            .ok(),
                        None => None,
                    }
                };
                let prepared = async {
                    match (&self.shape, &self.prepared) {
                        (Some(shape), None) => prepare(client, shape).await.ok(),
                        (_, prepared) => prepared.clone(),
                    }
                };
                let shape = shape(client, names, self.prepared.as_ref());
                let (noted, shape, expected, prepared) =
                    tokio::join!(biased; noted, shape, expected, prepared);
                let (pending, written) = noted?;
                let shape = shape.map_err(|error| self.lost(error))?;
                let expected = expected.filter(|_| self.shape.as_ref() == Some(&shape));
                self.prepared = prepared.filter(|_| expected.is_some());
                let mut facts = match expected {
                    Some(facts) => facts,
                    None => facts_in(client, names, &shape, None)
                        .await
                        .map_err(|error| self.lost(error))?,
                };
                self.shape = Some(shape);
                self.pending_horizons.extend(pending);
                if let Some(written) = written {
                    self.unwritten = written;
                }
                let completed = self.history.complete(&self.info, &mut facts).await;
                completed.map_err(|failure| match failure {
                    Failure::Passing(error) => Answer::Lost(error),
                    Failure::Stop(stop) => Answer::Broken(stop),
                })?;
                let verdict = health(&facts, &self.names);
                if verdict.is_ok()
                    && !facts.server.in_recovery
                    && rewritten(&facts, &self.names).is_some()
                {
                    // Otherwise the next start would stop at this rewrite.
                    let recorded = record_fingerprint(client, &self.names.slot, &facts).await;
                    recorded.map_err(|error| self.lost(error))?;
                }
                self.forget_moments(facts.confirmed());
                // Where another publisher reads the slot, its epoch may be a number that was ours on a server that is gone.
                let reader = facts.slot.as_ref().and_then(|slot| slot.active_pid);
                if stream.is_some() && reader == stream {
                    self.verified = self.opened;
                }
                (self.seen)(Some(&facts));
                if facts.server.in_recovery {
                    // Slots and their states are those of the past there.
                    return Err(Answer::Lost(anyhow!(
                        "database {} is on a standby in recovery, not on the primary",
                        self.info.database
                    )));
                }
                Ok(match verdict {
                    Ok(mut warnings) => {
                        warnings.extend(self.unwritten.clone());
                        self.warn(&warnings);
                        Answer::Fine(Box::new(facts))
                    }
                    Err(stop) => Answer::Broken(stop),
                })
            }
        };
        answer.map_err(|error| self.lost(error))
    }

    fn forget_moments(&mut self, confirmed: Option<Lsn>) {
        while self
            .pending_horizons
            .get(1)
            .is_some_and(|m| Some(m.lsn) <= confirmed)
        {
            self.pending_horizons.pop_front();
        }
        // The slot stands still: any of them will do.
        if self.pending_horizons.len() > PENDING_HORIZONS {
            self.pending_horizons.remove(PENDING_HORIZONS / 2);
        }
    }

    /// Notes do not wait for locks, and a check doesn't fail for them: why they could not be written. `None`: there
    /// was nothing to write.
    async fn write(&self, client: &Client, note: &Note) -> Result<Option<Option<String>>, Answer> {
        if note.is_empty() {
            return Ok(None);
        }
        let slot = &self.names.slot;
        match write(client, slot, note).await {
            Err(error) if is_locked(&error) => {
                let holders = holders(client).await.map_err(|error| self.lost(error))?;
                Ok(Some(Some(format!(
                    "the progress of slot {slot} cannot be written, as walpost.slot or walpost.mark is locked by {holders}. Publishing \
                     goes on, but the slot moves at most {} MiB further: end that transaction",
                    RESERVE >> 20
                ))))
            }
            written => written
                .map(|()| Some(None))
                .map_err(|error| self.lost(error)),
        }
    }

    /// Each of them once, until it is over.
    fn warn(&mut self, warnings: &[String]) {
        let kind = |text: &String| text.replace(|c: char| c.is_ascii_digit(), "");
        let kinds: Vec<_> = warnings.iter().map(kind).collect();
        for (warning, kind) in warnings.iter().zip(&kinds) {
            if !self.warned.contains(kind) {
                warn!("{warning}");
            }
        }
        self.warned = kinds;
    }

    /// A missing right is an end; everything else passes.
    fn lost(&self, error: tokio_postgres::Error) -> Answer {
        match of_statement(error, "check the slot", &self.info) {
            Failure::Passing(error) => Answer::Lost(error),
            Failure::Stop(stop) => Answer::Broken(stop),
        }
    }

    /// Then a new connection, which doesn't listen, is the quickest way to an answer.
    fn is_flooded(&mut self) -> bool {
        let count = self.hear.borrow().count;
        if self.is_deaf || count <= FLOOD {
            return false;
        }
        self.is_deaf = true;
        warn!(
            "{count} notifications reported a take-over of slot {} that did not happen: they are ignored until this process restarts, and \
             only the regular check detects a take-over. Any role that may connect can send them: REVOKE CONNECT ON DATABASE {} FROM \
             PUBLIC",
            self.names.slot,
            ident(&self.info.database),
        );
        true
    }

    async fn connect(&mut self) -> Result<(), Answer> {
        let application = format!("walpost:{}", self.names.slot);
        let (hear, slot) = (self.hear.clone(), self.names.slot.clone());
        if !self.is_deaf {
            hear.send_if_modified(|hints| {
                hints.count = 0;
                false
            });
        }
        let hear = move |notification: Notification| {
            if let Some(epoch) = heard(&notification, &slot) {
                hear.send_if_modified(|hints| {
                    hints.epoch = hints.epoch.max(epoch);
                    hints.count += 1;
                    hints.count <= FLOOD + 1
                });
            }
        };
        match sql::connect_and_hear(&self.info, &application, SETTINGS, hear).await {
            Ok(client) => {
                if !self.is_deaf {
                    listen(&client).await.map_err(|error| self.lost(error))?;
                }
                debug!("side connection open");
                self.client = Some(client);
                self.prepared = None;
                self.opened += 1;
                self.pending_horizons.clear();
                Ok(())
            }
            Err(Failure::Stop(stop)) => Err(Answer::Broken(stop)),
            Err(Failure::Passing(error)) if error.is::<CannotConnectNow>() => {
                Err(Answer::ServerStopping)
            }
            Err(Failure::Passing(error)) => Err(Answer::Lost(error)),
        }
    }
}
