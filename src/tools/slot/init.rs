//! `walpost init`: publication, schema, slot, in this order; whole or not at all.

use serde::Serialize;

use super::{
    apply::apply,
    from_slot::TakeOver,
    new_publication::try_decoding,
    plan::{self, Cost, Step, Survey, init::Options},
    setup::{Setup, check_server, warn_all},
    stranded, unsent,
};
use crate::{
    base::{
        command_line::walpost,
        error::Stop,
        fix::{Fix, FixId, RunAs},
        problem::{Problem, warn_of},
    },
    config::{Config, Delayed, mappings},
    dead_letters::operator,
    os::terminal::quantity,
    postgres::{
        admin::install::{self, Place},
        client::{
            error::explain,
            quote::{literal, table},
        },
        outbox::{
            delayed::{self, layout::Layout},
            order_by,
            read_only::{self, or_more},
            reader::Reader,
            sent::backlog::Backlog,
            table::Order,
            unpublished::{extent, first_row},
        },
        slot::{
            backfill::{BackfillStart, Wanted},
            bookkeeping,
            facts::SlotFacts,
            generated, group,
            health::check_failover_possible,
            outboxes::former_tables,
            shards::Slots,
            tables::check_tables,
        },
    },
};

/// What one `init` did.
#[derive(Default, Serialize)]
pub struct Report {
    /// `false`: all was there before.
    pub changed: bool,
    /// Rows of the tables that `run` publishes first; `null` when that was not asked for.
    pub requested_rows: Option<u64>,
    /// Rows of the tables that are older than the slot and are not published, each table's counted
    /// to a million; `null` when they were not looked at.
    pub left_out_rows: Option<i64>,
    pub gives_up: Vec<Cost>,
    /// The warnings that have a fix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
}

pub async fn init(setup: &Setup, config: &Config, options: &Options) -> anyhow::Result<Report> {
    setup.lock().await?;
    setup.follow_renames().await?;
    let init = Init {
        setup,
        config,
        options,
    };
    let mut report = init.run().await?;
    setup.record_rows_before_slot().await?;
    report.changed |= unsent::begin_marking(setup, config, options).await? > 0;
    Ok(report)
}

struct Init<'a> {
    setup: &'a Setup,
    config: &'a Config,
    options: &'a Options,
}

impl Init<'_> {
    async fn run(&self) -> anyhow::Result<Report> {
        let (setup, options) = (self.setup, self.options);
        let mut facts = setup.facts().await?;
        let session = setup.session().await?;
        check_server(&facts, &session)?;
        check_failover_possible(&facts, setup.names())?;
        group::check(&facts, setup.names())?;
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
        plan::init::meant_without_shard(&facts, setup.names(), options)?;
        let mut gives_up = Vec::new();
        if options.create_table {
            gives_up = self.admit_tables(&facts).await?;
            facts = self.create_tables(facts, &place).await?;
        }
        check_tables(&facts, setup.names())?;
        for index in 0..facts.tables.len() {
            generated::check_streamable(&facts, setup.names(), index)?;
        }
        unsent::ask_if_delivered(setup, self.config, &facts, options).await?;
        let has_new_table = self.prepare_delayed(&facts, &place).await?;
        if let Some(from) = &options.from_slot {
            let take_over = TakeOver::new(setup, from);
            if facts.state.is_absent() {
                take_over.run(self.config, &facts, &place).await?;
                return Ok(Report {
                    problems: self.after_creation().await?,
                    changed: true,
                    ..Report::default()
                });
            }
            take_over.check_done(&facts.state).await?;
        }
        let mut report = self
            .plan_and_apply(&facts, migrated || has_new_table)
            .await?;
        report.gives_up.splice(..0, gives_up);
        Ok(report)
    }

    /// Refuses to create a table whose name a renamed one has left, if that loses events. Returns what `--force` gives up.
    async fn admit_tables(&self, facts: &SlotFacts) -> anyhow::Result<Vec<Cost>> {
        let renamed = self
            .setup
            .surveyor(self.config, facts)
            .renamed_tables()
            .await?;
        let plan = plan::init::plan_tables(&renamed);
        apply(self.setup, facts, &plan, self.options.force).await?;
        Ok(plan.costs)
    }

    /// Creates the missing delayed tables if that is asked for, and refuses those that do not fit
    /// their outboxes. Returns whether it created one.
    async fn prepare_delayed(&self, facts: &SlotFacts, place: &Place<'_>) -> anyhow::Result<bool> {
        // An unfinished slot retains WAL, so a misfit must not stop the `init` that finishes it.
        let is_unfinished = facts.slot.is_some() && !facts.state.is_created();
        let (client, mut has_created) = (self.setup.client(), false);
        for one in self.config.outbox.iter().filter_map(Delayed::of) {
            if self.options.create_table && delayed::create(client, &one, place.role).await? {
                self.setup
                    .say(&format!("created table {}", table(&one.table)))?;
                has_created = true;
            }
            match Layout::query(client, &one).await.map_err(explain)? {
                Ok(_) => {}
                Err(misfit) if is_unfinished => tracing::warn!("{misfit}"),
                Err(misfit) => return Err(misfit.into()),
            }
        }
        Ok(has_created)
    }

    async fn plan_and_apply(&self, facts: &SlotFacts, changed: bool) -> anyhow::Result<Report> {
        let (setup, names, options) = (self.setup, self.setup.names(), self.options);
        // A table that cannot be backfilled is refused before the slot is created.
        let readers = if options.include_existing {
            Some(setup.readers().await?)
        } else {
            None
        };
        // An unfinished slot retains WAL, so this check must not stop the `init` that finishes it.
        if readers.is_none() && facts.state.is_absent() && facts.slot.is_none() {
            self.check_order().await?;
        }
        let mut survey = self.survey(facts, readers.as_deref()).await?;
        // An unfinished slot has its requests already.
        if readers.is_none() && facts.state.is_absent() {
            survey.unsent = unsent::survey(setup, self.config, facts).await?;
        }
        let mut peers = None;
        if facts.schema_version.is_some() && facts.state.is_absent() {
            let slots = Slots::query(setup.client(), names).await?;
            let of_tables = Vec::from_iter(facts.oids().map(|oid| slots.of_table(oid)));
            survey.lost_twins = plan::init::lost_twins(&of_tables);
            peers = of_tables.into_iter().next();
        }
        let plan = plan::init::plan(facts, names, options, (&survey, peers.as_ref()))?;
        let is_created = apply(setup, facts, &plan, options.force).await?.is_some();
        let is_accepted = plan.steps.contains(&Step::AcceptPublication);
        let mut report = Report {
            changed: changed || !plan.steps.is_empty(),
            ..Report::default()
        };
        if is_created {
            report.problems = self.after_creation().await?;
            report.left_out_rows = self.count_left_out(&mut report.problems).await?;
        } else if is_accepted && options.accept_publication {
            report.problems = self.report_accepted(facts).await?;
        } else if is_accepted || plan.steps.is_empty() {
            let also = if report.changed || options.assume_delivered {
                "nothing else"
            } else {
                "nothing"
            };
            setup.say(&format!("slot {} is ready; {also} was changed", names.slot))?;
        }
        report.requested_rows = self.count_requested(readers).await?;
        for Backlog { outbox, unsent, .. } in &survey.unsent {
            let rows = quantity(*unsent, "unsent row");
            setup.say(&format!(
                "`walpost run` first publishes the {rows} of {outbox}"
            ))?;
            *report.requested_rows.get_or_insert(0) += unsent;
        }
        report.gives_up = plan.costs;
        Ok(report)
    }

    /// `readers`: of the tables to backfill.
    async fn survey(
        &self,
        facts: &SlotFacts,
        readers: Option<&[Reader]>,
    ) -> anyhow::Result<Survey> {
        let surveyor = self.setup.surveyor(self.config, facts);
        let mut survey = if self.options.accept_publication {
            surveyor.with_contents().await?
        } else if readers.is_some() {
            surveyor.bookkeeping().await?
        } else {
            Survey::default()
        };
        if self.options.accept_publication && plan::init::can_accept(facts, self.setup.names()) {
            survey.former_publication = surveyor.former_publication().await?;
            if plan::init::accepts_a_change(facts, self.setup.names()) {
                survey.trial = try_decoding(self.setup, self.config, facts).await;
            }
            survey.replaced =
                stranded::search(self.setup, self.config, facts, false, Default::default()).await?;
        }
        for (reader, outbox) in readers.unwrap_or_default().iter().zip(&self.config.outbox) {
            let first_row =
                first_row::find(reader, Wanted::chosen(BackfillStart::ALL), true).await?;
            let old_rows = surveyor
                .old_rows(outbox, reader, first_row.as_ref())
                .await?;
            survey.old_rows.extend(old_rows);
        }
        Ok(survey)
    }

    async fn after_creation(&self) -> anyhow::Result<Vec<Problem>> {
        if let Some(options) = self.options.of_beginning() {
            let recorded = self.setup.store().record_init_options(&options);
            recorded.await.map_err(bookkeeping::write_error)?;
        }
        self.warn_of_orphaned_letters().await
    }

    /// Judges each `order_by`. The stream needs none, but when `recover` needs one, it is too late
    /// to give the rows a column that rises.
    async fn check_order(&self) -> anyhow::Result<()> {
        let client = self.setup.connect_for_reading().await?;
        for mapping in &mappings(self.config)? {
            let reader =
                Reader::describe_on(client.clone(), self.setup.conninfo(), mapping).await?;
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
        let mut rows = 0;
        for reader in &readers {
            rows += extent::count(reader, Wanted::chosen(BackfillStart::ALL)).await?;
        }
        self.setup.say(&format!(
            "`walpost run` first publishes the {rows} rows that {} holds, also those that were published before",
            self.setup.names().listed()
        ))?;
        Ok(Some(rows))
    }

    /// Counts the rows from before the slot, which are not published. Only once the slot is made: rows were
    /// committed while the server waited to make it.
    async fn count_left_out(&self, problems: &mut Vec<Problem>) -> anyhow::Result<Option<i64>> {
        let mut total = None;
        let (client, names) = (self.setup.client(), self.setup.names());
        let facts = self.setup.facts().await?;
        let slots = Slots::query(client, names).await.ok();
        for (outbox, found) in names.tables.iter().zip(&facts.tables) {
            if facts.unfinished().any(|it| outbox.table.is(&it.outbox)) {
                continue;
            }
            let rows = read_only::count_events(client, self.setup.conninfo(), outbox).await;
            // In a change of the number of shards, the old slots publish these rows.
            let peers = slots.as_ref().zip(found.table.as_ref());
            let peers = peers.map(|(slots, found)| slots.of_table(found.oid));
            let is_published = peers.is_some_and(|peers| peers.strangers().any(|p| !p.is_lost));
            if !is_published && let Some(count @ 1..) = rows {
                let cause = format!(
                    "{} holds {count}{} rows from before the slot, which are not published",
                    table(&outbox.table),
                    or_more(count)
                );
                let fix = Fix::steps(FixId::PublishExistingRows)
                    .text("Unless a relay still sends them, publish them with ")
                    .walpost("init --include-existing");
                problems.push(warn_of(Problem::new(cause, ". ", fix)));
            }
            total = total.max(rows.map(|rows| rows + total.unwrap_or(0)));
        }
        Ok(total)
    }

    /// Warns of dead letters of our group whose slot is gone. It may be this slot under a former name.
    async fn warn_of_orphaned_letters(&self) -> anyhow::Result<Vec<Problem>> {
        let known = install::slots_in_use(self.setup.client(), &self.setup.names().group).await?;
        let open = operator::open(self.setup.client()).await.map_err(explain)?;
        let open = open.into_iter().flatten();
        let mut problems = Vec::new();
        for (slot, count) in open.filter(|(slot, _)| !known.contains(slot)) {
            let cause = format!(
                "{count} open dead letters belong to slot {slot}, which no longer exists, \
                     so they are not published"
            );
            let update = format!(
                "UPDATE walpost.dead_letter SET slot = {} WHERE slot = {}",
                literal(&self.setup.names().slot),
                literal(&slot)
            );
            let fix = Fix::steps(FixId::MoveDeadLetters)
                .text("To move them to this slot, before `walpost run` starts: ")
                .sql(RunAs::Walpost, update);
            problems.push(warn_of(Problem::new(cause, ". ", fix)));
        }
        Ok(problems)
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
                .say(&format!("created table {}", table(&mapping.table)))?;
        }
        self.setup.facts().await
    }

    /// Warns of the rows that a new table had before it joined the publication. `facts`: from before.
    async fn report_accepted(&self, facts: &SlotFacts) -> anyhow::Result<Vec<Problem>> {
        let (client, names) = (self.setup.client(), self.setup.names());
        let publication = &names.publication;
        self.setup
            .say(&format!("accepted publication {publication} as it is now"))?;
        let (Some(record), Some(position)) = (facts.state.record(), facts.confirmed()) else {
            return Ok(Vec::new());
        };
        let mut problems = Vec::new();
        let former = former_tables(facts, names);
        for (outbox, oid) in names.tables.iter().zip(facts.oids()) {
            if record.has_table(oid) {
                continue;
            }
            let Some(count @ 1..) =
                read_only::count_events(client, self.setup.conninfo(), outbox).await
            else {
                continue;
            };
            let way = if former.iter().any(|table| outbox.table.is(&table.name)) {
                Fix::steps(FixId::PublishReplacedTable)
                    .text("To publish them, run ")
                    .walpost("drain")
                    .text(" while the publisher runs, and then ")
                    .command(walpost("recover").option("--since", position))
            } else {
                Fix::steps(FixId::PublishExistingRows)
                    .walpost("init --include-existing")
                    .text(" publishes the rows of all tables")
            };
            let cause = format!(
                "{} holds {count}{} rows. Those that were committed before the publication had \
                 the table are not in the slot",
                table(&outbox.table),
                or_more(count)
            );
            problems.push(warn_of(Problem::new(cause, ". ", way)));
        }
        Ok(problems)
    }
}
