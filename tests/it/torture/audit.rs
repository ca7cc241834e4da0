//! `walpost audit` at the end of a mixed run: it must report what the verdict's evidence shows.

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use walpost::tools::audit::Fault;

use super::{
    evidence::Evidence,
    history::History,
    mix::{Feature, Mix},
    world::{self, WIDE},
};
use crate::{
    checker::judge,
    harness::{Scene, Walpost, pass, until},
};

/// For each count of the report, by its JSON pointer, the least and the most that is true.
type Bounds = Vec<(&'static str, usize, usize)>;

/// Audits each slot against the evidence of its rows. With compaction, does so again after Kafka has removed records.
pub fn compare(scene: &Scene, mix: Mix, slots: &[(&Walpost, Evidence)], history: &History) {
    let in_table = scene.sql.column("SELECT event_id::text FROM public.outbox");
    let in_table = in_table.into_iter().collect();
    let audit_all = |is_compacted| {
        for (walpost, evidence) in slots {
            audit(
                walpost,
                mix,
                bounds(evidence, mix, &in_table, is_compacted),
                history,
            );
        }
    };
    audit_all(false);
    if mix.has(Feature::Compaction) {
        let topic = scene.topic(WIDE);
        scene.kafka.configure(&topic, &world::compacted_after("0"));
        until("Kafka compacts the topic", 60, || {
            pass(1_000);
            (scene.kafka.tail(&topic).wait(1, 60)[0].offset > 0).then_some(())
        });
        audit_all(true);
    }
}

fn bounds(evidence: &Evidence, mix: Mix, in_table: &HashSet<String>, is_compacted: bool) -> Bounds {
    let records = evidence.arrived.iter().chain(&evidence.asked_for);
    let records: Vec<_> = records.map(|(record, _)| record.clone()).collect();
    let mut copies = HashMap::<_, usize>::new();
    for id in records.iter().flat_map(|record| &record.id) {
        *copies.entry(id).or_default() += 1;
    }
    let ids = evidence.committed.iter().map(|event| &event.id);
    let (found, absent): (Vec<_>, Vec<_>) = ids
        .filter(|id| in_table.contains(*id))
        .partition(|id| copies.contains_key(id));
    let ignored = absent
        .iter()
        .filter(|id| evidence.ignored.contains(**id))
        .count();
    // An audit knows no excuse for an accepted gap, or for the late repeats of a superseded publisher.
    let unexcused = judge(&evidence.committed, &records[..evidence.arrived.len()]);
    let mut stale = unexcused.count(Fault::Stale);
    if mix.has(Feature::Compaction) {
        stale += judge(&evidence.committed, &records).count(Fault::Stale);
    }
    let exactly = |pointer, count| (pointer, count, count);
    let mut bounds = vec![
        exactly("/rows", found.len() + absent.len()),
        exactly("/pending", 0),
        exactly("/faults/altered", 0),
        exactly("/faults/split", 0),
        exactly("/faults/misplaced", 0),
        ("/faults/missing", 0, absent.len() - ignored),
        (
            "/faults/out_of_order",
            0,
            unexcused.count(Fault::OutOfOrder),
        ),
        ("/faults/no_suffix", 0, unexcused.count(Fault::NoSuffix)),
        ("/faults/stale", 0, stale),
    ];
    if !is_compacted {
        bounds.extend([
            exactly("/found", found.len()),
            exactly("/with_letter", ignored),
            exactly(
                "/duplicates/records",
                found.iter().map(|id| copies[id] - 1).sum(),
            ),
        ]);
    }
    bounds
}

fn audit(walpost: &Walpost, mix: Mix, bounds: Bounds, history: &History) {
    let output = match mix.format() {
        // `--values` refuses a table with schemas.
        Feature::Avro | Feature::Protobuf | Feature::JsonSchema => {
            walpost.command(&["audit", "--json"])
        }
        _ => walpost.command(&["audit", "--json", "--values"]),
    };
    let report: Value = serde_json::from_str(&output.out).unwrap_or_default();
    let (Some(0 | 3), Some(tables)) = (output.code, report["outboxes"].as_array()) else {
        let text = format!(
            "it ended with {:?}: {}{}",
            output.code, output.out, output.err
        );
        return history.found("audit", None, text);
    };
    let count = |pointer: &str| -> usize {
        let counts = tables.iter().map(|table| table.pointer(pointer)?.as_u64());
        counts.map(|count| count.expect("a count") as usize).sum()
    };
    let [rows, found, expired] = ["/rows", "/found", "/expired"].map(count);
    println!(
        "  audit of {}: {rows} rows, {found} found, {expired} expired, exit code {:?}",
        report["slot"], output.code
    );
    for (pointer, least, most) in bounds {
        let reported = count(pointer);
        if !(least..=most).contains(&reported) {
            let text = format!("{pointer} is {reported}, not {least} to {most}: {report}");
            history.found("audit", None, text);
        }
    }
}
