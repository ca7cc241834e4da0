//! `walpost init --from-slot`: our slot begins where another program's slot stands.
//!
//! The slot is a copy, which the server makes whole or not at all, and our row is written last. So there is no
//! state `creating`, which a plain `init` would finish with a slot at another position. What an interrupted
//! command leaves is a copy at the right position, which the next one uses.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{
    apply::records,
    plan::held,
    setup::{Setup, warn_all},
};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
    },
    config::Config,
    core::wal::position::Lsn,
    postgres::{
        admin::{
            activity::older_than_publication,
            install::Place,
            slot_position,
            take_over::{self, PublicationAge},
        },
        client::quote::literal,
        replication::connect,
        slot::{
            bookkeeping,
            facts::{Names, SlotFacts},
            health::{drop_slot_sql, ours},
            publication::{covers, warn_of_all_tables},
            query::query_facts,
            state::SlotState,
        },
    },
    stop,
    tools::slot_copy::{self, PGOUTPUT, SlotCopy, is_before_publication},
};

const APPLICATION: &str = "walpost:init";

const POLL_EVERY: Duration = Duration::from_millis(250);

/// The name under which the connector's slot is kept for going back. If ours is to have its name, it needs another.
fn kept_name(from: &str, ours: &str) -> String {
    if from != ours {
        return from.to_owned();
    }
    // A name has at most 63 characters.
    let start: String = from.chars().take(48).collect();
    format!("{start}_before_walpost")
}

/// Why a slot cannot be taken over yet.
enum Obstacle {
    /// These began before the publication was created; their changes cannot be decoded with it.
    Transactions(Vec<String>),
    /// The slot has such changes after its position.
    BeforePublication,
    /// The slot has changes from before the publication was altered.
    BeforeAltering,
    /// The process that reads it.
    Reader(String),
}

pub struct TakeOver<'a> {
    setup: &'a Setup,
    /// The other program's slot.
    from: &'a str,
}

impl<'a> TakeOver<'a> {
    pub fn new(setup: &'a Setup, from: &'a str) -> Self {
        TakeOver { setup, from }
    }

    /// Creates our slot as a copy, for a configuration that has no row in `walpost.slot` yet.
    pub async fn run(
        &self,
        config: &Config,
        facts: &SlotFacts,
        place: &Place<'_>,
    ) -> anyhow::Result<()> {
        let (from, name) = (self.from, self.setup.names().slot.as_str());
        let kept = kept_name(from, name);
        // An interrupted change of the plugin leaves only the kept slot.
        let is_set_aside = facts.slot.is_none() && self.facts_of(&kept).await?.slot.is_some();
        let source = if is_set_aside { kept.as_str() } else { from };
        slot_copy::position(&self.facts_of(source).await?, source)?;
        if let Some(slot) = facts.slot.as_ref().filter(|_| from != name) {
            ours(slot, &facts.database, name)?;
        }
        match &facts.publication {
            Some(_) => {
                covers(facts, self.setup.names()).map_err(|stop| with_new_publication(&stop))?;
                warn_all(warn_of_all_tables(facts, self.setup.names()));
            }
            None => self.setup.create_publication(facts, place).await?,
        }
        let before = records::prepare(self.setup, facts, place).await?;

        let (mut at, plugin) = self.wait_for(config, source).await?;
        if source != kept {
            at = self.copy(source, at, &kept, &plugin).await?;
            if plugin != PGOUTPUT {
                bookkeeping::drop_slot(self.setup.client(), source).await?;
            }
        }
        let at = self.copy(&kept, at, name, PGOUTPUT).await?;
        take_over::record(self.setup.client(), name, from, at).await?;
        records::record_ready(self.setup, &before, at).await?;
        self.setup.say(&format!(
            "took over the position of slot {from}: rows committed after {at} are published by `walpost run`"
        ))?;
        warn_of_kept(&kept, from);
        Ok(())
    }

    /// Checks that our slot, which has a row already, came from an earlier run of this command.
    pub async fn check_done(&self, state: &SlotState) -> anyhow::Result<()> {
        let (from, name) = (self.from, self.setup.names().slot.as_str());
        let kept = kept_name(from, name);
        let stands = self.facts_of(&kept).await?.confirmed();
        let begins = state.begins_at().filter(|_| state.is_created());
        let is_noted = take_over::is_recorded(self.setup.client(), name, from, begins).await?;
        let is_done = match stands {
            // After a restart of the server a slot may stand before its last position.
            Some(_) => stands == begins || (is_noted && stands < begins),
            // A plain `init` takes over a slot of its own name where it stands.
            None => is_noted || (from == name && begins.is_some()),
        };
        if is_done {
            if stands.is_some() {
                warn_of_kept(&kept, from);
            }
            return Ok(());
        }
        if stands.is_none() && from != name {
            slot_copy::position(&self.facts_of(from).await?, from)?;
        }
        let shown = |position: Option<Lsn>| position.map_or("none".into(), |at| at.to_string());
        Err(stop!(
            Exit::Slot,
            "slot {name} was initialised before, at another position ({}) than that of slot {kept} ({}). To begin at the connector's \
             position, run `walpost uninstall --force`, then {}. Nothing was changed",
            shown(begins),
            shown(stands),
            walpost("init").option("--from-slot", &kept).inline(),
        )
        .into())
    }

    fn names_with(&self, slot: &str) -> Names {
        Names {
            slot: slot.to_owned(),
            ..self.setup.names().clone()
        }
    }

    async fn facts_of(&self, slot: &str) -> anyhow::Result<SlotFacts> {
        query_facts(
            self.setup.client(),
            &self.names_with(slot),
            &self.setup.conninfo().user,
        )
        .await
    }

    /// Waits until the slot can be decoded with our publication and nothing reads it. Returns its position and plugin.
    async fn wait_for(&self, config: &Config, source: &str) -> anyhow::Result<(Lsn, String)> {
        let (mut is_decodable, mut tried_at, mut told) = (false, None, None);
        let mut deadline = self.setup.within().deadline;
        loop {
            let facts = self.facts_of(source).await?;
            let at = slot_copy::position(&facts, source)?;
            let obstacle = if is_decodable {
                let Some(holder) = &facts.holder else {
                    let plugin = facts.slot.and_then(|slot| slot.plugin);
                    return Ok((at, plugin.unwrap_or_default()));
                };
                let application = holder.application.as_deref();
                let application = application.unwrap_or("an unknown application");
                Obstacle::Reader(format!("pid {} ({application})", holder.pid))
            } else {
                let older =
                    older_than_publication(self.setup.client(), &self.setup.names().publication)
                        .await?;
                let age = self.publication_age(source, &facts).await?;
                is_decodable = match age {
                    // The connector's own publication usually is, however long its backlog.
                    PublicationAge::Older => true,
                    PublicationAge::Created
                        if older.is_empty() && tried_at.replace(at) != Some(at) =>
                    {
                        let began = Instant::now();
                        let is_decodable = self.is_decodable(config, source, &facts).await?;
                        // The decoding is no wait.
                        deadline += began.elapsed();
                        is_decodable
                    }
                    PublicationAge::Created | PublicationAge::Altered => false,
                };
                if is_decodable {
                    continue;
                } else if age == PublicationAge::Altered {
                    Obstacle::BeforeAltering
                } else if older.is_empty() {
                    Obstacle::BeforePublication
                } else {
                    Obstacle::Transactions(older)
                }
            };
            let (cause, fix) = self.explained(&obstacle, source);
            if Instant::now() >= deadline {
                return Err(stop!(
                    Exit::Slot,
                    "{cause}, still after {:?}. No slot was created. {fix}, then run this command again",
                    self.setup.within().timeout
                )
                .into());
            }
            let kind = std::mem::discriminant(&obstacle);
            if told.replace(kind) != Some(kind) {
                info!("waiting: {cause}. {fix}");
            }
            sleep(POLL_EVERY).await;
        }
    }

    fn explained(&self, obstacle: &Obstacle, source: &str) -> (String, &'static str) {
        let publication = &self.setup.names().publication;
        match obstacle {
            Obstacle::Transactions(older) => (
                format!(
                    "transactions that are older than publication {publication} are open: {}",
                    older.join("; ")
                ),
                "Let the connector run, and wait until they have ended",
            ),
            Obstacle::BeforePublication => (
                format!(
                    "slot {source} has changes that are older than publication {publication}, which cannot be decoded with it"
                ),
                "Let the connector run (start it again if you stopped it), and wait until it has confirmed an event written from now on",
            ),
            Obstacle::BeforeAltering => (
                format!(
                    "slot {source} retains changes from before publication {publication} was altered, which may be missing from its stream"
                ),
                "Let the connector run until it has confirmed events for a minute, or set `postgres.publication` to a new name",
            ),
            Obstacle::Reader(reader) => (
                format!("slot {source} is active: {reader} reads it"),
                "Stop the connector now (a paused one keeps its slot)",
            ),
        }
    }

    async fn publication_age(
        &self,
        source: &str,
        facts: &SlotFacts,
    ) -> anyhow::Result<PublicationAge> {
        let (publication, tables) = (
            &self.setup.names().publication,
            Vec::from_iter(facts.oids()),
        );
        take_over::publication_age(self.setup.client(), publication, source, &tables).await
    }

    /// All changes after the slot's position can be decoded with our publication.
    async fn is_decodable(
        &self,
        config: &Config,
        source: &str,
        facts: &SlotFacts,
    ) -> anyhow::Result<bool> {
        let (server, names) = (
            (self.setup.conninfo(), self.setup.client()),
            self.names_with(source),
        );
        let mut copy = SlotCopy::open(config, server, (&names, facts), APPLICATION).await?;
        let end = copy.end_of_wal().await?;
        match copy.read_to(end, |_| true).await {
            Err(error) if is_before_publication(&error) => Ok(false),
            read => read,
        }
    }

    /// Copies a slot that stands at `at`, unless an interrupted command did. Returns the position of the copy.
    async fn copy(&self, slot: &str, at: Lsn, name: &str, plugin: &str) -> anyhow::Result<Lsn> {
        let facts = self.facts_of(name).await?;
        let Some(there) = &facts.slot else {
            let mut connection = connect::connect(self.setup.conninfo(), APPLICATION).await?;
            return slot_position::copy(&mut connection, slot, name, false, plugin).await;
        };
        if there.active {
            return Err(held(name, &facts).into());
        }
        let stands = slot_copy::position(&facts, name)?;
        // The kept slot has the connector's plugin, also after ours has got pgoutput.
        let has_plugin = name != self.setup.names().slot || there.plugin.as_deref() == Some(plugin);
        if stands == at && has_plugin {
            return Ok(at);
        }
        Err(stop!(
            Exit::Slot,
            "slot {name} exists already, at {stands}, and is no copy of slot {slot} at {at}"
        )
        .with_fix(
            ". ",
            Fix::steps(FixId::DropBlockingSlot)
                .text("If nothing needs it, drop it with ")
                .sql(RunAs::Walpost, drop_slot_sql(name))
                .text(", then run this command again"),
        )
        .into())
    }
}

/// A publication that is repaired now would still lack the rows between the slot's position and the repair.
fn with_new_publication(refusal: &Stop) -> Stop {
    stop!(
        refusal.exit,
        "{refusal}. A change of the publication does not apply to rows that the slot already has: with `--from-slot`, set \
         `postgres.publication` to a new name instead, and run this command again while the connector runs"
    )
}

fn warn_of_kept(kept: &str, from: &str) {
    let what = match kept == from {
        true => format!("slot {kept} stays as it was"),
        false => format!("the connector's slot is kept as {kept}"),
    };
    warn!(
        "{what}, for going back, and retains WAL until you drop it: `SELECT pg_drop_replication_slot({})`",
        literal(kept)
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_connectors_slot_gets_another_name_only_if_ours_needs_it() {
        assert_eq!(kept_name("debezium", "walpost"), "debezium");
        assert_eq!(kept_name("debezium", "debezium"), "debezium_before_walpost");
        let longest = "x".repeat(63);
        assert_eq!(kept_name(&longest, &longest).len(), 63);
    }
}
