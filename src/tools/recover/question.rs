//! Asks the operator where the backfill is to start. The command does that by failing with exit code 2, and listing
//! the commands to choose from. It asks in two cases:
//!
//! - No *horizon* (a recorded pair of LSN and transaction) shows which rows were published, as after a restore from a dump.
//! - The backfill would begin at an *old row*: one that was inserted before the gap, but *looks new* because an UPDATE, a
//!   rewrite or a copy has given it a recent `xmin`. If it is published now, it could become the last record of its key.
//!
//! The *gap* is the events that a damaged slot may not deliver. A row's *time* is the value of its time column. The row is
//! *backdated* if that is earlier than its insert.
//!
//! | choice | offered if |
//! |---|---|
//! | `--since` a time that includes all rows that may be unpublished | The rows have times |
//! | `--all` | Always |
//! | `--since` the time of the gap, which misses backdated rows | The rows have times, and this time is later than the one above |
//! | `--since` the LSN of the horizon, which includes the old rows | There is a horizon |
//! | `--accept-gap` | The rows have no times |

use jiff::Timestamp;

use super::{decide::Case, gather::first_rows::RequestedTable};
use crate::{
    base::{
        command_line::{CommandLine, walpost},
        error::{Exit, Stop},
        fix::{Fix, FixId},
    },
    core::{record::row::Reread, wal::position::Lsn},
    os::terminal::quantity,
    postgres::{
        client::quote::table,
        outbox::{
            reader::Reader,
            unpublished::{before_slot, extent},
        },
        slot::{
            backfill::{BackfillRequest, BackfillStart},
            horizon::{self, Horizon},
        },
    },
    stop,
    tools::slot::Setup,
};

/// What is known of where the unpublished rows begin.
#[derive(Clone, Copy)]
struct Clues {
    /// The oldest unpublished transaction began to write after this time. The application may give its rows earlier times.
    time: Option<Timestamp>,
    /// The LSN of the horizon before that transaction.
    lsn: Option<Lsn>,
}

/// A command that the operator can choose.
struct Offer {
    command: CommandLine,
    /// What it publishes, such as "3 rows".
    rows: String,
}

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
    question(&names.slot, &cause, &Vec::from_iter(readers), clues).await
}

/// Fails with the question if the backfill of a table would begin at an old row. `horizon` is the last one before the gap.
pub(super) async fn ask_if_old_rows_look_new(
    setup: &Setup,
    case: Case<'_>,
    tables: &[RequestedTable<'_>],
    horizon: Option<&Horizon>,
) -> anyhow::Result<()> {
    for requested in tables {
        if needs_check_for_old_rows(&requested.request)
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
            return Err(question(&case.names.slot, &cause, &readers, clues)
                .await?
                .into());
        }
    }
    Ok(())
}

/// Returns whether a request may include old rows that the operator has not asked for.
///
/// | the request starts at | result | reason |
/// |---|---|---|
/// | The table's first row | Yes | The table may have been filled with the old rows of one that it has replaced |
/// | A transaction that walpost has chosen | Yes | It selects rows by `xmin`, which is recent in an old row |
/// | The transaction of an earlier `--since LSN` | No | The operator has asked for all that was written after that LSN |
/// | A time alone | No | It does not select rows by `xmin` |
fn needs_check_for_old_rows(request: &BackfillRequest) -> bool {
    let start = request.since;
    let has_operator_named_start = request.reason == Reread::RecoverChosen;
    start == BackfillStart::ALL || start.may_select_old_rows_unasked(has_operator_named_start)
}

/// Runs [`ask_if_old_rows_look_new`] for the backfills that no publisher has begun. If a table was rewritten after the request, the
/// publisher pauses and advises `recover`, although the slot is healthy.
pub(super) async fn ask_about_unstarted_backfills(
    setup: &Setup,
    case: Case<'_>,
) -> anyhow::Result<()> {
    let backfills = case.facts.unfinished();
    let unstarted = Vec::from_iter(backfills.filter(|it| it.awaits_check_for_old_rows()));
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
                reason: Reread::Recover,
                since: backfill.since(),
            };
            // An estimate of the first row could miss the old row at which the publisher pauses.
            let must_be_exact = true;
            tables.push(RequestedTable::find(reader, request, must_be_exact).await?);
        }
    }
    ask_if_old_rows_look_new(setup, case, &tables, None).await
}

/// Derives the clues from the horizon at which a request starts.
async fn find_clues(
    setup: &Setup,
    case: Case<'_>,
    request: &BackfillRequest,
    of_gap: Option<&Horizon>,
) -> anyhow::Result<Clues> {
    let client = setup.client();
    let was_requested_before = case.unfinished_backfill(&request.outbox).is_some();
    // An unfinished backfill keeps its start, which may lie before the present gap.
    let horizon = match request.since.transaction {
        Some(xid) if was_requested_before => horizon::of_transaction(client, xid).await?,
        _ => of_gap.cloned(),
    };
    let Some(horizon) = horizon else {
        return Ok(Clues {
            time: request.since.time,
            lsn: None,
        });
    };
    // A transaction that was open at the horizon may have written rows before the horizon's own time, so an earlier time
    // is looked up. That is needless if the gap begins at the slot's creation, which waits for all open transactions.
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

/// Builds the error that states the `cause`, and lists the offers.
async fn question(
    slot: &str,
    cause: &str,
    readers: &[&Reader],
    clues: Clues,
) -> anyhow::Result<Stop> {
    let mut offers = list_offers(slot, readers, clues).await?;
    // The first offer leaves no row out, so only that one is marked as a command that a script may run.
    let first = offers.remove(0);
    let mut fix = Fix::steps(FixId::ChooseRows)
        .text("Choose what to publish: ")
        .command(first.command)
        .text(&format!(" for {}", first.rows));
    for offer in offers {
        fix = fix.text(&format!(
            ", or {} for {}",
            offer.command.inline(),
            offer.rows
        ));
    }
    let stop = stop!(
        Exit::Usage,
        "cannot tell which rows slot {slot} has published. {cause}"
    );
    Ok(stop.with_fix(". ", fix.text(". Nothing was changed")))
}

/// Applies the table at the top of this file.
async fn list_offers(slot: &str, readers: &[&Reader], clues: Clues) -> anyhow::Result<Vec<Offer>> {
    let all_rows = count(readers, BackfillStart::ALL).await?;
    let mut offers = vec![Offer {
        command: walpost("recover --all"),
        rows: match all_rows {
            1 => "the only row".to_owned(),
            _ => format!("all {all_rows} rows"),
        },
    }];

    let safe_time = find_safe_time(slot, readers, clues).await?;
    if let Some(time) = safe_time {
        let rows = count(readers, BackfillStart::time(time)).await?;
        // If `order_by` is a time, a backdated row sorts among the published ones, and even the safe time can miss it.
        let is_ordered_by_time =
            |reader: &&Reader| reader.table().time(&reader.order_by().name).is_ok();
        let unless = if readers.iter().any(is_ordered_by_time) {
            ", unless a new row has an earlier time than that"
        } else {
            ""
        };
        let offer = Offer {
            command: walpost("recover").option("--since", time),
            rows: format!(
                "{} (all that may be unpublished{unless})",
                quantity(rows, "row")
            ),
        };
        // Clean-up removes only rows that are known to be published. `--all` proves that for the whole table, and
        // `--since` does not. So `--all` stays the first offer if both publish the same rows.
        let place = if rows < all_rows { 0 } else { 1 };
        offers.insert(place, offer);
    }

    // `since_time` fails for a table without a time column, whichever time it is given.
    let have_times = readers
        .iter()
        .all(|reader| reader.table().since_time(Timestamp::UNIX_EPOCH).is_ok());
    match clues.time {
        Some(time) if have_times && Some(time) != safe_time => {
            let rows = count(readers, BackfillStart::time(time)).await?;
            offers.push(Offer {
                command: walpost("recover").option("--since", time),
                rows: format!(
                    "{} (enough if no row's time is earlier than its insert)",
                    quantity(rows, "row")
                ),
            });
        }
        None if have_times => offers.push(Offer {
            command: walpost("recover --since TIME"),
            rows: "the rows from that time on".into(),
        }),
        _ => {}
    }
    if let Some(lsn) = clues.lsn {
        offers.push(Offer {
            command: walpost("recover").option("--since", lsn),
            rows: "the old rows from there on too".into(),
        });
    }
    if !have_times {
        offers.push(Offer {
            command: walpost("recover --accept-gap"),
            rows: "none".into(),
        });
    }
    Ok(offers)
}

/// Returns a time from which a backfill includes every row that may be unpublished, even a backdated one.
/// `None`: the gap's time is unknown, or a table has no such time.
async fn find_safe_time(
    slot: &str,
    readers: &[&Reader],
    clues: Clues,
) -> anyhow::Result<Option<Timestamp>> {
    let mut safe_time = clues.time;
    for reader in readers {
        let of_table = before_slot::latest_safe_start_time(reader, slot).await?;
        safe_time = safe_time.zip(of_table).map(|(one, other)| one.min(other));
    }
    Ok(safe_time)
}

/// Counts the rows of all tables that a backfill from `start` would publish.
async fn count(readers: &[&Reader], start: BackfillStart) -> anyhow::Result<u64> {
    let mut rows = 0;
    for reader in readers {
        rows += extent::count(reader, start).await?;
    }
    Ok(rows)
}
