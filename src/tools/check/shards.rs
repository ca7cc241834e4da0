//! Shards that are missing, doubled or differ.

use tokio_postgres::Client;

use super::within;
use crate::{
    base::{command_line::walpost, finding::Findings, fix::Fix, problem::Problem},
    config::{Config, Shard},
    postgres::{
        client::quote::table,
        slot::{
            facts::{Names, SlotFacts},
            shards::{Peer, Peers, Slots, hashed_type, own_shard},
        },
    },
};

/// Finds the shards of our number that have no slot.
pub async fn missing_shards(client: &Client, names: &Names, facts: &SlotFacts) -> Option<Problem> {
    let table = facts.oids().next();
    // After a table was replaced, the repair of our own slot comes first.
    let is_ours = |oid: u32| facts.state.record().is_some_and(|it| it.has_table(oid));
    let table = table.filter(|oid| own_shard(names).is_some() && is_ours(*oid))?;
    let peers = Peers::query(client, names, table).await;
    let (what, fix) = peers.ok()?.missing_shards()?;
    Some(Problem::new(what, ": ", fix))
}

/// Warns after `init` of what `check` would find.
pub async fn warn_of_shards(client: &Client, names: &Names, facts: &SlotFacts) {
    let mut findings = Findings::default();
    check_slots(client, names, facts, &mut findings).await;
    for found in findings.found() {
        if let Some(fix) = &found.fix {
            tracing::warn!("{}; {fix}", found.message);
        }
    }
}

/// The part of `walpost check`. It finds nothing if no table has shards.
pub async fn check(
    client: &Client,
    config: &Config,
    (names, facts): (&Names, &SlotFacts),
    findings: &mut Findings,
) {
    check_slots(client, names, facts, findings).await;
    if config.postgres.shard.is_some() {
        check_key_types(client, config, facts, findings).await;
    }
}

async fn check_slots(client: &Client, names: &Names, facts: &SlotFacts, findings: &mut Findings) {
    if facts.schema_version.is_none_or(|version| version < 1) || facts.server.in_recovery {
        return;
    }
    let slots = Slots::query(client, names).await;
    for (outbox, found) in names.tables.iter().zip(&facts.tables) {
        let Some(found) = &found.table else { continue };
        let name = table(&outbox.table);
        match slots.as_ref().map(|slots| slots.of_table(found.oid)) {
            Ok(peers) => {
                let mut judge = Judge {
                    table: &name,
                    peers: &peers,
                    is_initialised: !facts.state.is_absent(),
                    findings: &mut *findings,
                };
                judge.layouts(&names.slot);
                if let Some(own) = own_shard(names) {
                    judge.shards(own);
                }
            }
            Err(error) => {
                let message = format!("table {name}: cannot read which slots it has: {error:#}");
                let fix = "repair the cause that the server reports";
                findings.warn("shard.missing", &name, message, fix);
            }
        }
    }
}

/// Judges the slots of one table.
struct Judge<'a> {
    table: &'a str,
    peers: &'a Peers,
    /// Our own slot is. Until then the set-up is under way, and nothing fails.
    is_initialised: bool,
    findings: &'a mut Findings,
}

impl Judge<'_> {
    fn report(&mut self, id: &'static str, what: &str, fix: impl Into<Fix>) {
        let message = format!("table {}: {what}", self.table);
        if self.is_initialised {
            self.findings.fail(id, self.table, message, fix);
        } else {
            self.findings.warn(id, self.table, message, fix);
        }
    }

    fn layouts(&mut self, own: &str) {
        let others = listed(self.peers.strangers());
        if !others.is_empty() {
            self.report(
                "shard.doubled",
                &format!(
                    "slot {own} has the same rows as {others}, with another number of shards. Only one number is published at a time, and \
                     the other slots retain WAL"
                ),
                "correct `postgres.shard`, or finish the change of their number (`walpost docs shards`) and uninstall each \
                 slot that is left over. A publisher for a second destination needs a `postgres.group` of its own",
            );
        }
    }

    fn shards(&mut self, own: Shard) {
        let (peers, before) = (self.peers, self.findings.found().len());
        if let Some((what, fix)) = peers.missing_shards() {
            self.report("shard.missing", &what, fix);
        }
        let is_running = peers.siblings().any(|peer| peer.is_read);
        for shard in own.all() {
            let slots = || peers.siblings().filter(move |p| p.shard() == Some(shard));
            if slots().count() > 1 {
                self.report(
                    "shard.doubled",
                    &format!("shard {shard} has several slots: {}", listed(slots())),
                    "uninstall all but one, and give the shards the same `postgres.slot`",
                );
            } else if let Some(peer) = slots().next().filter(|_| shard != own) {
                self.sibling(shard, peer, is_running);
            }
        }
        self.filters();
        if self.findings.found().len() == before {
            let message = format!("table {}: its other shards are complete", self.table);
            self.findings.pass("shard.missing", self.table, message);
        }
    }

    fn sibling(&mut self, shard: Shard, peer: &Peer, is_running: bool) {
        let slot = &peer.slot;
        if peer.is_lost {
            self.report(
                "shard.missing",
                &format!("slot {slot} of shard {shard} is lost, so its rows are not published"),
                &format!(
                    "run {}",
                    walpost("status").option("--shard", shard).inline()
                ),
            );
        } else if is_running && !peer.is_read && !peer.has_backfill {
            let message = format!(
                "table {}: no publisher reads shard {shard}, so its rows wait and slot {slot} retains WAL",
                self.table
            );
            let fix = format!("start {}", walpost("run").option("--shard", shard).inline());
            self.findings
                .warn("shard.unread", self.table, message, &fix);
        }
    }

    /// Shards that hash different columns publish some rows twice, and others never.
    fn filters(&mut self) {
        // The filter of a slot that awaits `recover` is not known.
        let peers = self.peers;
        let known = || peers.siblings().filter(|peer| peer.filters.is_some());
        let common = |peer: &Peer| Some(peer.shard()?.common_part(peer.filter.as_deref()?));
        let Some(first) = known().next() else {
            return;
        };
        if let Some(other) = known().find(|peer| common(peer) != common(first)) {
            self.report(
                "shard.differs",
                &format!(
                    "slots {} and {} were initialised with different values of `key` or `where`, so rows may belong to no shard",
                    first.slot, other.slot
                ),
                "give all shards the same file, and run `walpost check` with each; then `walpost replay` publishes rows that were left out",
            );
        }
    }
}

fn listed<'a>(peers: impl Iterator<Item = &'a Peer>) -> String {
    let slots: Vec<_> = peers.map(|peer| peer.slot.as_str()).collect();
    slots.join(", ")
}

/// The server hashes a value and not its text, so 42 and '42' can belong to different shards.
async fn check_key_types(
    client: &Client,
    config: &Config,
    facts: &SlotFacts,
    findings: &mut Findings,
) {
    let mut first: Option<(String, String)> = None;
    for (outbox, found) in config.outbox.iter().zip(&facts.tables) {
        let Some(found) = &found.table else { continue };
        let is = match within(hashed_type(client, found.oid, &outbox.key)).await {
            Ok(is) => is,
            Err(error) => {
                let name = table(&outbox.table);
                let what = format!("the type of the key of table {name}");
                return findings.unread("shard.key_types", &name, &what, &error);
            }
        };
        // A path gives text.
        let (name, is) = (table(&outbox.table), is.unwrap_or_else(|| "text".into()));
        let (other, expected) = first.get_or_insert_with(|| (name.clone(), is.clone()));
        if *expected != is {
            let message = format!(
                "table {name}: its key has type {is} and that of {other} has type {expected}, so the same key can belong to different \
                 shards, and has no order across these tables"
            );
            let fix = "if they share a topic and its keys, give their keys the same type; otherwise nothing is wrong";
            findings.warn("shard.key_types", &name, message, fix);
        }
    }
}
