//! The steps from no connection to a running stream: [`connect`], [`acquire`], [`start_stream`].
//!
//! Only one publisher may read a slot. It holds advisory locks on its replication connection, and the
//! others *stand by* until those are free. The one that gets the locks *takes the slot over*: it raises
//! a number in table `walpost.slot`, the *epoch*, after which an earlier publisher can write nothing.
//!
//! A *check* reads the state of the slot and its publication on a second connection, and fails if they
//! are not fit to be read. It also compares the slot with the *reserve*, the LSN up to which that table
//! records the WAL as walpost's own. A slot beyond the reserve was moved by another program.
//!
//! The slot is checked three times. The first check finds the server and the tables to lock. The
//! second runs under the locks, so no other walpost can change its result. The third runs once the
//! slot is active, so no other reader can either.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow};
use tokio::time::timeout;
use tokio_postgres::Client;
use tracing::warn;

use super::{
    halt::{self, Halts},
    promotion, receipts,
    server::ServerId,
    slot::SlotKeeper,
    standby,
};
use crate::{
    base::error::Failure,
    config::Config,
    core::{OwnedSlot, Start, dead_letter::messages::SlotOwner, wal::position::Lsn},
    pipeline::driver::Driver,
    postgres::{
        client::sql,
        outbox::stream_schema,
        replication::session::ReplicationSession,
        slot::{
            facts::{SlotFacts, TableFacts},
            health::{behind_record, unmoved},
            renames::{self, NamesByOid},
        },
    },
    sink::SinkIo,
};

/// The server ends a session that holds the locks without streaming once it is idle for this long,
/// which frees the locks of a dead client. It exceeds the checks between two statements.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often that session is used while a slow step runs on another connection.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// A rename rewrites each dead letter of its table, and an operator may have one locked.
const RENAME_TIMEOUT: Duration = Duration::from_secs(600);
const RENAME_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A replication connection to the server that the first check has found.
pub struct Connected {
    session: ReplicationSession,
    server: ServerId,
    table_oids: Vec<u32>,
}

/// The slot in a new epoch, with the session that holds its locks.
pub struct Owned {
    pub session: ReplicationSession,
    /// The result of the check under the locks.
    pub facts: SlotFacts,
    /// Where the stream begins.
    pub confirmed: Lsn,
}

impl Owned {
    pub fn server(&self) -> ServerId {
        ServerId::of(&self.facts)
    }
}

/// Checks the slot and opens the replication connection.
pub async fn connect(
    slot: &mut SlotKeeper,
    halts: &Halts,
    receive_timeout: Duration,
) -> Result<Connected, Failure> {
    let facts = slot.check().await?;
    // An earlier publisher may have halted at an event, which lasts until `walpost resume`.
    halts.ensure_none_recorded(&facts)?;
    let server = ServerId::of(&facts);
    slot.accept_server(&server)?;
    // Lower the reserve to what our last stream has confirmed. This comes before the locks, which
    // another publisher may get first.
    slot.lower_reserve().await?;
    let application = slot.application_name();
    let mut session = ReplicationSession::open(slot.info(), &application, receive_timeout).await?;
    slot.accept_host()?;
    server.ensure_same(&ServerId::query(&mut session).await?)?;
    let table_oids = table_oids(&facts)?;
    session.set_idle_timeout(IDLE_TIMEOUT).await?;
    Ok(Connected {
        session,
        server,
        table_oids,
    })
}

/// Takes the locks, as a standby for as long as another process holds them, and starts an epoch.
pub async fn acquire(
    slot: &mut SlotKeeper,
    halts: &Halts,
    connected: Connected,
    config: &Config,
) -> Result<Owned, Failure> {
    let mut session = connected.session;
    standby::take_locks(slot, &mut session, connected.table_oids).await?;
    // A standby may have waited for days, so the hosts are asked only now.
    slot.confirm_host().await?;
    let mut facts = slot.check().await?;
    let renamed = renames::pending(&facts, slot.names());
    if !renamed.is_empty() {
        let client = sql::connect(slot.info(), &slot.application_name()).await?;
        keep_alive_during(&mut session, follow_renames(&client, &renamed)).await?;
        facts = slot.check().await?;
    }
    halts.ensure_none_recorded(&facts)?;
    connected.server.ensure_same(&ServerId::of(&facts))?;
    // Fails if another program has advanced the slot, which then has passed unpublished rows.
    unmoved(&facts, slot.names())?;
    let confirmed = facts
        .start()
        .context("the slot has no position")
        .map_err(Failure::Transient)?;
    promotion::warn_if_unverified(slot, config, &facts).await;
    promotion::advise_audit(slot, config, &facts);
    let is_exactly_once = config.delivery.is_exactly_once();
    slot.take_over(&facts, confirmed, is_exactly_once).await?;
    if let Some(warning) = behind_record(&facts, slot.names(), is_exactly_once) {
        warn!("{warning}");
    }
    halt::lift_recorded(slot, &facts).await?;
    Ok(Owned {
        session,
        facts,
        confirmed,
    })
}

/// Gives stored dead letters the new names of their renamed tables.
async fn follow_renames(client: &Client, renamed: &NamesByOid) -> Result<(), Failure> {
    let followed = timeout(RENAME_TIMEOUT, async {
        sql::without_time_limits(client).await?;
        sql::set_lock_timeout(client, RENAME_LOCK_TIMEOUT).await?;
        renames::follow(client, renamed).await
    });
    let answer = followed
        .await
        .context("no answer while recording a table's new name");
    answer
        .map_err(Failure::Transient)?
        .map_err(Failure::Transient)
}

/// Loads what the engine needs before the first row, and starts replication.
pub async fn start_stream(
    slot: &mut SlotKeeper,
    driver: &mut Driver<impl SinkIo>,
    owned: Owned,
) -> Result<(ReplicationSession, Start), Failure> {
    let Owned {
        mut session,
        facts,
        confirmed,
    } = owned;
    let epoch = slot.epoch();
    let owner = SlotOwner {
        slot: slot.names().slot.clone(),
        epoch,
        timeline: facts.server.timeline,
        generation: facts.state.generation().unwrap_or_default(),
    };
    // Only exactly-once delivery has receipts, which name what Kafka has already.
    let receipts = receipts::read(slot, driver, &facts, &owner, confirmed);
    let (delivered, receipted) = keep_alive_during(&mut session, receipts).await?.unzip();
    let (tables, types) = stream_schema::read(&mut session, &facts).await?;
    let dead_letters = driver.load_dead_letters(
        owner,
        confirmed,
        facts.repeats_to(),
        receipted,
        tables.clone(),
        types.clone(),
    );
    let dead_letters = keep_alive_during(&mut session, dead_letters).await?;
    let wal_sender_timeout = session.ensure_wal_sender_timeout().await?;

    standby::start_replication(slot, &mut session, confirmed).await?;
    let verified_at = Instant::now();
    let latest = ensure_unchanged(slot).await?;
    slot.set_last_server(ServerId::of(&facts));
    let record = facts.state.record();
    let start = Start::Stream {
        slot: OwnedSlot {
            confirmed,
            // The stream's first check raises the reserve.
            reserved: confirmed,
            epoch,
            server: facts.server.identity(),
            pid: session.pid(),
            wal_sender_timeout,
            verified_at,
            publication_checked_to: covered_wal(&facts, &latest).unwrap_or(Lsn::ZERO),
            tables,
            types,
            dead_letters: Some(dead_letters),
            delivered,
        },
        quiet_key: record.and_then(|record| record.quiet_key.clone()),
    };
    Ok((session, start))
}

/// Returns the end of the WAL that two successful checks in a row show to have no change of the publication.
/// A backlog before that LSN waits for no further check.
fn covered_wal(earlier: &SlotFacts, later: &SlotFacts) -> Option<Lsn> {
    let is_covered = !later.is_changing && later.server.identity() == earlier.server.identity();
    earlier.server.wal_lsn.filter(|_| is_covered)
}

/// Fails if the slot was moved or recreated since the take-over. Until the stream starts, a reader
/// that ignores the locks (pg_recvlogical, an SQL function) can consume rows.
async fn ensure_unchanged(slot: &mut SlotKeeper) -> Result<SlotFacts, Failure> {
    let facts = slot.check().await?;
    unmoved(&facts, slot.names())?;
    if facts.state.epoch() != Some(slot.epoch()) {
        return Err(Failure::Transient(anyhow!(
            "slot {} was made again while its stream began",
            slot.names().slot
        )));
    }
    Ok(facts)
}

/// Runs `work` and pings the session meanwhile, so that [`IDLE_TIMEOUT`] does not end its locks.
async fn keep_alive_during<T>(
    session: &mut ReplicationSession,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut work = pin!(work);
    loop {
        if let Ok(result) = timeout(PING_INTERVAL, &mut work).await {
            return result;
        }
        session.ping().await?;
    }
}

fn table_oids(facts: &SlotFacts) -> Result<Vec<u32>, Failure> {
    let oid = |found: &TableFacts| Some(found.table.as_ref()?.oid);
    let oids: Option<_> = facts.tables.iter().map(oid).collect();
    oids.context("a table was dropped")
        .map_err(Failure::Transient)
}
