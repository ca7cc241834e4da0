//! `walpost init`: publication, schema, slot, in this order; whole or not at all.

mod consumers;
mod from_slot;
mod report;

use self::{
    from_slot::TakeOver,
    report::{Initialised, Report},
};
use crate::{
    cli,
    commands::{
        output::Out,
        progress::follow,
        setup::{Setup, possible, warn_all},
        shards,
    },
    config::{Config, mappings},
    core::record::row::Reread,
    dead_letters::operator,
    env::Env,
    error::{Exit, Stop},
    postgres::{
        admin::{
            install::{self, Place},
            script::{self, Runner},
        },
        client::{
            conninfo::ConnInfo,
            error::explain,
            quote::{literal, table},
            sql,
        },
        outbox::{
            extent,
            gap::is_recorded,
            order_by,
            read_only::{self, or_more},
            reader::Reader,
            table::Order,
        },
        slot::{
            backfill::{self, Request, Since},
            bookkeeping,
            facts::{Names, SlotFacts},
            health::{fit_to_run, is_complete, possible_failover, tables, unmoved},
            shards::Peers,
            tables::check_table,
        },
    },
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
    let setup = Setup::open(names, conninfo, options.timeout, "walpost init", out).await?;
    setup.lock().await?;
    let init = Init {
        setup: &setup,
        config,
        options,
    };
    let report = init.run().await?;
    setup.note_before(config).await?;
    let facts = setup.facts().await?;
    shards::warn(setup.client(), setup.names(), &facts).await;
    out.object(&Initialised::of(setup.names(), &facts, report))?;
    if options.include_existing && !options.detach {
        follow(setup.client(), setup.names(), &setup.conninfo().user).await?;
    }
    Ok(Exit::Done)
}

struct Init<'a> {
    setup: &'a Setup,
    config: &'a Config,
    options: &'a cli::Init,
}

impl Init<'_> {
    async fn run(&self) -> anyhow::Result<Report> {
        let (setup, options) = (self.setup, self.options);
        let mut facts = setup.facts().await?;
        let session = setup.session().await?;
        possible(&facts, &session)?;
        possible_failover(&facts, setup.names())?;
        let database = facts.database.clone();
        let place = Place {
            role: &session.role,
            database: &database,
        };
        // All that follows expects the current version of the schema.
        let migrated = facts.schema_version.is_some() && setup.migrate(&facts, &place).await?;
        if migrated {
            facts = setup.facts().await?;
        }
        if options.create_table {
            facts = self.create_tables(facts, &place).await?;
        }
        tables(&facts, setup.names())?;
        check_table(&facts, setup.names())?;
        if let Some(from) = &options.from_slot {
            let take_over = TakeOver::new(setup, from);
            let Some(record) = &facts.record else {
                take_over.run(self.config, &facts, &place).await?;
                self.warn_of_orphaned_letters().await?;
                return Ok(Report {
                    changed: true,
                    ..Report::default()
                });
            };
            take_over.check_done(record).await?;
        }
        // A table that cannot be backfilled is refused before the slot is created.
        let readers = if options.include_existing {
            Some(setup.readers(self.config).await?)
        } else {
            None
        };
        match &facts.record {
            Some(record) if record.state == "ready" => self.update_slot(readers, migrated).await,
            _ => self.create_slot(&facts, readers).await,
        }
    }

    /// Applies the options to a slot that is ready. `readers`: of the tables to backfill.
    async fn update_slot(
        &self,
        readers: Option<Vec<Reader>>,
        migrated: bool,
    ) -> anyhow::Result<Report> {
        let (setup, names) = (self.setup, self.setup.names());
        let accepted = self.options.accept_publication
            && self.accept_publication(&setup.facts().await?).await?;
        let facts = setup.facts().await?;
        // Accepting a publication does not bring back what a moved slot has passed.
        if accepted && facts.holder.is_none() {
            unmoved(&facts, names)?;
        }
        if readers.is_some() {
            warn_all(fit_to_run(&facts, names)?);
            setup.warn_of_old_rows().await?;
            backfill::request(setup.client(), &names.slot, &all_rows(self.config)).await?;
        }
        let changed = setup.enable_failover(&facts).await? || accepted || readers.is_some();
        if !changed {
            self.report_ready(&facts, migrated).await?;
        }
        Ok(Report {
            changed: changed || migrated,
            requested_rows: self.count_requested(readers).await?,
            ..Report::default()
        })
    }

    /// Creates the slot, or finishes an interrupted creation. `readers`: of the tables to backfill.
    async fn create_slot(
        &self,
        facts: &SlotFacts,
        readers: Option<Vec<Reader>>,
    ) -> anyhow::Result<Report> {
        if readers.is_some() && facts.schema_version.is_some() {
            self.setup.warn_of_old_rows().await?;
        }
        // An unfinished slot retains WAL, so this check must not stop the `init` that finishes it.
        if readers.is_none() && facts.record.is_none() && facts.slot.is_none() {
            self.check_order().await?;
        }
        let requests = readers.is_some().then(|| all_rows(self.config));
        self.setup.new_slot(facts, requests.as_deref()).await?;
        self.warn_of_orphaned_letters().await?;
        let is_left_out = self.setup.facts().await?.to_publish().is_none();
        Ok(Report {
            changed: true,
            requested_rows: self.count_requested(readers).await?,
            left_out_rows: if is_left_out {
                self.count_left_out().await?
            } else {
                None
            },
        })
    }

    /// Judges each `order_by`. The stream needs none, but when `recover` needs one, it is too late
    /// to give the rows a column that rises.
    async fn check_order(&self) -> anyhow::Result<()> {
        for mapping in &mappings(self.config)? {
            let client = sql::connect(self.setup.conninfo(), "walpost:init").await?;
            sql::without_time_limits(&client).await.map_err(explain)?;
            sql::set_lock_timeout(&client, self.setup.within().timeout).await?;
            let reader = Reader::describe_on(client, mapping).await?;
            if reader.order() == Order::None {
                continue;
            }
            let may_read = order_by::may_hold_uuids(&reader)
                && match reader.may_read(&self.setup.conninfo().user).await {
                    // The stream needs no right to read the table.
                    Err(refusal) if refusal.is::<Stop>() => false,
                    tried => tried.map(|()| true)?,
                };
            warn_all(order_by::check(&reader, may_read).await?);
        }
        Ok(())
    }

    /// Counts and prints the rows that `run` publishes first.
    async fn count_requested(&self, readers: Option<Vec<Reader>>) -> anyhow::Result<Option<u64>> {
        let Some(readers) = readers else {
            return Ok(None);
        };
        let rows = extent::count(&readers, Since::ALL).await?;
        self.setup.out().print_line(&format!(
            "`walpost run` first publishes the {rows} rows that {} holds, also those that were published before",
            self.setup.names().listed()
        ))?;
        Ok(Some(rows))
    }

    /// Counts the rows from before the slot, which are not published. Only once the slot is made: rows were
    /// committed while the server waited to make it.
    async fn count_left_out(&self) -> anyhow::Result<Option<i64>> {
        let mut total = None;
        let (client, names) = (self.setup.client(), self.setup.names());
        let facts = self.setup.facts().await?;
        for (outbox, found) in names.tables.iter().zip(&facts.tables) {
            let rows = read_only::count_events(client, outbox).await?;
            // In a change of the number of shards, the old slots publish these rows.
            let is_published = match &found.table {
                Some(found) => Peers::query(client, names, found.oid)
                    .await
                    .is_ok_and(|peers| peers.strangers().any(|peer| !peer.is_lost)),
                None => false,
            };
            if !is_published && let Some(count @ 1..) = rows {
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

    /// Warns of dead letters whose slot is gone. It may be this slot under a former name.
    async fn warn_of_orphaned_letters(&self) -> anyhow::Result<()> {
        let known = install::recorded_slots(self.setup.client()).await?;
        let open = operator::open(self.setup.client()).await.map_err(explain)?;
        let open = open.into_iter().flatten();
        for (slot, count) in open.filter(|(slot, _)| !known.contains(slot)) {
            tracing::warn!(
                "{count} open dead letters belong to slot {slot}, which no longer exists, so they are not published. To move them to this slot, \
                 before `walpost run` starts: `UPDATE walpost.dead_letter SET slot = {} WHERE slot = {}`",
                literal(&self.setup.names().slot),
                literal(&slot)
            );
        }
        Ok(())
    }

    /// Makes the tables that are missing.
    async fn create_tables(
        &self,
        facts: SlotFacts,
        place: &Place<'_>,
    ) -> anyhow::Result<SlotFacts> {
        let mappings = mappings(self.config)?;
        let missing = facts.tables.iter().zip(&mappings);
        let missing: Vec<_> = missing
            .filter_map(|(found, mapping)| found.table.is_none().then_some(mapping))
            .collect();
        if missing.is_empty() {
            return Ok(facts);
        }
        for mapping in &missing {
            install::create_table(
                self.setup.client(),
                mapping,
                facts.server.version_num,
                place,
            )
            .await?;
            self.setup
                .out()
                .print_line(&format!("created table {}", table(&mapping.table)))?;
        }
        self.setup.facts().await
    }

    /// Records the publication as it is now, if it covers the table; `false` when it is known.
    async fn accept_publication(&self, facts: &SlotFacts) -> anyhow::Result<bool> {
        self.setup.check_coverage(facts)?;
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
        bookkeeping::accept(self.setup.client(), facts, self.setup.names()).await?;
        let publication = &self.setup.names().publication;
        self.setup
            .out()
            .print_line(&format!("accepted publication {publication} as it is now"))?;
        let record = facts.record.as_ref();
        for (outbox, found) in self.setup.names().tables.iter().zip(&facts.tables) {
            let oid = found.table.as_ref().map(|table| table.oid);
            let is_new = record
                .zip(oid)
                .is_some_and(|(record, oid)| !is_recorded(record, oid));
            let rows = if is_new {
                read_only::count_events(self.setup.client(), outbox).await?
            } else {
                None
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

    /// Reports on a slot that an earlier `init` created.
    async fn report_ready(&self, facts: &SlotFacts, migrated: bool) -> anyhow::Result<()> {
        warn_all(fit_to_run(facts, self.setup.names())?);
        if !is_complete(facts) {
            bookkeeping::accept(self.setup.client(), facts, self.setup.names()).await?;
        }
        let also = if migrated { "nothing else" } else { "nothing" };
        self.setup.out().print_line(&format!(
            "slot {} is ready; {also} was changed",
            self.setup.names().slot
        ))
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
