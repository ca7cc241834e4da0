//! What the publication must carry: every insert into our tables that is an event, whole and under its name.

use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
        problem::Problem,
    },
    config::Shard,
    core::{
        record::path::{column_of, is_malformed},
        wal::position::Lsn,
    },
    postgres::{
        client::quote::{ident, table},
        slot::{
            changes::{accept_or_recover, after_repair},
            condition::{self, Compared, with_filter},
            facts::{Child, Column, Names, Outbox, Publication, Published, SlotFacts, Table},
            generated::{self, MAP_A_PATH},
            health::recover,
            outboxes::table_change::TableChange,
            tables::MissingTableOrColumn,
        },
    },
    stop,
};

const STORED_COLUMNS: &str = "publish_generated_columns = stored";

/// The server's function that warns of a missing publication. From PostgreSQL 18 on that is no error, and rows are skipped.
pub const WARNS_OF_MISSING: &str = "LoadPublications";

/// Told by the stream alone: the publication did not exist at a position of it, whatever the
/// catalogue says now.
#[derive(Debug, thiserror::Error)]
#[error(
    "publication {publication} did not exist at this position of the stream (after {after}): rows written while it was missing are not \
     streamed, and nothing after that position was confirmed. {}",
    recover()
)]
pub struct Missed {
    pub publication: String,
    pub after: Lsn,
}

/// Rows of a table never came into the log, whatever becomes of the table now.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unlogged(String);

/// Every insert into each of the tables comes through the publication, whole and under the table's
/// name. Tables and publication are there.
pub fn covers(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    (0..facts.tables.len()).try_for_each(|index| {
        generated::check_streamable(facts, names, index)?;
        check_coverage(facts, names, index)
    })
}

/// Checks the publication for one table, whose mapped columns the server can stream.
pub fn check_coverage(facts: &SlotFacts, names: &Names, index: usize) -> Result<(), Stop> {
    let (outbox, found) = (&names.tables[index], &facts.tables[index]);
    condition::possible(facts, outbox, found)?;
    let (Some(publication), Some(table), Some(published)) =
        (&facts.publication, &found.table, &found.published)
    else {
        return Ok(());
    };
    all_in_the_log(facts, table, outbox)?;
    let coverage = Coverage {
        publication,
        published,
        table,
        name: &names.publication,
        outbox,
        facts,
        names,
    };
    coverage.is_whole()?;
    coverage.has_our_filter(&found.condition)
}

/// Every row that a read of the table gives is in the log, under the name of a table that is
/// configured.
fn all_in_the_log(facts: &SlotFacts, found: &Table, outbox: &Outbox) -> Result<(), Stop> {
    let outbox = table(&outbox.table);
    if !found.unlogged.is_empty() {
        let alter = |name: &String| format!("ALTER TABLE {name} SET LOGGED");
        let statements = Vec::from_iter(found.unlogged.iter().map(alter));
        let mut fix = Fix::steps(FixId::SetLogged).sql(RunAs::TableOwner, statements.join("; "));
        if facts.state.is_created() {
            fix = fix
                .text(". ")
                .walpost("recover")
                .text(" then publishes the rows that it has");
        }
        let text = format!(
            "rows of {} are not in the WAL, so they are never published (table {outbox})",
            found.unlogged.join(", ")
        );
        return Err(Stop::new(Exit::Slot, Unlogged(text)).with_fix(": ", fix));
    }
    if let Some(foreign) = found.foreign.first() {
        return Err(stop!(
            Exit::Slot,
            "partition {foreign} of {outbox} is a foreign table, whose rows are not in this \
             server's WAL and are never published"
        )
        .with_fix(
            ": ",
            Fix::steps(FixId::DetachForeignPartition).sql(
                RunAs::TableOwner,
                format!("ALTER TABLE {outbox} DETACH PARTITION {foreign}"),
            ),
        ));
    }
    let is_configured =
        |oid| (facts.tables.iter()).any(|f| f.table.as_ref().is_some_and(|t| t.oid == oid));
    match found
        .children
        .iter()
        .find(|child| !is_configured(child.oid))
    {
        None => Ok(()),
        Some(Child { name, .. }) => Err(stop!(
            Exit::Slot,
            "table {name} inherits from {outbox}, but the server streams its rows as those of \
             another table, so they are not published"
        )
        .with_fix(
            ": ",
            Fix::steps(FixId::Disinherit)
                .text("give it an `[[outbox]]` of its own, or ")
                .sql(
                    RunAs::TableOwner,
                    format!("ALTER TABLE {name} NO INHERIT {outbox}"),
                ),
        )),
    }
}

/// One table and the publication's hold on it.
struct Coverage<'a> {
    publication: &'a Publication,
    published: &'a Published,
    table: &'a Table,
    name: &'a str,
    outbox: &'a Outbox,
    facts: &'a SlotFacts,
    names: &'a Names,
}

impl Coverage<'_> {
    /// Names a fault of the publication with its repair, unless that would change what other slots read.
    fn refuse(&self, fault: &str, repair: Fix) -> Result<(), Stop> {
        let name = self.name;
        let Some(readers) = &self.facts.publication_readers else {
            return Err(stop!(Exit::Slot, "{fault}").with_fix(": ", repair));
        };
        let then = if !self.facts.state.is_absent() {
            "create the publication that `walpost status` then prints"
        } else {
            "run `walpost init`"
        };
        Err(stop!(
            Exit::Slot,
            "{fault}. Do not change publication {name}, because slot {readers} reads it"
        )
        .with_fix(
            ": ",
            &format!("set `postgres.publication` to a new name, and {then}"),
        ))
    }

    fn is_whole(&self) -> Result<(), Stop> {
        let Coverage {
            publication,
            published,
            table: found,
            name,
            names,
            ..
        } = self;
        let outbox = &self.outbox.table;
        let (alter, outbox) = (format!("ALTER PUBLICATION {}", ident(name)), table(outbox));
        let missed = "rows that were written meanwhile are not in the stream";
        let then = |fix: Fix| after_repair(fix, self.facts, names);
        self.has_no_exceptions()?;
        if !publication.insert {
            let fix = Fix::steps(FixId::PublishInserts)
                .sql(
                    RunAs::TableOwner,
                    format!("{alter} SET (publish = 'insert')"),
                )
                .text(&format!("; {missed}"));
            return Err(stop!(Exit::Slot, "publication {name} leaves out inserts")
                .with_fix(": ", then(fix)));
        }
        if !published.names_table && !published.names_root {
            let fault = format!("publication {name} does not cover table {outbox}");
            if let Some(change) = TableChange::find(self.facts, names) {
                return Err(
                    stop!(Exit::Slot, "{fault}").with_fix(". ", change.fix(self.facts, names))
                );
            }
            let repair = then(
                Fix::steps(FixId::AddTable)
                    .sql(RunAs::TableOwner, self.add_table())
                    .text(&format!("; {missed}")),
            );
            if self.must_narrow() {
                return self.refuse(&fault, repair);
            }
            return Err(stop!(Exit::Slot, "{fault}").with_fix(": ", repair));
        }
        if found.kind == 'p' && !publication.via_root {
            return self.refuse(
                &format!(
                    "table {outbox} is partitioned and publication {name} publishes its \
                     partitions under their own names"
                ),
                then(Fix::steps(FixId::PublishViaRoot).sql(
                    RunAs::TableOwner,
                    format!("{alter} SET (publish_via_partition_root = true)"),
                )),
            );
        }
        if found.partition && publication.via_root && published.names_root {
            return Err(stop!(
                Exit::Slot,
                "table {outbox} is a partition and publication {name} publishes its rows under \
                 the partitioned table's name"
            )
            .with_fix(": ", "set `outbox.table` to that table"));
        }
        let left_out: Vec<_> = match &published.columns {
            Some(list) => self
                .mapped()
                .filter(|column| !list.contains(&column.name))
                .map(|column| column.name.as_str())
                .collect(),
            None => Vec::new(),
        };
        if !left_out.is_empty() {
            let lacks = left_out.join(", ");
            return self.refuse(
                &format!("publication {name} has a column list on table {outbox} without {lacks}"),
                then(
                    Fix::steps(FixId::RemoveColumnList)
                        .sql(RunAs::TableOwner, self.add_table_again()),
                ),
            );
        }
        self.generated_are_published()
    }

    /// Whether the server would reject the application's updates and deletes once the table has its row filter.
    fn must_narrow(&self) -> bool {
        self.outbox.condition.is_some() && (self.publication.update || self.publication.delete)
    }

    /// The statements that put the table into the publication.
    fn add_table(&self) -> String {
        let alter = format!("ALTER PUBLICATION {}", ident(self.name));
        let add = format!("{alter} ADD TABLE {}", with_filter(self.outbox));
        if self.must_narrow() {
            return format!("{alter} SET (publish = 'insert'); {add}");
        }
        add
    }

    /// In one transaction, so that no row is written in between.
    fn add_table_again(&self) -> String {
        format!(
            "BEGIN; ALTER PUBLICATION {} DROP TABLE {}; {}; COMMIT",
            ident(self.name),
            table(&self.outbox.table),
            self.add_table()
        )
    }

    /// The row filter is the table's `where`, and the server applies it; without that key there is none.
    fn has_our_filter(&self, compared: &Compared) -> Result<(), Stop> {
        let (name, outbox) = (self.name, table(&self.outbox.table));
        let (filter, facts) = (self.published.filter.as_ref(), self.facts);
        let Some(condition) = self.outbox.condition() else {
            let Some(filter) = filter else {
                return Ok(());
            };
            let repair = Fix::steps(FixId::RemoveRowFilter)
                .sql(RunAs::TableOwner, self.add_table_again())
                .text(
                    "; or, if only those rows are events, set `where` in its `[[outbox]]` to \
                     the filter",
                );
            return self.refuse(
                &format!("publication {name} has the row filter {filter} on table {outbox}, so rows are left out silently"),
                repair,
            );
        };
        if self.publication.all_tables || self.published.fingerprint.has_schemas() {
            return Err(stop!(
                Exit::Slot,
                "publication {name} has all tables of the database or of a schema, so the server \
                 applies no row filter to table {outbox}"
            )
            .with_fix(
                ": ",
                &format!(
                    "set `postgres.publication` to a publication FOR TABLE {} WITH (publish = \
                     'insert'), then run `walpost init`, or `walpost recover` if the slot was \
                     initialised before",
                    with_filter(self.outbox)
                ),
            ));
        }
        if *compared == Compared::Same {
            return Ok(());
        }
        let has = filter.map_or("no row filter".into(), |f| format!("the row filter {f}"));
        let fix = Fix::steps(FixId::SetRowFilter)
            .sql(RunAs::TableOwner, self.add_table_again())
            .text(", then ");
        let fix = if facts.state.is_absent() {
            fix.walpost("init")
        } else if facts.has_kept_coverage() {
            accept_or_recover(fix, facts, self.names)
                .text(". The new filter applies to rows that are inserted after that transaction")
        } else {
            // Accepting would also record any other change, which the next diagnosis names.
            fix.walpost("recover").text(
                ", because the publication was changed and may have left events out. If that change was meant, set `where` to \
                 its filter instead, and follow `walpost status`",
            )
        };
        let unless = if Shard::is_in(condition) && !facts.state.is_absent() {
            ". Do not change `key` this way, as rows would belong to no shard meanwhile: see `walpost docs shards`"
        } else {
            ""
        };
        self.refuse(
            &format!("publication {name} has {has} on table {outbox}, but the configuration says where ({condition})"),
            fix.text(unless),
        )
    }

    /// From 19 on a publication of all tables can exclude some. An exception that is set and removed
    /// again leaves no trace in the catalogue, so such a publication is refused even without one.
    fn has_no_exceptions(&self) -> Result<(), Stop> {
        if !self.publication.all_tables || self.facts.server.version_num < 190_000 {
            return Ok(());
        }
        let (name, outbox) = (self.name, table(&self.outbox.table));
        let cause = if self.published.excepted {
            format!(
                "does not cover table {outbox}, as it is FOR ALL TABLES and its EXCEPT clause excludes that table, so rows that were \
                 written meanwhile are not in the stream"
            )
        } else {
            format!(
                "is FOR ALL TABLES, and from PostgreSQL 19 on an EXCEPT clause can exclude table {outbox} for a while without a trace, \
                 which would lose events"
            )
        };
        Err(stop!(Exit::Slot, "publication {name} {cause}").with_fix(
            ": ",
            &format!(
                "set `postgres.publication` to a publication FOR TABLE {outbox}, or to a new \
                 name, then run `walpost init`, or `walpost recover` if the slot was initialised \
                 before"
            ),
        ))
    }

    fn mapped(&self) -> impl Iterator<Item = &Column> {
        mapped_columns(self.table, self.outbox)
    }

    /// Fails if the publication leaves out a mapped stored column. A column list, if there is one, decides in place of the option.
    fn generated_are_published(&self) -> Result<(), Stop> {
        let are_published = self.publication.generated || self.published.columns.is_some();
        let Some(column) = self.mapped().find(|it| it.is_stored() && !are_published) else {
            return Ok(());
        };
        let fault = format!(
            "column {} of table {} is generated, and publication {} leaves such columns out",
            column.name,
            table(&self.outbox.table),
            self.name
        );
        let alter = format!(
            "ALTER PUBLICATION {} SET ({STORED_COLUMNS})",
            ident(self.name)
        );
        let fix = Fix::steps(FixId::PublishGeneratedColumns)
            .text(&format!("{MAP_A_PATH}, or else run "))
            .sql(RunAs::TableOwner, alter)
            .text("; rows that were written meanwhile lack it");
        self.refuse(&fault, fix)
    }
}

/// The table's columns that become something. `missing = "ignore"` is for a column that the table
/// lacks: one that only the stream lacks would make two records of one event.
pub(super) fn mapped_columns<'a>(
    found: &'a Table,
    outbox: &'a Outbox,
) -> impl Iterator<Item = &'a Column> {
    found.columns.iter().filter(|column| {
        let mut names = outbox.columns.iter().chain(&outbox.optional);
        names.any(|name| column_of(name, |name| has_column(found, name)) == column.name)
    })
}

fn has_column(table: &Table, name: &str) -> bool {
    table.columns.iter().any(|column| column.name == name)
}

/// Fails if the table exists, and lacks a mapped column.
pub fn check_columns(facts: &SlotFacts, names: &Names, index: usize) -> Result<(), Stop> {
    let Some(found) = &facts.tables[index].table else {
        return Ok(());
    };
    let outbox = &names.tables[index];
    let mut missing = Vec::new();
    for name in &outbox.columns {
        let column = column_of(name, |name| has_column(found, name));
        if !has_column(found, column) && !missing.contains(&column) {
            missing.push(column);
        }
    }
    let outbox = table(&outbox.table);
    if let Some(name) = missing.iter().find(|name| is_malformed(name)) {
        return Err(stop!(
            Exit::Usage,
            "table {outbox} has no column {name}, and that is no path"
        )
        .with_fix(
            ": ",
            "write `column->field->field`, without casts or parentheses",
        ));
    }
    let (text, fix) = match missing.as_slice() {
        [] => return Ok(()),
        [one] => (
            format!("table {outbox} has no column {one}, which is mapped"),
            "add it, or map another one in its `[[outbox]]`",
        ),
        more => (
            format!(
                "table {outbox} has no columns {}, which are mapped",
                more.join(", ")
            ),
            "add them, or map others in its `[[outbox]]`",
        ),
    };
    Err(Stop::new(Exit::Usage, MissingTableOrColumn(text)).with_fix(": ", fix))
}

/// Warns if the publication carries the inserts of all tables.
pub fn warn_of_all_tables(facts: &SlotFacts, names: &Names) -> Option<Problem> {
    facts.publication.as_ref().filter(|it| it.all_tables)?;
    let cause = format!(
        "publication {} is FOR ALL TABLES: the server decodes and sends every table's inserts; they are read and ignored",
        names.publication
    );
    // A slot cannot decode earlier WAL with a new publication, so it has to pass the creation first.
    let fix = Fix::from(
        "use one for the outbox tables only. Once the slot exists, keep this order: create the publication while the publisher runs, \
         run `walpost drain`, stop the publisher, set `postgres.publication`, and run `walpost init --accept-publication`",
    );
    Some(Problem::new(
        cause,
        "; to avoid that, ",
        fix.by(RunAs::TableOwner),
    ))
}

/// Returns the statement for a new publication. Without `facts` it has only the options that every server accepts.
pub fn create_publication(names: &Names, facts: Option<&SlotFacts>) -> String {
    let tables: Vec<_> = names.tables.iter().map(with_filter).collect();
    let mut options = vec!["publish = 'insert'", "publish_via_partition_root = true"];
    if facts.is_some_and(|facts| generated::needs_option(facts, names)) {
        options.push(STORED_COLUMNS);
    }
    format!(
        "CREATE PUBLICATION {} FOR TABLE {} WITH ({})",
        ident(&names.publication),
        tables.join(", "),
        options.join(", ")
    )
}
