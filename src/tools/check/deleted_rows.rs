//! Outbox tables whose rows the application deletes, so that the slot has the only copy of their events.

use std::collections::BTreeMap;

use tokio_postgres::Client;

use super::within;
use crate::{
    base::finding::Findings,
    config::Config,
    postgres::{
        admin::server_settings::TableChanges,
        client::{error::explain, quote::table},
        outbox::unpublished::records::removed_rows_by_table,
        schema_version,
        slot::facts::SlotFacts,
    },
};

const ID: &str = "table.deletes";

/// Warns of each such table, and returns their places in the configuration.
pub async fn check(
    client: &Client,
    config: &Config,
    facts: &SlotFacts,
    changes: &[TableChanges],
    findings: &mut Findings,
) -> Vec<usize> {
    if changes.iter().all(|changes| changes.deleted_rows == 0) {
        return Vec::new();
    }
    let removed = match facts.schema_version {
        None => Ok(BTreeMap::new()),
        Some(schema_version::VERSION) => {
            within(async { removed_rows_by_table(client).await.map_err(explain) }).await
        }
        // Another finding asks for the migration.
        Some(_) => return Vec::new(),
    };
    let removed = match removed {
        Ok(removed) => removed,
        Err(error) => {
            findings.unread(ID, "server", "who removes the outbox rows", &error);
            return Vec::new();
        }
    };
    let mut found = Vec::new();
    for changes in changes {
        let outbox = &config.outbox[changes.table];
        // Where rows are marked as sent, a job of the application deletes the marked ones.
        if outbox.marks_rows() {
            continue;
        }
        let name = &outbox.table;
        let by_cleanup = removed.get(&name.to_string()).copied().unwrap_or(0);
        // The statistics also count a batch of clean-up that was rolled back.
        let rolled_back = by_cleanup.min(config.cleanup.batch_rows.into());
        if changes.deleted_rows > by_cleanup + rolled_back {
            let name = table(name);
            let message = format!(
                "table {name}: the application deletes its rows, so the slot has the only copy of their events. If the slot is lost, \
                 `walpost recover` cannot restore them"
            );
            let fix = "keep the rows, and turn on clean-up, which removes only published ones (`walpost docs produce`); \
                       if you deleted a few published rows yourself, nothing is wrong";
            findings.warn(ID, &name, message, fix);
            found.push(changes.table);
        }
    }
    found
}
