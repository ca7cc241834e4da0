//! `walpost init`: publication, schema, slot, in this order; whole or not at all.

mod consumers;
mod from_slot;
mod report;
mod slot;

use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::Client;

use self::report::{Initialised, Report};
pub(super) use self::slot::held;
use crate::{
    cli,
    commands::{output::Out, progress::follow},
    config::{Config, mappings},
    core::{record::row::Reread, wal::position::Lsn},
    dead_letters::operator,
    env::Env,
    error::{Exit, Stop},
    postgres::{
        admin::{
            create_slot::Within,
            install::{self, Place},
            script::{self, Runner},
            server_settings::Session,
        },
        client::{
            conninfo::ConnInfo,
            error::{ON_MANAGED, explain},
            quote::{literal, table},
            sql,
        },
        outbox::{
            cleanup, extent,
            gap::is_recorded,
            order_by,
            read_only::{self, or_more},
            reader::Reader,
            table::Order,
        },
        slot::{
            backfill::{self, Request, Since},
            bookkeeping,
            facts::{Names, SlotFacts, can_decode},
            health::{fit_to_run, health, is_complete, possible_failover, tables},
            horizon, lock,
            publication::{covers, wider},
            query::query_facts,
            schema_version,
            tables::check_table,
            timeline::History,
        },
    },
    stop,
};

pub async fn init(config: &Config, env: &Env, options: &cli::Init) -> anyhow::Result<Exit> {
    if config.outbox.is_empty() {
        return consumers::init(config, env, options).await;
    }
    let mut names = Names::of(config)?;
    names.failover |= options.failover;
    let conninfo = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(options.json);
    if options.print_sql {
        let options = script_options(options);
        out.print_line(&script::for_publisher(config, &names, &conninfo, &options).await?)?;
        return Ok(Exit::Done);
    }
    let init = Init::open(names, conninfo, options.timeout, "walpost init", out).await?;
    init.lock().await?;
    let report = init.go(config, options).await?;
    init.note_before(config).await?;
    let facts = init.facts().await?;
    out.object(&Initialised::of(&init.names, &facts, report))?;
    if options.include_existing && !options.detach {
        follow(&init.client, &init.names, &init.conninfo.user).await?;
    }
    Ok(Exit::Done)
}

pub(super) struct Init {
    pub names: Names,
    pub conninfo: ConnInfo,
    pub client: Client,
    pub within: Within,
    pub out: Out,
}

impl Init {
    pub async fn open(
        names: Names,
        conninfo: ConnInfo,
        timeout: Duration,
        command: &'static str,
        out: Out,
    ) -> anyhow::Result<Init> {
        let application = command.replace(' ', ":");
        let client = sql::connect(&conninfo, &application).await?;
        sql::without_time_limits(&client).await.map_err(explain)?;
        Ok(Init {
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

    /// Waits for other commands. From here on `--timeout` also limits the wait for each of the server's locks.
    pub async fn lock(&self) -> anyhow::Result<()> {
        self.limit_locks(&self.client).await?;
        lock::take_for_setup(&self.client, self.within.deadline, "--timeout").await
    }

    async fn limit_locks(&self, client: &Client) -> anyhow::Result<()> {
        sql::set_lock_timeout(client, self.within.timeout).await
    }

    async fn go(&self, config: &Config, options: &cli::Init) -> anyhow::Result<Report> {
        let facts = self.facts().await?;
        let session = self.session().await?;
        possible(&facts, &session)?;
        possible_failover(&facts, &self.names)?;
        let database = facts.database.clone();
        let place = Place {
            role: &session.role,
            database: &database,
        };
        // All that follows reads the schema as it is today.
        let migrated = facts.schema_version.is_some() && self.migrate(&facts, &place).await?;
        let facts = if migrated { self.facts().await? } else { facts };
        let facts = match options.create_table {
            true => self.tables(config, facts, &place).await?,
            false => facts,
        };
        tables(&facts, &self.names)?;
        check_table(&facts, &self.names)?;
        match (&options.from_slot, &facts.record) {
            (Some(from), Some(record)) => self.was_taken_over(from, record).await?,
            (Some(from), None) => {
                self.take_over(config, from, &facts, &place).await?;
                self.strays().await?;
                return Ok(Report {
                    changed: true,
                    ..Report::default()
                });
            }
            (None, _) => {}
        }
        let is_ready = facts
            .record
            .as_ref()
            .is_some_and(|record| record.state == "ready");
        // What publishing them takes is there, before anything is made.
        let readers = match options.include_existing {
            true => Some(self.readers(config).await?),
            false => None,
        };
        let requests = readers.is_some().then(|| all_rows(config));
        if is_ready {
            let accepted = options.accept_publication && self.accept(&self.facts().await?).await?;
            let facts = self.facts().await?;
            if let Some(requests) = &requests {
                warn_all(fit_to_run(&facts, &self.names)?);
                self.warn_of_old_rows().await?;
                backfill::request(&self.client, &self.names.slot, requests).await?;
            }
            let changed = self.failover(&facts).await? || accepted || requests.is_some();
            if !changed {
                self.ready(&facts, migrated).await?;
            }
            return Ok(Report {
                changed: changed || migrated,
                requested_rows: self.requested(readers).await?,
                ..Report::default()
            });
        }
        if readers.is_some() && facts.schema_version.is_some() {
            self.warn_of_old_rows().await?;
        }
        // An unfinished slot retains WAL, so this check must not stop the `init` that finishes it.
        if readers.is_none() && facts.record.is_none() && facts.slot.is_none() {
            self.check_order(config).await?;
        }
        self.new_slot(&facts, requests.as_deref()).await?;
        self.strays().await?;
        let is_left_out = self.facts().await?.to_publish().is_none();
        Ok(Report {
            changed: true,
            requested_rows: self.requested(readers).await?,
            left_out_rows: match is_left_out {
                true => self.left_out().await?,
                false => None,
            },
        })
    }

    /// For clean-up, which notes it later where that is not possible now.
    pub async fn note_before(&self, config: &Config) -> anyhow::Result<()> {
        let application = self.within.command.replace(' ', ":");
        let noted = cleanup::note_before(&self.conninfo, &mappings(config)?, &application).await;
        if let Err(error) = noted {
            tracing::debug!("rows from before the slot are not known yet: {error:#}");
        }
        Ok(())
    }

    /// Readers of the tables. Refuses those that cannot be read in the order of their events.
    pub async fn readers(&self, config: &Config) -> anyhow::Result<Vec<Reader>> {
        let application = self.within.command.replace(' ', ":");
        let mut readers = Vec::new();
        for mapping in &mappings(config)? {
            let reader = Reader::open(&self.conninfo, mapping, &application).await?;
            warn_all(order_by::check(&reader, true).await?.into_iter().collect());
            readers.push(reader);
        }
        Ok(readers)
    }

    /// The stream needs no order. But when `recover` needs one, it is too late to give the rows a column that rises.
    async fn check_order(&self, config: &Config) -> anyhow::Result<()> {
        for mapping in &mappings(config)? {
            let client = sql::connect(&self.conninfo, "walpost:init").await?;
            sql::without_time_limits(&client).await.map_err(explain)?;
            self.limit_locks(&client).await?;
            let reader = Reader::describe_on(client, mapping).await?;
            if reader.order() == Order::None {
                continue;
            }
            let may_read = order_by::may_hold_uuids(&reader)
                && match reader.may_read(&self.conninfo.user).await {
                    // The stream needs no right to read the table.
                    Err(refusal) if refusal.is::<Stop>() => false,
                    tried => tried.map(|()| true)?,
                };
            warn_all(
                order_by::check(&reader, may_read)
                    .await?
                    .into_iter()
                    .collect(),
            );
        }
        Ok(())
    }

    /// An operator's request can include rows from before the slot.
    pub async fn warn_of_old_rows(&self) -> anyhow::Result<()> {
        for outbox in backfill::cleaned_above_old_rows(&self.client, &self.names).await? {
            tracing::warn!(
                "{outbox} may hold rows from before the slot, and clean-up may have removed newer ones. If such a row is published, an old event \
                 can become the last record of its key: see `walpost docs cleanup`"
            );
        }
        Ok(())
    }

    /// Tells how many rows `run` publishes first.
    async fn requested(&self, readers: Option<Vec<Reader>>) -> anyhow::Result<Option<u64>> {
        let Some(readers) = readers else {
            return Ok(None);
        };
        let rows = extent::count(&readers, Since::ALL).await?;
        self.out.print_line(&format!(
            "`walpost run` first publishes the {rows} rows that {} holds, also those that were published before",
            self.names.listed()
        ))?;
        Ok(Some(rows))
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
        self.publication(facts, &place).await?;
        self.migrate(facts, &place).await?;
        horizon::forget_foreign(&self.client).await?;
        let before = self.facts().await?;
        self.covered(&before)?;
        let at = match adopted {
            Some(at) => {
                if let Some(requests) = requests {
                    backfill::request(&self.client, &self.names.slot, requests).await?;
                }
                at
            }
            None => self.make(facts, begun, requests).await?.consistent_point,
        };
        self.finish(&before, at).await?;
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
    async fn finish(&self, before: &SlotFacts, at: Lsn) -> anyhow::Result<()> {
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
        self.failover(&facts).await?;
        bookkeeping::made(&self.client, &facts, &self.names, at).await
    }

    /// Counts the rows from before the slot, which are not published. Only once the slot is made: rows were
    /// committed while the server waited to make it.
    async fn left_out(&self) -> anyhow::Result<Option<i64>> {
        let mut total = None;
        for outbox in &self.names.tables {
            let rows = read_only::count_events(&self.client, outbox).await?;
            if let Some(count @ 1..) = rows {
                tracing::warn!(
                    "{} holds {count}{} rows from before the slot, which are not published. Unless a relay still sends them, publish them with `walpost init --include-existing`",
                    table(&outbox.table),
                    or_more(count),
                );
            }
            total = total.max(rows.map(|rows| rows + total.unwrap_or(0)));
        }
        Ok(total)
    }

    /// Letters of a slot that is gone, perhaps this one under its former name.
    async fn strays(&self) -> anyhow::Result<()> {
        let known = install::recorded_slots(&self.client).await?;
        let open = operator::open(&self.client).await.map_err(explain)?;
        let open = open.into_iter().flatten();
        for (slot, count) in open.filter(|(slot, _)| !known.contains(slot)) {
            tracing::warn!(
                "{count} open dead letters belong to slot {slot}, which no longer exists, so they are not published. To move them to this slot, \
                 before `walpost run` starts: `UPDATE walpost.dead_letter SET slot = {} WHERE slot = {}`",
                literal(&self.names.slot),
                literal(&slot)
            );
        }
        Ok(())
    }

    /// Makes the tables that are missing.
    async fn tables(
        &self,
        config: &Config,
        facts: SlotFacts,
        place: &Place<'_>,
    ) -> anyhow::Result<SlotFacts> {
        let mappings = mappings(config)?;
        let missing = facts.tables.iter().zip(&mappings);
        let missing: Vec<_> = missing
            .filter_map(|(found, mapping)| found.table.is_none().then_some(mapping))
            .collect();
        if missing.is_empty() {
            return Ok(facts);
        }
        for mapping in &missing {
            install::create_table(&self.client, mapping, facts.server.version_num, place).await?;
            self.out
                .print_line(&format!("created table {}", table(&mapping.table)))?;
        }
        self.facts().await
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

    /// Records the publication as it is now, if it covers the table; `false` when it is known.
    async fn accept(&self, facts: &SlotFacts) -> anyhow::Result<bool> {
        self.covered(facts)?;
        let known = facts
            .record
            .as_ref()
            .and_then(|record| record.publication.clone());
        // The check that follows reports this: a change of the publication cannot fix it.
        let is_missed = facts
            .record
            .as_ref()
            .is_some_and(|r| r.missed_after().is_some());
        if known == facts.fingerprint() || is_missed {
            return Ok(false);
        }
        bookkeeping::accept(&self.client, facts, &self.names).await?;
        let publication = &self.names.publication;
        self.out
            .print_line(&format!("accepted publication {publication} as it is now"))?;
        let record = facts.record.as_ref();
        for (outbox, found) in self.names.tables.iter().zip(&facts.tables) {
            let oid = found.table.as_ref().map(|table| table.oid);
            let is_new = record
                .zip(oid)
                .is_some_and(|(record, oid)| !is_recorded(record, oid));
            let rows = match is_new {
                true => read_only::count_events(&self.client, outbox).await?,
                false => None,
            };
            if let Some(count @ 1..) = rows {
                let name = table(&outbox.table);
                tracing::warn!(
                    "{name} holds {count}{} rows. Those that were committed before the publication had the table are not in the slot. To publish \
                     them: `walpost replay --table {name} --to TIME`, with the time when the table joined the publication",
                    or_more(count),
                );
            }
        }
        Ok(true)
    }

    /// The slot was made before, and is left as it is.
    async fn ready(&self, facts: &SlotFacts, migrated: bool) -> anyhow::Result<()> {
        warn_all(health(facts, &self.names)?);
        if !is_complete(facts) {
            bookkeeping::accept(&self.client, facts, &self.names).await?;
        }
        let also = if migrated { "nothing else" } else { "nothing" };
        self.out.print_line(&format!(
            "slot {} is ready; {also} was changed",
            self.names.slot
        ))
    }

    async fn publication(&self, facts: &SlotFacts, place: &Place<'_>) -> anyhow::Result<()> {
        if let Some(publication) = &facts.publication {
            warn_all(wider(publication, &self.names));
            return self.covered(facts);
        }
        install::make_publication(&self.client, &self.names, place).await?;
        self.out.print_line(&format!(
            "created publication {} for {}, inserts only",
            self.names.publication,
            self.names.listed()
        ))
    }

    /// The publication is there and covers the tables.
    pub fn covered(&self, facts: &SlotFacts) -> anyhow::Result<()> {
        if facts.publication.is_none() || facts.tables.iter().any(|found| found.table.is_none()) {
            anyhow::bail!(
                "a table or the publication was dropped meanwhile: run `walpost init` again"
            );
        }
        Ok(covers(facts, &self.names)?)
    }

    /// `false`: the schema is as it must be.
    async fn migrate(&self, facts: &SlotFacts, place: &Place<'_>) -> anyhow::Result<bool> {
        let made = install::make_schema(&self.client, facts.schema_version, place).await?;
        if let Some(made) = &made {
            self.out.print_line(made)?;
        }
        Ok(made.is_some())
    }
}

fn script_options(options: &cli::Init) -> script::Options {
    script::Options {
        runner: options.print_as.map(|who| match who {
            cli::Who::Dba => Runner::Dba,
            cli::Who::Owner => Runner::Owner,
            cli::Who::Walpost => Runner::Walpost,
        }),
        create_table: options.create_table,
        include_existing: options.include_existing,
    }
}

fn all_rows(config: &Config) -> Vec<Request> {
    let tables = config.outbox.iter();
    let all = tables.map(|outbox| Request {
        outbox: outbox.table.to_string(),
        reason: Reread::Backfill,
        since: Since::ALL,
    });
    all.collect()
}

/// The server can decode at all, and what is there is not of a newer walpost.
pub(super) fn possible(facts: &SlotFacts, session: &Session) -> Result<(), Stop> {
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

pub(super) fn warn_all(warnings: Vec<String>) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}
