//! What decides. Events come in and commands go out: no socket, no task, no SQL, no clock and no random
//! numbers. So a test runs hours of it in milliseconds, and one seed gives one history.
//!
//! - [`Core::begin`]: a stream begins where the slot stands, or a table is read instead.
//! - [`Core::handle`]: one event, such as a message of the stream or the answer to a command.
//! - [`Core::settled`]: one delivery report.
//! - [`Core::turn`]: once after the events that came together; gives the commands that follow from them.
//!
//! Records go straight into the producer, through the port [`Enqueue`]: there is no command, channel or
//! allocation for each of them. What may be done follows from [`ownership`] and [`course`].

pub mod clock;
pub mod dead_letter;
pub mod ledger;
pub mod quiet;
pub mod random;
pub mod record;
pub mod send;
pub mod session;
pub mod settings;
pub mod sink;
pub mod wal;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use jiff::Timestamp;
use tracing::debug;

pub use self::{
    clock::{Now, TICK},
    random::Random,
    session::{
        OwnDeadLetters, Start,
        checks::{Checked, Note, Progress, RESERVE, SlotNews},
        stopping::Undecodable,
    },
    settings::Settings,
    sink::kafka::{
        metadata::TopicQuestion,
        producers::{ClientReport, Fatal},
    },
};
use self::{
    dead_letter::schedule::Schedule,
    session::{
        Session,
        lease::Ownership,
        table::{Reached, Reading, TableRow},
    },
    sink::kafka::{health::Kafka, metadata::Questions, producers::Producers},
};
use crate::{
    core::{
        dead_letter::{
            copy::Copy,
            model::{DeadLetterCounts, Owner},
            requests::{Reply, Request, RequestError},
        },
        ledger::{ConfirmedLsn, Ledger, Seq},
        record::{
            giant::{Conversion, Converted},
            relation::{Mapping, Relations},
        },
        send::{
            Enqueue, Report, Sender,
            lane::Answer,
            outcomes::{Settled, Source},
        },
        sink::kafka::topic_settings::TopicSettings,
        wal::{
            pgoutput::message::StatusUpdate,
            position::{Lsn, PgTime},
        },
    },
    error::Failure,
};

/// What happened. Each message of the stream is one: they are kept small.
pub enum Event<P> {
    /// The stream brought the body of one CopyData message.
    Frame(Bytes),
    /// The server warned of something on the stream: it may concern the slot.
    Warning,
    /// The stream ended. `by_content`: the server failed at a transaction, and would again.
    StreamFailed { failure: Failure, by_content: bool },
    /// The next row of the table.
    Row(TableRow),
    /// The table was read to its end.
    TableEnd,
    /// The session that holds the slot's locks has answered a statement that began then.
    Locked(Instant),
    /// [`Command::NoteRows`] is carried out.
    RowsNoted,
    /// `asked`: the answer to [`Command::Check`]; otherwise news of the side connection.
    Slot { asked: bool, news: Box<SlotNews> },
    /// What became of [`Command::Letters`].
    Letters(Box<Result<Reply, RequestError>>),
    /// The answer to [`Command::MakeProducer`].
    Producer(Source, Box<anyhow::Result<P>>),
    /// What a client of Kafka says of itself.
    Client(ClientReport),
    /// Files that clients of Kafka read have changed: a new client may be able to log in.
    Credentials,
    /// The answers to [`Command::AskTopics`]; `None`: no broker answered.
    Topics(Vec<(usize, Option<Answer>)>),
    /// The answer to [`Command::AskTopics`] without a topic: whether a broker gave one.
    Reached(bool),
    /// The answers to [`Command::AskLimits`].
    Limits(Vec<(usize, TopicSettings)>),
    /// The result of [`Command::Convert`].
    Converted(Seq, Box<Converted>),
    /// A signal asks to stop.
    Stop,
    /// Comes each [`TICK`]. `heard`: when the server last sent anything on the stream, be it a part of
    /// a message; `is_sent`: the system has taken all that was to be sent there.
    Tick { heard: Instant, is_sent: bool },
}

/// What is to be done.
pub enum Command<P> {
    /// Tell the server how far we are.
    Confirm(StatusUpdate),
    /// Write the note, then check slot and publication; one check at a time.
    Check(Note),
    /// Write down how far the table is; one note at a time.
    NoteRows(Reached),
    /// A request to the task that writes dead letters; one at a time.
    Letters(Owner, Request),
    /// Run the conversion of this row's giant payload, off the loop.
    Convert(Seq, Box<Conversion>),
    /// Publish a copy of a dead letter.
    Copy(Copy),
    /// `batch_size`: smaller than the configured one, in bytes.
    MakeProducer {
        source: Source,
        after: Duration,
        batch_size: Option<u32>,
    },
    /// It has reported all that it took, or was replaced.
    EndProducer(Source, P),
    /// Ask the brokers whether these topics exist, and about their partitions.
    AskTopics(Vec<TopicQuestion>),
    /// Ask the brokers for the settings of topics, by number and name.
    AskLimits(Vec<(usize, String)>),
}

pub struct Core<P> {
    settings: Settings,
    pub ledger: Ledger,
    relations: Relations,
    pub sender: Sender<P>,
    schedule: Schedule,
    producers: Producers,
    questions: Questions,
    kafka: Kafka,
    session: Session,
    undecodable: Option<Undecodable>,
    random: Random,
    /// What follows from events; given out by the next turn.
    commands: Vec<Command<P>>,
    /// Rows settled since the start of the process.
    settled_rows: u64,
    /// Rows of quiet transactions that the metrics lack.
    quiet_rows: u64,
    /// When the newest row was committed that was settled since the last note of progress.
    latest_settled: Option<PgTime>,
    /// When progress was last noted.
    noted_at: Instant,
    /// How many rows were settled when the last horizon was written.
    rows_at_horizon: u64,
    /// Why the slot could not be checked the last time.
    slot_error: Option<String>,
    last_error: Option<String>,
    /// As last logged.
    ownership: Ownership,
    /// Of the last event or turn.
    last_time: Option<Timestamp>,
}

impl<P: Enqueue> Core<P> {
    /// `seed`: of the pauses between attempts.
    pub fn new(
        now: Now,
        settings: Settings,
        mappings: Vec<Arc<Mapping>>,
        mut sender: Sender<P>,
        seed: u64,
    ) -> Self {
        let mut random = Random::new(seed);
        sender.dead_letters.random = Random::new(random.number());
        Core {
            ledger: Ledger::new(settings.in_flight_rows, settings.in_flight_bytes),
            relations: Relations::new(mappings),
            sender,
            schedule: Schedule::new(now.instant),
            producers: Producers::new(now.instant, settings.batch_size),
            questions: Questions::new(now.instant),
            kafka: Kafka::default(),
            session: Session::before_any(now.instant),
            undecodable: None,
            random,
            commands: Vec::new(),
            settled_rows: 0,
            quiet_rows: 0,
            latest_settled: None,
            noted_at: now.instant,
            rows_at_horizon: 0,
            slot_error: None,
            last_error: None,
            ownership: Ownership::Doubted,
            last_time: None,
            settings,
        }
    }

    /// A new stream, or a table. Rows of the last one are forgotten: they are read again.
    pub fn begin(&mut self, now: Now, mut start: Start) {
        let last = &self.session;
        // On the same server, and no other publisher had the slot since. Rows of a table come in another order.
        let continues =
            start.table.is_none() && start.epoch == last.epoch + 1 && start.server == last.server;
        self.ledger.keep_settled(continues);
        self.ledger.restart(start.confirmed, start.reserved);
        let tables = std::mem::take(&mut start.tables);
        let types = std::mem::take(&mut start.types);
        self.relations.restart(tables, types);
        self.sender.restart();
        let table = start.table.as_ref();
        let table = table.map(|table| table.shape.mapping.table.to_string());
        self.use_letters(start.letters.take(), table.as_deref());
        self.slot_error = None;
        // Time without a stream is not a pause. Time that the machine slept is one: only the wall clock counts it.
        let awake = now.since(self.session.last_turn_at);
        let expected = self.last_time.and_then(|time| time.checked_add(awake).ok());
        self.last_time = expected.or(Some(now.time));
        self.session = Session::new(now.instant, start, &self.settings);
    }

    pub fn handle(&mut self, now: Now, event: Event<P>) -> Result<(), Failure> {
        self.notice_pause(now);
        match event {
            Event::Frame(frame) => return self.on_frame(now, frame),
            Event::Warning => self.session.check_now = true,
            Event::StreamFailed {
                failure,
                by_content,
            } => return self.on_stream_failed(now, failure, by_content),
            Event::Row(row) => self.on_row(now, row),
            Event::TableEnd => self.on_table_end(),
            Event::Locked(began) => self.session.lease.verify(began, now.instant),
            Event::RowsNoted => self.on_noted(),
            Event::Slot { asked, news } => return self.on_slot(now, asked, *news),
            Event::Letters(done) => self.on_letters(now, *done),
            Event::Producer(source, made) => self.on_producer(now, source, *made),
            Event::Client(report) => self.on_client(now, report),
            Event::Credentials => self.renew_clients(),
            Event::Topics(answers) => self.on_topics(now, answers),
            Event::Reached(reached) => self.on_reached(now, reached),
            Event::Limits(answers) => self.on_limits(now, answers),
            Event::Converted(seq, converted) => self.ledger.set_converted(seq, *converted),
            Event::Stop => {
                self.session.stop_requested.get_or_insert(now.instant);
            }
            Event::Tick { heard, is_sent } => return self.on_tick(now, heard, is_sent),
        }
        Ok(())
    }

    /// What became of one record.
    pub fn settled(&mut self, settled: Settled) -> Report {
        let report = self.sender.settled(&mut self.ledger, settled);
        if let Report::Delivered(row) = &report {
            self.settled_rows += 1;
            // A letter's event may be of last week, which says nothing of now.
            if row.is_row {
                self.latest_settled = self.latest_settled.max(Some(row.committed_at));
            }
            self.producers.worked();
            self.kafka_works();
        }
        report
    }

    /// What follows from the state as it is now. `Some`: a stop is done, or a table, and the slot stands there.
    pub fn turn(
        &mut self,
        now: Now,
        commands: &mut Vec<Command<P>>,
    ) -> Result<Option<Lsn>, Failure> {
        let done = self.advance(now);
        // Whatever ends the stream: producers are to be replaced all the same.
        commands.append(&mut self.commands);
        done
    }

    fn advance(&mut self, now: Now) -> Result<Option<Lsn>, Failure> {
        self.notice_pause(now);
        self.alternate(now);
        self.notice_stop();
        let may = self.session.may(now);
        if let Some(frame) = self.session.held.take_if(|_| may.read) {
            self.on_frame(now, frame)?;
        }
        if may.read {
            self.take_held_row(now);
        }
        self.send(now, may.send);
        self.notice_poison(now);
        let is_table_done = self.note_rows();
        if may.dead_letter {
            let table = self.session.table.as_ref();
            let ends = self.session.course.is_stopping() || table.is_some_and(Reading::is_ending);
            // Rows may wait for dead letters to be sent. Before an undecodable transaction no later stream would get to that.
            self.request_dead_letters(now, ends && self.has_stream());
        }
        self.ask_check(now);
        self.report(now, may.confirm);
        if is_table_done {
            return Ok(Some(self.session.began_at));
        }
        self.stopped(now)
    }

    /// Rows move on to the producers; new ones are made and topics are asked about as needed.
    fn send(&mut self, now: Now, may_send: bool) {
        self.note_ownership(self.session.lease.ownership(now.instant));
        let stopped_at = &mut self.producers.stopped_at;
        *stopped_at = (!may_send).then(|| stopped_at.unwrap_or(now.instant));
        self.sender.pump(&mut self.ledger, now, may_send);
        if let Some((seq, conversion)) = self.sender.conversion.take() {
            self.commands.push(Command::Convert(seq, conversion));
        }
        self.renew_producers(now);
        self.ask_topics(now);
        self.refresh_topics(now);
        self.ask_limits();
    }

    /// What the client still has may arrive later than what another publisher sends.
    fn note_ownership(&mut self, ownership: Ownership) {
        if std::mem::replace(&mut self.ownership, ownership) != ownership {
            let records = self.ledger.enqueued() + self.sender.alone();
            debug!(?ownership, records, "slot ownership changed");
        }
    }

    /// The stream or the table ended: until the next one begins, another publisher may take over.
    pub fn end(&mut self) {
        self.note_ownership(Ownership::Doubted);
    }

    /// Whether the next message of the stream, or row of the table, may be handled now.
    pub fn is_reading(&self, now: Now) -> bool {
        let table = self.session.table.as_ref();
        self.session.held.is_none()
            && table.is_none_or(Reading::wants_row)
            && self.ledger.has_room(0)
            && self.sender.poison().is_none()
            && !self.sender.dead_letters.pauses_reading()
            && !self.sender.dead_letters.finishes_repeating(&self.ledger)
            && self.session.may(now).read
            // Many messages are read between two turns, and with a backlog hardly any turn falls between two transactions.
            && (!self.session.course.is_stopping() || session::stopping::must_read_on(&self.ledger))
    }

    /// The OID of a table that the stream has described since the last call, and whether its rows are read.
    pub fn take_described(&mut self) -> Option<(u32, bool)> {
        self.relations.take_described()
    }

    fn on_tick(&mut self, now: Now, heard: Instant, is_sent: bool) -> Result<(), Failure> {
        let is_reading = self.is_reading(now);
        let session = &mut self.session;
        session.last_message_at = match is_reading {
            true => session.last_message_at.max(heard),
            // Paused reading would look like silence.
            false => now.instant,
        };
        // A walsender sends nothing while it decodes a large transaction of other tables. One that
        // waits for WAL or for us answers each request: then silence means a dead connection. A dead
        // connection whose walsender decodes is ended by the server's `wal_sender_timeout`.
        let silence = now.since(session.last_message_at.max(session.at_work));
        if silence >= self.settings.receive_timeout {
            return Err(Failure::Passing(anyhow::anyhow!(
                "PostgreSQL sent nothing on the replication connection for {} s (postgres.receive_timeout)",
                silence.as_secs()
            )));
        }
        self.give_up_half_closed(now)?;
        self.give_up_stopping_server(now, is_sent)?;
        self.tend(now);
        Ok(())
    }

    /// What Kafka's side needs from time to time.
    fn tend(&mut self, now: Now) {
        self.give_up_on_topics(now);
        self.tend_producers(now);
    }

    /// The stream can still be read and written to.
    pub fn has_stream(&self) -> bool {
        !self.session.course.is_undecodable()
    }

    /// A signal was handled: it counts once.
    pub fn is_stop_requested(&self) -> bool {
        self.session.stop_requested.is_some()
    }

    /// How far the last stream confirmed, at most.
    pub fn confirmed(&mut self) -> Lsn {
        self.ledger.confirmed().map_or(Lsn::ZERO, ConfirmedLsn::lsn)
    }

    /// The last stream ended before the slot was seen to pass all of its rows: they come again. Not if another
    /// publisher took over; then they are that one's.
    pub fn has_left_rows(&self) -> bool {
        let session = &self.session;
        let is_ours = session.lease.superseded_at().is_none();
        is_ours && (self.ledger.rows() > 0 || self.ledger.is_beyond(session.slot_stands_at))
    }

    /// The slot was seen there, or brought there, after the stream.
    pub fn slot_stands(&mut self, at: Lsn) {
        self.session.slot_stands_at = self.session.slot_stands_at.max(Some(at));
    }

    /// What the last stream left, if it ended at a transaction that the server cannot decode.
    pub fn take_undecodable(&mut self) -> Option<Undecodable> {
        self.undecodable.take()
    }

    /// Rows settled since the start of the process.
    pub fn settled_rows(&self) -> u64 {
        self.settled_rows
    }

    /// Rows that `walpost.quiet()` left out since the last call.
    pub fn take_quiet_rows(&mut self) -> u64 {
        std::mem::take(&mut self.quiet_rows)
    }

    /// The confirmed position that the server was last told.
    pub fn reported_confirmed(&self) -> Option<Lsn> {
        self.session.reported_confirmed.map(ConfirmedLsn::lsn)
    }

    /// When the last check began that found the slot ours.
    pub fn verified_at(&self) -> Instant {
        self.session.lease.verified_at()
    }

    /// Since when nothing may be sent.
    pub fn suspended_since(&self) -> Option<Instant> {
        self.producers.stopped_at
    }

    /// When the server last sent anything.
    pub fn last_message_at(&self) -> Instant {
        self.session.last_message_at
    }

    /// Why the slot cannot be checked, if it cannot.
    pub fn slot_error(&self) -> Option<&str> {
        self.slot_error.as_deref()
    }

    /// Since when no record and no answer came from Kafka although there is trouble with it.
    pub fn kafka_trouble_since(&self) -> Option<Instant> {
        self.kafka.since()
    }

    /// Why Kafka does not accept records, if it does not.
    pub fn kafka_trouble(&self) -> Option<&str> {
        self.kafka.trouble()
    }

    /// Why dead letters cannot be written, if they cannot.
    pub fn dead_letter_error(&self) -> Option<&str> {
        self.schedule.error.as_deref()
    }

    /// As last counted in the table; `None` before that.
    pub fn letter_counts(&self) -> Option<DeadLetterCounts> {
        self.schedule.counts
    }

    /// The newest trouble since the last call.
    pub fn take_error(&mut self) -> Option<String> {
        self.last_error.take()
    }

    /// An open row by its names, and what it waits for.
    pub fn named(&mut self, seq: Seq) -> Option<String> {
        self.sender.named(&self.ledger, seq)
    }
}

#[cfg(test)]
mod tests;
