//! Asks the operator about the rows that a [later check](crate::postgres::outbox::unpublished::later_check) has found. Nothing tells
//! an UPDATE of a published row from an INSERT with an old number.

use anyhow::ensure;
use serde_json::json;

use crate::{
    base::{
        command_line::walpost,
        error::Exit,
        fix::{Fix, FixId},
    },
    postgres::slot::{
        bookkeeping, horizon,
        search::{LaterCheck, StoredCheck},
    },
    stop,
    tools::{
        recover::decide::Case,
        slot::{
            Setup,
            plan::{Cost, CostKind},
        },
    },
};

/// The record changes with each progress of the publisher, which is seconds apart.
const TRIES: usize = 3;

fn checks_with_rows(case: Case<'_>) -> Vec<(&str, LaterCheck)> {
    let checks = case.facts.later_checks();
    Vec::from_iter(checks.filter(|(_, check)| check.found_rows > 0))
}

pub fn has_found_rows(case: Case<'_>) -> bool {
    !checks_with_rows(case).is_empty()
}

/// Returns what `--accept-gap` gives up beside the gap of a damaged slot.
pub fn costs(case: Case<'_>) -> Vec<Cost> {
    let cost = |(table, check): (&str, LaterCheck)| {
        let what = format!(
            "The later check of {table} {check}. It ends here, and none of its rows is published."
        );
        Cost::reported(CostKind::Events, what)
    };
    case.facts.later_checks().map(cost).collect()
}

/// Fails with the question if a row was found. It counts no offer, because each count would read the whole table.
pub async fn ask(setup: &Setup, case: Case<'_>) -> anyhow::Result<()> {
    let checks = checks_with_rows(case);
    let Some(xid) = checks.iter().map(|(_, it)| it.first_transaction()).min() else {
        return Ok(());
    };
    let safe = match horizon::of_transaction(setup.client(), xid).await? {
        Some(horizon) => walpost("recover").option("--since", horizon.lsn),
        None => walpost("recover --all"),
    };
    let found = checks
        .iter()
        .map(|(table, check)| format!("The later check of {table} {check}"));
    let fix = Fix::steps(FixId::ChooseRows)
        .text("Choose what to publish: ")
        .command(safe)
        .text(&format!(
            " for these rows and all after them, or {} for none, which is right after an UPDATE of published rows. Nothing was changed",
            walpost("recover --accept-gap").inline()
        ));
    let stop = stop!(
        Exit::Usage,
        "cannot tell which rows slot {} has published. {}",
        case.names.slot,
        Vec::from_iter(found).join(". ")
    );
    Err(stop.with_fix(". ", fix).into())
}

/// Takes `--accept-gap` as the word that the found rows are not to be published. Returns how many they are.
pub async fn accept(setup: &Setup, case: Case<'_>) -> anyhow::Result<u64> {
    let mut rows = 0;
    for (table, _) in checks_with_rows(case) {
        let mut is_done = false;
        for _ in 0..TRIES {
            let read = StoredCheck::read(setup.client(), &case.names.slot, table).await?;
            let Some((mut stored, check)) = read.filter(|(_, check)| check.found_rows > 0) else {
                is_done = true;
                break;
            };
            let detail = json!({"slot": case.names.slot, "table": table, "rows": check.found_rows, "numbers": check.found});
            bookkeeping::audit(setup.client(), "accept-gap", &detail).await?;
            is_done = stored.replace(&check.clone().without_found()).await?;
            if is_done {
                rows += check.found_rows;
                let found = check.describe_found();
                setup.say(&format!("{table}: walpost does not publish the {found} that the later check has found, and clean-up may delete them"))?;
                break;
            }
        }
        ensure!(
            is_done,
            "the later check of {table} keeps changing: run the command again"
        );
    }
    Ok(rows)
}
