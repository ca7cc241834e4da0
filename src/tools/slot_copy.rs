//! Reads the events of a slot without consuming them, for `preview`, `audit` and other tools.
//!
//! The tool streams a temporary copy of the slot, and decodes it as `run` would. The slot itself
//! stays where it is, and a publisher may read it meanwhile. The server drops the copy when its
//! connection ends.

use std::{
    collections::{HashMap, HashSet},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use futures_util::FutureExt as _;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tokio_postgres::{Client, error::SqlState};
use tracing::warn;

use crate::{
    base::{
        error::{Exit, Failure, Stop},
        table_name::TableName,
    },
    config::{Config, mappings},
    core::{
        decode::{Content, Decoded, Decoder, Event},
        ledger::ConfirmedLsn,
        record::shape::Shape,
        wal::{
            pgoutput::{Tuple, message::StatusUpdate},
            position::{Lsn, PgTime, Position},
        },
    },
    postgres::{
        admin::{
            create_slot::{Within, create_temporary},
            slot_position,
        },
        client::{
            conninfo::ConnInfo, server_error::ServerError, socket::Reading, tls::Stream as Socket,
        },
        outbox::{columns::known_tables, partitions::partition_roots, table::known_types},
        replication::{
            connect,
            connection::ReplicationConnection,
            stream::{Stream, StreamMessage},
        },
        slot::{
            facts::{Names, SlotFacts},
            publication::{Missed, WARNS_OF_MISSING},
        },
    },
    stop,
};

pub const PGOUTPUT: &str = "pgoutput";

/// How often a status update asks the server how far it has read the WAL.
const ASK_EVERY: Duration = Duration::from_millis(200);

/// An event: a row of an outbox table, or a logical message that was converted to one.
pub struct Row<'a> {
    pub shape: &'a Shape,
    pub tuple: Tuple<'a>,
    pub position: Position,
    pub committed_at: PgTime,
    /// The server has sent the row under the name of its partition, so a publisher would pass it.
    pub is_of_partition: bool,
}

impl Row<'_> {
    /// Returns the place of a column in the tuple, if the publication has sent that column.
    pub fn column_index(&self, name: &str) -> Option<usize> {
        self.shape.columns.iter().position(|column| column == name)
    }
}

/// The stream of a temporary copy.
pub struct SlotCopy<'a> {
    client: &'a Client,
    publication: String,
    stream: Stream<Socket>,
    decoder: Decoder,
    /// Reading fails if the server makes no progress for this long.
    timeout: Duration,
    /// The outbox table of each partition whose rows are included, by the partition's OID.
    partition_roots: HashMap<u32, TableName>,
    /// The partitions that the server has last described under their own names.
    described_partitions: HashSet<u32>,
}

/// A temporary slot whose stream has not started. It retains its WAL, and needs no status updates.
pub struct Unread {
    connection: ReplicationConnection<Socket>,
    name: String,
    /// The slot had confirmed this position when it was copied.
    pub position: Lsn,
}

/// A connection for a temporary slot, without that slot.
pub struct Spare(Unread);

impl Spare {
    /// Copies the slot in `names`.
    pub async fn copy(self, names: &Names) -> anyhow::Result<Unread> {
        let Spare(mut copy) = self;
        let copied = slot_position::copy(
            &mut copy.connection,
            &names.slot,
            &copy.name,
            true,
            PGOUTPUT,
        );
        copy.position = copied.await?;
        Ok(copy)
    }
}

impl Unread {
    /// Copies the slot in `names`, whatever its plugin is. `application` names the connection, as in
    /// `walpost:preview`.
    pub async fn copy(
        info: &ConnInfo,
        (names, facts): (&Names, &SlotFacts),
        application: &str,
    ) -> anyhow::Result<Unread> {
        let unused = Unread::connect(info, facts, application).await?;
        Spare(unused).copy(names).await
    }

    /// Drops the temporary slot, and keeps its connection for another copy.
    pub async fn release(self) -> anyhow::Result<Spare> {
        let mut copy = self;
        slot_position::drop_copy(&mut copy.connection, &copy.name).await?;
        Ok(Spare(copy))
    }

    /// Opens the connection and chooses the name. The slot exists only after [`Unread::create`].
    pub async fn connect(
        info: &ConnInfo,
        facts: &SlotFacts,
        application: &str,
    ) -> anyhow::Result<Unread> {
        ensure_not_synchronous(facts, application)?;
        // Each command reads its copy on its main thread.
        let connection = connect::connect_with(info, application, Reading::Gathered).await?;
        Ok(Unread {
            name: format!("{}_{}", application.replace(':', "_"), connection.pid()),
            connection,
            position: Lsn::ZERO,
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates a new temporary slot instead of a copy. It has the transactions that commit from now on.
    pub async fn create(self, client: &Client, within: Within) -> anyhow::Result<Unread> {
        let mut slot = self;
        slot.position = create_temporary(&mut slot.connection, client, &slot.name, within).await?;
        Ok(slot)
    }
}

impl<'a> SlotCopy<'a> {
    /// Copies the slot, and starts to read the copy.
    pub async fn open(
        config: &Config,
        (info, client): (&ConnInfo, &'a Client),
        (names, facts): (&Names, &SlotFacts),
        application: &str,
    ) -> anyhow::Result<SlotCopy<'a>> {
        let copy = Unread::copy(info, (names, facts), application).await?;
        SlotCopy::start(copy, config, client, (names, facts)).await
    }

    /// Starts to read a temporary slot that exists already.
    pub async fn start(
        copy: Unread,
        config: &Config,
        client: &'a Client,
        (names, facts): (&Names, &SlotFacts),
    ) -> anyhow::Result<SlotCopy<'a>> {
        let mut decoder = Decoder::new(mappings(config)?, None);
        let quiet_key = facts.state.record().and_then(|r| r.quiet_key.clone());
        let tables = known_tables(client, facts).await?;
        decoder.restart(tables, known_types(client).await?, quiet_key);
        let mut connection = copy.connection;
        let started = connection.start_replication(&copy.name, &names.publication);
        started.await?;
        Ok(SlotCopy {
            client,
            publication: names.publication.clone(),
            stream: connection.into_stream(config.longest_message()),
            decoder,
            timeout: config.postgres.receive_timeout,
            partition_roots: HashMap::new(),
            described_partitions: HashSet::new(),
        })
    }

    /// Lets later reads include the rows that come under the name of a partition, as without `publish_via_partition_root`.
    pub async fn include_partitions(
        &mut self,
        names: &Names,
        facts: &SlotFacts,
    ) -> anyhow::Result<()> {
        self.partition_roots = partition_roots(self.client, names, facts).await?;
        Ok(())
    }

    /// Lets later reads include the events that `walpost.quiet()` leaves out.
    pub fn include_quiet_events(&mut self) {
        self.decoder.forget_quiet_key();
    }

    /// Returns an LSN beyond all transactions that have committed so far.
    pub async fn end_of_wal(&self) -> anyhow::Result<Lsn> {
        slot_position::flushed_wal_end(self.client).await
    }

    /// Returns whether all transactions that committed before `target` have been read.
    pub fn is_past(&self, target: Lsn) -> bool {
        self.decoder
            .open_commit()
            .unwrap_or(self.decoder.server_lsn())
            >= target
    }

    /// Passes each event that committed before `target` to `on_row`. If that returns `false`, reading
    /// ends early and the result is `false` too.
    pub async fn read_to(
        &mut self,
        target: Lsn,
        mut on_row: impl FnMut(Row<'_>) -> bool,
    ) -> anyhow::Result<bool> {
        let mut ask = ticks();
        let mut moved_at = Instant::now();
        let mut goes_on = true;
        while goes_on && !self.is_past(target) {
            tokio::select! {
                biased;
                _ = ask.tick() => {
                    self.ask();
                    self.ensure_progress(moved_at, target)?;
                }
                message = self.next(true) => {
                    if self.on_message(message?, |row| goes_on = on_row(row)).await? {
                        moved_at = Instant::now();
                    }
                }
            }
        }
        Ok(goes_on)
    }

    /// Queues a status update that requests a keepalive, and [`SlotCopy::next`] sends it. The server
    /// ends a connection that sends no status updates.
    pub fn ask(&mut self) {
        self.stream.confirm(&self.status());
    }

    /// Runs `work`, which blocks. Another thread sends status updates meanwhile, as `work` may outlast
    /// `wal_sender_timeout`.
    pub fn keep_alive_during<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let status = self.status();
        let stream = &mut self.stream;
        let (working, ended) = mpsc::channel::<()>();
        thread::scope(|scope| {
            scope.spawn(move || {
                while ended.recv_timeout(ASK_EVERY) == Err(RecvTimeoutError::Timeout) {
                    stream.confirm(&status);
                    // The next read reports a broken connection.
                    let _ = stream.next(false).now_or_never();
                }
            });
            let _working = working;
            work()
        })
    }

    fn status(&self) -> StatusUpdate {
        StatusUpdate {
            received: self.decoder.server_lsn(),
            confirmed: Some(ConfirmedLsn::of_copy(self.decoder.server_lsn())),
            reply_requested: true,
        }
    }

    /// Fails if the server's last progress, at `moved_at`, is longer ago than the timeout.
    pub fn ensure_progress(&self, moved_at: Instant, target: Lsn) -> anyhow::Result<()> {
        if moved_at.elapsed() < self.timeout {
            return Ok(());
        }
        Err(anyhow!(
            "PostgreSQL made no progress for {} s: it is at {}, and the WAL ended at {target}",
            self.timeout.as_secs(),
            self.decoder.server_lsn(),
        ))
    }

    /// Sends the queued status updates and, if `reading`, returns the next message. Cancel-safe.
    pub async fn next(&mut self, reading: bool) -> anyhow::Result<StreamMessage> {
        let message = self.stream.next(reading).await;
        message.map_err(|failure: Failure| {
            let error = anyhow::Error::from(failure);
            match ServerError::code_of(&error) {
                Some(SqlState::UNDEFINED_OBJECT) => self.missed(),
                _ => error,
            }
        })
    }

    /// Decodes a message of the stream, and calls `on_row` if it is an event. Returns whether the
    /// server has made progress.
    pub async fn on_message(
        &mut self,
        message: StreamMessage,
        on_row: impl FnOnce(Row<'_>),
    ) -> anyhow::Result<bool> {
        let frame = match message {
            StreamMessage::Frame(frame) => frame,
            StreamMessage::Notice(notice) => {
                match notice.routine.as_deref() {
                    _ if notice.severity != "WARNING" => {}
                    Some(WARNS_OF_MISSING) => return Err(self.missed()),
                    _ => warn!(%notice, "warning from the server"),
                }
                return Ok(false);
            }
        };
        let lsn_before = self.decoder.server_lsn();
        match self.decoder.decode(&frame)?.decoded {
            Decoded::Event(event) => pass_as_row(&event, &self.described_partitions, on_row),
            Decoded::Keepalive { wal_end, .. } => return Ok(wal_end > lsn_before),
            Decoded::Relation {
                mut relation,
                is_catalogue_stale,
                ..
            } => {
                let root = self.partition_roots.get(&relation.id);
                let root = root.filter(|_| !self.decoder.relations().is_ours(&relation));
                self.described_partitions.remove(&relation.id);
                if let Some(root) = root {
                    self.described_partitions.insert(relation.id);
                    relation.namespace.clone_from(&root.schema);
                    relation.name.clone_from(&root.name);
                }
                // A column's type may have been created after the catalogue was read.
                if is_catalogue_stale || root.is_some() {
                    let types = known_types(self.client).await?;
                    self.decoder.describe_again(relation, types);
                }
            }
            _ => {}
        }
        if let Some((table, is_wanted)) = self.decoder.take_described() {
            self.stream.set_wanted(table, is_wanted);
        }
        Ok(true)
    }

    /// Returns the fatal error for a change that is older than the publication.
    fn missed(&self) -> anyhow::Error {
        let missed = Missed {
            publication: self.publication.clone(),
            after: self.decoder.server_lsn(),
        };
        Stop::new(Exit::Slot, missed).into()
    }
}

/// Calls `on_row` with the event's row. A logical message is converted to one first.
fn pass_as_row(event: &Event<'_>, partitions: &HashSet<u32>, on_row: impl FnOnce(Row<'_>)) {
    let is_of_partition =
        matches!(event.content, Content::Row { table_oid, .. } if partitions.contains(&table_oid));
    let converted;
    let (shape, tuple) = match event.content {
        Content::Row { shape, tuple, .. } => (shape, tuple),
        Content::Message {
            messages,
            content,
            length,
        } => {
            converted = messages.row(content, length);
            let (shape, tuple) = &converted;
            (shape, Tuple::from_bytes(tuple))
        }
    };
    on_row(Row {
        shape,
        tuple,
        position: event.position,
        committed_at: event.committed_at,
        is_of_partition,
    });
}

/// Returns a timer that ticks whenever [`SlotCopy::ask`] is due.
pub fn ticks() -> Interval {
    let mut ticks = interval(ASK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Returns whether the stream failed at a change from before the publication was created.
pub fn is_before_publication(error: &anyhow::Error) -> bool {
    let stop = error.downcast_ref::<Stop>();
    stop.is_some_and(|stop| stop.cause.is::<Missed>())
}

/// Fails if the application's commits would wait for a stream with this name.
fn ensure_not_synchronous(facts: &SlotFacts, application: &str) -> Result<(), Stop> {
    let standbys = &facts.server.synchronous_standby_names;
    if !standbys.contains('*') && !standbys.contains(application) {
        return Ok(());
    }
    Err(stop!(
        Exit::Slot,
        "the server would treat {} as a synchronous standby, and commits would wait for it: synchronous_standby_names is {standbys:?}; name \
         the real standbys there, without *",
        application.replace(':', " ")
    ))
}

/// Returns the confirmed LSN of another program's slot, if a copy of it can be read in this database.
pub fn position(facts: &SlotFacts, name: &str) -> Result<Lsn, Stop> {
    let refused = |why: &str| Err(stop!(Exit::Slot, "slot {name} {why}"));
    let Some(slot) = &facts.slot else {
        let logical = facts.other_slots.iter().filter(|s| s.plugin.is_some());
        let logical: Vec<_> = logical.map(|slot| slot.name.as_str()).collect();
        return refused(&format!(
            "does not exist: name the slot that the connector reads (its `slot.name`). Logical slots of this server: {}",
            if logical.is_empty() {
                "none".into()
            } else {
                logical.join(", ")
            }
        ));
    };
    match (&slot.database, slot.confirmed_flush_lsn) {
        (None, _) => refused(
            "is a physical slot, from which no rows can be read: name the slot that the connector reads (its `slot.name`)",
        ),
        (Some(theirs), _) if *theirs != facts.database => refused(&format!(
            "belongs to database {theirs}, not to {}: name that database in `postgres.url`, or another slot",
            facts.database
        )),
        _ if slot.wal_status.as_deref() == Some("lost") || slot.restart_lsn.is_none() => refused(
            "is lost: the server removed its WAL, so its position cannot be read. Begin with a new slot and publish the rows of the table: \
             `walpost init --include-existing`",
        ),
        _ if slot.two_phase => refused(
            "was created with two_phase, so its position does not tell which prepared transactions were published: create a new slot with \
             `walpost init` while its reader still runs",
        ),
        (_, None) => refused("is still being created: run the command again when its reader runs"),
        (_, Some(position)) => Ok(position),
    }
}
