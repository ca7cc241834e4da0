//! The steps that `walpost init` and `walpost recover` share: publication, schema and slot.
//!
//! A slot decodes only with publications that existed when it was created, so it comes last. Its row
//! in `walpost.slot` has state `creating` from before its creation until [`Setup::record_ready`]. A
//! command that is interrupted in between leaves that state, and the next one replaces the slot.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use crate::{
    commands::output::Out,
    config::{Config, mappings},
    core::wal::position::Lsn,
    error::{Exit, Stop},
    postgres::{
        admin::{
            activity::{blamed, blockers},
            create_slot::{Made, Within, create_slot, make_failover},
            install::{self, Place},
            server_settings::Session,
        },
        client::{
            conninfo::ConnInfo,
            error::{ON_MANAGED, explain},
            quote::literal,
            sql,
        },
        outbox::{cleanup, order_by, reader::Reader},
        slot::{
            backfill::{self, Request},
            bookkeeping,
            facts::{Names, Slot, SlotFacts, can_decode},
            health::{lacks_failover, ours, without_two_phase},
            horizon, lock,
            publication::{covers, create_publication, wider},
            query::{query_facts, query_facts_at_rest},
            schema_version,
            timeline::History,
        },
    },
    stop,
};

/// Between two attempts to drop a slot that the server still uses.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// The session of a command that creates the slot.
pub struct Setup {
    names: Names,
    conninfo: ConnInfo,
    client: Client,
    within: Within,
    out: Out,
}

impl Setup {
    /// Connects. `command` is what messages ask the operator to run again.
    pub async fn open(
        names: Names,
        conninfo: ConnInfo,
        timeout: Duration,
        command: &'static str,
        out: Out,
    ) -> anyhow::Result<Setup> {
        let application = command.replace(' ', ":");
        let client = sql::connect(&conninfo, &application).await?;
        sql::without_time_limits(&client).await.map_err(explain)?;
        Ok(Setup {
            names,
            conninfo,
            client,
            within: Within {
                timeout,
                deadline: Instant::now() + timeout,
                command,
            },
            out,
        })
    }

    pub fn names(&self) -> &Names {
        &self.names
    }

    pub fn conninfo(&self) -> &ConnInfo {
        &self.conninfo
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns `--timeout` and its deadline.
    pub fn within(&self) -> Within {
        self.within
    }

    pub fn out(&self) -> Out {
        self.out
    }

    /// Waits for other commands. From here on `--timeout` also limits the wait for each of the server's locks.
    pub async fn lock(&self) -> anyhow::Result<()> {
        sql::set_lock_timeout(&self.client, self.within.timeout).await?;
        lock::take_for_setup(&self.client, self.within.deadline, "--timeout").await
    }

    pub async fn facts(&self) -> anyhow::Result<SlotFacts> {
        let mut facts = query_facts(&self.client, &self.names, &self.conninfo.user).await?;
        History::default()
            .complete(&self.conninfo, &mut facts)
            .await?;
        Ok(facts)
    }

    pub async fn session(&self) -> anyhow::Result<Session> {
        Session::query(&self.client).await
    }

    /// Opens a reader for each table. Refuses those that cannot be read in the order of their events.
    pub async fn readers(&self, config: &Config) -> anyhow::Result<Vec<Reader>> {
        let application = self.within.command.replace(' ', ":");
        let mut readers = Vec::new();
        for mapping in &mappings(config)? {
            let reader = Reader::open(&self.conninfo, mapping, &application).await?;
            warn_all(order_by::check(&reader, true).await?);
            readers.push(reader);
        }
        Ok(readers)
    }

    /// Warns of tables where an operator's request can include rows from before the slot.
    pub async fn warn_of_old_rows(&self) -> anyhow::Result<()> {
        for outbox in backfill::cleaned_above_old_rows(&self.client, &self.names).await? {
            tracing::warn!(
                "{outbox} may hold rows from before the slot, and clean-up may have removed newer ones. If such a row is published, an old event \
                 can become the last record of its key: see `walpost docs cleanup`"
            );
        }
        Ok(())
    }

    /// Creates the publication, or checks the one that exists.
    pub async fn ensure_publication(
        &self,
        facts: &SlotFacts,
        place: &Place<'_>,
    ) -> anyhow::Result<()> {
        if let Some(publication) = &facts.publication {
            warn_all(wider(publication, &self.names));
            return self.check_coverage(facts);
        }
        install::make_publication(&self.client, &self.names, place).await?;
        self.out.print_line(&format!(
            "created publication {} for {}, inserts only",
            self.names.publication,
            self.names.listed()
        ))
    }

    /// Checks that the publication exists and covers the tables.
    pub fn check_coverage(&self, facts: &SlotFacts) -> anyhow::Result<()> {
        if facts.publication.is_none() || facts.tables.iter().any(|found| found.table.is_none()) {
            anyhow::bail!(
                "a table or the publication was dropped meanwhile: run `walpost init` again"
            );
        }
        Ok(covers(facts, &self.names)?)
    }

    /// Creates or migrates schema `walpost`. Returns whether that changed anything.
    pub async fn migrate(&self, facts: &SlotFacts, place: &Place<'_>) -> anyhow::Result<bool> {
        let made = install::make_schema(&self.client, facts.schema_version, place).await?;
        if let Some(made) = &made {
            self.out.print_line(made)?;
        }
        Ok(made.is_some())
    }

    /// Creates the slot, or takes over one that is there. `requests`: what `run` publishes before it reads the
    /// slot; `None`: what was requested before. Returns where the slot begins.
    pub async fn new_slot(
        &self,
        facts: &SlotFacts,
        requests: Option<&[Request]>,
    ) -> anyhow::Result<Lsn> {
        let session = self.session().await?;
        let place = Place {
            role: &session.role,
            database: &facts.database,
        };
        let begun = facts.record.is_some();
        let adopted = match &facts.slot {
            Some(slot) if !begun => Some(self.adopt(slot, facts)?),
            _ => None,
        };
        // In a transaction of its own and before the slot, which knows only what was there before.
        self.ensure_publication(facts, &place).await?;
        self.migrate(facts, &place).await?;
        horizon::forget_foreign(&self.client).await?;
        let before = self.facts().await?;
        self.check_coverage(&before)?;
        let at = match adopted {
            Some(at) => {
                if let Some(requests) = requests {
                    backfill::request(&self.client, &self.names.slot, requests).await?;
                }
                at
            }
            None => {
                self.replace_slot(facts, begun, requests)
                    .await?
                    .consistent_point
            }
        };
        self.record_ready(&before, at).await?;
        let verb = if adopted.is_some() {
            "took over"
        } else {
            "created"
        };
        self.out.print_line(&format!(
            "{verb} slot {}: rows committed after {at} are published by `walpost run`",
            self.names.slot
        ))?;
        Ok(at)
    }

    /// Records the slot, which begins at `at`, as ready. `before`: the facts before it was made.
    pub async fn record_ready(&self, before: &SlotFacts, at: Lsn) -> anyhow::Result<()> {
        let facts = self.facts().await?;
        if facts.fingerprint() != before.fingerprint() {
            return Err(stop!(
                Exit::Slot,
                "publication {} was changed while the slot was created: run `{}` again",
                self.names.publication,
                self.within.command
            )
            .into());
        }
        self.enable_failover(&facts).await?;
        bookkeeping::made(&self.client, &facts, &self.names, at).await
    }

    /// Records for clean-up which rows are older than the slot. If that fails, clean-up does it later.
    pub async fn note_before(&self, config: &Config) -> anyhow::Result<()> {
        let application = self.within.command.replace(' ', ":");
        let noted = cleanup::note_before(&self.conninfo, &mappings(config)?, &application).await;
        if let Err(error) = noted {
            tracing::debug!("rows from before the slot are not known yet: {error:#}");
        }
        Ok(())
    }

    /// Checks a slot that has no row in `walpost.slot`, such as one that the script of `--print-sql`
    /// created. Returns its position.
    fn adopt(&self, slot: &Slot, facts: &SlotFacts) -> Result<Lsn, Stop> {
        let name = &self.names.slot;
        let or_take_over = |refusal: Stop| {
            if slot.database.as_ref() == Some(&facts.database) {
                stop!(
                    refusal.exit,
                    "{refusal}. If walpost replaces that program, take over at its position: `walpost init --from-slot {name}`"
                )
            } else {
                refusal
            }
        };
        ours(slot, &facts.database, name).map_err(or_take_over)?;
        without_two_phase(slot, name)?;
        if slot.active {
            return Err(or_take_over(held(name, facts)));
        }
        if facts.publication.is_none() {
            return Err(stop!(
                Exit::Slot,
                "slot {name} exists but publication {} does not: rows written since the slot was created cannot be decoded. If no program reads the \
                 slot, drop it with `SELECT pg_drop_replication_slot({})`, then `walpost init` again. Patroni creates a slot that is in its \
                 `slots:` setting again: there, first run `{}`, then drop the slot, and run `walpost init` when it is back",
                self.names.publication,
                literal(name),
                create_publication(&self.names),
            ));
        }
        match (slot.confirmed_flush_lsn, slot.wal_status.as_deref()) {
            (Some(at), Some("reserved" | "extended" | "unreserved")) => Ok(at),
            (_, status) => Err(stop!(
                Exit::Slot,
                "slot {name} cannot be read from (WAL {}): drop it with `SELECT pg_drop_replication_slot({})`, then `walpost init` again",
                status.unwrap_or("not reserved"),
                literal(name)
            )),
        }
    }

    /// Drops an unusable slot of ours, and waits until the server has released it.
    async fn drop_old(&self, slot: &Slot, database: &str) -> anyhow::Result<()> {
        let name = &self.names.slot;
        ours(slot, database, name)?;
        loop {
            bookkeeping::drop_slot(&self.client, name).await?;
            let facts = self.facts().await?;
            if facts.slot.is_none() {
                return Ok(());
            }
            if Instant::now() >= self.within.deadline {
                return Err(self.explain_remaining_slot(&facts).await?.into());
            }
            sleep(POLL_EVERY).await;
        }
    }

    async fn explain_remaining_slot(&self, facts: &SlotFacts) -> anyhow::Result<Stop> {
        let name = &self.names.slot;
        let slot = facts.slot.as_ref();
        Ok(match slot.and_then(|s| s.active_pid) {
            Some(pid) if slot.is_some_and(|s| s.confirmed_flush_lsn.is_none()) => stop!(
                Exit::Grace,
                "slot {name}: the server is still creating it for an earlier command (pid {pid}){}. Wait for it, or end it with `SELECT \
                 pg_terminate_backend({pid})`; then run `{}` again",
                blamed(&blockers(&self.client, pid).await?),
                self.within.command
            ),
            _ => held(name, facts),
        })
    }

    /// Creates the slot in the place of any old one. `begun`: its row existed before this command.
    async fn replace_slot(
        &self,
        facts: &SlotFacts,
        begun: bool,
        requests: Option<&[Request]>,
    ) -> anyhow::Result<Made> {
        let name = &self.names.slot;
        bookkeeping::creating(&self.client, name, requests).await?;
        if let Some(slot) = &facts.slot {
            // It is incomplete or unusable. The server may still be creating it.
            self.drop_old(slot, &facts.database).await?;
            self.out
                .print_line(&format!("dropped slot {name}, which could not be used"))?;
        }
        match self.create(facts).await {
            Ok(made) => Ok(made),
            Err(error) => {
                let ended = Exit::of(&error) == Exit::Grace;
                if let Err(why) = self.undo(ended, begun).await {
                    tracing::warn!(
                        "slot {name} stays marked as incomplete until the next `walpost init`: {why:#}"
                    );
                }
                Err(error)
            }
        }
    }

    /// Turns the slot into a failover slot, if that is configured. Returns whether it changed.
    pub async fn enable_failover(&self, facts: &SlotFacts) -> anyhow::Result<bool> {
        let name = &self.names.slot;
        let Some(slot) = facts
            .slot
            .as_ref()
            .filter(|_| lacks_failover(facts, &self.names))
        else {
            return Ok(false);
        };
        ours(slot, &facts.database, name)?;
        let facts = query_facts_at_rest(&self.client, &self.names, &self.conninfo.user).await?;
        if facts.slot.as_ref().is_some_and(|slot| slot.active) {
            return Err(held(name, &facts).into());
        }
        make_failover(&self.conninfo, name).await?;
        self.out
            .print_line(&format!("slot {name} is now a failover slot"))?;
        Ok(true)
    }

    async fn create(&self, facts: &SlotFacts) -> anyhow::Result<Made> {
        // A mark below the slot's first position lets `recover` leave out the rows from before it.
        let tables = facts.tables.iter().filter_map(|found| found.table.as_ref());
        let tables: Vec<_> = tables.map(|table| i64::from(table.oid)).collect();
        horizon::write(&self.client, &tables).await?;
        let made = create_slot(&self.conninfo, &self.client, &self.names, self.within).await?;
        let (here, there) = (&facts.server.system_identifier, &made.system_identifier);
        anyhow::ensure!(
            here == there,
            "two connections reached different clusters, with system identifiers {here} and {there}"
        );
        Ok(made)
    }

    /// Cleans up after a failed creation. `ended`: we cancelled it, so a slot that exists
    /// nevertheless is ours.
    async fn undo(&self, ended: bool, begun: bool) -> anyhow::Result<()> {
        if ended {
            bookkeeping::drop_slot(&self.client, &self.names.slot).await?;
            let slot = self.facts().await?.slot;
            anyhow::ensure!(slot.is_none(), "the server is still creating it");
        }
        // A row of an earlier attempt stays, with its generation.
        if begun {
            return Ok(());
        }
        bookkeeping::forget(&self.client, &self.names.slot).await
    }
}

/// Checks that the server is a primary that can decode, and that we can migrate its schema.
pub fn possible(facts: &SlotFacts, session: &Session) -> Result<(), Stop> {
    if facts.server.in_recovery {
        return Err(stop!(
            Exit::Error,
            "the server is a standby: run this command on the primary"
        ));
    }
    if !can_decode(&session.wal_level, facts.server.version_num) {
        return Err(stop!(
            Exit::Error,
            "wal_level is {}, and logical decoding needs logical: as a superuser run `ALTER SYSTEM SET wal_level = 'logical'` (under Patroni: `patronictl edit-config`) and restart the server{ON_MANAGED}",
            session.wal_level
        ));
    }
    match facts.schema_version {
        Some(found) if !schema_version::can_migrate(found) => {
            schema_version::check(found, &facts.database)
        }
        _ => Ok(()),
    }
}

/// Returns the error for a slot that another process reads.
pub fn held(slot: &str, facts: &SlotFacts) -> Stop {
    let holder = facts.holder.as_ref();
    stop!(
        Exit::Slot,
        "slot {slot} is read by pid {} ({}): stop that program, or choose another name (`postgres.slot`)",
        holder.map_or(0, |h| h.pid),
        holder
            .and_then(|h| h.application.as_deref())
            .unwrap_or("an unknown application")
    )
}

pub fn warn_all(warnings: impl IntoIterator<Item = String>) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}
