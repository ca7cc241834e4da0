//! Batch jobs that the server spills to disk for the slot, which delays all events.

use bytesize::ByteSize;
use tokio_postgres::Client;

use super::within;
use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId, ManualAction, RunAs},
    },
    postgres::{
        client::quote::{ident, literal},
        slot::spill::SpillStatistics,
    },
};

const ID: &str = "slot.spill";
const SETTING: &str = "logical_decoding_work_mem";

/// The range of the memory that is proposed, in bytes. It begins at the server's default.
const MIN_MEMORY: u64 = 64 << 20;
const MAX_MEMORY: u64 = 2 << 30;

pub async fn check(client: &Client, slot: &str, findings: &mut Findings) {
    match within(SpillStatistics::query(client, slot)).await {
        Ok(Some(spill)) => judge(&spill, slot, findings),
        Ok(None) => {}
        Err(error) => findings.unread(ID, slot, &format!("the statistics of slot {slot}"), &error),
    }
}

fn judge(spill: &SpillStatistics, slot: &str, findings: &mut Findings) {
    let mean = spill.bytes.checked_div(spill.transactions).unwrap_or(0);
    let memory = ByteSize(spill.memory);
    if mean <= 2 * spill.memory {
        let spilled = ByteSize(spill.bytes);
        let message = format!(
            "slot {slot}: the server has spilled {spilled} for it, and now decodes in {memory}"
        );
        return findings.pass(ID, slot, message);
    }
    let message = format!(
        "slot {slot}: the server has spilled large transactions to disk ({} so far, of {} on average), and {SETTING} is {memory}. \
         All events wait while it reads one back, even if its tables are not published",
        spill.transactions,
        ByteSize(mean)
    );
    let batches = format!(
        "commit such jobs in batches; a superuser's `SELECT pg_stat_reset_replication_slot({})` then ends this warning",
        literal(slot)
    );
    // The server reports no single transaction's size, so there is room for those above the mean.
    let fitting = (mean + mean / 2).next_power_of_two();
    let proposed = fitting.clamp(MIN_MEMORY, MAX_MEMORY);
    let fix = if mean > MAX_MEMORY {
        Fix::from(&format!("they would not fit in 2GB either, so {batches}"))
    } else {
        raise(spill, proposed).text(&format!(
            ". That fits the average, and a larger job still spills. The server then needs up to {} of memory during such a job, \
             for each shard. Or {batches}",
            ByteSize(proposed)
        ))
    };
    findings.warn(ID, slot, message, fix);
}

/// Returns the fix that gives walpost's walsender this many bytes.
fn raise(spill: &SpillStatistics, bytes: u64) -> Fix {
    let value = format!("{}MB", bytes >> 20);
    // These two sources win over a setting of the role.
    let scope = match spill.memory_source.as_str() {
        "client" => {
            let text = format!(
                "set {SETTING} to {value} in the `options` of the connection, and restart the publisher"
            );
            return Fix::from(&text);
        }
        "database user" => format!(" IN DATABASE {}", ident(&spill.database)),
        _ => String::new(),
    };
    let role = ident(&spill.role);
    Fix::steps(FixId::RaiseDecodingMemory)
        .sql(
            RunAs::Walpost,
            format!("ALTER ROLE {role}{scope} SET {SETTING} = '{value}'"),
        )
        .text(", then ")
        .manual(ManualAction::RestartPublisher)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the fix for two transactions of this mean size. Both sizes are in MiB.
    fn fix(mean: u64, memory: u64, source: &str) -> Option<String> {
        let spill = SpillStatistics {
            transactions: 2,
            bytes: 2 * (mean << 20),
            memory: memory << 20,
            memory_source: source.into(),
            role: "walpost".into(),
            database: "shop".into(),
        };
        let mut findings = Findings::default();
        judge(&spill, "walpost", &mut findings);
        findings.found()[0].fix.clone()
    }

    #[test]
    fn the_proposed_memory_fits_the_transactions_and_ends_the_warning() {
        assert_eq!(fix(100, 64, "default"), None);
        for (mean, proposed) in [(130, 256), (678, 1024), (700, 2048), (2000, 2048)] {
            let statement = format!("`ALTER ROLE walpost SET {SETTING} = '{proposed}MB'`");
            assert!(fix(mean, 64, "default").unwrap().starts_with(&statement));
            assert_eq!(fix(mean, proposed, "user"), None);
        }
        assert!(!fix(5000, 64, "default").unwrap().contains("ALTER"));
        assert!(!fix(678, 64, "client").unwrap().contains("ALTER"));
        let scoped = fix(678, 64, "database user").unwrap();
        assert!(scoped.contains("walpost IN DATABASE shop SET"), "{scoped}");
    }
}
