//! The database session of `walpost init` and `walpost recover`. [`Setup::apply`] takes the steps of their plans.
//!
//! # Invariants
//!
//! - One such command runs at a time in a database: each first takes an advisory lock.
//! - No step is taken before the plan is admitted, and `--force` is written to `walpost.audit_log` before the first one.
//! - A slot is recorded as ready only if the publication is still the one that the plan was made for.

use std::{sync::Arc, time::Duration};

use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use super::{
    Say,
    plan::{Plan, Step, held},
    survey::Surveyor,
};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, ManualAction, RunAs},
        problem::Problem,
    },
    config::{Config, mappings},
    core::{record::mapping::Mapping, wal::position::Lsn},
    dead_letters::replaced_table,
    postgres::{
        admin::{
            activity::{blamed, blockers},
            create_slot::{Within, create_slot, make_failover},
            install::{self, Place},
            schema_owner::SchemaOwner,
            server_settings::Session,
            slot_contents::PeekSession,
        },
        client::{
            conninfo::ConnInfo,
            error::{ON_MANAGED, explain},
            sql,
        },
        outbox::{cleanup, order_by, reader::Reader},
        slot::{
            backfill::BackfillRequest,
            bookkeeping::{self, write_error},
            facts::{Names, SlotFacts, can_decode},
            hand_over::record_turn,
            health::{lacks_failover, ours},
            horizon, lock,
            publication::covers,
            query::{query_facts, query_facts_at_rest},
            renames, schema_version, sequence,
            store::SlotStore,
            timeline::History,
        },
    },
    stop,
};

/// The pause between two attempts to drop a slot that the server still uses.
const POLL_EVERY: Duration = Duration::from_millis(200);

pub struct Setup {
    names: Names,
    mappings: Vec<Arc<Mapping>>,
    conninfo: ConnInfo,
    session: PeekSession,
    within: Within,
    say: Say,
}

impl Setup {
    /// Connects. `command` is what messages ask the operator to run again.
    pub async fn open(
        config: &Config,
        names: Names,
        conninfo: ConnInfo,
        timeout: Duration,
        command: &'static str,
        say: Say,
    ) -> anyhow::Result<Setup> {
        let session = PeekSession::connect(&conninfo, &application_name(command)).await?;
        let unlimited = sql::without_time_limits(session.client()).await;
        unlimited.map_err(explain)?;
        Ok(Setup {
            names,
            mappings: mappings(config)?,
            conninfo,
            session,
            within: Within {
                timeout,
                deadline: Instant::now() + timeout,
                command,
            },
            say,
        })
    }

    pub fn names(&self) -> &Names {
        &self.names
    }

    pub fn conninfo(&self) -> &ConnInfo {
        &self.conninfo
    }

    pub fn client(&self) -> &Client {
        self.session.client()
    }

    /// Returns the `application_name` for further connections of this command.
    pub fn application(&self) -> String {
        application_name(self.within.command)
    }

    /// Returns `--timeout` and its deadline.
    pub fn within(&self) -> Within {
        self.within
    }

    /// Prints a line for the operator.
    pub fn say(&self, line: &str) -> anyhow::Result<()> {
        (self.say)(line)
    }

    /// Waits for other commands. From here on `--timeout` also limits the wait for each of the server's locks.
    pub async fn lock(&self) -> anyhow::Result<()> {
        sql::set_lock_timeout(self.client(), self.within.timeout).await?;
        lock::take_for_setup(self.client(), self.within.deadline, "--timeout").await
    }

    /// Reads the state of the slot, the publication, the tables and schema `walpost`.
    pub async fn facts(&self) -> anyhow::Result<SlotFacts> {
        let mut facts = self.facts_without_history().await?;
        History::default()
            .complete(&self.conninfo, &mut facts)
            .await?;
        Ok(facts)
    }

    async fn facts_without_history(&self) -> anyhow::Result<SlotFacts> {
        match query_facts(self.client(), &self.names, &self.conninfo.user).await {
            Ok(facts) => Ok(facts),
            Err(error) => Err(self.advise_ownership(error).await),
        }
    }

    /// The grants that let a role read the facts do not let it change a slot, so this replaces that fix.
    async fn advise_ownership(&self, error: anyhow::Error) -> anyhow::Error {
        let Problem { cause, fix, .. } = Problem::of(&error);
        if fix
            .as_ref()
            .and_then(Fix::procedure)
            .is_none_or(|it| it.fix_id != FixId::GrantStatus)
        {
            return error;
        }
        match SchemaOwner::query(self.client()).await {
            Ok(Some(owner)) if !owner.is_us => {
                let fix = owner.fix(self.within.command, &self.conninfo.user);
                stop!(
                    Exit::Error,
                    "{cause}; schema walpost belongs to role {}",
                    owner.name
                )
                .with_fix(": ", fix)
                .into()
            }
            _ => error,
        }
    }

    /// Moves the records of renamed tables to their new names, before a plan reads them.
    pub async fn follow_renames(&self) -> anyhow::Result<()> {
        let facts = self.facts_without_history().await?;
        renames::follow(self.client(), &renames::pending(&facts, &self.names)).await
    }

    pub async fn session(&self) -> anyhow::Result<Session> {
        Session::query(self.client()).await
    }

    /// Opens a reader for each table, all on one connection. Refuses those that cannot be read in the
    /// order of their events.
    pub async fn readers(&self) -> anyhow::Result<Vec<Reader>> {
        let application = self.application();
        let mut readers = Vec::new();
        let client = Reader::connect(&self.conninfo, &application).await?;
        for mapping in &self.mappings {
            let reader = Reader::describe_on(client.clone(), &self.conninfo, mapping).await?;
            reader.check(&self.conninfo.user).await?;
            warn_all(order_by::check(&reader, true).await?);
            readers.push(reader);
        }
        Ok(readers)
    }

    pub(crate) fn surveyor<'a>(&'a self, config: &'a Config, facts: &'a SlotFacts) -> Surveyor<'a> {
        Surveyor {
            session: &self.session,
            config,
            names: &self.names,
            facts,
        }
    }

    pub async fn create_publication(
        &self,
        facts: &SlotFacts,
        place: &Place<'_>,
    ) -> anyhow::Result<()> {
        install::make_publication(self.client(), &self.names, facts, place).await?;
        self.say(&format!(
            "created publication {} for {}, inserts only",
            self.names.publication,
            self.names.listed()
        ))
    }

    pub fn store(&self) -> SlotStore<'_> {
        SlotStore::new(self.client(), &self.names.slot)
    }

    /// Carries out [`Step::Prepare`], and returns the facts that the slot is made with.
    pub async fn make_ready(
        &self,
        facts: &SlotFacts,
        place: &Place<'_>,
    ) -> anyhow::Result<SlotFacts> {
        self.migrate(facts, place).await?;
        let forgotten = self.store().forget_foreign_history().await;
        forgotten.map_err(explain)?;
        let before = self.facts().await?;
        self.check_coverage(&before)?;
        self.record_replaced(&before).await?;
        // While the slots of an earlier release still show which layout has the turn.
        record_turn(self.client(), &self.names, &before).await?;
        Ok(before)
    }

    /// Keeps clean-up and dead letters from comparing the numbers of a replaced table with those of the new one.
    async fn record_replaced(&self, facts: &SlotFacts) -> anyhow::Result<()> {
        let renumbered = bookkeeping::record_replaced(self.client(), facts, &self.names).await?;
        let application = self.application();
        for mapping in &self.mappings {
            if renumbered.iter().any(|name| mapping.table.is(name)) {
                let table = Reader::describe(&self.conninfo, mapping, &application).await?;
                replaced_table::forget_order(self.client(), &self.names.slot, &table).await?;
            }
        }
        Ok(())
    }

    /// Checks that the publication exists and covers the tables.
    fn check_coverage(&self, facts: &SlotFacts) -> anyhow::Result<()> {
        if facts.publication.is_none() || facts.tables.iter().any(|found| found.table.is_none()) {
            anyhow::bail!(
                "a table or the publication was dropped meanwhile: run `walpost init` again"
            );
        }
        Ok(covers(facts, &self.names)?)
    }

    /// Creates or migrates schema `walpost`. Returns whether that changed anything.
    pub async fn migrate(&self, facts: &SlotFacts, place: &Place<'_>) -> anyhow::Result<bool> {
        let made = install::make_schema(
            self.client(),
            facts.schema_version,
            place,
            self.within.command,
        )
        .await?;
        match &made {
            Some(made) => self.say(made)?,
            None => sequence::provide(self.client(), None).await?,
        }
        Ok(made.is_some())
    }

    /// Prints what the plan gives up, and then refuses it or takes its steps. Returns the LSN at which the slot begins, if
    /// the plan has created or kept one.
    pub async fn apply(
        &self,
        facts: &SlotFacts,
        plan: &Plan,
        is_forced: bool,
    ) -> anyhow::Result<Option<Lsn>> {
        admit(plan, is_forced, self.say)?;
        let client = self.client();
        let slot = &self.names.slot;
        record_forced(client, facts, slot, plan).await?;
        let session = self.session().await?;
        let place = Place {
            role: &session.role,
            database: &facts.database,
        };
        let mut prepared_facts = facts.clone();
        let mut begins = None;
        let mut within = self.within;
        for step in &plan.steps {
            match step {
                Step::Audit(verb, detail) => bookkeeping::audit(client, verb, detail).await?,
                Step::CreatePublication => self.create_publication(facts, &place).await?,
                Step::Prepare => prepared_facts = self.make_ready(facts, &place).await?,
                Step::Request(requests) => {
                    let requested = self.store().request_backfills(requests);
                    requested.await.map_err(write_error)?;
                }
                Step::MarkCreating(requests) => {
                    let begun = self
                        .store()
                        .begin_creation(&self.names.group, requests.as_deref());
                    begun.await.map_err(write_error)?;
                }
                Step::DropSlot => {
                    self.drop_slot().await?;
                    // Until the new slot exists, nothing keeps the events of deleted rows. So its creation gets a whole `--timeout`.
                    within = within.at_least(within.timeout);
                }
                Step::CreateSlot => begins = Some(self.create_or_undo(facts, within).await?),
                Step::RecordReady(kept) => {
                    let at = kept
                        .or(begins)
                        .expect("a plan creates the slot or keeps it");
                    self.record_ready(&prepared_facts, at).await?;
                    let verb = if kept.is_some() {
                        "took over"
                    } else {
                        "created"
                    };
                    self.say(&format!(
                        "{verb} slot {slot}: rows committed after {at} are published by `walpost run`"
                    ))?;
                    begins = Some(at);
                }
                Step::Keep {
                    at,
                    requests,
                    backfills_twice,
                } => {
                    self.keep_slot(facts, *at, requests, *backfills_twice)
                        .await?;
                    begins = Some(*at);
                }
                Step::Resume { at, requests } => {
                    self.resume_slot(facts, *at, requests).await?;
                    begins = Some(*at);
                }
                Step::ResetCoverage => bookkeeping::reset_coverage(client, slot).await?,
                Step::AcceptPublication => {
                    self.record_replaced(facts).await?;
                    bookkeeping::accept(client, facts, &self.names).await?;
                }
                Step::EnableFailover => self.enable_failover(facts).await?,
            }
        }
        Ok(begins)
    }

    /// Carries out [`Step::Keep`]. `planned`: the facts with which the slot was inspected.
    async fn keep_slot(
        &self,
        planned: &SlotFacts,
        at: Lsn,
        requests: &[BackfillRequest],
        backfills_twice: bool,
    ) -> anyhow::Result<()> {
        let facts = self.finish_slot(planned).await?;
        // A publisher that was still stopping has confirmed more. The next one would take that for another program's doing.
        if facts.confirmed() > Some(at) {
            return Err(stop!(
                Exit::Slot,
                "slot {} has advanced meanwhile: run `{}` again",
                self.names.slot,
                self.within.command
            )
            .into());
        }
        let repeated = requests.iter().filter(|_| backfills_twice);
        let repeated = Vec::from_iter(repeated.map(|request| request.outbox.clone()));
        let kept = self
            .store()
            .keep_slot(&facts, &self.names, at, requests, &repeated);
        kept.await.map_err(write_error)?;
        self.say_kept(at)
    }

    /// Carries out [`Step::Resume`]. `planned`: the facts with which the slot was inspected.
    async fn resume_slot(
        &self,
        planned: &SlotFacts,
        at: Lsn,
        requests: &[BackfillRequest],
    ) -> anyhow::Result<()> {
        let facts = self.finish_slot(planned).await?;
        let may_lack_rows = false;
        let recorded =
            self.store()
                .record_publication(&facts, &self.names, may_lack_rows, requests);
        recorded.await.map_err(write_error)?;
        self.say_kept(at)
    }

    fn say_kept(&self, at: Lsn) -> anyhow::Result<()> {
        let slot = &self.names.slot;
        self.say(&format!(
            "kept slot {slot}: rows committed after {at} are published by `walpost run`"
        ))
    }

    /// Records the slot, which begins at `at`, as ready. `before`: the facts before it was made.
    pub async fn record_ready(&self, before: &SlotFacts, at: Lsn) -> anyhow::Result<()> {
        let facts = self.finish_slot(before).await?;
        let finished = self.store().finish_creation(&facts, &self.names, at);
        finished.await.map_err(write_error)?;
        record_turn(self.client(), &self.names, &facts).await
    }

    /// Fails if the publication has changed since `before`. Otherwise it gives the slot what a publisher needs, and returns the
    /// facts to record.
    async fn finish_slot(&self, before: &SlotFacts) -> anyhow::Result<SlotFacts> {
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
        sequence::provide(self.client(), Some(&self.names.slot)).await?;
        Ok(facts)
    }

    /// Records for clean-up which rows are older than the slot. If that fails, clean-up does it later.
    pub async fn record_rows_before_slot(&self) -> anyhow::Result<()> {
        let application = self.application();
        let noted = cleanup::note_before(&self.conninfo, &self.mappings, &application).await;
        if let Err(error) = noted {
            tracing::debug!("rows from before the slot are not known yet: {error:#}");
        }
        Ok(())
    }

    /// Drops our slot, and waits until the server has released it. It may still be creating it.
    async fn drop_slot(&self) -> anyhow::Result<()> {
        let name = &self.names.slot;
        loop {
            bookkeeping::drop_slot(self.client(), name).await?;
            let facts = self.facts().await?;
            if facts.slot.is_none() {
                return self.say(&format!("dropped slot {name}, which could not be used"));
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
                blamed(&blockers(self.client(), pid).await?),
                self.within.command
            ),
            _ => held(name, facts),
        })
    }

    async fn create_or_undo(&self, facts: &SlotFacts, within: Within) -> anyhow::Result<Lsn> {
        let name = &self.names.slot;
        match self.create(facts, within).await {
            Ok(made) => Ok(made),
            Err(error) => {
                let is_cancelled = Exit::of(&error) == Exit::Grace;
                let had_record = !facts.state.is_absent();
                if let Err(why) = self.undo(is_cancelled, had_record).await {
                    tracing::warn!(
                        "slot {name} stays marked as incomplete until the next `walpost init`: {why:#}"
                    );
                }
                Err(error)
            }
        }
    }

    /// Turns the slot into a failover slot, if that is configured.
    async fn enable_failover(&self, facts: &SlotFacts) -> anyhow::Result<()> {
        let name = &self.names.slot;
        let Some(slot) = facts
            .slot
            .as_ref()
            .filter(|_| lacks_failover(facts, &self.names))
        else {
            return Ok(());
        };
        ours(slot, &facts.database, name)?;
        let facts = query_facts_at_rest(self.client(), &self.names, &self.conninfo.user).await?;
        if facts.slot.as_ref().is_some_and(|slot| slot.active) {
            return Err(held(name, &facts).into());
        }
        make_failover(&self.conninfo, name).await?;
        self.say(&format!("slot {name} is now a failover slot"))
    }

    async fn create(&self, facts: &SlotFacts, within: Within) -> anyhow::Result<Lsn> {
        // A horizon below the slot's first position lets `recover` leave out the rows from before it.
        let tables = facts.tables.iter().filter_map(|found| found.table.as_ref());
        let tables: Vec<_> = tables.map(|table| i64::from(table.oid)).collect();
        horizon::write(self.client(), &tables).await?;
        let made = create_slot(&self.conninfo, self.client(), &self.names, within).await?;
        let here = &facts.server.system_identifier;
        let there = &made.system_identifier;
        anyhow::ensure!(
            here == there,
            "two connections reached different clusters, with system identifiers {here} and {there}"
        );
        Ok(made.consistent_point)
    }

    /// Cleans up after a failed creation. If we have cancelled it, a slot that exists nevertheless is ours.
    async fn undo(&self, is_cancelled: bool, had_record: bool) -> anyhow::Result<()> {
        if is_cancelled {
            bookkeeping::drop_slot(self.client(), &self.names.slot).await?;
            let slot = self.facts().await?.slot;
            anyhow::ensure!(slot.is_none(), "the server is still creating it");
        }
        // A record from before this command stays, with its requests.
        if had_record {
            return Ok(());
        }
        self.store().abandon_creation().await.map_err(write_error)
    }
}

/// Turns `walpost recover` into `walpost:recover`.
fn application_name(command: &str) -> String {
    command.replace(' ', ":")
}

/// Checks that the server is a primary that can decode, and that we can migrate its schema.
pub fn check_server(facts: &SlotFacts, session: &Session) -> Result<(), Stop> {
    can_create_slot(facts, session)?;
    match facts.schema_version {
        Some(found) if !schema_version::can_migrate(found) => {
            schema_version::check(found, &facts.database)
        }
        _ => Ok(()),
    }
}

/// Checks that the server is a primary that can decode.
pub fn can_create_slot(facts: &SlotFacts, session: &Session) -> Result<(), Stop> {
    if facts.server.in_recovery {
        return Err(stop!(
            Exit::Error,
            "the server is a standby: run this command on the primary"
        ));
    }
    if !can_decode(&session.wal_level, facts.server.version_num) {
        return Err(stop!(
            Exit::Error,
            "wal_level is {}, and logical decoding needs logical",
            session.wal_level
        )
        .with_fix(
            ": ",
            Fix::steps(FixId::SetWalLevel)
                .text("as a superuser run ")
                .sql(RunAs::Superuser, "ALTER SYSTEM SET wal_level = 'logical'")
                .text(" (under Patroni: `patronictl edit-config`) and ")
                .manual(ManualAction::RestartServer)
                .text(ON_MANAGED),
        ));
    }
    Ok(())
}

/// Prints what a plan gives up, and applies [`Plan::admit`]. A refusal names the avoidable costs itself.
pub fn admit<S>(plan: &Plan<S>, is_forced: bool, say: Say) -> anyhow::Result<()> {
    for cost in &plan.costs {
        if is_forced || cost.instead.is_none() {
            say(&cost.what)?;
        }
    }
    warn_all(plan.warnings.clone());
    Ok(plan.admit(is_forced)?)
}

/// Writes what an admitted plan gives up by force to `walpost.audit_log`.
pub async fn record_forced<S>(
    client: &Client,
    facts: &SlotFacts,
    slot: &str,
    plan: &Plan<S>,
) -> anyhow::Result<()> {
    let forced: Vec<_> = plan.avoidable().map(|cost| &cost.what).collect();
    if forced.is_empty() || facts.schema_version.is_none() {
        return Ok(());
    }
    bookkeeping::audit(client, "force", &json!({"slot": slot, "gives_up": forced})).await
}

pub fn warn_all(warnings: impl IntoIterator<Item = impl std::fmt::Display>) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}
