//! The outbox tables: their columns and types, whether they are published, and what the rows at hand
//! become.

mod event_ids;
mod insert_order;
pub(super) mod large_objects;
mod marks;
pub(super) mod quoted_json;
pub(super) mod relay_columns;
pub(super) mod traces;

use std::{sync::Arc, time::Duration};

use tokio_postgres::Client;

use self::relay_columns::RelayColumns;
use super::{
    APPLICATION, cleanup, delayed, marking,
    propose::{meant, propose, propose_route, propose_topic, without_defaults},
    routes::Routes,
    rows::{Outcome, Trial, is_of_route},
    schemas,
    slot::report,
    within,
};
use crate::{
    base::{error::Stop, finding::Findings, fix::Fix, problem::Problem, toml_string::toml_string},
    config::{Config, Mode, Outbox, mappings},
    core::{
        record::{
            column_types::Form,
            emitted::Messages,
            empty_parts::EmptyPart,
            mapping::Mapping,
            path::{Path, is_malformed},
            schemas::cache::{Kind, is_of_setup},
        },
        wal::{pgoutput::Tuple, position::PgTime},
    },
    os::env::Setting,
    postgres::{
        admin::{
            catalogue::{self, Described},
            server_settings::default_time_zone,
        },
        client::{conninfo::ConnInfo, quote::table},
        outbox::{
            event_ids::{Uniqueness, uniqueness},
            order_by,
            reader::{Reader, SAMPLE_BYTES, SharedSession},
            table::{COLLATE, Order},
        },
        slot::{
            condition::{self, Compared},
            diagnosis::{Trouble, diagnose},
            facts::{self, Names, SlotFacts, TableFacts},
        },
    },
    registry::Source,
    sink::sample::Sample,
    tools::check::misfits::misfits,
};

/// This many rows are mapped.
const ROWS: u32 = 1000;

/// Types that write equal values in different ways.
const SEVERAL_TEXTS: [&str; 3] = ["numeric", "citext", "jsonb"];

/// Reading them is given up after this.
const READ_WITHIN: Duration = Duration::from_secs(5);

/// On a slow link, the rows travel for longer than the server reads them.
const RECEIVE_WITHIN: Duration = Duration::from_secs(60);

/// `client`: for what the catalogue says.
pub async fn check(
    client: &Client,
    config: &Config,
    settings: &[Setting],
    (info, names, facts): (&ConnInfo, &Names, &SlotFacts),
    sample: &mut Sample,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let mappings = mappings(config)?;
    let tables = names.tables.iter().zip(&facts.tables);
    let tables = config.outbox.iter().zip(&mappings).zip(tables);
    let results = Vec::from_iter(diagnose(facts, names));
    let mut ids = Vec::new();
    let session = SharedSession::new(info, APPLICATION);
    for (index, ((outbox, mapping), (names_of, found))) in tables.enumerate() {
        let one = One {
            name: table(&outbox.table),
            config,
            outbox,
            written: without_defaults(outbox, index, settings),
            mapping,
            info,
            client,
            session: &session,
            is_new: !facts.state.is_created() || is_unrecorded(facts, outbox, found),
            has_slot: facts.state.is_created(),
            precedes_first_run: sample.precedes_first_run(),
        };
        for result in results.iter().filter(|it| it.table == Some(index)) {
            match (result.trouble, &result.result) {
                // The fix for a view or a renamed table has no steps, and needs no guess.
                (Trouble::MissingTable, Err(error)) if error.problem().has_steps() => {
                    one.report_missing(error, findings).await;
                }
                (Trouble::MissingColumns, columns) => {
                    if !one.condition(facts, names_of, found, findings).await {
                        break;
                    }
                    let uniqueness = one.columns(columns.as_ref().err(), sample, findings).await;
                    ids.extend(uniqueness.map(|uniqueness| (&**mapping, uniqueness)));
                    delayed::check(client, outbox, &info.user, findings).await;
                }
                _ => report(result, facts, names, findings),
            }
        }
    }
    event_ids::check(&ids, findings);
    Ok(())
}

/// A table that took the name of a recorded one has that one's mapping, so it does not count.
fn is_unrecorded(facts: &SlotFacts, outbox: &Outbox, found: &TableFacts) -> bool {
    let Some((record, found)) = facts.state.record().zip(found.table.as_ref()) else {
        return false;
    };
    !record.has_table(found.oid) && !record.table_names().any(|name| outbox.table.is(name))
}

/// One configured table.
struct One<'a> {
    name: String,
    config: &'a Config,
    outbox: &'a Outbox,
    /// The same, with an empty `topic` and `order_by` unless the user has set them.
    written: Outbox,
    mapping: &'a Arc<Mapping>,
    info: &'a ConnInfo,
    client: &'a Client,
    /// Reads the rows.
    session: &'a SharedSession,
    /// The slot has never published the table.
    is_new: bool,
    has_slot: bool,
    /// No publisher has used the slot yet.
    precedes_first_run: bool,
}

impl One<'_> {
    /// Reports a missing table. If others have a similar name, it proposes these instead of the rule's fix.
    async fn report_missing(&self, error: &Stop, findings: &mut Findings) {
        let (id, name) = ("table.there", &self.name);
        let tables = within(catalogue::tables(self.client)).await;
        let meant = meant(&self.outbox.table, &tables.unwrap_or_default());
        let Some(first) = meant.first() else {
            return findings.error(id, name, error);
        };
        let table = toml_string(first);
        let fix = format!(
            "set `table = {table}` in its `[[outbox]]`, or create the table with `walpost init --create-table`"
        );
        let meant = meant.join(" or ");
        let message = format!("table {name} does not exist: did you mean {meant}?");
        findings.fail(id, name, message, &fix);
    }

    /// `false`: the server refuses key `where`, so no row can be read.
    async fn condition(
        &self,
        facts: &SlotFacts,
        names: &facts::Outbox,
        found: &TableFacts,
        findings: &mut Findings,
    ) -> bool {
        let Some(text) = names.condition() else {
            return true;
        };
        let mut possible = condition::possible(facts, names, found).map_err(anyhow::Error::from);
        if possible.is_ok() && found.condition != Compared::Same {
            possible = within(condition::try_as_filter(
                self.client,
                &names.table,
                text,
                "",
            ))
            .await;
        }
        let (id, name) = ("table.where", &self.name);
        match &possible {
            Ok(()) => findings.pass(
                id,
                name,
                format!("table {name}: rows where ({text}) are events"),
            ),
            Err(error) => findings.error(id, name, error),
        }
        possible.is_ok()
    }

    /// Returns how far the table's event ids are unique, if it has any. `missing` names the columns that it lacks.
    async fn columns(
        &self,
        missing: Option<&Stop>,
        sample: &mut Sample,
        findings: &mut Findings,
    ) -> Option<Uniqueness> {
        let name = &self.name;
        let query =
            async { Reader::describe_on(self.session.get().await?, self.info, self.mapping).await };
        let reader = match within(query).await {
            Ok(reader) => reader.giving_up(true),
            Err(error) => {
                let message = format!("table {name}: cannot read its columns: {error:#}");
                findings.fail(
                    "table.columns",
                    name,
                    message,
                    "repair the cause that the server reports",
                );
                return None;
            }
        };
        let may_read = self.may_read(&reader, findings).await;
        if let Some(error) = missing {
            self.misfit(error, &reader, may_read, sample, findings)
                .await;
            return None;
        }
        let message = format!("table {name}: all mapped columns exist");
        findings.pass("table.columns", name, message);
        self.order(&reader, may_read, findings).await;
        self.types(&reader, findings).await;
        self.messages(findings);
        if self.is_new
            && let Some(fix) = propose_route(self.config, self.outbox, &reader, may_read).await
        {
            let message = format!(
                "table {name}: its rows seem to have a route that `[rabbitmq]` does not use"
            );
            findings.warn("table.route", name, message, &fix);
        }
        if self.is_new {
            self.warn_of_topic_column(&reader, may_read, findings).await;
        }
        traces::check_unmapped(&reader, findings).await;
        event_ids::warn_if_absent(self.mapping, findings);
        let uniqueness = self.event_ids(&reader, may_read, findings).await;
        if self.config.cleanup.mode == Mode::Delete {
            let cleaned = cleanup::Cleaned {
                name,
                outbox: self.outbox,
                table: reader.table(),
                role: &self.info.user,
                is_new: self.is_new,
            };
            cleaned.check(self.client, self.config, findings).await;
        }
        let columns = self.all_columns().await;
        let unsent = self
            .unsent(&reader, self.mapping, &columns, may_read, findings)
            .await;
        marks::check(&reader, self.info, &columns, findings).await;
        marking::check(
            &reader,
            &self.info.user,
            self.is_new,
            self.has_slot,
            findings,
        )
        .await;
        if may_read {
            delayed::check_future_times(&reader, &columns, findings).await;
            insert_order::check(&reader, &columns, unsent.as_deref(), findings).await;
        }
        let rows = match may_read {
            true => self.rows(&reader, sample, findings).await,
            false => 0,
        };
        self.topics(self.mapping, may_read, rows, sample).await;
        uniqueness
    }

    /// Returns the table's columns, mapped or not. They serve only hints, so a failure is not reported.
    async fn all_columns(&self) -> Vec<Described> {
        let columns = within(catalogue::columns(self.client, &self.mapping.table)).await;
        columns.unwrap_or_default()
    }

    /// Returns the SQL condition for the rows that are not marked as sent, if walpost or a relay marks them.
    /// Until the table is published, it proposes to mark them in the relay's place.
    async fn unsent(
        &self,
        reader: &Reader,
        mapping: &Mapping,
        columns: &[Described],
        may_read: bool,
        findings: &mut Findings,
    ) -> Option<String> {
        if self.outbox.marks_rows() {
            return Some(self.outbox.unsent.clone());
        }
        let relay = RelayColumns::find(reader, mapping, columns, may_read).await?;
        if self.is_new || self.precedes_first_run {
            relay.propose(self.config, self.info, findings).await
        } else {
            relay.unsent().await
        }
    }

    /// Warns if the default topic applies although the table seems to have a column for the topic.
    async fn warn_of_topic_column(&self, reader: &Reader, may_read: bool, findings: &mut Findings) {
        let Some((column, line)) = propose_topic(&self.written, reader, may_read).await else {
            return;
        };
        let (name, default) = (&self.name, &self.outbox.topic);
        let message = format!(
            "table {name}: column {column} is named like a topic, but its rows go to the default, {default}"
        );
        let fix = format!(
            "set `{line}` in its `[[outbox]]` if that column names the topic, and otherwise `topic = {}`",
            toml_string(default)
        );
        findings.warn("table.topic", name, message, &fix);
    }

    async fn event_ids(
        &self,
        reader: &Reader,
        may_read: bool,
        findings: &mut Findings,
    ) -> Option<Uniqueness> {
        within(uniqueness(reader, may_read))
            .await
            .unwrap_or_else(|error| {
                let name = &self.name;
                let message = format!("table {name}: its event ids were not checked: {error:#}");
                let fix = "repair the cause that the server reports";
                findings.warn(event_ids::ID, name, message, fix);
                None
            })
    }

    async fn may_read(&self, reader: &Reader, findings: &mut Findings) -> bool {
        let (id, name) = ("table.rights", &self.name);
        match reader.may_read(&self.info.user).await {
            Ok(()) => {
                findings.pass(id, name, format!("table {name}: its rows can be read"));
                true
            }
            Err(error) => {
                // `run` doesn't read the table.
                let mut problem = Problem::of(&error);
                problem.cause += ". Rows and topics were not checked";
                findings.warning(id, name, &problem);
                false
            }
        }
    }

    /// More topics than those of the rows at hand, and an example if there are none.
    async fn topics(&self, mapping: &Mapping, may_read: bool, rows: u64, sample: &mut Sample) {
        let columns: Vec<_> = mapping.route.template.columns().collect();
        // Statistics are of all rows, also of those that are no events.
        let values = match may_read && mapping.condition.is_none() {
            true => {
                let query = catalogue::common_values(self.client, &mapping.table, &columns);
                // Only a help: without statistics the rows at hand have to do.
                within(query).await.unwrap_or_default()
            }
            false => Default::default(),
        };
        sample.guess(mapping, &values);
        if rows == 0 && values.is_empty() {
            sample.add_unknown(&self.name, mapping);
        }
    }

    /// The mapping is not this table's. One that fits is proposed to a new user; later a column was
    /// lost, and a guess could take its role away.
    async fn misfit(
        &self,
        error: &Stop,
        reader: &Reader,
        may_read: bool,
        sample: &mut Sample,
        findings: &mut Findings,
    ) {
        let (id, name) = ("table.columns", &self.name);
        let columns = self.all_columns().await;
        if self.mapping.schemas.is_some() {
            let names = Vec::from_iter(columns.iter().map(|column| column.name.clone()));
            if let Some(fix) = schemas::misspelt(self.mapping, &names) {
                return findings.fail(id, name, error.problem().cause, &fix);
            }
        }
        // A proposal would drop what was meant as a path.
        let proposal = if self.is_new && !self.mapping.columns().any(is_malformed) {
            propose(self.config, self.info, &self.written, reader, may_read).await
        } else {
            None
        };
        match proposal {
            Some(proposal) => {
                let message = error.problem().cause;
                findings.fail(id, name, message, &proposal.fix);
                if proposal.changes_route {
                    sample.set_route_proposed();
                }
                self.unsent(reader, &proposal.mapping, &columns, may_read, findings)
                    .await;
                let rows = proposal.has_rows.into();
                self.topics(&proposal.mapping, may_read, rows, sample).await;
            }
            None => findings.error(id, name, error),
        }
    }

    /// Events without a table have the columns of roles alone.
    fn messages(&self, findings: &mut Findings) {
        if !self.mapping.messages {
            return;
        }
        let (id, name) = ("table.messages", &self.name);
        match Messages::new(self.mapping).fault() {
            None => {
                let message = format!(
                    "table {name}: events of walpost.emit and emit_bytes are mapped like its rows"
                );
                findings.pass(id, name, message);
            }
            Some(fault) => {
                let message = format!(
                    "table {name}: events of walpost.emit and emit_bytes cannot be published: {}",
                    fault.text
                );
                let fix = "map a column that has a role, give an additional column `missing = \"ignore\"`, or remove `messages`";
                findings.fail(id, name, message, fix);
            }
        }
    }

    async fn order(&self, reader: &Reader, may_read: bool, findings: &mut Findings) {
        let (name, column) = (&self.name, &self.outbox.order_by);
        let (id, fix) = (
            "table.order_by",
            "set `order_by` in its `[[outbox]]` to a column that increases with each row, such as an identity column",
        );
        let add_column = async {
            let statements = within(order_by::fixes::add_column(reader, may_read)).await;
            statements.ok().flatten().unwrap_or_else(|| Fix::from(fix))
        };
        match reader.order() {
            Order::None if column.is_empty() => {
                let message = format!(
                    "table {name}: no order_by, which `walpost init --include-existing` and `walpost recover` need"
                );
                findings.warn(id, name, message, add_column.await);
            }
            Order::None => {
                let message = match Path::parse(column) {
                    Some(_) => format!(
                        "table {name}: order_by names {column}, but a value inside JSON cannot order the rows"
                    ),
                    None => format!("table {name}: no column {column}, which order_by names"),
                };
                findings.fail(id, name, message, fix);
            }
            Order::There | Order::Indexed => {
                match within(order_by::doubt(reader, may_read)).await {
                    Ok(None) => {
                        let message = format!("table {name}: column {column} orders its rows");
                        findings.pass(id, name, message);
                    }
                    Ok(Some(doubt)) if reader.table().time(column).is_ok() => {
                        findings.warn(id, name, doubt, add_column.await);
                    }
                    Ok(Some(doubt)) => findings.warn(id, name, doubt, fix),
                    Err(refusal) if order_by::is_refusal(&refusal) => {
                        findings.fail(id, name, Problem::of(&refusal).cause, add_column.await);
                    }
                    Err(error) if reader.has_given_way() => {
                        let message =
                            format!("table {name}: column {column} was not checked: {error:#}");
                        findings.warn(
                            id,
                            name,
                            message,
                            "run the check again once the table's DDL has ended",
                        );
                    }
                    Err(error) => findings.fail(id, name, Problem::of(&error).cause, fix),
                }
            }
        }
        if let Some(message) = order_by::missing_index(reader) {
            let fix = order_by::fixes::add_index(reader.table());
            findings.warn("table.index", name, message, fix);
        }
    }

    async fn types(&self, reader: &Reader, findings: &mut Findings) {
        let name = &self.name;
        let misfits = misfits(reader.shape());
        let key = self.mapping.key.as_ref();
        let key = key.and_then(|key| {
            reader
                .shape()
                .columns
                .iter()
                .position(|column| column == key)
        });
        let key = key.filter(|index| {
            let base = reader.table().base_types[*index].rsplit('.').next();
            reader.table().types[*index].contains(COLLATE)
                || base.is_some_and(|base| SEVERAL_TEXTS.contains(&base))
        });
        let key = key.map(|index| (&reader.shape().columns[index], &reader.table().types[index]));
        let has_large_objects = large_objects::check_types(reader, findings);
        if let Some((column, is)) = key {
            let message = format!(
                "table {name}: column {column} of type {is} is the key, and equal values of this type may differ in their text, as 42 and 42.0 do, or a and A: \
                 then their events go to different partitions, in no order"
            );
            let fix =
                "use a key column of type text, uuid or bigint, or write each value in one way";
            findings.warn("table.types", name, message, fix);
        } else if misfits.is_empty() && !has_large_objects {
            let message = format!("table {name}: all mapped columns have a suitable type");
            findings.pass("table.types", name, message);
        }
        for misfit in misfits {
            let (column, is) = (
                &reader.shape().columns[misfit.index],
                &reader.table().types[misfit.index],
            );
            let mut message = format!("table {name}: column {column} of type {is} {}", misfit.text);
            if misfit.form == Form::LocalTime
                && let Ok(zone) = within(default_time_zone(self.info, APPLICATION)).await
            {
                message += &format!("; the database's time zone is {zone}");
            }
            match misfit.never {
                true => findings.fail("table.types", name, message, misfit.fix),
                false => findings.warn("table.types", name, message, misfit.fix),
            }
        }
    }

    /// How many were tried.
    async fn rows(&self, reader: &Reader, sample: &mut Sample, findings: &mut Findings) -> u64 {
        let name = &self.name;
        let tried = match self.read(reader, sample).await {
            Ok(tried) => tried,
            Err(error) => {
                let message = format!("table {name}: rows could not be read in time: {error:#}");
                let fix =
                    "create an index on its order_by column, or use `walpost preview` instead";
                findings.warn("table.rows", name, message, fix);
                return 0;
            }
        };
        let rows = tried.rows;
        if tried.faults.is_empty() {
            let message = match rows {
                0 if self.mapping.condition.is_some() => {
                    format!("table {name}: no row is an event, so none was checked")
                }
                0 => format!("table {name}: empty, so no row was checked"),
                _ => format!("table {name}: all {rows} sampled rows can be published"),
            };
            findings.pass("table.rows", name, message);
        }
        if rows == 0 {
            schemas::without_rows(name, self.mapping, findings);
        }
        tried.paths.judge(name, self.mapping, findings);
        tried.routes.judge(name, self.mapping, findings);
        tried.contexts.judge(name, self.mapping, findings);
        tried.keys.judge(name, self.mapping, findings);
        tried.numbers.judge(reader, findings).await;
        tried.quoted_json.judge(reader, rows, findings);
        for warning in &tried.warnings {
            schemas::warn_once(name, warning, findings);
        }
        for part in &tried.empty_parts {
            findings.warn("table.topic", name, part.to_string(), EmptyPart::FIX);
        }
        if let Some((unit, column)) = &tried.unit {
            let message = format!(
                "table {name}: column {column} seems to hold {unit} since 1970, but is read as milliseconds, so records get a wrong time, and \
                 their topics may delete them at once"
            );
            let fix = "write milliseconds into it, or make it timestamptz";
            findings.warn("table.rows", name, message, fix);
        }
        for (code, fault) in &tried.faults {
            let message = format!(
                "table {name}: {} of {rows} sampled rows cannot be published: {} ({code}; the first one is event {})",
                fault.rows, fault.text, fault.event
            );
            match is_of_route(code) {
                _ if is_of_setup(code) => {
                    let fix = "register or repair the schema (`walpost docs schemas`), or correct `subject`, or `key_subject` for a key's; until then these rows wait";
                    findings.fail("table.rows", name, message, fix);
                }
                _ if *code == Kind::NoFile.code() => {
                    let fix = "add this file to the folder of `schemas`: an event with a schema version needs TYPE.vVERSION.json, any other TYPE.json";
                    findings.fail("table.rows", name, message, fix);
                }
                _ if *code == "headers_not_an_object" => {
                    let fix = "write a JSON object, or a list of objects with `key` and `value`, and NULL for no headers; or set \
                               `columns.headers = false`. `walpost run` makes these rows dead letters";
                    findings.warn("table.rows", name, message, fix);
                }
                true => {
                    let fix = "make sure that the columns of `topic` and of the partition are valid in every row (NOT NULL, CHECK), or map other \
                               columns";
                    findings.fail("table.rows", name, message, fix);
                }
                false => {
                    let fix = "correct what the application writes; `walpost preview` shows these rows, and `walpost run` makes them dead letters";
                    findings.warn("table.rows", name, message, fix);
                }
            }
        }
        rows
    }

    async fn read(&self, reader: &Reader, sample: &mut Sample) -> anyhow::Result<Outcome> {
        let now = PgTime::from(jiff::Timestamp::now());
        let mut trial = Trial::with_routes(Routes::of(self.config));
        let source = Source::new(self.config);
        let rows = tokio::time::timeout(
            RECEIVE_WITHIN,
            reader.some_rows(ROWS, SAMPLE_BYTES, READ_WITHIN),
        )
        .await;
        let rows =
            rows.map_err(|_| anyhow::anyhow!("no answer within {} s", RECEIVE_WITHIN.as_secs()))?;
        let rows = rows?;
        trial.prefetch_schemas(&source, reader.shape(), &rows);
        for tuple in rows {
            let tuple = Tuple::from_bytes(&tuple);
            trial.load_schemas(&source, reader.shape(), tuple);
            trial.row(reader.shape(), tuple, now, sample);
        }
        Ok(trial.finish())
    }
}
