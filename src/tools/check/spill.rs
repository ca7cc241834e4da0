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
    let total = ByteSize(spill.bytes);
    let (size, amount, fits) = if mean > 2 * spill.memory {
        let amount = format!(
            "{} so far, of {} on average",
            spill.transactions,
            ByteSize(mean)
        );
        (
            mean,
            amount,
            "That fits the average, and a larger job still spills",
        )
    } else if may_hide_a_job(spill, mean) {
        let amount = format!(
            "{total} so far, in {} transactions or savepoints, so the size of one job is unknown",
            spill.transactions
        );
        (
            spill.bytes,
            amount,
            "That fits the total, and less suffices if it comes from several jobs",
        )
    } else {
        let message = format!(
            "slot {slot}: the server has spilled {total} for it, and now decodes in {memory}"
        );
        return findings.pass(ID, slot, message);
    };
    let message = format!(
        "slot {slot}: the server has spilled large transactions to disk ({amount}), and {SETTING} is {memory}. \
         All events wait while it reads one back, even if its tables are not published"
    );
    let batches = format!(
        "commit such jobs in batches; a superuser's `SELECT pg_stat_reset_replication_slot({})` then ends this warning",
        literal(slot)
    );
    // The server reports no single transaction's size, so there is room for those above the mean.
    let fitting = (size + size / 2).next_power_of_two();
    let proposed = fitting.clamp(MIN_MEMORY, MAX_MEMORY);
    let fix = if mean > MAX_MEMORY {
        Fix::from(&format!("they would not fit in 2GB either, so {batches}"))
    } else if size > MAX_MEMORY {
        Fix::from(&format!(
            "set {SETTING} to 1.5 times the rise of walpost_slot_spilled_bytes_total during one job, or {batches}"
        ))
    } else {
        raise(spill, proposed).text(&format!(
            ". {fits}. The server then needs up to {} of memory during such a job, \
             for each shard. Or {batches}",
            ByteSize(proposed)
        ))
    };
    findings.warn(ID, slot, message, fix);
}

/// Returns whether a small mean may come from a large job, whose savepoints the server counts as transactions.
///
/// A large total alone does not show that, because it stays after the memory was raised. But a whole transaction is written
/// at least twice: when it exceeds the memory, and at its commit. Most savepoints are written once, unless they are
/// nearly as large as the memory.
fn may_hide_a_job(spill: &SpillStatistics, mean: u64) -> bool {
    let has_small_parts = spill.writes < 2 * spill.transactions;
    let has_large_parts = mean > spill.memory / 4 * 3 && spill.bytes > 4 * spill.memory;
    (has_small_parts && spill.bytes > 2 * spill.memory) || has_large_parts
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
        fix_of(2, 2 * mean.div_ceil(64), 2 * mean, memory, source)
    }

    fn fix_of(
        transactions: u64,
        writes: u64,
        total: u64,
        memory: u64,
        source: &str,
    ) -> Option<String> {
        let spill = SpillStatistics {
            transactions,
            writes,
            bytes: total << 20,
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
    fn savepoints_do_not_hide_a_job() {
        for (savepoints, writes) in [(5000, 5010), (7, 17)] {
            let fix = |memory| fix_of(savepoints, writes, 640, memory, "default");
            assert!(fix(64).unwrap().contains("= '1024MB'"));
            assert_eq!(fix(1024), None);
        }
        let many_jobs = fix_of(500_000, 501_000, 64_000, 64, "default").unwrap();
        assert!(many_jobs.contains("during one job") && !many_jobs.contains("ALTER"));
    }

    #[test]
    fn many_jobs_from_before_the_memory_was_raised_are_no_warning() {
        assert_eq!(fix_of(100, 1100, 67_800, 1024, "user"), None);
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
