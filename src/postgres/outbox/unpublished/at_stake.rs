//! Estimates what is unpublished, for the last message of a publisher that stops at a damaged slot.

use std::{fmt, sync::Arc, time::Duration};

use tokio::time::timeout;
use tracing::debug;

use super::missing_numbers::{self, Allowance};
use crate::{
    core::{record::mapping::Mapping, wal::position::Lsn},
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote::table, settings, sql},
        outbox::{
            read_only::{self, COUNT_TO, is_owned_by_us, may_read},
            reader::Reader,
        },
        slot::{
            facts::{Names, SlotFacts},
            horizon::{self, Horizon},
            position::lost_position,
            state::SlotRecord,
        },
    },
};

/// The limit for counting, which delays the publisher's last message and its exit.
const COUNT_WITHIN: Duration = Duration::from_secs(3);

/// Describes what may be unpublished: a range of WAL, and the rows that can be counted. `None`: nothing is known.
pub async fn at_stake(
    info: &ConnInfo,
    names: &Names,
    mappings: &[Arc<Mapping>],
    facts: &SlotFacts,
) -> Option<String> {
    let record = facts.state.record().filter(|_| facts.state.is_created())?;
    let position = lost_position(facts);
    let wal = facts.server.wal_lsn.filter(|_| position > Lsn::ZERO);
    let wal = wal.map(|end| {
        let bytes = end.bytes().saturating_sub(position.bytes());
        format!("the WAL from {position} to {end} ({bytes} bytes)")
    });
    let counting = count(info, facts, record, names, mappings);
    let rows = match timeout(COUNT_WITHIN, counting).await {
        Ok(Ok(rows)) => rows,
        Ok(Err(error)) => {
            debug!("cannot count the rows at stake: {error:#}");
            Vec::new()
        }
        Err(_) => Vec::new(),
    };
    let rows = rows.iter().map(Counted::to_string);
    // Logical messages are only in the WAL, so they cannot be counted.
    let messages = names
        .messages
        .then(|| "events of walpost.emit or message_prefixes, which have no row".to_owned());
    let parts: Vec<_> = wal.into_iter().chain(rows).chain(messages).collect();
    (!parts.is_empty()).then(|| format!("At stake: {}", parts.join(", ")))
}

/// The rows of one table that may be unpublished.
struct Counted {
    outbox: String,
    /// The count stops at [`COUNT_TO`].
    rows: i64,
    /// How many rows may have been deleted: the sequence's numbers since the horizon that no row has. `None`: unknown.
    without_row: Option<u64>,
}

impl fmt::Display for Counted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counted {
            outbox,
            rows,
            without_row,
        } = self;
        match *rows {
            0 => write!(f, "no row of table {outbox}")?,
            COUNT_TO => {
                return write!(
                    f,
                    "at least {rows} rows of table {outbox}, published ones included"
                );
            }
            1 => write!(f, "at most 1 row of table {outbox}")?,
            _ => write!(f, "at most {rows} rows of table {outbox}")?,
        }
        match without_row.unwrap_or(0) {
            0 => Ok(()),
            1 => write!(f, ", at most 1 row that was deleted from it"),
            deleted => write!(f, ", at most {deleted} rows that were deleted from it"),
        }
    }
}

/// Counts the rows of each readable table since the newest horizon below the last published LSN.
///
/// No operator has asked for this read, so it skips a table whose owner could make it run a function with our rights.
/// `walpost recover --dry-run` counts the rows of such a table.
async fn count(
    info: &ConnInfo,
    facts: &SlotFacts,
    record: &SlotRecord,
    names: &Names,
    mappings: &[Arc<Mapping>],
) -> anyhow::Result<Vec<Counted>> {
    let client = sql::connect(info, "walpost:run").await?;
    let horizon = horizon::of_gap(&client, facts).await?;
    let limit = settings::statement_timeout(COUNT_WITHIN);
    client.batch_execute(&limit).await.map_err(explain)?;
    let mut counted = Vec::new();
    for ((outbox, found), mapping) in names.tables.iter().zip(&facts.tables).zip(mappings) {
        let (condition, outbox) = (outbox.condition(), &outbox.table);
        let oid = found.table.as_ref().map(|table| table.oid);
        // If the slot never published the table, no horizon applies, and all its rows count.
        let horizon = horizon
            .as_ref()
            .filter(|_| oid.is_none_or(|oid| record.has_table(oid)));
        let since = horizon.map_or("true".into(), Horizon::is_recent);
        let since = crate::postgres::slot::condition::and(&since, condition);
        if !may_read(&client, outbox).await || !is_owned_by_us(&client, outbox).await? {
            continue;
        }
        let rows = read_only::count_rows(&client, info, outbox, &since).await?;
        let outbox = table(outbox);
        let without_row = match horizon.filter(|_| rows < COUNT_TO) {
            Some(horizon) => count_deleted(info, mapping, horizon).await,
            None => None,
        };
        counted.push(Counted {
            outbox,
            rows,
            without_row,
        });
    }
    Ok(counted)
}

/// Counts deleted rows as `recover` does, if the table's sequence bounds the count at both ends.
async fn count_deleted(info: &ConnInfo, mapping: &Arc<Mapping>, since: &Horizon) -> Option<u64> {
    let reader = Reader::open_within(info, mapping, "walpost:run", COUNT_WITHIN).await;
    let numbers = missing_numbers::since(&reader.ok()?, Some(since), Allowance::default()).await;
    let numbers = numbers.ok()?.ok()?;
    numbers.has_both_ends().then_some(numbers.missing)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deleted_rows_are_at_stake_too() {
        let told = |rows, without_row| {
            let outbox = "t".to_owned();
            Counted {
                outbox,
                rows,
                without_row,
            }
            .to_string()
        };
        assert_eq!(told(0, None), "no row of table t");
        assert_eq!(told(5, Some(0)), "at most 5 rows of table t");
        let deleted = "no row of table t, at most 137 rows that were deleted from it";
        assert_eq!(told(0, Some(137)), deleted);
    }

    #[test]
    fn a_table_that_joined_the_publication_later_is_known() {
        let is_recorded = |publication: serde_json::Value, oid| {
            let record = serde_json::from_value(json!({ "publication": publication }));
            SlotRecord::has_table(&record.unwrap(), oid)
        };
        let one = json!({"table": 5});
        assert!(is_recorded(one.clone(), 5) && !is_recorded(one, 6));
        let two = json!([{"table": 5}, {"table": 6}]);
        assert!(is_recorded(two.clone(), 6) && !is_recorded(two, 7));
        assert!(is_recorded(json!({"missed_after": "0/5"}), 7), "unknown");
    }
}
