//! What has changed since the [fingerprint](super::fingerprint) was recorded.
//!
//! `init --accept-publication` records all differences at once. So advice that offers it names each of them, and the
//! condition under which it has lost no row. Other rules build that part of their fixes with the functions here.

use super::{
    facts::{Names, SlotFacts},
    fingerprint::TableComparison,
    health::{is_streaming, needs_recover},
    outboxes::table_change,
};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        fix::{Fix, FixId},
        problem::Problem,
    },
    postgres::client::quote::table,
    stop,
};

const ACCEPT: &str = "`walpost init --accept-publication`";

/// A change of tables that can keep rows out of the stream although the publication has covered them.
struct Difference {
    what: String,
    /// The condition under which no row is missing.
    harmless_if: String,
}

/// Tables or partitions that have changed in one way.
struct Affected {
    /// Their names.
    relations: String,
    /// The configured tables that they belong to.
    outboxes: String,
}

fn affected(
    facts: &SlotFacts,
    names: &Names,
    list: fn(TableComparison) -> Option<String>,
) -> Option<Affected> {
    let tables = facts.compare_tables()?.zip(&names.tables);
    let found =
        tables.filter_map(|(compared, outbox)| Some((list(compared)?, table(&outbox.table))));
    let (relations, outboxes): (Vec<_>, Vec<_>) = found.unzip();
    (!relations.is_empty()).then(|| Affected {
        relations: relations.join(", "),
        outboxes: outboxes.join(", "),
    })
}

fn rewrite(facts: &SlotFacts, names: &Names) -> Option<Difference> {
    let Affected {
        relations,
        outboxes,
    } = affected(facts, names, |it| it.rewritten())?;
    Some(Difference {
        what: format!(
            "an ALTER TABLE rewrote {relations} (table {outboxes}), and rows from a time as UNLOGGED before that are not in the WAL"
        ),
        harmless_if: format!("{relations} never was UNLOGGED"),
    })
}

fn attachment(facts: &SlotFacts, names: &Names) -> Option<Difference> {
    let Affected {
        relations,
        outboxes,
    } = affected(facts, names, |it| it.attached())?;
    Some(Difference {
        what: format!(
            "{relations} became a partition of table {outboxes}: PostgreSQL 14 does not stream its rows if it was written to before that"
        ),
        harmless_if: format!("{relations} was never written to before"),
    })
}

/// The rewrites and attached partitions of all configured tables.
struct Differences(Vec<Difference>);

impl Differences {
    fn of(facts: &SlotFacts, names: &Names) -> Differences {
        let both = [rewrite(facts, names), attachment(facts, names)];
        Differences(both.into_iter().flatten().collect())
    }

    fn causes(&self) -> Option<String> {
        self.join(|it| &it.what, ". Also, ")
    }

    fn conditions(&self) -> Option<String> {
        self.join(|it| &it.harmless_if, " and ")
    }

    fn join(&self, part: fn(&Difference) -> &str, separator: &str) -> Option<String> {
        let parts = Vec::from_iter(self.0.iter().map(part));
        (!parts.is_empty()).then(|| parts.join(separator))
    }

    /// Returns `condition` and those of all differences.
    fn and_conditions(&self, condition: &str) -> String {
        let own = self.conditions().map(|it| format!(" and {it}"));
        format!("{condition}{}", own.unwrap_or_default())
    }
}

/// Fails unless the publication has covered the tables without a break since its fingerprint was recorded.
pub fn check_unchanged(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let publication = &names.publication;
    if let Some(after) = facts.state.missed_after() {
        return Err(needs_recover(format!(
            "rows that were written after {after} are not in the stream: publication {publication} \
             was missing then, or a table was unlogged. This slot cannot pass that position \
             without losing them"
        )));
    }
    let position = facts.confirmed().map(|lsn| lsn.to_string());
    let after = position.as_deref().unwrap_or("the slot's position");
    let differences = Differences::of(facts, names);
    let prints = facts.state.fingerprint().zip(facts.fingerprint());
    let Some((recorded, today)) = prints.filter(|(recorded, today)| !recorded.matches(today))
    else {
        // A running publisher would have found an unlogged table, so a rewrite alone only warns.
        if is_streaming(facts, names) && attachment(facts, names).is_none() {
            return Ok(());
        }
        let Some((causes, conditions)) = differences.causes().zip(differences.conditions()) else {
            return Ok(());
        };
        let fix = Fix::steps(FixId::Recover)
            .text(&format!("If {conditions}, run {ACCEPT}; otherwise "))
            .walpost("recover")
            .text(", after which `walpost run` publishes the rows of the gap again");
        let stop = stop!(Exit::Slot, "{causes}. Nothing after {after} is confirmed");
        return Err(stop.with_fix(". ", fix));
    };
    table_change::check(facts, names)?;
    let fix = Fix::steps(FixId::Recover).walpost("recover").text(&format!(
        " repairs the slot, after which `walpost run` publishes the rows of the gap again; if you know that {}, {ACCEPT} only \
         records the change. Nothing after {after} is confirmed",
        differences.and_conditions("nothing is missing")
    ));
    let what = if recorded.matches_but_for_pg_publication(&today) {
        "it has the same tables, but got a new owner, as by REASSIGN OWNED, or its name or an \
         option was set. A new owner alone loses nothing; otherwise"
    } else {
        "it was altered, or dropped and created again, so"
    };
    let also = differences.causes().map(|it| format!(". Also, {it}"));
    let stop = stop!(
        Exit::Slot,
        "publication {publication} has changed since init recorded it: {what} rows may be missing from the stream{}",
        also.unwrap_or_default()
    );
    Err(stop.with_fix(". ", fix))
}

/// Warns if a table was rewritten since the fingerprint was recorded. Migrations and pg_repack do
/// that routinely. It hides rows only if the table was unlogged until then, which the last check of a
/// running publisher would have found.
pub fn warn_of_rewrite(facts: &SlotFacts, names: &Names) -> Option<Problem> {
    let Affected {
        relations,
        outboxes,
    } = affected(facts, names, |it| it.rewritten())?;
    let cause = format!(
        "an ALTER TABLE or pg_repack rewrote {relations} (table {outboxes}); publishing goes on. Only if it was UNLOGGED in the seconds before \
         that are rows missing from the stream"
    );
    let recover = walpost("recover").option("--since", facts.confirmed()?);
    let fix = format!("then run {}", recover.inline());
    Some(Problem::new(cause, ": ", &fix))
}

/// Appends the command that records a change which loses nothing. That is `recover` if it would hide another difference.
pub fn accept_or_recover(fix: Fix, facts: &SlotFacts, names: &Names) -> Fix {
    let differences = Differences::of(facts, names);
    match differences.causes().zip(differences.conditions()) {
        None => fix.walpost("init --accept-publication"),
        Some((causes, conditions)) => fix
            .walpost("recover")
            .text(&format!(" ({causes}; {ACCEPT} is enough if {conditions})")),
    }
}

/// Returns the alternative to `recover`, for a change that may have lost rows.
pub fn accept_if_nothing_is_missing(facts: &SlotFacts, names: &Names) -> String {
    let differences = Differences::of(facts, names);
    let causes = differences.causes().map(|it| format!(" ({it})"));
    format!(
        ", or {ACCEPT} if {}{}",
        differences.and_conditions("no event is missing"),
        causes.unwrap_or_default()
    )
}

/// Appends the step that follows the repair of a publication. Before `init` there is none.
pub fn after_repair(fix: Fix, facts: &SlotFacts, names: &Names) -> Fix {
    if !facts.state.is_created() {
        return fix;
    }
    fix.text(". Then run ")
        .walpost("recover")
        .text(&accept_if_nothing_is_missing(facts, names))
}
