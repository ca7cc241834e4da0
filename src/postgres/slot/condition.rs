//! Key `where`: only rows that meet the condition are events. The stream gets it as the publication's row
//! filter, and each read of the table adds it to its own statement. The server judges and compares it.
//! A shard is one more term of that condition.

use std::sync::{Arc, OnceLock};

use tokio_postgres::{Client, Error, error::SqlState, types::Type};

use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::Shard,
    core::record::column_types::FIRST_OF_USERS,
    postgres::{
        client::{
            error::explain,
            quote::{ident, table},
        },
        slot::facts::{Names, Outbox, SlotFacts, TableFacts},
    },
    stop,
};

/// The first version of PostgreSQL with row filters.
const FIRST_VERSION: i32 = 150_000;

#[derive(Clone, Debug)]
pub struct Condition {
    pub text: String,
    /// A row filter, as the server prints it, that was found to be this condition. It spares the regular
    /// check the comparison.
    filter: Arc<OnceLock<String>>,
}

impl Condition {
    pub fn new(text: &str) -> Condition {
        Condition {
            text: text.to_owned(),
            filter: Arc::default(),
        }
    }
}

/// What the server says of a table's condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Compared {
    /// The publication has another row filter, or none.
    #[default]
    Differs,
    Same,
    /// It is no condition on this table, for this reason.
    Refused(String),
}

/// True of the events among the rows of which `sql` is true, as SQL.
pub fn and(sql: &str, condition: Option<&str>) -> String {
    match condition {
        Some(condition) => format!("({sql}) AND ({condition})"),
        None => sql.to_owned(),
    }
}

/// The table as `CREATE PUBLICATION` and `ALTER PUBLICATION` list it.
pub fn with_filter(outbox: &Outbox) -> String {
    match outbox.condition() {
        Some(condition) => format!("{} WHERE ({condition})", table(&outbox.table)),
        None => table(&outbox.table),
    }
}

/// Completes the facts of each table that has a condition.
pub(in crate::postgres) async fn compare_all(
    client: &Client,
    names: &Names,
    facts: &mut SlotFacts,
) -> Result<(), Error> {
    for (outbox, found) in names.tables.iter().zip(&mut facts.tables) {
        let (Some(condition), Some(there)) = (&outbox.condition, &found.table) else {
            continue;
        };
        let filter = found.published.as_ref().and_then(|p| p.filter.as_ref());
        found.condition = if filter.is_some() && filter == condition.filter.get() {
            Compared::Same
        } else {
            compare(client, &outbox.table, there.oid, condition, filter).await?
        };
    }
    Ok(())
}

/// Compares the plans of both expressions, in which spelling, casts and parentheses are the server's own. They are
/// planned for a record with the table's columns, which takes no right on the table and no lock.
async fn compare(
    client: &Client,
    name: &TableName,
    oid: u32,
    condition: &Condition,
    filter: Option<&String>,
) -> Result<Compared, Error> {
    let text = "SELECT attname::text, atttypid, pg_catalog.format_type(atttypid, atttypmod) FROM pg_catalog.pg_attribute
        WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped ORDER BY attnum";
    let (mut columns, mut unusable) = (Vec::new(), Vec::new());
    for row in client.query_typed(text, &[(&oid, Type::OID)]).await? {
        let (column, is): (&str, &str) = (row.try_get(0)?, row.try_get(2)?);
        if row.try_get::<_, u32>(1)? < FIRST_OF_USERS {
            columns.push(format!("{} {is}", ident(column)));
        } else {
            unusable.push(format!("{column} of type {is}"));
        }
    }
    let record = format!("{} ({})", ident(&name.name), columns.join(", "));
    let planned = async {
        try_hash(client, &record, &condition.text).await?;
        plan(client, &record, &condition.text).await
    };
    let ours = match planned.await {
        Ok(plan) => plan,
        Err(error) if is_refusal(&error) => {
            let hides_column =
                error.code() == Some(&SqlState::UNDEFINED_COLUMN) && !unusable.is_empty();
            let mut why = format!("{:#}", explain(error));
            if hides_column {
                why += &format!(
                    ", and a row filter cannot use a column of a user-defined type ({})",
                    unusable.join(", ")
                );
            }
            return Ok(Compared::Refused(why));
        }
        Err(error) => return Err(error),
    };
    match filter {
        Some(filter) if plan(client, &record, filter).await? == ours => {
            condition.filter.get_or_init(|| filter.clone());
            Ok(Compared::Same)
        }
        _ => Ok(Compared::Differs),
    }
}

/// Fails if the key's type has no hash function, which the server would notice only at the first row
/// of the stream.
async fn try_hash(client: &Client, record: &str, condition: &str) -> Result<(), Error> {
    if Shard::is_in(condition) {
        let text =
            format!("SELECT {condition} FROM pg_catalog.jsonb_to_record('{{}}') AS {record}");
        client.query_typed(&text, &[]).await?;
    }
    Ok(())
}

async fn plan(client: &Client, record: &str, expression: &str) -> Result<Vec<String>, Error> {
    let text = format!(
        "EXPLAIN (COSTS OFF) SELECT FROM pg_catalog.jsonb_to_record('{{}}') AS {record} WHERE ({expression})"
    );
    let lines = client.query_typed(&text, &[]).await?;
    lines.iter().map(|line| line.try_get(0)).collect()
}

/// The statement's text is at fault: its syntax, a name, a constant, or something that is not supported.
pub fn is_refusal(error: &Error) -> bool {
    let class = error.code().and_then(|code| code.code().get(..2));
    matches!(class, Some("42" | "22" | "0A" | "3F"))
}

/// The server has row filters, and has not refused the table's condition.
pub fn possible(facts: &SlotFacts, outbox: &Outbox, found: &TableFacts) -> Result<(), Stop> {
    let Some(condition) = outbox.condition() else {
        return Ok(());
    };
    has_row_filters(facts.server.version_num, &outbox.table, condition)?;
    match &found.condition {
        Compared::Refused(why) => Err(refused(&outbox.table, condition, why)),
        Compared::Differs | Compared::Same => Ok(()),
    }
}

pub fn has_row_filters(version_num: i32, name: &TableName, condition: &str) -> Result<(), Stop> {
    if version_num >= FIRST_VERSION {
        return Ok(());
    }
    if Shard::is_in(condition) {
        return Err(stop!(
            Exit::Usage,
            "a shard needs PostgreSQL 15 or later, whose publications have row filters, and the \
             server is PostgreSQL {}",
            version_num / 10_000
        )
        .with_fix(": ", "upgrade it, or remove `postgres.shard`"));
    }
    Err(stop!(
        Exit::Usage,
        "the setting \"where\" of table {} needs PostgreSQL 15 or later, whose publications have row \
         filters, and the server is PostgreSQL {}",
        table(name),
        version_num / 10_000
    )
    .with_fix(": ", "upgrade it, or remove `where` and publish all rows"))
}

/// Only `CREATE PUBLICATION` knows what a row filter may contain, so this runs it and rolls it back. Where the role may
/// not, or the table is locked, it finds nothing. `creates`: statements that create the table, if it is missing.
pub async fn try_as_filter(
    client: &Client,
    name: &TableName,
    condition: &str,
    creates: &str,
) -> anyhow::Result<()> {
    // Below the default deadlock_timeout, after which a waiting lock cancels autovacuum.
    let text = format!(
        "BEGIN; SET LOCAL lock_timeout = '500ms'; {creates};
         CREATE PUBLICATION \"walpost: trial of a row filter\" FOR TABLE {} WHERE ({condition}) WITH (publish = 'insert', publish_via_partition_root = true)",
        table(name)
    );
    let tried = client.batch_execute(&text).await;
    client.batch_execute("ROLLBACK").await.map_err(explain)?;
    let elsewhere = [
        SqlState::INSUFFICIENT_PRIVILEGE,
        SqlState::INVALID_SCHEMA_NAME,
    ];
    match tried {
        Err(error) if is_refusal(&error) && !elsewhere.iter().any(|c| error.code() == Some(c)) => {
            Err(refused(name, condition, &format!("{:#}", explain(error))).into())
        }
        _ => Ok(()),
    }
}

fn refused(name: &TableName, condition: &str, why: &str) -> Stop {
    if Shard::is_in(condition) {
        return stop!(
            Exit::Usage,
            "PostgreSQL refuses the shard's condition ({condition}) as a row filter of table {}: \
             {}",
            table(name),
            why.trim_end_matches('.')
        )
        .with_fix(
            "; ",
            "with shards, `key` must be a column of a built-in type such as text, uuid or bigint, \
             or a path into a jsonb column, and `where` a valid row filter",
        );
    }
    // The server casts such a list as an array, which it does not allow in a row filter, and does not say so.
    let mut words = condition.split([' ', '(', ')']);
    let cast = match words.any(|word| word.eq_ignore_ascii_case("in")) {
        true => ". A varchar column needs a cast before IN: `column::text IN ('a', 'b')`",
        false => "",
    };
    stop!(
        Exit::Usage,
        "PostgreSQL refuses the condition ({condition}) as a row filter of table {}: {}",
        table(name),
        why.trim_end_matches('.')
    )
    .with_fix(
        "; ",
        &format!(
            "set `where` to a condition of the table's columns, constants, and built-in \
             immutable operators and functions{cast}"
        ),
    )
}

/// The publication's row filters are not those that were recorded, so rows that were no events may be events now.
pub fn has_new_filters(facts: &SlotFacts) -> bool {
    let prints = facts.state.fingerprint().zip(facts.fingerprint());
    prints.is_some_and(|(recorded, today)| recorded.filters() != today.filters())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::postgres::slot::{
        diagnosis::health,
        facts::tests::{good, names},
    };

    /// The guard's verdict on a table with `where = "a = 1"`.
    fn judged(compared: Compared, change: impl FnOnce(&mut Value)) -> Result<(), (Exit, String)> {
        let mut facts = good();
        facts["tables"][0]["published"]["filter"] = "(a = 1)".into();
        change(&mut facts);
        let mut facts: SlotFacts = serde_json::from_value(facts).unwrap();
        facts.tables[0].condition = compared;
        let mut names = names();
        names.tables[0].condition = Some(Condition::new("a = 1"));
        let verdict = health(&facts, &names).map(drop);
        verdict.map_err(|stop| (stop.exit, stop.to_string()))
    }

    fn says(verdict: Result<(), (Exit, String)>, exit: Exit, words: &str) {
        let (found, text) = verdict.expect_err(words);
        assert!(found == exit && text.contains(words), "{found:?}: {text}");
    }

    #[test]
    fn only_the_same_filter_passes_and_only_where_the_server_applies_it() {
        assert_eq!(judged(Compared::Same, |_| {}), Ok(()));
        let old = judged(Compared::Differs, |f| {
            f["server"]["version_num"] = 140_019.into();
        });
        says(old, Exit::Usage, "needs PostgreSQL 15");
        let refused = judged(Compared::Refused("no column a".into()), |_| {});
        says(refused, Exit::Usage, "no column a; set `where`");
        let by_schema = judged(Compared::Same, |f| {
            f["tables"][0]["published"]["fingerprint"]["schemas"] = json!([{"oid": 1}]);
        });
        says(by_schema, Exit::Slot, "applies no row filter");
        let all = judged(Compared::Differs, |f| {
            f["publication"]["all_tables"] = true.into();
        });
        says(all, Exit::Slot, "applies no row filter");
    }

    #[test]
    fn the_way_to_another_filter_depends_on_what_was_changed() {
        let key = judged(Compared::Differs, |_| {});
        let way = "ADD TABLE public.outbox WHERE (a = 1); COMMIT`, then `walpost init --accept-publication`";
        says(key, Exit::Slot, way);
        let publication = judged(Compared::Differs, |f| {
            f["record"]["publication"]["filter"] = "(a = 2)".into();
        });
        says(publication, Exit::Slot, "COMMIT`, then `walpost recover`");
        let new = judged(Compared::Differs, |f| {
            f["publication"]["update"] = true.into();
        });
        says(new, Exit::Slot, "SET (publish = 'insert'); ALTER");
    }
}
