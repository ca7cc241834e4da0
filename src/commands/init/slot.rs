//! The slot: made, taken over, or made again after an init that was interrupted.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Init;
use crate::{
    core::wal::position::Lsn,
    error::{Exit, Stop},
    postgres::{
        admin::{
            activity::{blamed, blockers},
            create_slot::{Made, create_slot, make_failover},
        },
        client::quote::literal,
        slot::{
            backfill::Request,
            bookkeeping,
            facts::{Slot, SlotFacts},
            health::{lacks_failover, ours, without_two_phase},
            horizon,
            publication::create_publication,
            query::query_facts_at_rest,
        },
    },
    stop,
};

const POLL_EVERY: Duration = Duration::from_millis(200);

impl Init {
    /// A slot that is there without our row: made by hand, with the same rights and SQL.
    pub(super) fn adopt(&self, slot: &Slot, facts: &SlotFacts) -> Result<Lsn, Stop> {
        let name = &self.names.slot;
        let or_take_over = |refusal: Stop| match slot.database.as_ref() == Some(&facts.database) {
            true => stop!(
                refusal.exit,
                "{refusal}. If walpost replaces that program, take over at its position: `walpost init --from-slot {name}`"
            ),
            false => refusal,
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

    /// One of ours that is of no use any more.
    pub async fn drop_old(&self, slot: &Slot, database: &str) -> anyhow::Result<()> {
        let name = &self.names.slot;
        ours(slot, database, name)?;
        loop {
            bookkeeping::drop_slot(&self.client, name).await?;
            let facts = self.facts().await?;
            if facts.slot.is_none() {
                return Ok(());
            }
            if Instant::now() >= self.within.deadline {
                return Err(self.still_there(&facts).await?.into());
            }
            sleep(POLL_EVERY).await;
        }
    }

    async fn still_there(&self, facts: &SlotFacts) -> anyhow::Result<Stop> {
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

    pub(super) async fn make(
        &self,
        facts: &SlotFacts,
        begun: bool,
        requests: Option<&[Request]>,
    ) -> anyhow::Result<Made> {
        let name = &self.names.slot;
        bookkeeping::creating(&self.client, name, requests).await?;
        if let Some(slot) = &facts.slot {
            // Half-made, or of no use any more. Perhaps the server is still at work on it.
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

    /// Makes the slot that is there one that standbys keep in step, if that is asked for; `true`
    /// when it was none.
    pub(super) async fn failover(&self, facts: &SlotFacts) -> anyhow::Result<bool> {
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
        // Below the slot's beginning: should its place be lost, rows from before it are known.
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

    /// After a creation that failed. `ended`: it was ours that was ended, so a slot that is there
    /// nevertheless is ours too.
    async fn undo(&self, ended: bool, begun: bool) -> anyhow::Result<()> {
        if ended {
            bookkeeping::drop_slot(&self.client, &self.names.slot).await?;
            let slot = self.facts().await?.slot;
            anyhow::ensure!(slot.is_none(), "the server is still creating it");
        }
        // A row of an earlier attempt stays, with its generation.
        match begun {
            true => Ok(()),
            false => bookkeeping::forget(&self.client, &self.names.slot).await,
        }
    }
}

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
