//! Asks the operator where the backfill is to start. The command does that by failing with exit code 2, and listing the
//! [`offers`] to choose from. It asks in two cases, besides those of [`doubtful_rows`] and [`later_check`]:
//!
//! - No *horizon* (a recorded pair of LSN and transaction) shows which rows were published, as after a restore from a dump.
//! - The backfill would begin at an *old row*: one that was inserted before the unpublished ones, but *looks new* because an
//!   UPDATE, a rewrite or a copy has given it a recent `xmin`. If it is published now, it could become the last record of its key.

pub(super) mod doubtful_rows;
pub(super) mod later_check;
mod offers;

use self::offers::{Clues, question};
use super::{Options, decide::Case, gather::first_rows::RequestedTable};
use crate::{
    base::error::Stop,
    core::record::row::Reread,
    postgres::{
        client::quote::table,
        outbox::reader::Reader,
        slot::{
            backfill::BackfillRequest,
            doubts::Doubts,
            horizon::{self, Horizon},
        },
    },
    tools::slot::Setup,
};

/// Returns the question for a slot that has no horizon.
pub(super) async fn without_horizon(setup: &Setup, readers: &[Reader]) -> anyhow::Result<Stop> {
    let names = setup.names();
    let cause = format!(
        "There is no horizon for {} at or below the lost position, as after a restore from a dump",
        names.listed()
    );
    let clues = Clues {
        time: horizon::published_before(setup.client(), &names.slot).await?,
        lsn: None,
    };
    question(setup, &cause, &Vec::from_iter(readers), clues).await
}

/// Fails with the question if the backfill of a table would begin at an old row. `horizon` is the last one before the
/// unpublished rows.
pub(super) async fn ask_if_old_rows_look_new(
    setup: &Setup,
    case: Case<'_>,
    tables: &[RequestedTable<'_>],
    horizon: Option<&Horizon>,
) -> anyhow::Result<()> {
    for requested in tables {
        if !has_operator_asked_for_old_rows(&requested.request)
            && let Some(first) = requested.first_value()
            && requested.begins_at_old_row(case).await?
        {
            let mapping = &requested.reader.shape().mapping;
            let cause = format!(
                "Old rows of {} look new, from {} {first} on, as after pg_repack, a change of a column's type, a copy, an attached partition or an UPDATE",
                table(&mapping.table),
                mapping.order_by
            );
            let clues = find_clues(setup, case, &requested.request, horizon).await?;
            let readers = Vec::from_iter(tables.iter().map(|table| table.reader));
            return Err(question(setup, &cause, &readers, clues).await?.into());
        }
    }
    Ok(())
}

/// With an earlier `--since LSN`, the operator has asked for all that was written after that LSN, even by an UPDATE. Only that flag
/// leaves a chosen request with a transaction and no time.
fn has_operator_asked_for_old_rows(request: &BackfillRequest) -> bool {
    let start = request.since;
    request.reason == Reread::RecoverChosen && start.transaction.is_some() && start.time.is_none()
}

/// Asks about the backfills that no publisher has begun, or records the answer for their doubtful rows. If a table was rewritten or got
/// such rows after the request, the publisher pauses and advises `recover`, although the slot is healthy.
pub(super) async fn ask_about_unstarted_backfills(
    setup: &Setup,
    case: Case<'_>,
    options: Options,
) -> anyhow::Result<()> {
    let backfills = case.facts.unfinished();
    let unstarted = backfills.filter(|it| it.awaits_check_for_old_rows() || it.may_await_answer());
    let unstarted = Vec::from_iter(unstarted);
    if unstarted.is_empty() {
        return Ok(());
    }
    // A table that cannot be read is no reason to fail here, because the publisher reports it.
    let Ok(readers) = setup.readers().await else {
        return Ok(());
    };
    let mut tables = Vec::new();
    for reader in &readers {
        if let Some(backfill) = unstarted
            .iter()
            .find(|it| reader.table().name.is(&it.outbox))
        {
            let request = BackfillRequest {
                outbox: backfill.outbox.clone(),
                reason: backfill.wanted().reason,
                since: backfill.since(),
                floor: None,
                doubts: backfill.doubts().map(|doubts| Doubts {
                    answer: doubts.answer.or(options.answer),
                    ..doubts
                }),
            };
            // An estimate of the first row could miss the old row at which the publisher pauses.
            let must_be_exact = true;
            tables.push(RequestedTable::find(reader, request, must_be_exact).await?);
        }
    }
    doubtful_rows::ask(case, &tables).await?;
    ask_if_old_rows_look_new(setup, case, &tables, None).await?;
    let unanswered = unstarted.iter().filter(|it| it.may_await_answer());
    let unanswered = Vec::from_iter(unanswered.map(|it| it.outbox.clone()));
    match options.answer {
        Some(answer) if !options.dry_run && !unanswered.is_empty() => {
            doubtful_rows::record_answer(setup, case, &unanswered, answer).await
        }
        _ => Ok(()),
    }
}

/// Derives the clues from the horizon at which a request starts.
async fn find_clues(
    setup: &Setup,
    case: Case<'_>,
    request: &BackfillRequest,
    present_horizon: Option<&Horizon>,
) -> anyhow::Result<Clues> {
    let client = setup.client();
    let was_requested_before = case.unfinished_backfill(&request.outbox).is_some();
    // An unfinished backfill keeps its start, which may lie before the present horizon.
    let horizon = match request.since.transaction {
        Some(xid) if was_requested_before => horizon::of_transaction(client, xid).await?,
        _ => present_horizon.cloned(),
    };
    let Some(horizon) = horizon else {
        return Ok(Clues {
            time: request.since.time,
            lsn: None,
        });
    };
    // A transaction that was open at the horizon may have written rows before the horizon's own time, so an earlier time
    // is looked up. That is needless if the horizon is that of the slot's creation, which waits for all open transactions.
    // An unfinished backfill may be older than the present slot, so that shortcut does not hold for it.
    let slot_created_at = case.facts.state.begins_at();
    let is_horizon_of_slot_creation = slot_created_at.is_some_and(|lsn| horizon.lsn <= lsn);
    let time = if is_horizon_of_slot_creation && !was_requested_before {
        horizon.at
    } else {
        horizon::time_before(client, &horizon).await?
    };
    // If the request also has a time, its rows begin at the earlier of the two.
    Ok(Clues {
        time: Some(request.since.time.map_or(time, |chosen| chosen.min(time))),
        lsn: Some(horizon.lsn),
    })
}
