//! What the server's statistics have counted for the outbox tables. Each horizon records them, so that a later reading shows
//! whether the application has deleted rows in between.
//!
//! # Example
//!
//! At the horizon the server had counted 40 deletes, and clean-up had removed 40 rows. Now both numbers are 65. So the application
//! has deleted none of the rows that its connections have reported.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tokio_postgres::Client;

use crate::postgres::client::{
    error::{PermissionDenied, explain},
    script::script,
};

/// The functions behind the counters. A hardened server revokes them from `PUBLIC`.
pub const FUNCTIONS: &str = "pg_stat_get_tuples_inserted, pg_stat_get_tuples_deleted, \
    pg_stat_get_db_stat_reset_time, pg_stat_get_bgwriter_stat_reset_time";

/// A publisher reads them between two checks, and sends nothing if those stay out.
const HORIZON_LIMIT: Duration = Duration::from_millis(500);

const COMMAND_LIMIT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Counters {
    timeline: u32,
    /// Two readings of one timeline have the same text unless the counters were reset. `None`: the server counts nothing.
    series: Option<String>,
    /// By the table's OID.
    tables: BTreeMap<u32, TableCounters>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct TableCounters {
    pub inserted: u64,
    pub deleted: u64,
    /// The rows that clean-up has removed. No reset changes this number.
    removed: u64,
    /// A hash of the files of the table and its partitions. TRUNCATE and a dropped partition change it, and count no delete.
    files: i64,
}

/// What the application has done to a table between two readings, as far as its connections have reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// The readings cannot be compared, or rows have left the table that clean-up has not removed.
    MayHaveDeleted,
    OnlyInserted,
    Nothing,
}

impl TableCounters {
    /// Returns whether more deletes are counted than clean-up has ever made.
    pub fn has_other_deletes(self) -> bool {
        self.deleted > self.removed
    }
}

impl Counters {
    /// Reads those of one table. Returns `None` if our role may not, which must not prevent a recovery.
    pub async fn of_table(client: &Client, table: u32) -> anyhow::Result<Option<Counters>> {
        match Counters::read(client, &[table], Scope::Given).await {
            Err(error) if error.is::<PermissionDenied>() => Ok(None),
            counters => counters.map(Some),
        }
    }

    /// Reads those of all slots' tables, and of these further ones.
    pub(super) async fn for_horizon(client: &Client, tables: &[u32]) -> anyhow::Result<Counters> {
        Counters::read(client, tables, Scope::AllSlots).await
    }

    async fn read(client: &Client, tables: &[u32], scope: Scope) -> anyhow::Result<Counters> {
        let limit = match scope {
            Scope::Given => COMMAND_LIMIT,
            Scope::AllSlots => HORIZON_LIMIT,
        };
        let script = script!(
            "slot/read_counters",
            tables = tables,
            of_all_slots = scope == Scope::AllSlots,
            limit = limit.as_millis().to_string(),
        );
        let row = script.run(client).await.map_err(explain)?;
        let json = row.as_ref().and_then(|row| row.get("counters"));
        Ok(serde_json::from_str(json.context("no statistics")?)?)
    }

    /// Returns `None` if the table did not exist, or was no outbox table.
    pub fn table(&self, oid: u32) -> Option<TableCounters> {
        self.tables.get(&oid).copied()
    }

    /// Returns how many promotions lie between an earlier reading and this one. It returns 0 unless the application is known to keep
    /// the table's rows: it had deleted none until that reading, and the new server has counted no delete beyond clean-up's.
    pub fn promotions_without_deletes(&self, earlier: &Counters, table: u32) -> u32 {
        let Some((now, was)) = self.table(table).zip(earlier.table(table)) else {
            return 0;
        };
        let has_kept_rows = earlier.series.is_some()
            && !was.has_other_deletes()
            && now.files == was.files
            && now.deleted + was.removed <= now.removed;
        if has_kept_rows {
            self.timeline.saturating_sub(earlier.timeline)
        } else {
            0
        }
    }

    pub fn activity_since(&self, earlier: &Counters, table: u32) -> Activity {
        let is_same_series = self.series.is_some()
            && self.series == earlier.series
            && self.timeline == earlier.timeline;
        let Some((now, was)) = self.table(table).zip(earlier.table(table)) else {
            return Activity::MayHaveDeleted;
        };
        let are_deletes_of_cleanup = now.deleted + was.removed == was.deleted + now.removed;
        if !is_same_series || now.files != was.files || !are_deletes_of_cleanup {
            Activity::MayHaveDeleted
        } else if now.inserted > was.inserted {
            Activity::OnlyInserted
        } else {
            Activity::Nothing
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Given,
    AllSlots,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn counters(changes: &[(&str, Value)]) -> Counters {
        let table = json!({"inserted": 50, "deleted": 40, "removed": 45, "files": 7});
        let mut all = json!({"timeline": 1, "series": "a", "tables": {"5": table}});
        for (name, value) in changes {
            let place = match *name {
                "timeline" | "series" => &mut all[name],
                _ => &mut all["tables"]["5"][name],
            };
            *place = value.clone();
        }
        serde_json::from_str(&all.to_string()).unwrap()
    }

    #[test]
    fn a_promotion_explains_missing_numbers_only_if_the_application_keeps_its_rows() {
        let promoted = |deleted: u64| {
            counters(&[
                ("timeline", json!(3)),
                ("deleted", json!(deleted)),
                ("removed", json!(50)),
            ])
        };
        let keeping = counters(&[]);
        assert_eq!(promoted(5).promotions_without_deletes(&keeping, 5), 2);
        assert_eq!(promoted(6).promotions_without_deletes(&keeping, 5), 0);
        let deleting = counters(&[("deleted", json!(46))]);
        assert_eq!(promoted(0).promotions_without_deletes(&deleting, 5), 0);
    }

    #[test]
    fn only_unbroken_counters_whose_deletes_are_those_of_cleanup_prove_something() {
        let activity = |changes: &[_]| counters(changes).activity_since(&counters(&[]), 5);
        let inserts = ("inserted", json!(60));
        assert_eq!(activity(&[]), Activity::Nothing);
        let cleaned = [
            inserts.clone(),
            ("deleted", json!(48)),
            ("removed", json!(53)),
        ];
        assert_eq!(activity(&cleaned), Activity::OnlyInserted);
        for doubt in [
            ("deleted", json!(41)),
            ("removed", json!(46)),
            ("files", json!(8)),
            ("series", json!("b")),
            ("timeline", json!(2)),
        ] {
            let changes = [inserts.clone(), doubt];
            assert_eq!(activity(&changes), Activity::MayHaveDeleted, "{changes:?}");
        }
        let uncounted = counters(&[("series", Value::Null)]);
        assert_eq!(
            uncounted.activity_since(&uncounted, 5),
            Activity::MayHaveDeleted
        );
        let known = counters(&[]);
        assert_eq!(known.activity_since(&known, 6), Activity::MayHaveDeleted);
    }
}
