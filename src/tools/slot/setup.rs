//! The database session of `walpost init` and `walpost recover`. [`apply`](super::apply) takes the steps of their plans on it.
//!
//! One such command runs at a time in a database, because each first takes an advisory lock.
//!
//! `--timeout` limits each wait for other sessions: for their transactions, their locks and their commands. It does not limit
//! walpost's own work, such as the read of a table, which a second attempt would only repeat.

use std::{sync::Arc, time::Duration};

use tokio_postgres::Client;

use super::{Say, survey::Surveyor};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, ManualAction, RunAs},
        problem::Problem,
    },
    config::{Config, mappings},
    core::record::mapping::Mapping,
    postgres::{
        admin::{
            create_slot::Within,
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
        lock::{self, Caller},
        outbox::{cleanup, order_by, reader::Reader},
        schema_version,
        slot::{
            facts::{Names, SlotFacts, can_decode},
            query::query_facts,
            renames, sequence,
            store::SlotStore,
            timeline::History,
        },
    },
    stop,
};

/// How long a publisher lets the server wait for older transactions before a new slot. A further attempt would wait for newer
/// ones, and nothing is published meanwhile, so a short limit would gain nothing.
const PUBLISHER_CREATES_WITHIN: Duration = Duration::from_hours(24);

pub struct Setup {
    names: Names,
    mappings: Vec<Arc<Mapping>>,
    conninfo: ConnInfo,
    session: PeekSession,
    timeout: Duration,
    command: &'static str,
    caller: Caller,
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
            conninfo: conninfo.detached(),
            session,
            timeout,
            command,
            caller: Caller::Operator,
            say,
        })
    }

    /// Marks the session as that of `auto_recover`.
    pub fn of_publisher(self) -> Setup {
        let caller = Caller::Publisher;
        Setup { caller, ..self }
    }

    pub fn caller(&self) -> Caller {
        self.caller
    }

    pub fn names(&self) -> &Names {
        &self.names
    }

    pub fn conninfo(&self) -> &ConnInfo {
        &self.conninfo
    }

    pub(super) fn mappings(&self) -> &[Arc<Mapping>] {
        &self.mappings
    }

    pub fn client(&self) -> &Client {
        self.session.client()
    }

    /// Returns the `application_name` for further connections of this command.
    pub fn application(&self) -> String {
        application_name(self.command)
    }

    /// Begins a wait for other sessions.
    pub fn within(&self) -> Within {
        Within::from_now(self.timeout, self.command, self.caller)
    }

    /// Begins the wait for the transactions that are older than a new slot.
    pub(super) fn time_to_create(&self) -> Within {
        let timeout = match self.caller {
            Caller::Operator => self.timeout,
            Caller::Publisher => PUBLISHER_CREATES_WITHIN,
        };
        Within::from_now(timeout, self.command, self.caller)
    }

    /// Opens a further connection, for [`Reader::describe_on`]. Only its waits for locks are limited.
    pub async fn connect_for_reading(&self) -> anyhow::Result<Arc<Client>> {
        let client = Reader::connect(&self.conninfo, &self.application()).await?;
        sql::set_lock_timeout(&client, self.timeout).await?;
        Ok(client)
    }

    /// Prints a line for the operator.
    pub fn say(&self, line: &str) -> anyhow::Result<()> {
        (self.say)(line)
    }

    /// Waits for other commands. From here on `--timeout` also limits the wait for each of the server's locks.
    pub async fn lock(&self) -> anyhow::Result<()> {
        sql::set_lock_timeout(self.client(), self.timeout).await?;
        lock::take_for_setup(
            self.client(),
            self.caller,
            self.within().deadline,
            "--timeout",
        )
        .await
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
                let fix = owner.fix(self.command, &self.conninfo.user);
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
        let mut readers = Vec::new();
        let client = self.connect_for_reading().await?;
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

    /// Creates or migrates schema `walpost`. Returns whether that changed anything.
    pub async fn migrate(&self, facts: &SlotFacts, place: &Place<'_>) -> anyhow::Result<bool> {
        let made = install::make_schema(
            self.client(),
            facts.schema_version,
            place,
            self.command,
            self.timeout,
        )
        .await?;
        match &made {
            Some(made) => self.say(made)?,
            None => sequence::provide(self.client(), None).await?,
        }
        Ok(made.is_some())
    }

    /// Records for clean-up which rows are older than the slot. If that fails, clean-up does it later.
    pub async fn record_rows_before_slot(&self) -> anyhow::Result<()> {
        let application = self.application();
        let noted =
            cleanup::record_initial_coverage(&self.conninfo, &self.mappings, &application).await;
        if let Err(error) = noted {
            tracing::debug!("rows from before the slot are not known yet: {error:#}");
        }
        Ok(())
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

pub fn warn_all(warnings: impl IntoIterator<Item = impl std::fmt::Display>) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}
